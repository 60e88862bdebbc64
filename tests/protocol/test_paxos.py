"""Tests that Paxos decides at most one value, whatever votes each voter has seen."""

import random
from itertools import chain

import pytest

from p2pfl.extensions.agreement.consensus import paxos
from p2pfl.extensions.agreement.consensus.notices import State, Vote


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3, 4, 5])
def test_no_order_of_votes_decides_two_values(count):
    decisions = 0
    for seed in range(60):
        rng, tags = random.Random(seed), "abcde"[:count]
        cast = {tag: [Vote("run", 0)] for tag in tags}  # every vote that a voter has published
        for step in range(300):
            me = rng.choice(tags)
            own = cast[me][-1]
            seen = [own, *(rng.choice(cast[tag][-3:]) for tag in tags if tag != me and rng.random() < 0.7)]
            wanted = State("run", "", step, me, 1)
            vote = rng.choice(paxos.next_vote(me, own, seen, count, wanted, lambda _, rng=rng: rng.random() < 0.3))
            vote = paxos.start_ballot(me, own, seen) if rng.random() < 0.15 / count else vote
            cast[me] += [vote] * (vote != own)
        accepted = [{(vote.accepted, vote.value) for vote in votes if vote.value} for votes in cast.values()]
        chosen = {pair[1] for pair in chain(*accepted) if 2 * sum(pair in each for each in accepted) > count}
        assert len(chosen) <= 1, seed
        assert {paxos.decided_value([votes[-1] for votes in cast.values()], count)} <= {None, *chosen}
        decisions += len(chosen)
    assert decisions > 40
