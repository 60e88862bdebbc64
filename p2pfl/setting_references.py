"""Renders the settings that a message refers to as flags, keyword arguments or TOML keys.

A message refers to a setting in one notation, that of the command line: `--min-peers 3`. Messages are nested, stored
and sent to other peers, so the notation must survive as plain text. Where a message reaches
the user, `Interface.render` reads each reference as a `SettingReference`, and writes it as that user would type it.

The word after a flag is its value, unless it is a function word such as "or" or "to", or the flag follows an article,
as in "the --share pattern". Quoted text and whole commands are never changed.
"""

import functools
import inspect
import json
import re
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, cast

from p2pfl.errors import P2pflError, RecipeError

SWITCHES = (  # the settings in messages whose flag takes no value
    *("auto_encoding", "common_model", "drop_last", "fair_baselines", "hold", "if_present", "insecure", "overlap"),
    *("personalize", "resume", "secure", "share_init", "share_scores", "wait_for_all"),
)
COMMAND_LINE_ONLY = (
    *("card_only", "column", "help", "image_shape", "join", "json", "log_json", "max_gb", "max_hours", "max_mb"),
    *("max_peers", "submitter"),
)
_NAMES = ("classes", "group", "ignore", "name", "network", "run", "sheet", "target", "time")  # texts, even if numeric
_LISTS = ("peer", "announce")  # the settings that need a list even for a single value

_FUNCTION_WORDS = (
    "and|as|because|both|can|cannot|does|for|from|has|if|in|instead|is|it|may|needs|on|only|or|requires|selects|there|"
    "to|too|use|with"
)
_QUOTED_PIECE = r"""(?:'[^']*'|"[^"]*")"""
_QUOTED = rf"(?<!\w){_QUOTED_PIECE}+"
_COMMAND = r"\b(?:p2pfl|pip|firewall-cmd) (?=(?:[a-z]+ ){0,2}(?:[^ ]+ )?--).*?(?=[.,;] |  |\n|\Z)"
_VALUE = rf"{_QUOTED}|(?!(?:{_FUNCTION_WORDS})(?![\w=:-])|--|\()\S*[^\s.,;:)]"
_REFERENCE = re.compile(rf"(?<![\w-])--([a-z][a-z-]*)(?: ({_VALUE}))?")
_TOKEN = re.compile(rf"{_QUOTED}|{_COMMAND}|(?P<references>{_REFERENCE.pattern}(?: {_REFERENCE.pattern})*)")
_ARTICLE = re.compile(r"\b(?:[Aa]n?|[Tt]he|another|its|new|own|same) \Z")
_NUMBER = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d+)?(?:e[-+]?\d+)?")


@dataclass(frozen=True)
class SettingReference:
    """A setting that a message names, with the values that the message suggests for it."""

    name: str
    values: tuple[str | bool, ...] = ()


@dataclass(frozen=True)
class Interface:
    """A way to pass settings other than the command line.

    Attributes:
        assignment: The format of a name with its value.
        booleans: The spellings of false and true.
        renamed: The names that differ from the flags.
        described: What to write instead of the settings that this interface lacks, by name, or by name and value.
        errors: The errors that concern this interface's settings.
    """

    assignment: str
    booleans: tuple[str, str]
    renamed: Mapping[str, str] = field(default_factory=dict)
    described: Mapping[str, str] = field(default_factory=dict)
    errors: type[P2pflError] = P2pflError

    def render(self, message: str) -> str:
        """Return a message with each reference to a setting in the syntax of this interface."""
        return _TOKEN.sub(self._render_token, message) if "--" in message else message

    @contextmanager
    def rendering_errors(self) -> Iterator[None]:
        """Render an error of p2pfl that leaves the `with` block. Its type, attributes and traceback are kept."""
        try:
            yield
        except self.errors as error:
            error.args = tuple(self.render(part) if isinstance(part, str) else part for part in error.args)
            raise

    def entry_point[Function: Callable[..., Any]](self, function: Function) -> Function:
        """Decorate a public function, so that it renders its errors unless p2pfl itself has called it."""

        def boundary() -> AbstractContextManager[None]:
            return nullcontext() if _is_inside_p2pfl() else self.rendering_errors()

        @functools.wraps(function)
        def call(*arguments: Any, **keywords: Any) -> Any:
            with boundary():
                return function(*arguments, **keywords)

        @functools.wraps(function)
        async def call_async(*arguments: Any, **keywords: Any) -> Any:
            with boundary():
                return await function(*arguments, **keywords)

        return cast("Function", call_async if inspect.iscoroutinefunction(function) else call)

    def _render_token(self, token: re.Match[str]) -> str:
        if token["references"] is None:
            return token[0]
        is_adjective = _ARTICLE.search(token.string, 0, token.start()) is not None
        references, rest = parse_references(token[0], has_values=not is_adjective)
        if any(reference.name in COMMAND_LINE_ONLY for reference in references):
            return token[0]
        return ", ".join(map(self._render_reference, references)) + rest

    def _render_reference(self, reference: SettingReference) -> str:
        for key in (" ".join([reference.name, *map(str, reference.values)]), reference.name):
            if key in self.described:
                return self.described[key]
        name = self.renamed.get(reference.name, reference.name)
        if not reference.values:
            return f"`{name}`"
        literals = ", ".join(self._literal(value, is_text=reference.name in _NAMES) for value in reference.values)
        is_list = len(reference.values) > 1 or reference.name in _LISTS
        return self.assignment.format(name, f"[{literals}]" if is_list else literals)

    def _literal(self, value: str | bool, *, is_text: bool) -> str:
        if isinstance(value, bool):
            return self.booleans[value]
        return value if _NUMBER.fullmatch(value) and not is_text else json.dumps(value, ensure_ascii=False)


def _is_inside_p2pfl() -> bool:
    """Return whether p2pfl is among the callers. The direct caller of a task is the event loop, whoever started it."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return any(name.startswith("p2pfl.") and name != __name__ for name in modules)


def parse_references(text: str, *, has_values: bool = True) -> tuple[list[SettingReference], str]:
    """Return the settings of consecutive flags, and the text at the end that is no value."""
    values: dict[str, list[str | bool]] = {}
    rest = ""
    for flag, word in _REFERENCE.findall(text):
        name = flag.removeprefix("no-").replace("-", "_")
        collected = values.setdefault(name, [])
        rest = f" {word}" if word else ""
        if name in SWITCHES or flag.startswith("no-"):
            collected.append(not flag.startswith("no-"))
        elif word and has_values:
            collected.append(_unquote(word))
            rest = ""
    return [SettingReference(name, tuple(collected)) for name, collected in values.items()], rest


def _unquote(word: str) -> str:
    """Return a word without the quotes that a shell would remove."""
    if not re.fullmatch(_QUOTED, word):
        return word
    return "".join(piece[1:-1] for piece in re.findall(_QUOTED_PIECE, word))


TOML = Interface("{} = {}", ("false", "true"))
PYTHON = Interface("{}={}", ("False", "True"), renamed={"peer": "peers", "run": "run_name", "wait": "wait_s"})
PROPOSAL = replace(PYTHON, errors=RecipeError)  # its other errors may name flags for the data owners
PEER = replace(PYTHON, described={"part": "`seat`", "part I/N": "partitions", "data": "data"})
LOOP = replace(  # `p2pfl.gossip`, whose user owns the model and the optimizer
    PEER,
    described={
        **PEER.described,
        "lr": "the learning rate",
        "model": "model",
        "init": "weights",
        "resume": "a checkpoint",
        "epsilon": "`epsilon` in p2pfl.Peer",
    },
)
