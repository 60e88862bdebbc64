"""Decides what a member proposes and accepts until the result is agreed, and when it gives up."""

from collections.abc import Mapping
from math import inf

from p2pfl.extensions.agreement.consensus.board import Board
from p2pfl.extensions.agreement.consensus.notices import Record, State, Status, Tag, split_tags
from p2pfl.extensions.agreement.consensus.proposals import (
    find_holders,
    has_majority_finished,
    is_anyone_busy,
    is_refused,
    latest_offers,
    propose_result,
    propose_voters,
    reveals_one_model,
)
from p2pfl.extensions.agreement.consensus.quorum import Quorum
from p2pfl.extensions.agreement.consensus.timing import WaitTimer
from p2pfl.extensions.agreement.consensus.voting import Voter
from p2pfl.extensions.agreement.stages.final_models import FinalModels
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.lifecycle import LINGER_S
from p2pfl.protocol.rounds.context import RoundContext


class Election:
    """One member's choices as a voter. `statuses` has the present members, including this one, in seat order."""

    def __init__(
        self, me: Tag, context: RoundContext, board: Board, quorum: Quorum, voter: Voter, models: FinalModels
    ) -> None:
        self._me = me
        self._context = context
        self._rules = context.rules
        self._board = board
        self._quorum = quorum
        self._voter = voter
        self._models = models
        self._straggler_timer = WaitTimer()  # a majority waits for the other members
        self._stall_timer = WaitTimer()  # nobody works, and yet there is no result

    def vote(self, statuses: Mapping[Tag, Status], now: float) -> list[Effect]:
        """Work out this peer's proposal and the order of the leaders, and take the next step of Paxos."""
        proposal = self._choose_proposal(statuses, now)
        holders: list[Tag] = []
        if proposal is not None and proposal.record is not None:
            holders = find_holders(proposal.record.hash, statuses)
            if self._me in holders:
                self._models.downloadable.add(proposal.record.hash)
        leaders = self._rank_leaders(statuses, holders)

        def is_viable(value: State) -> bool:
            """Return whether a state's result, if it has one, is acceptable and available from a present member."""
            if value.record is None:
                return True
            return self._is_acceptable(value.record, statuses) and bool(find_holders(value.record.hash, statuses))

        return self._voter.advance(self._board.votes, proposal, leaders, self._prepare_to_accept, is_viable, now)

    def _rank_leaders(self, statuses: Mapping[Tag, Status], holders: list[Tag]) -> list[Tag]:
        """Return the voters that may start a ballot, beginning with the holders of the proposed model."""
        if not self._quorum.has_majority:
            return []
        voters = split_tags(self._voter.state.voters)
        present = [tag for tag in voters if tag in statuses and statuses[tag].phase != "lobby"]
        return [tag for tag in present if tag in holders] + [tag for tag in present if tag not in holders]

    def _prepare_to_accept(self, value: State) -> bool:
        """Allow downloads of a proposed state's model, and return whether this peer has all that the state needs."""
        if value.record is None:
            return True
        self._models.downloadable.add(value.record.hash)
        return value.record.hash in self._models.by_hash

    def _choose_proposal(self, statuses: Mapping[Tag, Status], now: float) -> State | None:
        """Return the state to propose, if any: new voters during training, and then closing rounds or the result."""
        state = self._voter.state
        rules = self._rules
        has_training_ended = bool(state.closers) or has_majority_finished(state, statuses)
        self._straggler_timer.run_while(has_training_ended, now)
        is_overdue = self._straggler_timer.has_run_for(self._straggler_timeout_s(statuses[self._me]), now)
        if not has_training_ended:
            active = [tag for tag in split_tags(state.voters) if self._quorum.is_active(tag)]
            return propose_voters(state, statuses, active)
        if is_anyone_busy(state, statuses) and not is_overdue:
            return None
        offers = self._offers(statuses)
        if rules.is_open_ended:
            offers = latest_offers(offers, is_secure=rules.secure)
        return propose_result(state, offers, may_average=not rules.secure)

    def _straggler_timeout_s(self, own: Status) -> float:
        """Return how long a finished majority waits for the members that are still training or averaging."""
        are_closing_rounds_agreed = bool(self._voter.state.closers)
        if are_closing_rounds_agreed:
            return self._rules.max_wait_s
        if self._rules.is_open_ended:  # each member decides when it finishes, so there is no limit
            return inf
        working = self._context.working
        is_straggler = working.is_enabled and own.phase == "training"
        if is_straggler or working.work_up_to(self._context.history.round):
            return max(LINGER_S, self._rules.max_wait_s)
        return LINGER_S

    def _offers(self, statuses: Mapping[Tag, Status]) -> dict[Tag, Status]:
        """Return the statuses whose models may become the result."""
        offers = {tag: status for tag, status in statuses.items() if status.model}
        has_refusals = any(status.refuses for status in statuses.values())
        if not self._rules.secure and not has_refusals:
            return offers  # all are acceptable, and checking that would take quadratic time
        return {
            tag: offer for tag, offer in offers.items() if offer.model and self._is_acceptable(offer.model, statuses)
        }

    def _is_acceptable(self, model: Record, statuses: Mapping[Tag, Status]) -> bool:
        """Return whether a model may become the result.

        In a secure run, it must not reveal a member's model. In any other run, a majority must be able to accept it.
        """
        if self._rules.secure:
            return not reveals_one_model(model, {**self._board.statuses, **statuses})
        return not is_refused(model.hash, self._voter.state, statuses)

    def find_problem(self, statuses: Mapping[Tag, Status], limit_s: float, is_downloading: bool, now: float) -> str:
        """Return why no result will be agreed, or an empty string if one still may."""
        state = self._voter.state
        is_idle = all(status.phase in ("lobby", "finished", "closed") for status in statuses.values())
        is_progressing = not is_idle or is_downloading or self._awaits_busy_member(statuses, now)
        is_stalled = self._quorum.has_majority and not is_progressing
        self._stall_timer.run_while(is_stalled, now)
        stall_s = max(limit_s, 2 * LINGER_S)
        if self._stall_timer.has_run_for(stall_s, now):
            return f"no agreed model arrived within {stall_s:g} s"
        if problem := self._quorum.find_problem(state, limit_s, now):
            return problem
        are_all_offers_made = is_idle and has_majority_finished(state, statuses)
        if are_all_offers_made and not self._has_candidate(statuses):
            if self._rules.is_robust:
                return "no member has a model that most others find near their own"
            return "no member has a model that it may send"
        return ""

    def _awaits_busy_member(self, statuses: Mapping[Tag, Status], now: float) -> bool:
        """Return whether a member still works on the model that it will offer, and has time left to do so."""
        deadline = self._straggler_timer.deadline(self._rules.max_wait_s)
        return is_anyone_busy(self._voter.state, statuses) and now < deadline

    def _has_candidate(self, statuses: Mapping[Tag, Status]) -> bool:
        """Return whether any model that is offered, held or being checked could still become the result."""
        if self._offers(statuses) or self._models.unchecked:
            return True
        held = (digest for status in statuses.values() for digest in status.holds)
        return any(not is_refused(digest, self._voter.state, statuses) for digest in held)
