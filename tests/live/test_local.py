"""Compares the peers of a `LocalNetwork` with plain PyTorch loops that average by hand."""

import copy
from functools import partial

import networkx as nx
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.vectors.layout import module_layout
from tests.support.hand_gossip import (
    COMPLETE,
    LR,
    NAMES,
    RING,
    ROUNDS,
    SIZES,
    STAR,
    STEPS,
    TEST,
    TRAIN,
    make_model,
    score,
    stack_weights,
    train_by_hand,
)


def train_network(**settings):
    """Train four peers whose models start from different weights, and return their results."""
    network = p2pfl.LocalNetwork(**{"steps": STEPS, "lr": LR, "common_model": False, **settings})
    for seat, name in enumerate(NAMES):
        network.add(name, make_model(seat), TRAIN[seat], TEST, device="cpu")
    return list(network.run(ROUNDS).values())


def final_weights(results):
    return stack_weights(result.model for result in results)


def test_ring_equals_gossip_by_hand_and_saves_the_scored_models(tmp_path):
    results = train_network(topology="ring", out=tmp_path)
    torch.testing.assert_close(final_weights(results), train_by_hand(RING.matmul))
    for result in results:
        saved = p2pfl.load_model(result.file, make_model(7))
        assert torch.equal(stack_weights([saved]), stack_weights([result.model]))
        assert (result.accuracy, result.loss) == pytest.approx(score(saved))
        assert (result.round, result.mixed, sorted(result.members)) == (ROUNDS, ROUNDS, list(NAMES))
        assert [(event.round, event.steps) for event in result.history] == [(0, STEPS), (1, STEPS), (2, STEPS)]
        round_bytes = 2 * module_layout(saved).framed_bytes  # for two neighbors
        assert sum(event.bytes_received for event in result.history) >= ROUNDS * round_bytes
        # The neighbors may download the last model after the round has ended.
        assert sum(event.bytes_sent for event in result.history) >= (ROUNDS - 1) * round_bytes


@pytest.mark.slow
def test_star_with_momentum_and_schedule_equals_gossip_by_hand():
    results = train_network(
        topology=nx.star_graph(3), optimizer="sgd:momentum=.5,weight_decay=.1", lr_schedule="steps:every=1,factor=.5"
    )
    optimizer = partial(torch.optim.SGD, momentum=0.5, weight_decay=0.1)
    expected = train_by_hand(STAR.matmul, optimizer, rates=(LR, LR / 2, LR / 4))
    torch.testing.assert_close(final_weights(results), expected)


def test_epochs_pass_over_all_rows_in_batches():
    results = train_network(topology="complete", steps=0, epochs=2, batch_size=4)
    assert [result.history[0].steps for result in results] == [2, 4, 6, 10]
    torch.testing.assert_close(final_weights(results), final_weights(results[:1] * 4))


def test_weighting_by_examples_equals_fedavg():
    results = train_network(topology="complete", weighting="examples", exact_average=True)
    torch.testing.assert_close(final_weights(results), train_by_hand((SIZES / SIZES.sum()).expand(4, 4).matmul))


def test_common_model_of_a_ring_is_the_mean_of_all_models(tmp_path):
    results = train_network(topology="ring", common_model=None, out=tmp_path)
    saved = stack_weights(p2pfl.load_model(result.file, make_model(7)) for result in results)
    torch.testing.assert_close(saved, COMPLETE @ train_by_hand(RING.matmul))
    assert torch.equal(saved, saved[0].expand(4, -1))
    assert torch.equal(saved, final_weights(results))
    assert all(result.common_model["agreed"] for result in results)


def test_secure_sums_equal_the_plain_mean():
    results = train_network(topology="complete", secure=True, share_init=True)
    torch.testing.assert_close(final_weights(results), train_by_hand(COMPLETE.matmul), rtol=0, atol=1e-4)


def test_robust_rule_replaces_the_mean():
    results = train_network(topology="complete", robust="median")
    expected = train_by_hand(lambda weights: weights.quantile(0.5, dim=0).expand(4, -1))
    torch.testing.assert_close(final_weights(results), expected)


def test_private_steps_have_the_requested_noise_and_report_its_epsilon():
    """The inputs are zero, so only noise moves the weights: by lr · noise · clip / batch size in each step."""
    from opacus.accountants import RDPAccountant

    network = p2pfl.LocalNetwork(noise=2.0, clip=3.0, lr=0.5, batch_size=10, steps=4, delta=1e-4, seed=1)
    model = nn.Linear(2000, 2, bias=False)
    for name in "ab":
        network.add(name, copy.deepcopy(model), (torch.zeros(40, 2000), torch.arange(40) % 2), device="cpu")
    result = network.run(2)["a"]
    expected_std = 0.5 * 2.0 * 3.0 / 10 * (8 / 2) ** 0.5  # eight steps, and the mean of two peers
    assert (result.model.weight - model.weight).std().item() == pytest.approx(expected_std, rel=0.08)  # 7 sigma
    accountant = RDPAccountant()
    accountant.history = [(2.0, 10 / 40, 8)]
    assert result.metrics["epsilon"] == pytest.approx(accountant.get_epsilon(1e-4), rel=0.01)
