"""Implements `p2pfl forward`, which runs a member that only connects other members to each other."""

import asyncio
from typing import Annotated

import typer

from p2pfl.cli.grid.serve import EventPrinter
from p2pfl.cli.options import common as options
from p2pfl.cli.options.join_code import load_or_join_network
from p2pfl.cli.options.keys import exposed_key_warning
from p2pfl.cli.options.service import AsService, install_and_report
from p2pfl.cli.options.suggested_commands import passed_arguments
from p2pfl.cli.output import printing
from p2pfl.cli.output.shutdown import on_shutdown_signal
from p2pfl.grid.owner_services import default_owner_name
from p2pfl.printable import shell_quote
from p2pfl.recipe.settings import NETWORK

EXAMPLES = """Examples:

p2pfl forward
p2pfl forward --network clinics --port 443 --announce hub.example.org
p2pfl forward --join 7-maple-violin@hub.example.org:443 --service"""


def command(
    context: typer.Context,
    name: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT", help="Name of this member.", show_default="HOST-forwarder", rich_help_panel=NETWORK
        ),
    ] = None,
    network: options.Network = None,
    join: options.Join = None,
    peer: options.Peer = None,
    port: options.Port = None,
    interface: options.Interface = None,
    announce: options.Announce = None,
    service: AsService = False,
    json: options.Json = False,
) -> None:
    """Forward connections between members that cannot reach each other. Needs one open TCP port, and no data.

    Choose the port with --port, and add --announce if a router or Docker forwards it. Runs until you press Ctrl-C.
    Creates a network if this machine has none and neither --join nor --peer is passed.
    """
    from p2pfl.grid.node.forwarding_member import forwarding_member
    from p2pfl.runtime.processes import raise_open_file_limit
    from p2pfl.storage.keys.network_keys import create_network, networks

    console, node_name = printing.console(json), name or f"{default_owner_name()}-forwarder"[-64:]
    if not (join or peer or networks()):
        printing.print_line(console, f"Created network {create_network(network or 'home').name!r}.")
    ring, peers = load_or_join_network(
        console, network, join, name=node_name, interface=interface, peers=tuple(peer or ())
    )
    if warning := exposed_key_warning(join) if join else "":
        printing.print_line(console, warning, style="yellow")
    if service:
        context.params["peer"] = list(peers)  # member addresses replace the invitation, which is no longer valid
        typed_arguments = passed_arguments(context, ("network", "name", "join", "service", "json"))
        arguments = ["forward", "--network", ring.name, "--name", node_name, *typed_arguments]
        install_and_report(console, ring.name, node_name, arguments, json=json)
        return
    printer = EventPrinter(console, ring.name, json)
    raise_open_file_limit()

    async def run() -> None:
        stopped = asyncio.Event()
        with on_shutdown_signal(stopped.set):
            async with forwarding_member(
                node_name,
                ring.name,
                printer,
                interface=interface,
                port=port,
                announce=tuple(announce or ()),
                peers=peers,
            ) as node:
                printer.print_message(
                    f"to add a machine, run this here:  p2pfl network invite {shell_quote(ring.name)}"
                )
                printer.print_message(
                    f"machines that already have the key add:  --peer {shell_quote(node.addresses[0])}"
                )
                await stopped.wait()

    asyncio.run(run())
    printer.print_message("left the network")
