"""The models that a peer may offer as the result of a secure run."""

import torch

from p2pfl.protocol.rounds.model_history import ModelHistory, RoundModel, SumOrigin


def test_sum_without_own_update_is_not_offered_and_does_not_block_other_offers() -> None:
    history, senders = ModelHistory(), tuple(f"peer-{number}" for number in range(100))
    first, second = RoundModel(torch.zeros(1), 1), RoundModel(torch.ones(1), 2)
    history.record(first, senders, is_complete_sum=True)
    history.record(second, senders, is_complete_sum=True, includes_own=False)
    history.record_sum(SumOrigin(2, senders), is_complete=True)
    smoothed = RoundModel(torch.tensor([0.5]), 2, is_smoothed=True, unsmoothed=second.vector)
    assert history.of_complete_sums(second) is first
    assert history.of_complete_sums(smoothed) is first
    assert history.partial_sums == []


def test_contributors_of_a_secure_sum_are_known_after_many_rounds() -> None:
    history, senders = ModelHistory(), ("a", "b", "c")
    for round in range(1, 2000):
        history.record(RoundModel(torch.zeros(1), round), senders, is_complete_sum=True)
        history.record_sum(SumOrigin(round, senders), is_complete=True)
    assert history.contributors(1, "me") == ("me", *senders)
