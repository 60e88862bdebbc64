"""Tests whose weights start a loop's run, and that no other experiment joins it unnoticed."""

import threading

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import NetworkError
from tests.support.loops import TIMEOUT_S, Loops, Site, results, start, train_together
from tests.support.messages import line_mentions

pytestmark = pytest.mark.exhaustive


def first_weights(loops, site, **options):
    with p2pfl.gossip(site.model, site.optimizer, **loops.options(site.name, **options)):
        return site.weights


@pytest.mark.system
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("offers", "owner"), [((False, False), 0), ((False, True), 1), ((True, True), 0)], ids=str)
def test_run_starts_from_the_offered_weights_and_the_other_site_is_told(offers, owner, capsys, caplog):
    loops = Loops(progress=None)
    sites = [Site(number, nn.Sequential(nn.Linear(4, 3).requires_grad_(False), nn.Linear(3, 2))) for number in range(2)]
    expected = sites[owner].weights
    futures = [start(first_weights, loops, site, share_init=offer) for site, offer in zip(sites, offers, strict=True)]
    assert all(torch.equal(weights, expected) for weights in results(*futures))
    text = caplog.text if all(offers) else capsys.readouterr().err
    assert line_mentions(text, f"p2pfl site-{1 - owner}", f"replaced by those of site-{owner}", "share_init")


def train_until(loops, site, is_training, may_end):
    with p2pfl.gossip(site.model, site.optimizer, every=1, **loops.options(site.name)):
        is_training.set()
        while not may_end.wait(0.02):
            site.step()


@pytest.mark.parametrize("run_name", ["", "trial"])
def test_both_sides_of_a_late_join_are_warned_unless_the_run_has_a_name(run_name, caplog):
    loops = Loops(run_name=run_name)
    is_training, has_joined = threading.Event(), threading.Event()
    futures = [start(train_until, loops, Site(number), is_training, has_joined) for number in range(2)]
    assert is_training.wait(TIMEOUT_S)
    results(start(loops.train, Site(2), 4, after_step=lambda *_: has_joined.set()), *futures)
    for number in range(3):
        assert bool(line_mentions(caplog.text, f"p2pfl site-{number}:", "run_name")) == (not run_name)


def test_next_block_does_not_join_the_run_of_the_previous_one():
    loops = Loops(quorum_wait=0)
    may_end = threading.Event()
    slow = start(train_until, loops, Site(1), threading.Event(), may_end)
    try:
        loops.train(Site(0), 2, result_wait_s=0)
        with pytest.raises(NetworkError, match="previous block"):
            loops.train(Site(0), 2, wait_s=2, result_wait_s=0)
    finally:
        may_end.set()
    results(slow)


def test_only_loops_in_different_blocks_are_warned(caplog):
    for _ in range(2):
        train_together([Site(0), Site(1)], 4)
    assert "run_name" not in caplog.text
    train_together([Site(0), Site(2)], 4)
    for name in ("site-0", "site-2"):
        assert line_mentions(caplog.text, f"p2pfl {name}:", "block 3", "block 1", "run_name")
