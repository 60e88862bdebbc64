"""Tests that the common model contains the sites whose loops end early, and names those that it lacks.

Each site minimizes the squared distance to its own target, so the best common model is the mean of the targets.
"""

import threading

import pytest
import torch

import p2pfl
from p2pfl.live.driver import computation
from p2pfl.loop.drift import DriftMeter
from p2pfl.loop.learner import LoopLearner
from p2pfl.loop.pace import Pace
from p2pfl.protocol.loop_roster import LoopNotice, LoopRoster
from p2pfl.protocol.rounds.synchronous.waiting import WaitPolicy
from p2pfl.vectors import borrowed
from p2pfl.vectors.layout import ModelLayout
from tests.support.loops import TIMEOUT_S, Loops, have_same_weights, results, start, train_together
from tests.support.messages import line_mentions
from tests.support.target_sites import LR, TargetSite, assert_balanced, distinct_sites

pytestmark = pytest.mark.exhaustive


@pytest.mark.system
@pytest.mark.sampled(1)
@pytest.mark.parametrize("steps", [(41, 80, 80), (40, 80, 80), (76, 80, 80), (41, 62, 81), (40, 80)], ids=str)
def test_result_has_equal_parts_of_all_sites(steps):
    sites = distinct_sites(len(steps))
    peers = train_together(sites, steps, every=5)
    assert_balanced(sites)
    assert all(peer.result.common_model["missing"] == [] for peer in peers)
    assert {peer.result.round for peer in peers} == {-(-max(steps) // 5)}


@pytest.mark.system
def test_much_shorter_loop_does_not_hold_the_run_back_and_all_sites_are_told(caplog):
    sites = [TargetSite(0, torch.tensor([1.0, 1.0])), TargetSite(1, torch.tensor([1.0, -1.0]))]
    train_together(sites, (4, 80))
    assert have_same_weights(sites)
    assert sites[0].weights[0].item() == pytest.approx(1, abs=0.01)  # on which both sites agree
    for site in sites:
        assert line_mentions(caplog.text, f"p2pfl {site.name}", "of site-0", "prepare")


def test_rounds_with_constant_weights_do_not_outvote_a_much_longer_loop():
    peers = train_together(distinct_sites(2), (8, 20))  # the first loop ends after 4 of 10 rounds
    assert [peer.result.common_model["round"] for peer in peers] == [10, 10]


def test_borrowed_weights_give_the_same_bits_as_copies(monkeypatch):
    copying = distinct_sites(2)
    train_together(copying, (21, 40), every=5)
    monkeypatch.setattr(computation, "_MIN_BORROWED_BYTES", 0)
    monkeypatch.setattr(borrowed, "_MAX_COPIED_ELEMENTS", 1)
    borrowing = distinct_sites(2)
    train_together(borrowing, (21, 40), every=5, run_name="borrowing")
    assert have_same_weights(copying + borrowing)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"overlap": True},
        {"compressor": "quantize"},
        {"algorithm": "outer-momentum"},
        {"algorithm": "exact-diffusion"},
    ],
    ids=str,
)
def test_neighbors_on_a_ring_stay_in_the_result(options):
    sites = distinct_sites(4)
    train_together(sites, (80, 80, 80, 240), every=5, topology="ring", **options)
    assert_balanced(sites, tolerance=0.05)


def test_secure_run_ends_with_the_last_sum_of_all_and_sums_no_constant_weights(caplog):
    sites = distinct_sites(5)
    peers = train_together(sites, (40, 80, 80, 80, 80), every=5, secure=True, topology="complete")
    assert_balanced(sites)
    assert [round.steps for round in peers[0].result.history] == [5] * 8
    assert line_mentions(caplog.text, "site-1", "lacks", "8 rounds")


def test_barely_trained_secure_sum_does_not_replace_a_long_training(caplog):
    sites = [TargetSite(number, torch.ones(1)) for number in range(4)]
    peers = train_together(sites, (10, 10, 10, 40), every=5, secure=True, topology="complete")
    assert [site.weights.item() for site in sites] == pytest.approx(
        [1 - (1 - LR) ** n for n in (10, 10, 10, 40)], abs=1e-3
    )
    assert [peer.result.common_model["agreed"] for peer in peers] == [True, True, True, False]
    assert torch.equal(peers[3].shared_state_dict()["weight"][0], sites[0].weights)
    assert line_mentions(caplog.text, "site-3", "own weights", "round 2 of 8")


def test_skipped_round_does_not_count_as_lost_training(caplog, monkeypatch):
    next_round = WaitPolicy.next_round
    monkeypatch.setattr(
        WaitPolicy,
        "next_round",
        lambda self, current: max(next_round(self, current), 12 if current.number == 10 else 0),
    )
    train_together(distinct_sites(5), (40, 80, 80, 80, 80), every=5, secure=True, topology="complete")
    assert line_mentions(caplog.text, "site-1", "lacks", "8 rounds")


def test_site_with_the_same_data_does_not_hold_the_others_back(capsys):
    sites = [TargetSite(number, torch.ones(1)) for number in range(3)]
    peers = train_together(sites, (4, 20, 20), progress=None)
    assert sites[0].weights.item() == pytest.approx(1 - (1 - LR) ** 20)
    assert [peer.result.common_model["finished_early"] for peer in peers] == [["site-0"]] * 3
    assert line_mentions(capsys.readouterr().err, "site-2", "lack the data of site-0")


@pytest.mark.system
def test_failed_site_is_named_to_all_and_rolls_nothing_back(caplog):
    loops = Loops(min_peers=3)
    sites = distinct_sites(3)
    failing = start(loops.train, sites[0], 40, after_step=lambda peer, step: 1 / (step - 20))
    peers = results(start(loops.train, sites[1], 24), start(loops.train, sites[2], 40))
    assert isinstance(failing.exception(TIMEOUT_S), ZeroDivisionError)
    for peer in peers:
        assert (peer.result.common_model["round"], peer.result.common_model["missing"]) == (20, ["site-0"])
        assert line_mentions(caplog.text, peer.result.name, "lack the data of site-0")


@pytest.mark.parametrize("is_paced", [True, False])
def test_schedule_that_ends_early_is_paced_or_reported(is_paced, caplog):
    loops = Loops()
    sites = distinct_sites(2)

    def loop(site, steps):
        schedule = torch.optim.lr_scheduler.LinearLR(site.optimizer, 1.0, 0.0, steps)
        peer = p2pfl.gossip(site.model, site.optimizer, every=10, **loops.options(site.name))
        peer.pace.remaining = steps if is_paced else 0
        with peer:
            for _ in range(steps):
                site.step()
                schedule.step()

    results(start(loop, sites[0], 140), start(loop, sites[1], 200))
    assert bool(line_mentions(caplog.text, "site-0", "prepare")) != is_paced
    if is_paced:
        assert_balanced(sites, tolerance=0.08)


@pytest.mark.fast
@pytest.mark.parametrize(("is_distinct", "expected"), [(True, [6, 6, 6, 6, 6]), (False, [10, 10, 10])])
def test_pace_spreads_the_steps_over_the_rounds_of_the_longest_loop(is_distinct, expected):
    pace = Pace(10, LoopRoster(LoopNotice()))
    pace.remaining = 30
    rounds = []
    while sum(rounds) < 30:
        pace.start_round(len(rounds), [LoopNotice(planned=5.0)], is_distinct=is_distinct)
        pace.steps = pace.due
        rounds.append(pace.due)
    assert rounds == expected


@pytest.mark.fast
@pytest.mark.parametrize("pull", [0.0, 0.3])
def test_noise_alone_does_not_make_a_site_distinct(pull):
    draws = torch.Generator().manual_seed(0)
    meter = DriftMeter(ModelLayout((("weight", (2000,)),)))
    model = torch.zeros(2000)
    for _ in range(50):
        trained = model + torch.randn(3, 2000, generator=draws) + torch.tensor([[pull], [-pull], [0]])
        meter.record_training(model, trained[0])
        model = trained.mean(0)
        meter.record_average(model)
    assert meter.is_distinct == (pull > 0)


def test_ctrl_c_during_the_final_wait_ends_the_block_normally(monkeypatch, caplog):
    has_paused, may_continue = threading.Event(), threading.Event()

    def pause_after_two_rounds(peer, step):
        if step == 4:
            has_paused.set()
            assert may_continue.wait(TIMEOUT_S)

    def interrupt(*_):
        assert has_paused.wait(TIMEOUT_S)  # Ctrl-C does not wait for the other site's download of the second round
        raise KeyboardInterrupt

    loops = Loops(quorum_wait=0)
    sites = distinct_sites(2)
    slow = start(loops.train, sites[1], 8, after_step=pause_after_two_rounds)
    with monkeypatch.context() as patch:
        patch.setattr(LoopLearner, "wait_for_news", interrupt)
        [interrupted] = results(start(loops.train, sites[0], 5))
    may_continue.set()
    [survivor] = results(slow)
    assert line_mentions(caplog.text, "site-0", "own weights", "Ctrl-C")
    shared = (1 - (1 - LR) ** 4) / 2
    for peer in (interrupted, survivor):
        assert peer.shared_state_dict()["weight"][0].tolist() == pytest.approx([shared, shared])
    assert sites[0].weights[1].item() == pytest.approx(shared * (1 - LR))
    assert sites[1].weights[0].item() == pytest.approx(shared * (1 - LR) ** 4)
