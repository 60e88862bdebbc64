"""Implements `p2pfl serve`, which runs a data owner's node so that others can find datasets and send requests."""

import asyncio
from contextlib import closing

import typer

from p2pfl.cli.options import common as options
from p2pfl.cli.options.join_code import load_or_join_network
from p2pfl.cli.options.monitoring import start_monitoring
from p2pfl.cli.options.page import AllowHost, NoPage, Page, check_page_options, is_shared, print_address, serve_page
from p2pfl.cli.options.service import AsService, install_and_report
from p2pfl.cli.options.suggested_commands import passed_arguments
from p2pfl.cli.output import printing
from p2pfl.cli.output.node_events import EventPrinter
from p2pfl.cli.output.shutdown import on_shutdown_signal
from p2pfl.grid.owner_services import default_owner_name, owner_services

EXAMPLES = """Examples:

p2pfl dataset add digits mnist10k --part 1/2
p2pfl serve
p2pfl serve --network clinics --name north
p2pfl serve --network clinics --peer 192.168.1.20:7470
p2pfl serve --service"""


def command(
    context: typer.Context,
    name: options.Name = None,
    network: options.Network = None,
    join: options.Join = None,
    peer: options.Peer = None,
    port: options.Port = None,
    interface: options.Interface = None,
    announce: options.Announce = None,
    no_forward: options.NoForward = False,
    metrics: options.Metrics = None,
    log_json: options.LogJson = None,
    verbose: options.Verbose = False,
    service: AsService = False,
    page: Page = None,
    allow_host: AllowHost = None,
    no_page: NoPage = False,
    json: options.Json = False,
) -> None:
    """Serve your published datasets and models, and accept requests within your policies.

    Runs until you press Ctrl-C. While it is running, you can publish data and decide on requests on its web page or in
    another terminal.

    To see this machine's peers and saved runs in the browser, use `p2pfl page`.
    """
    console = printing.console(json)
    check_page_options(page, no_page, allow_host)
    node_name = name or default_owner_name()
    key_ring, peers = load_or_join_network(
        console, network, join, name=node_name, interface=interface, peers=tuple(peer or ())
    )
    if service:  # the suffix avoids a clash with a peer of the same name
        install_node_service(context, key_ring.name, node_name, f"{node_name}-owner", peers)
        return
    from p2pfl.desk.desk import WebConsole
    from p2pfl.desk.publishing.owner_nodes import ConnectedMemberTracker
    from p2pfl.desk.shared.console_tab import ConsoleContext
    from p2pfl.grid.node.node import GridNode
    from p2pfl.grid.node.serving import serve
    from p2pfl.page.machine import MachineSite
    from p2pfl.storage.open_pages import OpenPage

    printer, visitors = EventPrinter(console, key_ring.name, json), ConnectedMemberTracker(key_ring.name)
    site = MachineSite()
    desk = WebConsole(ConsoleContext(key_ring.name, interface, peers), is_start_page=True, member_tracker=visitors)

    async def run() -> None:
        stopped = asyncio.Event()
        node = GridNode(
            node_name,
            network=key_ring.name,
            interface=interface,
            port=port,
            announce=tuple(announce or ()),
            forward=not no_forward,
            peers=peers,
            sinks=(printer, visitors, *telemetry.sinks),
        )
        with on_shutdown_signal(stopped.set):
            await serve(node, owner_services(), stopped)

    page_info = OpenPage(address="", kind="owner", name=node_name, network=key_ring.name)
    with (
        start_monitoring(metrics, log_json, verbose, printer.print_message) as telemetry,
        closing(site),
        closing(desk),
        serve_page(console, site, page_info, page, no_page, desk, allow_host=allow_host) as address,
    ):
        print_address(console, address, is_shared(page, allow_host), has_console=True)
        asyncio.run(run())
    printer.print_message("left the network")


def install_node_service(context: typer.Context, network: str, name: str, label: str, peers: tuple[str, ...]) -> None:
    """Install the current command as a system service, whose name contains `label`."""
    context.params["peer"], json = list(peers), context.params["json"]  # member addresses replace the invitation
    typed_arguments = passed_arguments(context, ("network", "name", "join", "service", "json"), absolute=True)
    arguments = [str(context.info_name), "--network", network, "--name", name, *typed_arguments]
    install_and_report(printing.console(json), network, label, arguments, json=json)
