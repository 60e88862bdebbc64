"""Stores and merges the network's member records, and derives the members of each round from them.

Each record describes one peer. Of two records for the same peer, the higher incarnation wins, then the later state
(lobby < observer < member < dead < left), then the later rounds. This order forms a join semilattice, so peers that
received the same records have the same table, regardless of message order.

Only a peer itself can raise its incarnation, which it does to rejoin or to refute a report of its death. The
incarnation is signed (see `records`). The table ignores received records about the local peer, which are handled in
`dissemination`.

The table has a maximum size. When it is full, a departed peer is evicted and replaced by a tombstone, so that an old
record cannot bring it back. A peer that has sent a hello may also evict a peer that has not.
"""

import hashlib
from bisect import bisect_left, insort
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from math import inf
from typing import TypeAlias, TypeGuard

import msgspec

from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.messages import MAX_MESH_MEMBERS, MAX_MESSAGE_BYTES, MemberRecord, MemberState
from p2pfl.types import PeerId, seat_order

MAX_CHUNK_BYTES = MAX_MESSAGE_BYTES // 2  # size limit for the records in one message; the rest is for settings
DEPARTED_STATES = ("dead", "left")
MAX_TOMBSTONES = 4 * MAX_MEMBERS  # maximum number of tombstones; a higher value withstands more membership churn
_CACHED_VIEWS = 4
MemberTenures: TypeAlias = tuple[tuple[PeerId, int | None], ...]
_STATE_RANK: Mapping[MemberState, int] = {"lobby": 0, "observer": 1, "member": 2, "dead": 3, "left": 4}


def _precedence(record: MemberRecord) -> tuple[object, ...]:
    """Return the sort key that totally orders the records of one peer. The trailing fields only break ties."""
    rounds = (-1 if record.since is None else record.since, -1 if record.until is None else record.until)
    tie_breakers = (
        record.addresses,
        record.seat,
        record.name,
        record.key,
        record.exchange,
        record.signature,
        record.unlinked,
    )
    return (record.incarnation, _STATE_RANK[record.state], *rounds, *tie_breakers)


def is_active(record: MemberRecord | None) -> TypeGuard[MemberRecord]:
    """Return whether a record exists and its peer has not departed."""
    return record is not None and record.state not in DEPARTED_STATES


def supersedes(record: MemberRecord, existing: MemberRecord) -> bool:
    """Return whether `record` takes precedence over `existing`, another member record of the same peer."""
    return _precedence(record) > _precedence(existing)


@dataclass(frozen=True)
class RoundView:
    """The list of members that take part in one training round, ordered by seat."""

    members: tuple[MemberRecord, ...]

    @cached_property
    def digest(self) -> str:
        """A hash of the members' seats and IDs, which neighbors compare before they exchange models."""
        text = "\n".join([f"{member.seat}\t{member.peer}" for member in self.members])
        return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()

    @cached_property
    def positions(self) -> Mapping[PeerId, int]:
        """The index of each member in this view, which is also its node in the topology."""
        return {member.peer: position for position, member in enumerate(self.members)}

    @cached_property
    def seats(self) -> tuple[str, ...]:
        """The seat of each member."""
        return tuple(member.seat for member in self.members)

    @cached_property
    def tenures(self) -> MemberTenures:
        """The ID and first round of each member. The first round changes when a peer leaves and rejoins."""
        return tuple((member.peer, member.since) for member in self.members)

    @cached_property
    def unlinked(self) -> frozenset[tuple[int, int]]:
        """The pairs of member positions (i, j), with i < j, that have no edge because they cannot connect.

        A pair only counts if it was declared by the member that joined later or in the same round. See `MemberRecord`.
        """
        pairs = (
            (position, self.positions[other])
            for position, member in enumerate(self.members)
            if member.unlinked
            for other in member.unlinked
            if other in self.positions
        )
        return frozenset(
            (min(pair), max(pair))
            for pair in pairs
            if (self.members[pair[1]].since or 0) <= (self.members[pair[0]].since or 0)
        )

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The members' display names in seat order. Duplicate names get the first characters of the peer ID."""
        return tuple(display_names(self.members).values())

    def __len__(self) -> int:
        return len(self.members)


def display_names(members: Iterable[MemberRecord]) -> dict[PeerId, str]:
    """Return a display name for each peer ID, appending the first characters of the ID to duplicate names."""
    return distinct_names({member.peer: member.name for member in members})


def distinct_names(names: Mapping[PeerId, str]) -> dict[PeerId, str]:
    """Return the display names of peers, given the names that they have chosen."""
    counts = Counter(names.values())
    return {peer: _display_name(peer, name, counts) for peer, name in names.items()}


def _display_name(peer: PeerId, name: str, name_counts: Mapping[str, int]) -> str:
    return name if name_counts[name] == 1 else f"{name}-{peer[:4]}"


def _count[Item](counts: Counter[Item], key: Item, change: int) -> None:
    counts[key] += change
    if not counts[key]:
        del counts[key]


def in_chunks[Item](items: Iterable[Item]) -> Iterator[tuple[Item, ...]]:
    """Yield member records or notices in chunks that each fit in one message."""
    chunk: list[Item] = []
    size = 0
    for item in items:
        length = len(msgspec.msgpack.encode(item))
        if chunk and size + length > MAX_CHUNK_BYTES:
            yield tuple(chunk)
            chunk, size = [], 0
        chunk.append(item)
        size += length
    if chunk:
        yield tuple(chunk)


@dataclass(frozen=True)
class _Tombstone:
    """The remains of an evicted member record, retained so that an outdated record cannot restore the peer."""

    incarnation: int
    state: MemberState
    since: int | None
    until: int | None


class MemberTable:
    """The table of all member records known to this peer, with one record per peer.

    Attributes:
        active_count: The number of peers that have not departed, including this peer.
        is_large: Whether the network has outgrown a full mesh.
        observers: Functions that are called with the old and the new record after each change. Either may be None.
    """

    def __init__(
        self,
        me: MemberRecord,
        sign: Callable[[MemberRecord], MemberRecord] = lambda me: me,
        *,
        max_records: int = MAX_MEMBERS,
        may_be_large: bool = False,
    ) -> None:
        """Create a table that contains only the local peer's record.

        Args:
            sign: Returns a signed copy of the local peer's record.
            max_records: Maximum number of records.
            may_be_large: Whether the owner of the table can work without a full mesh.
        """
        self._max_records = max_records
        self._greeted_peers: dict[PeerId, None] = {}  # peers that have sent a hello, most recent last
        self._tombstones: dict[PeerId, _Tombstone] = {}
        self._me = me.peer
        self._sign = sign
        self._records: dict[PeerId, MemberRecord] = {}
        self._order: list[tuple[tuple[int, int, str], PeerId]] = []  # the sort keys of all records, sorted
        self._name_counts: Counter[str] = Counter()
        self._change_rounds: Counter[int] = Counter()  # the rounds in which members join or depart
        self._views: deque[tuple[float, float, RoundView]] = deque(maxlen=_CACHED_VIEWS)  # with their ranges of rounds
        self._retirements: dict[PeerId, tuple[int, int]] = {}  # see `retire`: the first round, and the end round
        self._may_be_large = may_be_large
        self.is_large = False
        self.active_count = 0
        self.observers: list[Callable[[MemberRecord | None, MemberRecord | None], None]] = []
        self._ordered: tuple[MemberRecord, ...] | None = None
        self._digest: bytes | None = None
        self._others: tuple[PeerId, ...] | None = None
        self._first_chunk: tuple[MemberRecord, ...] | None = None
        self._put(sign(me))

    @property
    def me(self) -> MemberRecord:
        return self._records[self._me]

    def get(self, peer: PeerId) -> MemberRecord | None:
        return self._records.get(peer)

    def __iter__(self) -> Iterator[MemberRecord]:
        if self._ordered is None:
            self._ordered = tuple([self._records[peer] for _, peer in self._order])
        return iter(self._ordered)

    def __len__(self) -> int:
        return len(self._records)

    @property
    def digest(self) -> bytes:
        """A 16-byte hash of the member table, as peers without gossip compute it."""
        if self._digest is None:
            claims = [(m.peer, m.incarnation, m.state, m.since, m.until, m.signature) for m in self]
            self._digest = hashlib.blake2b(msgspec.msgpack.encode(sorted(claims)), digest_size=16).digest()
        return self._digest

    @property
    def other_active_peers(self) -> tuple[PeerId, ...]:
        """The IDs of all other peers that are not dead and have not left, ordered by seat."""
        if self._others is None:
            self._others = tuple(m.peer for m in self if m.peer != self._me and m.state not in DEPARTED_STATES)
        return self._others

    def records_to_send(self) -> tuple[MemberRecord, ...]:
        """Return as many member records as fit in one message, omitting departed peers first."""
        if self._first_chunk is None:
            self._first_chunk = next(self.chunks())
        return self._first_chunk

    def chunks(self) -> Iterator[tuple[MemberRecord, ...]]:
        """Yield all member records in chunks that each fit in one message, with departed peers last."""
        return in_chunks(sorted(self, key=lambda member: member.state in DEPARTED_STATES))

    def merge(self, records: Iterable[MemberRecord]) -> list[MemberRecord]:
        """Merge other peers' records into the table, and return the records that changed it.

        Records of unknown peers are dropped if the table is full and no record can be evicted.
        """
        changed = []
        for received in records:
            existing = self._records.get(received.peer)
            record = received if existing is not None else self._apply_tombstone(received)
            if (
                received.peer == self._me
                or record is None
                or (existing is not None and not supersedes(record, existing))
            ):
                continue
            if existing is None and len(self._records) >= self._max_records and not self._make_room(record.peer):
                continue
            self._tombstones.pop(record.peer, None)
            self._put(record)
            changed.append(record)
        return changed

    def mark_greeted(self, peer: PeerId) -> None:
        """Record that a peer has sent a hello, which gives it priority over possibly invented peers in a full table."""
        self._greeted_peers.pop(peer, None)
        self._greeted_peers[peer] = None
        if len(self._greeted_peers) > self._max_records:
            del self._greeted_peers[next(iter(self._greeted_peers))]

    def update(self, peer: PeerId, **fields: object) -> MemberRecord:
        """Update fields of a peer's record without a precedence check, and return the new record.

        The local peer's record is signed again.
        """
        record = msgspec.structs.replace(self._records[peer], **fields)
        self._put(self._sign(record) if peer == self._me else record)
        return self._records[peer]

    def remove(self, peer: PeerId) -> None:
        """Remove another peer's record, if there is one, without leaving a tombstone."""
        if peer in self._records:
            self._record_change(self._records.pop(peer), None)

    def view(self, round: int) -> RoundView:
        """Return the members that take part in a given round, according to the local table."""
        for first, end, view in self._views:
            if first <= round < end:
                return view
        members = [m for m in self if m.since is not None and m.since <= round < self._end_round(m)]
        first = max((change for change in self._change_rounds if change <= round), default=-inf)
        end = min((change for change in self._change_rounds if change > round), default=inf)
        self._views.append((first, end, view := RoundView(tuple(members))))
        return view

    def may_participate(self, peer: PeerId, round: int) -> bool:
        """Return whether a peer is a member of a given round, or is in the lobby and may be about to become one."""
        record = self._records.get(peer)
        if record is None or record.since is None:
            return record is not None and record.state == "lobby"
        return record.since <= round < self._end_round(record)

    def retire(self, peer: PeerId, round: int) -> None:
        """Leave a member out of the views from a round on, although it stays in the network, until it joins anew."""
        record = self._records.get(peer)
        if record is not None and record.since is not None and self._retirements.get(peer, (-1,))[0] != record.since:
            self._retirements[peer] = record.since, round
            _count(self._change_rounds, round, 1)
            self._views.clear()

    def _end_round(self, record: MemberRecord) -> float:
        since, retired = self._retirements.get(record.peer, (-1, 0))
        return min(inf if record.until is None else record.until, retired if since == record.since else inf)

    def select(self, predicate: Callable[[MemberRecord], bool]) -> list[MemberRecord]:
        """Return the member records that satisfy a predicate, ordered by seat."""
        return [member for member in self if predicate(member)]

    def display_name(self, peer: PeerId) -> str:
        """Return a peer's name as `display_names` does, or the first characters of its ID if it is unknown."""
        member = self._records.get(peer)
        return peer[:8] if member is None else _display_name(member.peer, member.name, self._name_counts)

    def _put(self, record: MemberRecord) -> None:
        old, self._records[record.peer] = self._records.get(record.peer), record
        self._record_change(old, record)

    def _record_change(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        """Update everything that is derived from the member records, without a pass over all of them."""
        self._ordered = self._digest = self._others = self._first_chunk = None
        for record, sign in ((old, -1), (new, 1)):
            if record is None:
                continue
            if record.state not in DEPARTED_STATES:
                self.active_count += sign
            _count(self._name_counts, record.name, sign)
            if record.since is not None:
                _count(self._change_rounds, record.since, sign)
                _count(self._change_rounds, record.until or 0, sign)
                self._views.clear()
        if old is not None and (new is None or new.seat != old.seat):
            del self._order[bisect_left(self._order, (seat_order(old.seat), old.peer))]
        if new is not None and (old is None or new.seat != old.seat):
            insort(self._order, (seat_order(new.seat), new.peer))
        if self.active_count > MAX_MESH_MEMBERS:
            self.mark_large()
        for observer in self.observers:
            observer(old, new)

    def mark_large(self) -> None:
        """Treat the network as large from now on, even if it shrinks again. See `overlay`."""
        self.is_large = self._may_be_large

    def _apply_tombstone(self, record: MemberRecord) -> MemberRecord | None:
        """Return the record to store for a peer that is not in the table, or None if its tombstone is newer.

        An evicted peer only becomes active again with a higher incarnation number.
        """
        tombstone = self._tombstones.get(record.peer)
        if tombstone is None or record.incarnation > tombstone.incarnation:
            return record
        if (
            record.peer in self._greeted_peers
            and record.incarnation == tombstone.incarnation
            and tombstone.state == "dead"
        ):
            # The peer has connected. Store it as dead, so that it learns of the report and refutes it.
            fields = {"state": tombstone.state, "since": tombstone.since, "until": tombstone.until}
            return msgspec.structs.replace(record, **fields)
        return None

    def _make_room(self, newcomer: PeerId) -> bool:
        """Evict one record to make room for a new peer, and return whether that was possible.

        Departed peers are evicted first. If the new peer has sent a hello, peers that never did are evicted next.
        """
        candidates = [
            (
                member.state not in DEPARTED_STATES,
                member.peer in self._greeted_peers,
                member.state == "member",
                index,
                member,
            )
            for index, member in enumerate(self)
            if member.peer != self._me
            and (
                member.state in DEPARTED_STATES
                or (newcomer in self._greeted_peers and member.peer not in self._greeted_peers)
            )
        ]
        if not candidates:
            return False
        evicted = min(candidates)[-1]
        self.remove(evicted.peer)
        if evicted.state in DEPARTED_STATES:
            self._tombstones[evicted.peer] = _Tombstone(
                evicted.incarnation, evicted.state, evicted.since, evicted.until
            )
            if len(self._tombstones) > MAX_TOMBSTONES:
                del self._tombstones[next(iter(self._tombstones))]
        return True
