"""Changes a network's key while connected to its members, so that all online members receive it immediately.

Members may train, serve data, or both, and each activity uses a separate network. This machine joins both networks for
the duration of the change.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

from p2pfl.grid.node.node import GridNode, default_scientist_name
from p2pfl.live.access.entry_points import remote_members
from p2pfl.live.access.key_changes import KeyChangeResult, change_key
from p2pfl.storage.keys.admissions import store_admissions
from p2pfl.storage.keys.identities import lock_identity, running_peers
from p2pfl.trust.network_key import GRID_PURPOSE, KeyRing
from p2pfl.types import PeerId

_DISCOVERY_TIMEOUT_S = 3.0  # time allowed to find the first member of each network
_DISCOVERY_GRACE_S = 1.0  # additional time for the remaining members to connect
_KEY_TIMEOUT_S = 5.0  # time allowed for the new key to be loaded and sent


async def change_and_distribute_key(
    network: str,
    change: Callable[[frozenset[PeerId]], KeyChangeResult],
    interface: str | None = None,
    peers: Sequence[str] = (),
) -> tuple[KeyChangeResult, frozenset[PeerId]]:
    """Change the network key and send the new key to the members that are online.

    Args:
        change: Function that stores the new key. It is called in a separate thread, with the connected members.
        interface: The network interface to use, as in `Peer`.
        peers: The addresses of known members, as in `Peer`.

    Returns:
        The result of `change`, and the IDs of the members that were sent the new key.

    Raises:
        P2pflError: This machine cannot join the network, in which case nothing was changed, or `change` failed.
    """
    name = default_scientist_name()
    with lock_identity(network, name) as identity_lock:
        nodes = [
            GridNode(
                name,
                network=network,
                identity=identity_lock,
                observer=True,
                interface=interface,
                peers=tuple(peers),
                purpose=purpose,
            )
            for purpose in (GRID_PURPOSE, "")
        ]
        async with AsyncExitStack() as stack:
            for node in nodes:
                await stack.enter_async_context(node)
            await asyncio.gather(*map(_wait_for_members, nodes))
            online_peers = [{member.peer for member in node.peers_and_forwarders} for node in nodes]
            for node in nodes:  # a ban must include the peers that the members have just linked to the banned one
                await asyncio.to_thread(store_admissions, network, node.admissions)
            result = await asyncio.to_thread(change, frozenset[PeerId]().union(*online_peers))
            was_sent = await asyncio.gather(*(_wait_for_new_key(node, result) for node in nodes))
    notified = {peer for peers, done in zip(online_peers, was_sent, strict=True) if done for peer in peers}
    return result, frozenset(notified - result.ring.banned)


def change_key_at_all_sites(ring: KeyRing, banned: PeerId | None) -> tuple[KeyChangeResult, frozenset[PeerId]]:
    """Change the network key, and also send it to the members whose addresses this machine was given, if there are any.

    Such a member may forward for peers that run another command, which cannot send it the key. See `change_key`.
    """
    if not (addresses := remote_members(ring.name)):
        return change_key(ring, banned), frozenset()
    running, change = tuple(peer.name for peer in running_peers(ring.name)), partial(change_key, ring, banned)
    result, notified = asyncio.run(change_and_distribute_key(ring.name, change, peers=addresses))
    return replace(result, local_peers=running, updated_peers=result.updated_peers.intersection(running)), notified


async def _wait_for_members(node: GridNode) -> None:
    """Wait briefly for a node to connect to the members that are online."""
    if await node.wait_until(lambda: bool(node.peers_and_forwarders), _DISCOVERY_TIMEOUT_S):
        await asyncio.sleep(_DISCOVERY_GRACE_S)


async def _wait_for_new_key(node: GridNode, result: KeyChangeResult) -> bool:
    """Wait until a node has loaded the new key, and thus sent it to its peers. Return False on timeout."""
    for _ in range(int(_KEY_TIMEOUT_S / 0.1)):
        if node.ring is not None and node.ring.key == result.ring.key:
            return True
        await asyncio.sleep(0.1)  # the node watches the key file itself and emits no event
    return False
