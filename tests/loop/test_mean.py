"""Tests `LoopPeer.mean` in real loops. `protocol/test_means.py` has the faults."""

import logging
import signal
import threading

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.log import open_release_log
from p2pfl.errors import BudgetError, NetworkError, UsageError
from p2pfl.events import Told
from p2pfl.extensions.loops.means import open_call
from p2pfl.limits import MAX_MEAN_NUMBERS
from p2pfl.loop.peer.mean_values import WeightedValue
from tests.support.loops import TIMEOUT_S, Loops, Site, results, start
from tests.support.messages import mentions, naming


def run_block(loops, number, body, **options):
    """Return the result of `body(peer, site)` inside a site's block."""
    site = Site(number, dtype=torch.float32)
    with p2pfl.gossip(site.model, site.optimizer, every=2, **loops.options(site.name, **options)) as peer:
        return body(peer, site)


def start_blocks(*bodies, **options):
    loops = Loops(**{"min_peers": len(bodies), "quorum_wait": 0, **options})
    return [start(run_block, loops, number, body) for number, body in enumerate(bodies)]


def mean_alone(value, weight=1):
    weighted = WeightedValue(value, weight)
    return weighted.mean_from(weighted.sums)


def test_all_sites_get_the_bits_of_the_pooled_mean_and_log_the_release():
    rows = np.random.default_rng(0).normal(50, 10, size=(60, 3))
    parts = {"site-0": rows[:40], "site-1": rows[40:53], "site-2": rows[53:]}

    def body(peer, site):
        own = parts[site.name]
        moments = peer.mean({"mean": own.mean(0), "square": torch.tensor(own).square().mean(0)}, weight=len(own))
        site.step()
        site.step()
        return moments["mean"].tolist(), moments["square"].tolist(), peer.mean(len(own))

    first, *others = results(*start_blocks(body, body, body))
    assert others == [first, first]
    np.testing.assert_allclose(first[:2], [rows.mean(0), np.square(rows).mean(0)], rtol=1e-14)
    assert first[2] == 20
    entries = [entry for entry in open_release_log().entries if "'square'" in entry.columns]
    assert sorted((entry.peer, len(entry.recipients), entry.summed) for entry in entries) == [(n, 2, 0) for n in parts]


def test_result_has_the_structure_and_dtypes_of_the_value():
    half = torch.tensor([[0.1, 2.0]], dtype=torch.bfloat16)
    value = {"z": half, "a": {1: np.float32(0.1), 0: np.arange(2)}, "n": 3, "flags": torch.tensor([True, False])}
    mean = mean_alone({**value, "loss": torch.ones((), requires_grad=True) / 3}, weight=torch.tensor(7))
    assert list(mean) == [*value, "loss"]
    torch.testing.assert_close(mean["z"], half, rtol=0, atol=0)
    torch.testing.assert_close(mean["flags"], torch.tensor([1.0, 0.0]))
    np.testing.assert_array_equal(mean["a"][0], np.array([0.0, 1.0]), strict=True)
    assert [(type(number), number) for number in (mean["a"][1], mean["n"])] == [
        (np.float32, np.float32(0.1)),
        (float, 3),
    ]
    assert mean["loss"] == torch.tensor(1 / 3)
    assert not mean["loss"].requires_grad


def test_order_of_the_keys_does_not_matter():
    first, second = WeightedValue({"a": 1, "b": 2}, 1), WeightedValue({"b": 2, "a": 1}, 1)
    assert (first.layout, first.sums.tolist()) == (second.layout, second.sums.tolist())


@pytest.mark.parametrize(
    ("value", "weight", "fact"),
    [
        ([1.0], 1, "list"),
        ({"name": "a"}, 1, "'name'"),
        (torch.ones(1, dtype=torch.complex64), 1, "torch.complex64"),
        ({}, 1, "7,500"),
        (np.zeros(MAX_MEAN_NUMBERS + 1), 1, "7,501"),
        (1.0, -1, "weight"),
        (1.0, float("nan"), "weight"),
        (1.0, torch.ones(2), "weight"),
        (1.0, 0, "weight 0"),
    ],
)
def test_invalid_argument_is_refused(value, weight, fact):
    with pytest.raises(UsageError, match=naming(fact)):
        mean_alone(value, weight)


@pytest.mark.slow
def test_mean_needs_an_open_run():
    site = Site(0)
    peer = p2pfl.gossip(site.model, **Loops().options(site.name, min_peers=1))
    with pytest.raises(UsageError, match=naming("not started")):
        peer.mean(1)
    with peer:
        assert peer.mean(3, weight=2) == 3
        peer.leave()
        with pytest.raises(NetworkError, match=naming("left")):
            peer.mean(1)
    with pytest.raises(UsageError, match=naming("inside the block")):
        peer.mean(1)


@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 2], ids=["finished", "averaging"])
def test_site_without_the_call_is_named(steps):
    def train(peer, site):
        for _ in range(steps):
            site.step()

    calling, other = start_blocks(lambda peer, site: peer.mean(1), train)
    with pytest.raises(UsageError, match=naming("site-1", "without")):
        results(calling)
    results(other)


@pytest.mark.slow
def test_other_shapes_are_an_error_at_both_sites():
    for future in start_blocks(lambda peer, _: peer.mean(np.ones(300)), lambda peer, _: peer.mean(np.ones(301))):
        with pytest.raises(UsageError, match=naming("float64[300]", "float64[301]")):
            results(future)


@pytest.mark.exhaustive
def test_site_that_raises_is_left_out_and_named(caplog):
    bodies = [lambda peer, _: peer.mean(1), lambda peer, _: peer.mean(2), lambda peer, _: 1 / 0]
    with caplog.at_level(logging.WARNING):
        assert results(*start_blocks(*bodies)[:2]) == [1.5, 1.5]
    assert sum(mentions(message, "mean", "leaves out site-2") for message in caplog.messages) == 2


@pytest.mark.exhaustive
def test_secure_sites_pool_the_moments_of_images_and_log_a_secure_sum():
    images = torch.rand(4, 5, 3, 32, 32, dtype=torch.float64, generator=torch.Generator().manual_seed(0))

    def body(peer, site):
        own = images[int(site.name[-1])]
        return torch.stack([*peer.mean({"mean": own.mean(0), "square": own.square().mean(0)}).values()])

    first, *others = results(*start_blocks(*[body] * 4, secure=True, topology="complete"))
    assert all(torch.equal(first, other) for other in others)
    torch.testing.assert_close(first, torch.stack([images.mean((0, 1)), images.square().mean((0, 1))]))
    assert [entry.summed for entry in open_release_log().entries if "'square'" in entry.columns] == [4] * 4


@pytest.mark.exhaustive
def test_value_that_the_gate_withholds_from_a_member_is_not_sent(monkeypatch):
    inside = threading.Barrier(2, lambda: monkeypatch.setattr(ReleaseGate, "withholds", lambda *_: True))

    def body(peer, site):
        inside.wait(TIMEOUT_S)
        return peer.mean(1)

    errors = [future.exception(TIMEOUT_S) for future in start_blocks(body, body)]
    assert all(errors)
    assert any(isinstance(error, BudgetError) for error in errors)


@pytest.mark.exhaustive
def test_long_wait_names_the_site_and_ends_with_ctrl_c(monkeypatch):
    monkeypatch.setattr(open_call, "_SILENT_WAIT_S", 0.5)
    loops = Loops(quorum_wait=0)
    has_ended = threading.Event()

    def interrupt(event):
        if isinstance(event, Told) and mentions(event.text, "site-1", "mean()"):
            signal.raise_signal(signal.SIGINT)

    other = start(run_block, loops, 1, lambda *_: has_ended.wait(TIMEOUT_S))
    with pytest.raises(KeyboardInterrupt):
        run_block(loops, 0, lambda peer, _: peer.mean(1), sinks=(interrupt, *loops.options("site-0")["sinks"]))
    has_ended.set()
    assert results(other) == [True]


@pytest.mark.slow
def test_mean_raises_at_once_if_another_site_waits_in_prepare():
    scaling, preparing = start_blocks(lambda peer, site: peer.mean(1), lambda peer, site: peer.prepare(range(2)))
    error = scaling.exception(TIMEOUT_S)
    assert isinstance(error, UsageError)
    assert mentions(str(error), "mean() before prepare()", "same order")
    results(preparing)


def validate(peer, site, skipped_epoch):
    for epoch in range(2):
        if (site.name, epoch) != ("site-1", skipped_epoch):
            assert peer.mean(100.0) == 100
        assert peer.mean(1.0) == 1


def validate_with_helper(peer, site, skipped_epoch):
    def check(value):
        assert peer.mean(value) == value

    for epoch in range(2):
        if (site.name, epoch) != ("site-1", skipped_epoch):
            check(100.0)
        check(1.0)


@pytest.mark.slow
@pytest.mark.parametrize(("script", "skipped_epoch"), [(validate, 0), (validate_with_helper, 1)])
def test_skipped_call_is_an_error_before_a_loss_is_averaged_with_an_accuracy(script, skipped_epoch):
    for future in start_blocks(*[lambda peer, site: script(peer, site, skipped_epoch)] * 2):
        with pytest.raises(UsageError, match="skipped a call"):
            results(future)


@pytest.mark.slow
def test_named_value_and_the_weight_0_may_come_from_another_line():
    def body(peer, site):
        means = []
        for epoch in range(3):
            if (site.name, epoch) == ("site-1", 0):
                means.append(peer.mean(0.0, weight=0))
            else:
                means.append(peer.mean(3.0))
        if site.name == "site-0":
            return means, peer.mean({"loss": 1.0})
        return means, peer.mean({"loss": 3.0})

    assert results(*start_blocks(body, body)) == [([3, 3, 3], {"loss": 2})] * 2
