"""Tests what the end of a run downloads and keeps, on the virtual network."""

import weakref

import numpy as np
import pytest
import torch

from p2pfl.extensions.agreement.stages import closing
from p2pfl.extensions.agreement.stages.transfers import Transfers
from p2pfl.protocol.extension.hooks import EXTENSION_TOKEN
from p2pfl.protocol.participant import Fetched
from tests.support.invariants import outcome
from tests.support.messages import mentions
from tests.support.scenarios import violation
from tests.support.virtual import network


@pytest.fixture
def large_models(monkeypatch):
    monkeypatch.setattr(closing, "_LARGE_MODEL_BYTES", 0)


def run_and_count_downloads(net, weights=None):
    """Check that all peers end with the mean, and return the number of models that they download for it."""
    tokens = []

    def record(owner, receiver, offer, vector):
        tokens.append(offer.token)
        return vector

    net.download_filters.append(record)
    net.run()
    mean = torch.tensor(np.average([node.core.model.tolist() for node in net.nodes], 0, weights)).float()
    for node in net.nodes:
        assert outcome(node)["same_at"] == len(net.nodes)
        torch.testing.assert_close(node.core.final_model.vector, mean)
    return sum(token.startswith(EXTENSION_TOKEN) for token in tokens)


def test_equal_models_are_not_downloaded():
    assert run_and_count_downloads(network(2, common_model=True)) == 0


@pytest.mark.exhaustive
def test_groups_compute_the_same_bits_and_download_no_result():
    assert run_and_count_downloads(network(12, common_model=True)) == 12 * (2 + 3)


@pytest.mark.slow
def test_pairs_need_two_downloads_for_four_members(large_models):
    assert run_and_count_downloads(network(4, common_model=True)) == 4 * 2


def ring_with_examples(counts):
    net = network(len(counts), common_model=True, rounds=2)
    for node, count in zip(net.nodes, counts, strict=True):
        node.examples = count
    return net


@pytest.mark.sampled(1)
@pytest.mark.parametrize("in_pairs", [False, True])
@pytest.mark.parametrize("peers", [5, 4, 7])
def test_members_count_by_their_samples(peers, in_pairs, request):
    if in_pairs:
        request.getfixturevalue("large_models")
    counts = [900, 50, 1, 7000, 50, 333, 20][:peers]
    run_and_count_downloads(ring_with_examples(counts), counts)


@pytest.mark.exhaustive
def test_weighted_groups_download_no_result():
    counts = [3**index for index in range(12)]
    assert run_and_count_downloads(ring_with_examples(counts), counts) == 12 * (2 + 3)


@pytest.mark.exhaustive
def test_members_count_alike_if_one_sends_no_number_of_samples():
    assert run_and_count_downloads(ring_with_examples([900, 50, 0, 50])) == 4 * 3


@pytest.mark.exhaustive
def test_all_use_groups_if_one_member_does_not_ask_for_pairs(large_models):
    net = network(4, common_model=True)
    net.run_to_round(2)
    net[2].agreement.ending._prefers_pairs = False
    assert run_and_count_downloads(net) == 4 * 3


@pytest.mark.exhaustive
@pytest.mark.parametrize("peers", [5, 8, 11])
def test_member_holds_two_downloaded_models_at_most(peers, large_models, monkeypatch):
    downloads, held = {}, []
    on_transfer = Transfers.on_transfer

    def count(transfers, peer, step):
        if isinstance(step, Fetched):
            downloads.setdefault(transfers, []).append(weakref.ref(step.vector))
            held.append(sum(vector() is not None for vector in downloads[transfers]))
        on_transfer(transfers, peer, step)

    monkeypatch.setattr(Transfers, "on_transfer", count)
    run_and_count_downloads(network(peers, lambda rng: rng.uniform(0.001, 0.1), common_model=True))
    assert max(held) == 2


@pytest.mark.exhaustive
def test_member_waits_for_a_neighbor_with_slow_earlier_rounds(large_models):
    net = network(5, common_model=True)
    fetch = net._fetch

    def fetch_slowly(node, peer, offer):
        delay_s = 40 if offer.token.startswith(EXTENSION_TOKEN) else 0
        net.at(net.now + delay_s, lambda: fetch(node, peer, offer))

    net._fetch = fetch_slowly
    run_and_count_downloads(net)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [*range(10), 1582])
def test_random_faults_with_closing_rounds_in_pairs(seed, large_models):
    assert not violation(seed)


@pytest.mark.exhaustive
def test_rounding_errors_are_not_reported_as_different_models():
    net = network(7, topology="complete")
    net.run()
    models = torch.stack([node.core.model for node in net.nodes])
    assert 0 < (models - models[0]).abs().max() < 1e-5
    assert all(mentions(outcome(node)["text"], "rounding") for node in net.nodes)
