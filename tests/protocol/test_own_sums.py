"""Tests that a peer refuses a secure result that it cannot compare with its own sum."""

from itertools import product

import pytest

from p2pfl.extensions.agreement.consensus.notices import Record, Status, join_tags, tag_of
from p2pfl.extensions.agreement.consensus.own_sums import digest_large_sum, may_reveal_one_model
from p2pfl.protocol.rounds.model_history import ModelHistory, SumOrigin

ME, *OTHERS = (f"{number:012}" for number in range(200))


def is_refused(contributors, senders, *, summed_rounds=(1,)):
    history = ModelHistory()
    for round in summed_rounds:
        history.record_sum(SumOrigin(round, tuple(senders)), is_complete=True)
    result = Record("run", 1, join_tags(map(tag_of, contributors)), b"")
    owner, *others = sorted(contributors, reverse=True)
    digest = digest_large_sum(SumOrigin(1, tuple(others)), owner)
    statuses = {ME: Status("run", "finished"), owner: Status("run", "finished", result, sum_digest=digest)}
    return may_reveal_one_model(result, ME, statuses, history.find_sum(1))


@pytest.mark.parametrize("size", [149, 150, 151, 152, 199])
def test_difference_of_one_model_is_refused_at_any_size(size):
    peers = set(OTHERS[:size])
    for missing, own in product((min(peers), max(peers)), (set(), {ME})):
        assert is_refused(peers | own, peers - {missing})
        assert is_refused((peers - {missing}) | own, peers)


@pytest.mark.parametrize("size", [148, 149, 150, 199])
def test_result_with_the_same_contributors_is_accepted_at_any_size(size):
    assert not is_refused([ME, *OTHERS[:size]], OTHERS[:size])


def test_large_result_is_accepted_if_its_list_proves_a_difference_of_two_models():
    assert not is_refused(OTHERS[2:], OTHERS)


@pytest.mark.parametrize("rounds", [1024, 1025, 1100])
def test_result_is_compared_after_any_number_of_rounds(rounds):
    assert is_refused(OTHERS[:4], OTHERS[:3], summed_rounds=range(1, rounds + 1))
    assert not is_refused(OTHERS[:3], OTHERS[:3], summed_rounds=range(1, rounds + 1))


def test_result_from_before_the_first_sum_is_accepted():
    assert not is_refused(OTHERS[:4], OTHERS[:3], summed_rounds=range(2, 1000))
