"""Keeps a member's copy of the agreed state, and casts its votes on the next one.

The states form a log in which each entry names the voters of the next. The voters therefore change only by agreement,
and two majorities never exist at once.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from p2pfl.extensions.agreement.consensus.notices import (
    STATE_TOPIC,
    VOTE_TOPIC,
    Ballot,
    SavedVote,
    State,
    Tag,
    Vote,
    split_tags,
)
from p2pfl.extensions.agreement.consensus.paxos import decided_value, next_vote, start_ballot
from p2pfl.extensions.agreement.consensus.timing import LONG_AGO, NEVER
from p2pfl.protocol.participant import Compute, Effect

_STAGGER_S = 1.0  # time that each candidate for leader leaves to those before it
_BALLOT_S = 2.0  # time without a new vote after which a ballot is given up; it grows with each ballot
_MAX_BALLOT_S = 20.0
_SAVE_RETRY_S = 2.0


@dataclass(frozen=True)
class _Progress:
    """A snapshot of the voting. Any change restarts the timeout of the current ballot."""

    wants_to_lead: bool
    slot: int
    promised: list[Ballot]
    accepted: list[Ballot]


class Voter:
    """One member's part in deciding the states of a run.

    Attributes:
        state: The latest state that this member knows to be agreed.
        awaiting_weights: The value that this member would accept if it had the weights, or None.
        deadline: The time at which this member starts a ballot unless another one makes progress.
    """

    def __init__(
        self,
        me: Tag,
        state: State,
        saved: SavedVote | None,
        save: Callable[[SavedVote], bool],
        post: Callable[[str, bytes], None],
    ) -> None:
        """Create the voter. `save` blocks until the vote is on disk, and returns whether that succeeded."""
        self._me = me
        self._save = save
        self._post = post
        self.state = state if saved is None or saved.state.slot < state.slot else saved.state
        self._vote = Vote(state.run, 0) if saved is None else saved.vote
        self._is_saving = False
        self._save_failed_at = LONG_AGO
        self._progress: _Progress | None = None
        self._progress_at = NEVER
        self.awaiting_weights: State | None = None
        self.deadline = NEVER

    def learn(self, states: Sequence[State], votes: Mapping[Tag, Vote]) -> None:
        """Adopt the latest state that a member reports or that the votes decide, and publish it."""
        self._catch_up(states, votes)
        # `advance` sets these two again if they still apply.
        self.deadline = NEVER
        self.awaiting_weights = None
        self._post(STATE_TOPIC, msgspec.msgpack.encode(self.state))

    def _catch_up(self, states: Sequence[State], votes: Mapping[Tag, Vote]) -> None:
        """Move forward in the log of agreed states, in which `slot` is the position. A result (`record`) ends it."""
        if self.state.record is not None:
            return
        reported = [state for state in states if state.run == self.state.run]
        self.state = max([self.state, *reported], key=lambda state: state.slot)
        while self.state.record is None:
            decided = self._decided_state(votes)
            if decided is None:
                return
            self.state = decided

    def _decided_state(self, votes: Mapping[Tag, Vote]) -> State | None:
        """Return the next state if a majority of the voters has accepted it, or else None."""
        return decided_value(self._current_votes(votes).values(), len(split_tags(self.state.voters)))

    def _current_votes(self, votes: Mapping[Tag, Vote]) -> dict[Tag, Vote]:
        """Return the voters' valid votes on the next state."""
        known = {**votes, self._me: self._vote}
        voters = split_tags(self.state.voters)
        return {tag: known[tag] for tag in voters if tag in known and self._is_on_next_state(known[tag])}

    def _is_on_next_state(self, vote: Vote) -> bool:
        """Return whether a vote, and its value if it has one, concern the successor of this member's state."""
        if vote.run != self.state.run or vote.slot != self.state.slot:
            return False
        if vote.value is None:
            return True
        return vote.value.run == self.state.run and vote.value.slot == self.state.slot + 1

    def advance(
        self,
        votes: Mapping[Tag, Vote],
        proposal: State | None,
        leaders: Sequence[Tag],
        has_weights: Callable[[State], bool],
        is_viable: Callable[[State], bool],
        now: float,
    ) -> list[Effect]:
        """Cast this member's next vote, if there is one.

        Args:
            proposal: The state that this member would propose.
            leaders: The voters that may start a ballot, in the order in which they try.
            has_weights: Whether this member has the model that a state names. Only then may it accept the state.
            is_viable: Whether a majority could still accept a state.
        """
        voters = split_tags(self.state.voters)
        can_save = not self._is_saving and now >= self._save_failed_at + _SAVE_RETRY_S
        if self._me not in voters or not can_save:
            return []
        current = self._current_votes(votes)
        if self._me not in current:
            current[self._me] = Vote(self.state.run, self.state.slot)  # a blank vote, with the ballot number 0
        own = current[self._me]
        ballot_number, _leader = own.promised
        if ballot_number > 0:  # after a restart, the stored vote has not been published yet
            self._post(VOTE_TOPIC, msgspec.msgpack.encode(own))
        promise, acceptance = next_vote(self._me, own, current.values(), len(voters), proposal, is_viable)
        vote = self._accept_if_possible(promise, acceptance, has_weights)
        if vote != own:
            return self._cast(vote, now)
        # The current ballot needs nothing from this member, which may start its own.
        self._schedule_ballot(current, proposal, leaders, now)
        if now < self.deadline:
            return []
        self.deadline = NEVER
        return self._cast(start_ballot(self._me, own, current.values()), now)

    def _cast(self, vote: Vote, now: float) -> list[Effect]:
        """Write a vote to disk, after which it is published."""
        self._is_saving = True
        return [Compute(partial(self._save, SavedVote(self.state, vote)), partial(self._on_saved, vote, now))]

    def _accept_if_possible(self, promise: Vote, acceptance: Vote, has_weights: Callable[[State], bool]) -> Vote:
        """Return `acceptance`, unless it accepts a new value whose weights this member lacks. Then only promise."""
        value = acceptance.value
        is_new = acceptance != promise
        if is_new and value is not None and not has_weights(value):
            self.awaiting_weights = value
            return promise
        self.awaiting_weights = None
        return acceptance

    def _schedule_ballot(
        self, votes: Mapping[Tag, Vote], proposal: State | None, leaders: Sequence[Tag], now: float
    ) -> None:
        """Set `deadline`, at which this member starts its own ballot unless a vote changes before then."""
        has_value_to_decide = proposal is not None or any(vote.value for vote in votes.values())
        wants_to_lead = self._me in leaders and has_value_to_decide
        promised = [vote.promised for vote in votes.values()]
        accepted = [vote.accepted for vote in votes.values()]
        progress = _Progress(wants_to_lead, self.state.slot, promised, accepted)
        if progress != self._progress:
            self._progress = progress
            self._progress_at = now
        if wants_to_lead:
            timeout_s = _ballot_timeout_s(votes[self._me].promised, leaders)
            own_turn_s = leaders.index(self._me) * _STAGGER_S  # so that candidates do not interrupt each other
            self.deadline = self._progress_at + timeout_s + own_turn_s

    def _on_saved(self, vote: Vote, started_at: float, is_saved: bool) -> None:
        """Publish a vote once it is on disk. If the write has failed, delay the next attempt."""
        self._is_saving = False
        if is_saved:
            self._vote = vote
            self._post(VOTE_TOPIC, msgspec.msgpack.encode(vote))
        else:
            self._save_failed_at = started_at


def _ballot_timeout_s(ballot: Ballot, present_leaders: Sequence[Tag]) -> float:
    """Return how long a ballot may make no progress. Later ballots get more time, and one without its leader none."""
    number, leader = ballot
    if leader not in present_leaders:
        return 0.0
    return min(number * _BALLOT_S, _MAX_BALLOT_S)
