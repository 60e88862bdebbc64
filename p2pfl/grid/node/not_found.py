"""Explains why a scientist's request found nothing in the network that it was sent to."""

from p2pfl.errors import NetworkError
from p2pfl.grid.node.node import GridNode
from p2pfl.printable import without_period
from p2pfl.storage.keys.network_keys import other_networks_hint


def check_not_banned(node: GridNode) -> None:
    """Raise `NetworkError` if the members report that they have banned this node. Call it on the node's event loop."""
    if node.is_banned:
        raise NetworkError(f"this machine was banned from the network {node.network}, and can no longer use its data.")


def explain_not_found(node: GridNode, problem: str) -> str:
    """Return `problem` with the network in use, and with how to choose another one. Call it on the node's event loop.

    If no data owner is online, the result states that instead, because it is the cause.
    """
    owners = {member.peer for member in node.peers} | {entry.owner for entry in node.table.datasets}
    if any(map(node.is_online, owners)):
        return f"in network {node.network!r}, {without_period(problem)}.{other_networks_hint(node.network)}"
    return node.lockout_message or (
        f"no data owner in network {node.network!r} responded.{other_networks_hint(node.network)} Check that the "
        "owners are running p2pfl serve. If multicast is blocked, pass an owner's address with --peer HOST:PORT "
        "(peers= in Python)."
    )
