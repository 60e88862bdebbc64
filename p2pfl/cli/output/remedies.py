"""Repeats a refused command once for each reading of its input, so that the user only has to paste one."""

from collections.abc import Sequence

from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError


def remedy_commands(error: BaseException | None, arguments: Sequence[str]) -> list[str]:
    """Return the lines that offer a command for each remedy of an error, or of the error that it explains."""
    if not isinstance(error, UsageError):
        return []
    lines = []
    for purpose, options in error.remedies.items():
        command = command_line(*_without_join(arguments))
        lines += [f"{purpose.capitalize()}, run:", f"  {command} {options}"]
    return lines or remedy_commands(error.__cause__, arguments)


def _without_join(arguments: Sequence[str]) -> list[str]:
    """Return the arguments without --join. Its code works only once, and the network's key is now stored."""
    kept = []
    for previous, argument in zip(["", *arguments], arguments, strict=False):
        if previous != "--join" and argument.partition("=")[0] != "--join":
            kept.append(argument)
    return kept
