"""Defines the global options of the `p2pfl` command, and its entry point `main`."""

import sys
import warnings
from collections.abc import Callable
from functools import cache, partial
from types import TracebackType
from typing import Annotated, Any

import typer

from p2pfl.cli.commands import RootGroup
from p2pfl.cli.options.join_code import merge_code_arguments
from p2pfl.cli.options.service import exit_status
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.remedies import remedy_commands
from p2pfl.cli.output.shutdown import graceful_shutdown
from p2pfl.errors import P2pflError, ProposalWarning, SuspectData, UnusedInput
from p2pfl.printable import printable, printable_lines
from p2pfl.runtime.opened_files import skip_import_records
from p2pfl.runtime.thread_limits import default_thread_limit, threads_for_new_libraries
from p2pfl.specs import plugins
from p2pfl.telemetry.streams import escaping_streams

_RELOADING_COMMANDS = ("sweep", "serve", "page")  # these check later whether the inputs of the user's code have changed

app = CommandApp(
    name="p2pfl",
    cls=RootGroup,
    help="Peers train on their own data and average models. Get started: p2pfl demo",
    epilog="Examples:\n\np2pfl demo\n\np2pfl start --help",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _version(asked: bool) -> None:
    if asked:
        from p2pfl.telemetry.version import installed_version

        installed = installed_version()
        typer.echo(
            f"p2pfl {installed}"
            if installed
            else "p2pfl (version unknown: running from source without being installed)"
        )
        raise typer.Exit


@app.callback()
def options(
    context: typer.Context,
    debug: Annotated[bool, typer.Option("--debug", help="Show the full traceback if an error occurs.")] = False,
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Handle the global options that precede the subcommand."""
    if context.invoked_subcommand not in _RELOADING_COMMANDS:
        context.with_resource(skip_import_records())


@cache
def _build_command() -> Callable[[], Any]:
    """Build the command-line parser. The result is cached because building is slow and `main` may run repeatedly."""
    return partial(typer.main.get_command(app), windows_expand_args=False)  # `expand_paths` replaces this


_shown_warnings: set[str] = set()


def _show_warning(
    message: Warning | str, category: type[Warning], filename: str, lineno: int, file: Any = None, line: Any = None
) -> None:
    """Print a warning of p2pfl once as a single line, and any other warning in Python's standard format."""
    if issubclass(category, (UnusedInput, SuspectData, ProposalWarning)):
        if str(message) in _shown_warnings:  # for example, when a file is read twice
            return
        _shown_warnings.add(str(message))
        typer.echo(printable_lines(f"p2pfl: {message}"), err=True)
    else:
        typer.echo(warnings.formatwarning(message, category, filename, lineno), err=True, nl=False)


def _show_traceback(error_type: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Print a traceback with terminal control characters escaped.

    This hook enables escaping itself, because it runs after `main` has restored the original output streams.
    """
    with escaping_streams():
        sys.__excepthook__(error_type, error, trace)


def main() -> None:
    """Run the `p2pfl` command, printing errors as a single line instead of a traceback unless --debug is set.

    The exit status for a `P2pflError` is chosen by `exit_status` and is usually 2. Any other error exits with status 1.
    """
    debug = "--debug" in sys.argv
    if debug:
        sys.argv = [argument for argument in sys.argv if argument != "--debug"]
        sys.excepthook = _show_traceback
    sys.argv = merge_code_arguments(sys.argv)
    warnings.showwarning = _show_warning
    _shown_warnings.clear()
    with graceful_shutdown(), escaping_streams(), threads_for_new_libraries(default_thread_limit()):
        try:
            _build_command()()
        except P2pflError as error:
            if debug:
                raise
            typer.echo(printable_lines(f"p2pfl: {error}"), err=True)
            for line in remedy_commands(error, sys.argv[1:]):
                typer.echo(printable(line), err=True)
            sys.exit(exit_status(error))
        except KeyboardInterrupt:
            sys.exit(130)
        except Exception as error:  # an error in user code or a bug in p2pfl
            if debug:
                raise
            text = f"{plugins.error_location(error)}{type(error).__name__}: {error}"
            typer.echo(printable_lines(f"p2pfl: {text} (add --debug to see the traceback)"), err=True)
            sys.exit(1)


if __name__ == "__main__":
    main()
