"""Decides that a member of a large network is dead, although most peers have no link over which to probe it.

A linked peer whose probes fail becomes a witness, and floods a signed `Suspicion`. The accused refutes it by raising
its incarnation, which discards all evidence. If two witnesses agree and no refutation arrives within the suspicion
time, the witnesses declare the member dead. Other peers accept its dead record only if they hold the same evidence, so
no single member can have another declared dead. One witness suffices for a peer that has no other working link.

A dead record without such evidence is hearsay, for example from the other side of a partition. It is flooded so that a
live member can refute it, and is accepted if two linked peers hold it and a longer time passes without a refutation.
A peer that has just joined, and thus missed the evidence, does not wait for that time. If only one linked peer holds
the record, this peer tries to reach the member itself.

Source: Das, Gupta and Motivala, "SWIM", 2002, section 4.2.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from math import inf, log2

from p2pfl.protocol.membership.dissemination import PARTITION_GRACE_S, postpones_first_round
from p2pfl.protocol.membership.handshake import PeerMessenger
from p2pfl.protocol.membership.notices import NoticeBoard
from p2pfl.protocol.membership.table import MemberTable, is_active
from p2pfl.protocol.messages import MAX_MESH_MEMBERS, MemberRecord, Notice, Suspicion
from p2pfl.protocol.participant import Effect
from p2pfl.types import PeerId

_TOPIC = "suspicion"  # of the notice that a witness signs
_WITNESSES = 2
_GROWTH_PER_DOUBLING = 0.2  # of the suspicion time, since a refutation needs more steps to cross a larger network
_SECOND_WITNESS_WAIT_S = 1.5  # time after which the peers linked to a sole witness try to reach the accused
_MAX_CHECKS = 4  # accused members that a peer tries to reach at the same time


def suspicion_time_s(base_s: float, member_count: int) -> float:
    """Return the seconds that a member has for a refutation, which grow with the logarithm of the network's size."""
    return base_s * (1 + _GROWTH_PER_DOUBLING * log2(max(1.0, member_count / MAX_MESH_MEMBERS)))


@dataclass
class _Case:
    """The evidence that one incarnation of a member has failed."""

    opened_at: float
    witnesses: set[PeerId] = field(default_factory=set)
    reports: dict[PeerId, int] = field(default_factory=dict)  # the end round in the dead record of each linked peer
    confirmed_at: float = inf  # time from which the suspicion time counts
    until: int | None = None  # the first round without the member, once there are enough reports
    relayed: set[PeerId] = field(default_factory=set)  # the flooded witnesses, with an empty ID for hearsay
    signed: Suspicion | None = None  # one of the flooded suspicions
    is_checked: bool = False  # whether this peer was asked to become the second witness


class Verdicts:
    """The evidence against the members of a large network."""

    def __init__(
        self,
        table: MemberTable,
        messenger: PeerMessenger,
        notices: NoticeBoard,
        is_responsive: Callable[[PeerId], bool],
        on_check: Callable[[], None],
        base_s: Callable[[], float],
    ) -> None:
        """Create the component without any evidence.

        Args:
            is_responsive: Returns whether this peer has a working link to a peer.
            on_check: Called when `peers_to_check` gains an entry.
            base_s: Returns the suspicion time of the smallest large network.
        """
        self._table = table
        self._messenger = messenger
        self._notices = notices
        self._is_responsive = is_responsive
        self._on_check = on_check
        self._cases: dict[PeerId, _Case] = {}
        self._base_s = base_s
        self._listening_since = inf  # time from which this peer has received suspicions
        self._next_poll = inf
        table.observers.append(self._close_case)

    def _close_case(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        if old is not None and (not is_active(new) or new.incarnation != old.incarnation):
            self._cases.pop(old.peer, None)

    # Evidence

    def accuse(self, peer: PeerId, now: float) -> list[Effect]:
        """Become a witness of a member's failure."""
        member, me = self._table.get(peer), self._table.me
        if not is_active(member) or not is_active(me):
            return []
        if peer in self._cases:  # the earlier accusation may have been lost in an outage
            self._cases[peer].relayed.discard(me.peer)
        signature = self._notices.sign(_TOPIC, member.incarnation, peer.encode()).signature
        return self._add_witness(Suspicion(peer, member.incarnation, me.peer, signature), me.peer, now)

    def handle_suspicion(self, sender: PeerId, suspicion: Suspicion, now: float) -> list[Effect]:
        """Record and relay a suspicion of the current incarnation of another member, if it is new and valid."""
        peer, witness = suspicion.peer, suspicion.witness
        if suspicion.is_hearsay:
            return self._flood(suspicion, sender, now)
        if witness:
            notice = Notice(witness, _TOPIC, suspicion.incarnation, peer.encode(), suspicion.signature)
            if self.is_known(suspicion) or witness == peer or not self._notices.verify(notice, sender, now):
                return []
        return self._add_witness(suspicion, sender, now)

    def is_known(self, suspicion: Suspicion) -> bool:
        """Return whether a signed suspicion adds nothing, because its witness or enough others were already flooded."""
        relayed = self._cases[suspicion.peer].relayed - {""} if suspicion.peer in self._cases else set()
        return bool(suspicion.witness) and (suspicion.witness in relayed or len(relayed) >= _WITNESSES)

    def _add_witness(self, suspicion: Suspicion, sender: PeerId, now: float) -> list[Effect]:
        """Count a witness. An unsigned suspicion, as peers in a full mesh send, counts only for its receiver."""
        case = self._cases.setdefault(suspicion.peer, _Case(now))
        case.witnesses.add(suspicion.witness or sender)
        if case.confirmed_at > now and self._are_enough(case.witnesses, suspicion.peer):
            case.confirmed_at = now
        self._next_poll = min(self._next_poll, self._deadline(case))
        case.signed = suspicion if suspicion.witness else case.signed
        is_needed = suspicion.witness and len(case.relayed - {""}) < _WITNESSES
        return self._flood(suspicion, sender, now) if is_needed else []

    def _are_enough(self, sources: Collection[PeerId], accused: PeerId) -> bool:
        """Return whether two members agree, or whether no linked peer is left that could give a second opinion."""
        members = self._messenger.connected_members()
        others = (m.peer for m in members if m.state != "observer" or self._messenger.supports_gossip(m.peer))
        return len(sources) >= _WITNESSES or all(
            p == accused or p in sources for p in filter(self._is_responsive, others)
        )

    def _flood(self, suspicion: Suspicion, sender: PeerId, now: float) -> list[Effect]:
        case = self._cases.setdefault(suspicion.peer, _Case(now))
        if (witness := "" if suspicion.is_hearsay else suspicion.witness) in case.relayed:
            return []
        case.relayed.add(witness)
        return self._messenger.broadcast(suspicion, exclude=sender)

    def review(
        self, records: Sequence[MemberRecord], sender: PeerId, is_timely: Callable[[int], bool], now: float
    ) -> tuple[list[MemberRecord], list[Effect]]:
        """Return the received records without the claims that lack evidence, and the hearsay about those claims.

        Besides deaths, this concerns later first rounds, which a member confirms by raising its incarnation.

        Args:
            is_timely: Returns whether a death that is announced now can plausibly take effect in a given round.
        """
        accepted: list[MemberRecord] = []
        effects: list[Effect] = []
        for record in records:
            current = self._table.get(record.peer)
            if not is_active(current) or record.peer == self._table.me.peer or record.incarnation < current.incarnation:
                accepted.append(record)
            elif postpones_first_round(record, current) or (
                record.state == "dead" and not self._accepts_death(record, current, sender, is_timely, now)
            ):
                effects += self._flood(Suspicion(record.peer, current.incarnation, is_hearsay=True), sender, now)
            else:
                accepted.append(record)
        return accepted, effects

    def _accepts_death(
        self, record: MemberRecord, current: MemberRecord, sender: PeerId, is_timely: Callable[[int], bool], now: float
    ) -> bool:
        """Add a dead record to the evidence, and return whether that suffices to accept the record at once."""
        case = self._cases.setdefault(record.peer, _Case(now))
        case.reports[sender] = record.until or 0
        is_overdue = now >= case.confirmed_at + self._suspicion_time_s() / 2  # the witnesses' timers began earlier
        if is_overdue and (current.since is None or is_timely(record.until or 0)):
            return True
        if not self._are_enough(case.reports.keys(), record.peer):
            self._next_poll = min(self._next_poll, self._deadline(case))
            return False
        # Without a timely round, the death is old news. A round that is too low is corrected by later records.
        case.until = max(filter(is_timely, case.reports.values()), default=min(case.reports.values()))
        case.confirmed_at = min(case.confirmed_at, now + PARTITION_GRACE_S)
        self._next_poll = min(self._next_poll, self._deadline(case))
        may_have_missed_evidence = now < self._listening_since + 2 * self._suspicion_time_s()
        return may_have_missed_evidence and len(case.reports) >= _WITNESSES

    def inform_accused(self, peer: PeerId) -> list[Effect]:
        """Send a newly linked peer the suspicion against it, which it may have missed."""
        suspicion = self._cases[peer].signed if peer in self._cases else None
        return [] if suspicion is None else self._messenger.send(peer, suspicion)

    def is_accused(self, peer: PeerId) -> bool:
        """Return whether a witness suspects a member, which has not refuted that yet."""
        return peer in self._cases and bool(self._cases[peer].witnesses)

    def reported_end_round(self, peer: PeerId) -> int | None:
        """Return the first round without a member that other peers have announced, if any."""
        return self._cases[peer].until if peer in self._cases else None

    def peers_to_check(self) -> list[PeerId]:
        """Return the members with only one witness or report that this peer should try to reach."""
        return [peer for peer, case in self._cases.items() if case.is_checked and case.confirmed_at == inf][
            :_MAX_CHECKS
        ]

    # Timers

    def poll(self, now: float, on_dead: Callable[[PeerId], Sequence[Effect]]) -> list[Effect]:
        """Call `on_dead` for each member whose suspicion time is over, unless it still answers this peer."""
        self._listening_since = min(self._listening_since, now)
        if now < self._next_poll:
            return []
        effects: list[Effect] = []
        for peer, case in list(self._cases.items()):
            if self._deadline(case) > now:
                continue
            if case.confirmed_at == inf:
                case.is_checked = True
                self._on_check()
                continue
            if not self._is_responsive(peer):
                effects += on_dead(peer)
            self._cases.pop(peer, None)
        self._next_poll = min(map(self._deadline, self._cases.values()), default=inf)
        return effects

    def next_deadline(self) -> float | None:
        """Return the time at which `poll` must be called, or None if nothing is pending."""
        return self._next_poll if self._next_poll < inf else None

    def _deadline(self, case: _Case) -> float:
        if case.confirmed_at == inf:
            has_witness = any(map(self._messenger.is_connected, case.witnesses))
            wait_s = _SECOND_WITNESS_WAIT_S + (0.0 if has_witness else PARTITION_GRACE_S)
            return case.opened_at + wait_s if not case.is_checked and (has_witness or case.reports) else inf
        # The others wait longer, so that few peers choose the round of the change.
        is_responsible = self._table.me.peer in case.witnesses or case.until is not None
        return case.confirmed_at + self._suspicion_time_s() * (1 if is_responsible else 2)

    def _suspicion_time_s(self) -> float:
        return suspicion_time_s(self._base_s(), self._table.active_count)
