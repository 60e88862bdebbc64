"""Declares --service, reports the installed service, and adapts the exit status to the service manager."""

import os
from collections.abc import Sequence
from typing import Annotated

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.output.printing import print_json, print_line
from p2pfl.errors import DataError, P2pflError, UsageError
from p2pfl.recipe.settings import OUTPUT
from p2pfl.service.units import SERVICE_ENV_VAR

AsService = Annotated[
    bool,
    typer.Option(
        "--service",
        help="Install and run this command as a system service.",
        rich_help_panel=OUTPUT,
    ),
]


def install_and_report(console: Console, network: str, peer: str, arguments: Sequence[str], *, json: bool) -> None:
    """Install and start a peer's service with `install_service`, and print the commands that manage the service."""
    from p2pfl.service.install import install_service

    name, commands = install_service(network, peer, arguments)
    if json:
        print_json({"service": name, **commands})
        return
    console.print(Text(f"{peer} is running as the service {name}, which restarts after a crash or reboot"))
    for purpose, command in commands.items():
        print_line(console, f"{purpose + ':':<9}{command}")


def is_service() -> bool:
    """Return whether this process runs as a service that `install_and_report` created."""
    return SERVICE_ENV_VAR in os.environ


def exit_status(error: P2pflError) -> int:
    """Return the process exit status for an error.

    In a service, the status determines whether the service manager restarts the process.
    """
    manager = os.environ.get(SERVICE_ENV_VAR)
    if manager is None:
        return 2
    if isinstance(error, UsageError) and not isinstance(error, DataError):  # the data's disk may be mounted later
        return 0 if manager == "launchd" else 2  # launchd restarts a process after any nonzero status
    return 1
