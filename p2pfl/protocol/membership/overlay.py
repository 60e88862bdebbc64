"""Chooses the few members that a peer stays linked to in a large network, and closes other links by agreement.

The members are ordered on three rings by different hashes of their IDs, and each peer links to its two neighbors on
each ring. The union of the rings is an expander, so gossip reaches everyone in a logarithmic number of steps. A join or
departure changes only two links per ring. A peer also links to the members that it needs at the moment, such as its
neighbors in the topology, and to every peer whose release expects a full mesh.

A peer reports a link that it no longer needs, and takes the report back if that changes. The link is closed once both
ends have reported it, and its loss then does not count as a failure.

Source: Law and Siu, "Distributed construction of random expander networks", 2003.
"""

import hashlib
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterable
from math import inf

from p2pfl.protocol.membership.handshake import PeerMessenger
from p2pfl.protocol.membership.links import LinkTable
from p2pfl.protocol.membership.table import MemberTable, is_active
from p2pfl.protocol.messages import Extension, Hello, MemberRecord
from p2pfl.protocol.participant import Close, Effect
from p2pfl.seeds import derive_seed
from p2pfl.types import PeerId, is_index, seat_order

LINK_UNNEEDED, LINK_NEEDED = "link unneeded", "link needed"  # kinds of `Extension` message
_RINGS = 3
_POSITION_BYTES = 8
_UPDATE_INTERVAL_S = 0.5  # minimum time between two choices of links, because a forming network changes constantly
_UNNEEDED_AFTER_S = 3.0  # time for which a link must be unused; the transport may also pin it in that time
_SECOND_DIAL_DELAY_S = 3.0  # time that one end of a pair leaves the other end for dialing, before jitter
_DIAL_DELAY_PER_MEMBER_S, _MAX_DIAL_DELAY_S = 0.06, 12.0  # a larger network is busy for longer as it forms
_MAX_DEAD_TARGETS = 4  # dead neighbors that are still dialed, so that a partition can heal
_CROWDED_LINKS = 16
_MIN_LINKS = 2  # with fewer links, a peer also dials the addresses that its user gave


class Overlay:
    """The set of members that this peer needs a link to. In a small network, that is all of them.

    Attributes:
        neighbors: Returns the members that the higher layers need, and that need this peer in turn. Call `invalidate`
            when the result changes.
        contacts: The same for members that do not expect the link.
        pinned: The peers whose links the transport needs.
        needed: The other members that this peer keeps a link to, once the network is large.
    """

    def __init__(self, table: MemberTable, links: LinkTable, messenger: PeerMessenger) -> None:
        self._table = table
        self._links = links
        self._messenger = messenger
        self._me = table.me.peer
        self._rings: list[list[tuple[bytes, PeerId]]] = [[] for _ in range(_RINGS)]
        self._addresses: set[str] = set()  # of the active members
        self._mesh_peers: set[PeerId] = set()  # peers without gossip, which expect a link from every member
        self._seat_rivals: set[PeerId] = set()  # peers with this peer's data partition; a handshake resolves that
        self._dead: deque[PeerId] = deque(maxlen=_MAX_DEAD_TARGETS)
        self._unneeded_since: dict[PeerId, float] = {}
        self._reported_unneeded: set[PeerId] = set()
        self._unneeded_by: set[PeerId] = set()
        self._updated_at = -inf
        self._next_update: float | None = None
        self.neighbors: Callable[[], Iterable[PeerId]] = tuple
        self.contacts: Callable[[], Iterable[PeerId]] = tuple
        self.pinned: frozenset[PeerId] = frozenset()
        self.needed: frozenset[PeerId] = frozenset()
        self._record_change(None, table.me)
        table.observers.append(self._record_change)

    def needs_link(self, peer: PeerId) -> bool:
        """Return whether this peer tries to stay connected to a member."""
        return not self._table.is_large or peer in self.needed

    def is_surplus(self, peer: PeerId) -> bool:
        """Return whether this peer has far too many links and does not need this one, as when all dial one address."""
        return not self.needs_link(peer) and len(self._links.peers) > _CROWDED_LINKS

    def invalidate(self, *, is_urgent: bool = False) -> None:
        """Choose the links again, as soon as the rate limit allows or, if `is_urgent`, at once."""
        self._schedule(self._updated_at + (0.0 if is_urgent else _UPDATE_INTERVAL_S))

    def _schedule(self, time: float) -> None:
        self._next_update = time if self._next_update is None else min(self._next_update, time)

    def next_deadline(self) -> float | None:
        """Return the time at which `poll` must be called, or None if nothing is pending."""
        return self._next_update if self._table.is_large else None

    # Inputs

    def _record_change(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        self.invalidate()
        if is_active(old) and is_active(new) and old.signature == new.signature:
            return  # only the state or the first round has changed
        if is_active(old):
            self._addresses.difference_update(old.addresses)
        if is_active(new):
            self._addresses.update(new.addresses)
            seat = self._table.me.seat
            if new.seat != (old and old.seat) and is_index(seat) and seat_order(new.seat) == seat_order(seat):
                self._seat_rivals.add(new.peer)
        if is_active(old) and not is_active(new):
            for ring, position in zip(self._rings, _positions(old.peer), strict=True):
                del ring[bisect_left(ring, position)]
            self._mesh_peers.discard(old.peer)
            self._seat_rivals.discard(old.peer)
            if old.peer in self.needed and new is not None and new.state == "dead" and old.peer not in self._dead:
                self._dead.append(old.peer)
        elif is_active(new) and not is_active(old):
            for ring, position in zip(self._rings, _positions(new.peer), strict=True):
                insort(ring, position)

    def handle_hello(self, hello: Hello) -> None:
        """Record a new link, and adopt the linked peers' view that the network is large unless only one has it."""
        peer = hello.me.peer
        self._forget_link(peer)
        self._seat_rivals.discard(peer)
        if peer in self._dead:
            self._dead.remove(peer)
        (self._mesh_peers.discard if hello.digest else self._mesh_peers.add)(peer)
        if hello.member_count and not self._table.is_large:
            hellos = list(filter(None, map(self._links.latest_hello, self._links.peers)))
            if sum(other.member_count > 0 for other in hellos) >= min(2, len(hellos)):
                self._table.mark_large()

    def handle_report(self, peer: PeerId, kind: str) -> list[Effect]:
        """Handle a peer's report that it does or does not need its link, and close the link if neither end does."""
        if kind == LINK_NEEDED:
            self._unneeded_by.discard(peer)
            return []
        self._unneeded_by.add(peer)
        return self._close(peer) if peer in self._reported_unneeded else []

    def handle_disconnect(self, peer: PeerId) -> bool:
        """Record that the last link to a peer is closed, and return whether that peer had agreed to close it."""
        was_released = peer in self._unneeded_by
        self._forget_link(peer)
        return was_released

    def _forget_link(self, peer: PeerId) -> None:
        self._unneeded_since.pop(peer, None)
        self._reported_unneeded.discard(peer)
        self._unneeded_by.discard(peer)
        self.invalidate()

    # Choosing links

    def poll(self, now: float) -> list[Effect]:
        """Choose the links if that is due: schedule the missing ones, and report those that are no longer needed."""
        if not self._table.is_large or self._next_update is None or now < self._next_update:
            return []
        self._updated_at, self._next_update = now, None
        one_sided = {*self.contacts(), *self.pinned, *self._mesh_peers}
        wanted = {*self.ring_neighbors(self._me), *self.neighbors(), *self._seat_rivals, *one_sided}
        members = {member.peer: member for member in map(self._table.get, wanted - {self._me}) if is_active(member)}
        for peer, member in sorted(members.items()):
            if not self._links.is_member_target(peer):  # without addresses, the dial fails and leads to a probe
                delay_s = 0.0 if peer in one_sided else self._dial_delay_s(peer)
                self._links.add_target(peer, member.addresses, now + delay_s, is_member=True)
        self.needed = frozenset(members)
        self._links.limit_dials(
            {*members, *self._dead},
            lambda key, addresses: is_active(self._table.get(key)) or not self._addresses.isdisjoint(addresses),
            is_well_linked=len(self._links.peers) >= _MIN_LINKS,
        )
        return [effect for peer in self._messenger.gossip_peers() for effect in self._report_need(peer, now)]

    def ring_neighbors(self, peer: PeerId) -> Iterable[PeerId]:
        """Yield the two neighbors of an active member on each ring."""
        for ring, position in zip(self._rings, _positions(peer), strict=True):
            index = bisect_left(ring, position)
            yield from (ring[index - 1][1], ring[(index + 1) % len(ring)][1])

    def _dial_delay_s(self, peer: PeerId) -> float:
        """Return 0 for one end of a pair. The other end only dials if the first one cannot, or does not know of it.

        A peer with pinned links never waits, because it may be impossible to dial.
        """
        draw = derive_seed(0, "first dial", *sorted((self._me, peer)))
        is_first = (self._me < peer) == bool(draw & 1)
        delay_s = max(_SECOND_DIAL_DELAY_S, min(_DIAL_DELAY_PER_MEMBER_S * len(self._rings[0]), _MAX_DIAL_DELAY_S))
        return 0.0 if is_first or self.pinned else delay_s * (1 + draw % 1024 / 2048)

    def _report_need(self, peer: PeerId, now: float) -> list[Effect]:
        if peer in self.needed:
            self._unneeded_since.pop(peer, None)
            if peer not in self._reported_unneeded:
                return []
            self._reported_unneeded.remove(peer)
            return self._messenger.send(peer, Extension(LINK_NEEDED, b""))
        if peer in self._reported_unneeded:
            return []
        if now < (report_at := self._unneeded_since.setdefault(peer, now) + _UNNEEDED_AFTER_S):
            self._schedule(max(report_at, now + _UPDATE_INTERVAL_S))
            return []
        self._reported_unneeded.add(peer)
        report = self._messenger.send(peer, Extension(LINK_UNNEEDED, b""))
        return report + (self._close(peer) if peer in self._unneeded_by else [])

    def _close(self, peer: PeerId) -> list[Effect]:
        return [Close(link, LINK_UNNEEDED) for link in self._links.links_to_peers((peer,))]


def _positions(peer: PeerId) -> list[tuple[bytes, PeerId]]:
    """Return a peer's sort key on each ring."""
    digest = hashlib.blake2b(peer.encode(), digest_size=_RINGS * _POSITION_BYTES).digest()
    return [(digest[start : start + _POSITION_BYTES], peer) for start in range(0, len(digest), _POSITION_BYTES)]
