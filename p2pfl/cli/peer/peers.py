"""Implements `p2pfl peers`, which lists the peers found by mDNS or by address, with their reported status.

Peers of an encrypted network only answer callers that have the network key. Other callers see the number of peers but
not their names.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import TableColumn, number_column, print_table, text_column
from p2pfl.errors import UsageError
from p2pfl.live.access.list_peers import ListedPeer, PeerScan, admissions_by_peer, known_networks, scan_network
from p2pfl.printable import pluralize

if TYPE_CHECKING:
    from p2pfl.protocol.messages import AdmissionRecord
    from p2pfl.types import PeerId

EXAMPLES = """Examples:

p2pfl peers

p2pfl peers --seconds 5 --network home

p2pfl peers --seconds 0 --peer 192.168.1.20:7470 --json"""

_MAX_LISTEN_S = 3600.0
_ID_PREFIX_LENGTH = 8  # number of leading characters of a peer ID that are shown


def command(
    seconds: Annotated[
        float,
        typer.Option(help="Number of seconds to listen for peers. With 0, only the --peer addresses are queried."),
    ] = 2.0,
    interface: Annotated[
        str | None, typer.Option(help="Network interface to use, by name or address \\[default: all].")
    ] = None,
    network: Annotated[str | None, typer.Option(help="Only list peers of this network.")] = None,
    peer: Annotated[
        list[str] | None,
        typer.Option(metavar="HOST:PORT", help="Also query the peer at this address. Can be repeated."),
    ] = None,
    json: options.Json = False,
) -> None:
    """List the peers on the local network."""
    addresses = tuple(dict.fromkeys(peer or ()))
    _check_options(seconds, addresses)
    from p2pfl.network.addresses.source_binding import resolve_for_interface

    addresses = resolve_for_interface(interface, addresses)
    discovery = asyncio.run(scan_network(seconds, interface, known_networks(network), network, addresses, _warn))
    if not discovery.peers:
        typer.echo(_no_peers_message(seconds, network, discovery), err=True)
    admissions = admissions_by_peer(discovery.peers)
    if json:
        from p2pfl.storage.keys.admissions import admissions_to_json

        entries = [
            asdict(status) | {"let_in": admissions_to_json(admissions.get(status.id, ()))} for status in discovery.peers
        ]
        printing.print_json({"peers": entries, "strangers": discovery.unknown_peer_count})
        return
    if discovery.peers:
        _print_peers(discovery.peers, printing.console(json=False), admissions)
        if discovery.unknown_peer_count:
            printing.console(json=False).print(Text(_unknown_peers_message(discovery.unknown_peer_count)))


def _warn(line: str) -> None:
    typer.echo(f"p2pfl: {line}", err=True)


def _check_options(seconds: float, addresses: Sequence[str]) -> None:
    from p2pfl.network.addresses.host_port import validate_seed_addresses

    if not 0 <= seconds <= _MAX_LISTEN_S:
        raise UsageError(f"--seconds {seconds:g} is out of range. Use a value from 0 to {_MAX_LISTEN_S:g}.")
    if seconds == 0 and not addresses:
        raise UsageError(
            "--seconds 0 disables discovery, and there is no address to query. Add --peer HOST:PORT, or increase "
            "--seconds."
        )
    validate_seed_addresses(addresses)


def _no_peers_message(seconds: float, network: str | None, discovery: PeerScan) -> str:
    unknown_peers = f" {_unknown_peers_message(discovery.unknown_peer_count)}" if discovery.unknown_peer_count else ""
    if network is not None and discovery.other_networks:
        return (
            f"p2pfl: no peer of network {network!r} was found. Other networks found: "
            f"{', '.join(discovery.other_networks)}.{unknown_peers}"
        )
    subject = (
        "no peer"
        if not discovery.unknown_peer_count
        else f"no peer of {'a known network' if network is None else f'network {network!r}'}"
    )
    return (
        f"p2pfl: {subject} was found within {seconds:g} s. Start a peer with p2pfl start. If multicast is blocked, "
        f"pass a peer's address with --peer HOST:PORT.{unknown_peers}"
    )


def _unknown_peers_message(count: int) -> str:
    """Return a sentence that reports the number of peers in networks whose key is not on this machine."""
    return f"Found {pluralize(count, 'peer')} in networks whose key is not on this machine."


def _print_peers(
    peers: Sequence[ListedPeer], console: Console, admissions: "Mapping[PeerId, Sequence[AdmissionRecord]]"
) -> None:
    """Print a table of the discovered peers, including who admitted each peer if any admission is known."""
    from p2pfl.storage.keys.admissions import describe_admissions

    first, last = ("name", "id", "network"), ("TLS", "model", number_column("rounds"), "state", "p2pfl", "addresses")
    columns: tuple[str | TableColumn, ...] = (*first, *last)
    rows = [_peer_cells(peer) for peer in peers]
    if admissions:
        columns = (*first, text_column("admitted"), *last)
        admission_cells = (Text(describe_admissions(admissions.get(peer.id, ())) or "–") for peer in peers)
        rows = [(*row[:3], admission_cell, *row[3:]) for row, admission_cell in zip(rows, admission_cells, strict=True)]
    print_table(console, columns, rows)
    for peer in peers:
        if peer.links:
            console.print(Text(f"links of {peer.name}: {peer.link_summary}"))


def _state_cell(peer: ListedPeer) -> Text:
    """Return a peer's state, highlighted if the peer attacks, is isolated or could not be reached."""
    if peer.attacks:
        return Text(f"ATTACKER: {peer.attacks}", style="bold red")
    if peer.isolated:
        return Text(f"{peer.state}, ALONE", style="bold yellow")
    return Text(peer.state or "–", style="" if peer.answered or peer.linked_to else "yellow")


def _peer_cells(peer: ListedPeer) -> tuple[Text, ...]:
    """Return the cells of one peer's row in the table of peers."""
    encrypted = {True: "yes", False: "no", None: "–"}[peer.encrypted]
    return (
        Text(peer.name or "–", style="bold"),
        Text(peer.id[:_ID_PREFIX_LENGTH] or "–", style="dim"),
        Text(peer.network or "–"),
        Text(encrypted, style="red" if peer.encrypted is False else ""),
        Text(peer.model or "–"),
        Text("–" if peer.round is None else str(peer.round)),
        _state_cell(peer),
        Text(peer.version or "–"),
        Text("\n".join(peer.addresses)),
    )
