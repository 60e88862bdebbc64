"""Loops whose peers read the trained weights from the module, instead of from a copy."""

import asyncio
import threading
from contextlib import suppress

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.live.driver import driver
from p2pfl.live.driver.model_transfer import ModelTransfer
from p2pfl.loop.learner import LoopLearner
from p2pfl.network.buffers import BufferPool
from p2pfl.vectors.borrowed import Loan
from tests.support.loops import TIMEOUT_S, Loops, results, start

pytestmark = pytest.mark.exhaustive
LAYER_SIZE = 1_100_001  # two layers are enough for borrowing and for slices


def large_model():
    return nn.ParameterList(torch.full((LAYER_SIZE,), 10.0) for _ in range(2))


def fill(model, value):
    for parameter in model:
        parameter.data.fill_(value)


def holds(tensors, value):
    return all(bool((tensor == value).all()) for tensor in tensors)


@pytest.mark.parametrize("count", [2, 4])
def test_complete_graph_needs_two_buffers(count, monkeypatch):
    pools = []
    lengths = []
    empty = Loan._empty

    def create_pool():
        pool = BufferPool()
        pools.append(pool)
        return pool

    def record_length(self, length):
        lengths.append(length)
        return empty(self, length)

    monkeypatch.setattr(driver, "BufferPool", create_pool)
    monkeypatch.setattr(Loan, "_empty", record_length)
    loops = Loops(min_peers=count, topology="complete")

    def train(number):
        model = large_model()
        with p2pfl.gossip(model, **loops.options(f"site-{number}")) as peer:
            for value in (20, 30, 40):
                fill(model, value + number)
                peer.average()
                assert holds(model, value + (count - 1) / 2)

    results(*(start(train, number) for number in range(count)))
    assert [pool.allocated for pool in pools] == [2] * count
    assert max(lengths) < LAYER_SIZE / 4


def test_late_download_has_the_weights_of_its_round(monkeypatch):
    has_moved_on = threading.Event()
    first_download = threading.Lock()
    fetch = ModelTransfer.fetch

    async def delay_first(self, effect):
        if effect.offer.kind == "share" and first_download.acquire(blocking=False):
            await asyncio.to_thread(has_moved_on.wait, TIMEOUT_S)
        await fetch(self, effect)

    monkeypatch.setattr(ModelTransfer, "fetch", delay_first)
    loops = Loops(min_peers=2)

    def train(value):
        model = large_model()
        with p2pfl.gossip(model, **loops.options(f"site-{value}")) as peer:
            fill(model, value)
            peer.average()
            assert holds(model, 21)
            fill(model, 30)
            has_moved_on.set()

    results(start(train, 20), start(train, 22))


def test_ctrl_c_in_mid_round_keeps_the_module_the_share_and_the_last_average(monkeypatch):
    learners = []
    served = []
    serve, lend = ModelTransfer.serve, LoopLearner.lend_parameters

    def interrupt():
        raise KeyboardInterrupt

    def record_learner(self):
        learners.append(self)
        return lend(self)

    def interrupt_once_served(self, effect):
        serve(self, effect)
        if effect.targets and not served:
            served.append(effect.vector)
            learners[0]._requests.put(interrupt)

    monkeypatch.setattr(LoopLearner, "lend_parameters", record_learner)
    monkeypatch.setattr(ModelTransfer, "serve", interrupt_once_served)
    loops = Loops(min_peers=2)
    joined = threading.Barrier(2, timeout=TIMEOUT_S)

    def train():
        model = large_model()
        with suppress(KeyboardInterrupt), p2pfl.gossip(model, **loops.options("stopped")) as peer:
            joined.wait()
            fill(model, 20)
            peer.average()
        assert holds(model, 20)
        fill(model, 30)
        assert holds([served[0]], 20)
        assert holds(peer.shared_state_dict().values(), 10)

    stopped = start(train)
    with p2pfl.gossip(large_model(), **loops.options("idle")) as idle:
        joined.wait()
        results(stopped)
        idle.leave()
