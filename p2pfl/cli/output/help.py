"""Prints Typer's help panels in two tiers: `--help` shows the common options, and `--help-all` shows all options.

The tiers apply to the commands registered with `CommandApp`. An option declared with `hidden=True` appears only in
`--help-all`, but still works and is offered by shell completion. `--help` shows only the first sentence of each
option's help text.

Typer does not export the types of Click's context and formatter, so they are annotated as `Any`.
"""

import copy
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from p2pfl.cli.output.arguments import check_single_target, expand_paths, repeat_flag
from p2pfl.errors import UsageError
from p2pfl.printable import escape_control_characters, pluralize
from p2pfl.telemetry.streams import unescaped_stream

HELP_ALL_FLAG = "--help-all"
_UNBOUNDED_INTEGER_OPTIONS = ("seed", "top", "last")  # options that are only hashed or compared, so any size works
_SENTENCE_BOUNDARY = re.compile(r"(?<=\.)\s+(?=[A-Z])")


class TieredHelpCommand(TyperCommand):
    """A Typer command that shows the common options with `--help` and all options with `--help-all`."""

    def get_help_option_names(self, ctx: Any) -> list[str]:
        return [*sorted(super().get_help_option_names(ctx)), HELP_ALL_FLAG]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Record whether `--help-all` was passed, then parse the arguments."""
        ctx.meta[HELP_ALL_FLAG] = HELP_ALL_FLAG in args
        if os.name == "nt":
            options = [param for param in self.params if not getattr(param, "is_flag", True)]
            args = expand_paths(args, {flag for option in options for flag in option.opts} - {"--clients"})
        if hasattr(self.callback, "setting_names"):  # in other commands, --target is a score
            check_single_target(args)
        return super().parse_args(ctx, repeat_flag("--clients", args))

    def invoke(self, ctx: Any) -> Any:
        """Run the command after rejecting integer options beyond 64 bits, which NumPy and PyTorch cannot store."""
        settings = getattr(self.callback, "setting_names", ())  # these have their own limits
        exempt = (*_UNBOUNDED_INTEGER_OPTIONS, *settings)
        for param in self.params:
            value = ctx.params.get(param.name or "")
            if isinstance(value, int) and abs(value) > sys.maxsize and param.name not in exempt:
                raise UsageError(f"{param.opts[0]} is too large: the limit is {sys.maxsize}")
        return super().invoke(ctx)

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:
        """Return shell completions, including the options that only `--help-all` shows."""
        command = _copy_command(self)
        for param in command.params:
            param.hidden = False
        return TyperCommand.shell_complete(command, ctx, incomplete)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the short or the full help."""
        command = _copy_command(self)
        for param in command.params:
            if ctx.meta.get(HELP_ALL_FLAG):
                param.hidden = False
            elif param.help:
                param.help = _SENTENCE_BOUNDARY.split(param.help)[0]
        print_help(command, ctx)


class CommandGroup(TyperGroup):
    """A Typer command group whose help is printed by `print_help`."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        print_help(self, ctx)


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


def print_help(command: TyperCommand | TyperGroup, ctx: Any) -> None:
    """Print Typer's help panels for a command, followed by the examples in its epilog.

    Typer would break a long example into lines, and the first line would run without the other options when pasted.
    """
    from typer.rich_utils import rich_format_help

    panels = _copy_command(command)
    panels.epilog = None
    panels.add_help_option = False  # it would often need a panel of its own
    panels.help = _unwrap_paragraphs(command.help or "")
    for param in panels.params:
        if getattr(param, "is_flag", False):
            param.metavar = ""  # Typer's "<bool>" suggests that the flag takes a value
        if isinstance(param.show_default, str):  # Typer would put it in parentheses, as in "[default: (0)]"
            param.default = param.show_default
            param.show_default = True
        if param.secondary_opts:  # Typer's extra column for --no-NAME leaves so little room that it cuts flags off
            param.opts = [param.opts[0].replace("--", "--[no-]", 1)]
            param.secondary_opts = []
    with redirect_stdout(unescaped_stream(sys.stdout)):  # keeps the colors; the help contains no untrusted text
        rich_format_help(obj=panels, ctx=ctx, markup_mode="rich")
    if hidden_count := sum(getattr(param, "hidden", False) for param in command.params):
        typer.echo(f"\n Run {ctx.command_path} {HELP_ALL_FLAG} to see {pluralize(hidden_count, 'more option')}.")
    if command.epilog:
        title, *examples = filter(None, command.epilog.splitlines())
        typer.echo("\n   ".join([f"\n {title}", *examples]))


def _copy_command(command: TyperCommand | TyperGroup) -> Any:
    """Return a copy of a command whose parameters can be changed for display."""
    duplicate = copy.copy(command)
    duplicate.params = [copy.copy(param) for param in command.params]
    return duplicate


def _unwrap_paragraphs(text: str) -> str:
    """Unwrap a docstring so that each paragraph is a single line."""
    return "\n\n".join(" ".join(paragraph.split()) for paragraph in text.split("\n\n"))


@contextmanager
def colored_usage_errors() -> Iterator[None]:
    """Print usage errors from the `with` block in Typer's colors, with control characters escaped.

    Only the message is escaped, because an escaping stream would also remove the colors.
    """
    try:
        yield
    except typer.TyperException as caught:
        from typer.rich_utils import rich_format_error

        error: Any = caught
        message = escape_control_characters(error.format_message())
        error.format_message = lambda: message
        with redirect_stderr(unescaped_stream(sys.stderr)):
            rich_format_error(error)
        raise typer.Exit(error.exit_code) from None
