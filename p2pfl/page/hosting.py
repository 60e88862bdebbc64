"""Registers the page of a command or a loop, and describes its addresses to the user."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from getpass import getuser
from urllib.parse import urlsplit

from p2pfl.errors import UsageError
from p2pfl.network.addresses.host_port import is_loopback_host
from p2pfl.page.guard import to_viewer_url
from p2pfl.printable import printable, shell_quote
from p2pfl.storage.open_pages import OpenPage, register_page

_VIEWER_PERMISSIONS = "read-only, shows the results of runs"
_OWNER_PERMISSIONS = "keep it private, because it can also run the models and shows file paths"
_CONSOLE_PERMISSIONS = "keep it private, because it can read your files, publish data and admit others to your networks"
_UNENCRYPTED_WARNING = (
    "the page is not encrypted, so anyone who can monitor the network between this machine and your browser can view "
    "it."
)
_CONSOLE_WARNING = (
    " An eavesdropper can also act as you, release your data and admit others to your networks. To avoid this, omit "
    "the host from --page and connect through ssh -L."
)


@contextmanager
def announce_page(
    record: OpenPage, host: str, warn: Callable[[str], None], *, has_console: bool = False
) -> Iterator[None]:
    """Let `p2pfl page` list a page inside the `with` block, and warn if other machines can reach it at `host`."""
    if not is_loopback_host(host):
        warn(_UNENCRYPTED_WARNING + (_CONSOLE_WARNING if has_console else ""))
    with ExitStack() as stack:
        try:
            stack.enter_context(register_page(record))
        except UsageError as error:
            warn(f"cannot register this page, so p2pfl page will not list it: {error}")
        yield


def describe_address(address: str, *, is_terminal: bool, is_shared: bool, has_console: bool = False) -> list[str]:
    """Return the lines that lead the user to a page. Only a terminal gets the secret address, never a log."""
    if not is_terminal:
        description = "viewer address (read-only) and owner address (private)" if is_shared else "address"
        return [f"page: to see the web page's {description}, run  p2pfl page"]
    lines = describe_both_addresses("page", address, has_console) if is_shared else [f"page: {address}"]
    if hint := ssh_tunnel_hint(address):
        lines.append(hint)
    return lines


def describe_both_addresses(title: str, owner_address: str, has_console: bool) -> list[str]:
    """Return a line for the viewer address and one for the owner address, each with its permissions."""
    permissions = _CONSOLE_PERMISSIONS if has_console else _OWNER_PERMISSIONS
    owner_line = printable(f"{title}, owner address ({permissions}):  {owner_address}")
    return [describe_viewer_address(title, to_viewer_url(owner_address)), owner_line]


def describe_viewer_address(title: str, address: str) -> str:
    """Return a line with the read-only viewer address of a page and its permissions."""
    return printable(f"{title}, viewer address ({_VIEWER_PERMISSIONS}):  {address}")


def ssh_tunnel_hint(address: str) -> str:
    """Return the `ssh -L` advice for a loopback page in an SSH session, or else an empty string."""
    parts = urlsplit(address)
    connection = os.environ.get("SSH_CONNECTION", "").split()
    if len(connection) != 4 or parts.hostname is None or not is_loopback_host(parts.hostname):
        return ""
    _, _, server_host, port = connection
    port_option = "" if port == "22" else f" -p {port}"
    tunnel = f"ssh -C -N -L {parts.port}:{parts.netloc}{port_option} {shell_quote(f'{getuser()}@{server_host}')}"
    return f"to open the page, first run this on the machine with the browser:  {printable(tunnel)}"
