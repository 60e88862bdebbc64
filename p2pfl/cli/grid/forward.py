"""Implements `p2pfl forward`, which runs a member that only connects other members to each other."""

import asyncio

import typer

from p2pfl.cli.grid.serve import install_node_service
from p2pfl.cli.options import common as options
from p2pfl.cli.options.join_code import load_or_join_network
from p2pfl.cli.options.service import AsService
from p2pfl.cli.output import printing
from p2pfl.cli.output.node_events import EventPrinter
from p2pfl.cli.output.shutdown import on_shutdown_signal
from p2pfl.command_lines import command_line
from p2pfl.grid.owner_services import default_owner_name
from p2pfl.printable import shell_quote

EXAMPLES = """Examples:

p2pfl forward
p2pfl forward --network clinics --port 443 --announce hub.example.org
p2pfl forward --join 7-maple-violin@hub.example.org:443 --service"""


def command(
    context: typer.Context,
    name: options.Name = None,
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
    Creates a network if this machine has none and neither --join nor --peer is passed. The default name is
    HOST-forwarder.

    Members must be online at the same time. If they never are, use `p2pfl relay` instead.
    """
    from p2pfl.grid.node.serving import forwarding_member, serve
    from p2pfl.storage.keys.network_keys import create_network, networks

    console, node_name = printing.console(json), name or f"{default_owner_name()}-forwarder"[-64:]
    if not (join or peer or networks()):
        printing.print_line(console, f"Created network {create_network(network or 'home').name!r}.")
    ring, peers = load_or_join_network(console, network, join, name=node_name, interface=interface, peers=peer or ())
    if service:
        install_node_service(context, ring.name, node_name, node_name, peers)
        return
    printer = EventPrinter(console, ring.name, json)
    node, observer = forwarding_member(
        node_name, printer, peers, network=ring.name, interface=interface, port=port, announce=tuple(announce or ())
    )

    def print_next_steps() -> None:
        printer.print_message(f"to add a machine, run this here:  {command_line('network invite', ring.name)}")
        printer.print_message(f"machines that already have the key add:  --peer {shell_quote(node.addresses[0])}")

    async def run() -> None:
        with on_shutdown_signal((stopped := asyncio.Event()).set):
            await serve(node, [observer], stopped, print_next_steps)

    asyncio.run(run())
    printer.print_message("left the network")
