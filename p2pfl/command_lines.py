"""Builds the `p2pfl` commands that messages suggest, so that a user can paste them into a shell."""

from collections.abc import Mapping

from p2pfl.printable import shell_quote


def command_line(command: str, *arguments: object) -> str:
    """Return a command line, with each argument quoted for this platform's shell.

    Args:
        command: The name of the command, such as "network invite".
        arguments: The flags and values that follow it, one word each.
    """
    return " ".join(["p2pfl", command, *map(shell_quote, arguments)])


def setting_arguments(settings: Mapping[str, object]) -> list[str]:
    """Return the arguments that pass settings to a command. A boolean is a switch, and a list repeats its flag."""
    arguments = []
    for name, value in settings.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            arguments.append(f"--{flag}" if value else f"--no-{flag}")
            continue
        for item in value if isinstance(value, list | tuple) else [value]:
            arguments += [f"--{flag}", str(item)]
    return arguments
