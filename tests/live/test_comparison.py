"""Tests for comparing a live peer's model with the model that it trains alone."""

import pytest
import torch
from torch import nn

from p2pfl import LocalNetwork, Peer, build_model
from p2pfl.errors import UsageError


def samples(*labels: int) -> tuple[torch.Tensor, torch.Tensor]:
    targets = torch.tensor(labels).repeat(20)
    return torch.eye(4)[targets], targets


def run(model, rounds=3, **options):
    """Train two peers that each have two of four classes, and return the first peer's result."""
    network = LocalNetwork(lr=1.0, seed=1, **options)
    for name, labels in (("a", (0, 1)), ("b", (2, 3))):
        network.add(name, model(), samples(*labels), samples(0, 1, 2, 3))
    return network.run(rounds)["a"]


def linear() -> nn.Module:
    return build_model("logistic", (4,), 4, 0)


def test_baseline_of_custom_module_is_trained_on_request_and_leaves_the_model_unchanged():
    plain, compared = run(linear), run(linear, alone=True)
    assert plain.verdict is None
    assert all(map(torch.equal, plain.model.parameters(), compared.model.parameters(), strict=False))
    assert [scores["accuracy"] for scores in compared.verdict.scores.values()] == [1, 0.5, 0.25]
    assert compared.verdict.versus_alone.outcome == "better"


@pytest.mark.slow
def test_named_model_is_compared_with_trivial_baseline_by_default():
    assert list(run(lambda: "logistic").verdict.scores) == ["together", "trivial"]


@pytest.mark.slow
def test_peer_that_never_averaged_claims_no_comparison():
    network = LocalNetwork(alone=True)
    network.add("a", "logistic", samples(0, 1, 2, 3), samples(0, 1, 2, 3))
    verdict = network.run(1)["a"].verdict
    assert (list(verdict.scores), verdict.versus_alone) == (["alone", "trivial"], None)


@pytest.mark.exhaustive
def test_baseline_of_private_run_has_no_noise():
    scores = run(linear, alone=True, noise=30.0, batch_size=8).verdict.scores  # more noise would count as divergence
    assert scores["alone"]["accuracy"] == 0.5
    assert scores["alone"] == run(linear, alone=True, noise=1.0, batch_size=8).verdict.scores["alone"]


@pytest.mark.exhaustive
def test_saved_run_is_compared_later(tmp_path):
    during = run(lambda: "logistic", alone=True, out=tmp_path).verdict
    peer = LocalNetwork(out=tmp_path, resume=True).add("a", "logistic", samples(0, 1), samples(0, 1, 2, 3))
    comparison = peer.comparison()
    comparison.add_alone(lambda: False)
    assert comparison.verdict() == during


@pytest.mark.slow
def test_training_alone_keeps_to_the_peers_share_of_the_cores(monkeypatch):
    monkeypatch.setattr("p2pfl.live.run.threads_per_peer", lambda *_: 1)
    network, counts, available = LocalNetwork(), set(), torch.get_num_threads()
    peers = [network.add(name, "logistic", samples(0, 1), samples(0, 1), share_cores=True) for name in "ab"]
    network.run(2)
    torch.set_num_threads(4)
    try:
        peers[0].comparison().add_alone(lambda: False, lambda _: counts.add(torch.get_num_threads()))
        assert (counts, torch.get_num_threads()) == ({1}, 4)
    finally:
        torch.set_num_threads(available)


def test_baseline_of_custom_learner_is_rejected():
    with pytest.raises(UsageError, match="alone"):
        Peer("a", lambda recipe: None, alone=True)
