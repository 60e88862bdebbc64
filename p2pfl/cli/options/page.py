"""Serves a command's web page as configured by --page, --allow-host and --no-page, and prints its address."""

import os
import re
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options.service import is_service
from p2pfl.cli.output.printing import print_line
from p2pfl.errors import NetworkError, UsageError
from p2pfl.printable import printable
from p2pfl.recipe.settings import OUTPUT

if TYPE_CHECKING:
    from p2pfl.page.runs.run_view import RunView
    from p2pfl.page.server import ConsoleBackend, Site
    from p2pfl.storage.open_pages import OpenPage

Page = Annotated[
    str | None,
    typer.Option(
        "--page",
        metavar="[HOST:]PORT",
        help="Port on which to serve the web page. Without HOST, only this machine can open the page.",
        show_default="any free port",
        hidden=True,
        rich_help_panel=OUTPUT,
    ),
]
NoPage = Annotated[
    bool, typer.Option("--no-page", help="Do not serve the web page.", hidden=True, rich_help_panel=OUTPUT)
]
OptionalPage = Annotated[
    str | None,
    typer.Option(
        "--page",
        metavar="[HOST:]PORT",
        help="Show the run's progress on a web page at this port (0 for any free port).",
        show_default=False,
        rich_help_panel=OUTPUT,
    ),
]
_ALLOW_HOST_HELP = (
    "Additional host name under which the page may be opened, such as that of a reverse proxy. Can be repeated."
)
AllowHost = Annotated[
    list[str] | None,
    typer.Option("--allow-host", metavar="NAME", help=_ALLOW_HOST_HELP, hidden=True, rich_help_panel=OUTPUT),
]
VisibleAllowHost = Annotated[
    list[str] | None,
    typer.Option("--allow-host", metavar="NAME", help=_ALLOW_HOST_HELP, show_default=False, rich_help_panel=OUTPUT),
]

_HIDDEN_TIMEOUT_S = 3600.0  # a finished command exits after its page has been hidden for this long
_RELOAD_TIMEOUT_S = 3.0  # time for a closed page to reconnect, in case it was only reloaded
_HOST_NAME = re.compile(r"[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")


@contextmanager
def serve_page(
    console: Console,
    site: "Site",
    page_record: "OpenPage",
    page: str | None = None,
    no_page: bool = False,
    desk: "ConsoleBackend | None" = None,
    *,
    allow_host: Sequence[str] | None = None,
    read_only: bool = False,
) -> Iterator[str]:
    """Serve a web page inside the `with` block, and yield its address or an empty string if there is no page.

    The page is registered so that `p2pfl page` lists it. The address is secret: print it with `print_address`, and
    never write it to a file.

    Args:
        console: The console on which warnings are printed.
        page_record: A description of the page. This function fills in its address.
        page: The value of --page. If it is None, a failure to serve the page is only a warning. The same applies to a
            service, which must keep running for months.
        desk: The owner console, which enables actions on data and networks.
        allow_host: The values of --allow-host.
        read_only: Whether to serve and yield only a viewer address instead of the owner address.

    Raises:
        UsageError: The options are invalid. See `check_page_options`.
        NetworkError: The page cannot be served at the --page address.
    """
    check_page_options(page, no_page, allow_host)
    if no_page:
        yield ""
        return
    host, port = _parse_page_address(page)
    import msgspec

    from p2pfl.page.hosting import announce_page
    from p2pfl.page.server import serve_page

    with ExitStack() as stack:
        try:
            address = stack.enter_context(
                serve_page(site, host, port, desk, allowed_hosts=allow_host or (), read_only=read_only)
            )
        except NetworkError as error:
            if page is not None and not is_service():
                raise
            _warn(console, f"cannot serve the web page: {error}")
            address = ""
        if address:
            has_viewers = is_shared(page, allow_host) and not read_only
            record = msgspec.structs.replace(page_record, address=address, has_viewers=has_viewers)
            stack.enter_context(announce_page(record, host, partial(_warn, console), has_console=desk is not None))
        yield address


@contextmanager
def serve_run_page(
    console: Console, folder: Path, kind: str, page: str | None, allow_host: Sequence[str] | None = None
) -> Iterator[None]:
    """Serve a web page with the progress of the run in `folder` inside the `with` block, if --page is set.

    Args:
        kind: The type of run, "simulation" or "sweep".

    Raises:
        UsageError: --page is malformed.
        NetworkError: The page cannot be served at the --page address.
    """
    if page is None:
        yield
        return
    from p2pfl.page.pending_run import PendingRunSite
    from p2pfl.storage.open_pages import OpenPage

    site = PendingRunSite(folder, kind)
    page_record = OpenPage(address="", kind=kind, folder=str(folder.absolute()))
    with serve_page(console, site, page_record, page, allow_host=allow_host) as address:
        print_address(console, address, is_shared(page, allow_host))
        try:
            yield
        finally:
            site.finish()


def wait_until_closed(console: Console, view: "RunView") -> None:
    """In a terminal, keep serving an open page after its run has finished, until it is closed or Ctrl-C is pressed."""
    closed = view.is_closed and not view.has_subscribers  # another browser tab may still be open
    if not view.was_opened or closed or not writes_to_terminal(console):
        return
    console.print()
    message = "You can try the models on the web page. It stays available until you close it or press Ctrl-C."
    last_seen = time.monotonic()
    try:
        console.print(Text(message, style="bold"))
        while time.monotonic() - last_seen < (_RELOAD_TIMEOUT_S if view.is_closed else _HIDDEN_TIMEOUT_S):
            time.sleep(0.5)  # poll, because another thread updates whether the page is open
            if view.has_subscribers:
                last_seen = time.monotonic()
    except KeyboardInterrupt:
        console.print()


def check_page_options(page: str | None, no_page: bool = False, allow_host: Sequence[str] | None = None) -> None:
    """Raise `UsageError` if --page or --allow-host is malformed, or if the page options conflict."""
    if page is not None and no_page:
        raise UsageError("--page and --no-page cannot be combined. Remove one of them.")
    _parse_page_address(page)
    for name in allow_host or ():
        if not _is_host(name):
            raise UsageError(
                f"--allow-host {name!r} is not a valid host name. Pass a name such as lab.example.org, without a "
                "scheme or port."
            )
    if allow_host and page is None:
        raise UsageError(
            "--allow-host needs the page to be served on a known port. Add --page PORT or --page HOST:PORT."
        )


def is_shared(page: str | None, allow_host: Sequence[str] | None) -> bool:
    """Return whether other machines can reach the page, through a non-loopback address or a proxy."""
    from p2pfl.network.addresses.host_port import is_loopback_host

    return bool(allow_host) or not is_loopback_host(_parse_page_address(page)[0])


def print_address(console: Console, address: str, shared: bool = False, has_console: bool = False) -> None:
    """Print the page's secret address if the output is a terminal, or else the command that shows the address.

    Redirected output may end up in a log, so it must not contain the address. Nothing is printed with --json, where
    `printing.console` writes to stderr.

    Args:
        shared: Whether to print both the viewer address and the owner address. See `is_shared`.
        has_console: Whether the owner address allows actions on data and networks.
    """
    if not address or console.stderr:
        return
    from p2pfl.page.hosting import describe_address

    is_terminal = writes_to_terminal(console)
    for line in describe_address(address, is_terminal=is_terminal, is_shared=shared, has_console=has_console):
        print_line(console, line)


def print_both_addresses(console: Console, title: str, owner_address: str, has_console: bool) -> None:
    """Print the viewer address and the owner address of a page, each with its permissions."""
    from p2pfl.page.hosting import describe_both_addresses

    for line in describe_both_addresses(title, owner_address, has_console):
        print_line(console, line)


def print_viewer_address(console: Console, title: str, address: str) -> None:
    """Print the read-only viewer address of a page, with its permissions."""
    from p2pfl.page.hosting import describe_viewer_address

    print_line(console, describe_viewer_address(title, address))


def print_ssh_tunnel_hint(console: Console, address: str) -> None:
    """In an SSH session, print the `ssh -L` command that forwards a loopback page to the user's machine."""
    from p2pfl.page.hosting import ssh_tunnel_hint

    if hint := ssh_tunnel_hint(address):
        print_line(console, hint)


def writes_to_terminal(console: Console) -> bool:
    """Return whether the console writes to a real terminal.

    Rich's `is_terminal` is not sufficient, because it is also true if an environment variable forces colors in a log.
    """
    return console.file.isatty()


def open_browser(console: Console, address: str) -> None:
    """Open a page in the desktop's web browser without blocking.

    Nothing is opened in an SSH session, in CI, without a display, or if the output is not a terminal.
    """
    if address and writes_to_terminal(console) and _has_desktop():
        threading.Thread(target=_launch_browser, args=(address,), daemon=True).start()


def _launch_browser(address: str) -> None:
    import subprocess
    import webbrowser

    from p2pfl.page.guard import launch_url

    try:
        browser = webbrowser.get()
    except webbrowser.Error:  # no browser is installed
        return
    url = launch_url(address)
    if isinstance(browser, webbrowser.BackgroundBrowser):  # discard its output, which would flood the terminal
        arguments = [browser.name, *(argument.replace("%s", url) for argument in browser.args)]
        devnull = subprocess.DEVNULL
        with suppress(OSError):
            subprocess.run(
                arguments, stdin=devnull, stdout=devnull, stderr=devnull, start_new_session=True, check=False
            )
    # Skip Python's fallback to a text-mode browser, which would take over this command's terminal.
    elif type(browser) is not webbrowser.GenericBrowser or os.environ.get("BROWSER"):
        browser.open(url)


def _has_desktop() -> bool:
    if any(os.environ.get(name) for name in ("CI", "SSH_CONNECTION", "SSH_TTY")):
        return False
    return sys.platform in ("darwin", "win32") or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))


def _parse_page_address(page: str | None) -> tuple[str, int]:
    """Parse the --page value into (host, port), and raise `UsageError` if it is malformed."""
    from p2pfl.telemetry.prometheus.listener import DEFAULT_HOST, parse_listen_address

    if page is None:
        return DEFAULT_HOST, 0
    return parse_listen_address(page, "--page")


def _is_host(name: str) -> bool:
    """Return whether a string is a plain host name or IP address, without a scheme or port."""
    from ipaddress import ip_address

    from p2pfl.network.http.rebinding import normalize_host

    host = normalize_host(name)
    try:
        ip_address(host)
    except ValueError:
        return _HOST_NAME.fullmatch(host) is not None
    return True


def _warn(console: Console, text: str) -> None:
    print_line(console, f"warning: {printable(text)}", style="yellow")
