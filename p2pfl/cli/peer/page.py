"""Implements `p2pfl page`, which shows running peers, saved runs and nearby networks in the browser."""

import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options.page import (
    VisibleAllowHost,
    check_page_options,
    is_shared,
    open_browser,
    print_both_addresses,
    print_ssh_tunnel_hint,
    print_viewer_address,
    serve_page,
)
from p2pfl.cli.output import printing
from p2pfl.printable import printable
from p2pfl.recipe.settings import OUTPUT

if TYPE_CHECKING:
    from p2pfl.storage.open_pages import OpenPage

EXAMPLES = """Examples:

p2pfl page
p2pfl page runs/home-ann
p2pfl page --page 8080 --no-open
p2pfl page runs/home-ann --page 0.0.0.0:8080
p2pfl page --json"""


def command(
    folders: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="FOLDER",
            help="Run or sweep folders to show, or folders that contain them.",
            show_default="runs",
        ),
    ] = None,
    page: Annotated[
        str | None,
        typer.Option(
            metavar="[HOST:]PORT",
            help="Address at which to serve the page. Without HOST, only this machine can open the page.",
            show_default="any free port",
            rich_help_panel=OUTPUT,
        ),
    ] = None,
    allow_host: VisibleAllowHost = None,
    interface: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|ADDRESS",
            help="Network interface on which to discover peers of this machine's networks.",
            show_default="all",
            rich_help_panel=OUTPUT,
        ),
    ] = None,
    no_open: Annotated[
        bool,
        typer.Option("--no-open", help="Print the address without opening a browser.", rich_help_panel=OUTPUT),
    ] = False,
    json: Annotated[
        bool,
        typer.Option(
            "--json",
            help="Print the page addresses of the running peers as one JSON object, and exit.",
            rich_help_panel=OUTPUT,
        ),
    ] = False,
) -> None:
    """Show this machine's running peers (including services), saved runs and networks in the browser.

    Under "Data and networks" you can publish data, approve or deny requests, and train on other members' data. To keep
    published data available without this command, for example as a service, use `p2pfl serve`.

    The command runs until you press Ctrl-C. A page's address contains a secret token, so anyone who has the address can
    open the page. While the peer list is open in the browser, mDNS is used to discover peers of the networks whose key
    is on this machine.

    The page is shared with other machines if --page includes a host or if you pass --allow-host. If you name folders,
    the shared page is read-only and shows only those folders. Otherwise it has a read-only address for viewers and a
    separate address for the owner.
    """
    from p2pfl.storage.open_pages import OpenPage, list_open_pages

    running = [open_page for open_page in list_open_pages() if open_page.kind != "machine"]
    if json:
        printing.print_json({"pages": [_page_to_json(open_page) for open_page in running]})
        return
    from p2pfl.desk.desk import WebConsole
    from p2pfl.desk.shared.console_tab import ConsoleContext
    from p2pfl.network.addresses.interfaces import list_interfaces
    from p2pfl.page.machine import MachineSite
    from p2pfl.page.network_scanner import NetworkScanner

    with suppress(OSError):
        list_interfaces(interface)  # raises if the interface does not exist
    console = printing.console(json=False)
    check_page_options(page, allow_host=allow_host)
    shared = is_shared(page, allow_host)
    read_only = shared and bool(folders)
    if folders:
        title = ", ".join(map(str, folders))
    elif shared:
        title = "this machine"
    else:
        title = "overview of this machine"

    with ExitStack() as stack:
        site = stack.enter_context(
            closing(MachineSite(folders or (), None if read_only else NetworkScanner(interface)))
        )
        desk = None
        if not read_only:
            desk = WebConsole(
                ConsoleContext(interface=interface), install_service=partial(_install_owner_service, interface)
            )
            stack.callback(desk.close)
        page_record = OpenPage(address="", kind="machine")
        address = stack.enter_context(
            serve_page(console, site, page_record, page, desk=desk, allow_host=allow_host, read_only=read_only)
        )

        if read_only:  # omit the other pages' addresses, so that the output is safe to share
            print_viewer_address(console, title, address)
        else:
            for open_page in running:
                _print_page(
                    console,
                    _page_title(open_page),
                    open_page.address,
                    open_page.has_viewers,
                    has_desk=open_page.kind == "owner",
                )
            _print_page(console, title, address, shared, has_desk=True)
        print_ssh_tunnel_hint(console, address)
        with suppress(KeyboardInterrupt):
            console.print(Text("Press Ctrl-C to stop serving the page."))
            if not no_open:
                open_browser(console, address)
            while True:
                time.sleep(3600)  # a background thread serves the page until Ctrl-C


def _install_owner_service(interface: str | None, network: str) -> Mapping[str, str]:
    """Install `p2pfl serve` as a system service, and return the commands that manage the service.

    Raises:
        UsageError: The service cannot be installed.
    """
    from p2pfl.grid.owner_services import default_owner_name
    from p2pfl.service.install import install_service

    arguments = ["serve", "--network", network, "--name", default_owner_name()]
    arguments += ["--interface", interface] if interface else []
    return install_service(network, f"{default_owner_name()}-owner", arguments)[1]


def _page_to_json(page: "OpenPage") -> dict[str, object]:
    from p2pfl.page.guard import to_viewer_url

    return {
        "name": page.name,
        "network": page.network,
        "kind": page.kind,
        "address": page.address,
        "viewer_address": to_viewer_url(page.address) if page.has_viewers else None,
        "folder": page.folder or None,
        "since": round(page.since),
    }


def _page_title(page: "OpenPage") -> str:
    if page.network:
        return f"{page.name} in network {page.network}"
    return " ".join(filter(None, (page.kind, page.name or Path(page.folder).name)))


def _print_page(console: Console, title: str, address: str, has_viewers: bool, *, has_desk: bool) -> None:
    if has_viewers:
        print_both_addresses(console, title, address, has_desk)
    else:
        printing.print_line(console, f"{printable(title)}:  {printable(address)}")
