"""Decides one value among a fixed set of voters with Paxos, which tolerates the crash of any minority.

Each voter publishes its whole vote to all. It stores the vote durably first, or does not vote after a restart. The vote
stands for all four messages of the algorithm: a new promise prepares a ballot or answers it, and a newly accepted value
proposes or accepts.

Source: Lamport, "Paxos made simple", 2001, sections 2 and 3.
"""

from collections import Counter
from collections.abc import Callable, Collection

from msgspec.structs import replace

from p2pfl.extensions.agreement.consensus.notices import Ballot, PaxosVote, Tag, is_majority


def decided_value[Value](votes: Collection[PaxosVote[Value]], voter_count: int) -> Value | None:
    """Return the value that a majority has accepted in one ballot, if there is one."""
    counts = Counter((vote.accepted, vote.value) for vote in votes if vote.value is not None)
    for (_ballot, value), count in counts.items():
        if is_majority(count, voter_count):
            return value
    return None


def start_ballot[Value](me: Tag, own: PaxosVote[Value], votes: Collection[PaxosVote[Value]]) -> PaxosVote[Value]:
    """Return the vote with which a voter starts a ballot of its own."""
    highest_number, _leader = max(vote.promised for vote in (own, *votes))
    return replace(own, promised=(highest_number + 1, me))


def next_vote[Value](
    me: Tag,
    own: PaxosVote[Value],
    votes: Collection[PaxosVote[Value]],
    voter_count: int,
    proposal: Value | None,
    is_viable: Callable[[Value], bool],
) -> tuple[PaxosVote[Value], PaxosVote[Value]]:
    """Return the two votes that a voter can cast next in the highest known ballot.

    The first only promises that ballot. The second also accepts its value, or equals the first if there is no new
    value to accept.

    Args:
        votes: The known votes, including `own`.
        proposal: The value to propose if the voter leads the ballot and is free to choose.
        is_viable: Whether a value can still be accepted. An earlier value that cannot is dropped if that is safe.
    """
    ballot = max(vote.promised for vote in votes)
    promise = replace(own, promised=ballot)
    value = _ballot_value(me, ballot, votes, voter_count, proposal, is_viable)
    if value is None or own.accepted == ballot:
        return promise, promise
    return promise, replace(promise, accepted=ballot, value=value)


def _ballot_value[Value](
    me: Tag,
    ballot: Ballot,
    votes: Collection[PaxosVote[Value]],
    voter_count: int,
    proposal: Value | None,
    is_viable: Callable[[Value], bool],
) -> Value | None:
    """Return the value of a ballot, or None if it has none yet. Its leader chooses one once a majority has promised."""
    already_accepted = next((vote.value for vote in votes if vote.accepted == ballot), None)
    if already_accepted is not None:
        return already_accepted
    _number, leader = ballot
    promises = [vote for vote in votes if vote.promised == ballot]
    if leader == me and is_majority(len(promises), voter_count):
        return _choose_value(promises, voter_count, proposal, is_viable)
    return None


def _choose_value[Value](
    promises: Collection[PaxosVote[Value]], voter_count: int, proposal: Value | None, is_viable: Callable[[Value], bool]
) -> Value | None:
    """Return the value that a leader proposes: the latest one that a promising voter has accepted, or else its own.

    An accepted value is also replaced if it is certainly undecided and no longer viable.
    """
    accepted = max(promises, key=lambda vote: vote.accepted).value
    if accepted is None:
        return proposal
    # A decided value stays with a majority in all later ballots. Any other value may safely be replaced.
    dissenters = sum(vote.value != accepted for vote in promises)
    possible_supporters = voter_count - dissenters  # includes the voters that have not promised
    may_be_decided = is_majority(possible_supporters, voter_count)
    return accepted if may_be_decided or is_viable(accepted) else proposal
