"""Formats command help: `--help` shows the common options, and `--help-all` shows all options.

This format applies to the commands and groups registered with `CommandApp`. An option declared with `hidden=True`
appears only in `--help-all`, but still works and is offered by shell completion. Options are grouped under their
`rich_help_panel` heading. `--help` shows only the first sentence of each option's help text.
"""

import copy
import glob
import os
import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from itertools import pairwise
from pathlib import Path
from typing import Any

import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text
from typer.core import TyperCommand, TyperGroup

from p2pfl.errors import UsageError
from p2pfl.printable import escape_control_characters, format_names, pluralize
from p2pfl.storage.run_layout import RECIPE_FILE
from p2pfl.telemetry.streams import unescaped_stream

HELP_ALL_FLAG = "--help-all"
_UNBOUNDED_INTEGER_OPTIONS = ("seed", "top", "last")  # options that are only hashed or compared, so any size works
_MAX_FLAG_WIDTH = 24  # in terminal cells; longer flags wrap onto a second line
_ARGUMENT = re.compile(r"([\[{]*)([\w|/-]+)[\]}]*(\.*)\]*")  # Typer versions write MODEL, {MODEL} or [[SWEEP]]
_SHELL_WORD = re.compile(r"""(?:[^\s"']|"[^"]*"|'[^']*')+""")  # one shell word, including its quotes
_SENTENCE_BOUNDARY = re.compile(r"(?<=\.)\s+(?=[A-Z])")


# Newer Typer versions bundle their own Click, so Click objects such as `ctx` have no portable type and are `Any`.
class TieredHelpCommand(TyperCommand):
    """A Typer command that shows the common options with `--help` and all options with `--help-all`."""

    def get_help_option_names(self, ctx: Any) -> list[str]:
        return [*sorted(super().get_help_option_names(ctx)), HELP_ALL_FLAG]

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the parts of the usage line, with required arguments as MODEL and optional ones as [SWEEP]."""
        return [_ARGUMENT.sub(_format_argument, piece) for piece in super().collect_usage_pieces(ctx)]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Record whether `--help-all` was passed, then parse the arguments."""
        ctx.meta[HELP_ALL_FLAG] = HELP_ALL_FLAG in args
        if os.name == "nt":
            options = [param for param in self.params if not getattr(param, "is_flag", True)]
            args = expand_paths(args, {flag for option in options for flag in option.opts} - {"--clients"})
        if hasattr(self.callback, "setting_names"):  # in other commands, --target is a score
            _check_single_target(args)
        return super().parse_args(ctx, _repeat_flag("--clients", args))

    def invoke(self, ctx: Any) -> Any:
        """Run the command after rejecting integer options beyond 64 bits, which NumPy and PyTorch cannot store."""
        exempt = (
            *_UNBOUNDED_INTEGER_OPTIONS,
            *getattr(self.callback, "setting_names", ()),
        )  # settings have their own limits
        for param in self.params:
            value = ctx.params.get(param.name or "")
            if isinstance(value, int) and abs(value) > sys.maxsize and param.name not in exempt:
                raise UsageError(f"{param.opts[0]} is too large: the limit is {sys.maxsize}")
        return super().invoke(ctx)

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:
        """Return shell completions, including the options that only `--help-all` shows."""
        unhidden = copy.copy(self)
        unhidden.params = [copy.copy(param) for param in self.params]
        for param in unhidden.params:
            vars(param)["hidden"] = False
        return super(TieredHelpCommand, unhidden).shell_complete(ctx, incomplete)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the short or the full help text, without the final newline, which Click adds."""
        print_help(_render_help(self, ctx, bool(ctx.meta.get(HELP_ALL_FLAG))), nl=False)


class CommandGroup(TyperGroup):
    """A Typer command group whose help lists each subcommand with a one-sentence summary."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the group's help directly, because Typer expects it to be printed when the subcommand is missing."""
        print_help(_render_help(self, ctx, show_all=True))


class CommandApp(typer.Typer):
    """A Typer application whose commands and groups use the `--help` and `--help-all` format."""

    def __init__(self, **settings: Any) -> None:
        """Create the application with the keyword arguments of `typer.Typer`."""
        super().__init__(**{"cls": CommandGroup, **settings})

    def command[Function: Callable[..., Any]](
        self, name: str | None = None, **settings: Any
    ) -> Callable[[Function], Function]:
        """Return a decorator that registers a command, with the keyword arguments of `typer.Typer.command`."""
        return super().command(name, **{"cls": TieredHelpCommand, **settings})


def print_help(text: str, nl: bool = True) -> None:
    """Print help text with its color codes. The text is not escaped, so it must not contain untrusted input."""
    with redirect_stdout(unescaped_stream(sys.stdout)):
        typer.echo(text, nl=nl)


@contextmanager
def colored_usage_errors() -> Iterator[None]:
    """Print Click usage errors from the `with` block in Typer's colors, with control characters escaped.

    Only the message is escaped, because an escaping stream would also remove the colors.
    """
    try:
        yield
    except Exception as caught:
        error: Any = caught  # Click's exception class has no name that is portable across Typer versions
        if not (hasattr(error, "format_message") and getattr(typer.core, "HAS_RICH", True)):
            raise
        from typer.rich_utils import rich_format_error

        message = escape_control_characters(error.format_message())
        error.format_message = lambda: message
        with redirect_stderr(unescaped_stream(sys.stderr)):
            rich_format_error(error)
        raise typer.Exit(error.exit_code) from None


def _render_help(command: Any, ctx: Any, show_all: bool) -> str:
    visible = [param for param in command.params if show_all or not getattr(param, "hidden", False)]
    console = Console(highlight=False)
    with console.capture() as capture:
        console.print(Text(f"Usage: {' '.join([ctx.command_path, *command.collect_usage_pieces(ctx)])}", "bold"))
        console.print(f"\n{_unwrap_paragraphs(command.help or '')}")
        subcommands = {
            name: subcommand for name, subcommand in getattr(command, "commands", {}).items() if not subcommand.hidden
        }
        if subcommands:
            rows = [
                (name, _SENTENCE_BOUNDARY.split(_unwrap_paragraphs(subcommand.help or ""))[0])
                for name, subcommand in subcommands.items()
            ]
            _print_rows(console, "Commands", rows, max(map(len, subcommands)))
        _print_options(console, visible, show_all)
        if len(visible) < len(command.params):
            hidden_count = len(command.params) - len(visible)
            console.print(f"\nRun {ctx.command_path} {HELP_ALL_FLAG} to see {pluralize(hidden_count, 'more option')}.")
        title, *examples = [line for line in (command.epilog or "").splitlines() if line]
        lines = [f"  {line}" for example in examples for line in _wrap_command(example, console.width - 2)]
        console.print(f"\n{title}", *lines, sep="\n", soft_wrap=True)
    return "\n".join(line.rstrip() for line in capture.get().splitlines())


def _format_argument(argument_match: re.Match[str]) -> str:
    name = argument_match[2].upper()
    return (f"[{name}]" if argument_match[1].startswith("[") else name) + argument_match[3]


def _wrap_command(command: str, width: int) -> list[str]:
    """Wrap a long shell command before its options, using backslash line continuations."""
    if len(command) <= width or os.name == "nt":  # cmd.exe and PowerShell have no continuation in common
        return [command]
    lines = [""]
    for part in re.split(r" (?=--)", " ".join(_SHELL_WORD.findall(command))):
        if lines[-1] and len(lines[-1]) + len(part) + 3 > width:
            lines[-1] += " \\"
            lines.append(f"    {part}")
        else:
            lines[-1] += f" {part}" if lines[-1] else part
    return lines


def _unwrap_paragraphs(text: str) -> str:
    """Unwrap a docstring so that each paragraph is a single line."""
    return "\n\n".join(" ".join(paragraph.split()) for paragraph in text.split("\n\n"))


def _print_options(console: Console, params: list[Any], show_all: bool) -> None:
    """Print the arguments and options grouped by heading.

    The default headings come first, followed by the other headings in order of first appearance.
    """
    groups: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
    for param in params:
        default_heading = "Arguments" if param.param_type_name == "argument" else "Options"
        groups.setdefault(param.rich_help_panel or default_heading, []).append(
            (_parameter_label(param), _parameter_help(param, show_all))
        )
    width = min(_MAX_FLAG_WIDTH, max((len(flags) for rows in groups.values() for flags, _ in rows), default=0))
    for title, rows in groups.items():
        if rows:
            _print_rows(console, title, rows, width)


def _print_rows(console: Console, title: str, rows: Iterable[tuple[str, str]], width: int) -> None:
    """Print a titled two-column list of names and descriptions, with a name column of the given width."""
    table = Table.grid(padding=(0, 2, 0, 0))
    table.add_column(width=0)  # an empty column whose padding provides the indent
    table.add_column(width=width, style="cyan")
    table.add_column()
    for name, text in rows:
        table.add_row("", Text(name), text)
    console.print(f"\n[bold]{title}[/]")
    console.print(table)


def _parameter_label(param: Any) -> str:
    """Return a parameter's label in the help, such as "--lr NUMBER", "-v, --verbose" or "--[no-]secure"."""
    if param.param_type_name == "argument":
        return str(param.metavar or param.name.upper())
    if param.secondary_opts:
        return f"--[no-]{param.opts[0][2:]}"
    names = ", ".join(sorted(param.opts, key=len))
    return names if param.is_flag else f"{names} {param.metavar or param.name.upper()}"


def _parameter_help(param: Any, show_all: bool) -> str:
    """Return a parameter's help text, followed by its default value and whether it is required."""
    text = param.help or ""
    if not show_all:
        text = _SENTENCE_BOUNDARY.split(text)[0]
    default = _default_text(param)
    notes = f" \\[default: {default}]" if default else ""
    notes += " \\[required]" if param.required else ""
    return f"{text.removesuffix('.')}{notes}." if notes else text


def _default_text(param: Any) -> str:
    """Return the default value to show in a parameter's help, or an empty string if none should be shown."""
    show_default, value = param.show_default, param.default
    if isinstance(show_default, str):
        return show_default
    if not show_default or not isinstance(value, str | int | float):
        return ""
    if isinstance(value, bool):
        return "on" if value else ""
    return f"{value:g}" if isinstance(value, float) else str(value)


def expand_paths(args: list[str], value_flags: Collection[str]) -> list[str]:
    """Expand `~` and the wildcards `*` and `?` in paths, which the shells of Windows leave to the program.

    Click's own expansion also changes quoted text, such as "$$", "~ age" or the tensor pattern "body.*".

    Args:
        value_flags: The options that take one value. That value is a path only if it contains a slash or backslash.
    """
    expanded: list[str] = []
    for previous, argument in zip(["", *args], args, strict=False):
        path = f"{Path.home()}{argument[1:]}" if re.match(r"~($|[/\\])", argument) else argument
        is_text = previous in value_flags and not re.search(r"[/\\]", path)
        matches = []
        if re.search(r"[*?]", path) and not is_text:
            matches = glob.glob(path.replace("[", "[[]"), recursive=True)  # noqa: PTH207 (the path may be absolute)
        expanded += sorted(matches) or [path]
    return expanded


def _check_single_target(args: list[str]) -> None:
    """Raise `UsageError` if --target names several columns. Click would keep the last, and the others became inputs."""
    separate = [value for flag, value in pairwise(args) if flag == "--target"]
    joined = [argument.removeprefix("--target=") for argument in args if argument.startswith("--target=")]
    if len(targets := dict.fromkeys([*separate, *joined])) > 1:
        raise UsageError(
            f"--target is given several times ({format_names([*targets])}), but a model predicts one column. Make one "
            "run for each target, and exclude the other targets with --ignore."
        )


def _repeat_flag(flag: str, args: list[str]) -> list[str]:
    """Put `flag` before each further path that follows its value, as when the shell expands `--clients *.csv`."""
    repeated: list[str] = []
    for argument in args:
        continues = repeated[-2:-1] == [flag] and not argument.startswith("-") and not argument.endswith(".toml")
        repeated += [flag, argument] if continues and not Path(argument, RECIPE_FILE).exists() else [argument]
    return repeated
