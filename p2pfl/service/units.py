"""Generates the systemd unit files and launchd property lists that run a command as a service."""

import hashlib
import plistlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.errors import UsageError

RESTART_DELAY_S = 30  # delay between restarts, so that a peer that keeps failing uses few resources
SERVICE_ENV_VAR = "P2PFL_SERVICE"  # environment variable that holds the service manager's name inside a service
STOP_TIMEOUT_S = 120  # time to notify the other peers and save the model before the process is killed
EXIT_TERMINATED = 143  # exit status of a service that shut down gracefully after a signal
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f]")


@dataclass(frozen=True)
class ServiceSpec:
    """The definition of a command that the machine's service manager keeps running.

    Attributes:
        name: The name of the service. See `service_name`.
        description: A human-readable description.
        command: The program, as an absolute path, followed by its arguments.
        working_directory: The working directory, as an absolute path.
    """

    name: str
    description: str
    command: Sequence[str]
    working_directory: Path
    environment: Mapping[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Raise `UsageError` if a field contains a control character, which a service file cannot represent."""
        for text in (self.description, *self.command, str(self.working_directory), *self.environment.values()):
            if _CONTROL_CHARACTER.search(text):
                raise UsageError(
                    f"{text!r} contains a line break or control character, which is not allowed in a service definition"
                )


def service_name(network: str, peer: str) -> str:
    """Return a service name for a peer, using only characters that all service managers accept."""
    sanitized = re.sub(r"[^A-Za-z0-9_.-]+", "-", f"{network}-{peer}").strip("-.")
    if sanitized == f"{network}-{peer}":
        return f"p2pfl-{sanitized}"
    digest = hashlib.sha256(f"{network}\n{peer}".encode()).hexdigest()[:6]  # keeps non-ASCII names distinct
    return "-".join(filter(None, ("p2pfl", sanitized, digest)))


def systemd_unit(service: ServiceSpec, *, system: bool) -> str:
    """Return the contents of a systemd unit file for the service.

    A peer that finished (status 0) or had a usage error (status 2) is not restarted. A peer that was terminated, for
    example by an out-of-memory killer, is restarted. After `systemctl stop`, the peer is never restarted.

    Args:
        system: Whether the unit is system-wide rather than a user unit.

    Raises:
        UsageError: The program's path contains characters that systemd does not accept.
    """
    network_dependencies = (
        ("Wants=network-online.target", "After=network-online.target remote-fs.target") if system else ()
    )
    program, *arguments = service.command
    if set(program) & set("'\"\\"):
        raise UsageError(
            f"systemd cannot start {program}, because the path contains quotes or backslashes. Install p2pfl in "
            "another folder."
        )
    lines = (
        "[Unit]",
        f"Description={_escape_specifiers(service.description)}",
        *network_dependencies,
        "StartLimitIntervalSec=0",
        "",
        "[Service]",
        "Type=exec",  # so that `systemctl restart` fails if the program cannot be started
        # the slash preserves a trailing space or backslash
        f"WorkingDirectory={_escape_specifiers(str(service.working_directory))}/",
        *(f"Environment={_quote_argument(f'{name}={value}')}" for name, value in service.environment.items()),
        # Dollar signs are escaped only in the arguments, because systemd does not expand them in the program's path.
        "ExecStart="
        + " ".join(
            [_quote_argument(program), *(_quote_argument(argument).replace("$", "$$") for argument in arguments)]
        ),
        "Restart=always",
        f"RestartSec={RESTART_DELAY_S}",
        "RestartPreventExitStatus=0 2",
        f"SuccessExitStatus={EXIT_TERMINATED}",
        "KillMode=mixed",
        "OOMPolicy=continue",  # by default, systemd stops the whole service if one child is killed for memory
        f"TimeoutStopSec={STOP_TIMEOUT_S}",
        "",
        "[Install]",
        f"WantedBy={'multi-user' if system else 'default'}.target",
    )
    return "\n".join(lines) + "\n"


def launchd_plist(service: ServiceSpec, log: Path) -> str:
    """Return the contents of a launchd property list that restarts the service after any nonzero exit status."""
    properties = {
        "Label": service.name,
        "ProgramArguments": list(service.command),
        "WorkingDirectory": str(service.working_directory),
        "EnvironmentVariables": dict(service.environment),
        "StandardOutPath": str(log),
        "StandardErrorPath": str(log),
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ThrottleInterval": RESTART_DELAY_S,
        "ExitTimeOut": STOP_TIMEOUT_S,
        "ProcessType": "Interactive",  # launchd throttles the CPU and I/O of every other type, and of a job without one
    }
    return plistlib.dumps(properties, sort_keys=False).decode()


def _escape_specifiers(text: str) -> str:
    """Escape percent signs, so that systemd does not expand specifiers such as %h."""
    return text.replace("%", "%%")


def _quote_argument(argument: str) -> str:
    """Quote and escape an argument for a systemd unit file."""
    return '"' + _escape_specifiers(argument).replace("\\", "\\\\").replace('"', '\\"') + '"'
