"""Resolves conflicts between two peers that claim the same identity or seat.

An unconfirmed claim never forces a peer to leave, and a peer that takes part in a run never yields. A peer in the lobby
yields to a run member or to a peer that arrived earlier. It does not yield if one of its connected peers did not list
the claimant in its hello. Otherwise, any member could evict any newcomer by claiming its seat.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from p2pfl.protocol.messages import Hello, MemberRecord
from p2pfl.types import PeerId, is_index, seat_order

MAX_WAITED_S = 3600.0  # cap on the self-reported waiting time; longer waits count as equal
DUPLICATE_IDENTITY_ERROR = (
    "two processes have the same identity, because a disk, a P2PFL_HOME folder or a run folder was copied. Stop one "
    "of them, or run 'p2pfl network renew' on its machine to create new identities."
)


@dataclass(frozen=True)
class IdentityConflict:
    """A conflict in which a remote peer claims an identity or a seat that is already in use."""

    reason: str  # reason code; "self" if the peer has connected to itself
    detail: str  # human-readable explanation
    local_peer_loses: bool  # whether the local peer loses the conflict and must leave


def find_identity_conflict(
    hello: Hello,
    me: MemberRecord,
    sent_hello: Hello,
    earlier_hello: Hello | None,
    connected: Iterable[MemberRecord],
    *,
    is_authenticated: bool = True,
    is_unconfirmed: bool = False,
) -> IdentityConflict | None:
    """Return the identity or seat conflict that a remote peer's hello causes, or None if there is none.

    Args:
        hello: The hello received from the remote peer.
        me: This peer's current member record.
        sent_hello: The hello that this peer sent on the connection.
        earlier_hello: The hello from an earlier connection to the same peer, if that connection is still open.
        connected: The records of the connected peers.
        is_authenticated: Whether the remote peer has proved that it holds the private key for its ID.
        is_unconfirmed: Whether the hello of some connected peer did not list a member with the claimed ID and seat.
    """
    newcomer = hello.me
    is_in_lobby = me.state == "lobby"
    has_lower_priority = _claim_priority(me, sent_hello) > _claim_priority(newcomer, hello)
    if newcomer.peer == me.peer:
        if hello.instance == sent_hello.instance:
            return IdentityConflict("self", "", local_peer_loses=False)
        if hello.started_ms and sent_hello.started_ms:
            has_lower_priority = _duplicate_priority(me, sent_hello) > _duplicate_priority(newcomer, hello)
        return IdentityConflict(
            "duplicate identity",
            DUPLICATE_IDENTITY_ERROR,
            local_peer_loses=is_in_lobby and is_authenticated and has_lower_priority,
        )
    if earlier_hello is not None and earlier_hello.instance != hello.instance:
        return IdentityConflict("duplicate identity", DUPLICATE_IDENTITY_ERROR, local_peer_loses=False)
    if not is_index(newcomer.seat):
        return None
    text = f"data partition {int(newcomer.seat) + 1} is already used by {{}}; choose a different --part"
    if seat_order(newcomer.seat) == seat_order(me.seat):
        if (is_in_lobby and is_unconfirmed) or (not is_in_lobby and newcomer.state != "lobby"):
            return None  # both stay: seats only define an order, and identical data triggers a warning
        local_peer_loses = is_in_lobby and has_lower_priority
        return IdentityConflict(
            "duplicate seat", text.format(newcomer.name if local_peer_loses else me.name), local_peer_loses
        )
    holder = _seat_holder(newcomer, connected)
    return None if holder is None else IdentityConflict("duplicate seat", text.format(holder), local_peer_loses=False)


def _seat_holder(newcomer: MemberRecord, connected: Iterable[MemberRecord]) -> str | None:
    """Return the name of the connected run member that occupies the newcomer's seat, or None.

    Two peers that are both in the lobby resolve a seat conflict between themselves.
    """
    for member in connected:
        if (
            member.peer != newcomer.peer
            and seat_order(member.seat) == seat_order(newcomer.seat)
            and member.state == "member"
            and newcomer.state != "member"
        ):
            return str(member.name)
    return None


def _claim_priority(member: MemberRecord, hello: Hello) -> tuple[bool, float, PeerId, str]:
    """Return the sort key that decides which of two peers keeps a contested seat or identity.

    The lower key wins: run members first, then the peer that has waited longer, then the lower ID.
    """
    return member.state == "lobby", -min(hello.waited_s, MAX_WAITED_S), member.peer, hello.instance


def _duplicate_priority(member: MemberRecord, hello: Hello) -> tuple[bool, bool, int, str]:
    """Return the sort key that decides which of two processes keeps a duplicated identity. The lower key wins.

    The key omits the waiting time. Two processes that start together dial each other simultaneously, and their reported
    waiting times differ slightly between connections. Each process could then lose on a different connection.
    """
    return member.state == "lobby", not hello.keeps_identity, hello.started_ms, hello.instance
