"""Casts a site's votes on the totals of one call, and learns the decision. See `agreement.consensus.paxos`."""

from msgspec.structs import replace

from p2pfl.extensions.agreement.consensus.notices import PaxosVote
from p2pfl.extensions.agreement.consensus.paxos import decided_value, next_vote, start_ballot
from p2pfl.extensions.agreement.consensus.timing import NEVER, WaitTimer
from p2pfl.extensions.loops.means.board import MeanBoard, MeanCall, MeanTotals, MeanVote

_STAGGER_S = 1.0  # time that each candidate for leader leaves to those before it
_BALLOT_S = 2.0  # time without progress after which the first ballot is given up; later ones get multiples of it


class MeanVoter:
    """One site's part in the decision on a call.

    Attributes:
        deadline: The time at which this site starts a ballot, unless another one makes progress.
    """

    def __init__(self, board: MeanBoard, call: MeanCall, voter_count: int, totals_bytes: int) -> None:
        self._board = board
        self._call = call
        self._voter_count = voter_count
        self._totals_bytes = totals_bytes
        self._own: PaxosVote[MeanTotals] = PaxosVote(call.run, call.number)
        self._idle = WaitTimer()
        self.deadline = NEVER

    def learn(self) -> MeanTotals | None:
        """Return the decision if there is one, and publish it for the sites that lag behind."""
        notices = self._notices()
        reported = next((notice.vote.value for notice in notices if notice.is_decided and notice.vote.value), None)
        totals = reported or decided_value([notice.vote for notice in notices], self._voter_count)
        if totals is not None:
            self._board.post(MeanVote(replace(self._own, value=totals), is_decided=True))
        return totals

    def is_outdated(self) -> bool:
        """Return whether a site votes on a later call, and so no longer publishes this call's decision."""
        votes = [site.vote.vote for site in self._board.sites.values() if site.vote is not None]
        return any(vote.run == self._call.run and vote.slot > self._call.number for vote in votes)

    def vote(self, proposal: MeanTotals | None, turn: int, now: float) -> None:
        """Cast the next vote, if there is one. `turn` is the number of sites that try to lead before this one."""
        self._idle.run_while(proposal is not None, now)
        vote = self._respond(self._own, proposal)
        if vote == self._own and now >= self._ballot_time(turn):
            vote = self._respond(start_ballot(self._board.me, vote, self._other_votes()), proposal)
        if vote != self._own:
            self._own = vote
            self._board.post(MeanVote(vote))
            self._idle.restart(now)
        self.deadline = NEVER if proposal is None else self._ballot_time(turn)

    def _ballot_time(self, turn: int) -> float:
        ballot_number, _leader = self._own.promised
        return self._idle.deadline(ballot_number * _BALLOT_S + turn * _STAGGER_S)

    def _respond(self, own: PaxosVote[MeanTotals], proposal: MeanTotals | None) -> PaxosVote[MeanTotals]:
        votes = [own, *self._other_votes()]
        _promise, acceptance = next_vote(self._board.me, own, votes, self._voter_count, proposal, lambda _: True)
        return acceptance

    def _other_votes(self) -> list[PaxosVote[MeanTotals]]:
        return [notice.vote for notice in self._notices() if notice is not self._board.own.vote]

    def _notices(self) -> list[MeanVote]:
        return [site.vote for site in self._board.sites.values() if site.vote and self._is_valid(site.vote.vote)]

    def _is_valid(self, vote: PaxosVote[MeanTotals]) -> bool:
        if vote.run != self._call.run or vote.slot != self._call.number:
            return False
        return vote.value is None or vote.value.call != self._call or len(vote.value.numbers) == self._totals_bytes
