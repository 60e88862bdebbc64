"""Generates the reference of the command line: an index, and one page per top-level command.

Types, limits and defaults are read from the commands' Python signatures, because Typer's parameter objects differ
between versions. For the same reason, these objects are annotated as `Any`.
"""

import inspect
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from typer.main import get_command

from p2pfl.cli.app import app
from p2pfl.cli.commands import TOPICS
from p2pfl.recipe.settings import SETTINGS
from tests.support.reference.formatting import (
    anchor,
    bullets,
    code_list,
    fence,
    format_value,
    from_plain_text,
    page,
    paragraph,
    table,
)

_SUMMARIES = {name: summary for commands in TOPICS.values() for name, summary in commands.items()}
_INLINE_DEFAULT = re.compile(r" \\\[default: (.*?)\]")
_METAVARS = {int: "N", float: "NUMBER", Path: "PATH"}
_MAX_UNGROUPED_PARAMETERS = 16  # longer lists are grouped by topic, as in `--help`
# The index describes these options once. A command that describes one of them differently keeps its own text.
_COMMON_FLAGS = (
    "--json --verbose --log-json --network --join --name --interface --port --peer --announce --no-forward "
    "--allow-host --preset --track --width"
)
# Typer adds these options, and its help text for them may change between versions.
_COMPLETION_OPTIONS = {
    "--install-completion": "Install tab completion for the current shell.",
    "--show-completion": "Print the tab completion script for the current shell.",
}


@dataclass(frozen=True)
class _Parameter:
    """An argument or option of a command.

    Attributes:
        flags: All spellings of an option. Empty for an argument.
        value: The placeholder for the value. Empty for an option that takes no value.
        usage: The argument or option as it appears in the usage line. Empty for an optional option.
        heading: The heading under which `--help` lists the parameter.
        text: The help text in Markdown, including allowed values and the default.
        setting: The name of the recipe setting, if the option has no other meaning.
        default: The default in Markdown, if there is one.
    """

    flags: tuple[str, ...]
    value: str
    usage: str
    heading: str
    text: str
    setting: str | None
    default: str


def setting_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def format_help(text: str) -> str:
    """Convert help text to Markdown, with the commands that it mentions formatted as code."""
    names = "|".join(sorted(_commands(), key=len, reverse=True))
    parts = text.replace("\\[", "[").split("`")
    parts[::2] = [re.sub(rf"\bp2pfl (?:{names})\b(?: --[a-z-]+| ID\b)?", r"`\g<0>`", part) for part in parts[::2]]
    return from_plain_text("`".join(parts))


def render_index() -> str:
    blocks = [
        paragraph(
            "This page lists all commands of `p2pfl`. The page of each command describes its arguments and options. "
            "The flags that are part of a recipe are described in [Settings](settings.md). See also the "
            "[exit statuses](exit_statuses.md)."
        ),
        fence("text", "p2pfl [GLOBAL OPTIONS] COMMAND [ARGUMENTS] [OPTIONS]"),
    ]
    for topic, summaries in TOPICS.items():
        rows = [(f"[`p2pfl {name}`](commands/{name}.md)", from_plain_text(text)) for name, text in summaries.items()]
        blocks += [f"## {topic}", table(("Command", "Purpose"), rows)]
    return page(
        "Commands",
        *blocks,
        "## Global options",
        "These options precede the name of the command.",
        bullets(
            [
                *map(_describe_parameter, _parameters(_root())),
                *(f"`{flag}`: {text}" for flag, text in _COMPLETION_OPTIONS.items()),
            ]
        ),
        "## Common options",
        "These options mean the same in every command whose page lists them as common options.",
        bullets(_common_options().values()),
        "## Help options",
        "Every command prints its own help. The short form of `--help` is `-h`.",
        fence(
            "console",
            "p2pfl start --help      # the common options, and examples\n"
            "p2pfl start --help-all  # all options, with their full descriptions\n"
            "p2pfl network --help    # the subcommands of a group",
        ),
    )


def render_command(name: str) -> str:
    """Return the page of a top-level command, including its subcommands."""
    subcommands = [path for path in _commands() if path.startswith(f"{name} ")]
    blocks = _describe_command(name, has_subcommands=bool(subcommands), level="##")
    if subcommands:
        links = [f"[`{path.removeprefix(f'{name} ')}`](#{anchor(f'p2pfl {path}')})" for path in subcommands]
        blocks.append(paragraph(f"**Subcommands:** {', '.join(links)}"))
    for path in subcommands:
        blocks += [f"## p2pfl {path}", *_describe_command(path, has_subcommands=False, level="")]
    return page(f"p2pfl {name}", *blocks)


@cache
def _root() -> Any:
    return get_command(app)


@cache
def _commands() -> dict[str, Any]:
    """Return all commands and subcommands, by their words after `p2pfl`."""
    commands = {}
    for name, command in _root().commands.items():
        commands[name] = command
        commands |= {f"{name} {word}": child for word, child in getattr(command, "commands", {}).items()}
    return commands


@cache
def _common_options() -> dict[str, str]:
    """Return the most frequent description of each common option, by its flag."""
    counts: dict[str, Counter[str]] = {flag: Counter() for flag in _COMMON_FLAGS.split()}
    for command in _commands().values():
        for parameter in _parameters(command):
            if parameter.flags and parameter.flags[0] in counts:
                counts[parameter.flags[0]][_describe_parameter(parameter)] += 1
    return {flag: descriptions.most_common(1)[0][0] for flag, descriptions in counts.items()}


def _describe_command(path: str, has_subcommands: bool, level: str) -> list[str]:
    """Return the blocks that describe a command. Titles are headings of the given level, or bold text if it is ""."""

    def title(text: str) -> str:
        return f"{level} {text}" if level else f"**{text}**"

    command = _commands()[path]
    parameters = _parameters(command)
    usage = ["p2pfl", path, *(parameter.usage for parameter in parameters if parameter.usage)]
    if any(not parameter.usage for parameter in parameters):
        usage.append("[OPTIONS]")
    if has_subcommands:
        usage.append("[SUBCOMMAND]" if command.invoke_without_command else "SUBCOMMAND")
    blocks = [paragraph(format_help(" ".join(text.split()))) for text in command.help.split("\n\n")]
    examples = [line for line in (command.epilog or "").splitlines()[1:] if line]
    if usage[2:] not in ([], ["[OPTIONS]"]) or not examples:  # otherwise the examples show as much
        blocks.append(fence("text", " ".join(usage)))
    if examples:
        blocks += [title("Examples" if len(examples) > 1 else "Example"), fence("console", "\n".join(examples))]

    own_parameters: dict[str, list[str]] = {"Arguments": [], "Options": []}
    is_grouped = sum(not parameter.setting for parameter in parameters) > _MAX_UNGROUPED_PARAMETERS
    setting_links: dict[str, list[str]] = defaultdict(list)
    common_flags: list[str] = []
    for parameter in parameters:
        if _describe_parameter(parameter) in _common_options().values():
            common_flags += parameter.flags
        elif parameter.setting:
            setting_links[SETTINGS[parameter.setting].about.group].append(_link_to_setting(parameter))
        else:
            heading = parameter.heading if is_grouped else "Options" if parameter.flags else "Arguments"
            own_parameters.setdefault(heading, []).append(_describe_parameter(parameter))
    for heading, items in own_parameters.items():
        if items:
            is_topic = heading not in ("Arguments", "Options")
            blocks += [title(f"Options: {heading}" if is_topic else heading), bullets(items)]
    if common_flags:
        blocks.append(paragraph(f"**[Common options](../commands.md#common-options):** {code_list(common_flags)}"))
    if setting_links:
        blocks += [
            title("Recipe settings"),
            bullets(f"{group}: {', '.join(links)}" for group, links in setting_links.items()),
        ]
    return blocks


def _link_to_setting(parameter: _Parameter) -> str:
    setting = SETTINGS[parameter.setting or ""]
    link = f"[`{parameter.flags[0]}`](../settings.md#{setting.name})"
    has_usual_default = parameter.default.strip("`") in ("", format_value(setting.default), str(setting.default))
    return link if has_usual_default else f"{link} (default: {parameter.default})"


def _describe_parameter(parameter: _Parameter) -> str:
    labels = [f"{flag} {parameter.value}".strip() for flag in parameter.flags] or [parameter.value]
    return f"{code_list(labels)}: {parameter.text}"


def _parameters(command: Any) -> list[_Parameter]:
    declared = inspect.signature(command.callback).parameters if command.callback else {}
    return [_read_parameter(param, declared[param.name]) for param in command.params if param.name in declared]


def _read_parameter(param: Any, declared: inspect.Parameter) -> _Parameter:
    annotation, info = get_args(declared.annotation)[:2]
    value_type = _value_type(annotation)
    choices = get_args(value_type) if get_origin(value_type) is Literal else ()
    is_argument = param.param_type_name == "argument"
    flags = () if is_argument else (*sorted(param.opts, key=len, reverse=True), *param.secondary_opts)
    if is_argument:
        value = info.metavar or param.name.upper()
        value = value[1:-1] if re.fullmatch(r"\[[^\]]*\]", value) else value
        usage = (value if param.required else f"[{value}]") + ("..." if param.nargs == -1 else "")
    else:
        value = "" if param.is_flag else info.metavar or ("NAME" if choices else _METAVARS.get(value_type, "TEXT"))
        usage = f"{flags[0]} {value}" if param.required else ""

    inline_default = _INLINE_DEFAULT.search(info.help)
    if inline_default or isinstance(info.show_default, str):
        default = format_help(inline_default[1] if inline_default else info.show_default)
    elif declared.default is True:
        default = f"`{flags[0]}`"
    elif declared.default is False or declared.default in (None, "", declared.empty):
        default = ""
    else:
        default = f"`{format_value(declared.default)}`"
    notes = [
        f"Choices: {code_list(choices)}." if choices and "|" not in value else "",
        _describe_range(info.min, info.max),
        "Can be repeated." if param.multiple and "repeat" not in info.help.lower() else "",
        f"Environment variable: `{info.envvar}`." if info.envvar else "",
        f"Default: {default}." if default else "",
        "Required." if param.required and not is_argument else "",
    ]
    text = " ".join([format_help(_INLINE_DEFAULT.sub("", info.help)), *filter(None, notes)])
    setting = next(
        (name for name, entry in SETTINGS.items() if entry.about.text == info.help and setting_flag(name) in flags),
        None,
    )
    heading = info.rich_help_panel or ("Arguments" if is_argument else "Options")
    return _Parameter(flags, value, usage, heading, text, setting, default)


def _value_type(annotation: Any) -> Any:
    """Return the type of a single value, such as `int` for `list[int] | None`."""
    if get_origin(annotation) in (None, Literal):
        return annotation
    return _value_type(next(member for member in get_args(annotation) if member is not type(None)))


def _describe_range(minimum: float | None, maximum: float | None) -> str:
    if minimum is not None and maximum is not None:
        return f"Range: {format_value(minimum)} to {format_value(maximum)}."
    if minimum is not None:
        return f"Minimum: {format_value(minimum)}."
    return "" if maximum is None else f"Maximum: {format_value(maximum)}."


PAGES: Mapping[str, Callable[[], str]] = {
    "reference/commands.md": render_index,
    **{f"reference/commands/{name}.md": partial(render_command, name) for name in _SUMMARIES},
}
