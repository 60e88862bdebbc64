"""Runs a member that only forwards connections, for training peers and grid nodes alike."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from p2pfl.events import PeerGone, PeerJoined, RunEvent, Sink
from p2pfl.grid.node.node import FORWARDER_SEAT, GridNode
from p2pfl.network.addresses.seed_addresses import MAX_ANNOUNCED
from p2pfl.storage.keys.identities import lock_identity


@asynccontextmanager
async def forwarding_member(
    name: str,
    network: str,
    sink: Sink,
    *,
    interface: str | None = None,
    port: int | None = None,
    announce: tuple[str, ...] = (),
    peers: tuple[str, ...] = (),
) -> AsyncIterator[GridNode]:
    """Forward connections while the context is open, and yield the node that listens on `port`.

    That node is an observer in the network of training peers. A second node observes the grid through the same port.
    The two share this machine's key file, so a key change or ban in either network reaches the other. See `GridNode`
    for the arguments and errors.
    """

    def report_members(event: RunEvent) -> None:
        if isinstance(event, PeerJoined | PeerGone):
            sink(event)

    with lock_identity(network, name, strict=True) as identity:
        observer = partial(GridNode, name, network=network, seat=FORWARDER_SEAT, observer=True, interface=interface)
        node = observer(identity=identity, purpose="", port=port, announce=announce, peers=peers, sinks=(sink,))
        async with (
            node,
            observer(
                identity=identity.identity,  # without the lock, whose note names the first node's port
                port=0,
                announce=node.addresses[:MAX_ANNOUNCED],
                forward=False,
                peers=(node.local_address, *peers),
                sinks=(report_members,),
            ),
        ):
            yield node
