"""Disseminates member records, refutes false reports of death, and heals network partitions.

A report that a connected peer is dead is forwarded to that peer instead of being accepted. The peer refutes it by
signing a record with the next incarnation number, and keeps its position. A false report therefore only costs messages.

An unknown peer that only one member reports is treated as an address to dial. The peer is accepted once it sends a
hello or two members report it. Reported round numbers are accepted only up to the round that the run can have reached.
Only the member itself may postpone its first round. In a large network, most members never meet: one report of a signed
record suffices, and `verdicts` checks reports of death first.

After a partition in which both sides declared each other dead, one side continues and the members of the other side
rejoin as newcomers. See `wins_partition`.

Continuous false reports make a peer raise its incarnation every two seconds. After a day and a half, the peer reaches
the numbers reserved for its next start. That start is then treated like one that lost its counter, and continues from
the higher number. The number range lasts for seventy thousand years.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from p2pfl.events import PeerGone
from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.membership.handshake import PeerMessenger
from p2pfl.protocol.membership.links import LinkTable
from p2pfl.protocol.membership.table import DEPARTED_STATES, MemberTable, is_active
from p2pfl.protocol.messages import MAX_ROUND, MAX_UNLINKED_PER_MEMBER, Hello, MemberRecord, MembershipUpdate, Suspicion
from p2pfl.protocol.participant import Close, Effect, Emit
from p2pfl.types import PeerId, seat_order

_MIN_REFUTATION_INTERVAL_S = 2.0  # limits the messages that repeated false reports of death can cause
_MIN_URGENT_REFUTATION_INTERVAL_S = 0.5  # must be well below half the suspicion time; see `verdicts`
# Delay of a refutation while other peers are considered dead. The report may come from the other side of a partition,
# so this peer tries to reconnect first.
PARTITION_GRACE_S = 7.0
_SAME_OUTAGE_S = 10.0  # connections that are lost within this time of each other are taken to have one cause
_MIN_NOTIFY_INTERVAL_S = 1.0  # minimum interval between notifying the same peer that it is reported dead


@dataclass(frozen=True)
class MembershipChanges:
    """The result of merging received member records into the member table."""

    effects: Sequence[Effect]
    has_changes: bool
    local_record_changed: bool = False  # whether this peer's own record changed
    previous_record: MemberRecord | None = None  # this peer's record before the merge
    reincarnated: Sequence[PeerId] = ()  # other peers whose incarnation number increased


class Disseminator:
    """The component that exchanges member records with other peers and merges them into the member table."""

    def __init__(
        self,
        table: MemberTable,
        links: LinkTable,
        contacts: PeerMessenger,
        suspects: Callable[[PeerId], bool],
        max_change_round: Callable[[], int] = lambda: MAX_ROUND,
    ) -> None:
        """Initialize the membership exchange with no known remote peers.

        Args:
            suspects: Returns whether the local failure detector suspects a peer.
            max_change_round: Returns the highest round for which a membership change can have been announced so far.
        """
        self._max_change_round = max_change_round
        self._suspects = suspects
        self._table = table
        self._links = links
        self._contacts = contacts
        self._greeted_peers: dict[PeerId, None] = {}  # peers that sent a hello; the table retains them longer
        self._reporters: dict[PeerId, set[PeerId]] = {}  # members that reported each unconfirmed peer
        self._disconnected_at: dict[PeerId, float] = {}  # peers whose last connection was lost
        self._presumed_dead: dict[PeerId, int | None] = {}  # first round of each peer declared dead and not seen since
        self._losing_side: dict[PeerId, int] = {}  # incarnations of the peers on this side of a lost partition
        self._losing_side_until = 0.0
        self._refute_at: float | None = None
        self._refuted_at: float | None = None
        self._notified_at: dict[PeerId, float] = {}
        self.duplicate_addresses: tuple[str, ...] = ()  # other addresses reported for this peer's identity

    def merge_records(
        self,
        records: Sequence[MemberRecord],
        sender: PeerId,
        now: float,
        *,
        max_first_round: int | None,
        trusted: bool = False,
    ) -> MembershipChanges:
        """Merge received member records into the table, and forward the new ones to other peers.

        Args:
            sender: The peer that sent the records.
            max_first_round: The highest round that this peer accepts as its first round, or None if it is not waiting
                for one.
            trusted: Whether to accept unknown peers without a second report. This applies to the member list sent by
                the peer that starts the run.
        """
        effects: list[Effect] = []
        before = self._table.me
        for record in records:
            if record.peer != before.peer:
                continue
            foreign_addresses = tuple(address for address in record.addresses if address not in before.addresses)
            if foreign_addresses:
                self.duplicate_addresses = foreign_addresses
            if trusted and record.incarnation < before.incarnation and max_first_round is not None:
                record = msgspec.structs.replace(record, incarnation=before.incarnation)  # the sender's copy is stale
            effects += self._handle_record_about_self(record, max_first_round, now)

        others = [record for record in records if record.peer != before.peer]
        accepted, notifications = self._screen_records(others, sender, now, trusted=trusted)
        effects += notifications
        previous = {record.peer: self._table.get(record.peer) for record in accepted}
        changed = self._table.merge(accepted)
        for member in changed:
            effects += self._handle_changed_member(member, previous[member.peer], now)
        if sender in previous:
            effects += self._notify_if_dead(sender, now)

        # Pass on what was new to this peer.
        updated = tuple(self._table.get(member.peer) or member for member in changed)
        if updated:
            effects += self._contacts.disseminate(MembershipUpdate(updated), exclude=sender)
        local_record_changed = self._table.me != before
        was_granted_first_round = local_record_changed and self._table.me.incarnation == before.incarnation
        if was_granted_first_round:
            effects += self._contacts.broadcast(MembershipUpdate((self._table.me,)), exclude=sender)

        reincarnated: list[PeerId] = []
        for member in changed:
            old = previous[member.peer]
            if old is not None and member.incarnation > old.incarnation:
                reincarnated.append(member.peer)
        return MembershipChanges(
            effects,
            has_changes=bool(changed) or local_record_changed,
            local_record_changed=local_record_changed,
            previous_record=before,
            reincarnated=reincarnated,
        )

    def _screen_records(
        self, others: Sequence[MemberRecord], sender: PeerId, now: float, *, trusted: bool
    ) -> tuple[list[MemberRecord], list[Effect]]:
        """Return the records about other peers that may be merged, and notifications for the peers of doubtful ones."""
        effects: list[Effect] = []
        accepted: list[MemberRecord] = []
        max_change_round = self._max_change_round()
        for record in others:
            current = self._table.get(record.peer)
            if (
                record.state == "dead"
                and current is not None
                and current.state not in DEPARTED_STATES
                and self._is_responsive(current)
            ):
                effects += self.notify_accused(record, now)
            elif (
                trusted and current is not None and current.state == "lobby" and _has_stale_incarnation(record, current)
            ):
                accepted.append(msgspec.structs.replace(current, state="member", since=record.since))
            elif trusted or (record.peer == sender and (record.until or 0) <= max_change_round):
                accepted.append(record)
            elif current is not None and self._is_responsive(current) and postpones_first_round(record, current):
                effects += self.notify_accused(record, now)  # if true, the peer announces the change itself
            elif max(record.since or 0, record.until or 0) <= max_change_round and self._confirm_exists(record, sender):
                accepted.append(record)
            elif record.state not in DEPARTED_STATES and record.addresses and not self._table.is_large:
                self._links.dial_once(record.peer, record.addresses, now)
        return accepted, effects

    def _handle_changed_member(self, member: MemberRecord, old: MemberRecord | None, now: float) -> list[Effect]:
        """React to a member's new record by handling its departure, or by dialing it if a link is needed."""
        effects: list[Effect] = []
        if member.state in DEPARTED_STATES:
            effects += self._handle_departure(member, old)
            return effects
        if self._table.is_large:
            effects += self._contacts.report_joined(member)
            if member.since != self._presumed_dead.get(member.peer):  # it has rejoined, perhaps without a link
                self._presumed_dead.pop(member.peer, None)
        if member.addresses and self._is_dialed(member.peer):
            self._links.add_target(member.peer, member.addresses, now, is_member=True)
            if old is not None and old.state in DEPARTED_STATES:
                self._links.retry(member.peer, now)
        return effects

    def _is_dialed(self, peer: PeerId) -> bool:
        """Return whether a member is a dial target. In a large network, `overlay` chooses the targets."""
        return not self._table.is_large or self._links.is_member_target(peer)

    def _is_responsive(self, member: MemberRecord) -> bool:
        return self._links.is_connected(member.peer) and not self._suspects(member.peer)

    def _confirm_exists(self, record: MemberRecord, sender: PeerId) -> bool:
        """Record a report of a peer, and return whether the peer is known or reported by enough members."""
        is_known = record.peer in self._greeted_peers or self._table.get(record.peer) is not None
        if is_known or record.peer == sender or self._table.is_large:
            return True
        if record.peer not in self._reporters and len(self._reporters) >= MAX_MEMBERS:
            del self._reporters[next(iter(self._reporters))]
        reporters = self._reporters.setdefault(record.peer, set())
        reporters.add(sender)
        if len(reporters) < min(2, len(self._links.peers)):
            return False
        del self._reporters[record.peer]
        return True

    def unconfirmed_peers_from(self, reporter: PeerId) -> frozenset[PeerId]:
        """Return the unconfirmed peers that the given member has reported but too few other members have."""
        return frozenset(peer for peer, reporters in self._reporters.items() if reporter in reporters)

    def _handle_departure(self, member: MemberRecord, old: MemberRecord | None) -> list[Effect]:
        effects: list[Effect] = []
        if member.state == "dead":
            self._presumed_dead[member.peer] = member.since
            self._links.mark_dead(member.peer)
            effects += [Close(link, "silent") for link in self._links.links_to_peers((member.peer,))]
        else:
            self._presumed_dead.pop(member.peer, None)
            self._links.remove_target(member.peer)
        return (
            effects
            if old is None or old.state in DEPARTED_STATES
            else [*effects, self._departure_event(member.peer, member.state)]
        )

    # Reports of death

    def notify_accused(self, claim: MemberRecord | Suspicion, now: float) -> list[Effect]:
        """Forward a claim that a peer is dead or has a later first round to that peer, so it can refute the claim."""
        known = self._table.get(claim.peer)
        if known is None or claim.incarnation < known.incarnation:
            return []
        if now - self._notified_at.get(claim.peer, -_MIN_NOTIFY_INTERVAL_S) < _MIN_NOTIFY_INTERVAL_S:
            return []
        self._notified_at[claim.peer] = now
        return self._contacts.send(claim.peer, MembershipUpdate((claim,)) if isinstance(claim, MemberRecord) else claim)

    def _notify_if_dead(self, peer: PeerId, now: float) -> list[Effect]:
        """Send a connected peer its own record if that record declares it dead, so that the peer can refute it.

        The hello contains the record too, but a peer ignores the hello of what it takes for a second connection. Dead
        peers are not probed, so no later comparison of the tables would deliver the record.
        """
        record = self._table.get(peer)
        if record is None or record.state != "dead":
            return []
        return self.notify_accused(record, now)

    def _handle_record_about_self(self, record: MemberRecord, max_first_round: int | None, now: float) -> list[Effect]:
        local_record = self._table.me
        if record.incarnation < local_record.incarnation:
            return []
        if record.incarnation == local_record.incarnation and record.state == "member":
            is_later = record.since is not None and (local_record.since is None or record.since > local_record.since)
            if local_record.state in ("lobby", "member") and max_first_round is not None and is_later:
                if record.since is not None and record.since <= max_first_round:
                    self._table.update(local_record.peer, state="member", since=record.since, until=None)
                    if self._table.is_large and local_record.since is not None:
                        return self._refute(now)  # the new incarnation confirms the later round; see `verdicts`
            elif (
                local_record.state == "member"
                and record.since != local_record.since
                and record.since is not None
                and is_later
            ):
                return self.schedule_refutation(record.incarnation, now)
            return []
        if local_record.state in DEPARTED_STATES or not (
            record.state in DEPARTED_STATES or record.incarnation > local_record.incarnation
        ):
            return []
        if record.incarnation > local_record.incarnation:  # signed by an earlier process of this peer
            local_record = self._table.update(local_record.peer, incarnation=min(record.incarnation, MAX_ROUND - 1))
        return self.schedule_refutation(local_record.incarnation, now)

    def schedule_refutation(self, incarnation: int, now: float, *, is_urgent: bool = False) -> list[Effect]:
        """Schedule the refutation of a claim that this peer is dead, and send it if the rate limit allows.

        Claims about another incarnation are ignored.

        Args:
            is_urgent: Whether only a refutation prevents a verdict, so that there is no time to look for a partition.
        """
        if incarnation != self._table.me.incarnation:
            return []
        interval_s = _MIN_URGENT_REFUTATION_INTERVAL_S if is_urgent else _MIN_REFUTATION_INTERVAL_S
        earliest = now if self._refuted_at is None else self._refuted_at + interval_s
        if is_urgent:
            self._refute_at = earliest
        elif self._refute_at is None:
            self._refute_at = max(earliest, now + PARTITION_GRACE_S if self._presumed_dead else now)
            for peer in self._presumed_dead:
                self._links.retry(peer, now)
        return self.refute_if_due(now)

    def refute_if_due(self, now: float) -> list[Effect]:
        """Send the scheduled refutation of a claim that this peer is dead, if its time has come."""
        if self._refute_at is None or self._refute_at > now:
            return []
        return self._refute(now)

    def next_deadline(self) -> float | None:
        """Return the time of the scheduled refutation, or None if none is scheduled."""
        return self._refute_at

    def _refute(self, now: float, **fields: object) -> list[Effect]:
        self._refute_at, self._refuted_at = None, now
        local_record = self._table.me
        if local_record.state in DEPARTED_STATES or local_record.incarnation >= MAX_ROUND:
            return []
        local_record = self._table.update(local_record.peer, incarnation=local_record.incarnation + 1, **fields)
        return self._contacts.broadcast(MembershipUpdate((local_record,)))

    def announce_unreachable(self, peers: Sequence[PeerId]) -> list[Effect]:
        """Announce the members that this peer cannot connect to, so the topology omits those edges.

        The edges are omitted from the round in which this peer joins.
        """
        local_record, unlinked = self._table.me, tuple(sorted(peers)[:MAX_UNLINKED_PER_MEMBER])
        if local_record.unlinked == unlinked or local_record.incarnation >= MAX_ROUND:
            return []
        local_record = self._table.update(
            local_record.peer, incarnation=local_record.incarnation + 1, unlinked=unlinked
        )
        return self._contacts.broadcast(MembershipUpdate((local_record,)))

    def return_to_lobby(self, now: float) -> MembershipChanges:
        """Return this peer to the lobby to rejoin as a newcomer, because the run has continued without it."""
        before = self._table.me
        self._presumed_dead.clear()
        effects = self._refute(now, state="lobby", since=None, until=None)
        return MembershipChanges(effects, True, self._table.me != before, before)

    def handle_handshake(
        self, sent_hello: Hello, hello: Hello, now: float, *, is_running: bool
    ) -> MembershipChanges | None:
        """Record a completed handshake, and resolve a network partition if the remote peer was on the other side.

        One of the two sides continues, and the other side rejoins the run.

        Args:
            sent_hello: The hello that this peer sent.
            hello: The hello that this peer received.
            is_running: Whether this peer is currently training in a run.
        """
        peer = hello.me.peer
        self._greeted_peers[peer] = None
        if len(self._greeted_peers) > MAX_MEMBERS:
            del self._greeted_peers[next(iter(self._greeted_peers))]
        if (lost_at := self._disconnected_at.pop(peer, None)) is not None:
            self._redial_after_outage(lost_at, now)
        self._reporters.pop(peer, None)
        local_record = self._table.me
        if peer not in self._presumed_dead:
            return None
        reported_record = next((m for m in hello.members if m.peer == local_record.peer), None)
        was_partitioned = (
            reported_record is not None
            and reported_record.state == "dead"
            and reported_record.incarnation == local_record.incarnation
        )
        changes = None
        if is_running and was_partitioned and local_record.state == "member":
            if wins_partition(local_record, self._presumed_dead, sent_hello, hello):
                changes = MembershipChanges(self._refute(now), has_changes=True)
            else:
                same_side = (m for m in self._table if m.state == "member" and m.peer not in self._presumed_dead)
                self._losing_side = {m.peer: m.incarnation for m in same_side}
                self._losing_side_until = now + PARTITION_GRACE_S
                changes = self.return_to_lobby(now)
        self._presumed_dead.pop(peer, None)
        return changes

    def _redial_after_outage(self, began_at: float, now: float) -> None:
        """Dial the peers that were lost together with one that has returned, since they are probably reachable too.

        Otherwise the first peers to meet could finish a short run while the others wait for their next attempt.
        """
        for peer, lost_at in self._disconnected_at.items():
            if abs(lost_at - began_at) <= _SAME_OUTAGE_S:
                self._links.retry(peer, now)

    def must_rejoin(self, peer: PeerId, now: float) -> bool:
        """Return whether a peer was on this peer's losing side of a partition and has yet to rejoin the run."""
        member = self._table.get(peer)
        if member is None or now >= self._losing_side_until:
            return False
        return self._losing_side.get(peer) == member.incarnation

    @property
    def side_size(self) -> int:
        """The number of active peers, without those that were dead until gossip from across a partition arrived."""
        return self._table.active_count - sum(is_active(self._table.get(peer)) for peer in self._presumed_dead)

    def handle_disconnect(self, peer: PeerId, now: float) -> None:
        """Schedule a reconnection attempt to a peer whose last connection was lost."""
        member = self._table.get(peer)
        self._disconnected_at[peer] = now
        if is_active(member) and self._is_dialed(peer):
            self._links.add_target(peer, member.addresses, now, is_member=True)
            self._links.retry(peer, now)

    def declare_dead(self, peer: PeerId, change_round: int) -> list[Effect]:
        """Mark a peer as dead and notify the other members, unless the peer is already dead or has left.

        Args:
            change_round: The first round from which the peer may be excluded.
        """
        member = self._table.get(peer)
        if member is None or member.state in DEPARTED_STATES:
            return []
        until = None if member.since is None else max(member.since, change_round)
        dead = self._table.update(peer, state="dead", until=until)
        return [*self._handle_departure(dead, member), *self._contacts.disseminate(MembershipUpdate((dead,)))]

    def should_wait_for(self, peer: PeerId, round: int, *, is_first_round: bool = False) -> bool:
        """Return whether to wait for a peer in a round: it must be a member of that round and connected or connecting.

        Args:
            is_first_round: Whether this is the first round of the run. A peer that refutes a report of its death at
                that moment announces the lobby state, and only learns shortly afterwards that it is a member.
        """
        member = self._table.get(peer)
        if is_first_round and member is not None and member.state == "lobby":
            return self._links.is_connected(peer)
        if member is None or member.state != "member" or member.since is None or member.since > round:
            return False
        is_lost = peer in self._disconnected_at or self._links.last_dial_failed(peer)
        return self._links.is_connected(peer) or not is_lost

    def display_name(self, peer: PeerId) -> str:
        return self._table.display_name(peer)

    def _departure_event(self, peer: PeerId, reason: str) -> Emit:
        return Emit(PeerGone(peer=self._table.me.peer, other=peer, name=self.display_name(peer), reason=reason))


def postpones_first_round(record: MemberRecord, current: MemberRecord) -> bool:
    """Return whether a record postpones a member's first round without changing its incarnation."""
    if current.state != "member" or record.state != "member" or record.incarnation != current.incarnation:
        return False
    return (record.since or 0) > (current.since or 0)


def _has_stale_incarnation(record: MemberRecord, current: MemberRecord) -> bool:
    """Return whether a record lists a peer as a run member under an outdated incarnation number.

    This happens if the peer refutes a report of its death while the run is starting.
    """
    return record.state == "member" and record.incarnation < current.incarnation


def wins_partition(
    me: MemberRecord, presumed_dead: Mapping[PeerId, int | None], sent_hello: Hello, hello: Hello
) -> bool:
    """Return whether this peer's side of a network partition continues the run when the two sides reconnect.

    The larger side wins. Ties go to the side in the later round, then to the side with the lowest seat. Both ends of a
    connection reach the same decision from the two hellos. Each end counts for the other side only the peers that it
    declared dead and that are alive there, so a single Byzantine peer forms a side of size one.

    Args:
        me: This peer's member record.
        presumed_dead: The first round of each peer that this peer declared dead and has not seen since. A peer whose
            first round has changed has rejoined, and no longer belongs to the other side.
        sent_hello: The hello that this peer sent on the connection.
        hello: The hello received from the other side.
    """
    if hello.me.state != "member" or hello.me.since != presumed_dead.get(hello.me.peer):
        return True
    if sent_hello.member_count and hello.member_count:  # the hellos of a large network do not list the members
        local_key = -sent_hello.member_count, -sent_hello.round, seat_order(me.seat)
        return local_key < (-min(hello.member_count, len(presumed_dead)), -hello.round, seat_order(hello.me.seat))
    local_side = [
        m for m in (me, *_active_members(sent_hello.members)) if m.peer == me.peer or m.peer not in presumed_dead
    ]
    remote_members = [
        m for m in _active_members(hello.members) if m.peer in presumed_dead and m.since == presumed_dead[m.peer]
    ]
    remote_side = [hello.me, *remote_members]
    return _partition_sort_key(local_side, sent_hello.round) < _partition_sort_key(remote_side, hello.round)


def _active_members(members: Iterable[MemberRecord]) -> list[MemberRecord]:
    return [member for member in members if member.state == "member"]


def _partition_sort_key(side: Iterable[MemberRecord], round: int) -> tuple[int, int, tuple[int, int, str]]:
    """Return the sort key of one side of a network partition. The side with the lower key continues the run."""
    seats = {member.peer: seat_order(member.seat) for member in side}
    return -len(seats), -round, min(seats.values())
