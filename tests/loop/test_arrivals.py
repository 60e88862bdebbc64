"""Tests whose weights start a loop's run, and that no other experiment joins it unnoticed."""

import sys
import threading

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import NetworkError
from p2pfl.protocol.membership.run_separation import belong_together
from p2pfl.protocol.messages.starting import Experiment, RunStanding
from tests.support.loops import TIMEOUT_S, Loops, Site, have_same_weights, results, start, train_together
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


@pytest.mark.fast
@pytest.mark.parametrize(
    ("script", "optimizer", "may_start", "may_join"),
    [
        ("digits", "SGD", True, True),
        ("digits", "", True, True),
        ("digits", "Adam", True, False),
        ("survey", "SGD", True, False),
        ("survey", "Adam", False, False),
    ],
)
def test_unnamed_loops_are_told_apart_by_script_and_optimizer(script, optimizer, may_start, may_join):
    waiting = RunStanding("waiting", experiments=(Experiment(script, optimizer),))
    digits = Experiment("digits", "SGD")
    assert belong_together(waiting, RunStanding("waiting", experiments=(digits,))) == may_start
    assert belong_together(waiting, RunStanding("training", "id", recipe="r", experiments=(digits,))) == may_join


def start_script(monkeypatch, script, loops, site, may_end, **options):
    """Start a loop under a script's name. Return its future, and the event that says that it trains."""
    monkeypatch.setattr(sys, "argv", [script])
    peer = p2pfl.gossip(site.model, site.optimizer, every=1, **loops.options(site.name, **options))
    is_training = threading.Event()

    def train():
        with peer:
            is_training.set()
            while not may_end.wait(0.02):
                site.step()
        return peer.result.common_model["contributors"]

    return start(train), is_training


def test_later_script_trains_in_a_run_of_its_own_but_a_member_script_joins(monkeypatch):
    loops, may_end = Loops(), threading.Event()
    sites = [Site(number) for number in range(5)]
    futures = []
    for scripts in (["a.py", "b.py"], ["survey.py", "survey.py"], ["b.py"]):
        waiting = sites[len(futures) :]
        started = [start_script(monkeypatch, name, loops, waiting.pop(0), may_end) for name in scripts]
        assert all(is_training.wait(TIMEOUT_S) for _, is_training in started)
        futures += [future for future, _ in started]
    may_end.set()
    contributors = results(*futures)
    assert set(contributors[2]) <= {"site-2", "site-3"}
    assert have_same_weights([sites[0], sites[1], sites[4]])
    assert have_same_weights(sites[2:4])
    assert not have_same_weights(sites)


def test_loop_that_finds_only_another_experiment_names_the_remedy(monkeypatch):
    loops, may_end = Loops(), threading.Event()
    sites = [Site(number) for number in range(3)]
    sites[1].optimizer = torch.optim.Adam(sites[1].model.parameters())
    first, _ = start_script(monkeypatch, "digits.py", loops, sites[0], may_end)
    other, _ = start_script(monkeypatch, "survey.py", loops, sites[1], may_end, wait_s=4)
    with pytest.raises(NetworkError, match=r"another script or optimizer.*run_name"):
        results(other)
    may_end.set()
    results(first, start_script(monkeypatch, "digits.py", loops, sites[2], may_end)[0])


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
