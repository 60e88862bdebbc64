"""Reads a network key from a file, a hidden prompt or this machine's key store, and reports a rejected key."""

import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.command_lines import command_line
from p2pfl.errors import NetworkError, UsageError
from p2pfl.printable import shell_quote

if TYPE_CHECKING:
    from p2pfl.grid.client import Network
    from p2pfl.trust.network_key import KeyRing

NO_KEY_MESSAGE = """{missing}
To create a network:  p2pfl network create {name}
To join a network:    p2pfl network join CODE  (get the code with  p2pfl network invite  on a member's machine)
                      p2pfl network join FILE  (a copy of the `key` file from a member's machine)"""

_TOKEN_PATTERN = re.compile(r":|[A-Za-z2-7]{30}|([A-Za-z2-7]{4,}-){4}")


def read_token(source: str) -> str:
    """Read a network key token from the file `source`, or from stdin if `source` is "-".

    In a terminal, the token is read at a hidden prompt.

    Raises:
        UsageError: No token can be read, or `source` is itself a token. The error message never repeats the token.
    """
    if source == "-":
        return _read_token_from_stdin()
    from p2pfl.text_files import read_text

    path = Path(source).expanduser()
    try:
        return read_text(path).strip().partition("\n")[0]
    except (OSError, ValueError) as error:
        if _TOKEN_PATTERN.search(source):
            raise UsageError(
                "do not pass the token as an argument. Other users of this machine could read it with ps, and the "
                "shell would save it in its history. Pass a file that contains the token, or - to enter it at a "
                "prompt."
            ) from None
        reason = error.strerror if isinstance(error, OSError) else "it is not a text file"
        code_hint = "" if path.exists() else ". An invitation code is a number and words, such as 7-maple-violin."
        raise UsageError(f"cannot read the key file {path}: {reason}{code_hint}") from error


def is_invitation_code(source: str) -> bool:
    """Return whether an argument is an invitation code rather than the path of a key file."""
    from p2pfl.invitation.codes import looks_like_code

    return looks_like_code(source) and not Path(source).expanduser().exists()


def exposed_key_warning(source: str) -> str:
    """Return a warning if other users can read the token file, or an empty string otherwise."""
    from p2pfl.storage.files.home import is_readable_by_others

    path = Path(source).expanduser()
    if source == "-" or not is_readable_by_others(path):
        return ""
    return f"other users of this machine can read the key file {path}. Delete it, or run: chmod 600 {shell_quote(path)}"


def resolve_key_ring(network: str | None, join: str | None) -> "KeyRing":
    """Return the key ring of the network selected by --network or a key in --join, or of the only local network.

    Raises:
        UsageError: There is no key, or the network is ambiguous.
    """
    from p2pfl.storage.keys.network_keys import (
        default_network,
        join_network,
        load_key_ring,
        networks,
        other_networks_hint,
    )
    from p2pfl.trust.network_key import NetworkKey

    if join is not None:
        token = read_token(join)
        name = NetworkKey.of_token(token).name
        if network not in (None, name):
            raise UsageError(
                f"the key passed to --join belongs to network {name!r}, not {network!r}. Remove --network."
            )
        return join_network(token)
    selected = network or default_network()
    if selected is None and (rings := networks()):
        raise UsageError(
            "this machine has keys for several networks. Choose one with --network "
            f"{' or --network '.join(shell_quote(ring.name) for ring in rings)}."
        )
    ring = load_key_ring(selected) if selected is not None else None
    if ring is None:
        missing = "this machine has no network key."
        if selected:
            missing = f"this machine has no key for network {selected!r}.{other_networks_hint(selected)}"
        raise UsageError(NO_KEY_MESSAGE.format(missing=missing, name=shell_quote(selected or "home")))
    return ring


def require_key_ring(name: str) -> "KeyRing":
    """Return the stored key ring of the named network.

    Raises:
        UsageError: This machine has no key for the network. The message lists the available networks.
    """
    from p2pfl.storage.keys.network_keys import load_key_ring, networks

    ring = load_key_ring(name)
    if ring is None:
        known = ", ".join(ring.name for ring in networks())
        create_hint = f"Join it with  p2pfl network join  or create it with  {command_line('network create', name)}"
        hint = f"Available networks: {known}." if known else create_hint
        raise UsageError(f"this machine has no key for network {name!r}. {hint}")
    return ring


def _read_token_from_stdin() -> str:
    if sys.stdin is None or sys.stdin.closed:
        raise UsageError("cannot read the token, because stdin is closed. Pass a key file instead.")
    if sys.stdin.isatty():
        from getpass import getpass

        token = getpass("network key token (input is hidden): ", stream=sys.stderr)
    else:
        token = sys.stdin.readline()
    if not token.strip():
        raise UsageError("no token was entered. Enter the token, or pass a file that contains it.")
    return token


def lockout_message(client: "Network") -> str:
    """Return why the members reject this machine, or "" if they do not.

    A machine that was offline when it was banned only finds that the members use another key.
    """

    async def read() -> str:
        return client.node.lockout_message

    return client.run_coroutine(read)


def check_not_locked_out(client: "Network") -> None:
    """Raise `NetworkError` if the members reject this machine."""
    if message := lockout_message(client):
        raise NetworkError(message)
