"""Leads one member of a run with a common model to the agreed result.

    training ─▶ finished ─▶ closing rounds, if the models differ ─▶ record agreed ─▶ weights signed ─▶ left

A voter accepts a result only once it has the weights, so an agreed model survives the loss of any minority.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf

import msgspec
from msgspec.structs import replace

from p2pfl.extensions.agreement.board import Board
from p2pfl.extensions.agreement.closing import ClosingRounds
from p2pfl.extensions.agreement.final_models import FinalModels
from p2pfl.extensions.agreement.notices import (
    MAX_LISTED,
    STATUS_TOPIC,
    Phase,
    Record,
    State,
    Status,
    Tag,
    split_tags,
    tag_of,
)
from p2pfl.extensions.agreement.proposals import (
    has_majority_finished,
    is_anyone_busy,
    is_refused,
    latest_offers,
    propose_result,
    propose_voters,
    reveals_one_model,
)
from p2pfl.extensions.agreement.quorum import Quorum
from p2pfl.extensions.agreement.transfers import NamedModel, Transfers
from p2pfl.extensions.agreement.voting import Voter
from p2pfl.extensions.agreement.weights import SharedWeights
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.peer.lifecycle import LINGER_S
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.protocol.rounds.progress import VIEW_CHANGE_DELAY_ROUNDS
from p2pfl.trust.identity import is_valid_signature
from p2pfl.types import PeerId

_SPREAD_S = 2.0  # time for the weights to reach a linked member, before this peer links to a distant holder
_NAME_BYTES = 16  # of a hash, in the name by which a result is requested
_PHASES: Mapping[str, Phase] = {"joining": "joining", "running": "training"}


@dataclass
class _Timer:
    """Measures how long a condition has held without interruption."""

    since: float = inf

    def has_held(self, condition: bool, seconds: float, now: float) -> bool:
        self.since = min(self.since, now) if condition else inf
        return now >= self.since + seconds


class Ending:
    """The state of one member's agreement, from entering the run until it may leave.

    Attributes:
        signatures: The members' valid signatures of the agreed record.
        members: The members at the end: the voters, and the other peers that were in the run.
        is_over: Whether the peer has nothing more to do. Unless it has `result`, `problem` is the reason.
        links: The members to which this peer needs a link.
    """

    def __init__(
        self,
        components: PeerComponents,
        context: RoundContext,
        board: Board,
        quorum: Quorum,
        voter: Voter,
        weights: SharedWeights,
        limit_s: float,
    ) -> None:
        self._components, self._lifecycle, self._rules = components, components.lifecycle, context.rules
        self._board, self._quorum, self._weights, self._limit_s = board, quorum, weights, limit_s
        self._me, self._history = tag_of(context.me), context.history
        self._models = FinalModels(context, weights)
        self._closing: ClosingRounds | None = None
        self._is_offering_average = self._is_satisfied = False
        self._released: set[bytes] = set()  # hashes of the models that have been proposed as the result
        self._withheld: set[bytes] = set()  # hashes of the offered models that no holder may send to this peer
        self._idle, self._overdue, self._stalled, self._unlinked, self._signed, self._unserved = (
            _Timer() for _ in range(6)
        )
        self.voter = voter
        self.transfers = Transfers(components, context)
        self.signatures: dict[PeerId, bytes] = {}
        self.members: set[Tag] = set()
        self.links: list[PeerId] = []
        self.is_over, self.problem = False, ""

    @property
    def result(self) -> RoundModel | None:
        """The agreed model, if this peer has it."""
        record = self.voter.state.record
        model = None if record is None else self._models.by_hash.get(record.hash)
        return None if record is None or model is None else RoundModel(model.vector, record.round)

    def update(self, now: float) -> list[Effect]:
        """Act on everything that has changed since the last call."""
        quorum, state = self._quorum, self.voter.state
        others = {
            tag: status
            for tag, status in self._board.current_statuses().items()
            if status.run == state.run and quorum.is_present(tag, now)
        }
        for tag, status in others.items():  # members without a link learn of each other's end only here
            self.retire(self._peer(tag), status.finished_in)
        self.links = []
        self._withheld = self._find_withheld(others) if self.transfers.withholding else set()
        effects = self._finish_if_due(others, now) + self._close(others, now)
        statuses = {**others, self._me: self._status()}
        needs_quorum = not (self._rules.is_open_ended and self._lifecycle.state == "running")
        if state.record is None:
            effects += quorum.update(state, self._limit_s, now) if needs_quorum else []
            effects += self._vote(statuses, now)
        effects += self._download(statuses, now)
        if state.record is not None:
            self._collect_signatures(state.record, others, now)
        self._board.post(STATUS_TOPIC, msgspec.msgpack.encode(self._status()))
        if needs_quorum:
            self._give_up_if_due(statuses, now)
        return effects + self.serve()

    def serve(self) -> list[Effect]:
        """Answer the requests for models. A peer that stays after `is_over` keeps doing so."""
        return self.transfers.poll(self._model_for)

    def _status(self) -> Status:
        models, run = self._models, self.voter.state.run
        is_closed = self._closing is not None and models.own is self._closing.result
        phase = _PHASES.get(
            self._lifecycle.state, "closed" if is_closed else "finished" if models.is_ready else "training"
        )
        holds, refuses = (
            tuple(sorted(hashes))[:MAX_LISTED]
            for hashes in (self._released & models.by_hash.keys(), models.refused | self._withheld)
        )
        sums = self._history.partial_sums
        partial_sums = (*sums[:1], *sums[1:][1 - MAX_LISTED :])
        signature = self.signatures.get(self._components.table.me.peer, b"")
        status = Status(run, phase, models.record(run), holds, refuses, partial_sums, signature, self._is_satisfied)
        if not self._rules.is_open_ended or self._lifecycle.state != "finished":
            return status
        return replace(status, finished_in=self._lifecycle.round, rounds_alone=self._history.rounds_alone)

    def retire(self, peer: PeerId, finished_in: int) -> None:
        """Arrange the topology of an open-ended run without a finished member, which would otherwise divide it."""
        if self._rules.is_open_ended and finished_in:
            self._components.table.retire(peer, finished_in + VIEW_CHANGE_DELAY_ROUNDS)

    def _finish_if_due(self, others: Mapping[Tag, Status], now: float) -> list[Effect]:
        """Stop training once the end is agreed. Stop joining once no member trains, and so none admits a peer."""
        state, lifecycle, phases = self.voter.state, self._lifecycle, {status.phase for status in others.values()}
        is_idle = lifecycle.state == "joining" and "training" not in phases and self._quorum.lost_at == inf
        is_due = self._idle.has_held(is_idle, 0.0 if "finished" in phases else LINGER_S, now)
        effects = lifecycle.finish(now) if is_due or state.closers or state.record else []
        local = lifecycle.final_model
        return effects + (self._models.finish(local) if lifecycle.state == "finished" and local is not None else [])

    def _close(self, others: Mapping[Tag, Status], now: float) -> list[Effect]:
        state, own = self.voter.state, self._models.own
        if self._me not in split_tags(state.closers) or own is None or not self._models.is_ready or self._rules.secure:
            return []
        closing = self._closing or ClosingRounds(state, self._me, own, self._weights, is_robust=self._rules.is_robust)
        self._closing = closing
        senders = {tag: self._peer(tag) for tag in closing.neighbors if tag in others and others[tag].model}
        self.links += senders.values()
        if closing.result is None or self._is_offering_average:
            return closing.advance(self.transfers, senders, self._components.links.is_connected, now)
        self._is_offering_average = True
        return self._models.offer(closing.result)

    def _peer(self, tag: Tag) -> PeerId:
        return self._quorum.members[tag].peer

    def _wanted(self, statuses: Mapping[Tag, Status], now: float) -> State | None:
        """Return the state that this peer would propose."""
        state = self.voter.state
        has_ended = bool(state.closers) or has_majority_finished(state, statuses)
        training_s = inf if self._rules.is_open_ended else LINGER_S  # granted to the members that have not finished
        is_overdue = self._overdue.has_held(has_ended, self._rules.max_wait_s if state.closers else training_s, now)
        if has_ended and (is_overdue or not is_anyone_busy(state, statuses)):
            offers = latest_offers(self._offers(statuses)) if self._rules.is_open_ended else self._offers(statuses)
            return propose_result(state, offers, may_average=not self._rules.secure)
        active = [tag for tag in split_tags(state.voters) if self._quorum.is_active(tag)]
        return None if has_ended else propose_voters(state, statuses, active)

    def _offers(self, statuses: Mapping[Tag, Status]) -> dict[Tag, Status]:
        """Return the statuses whose models may become the result."""
        offers = {tag: status for tag, status in statuses.items() if status.model}
        if not (self._rules.secure or any(status.refuses for status in statuses.values())):
            return offers  # the check below visits every pair of members
        return {tag: s for tag, s in offers.items() if s.model and self._is_acceptable(s.model, statuses)}

    def _is_acceptable(self, model: Record, statuses: Mapping[Tag, Status]) -> bool:
        if self._rules.secure:
            return not reveals_one_model(model, {**self._board.statuses, **statuses})
        return not is_refused(model.hash, self.voter.state, statuses)

    def _vote(self, statuses: Mapping[Tag, Status], now: float) -> list[Effect]:
        models, wanted = self._models, self._wanted(statuses, now)
        owners = self._holders(wanted.record.hash, statuses) if wanted and wanted.record else []
        if wanted and wanted.record and self._me in owners:
            self._released.add(wanted.record.hash)
        voters = [
            tag for tag in split_tags(self.voter.state.voters) if tag in statuses and statuses[tag].phase != "lobby"
        ]
        leaders = sorted(voters, key=lambda tag: tag not in owners) if self._quorum.lost_at == inf else []

        def has_weights(value: State) -> bool:
            if value.record is not None and value.record.hash in models.by_hash:
                self._released.add(value.record.hash)
            return value.record is None or value.record.hash in models.by_hash

        def is_viable(value: State) -> bool:
            record = value.record
            return record is None or (
                self._is_acceptable(record, statuses) and bool(self._holders(record.hash, statuses))
            )

        return self.voter.advance(self._board.votes, wanted, leaders, has_weights, is_viable, now)

    def _holders(self, digest: bytes, statuses: Mapping[Tag, Status]) -> list[Tag]:
        return [tag for tag, s in statuses.items() if digest in s.holds or (s.model and s.model.hash == digest)]

    def _find_withheld(self, others: Mapping[Tag, Status]) -> set[bytes]:
        offered = {status.model.hash for status in others.values() if status.model} - self._models.by_hash.keys()
        return {h for h in offered if self.transfers.withholding.issuperset(map(self._peer, self._holders(h, others)))}

    def _download(self, statuses: Mapping[Tag, Status], now: float) -> list[Effect]:
        """Obtain the weights of the agreed result, or of the one that this peer is asked to accept."""
        models, local = self._models, self._lifecycle.final_model
        record = (self.voter.pending or self.voter.state).record
        if record is None or local is None:
            return []
        self._released.add(record.hash)
        if any(record.hash in known for known in (models.by_hash, models.refused, models.unchecked)):
            return []
        if self._would_reveal(record):
            return []
        if (model := self.transfers.received.pop(name := record.hash[:_NAME_BYTES].hex(), None)) is not None:
            return models.check(record.hash, model, local)
        holders = [self._peer(tag) for tag in self._holders(record.hash, statuses)]
        self.transfers.request(name, holders, now)
        if self._unlinked.has_held(not any(map(self._components.links.is_connected, holders)), _SPREAD_S, now):
            self.links += holders[:1]
        return []

    def _would_reveal(self, record: Record) -> bool:
        """Return whether a result would show this peer one member's model, as the others did not know its sums."""
        return self._rules.secure and reveals_one_model(record, {self._me: self._status()})

    def _model_for(self, name: str, receiver: PeerId) -> NamedModel | None:
        for digest in self._released:
            if name == digest[:_NAME_BYTES].hex():
                return self._models.by_hash.get(digest)
        return None if self._closing is None else self._closing.model_for(name, tag_of(receiver))

    def _collect_signatures(self, record: Record, others: Mapping[Tag, Status], now: float) -> None:
        """Sign the record once this peer has its weights, and stay until the present members have done the same."""
        members, me = self._quorum.members, self._components.config.member.identity
        voters = split_tags(self.voter.state.voters)
        self.members |= {*voters, *others, self._me}
        last_round = self._components.table.view(self._lifecycle.round - 1).positions
        self.members |= {
            tag for tag, m in members.items() if m.state == "member" or (m.state == "left" and m.peer in last_round)
        }
        if self.result is not None and me.peer not in self.signatures:
            self.signatures[me.peer] = me.sign(record.signed_bytes())
        for tag, status in self._board.statuses.items():
            member = members.get(tag)
            is_new = status.signature and member is not None and member.peer not in self.signatures
            if is_new and member and is_valid_signature(member.key, record.signed_bytes(), status.signature):
                self.signatures[member.peer] = status.signature
                self.members.add(tag)
        awaited = {*others, *filter(self._quorum.is_active, voters)}
        self._is_satisfied = all(self._peer(tag) in self.signatures for tag in (*awaited, self._me))
        # Failed voters may be a majority on the other side of a partition, which could decide no other result.
        failed = {m.peer for tag in voters if (m := members.get(tag)) and m.state == "dead"} - self.signatures.keys()
        self._is_satisfied &= 2 * sum(not self._components.links.has_exited(peer) for peer in failed) <= len(voters)
        # A notice is dropped when its author leaves, so stay until this peer's signature has arrived everywhere.
        self.is_over = self._is_satisfied and all(status.is_satisfied for status in others.values())
        is_downloading = any(not status.signature and status.phase != "lobby" for status in others.values())
        stay_s = max(LINGER_S, self._rules.max_wait_s if is_downloading else 0.0)
        self.is_over |= self._signed.has_held(me.peer in self.signatures, 0 if self._quorum.is_last else stay_s, now)

    def _why_agreed_model_is_missing(self, record: Record, statuses: Mapping[Tag, Status], now: float) -> str:
        if record.hash in self._models.refused:
            return "the model that the others agreed on is too far from this peer's to be trusted"
        if self._would_reveal(record):
            return "the agreed model and this peer's secure sum would together reveal another member's model"
        quorum, withholding = self._quorum, self.transfers.withholding
        sources = [member for tag in self.members - {self._me} if (member := quorum.members.get(tag))]
        is_busy = self.transfers.is_busy or self.transfers.received or self._models.unchecked
        if not is_busy and all(member.state == "left" or member.peer in withholding for member in sources):
            return "the members have left or may not send the agreed model to this peer"
        holders = {*map(self._peer, self._holders(record.hash, statuses))} - withholding
        is_overdue = self._unserved.has_held(not is_busy and not holders, self._limit_s, now)
        return f"no member with the agreed model was present for {self._limit_s:g} s" if is_overdue else ""

    def _why_agreement_failed(self, statuses: Mapping[Tag, Status], now: float) -> str:
        state, quorum = self.voter.state, self._quorum
        if quorum.is_paused and now >= quorum.lost_at + self._limit_s:
            absent = quorum.names(quorum.absent_voters(state, now))
            return f"a majority of the members was absent for {self._limit_s:g} s ({absent})"
        if not (_is_idle(statuses) and has_majority_finished(state, statuses)) or self._offers(statuses):
            return ""
        if any(not is_refused(digest, state, statuses) for status in statuses.values() for digest in status.holds):
            return ""
        need = "most others find near their own" if self._rules.is_robust else "it may send"
        return f"no member has a model that {need}"

    def _give_up_if_due(self, statuses: Mapping[Tag, Status], now: float) -> None:
        if self.result is not None:
            return
        record, stall_s = self.voter.state.record, max(self._limit_s, 2 * LINGER_S)
        self.problem = (
            self._why_agreed_model_is_missing(record, statuses, now)
            if record
            else self._why_agreement_failed(statuses, now)
        )
        is_stalled = _is_idle(statuses) and not self.transfers.is_busy and (record or self._quorum.lost_at == inf)
        if is_anyone_busy(self.voter.state, statuses) and now < self._overdue.since + self._rules.max_wait_s:
            is_stalled = False
        if self._stalled.has_held(bool(is_stalled), stall_s, now):
            self.problem = f"no agreed model arrived within {stall_s:g} s"
        self.is_over = bool(self.problem)


def _is_idle(statuses: Mapping[Tag, Status]) -> bool:
    return all(status.phase in ("lobby", "finished", "closed") for status in statuses.values())
