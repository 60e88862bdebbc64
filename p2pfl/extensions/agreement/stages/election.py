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
from p2pfl.extensions.agreement.consensus.voting import Voter
from p2pfl.extensions.agreement.stages.final_models import FinalModels
from p2pfl.extensions.agreement.stages.table import ConditionTimer
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.lifecycle import LINGER_S
from p2pfl.protocol.prepared import ProtocolRules


class Election:
    """One member's choices as a voter. `statuses` has the present members, including this one, in seat order."""

    def __init__(
        self, me: Tag, rules: ProtocolRules, board: Board, quorum: Quorum, voter: Voter, models: FinalModels
    ) -> None:
        self._me = me
        self._rules = rules
        self._board = board
        self._quorum = quorum
        self._voter = voter
        self._models = models
        self._overdue = ConditionTimer()  # a majority waits for the other members
        self._stalled = ConditionTimer()  # nobody works, and yet there is no result

    def vote(self, statuses: Mapping[Tag, Status], now: float) -> list[Effect]:
        wanted = self._wanted(statuses, now)
        owners: list[Tag] = []
        if wanted is not None and wanted.record is not None:
            owners = find_holders(wanted.record.hash, statuses)
            if self._me in owners:
                self._models.released.add(wanted.record.hash)
        voters = split_tags(self._voter.state.voters)
        present = [tag for tag in voters if tag in statuses and statuses[tag].phase != "lobby"]
        leaders = sorted(present, key=lambda tag: tag not in owners) if self._quorum.lost_at == inf else []

        def is_viable(value: State) -> bool:
            if value.record is None:
                return True
            return self._is_acceptable(value.record, statuses) and bool(find_holders(value.record.hash, statuses))

        return self._voter.advance(self._board.votes, wanted, leaders, self._has_weights, is_viable, now)

    def _has_weights(self, value: State) -> bool:
        if value.record is None:
            return True
        self._models.released.add(value.record.hash)
        return value.record.hash in self._models.by_hash

    def _wanted(self, statuses: Mapping[Tag, Status], now: float) -> State | None:
        """Return the state that this peer would propose."""
        state, rules = self._voter.state, self._rules
        has_ended = bool(state.closers) or has_majority_finished(state, statuses)
        training_s = inf if rules.is_open_ended else LINGER_S  # granted to the members that have not finished
        is_overdue = self._overdue.has_held(has_ended, rules.max_wait_s if state.closers else training_s, now)
        if not has_ended:
            active = [tag for tag in split_tags(state.voters) if self._quorum.is_active(tag)]
            return propose_voters(state, statuses, active)
        if is_anyone_busy(state, statuses) and not is_overdue:
            return None
        offers = self._offers(statuses)
        if rules.is_open_ended:
            offers = latest_offers(offers, is_secure=rules.secure)
        return propose_result(state, offers, may_average=not rules.secure)

    def _offers(self, statuses: Mapping[Tag, Status]) -> dict[Tag, Status]:
        """Return the statuses whose models may become the result."""
        offers = {tag: status for tag, status in statuses.items() if status.model}
        if not (self._rules.secure or any(status.refuses for status in statuses.values())):
            return offers  # the check below visits every pair of members
        return {tag: s for tag, s in offers.items() if s.model and self._is_acceptable(s.model, statuses)}

    def _is_acceptable(self, model: Record, statuses: Mapping[Tag, Status]) -> bool:
        if self._rules.secure:
            return not reveals_one_model(model, {**self._board.statuses, **statuses})
        return not is_refused(model.hash, self._voter.state, statuses)

    def find_problem(self, statuses: Mapping[Tag, Status], limit_s: float, is_downloading: bool, now: float) -> str:
        """Return why no result will be agreed, or an empty string if one still may."""
        state = self._voter.state
        is_idle = all(status.phase in ("lobby", "finished", "closed") for status in statuses.values())
        is_closing = is_anyone_busy(state, statuses) and now < self._overdue.since + self._rules.max_wait_s
        is_stalled = is_idle and not is_downloading and not is_closing and self._quorum.lost_at == inf
        stall_s = max(limit_s, 2 * LINGER_S)
        if self._stalled.has_held(is_stalled, stall_s, now):
            return f"no agreed model arrived within {stall_s:g} s"
        if problem := self._quorum.find_problem(state, limit_s, now):
            return problem
        if not is_idle or not has_majority_finished(state, statuses):
            return ""
        if self._offers(statuses) or self._models.unchecked:
            return ""
        if any(not is_refused(digest, state, statuses) for status in statuses.values() for digest in status.holds):
            return ""
        need = "most others find near their own" if self._rules.is_robust else "it may send"
        return f"no member has a model that {need}"
