"""Tests that a small run with a common model waits for the members that make progress, and only for those."""

import pytest

from p2pfl.events import RoundFinished, Told, Warned
from p2pfl.extensions.pacing.protocol import WORK_REPORT, HangDetector
from p2pfl.protocol.messages import Extension
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.protocol_rules import build_protocol_rules
from p2pfl.telemetry.peer_warnings import WarningLog
from tests.support.messages import mentions
from tests.support.virtual import network

pytestmark = pytest.mark.slow
DELAYS = {"machine": ("train_s", lambda round: 10.0), "uplink": ("upload_s", 10.0)}


def common_run(peers=3, **settings):
    return network(peers, **{"common_model": True, "topology": "complete", "rounds": 4, **settings})


def final_values(node):
    return node.core.final_model.vector.tolist()


def steps_of(node):
    return [event.steps for event in node.find_events(RoundFinished)]


def waits_of(node):
    return [event.wait_s for event in node.find_events(RoundFinished)]


@pytest.mark.parametrize("delay", DELAYS)
def test_slow_member_has_its_full_share_and_is_named_once(delay, caplog):
    net = common_run()
    setattr(net[2], *DELAYS[delay])
    net.run()
    for node in net.nodes:  # each round covers 30 % of the distance to the mean target
        assert final_values(node) == pytest.approx([(1 - 0.7**4) * mean for mean in (2, 1 / 3, 1)])
        assert not node.find_events(Warned)
        log = WarningLog(node.name)
        for _, event in node.events:
            log(event)
    assert [message[:2] for message in caplog.messages] == ["n0", "n1"]
    assert all(mentions(message, "waiting", "n2") for message in caplog.messages)


@pytest.mark.exhaustive
@pytest.mark.parametrize("delay", DELAYS)
@pytest.mark.parametrize(
    "settings",
    [
        {"peers": 2},
        {"peers": 7, "topology": "ring", "stop_after": 2, "rounds": 9},
        {"peers": 5, "topology": "star"},
        {"peers": 6, "topology": "one-way-ring", "rounds": 7},
        {"peers": 4, "secure": True},
        {"peers": 4, "secure": True, "recover": True},
        {"peers": 4, "slices": True},
        {"overlap": True},
        {"hides_size": True},
        {"compressor": "rounding"},
    ],
    ids=str,
)
def test_result_equals_that_of_equal_members(settings, delay):
    equal, unequal = common_run(**settings), common_run(**settings)
    setattr(unequal[1], *DELAYS[delay])
    for net in (equal, unequal):
        for node in net.nodes:
            node.validation_loss = lambda round: abs(round - 1)
        net[1].validation_loss = lambda round: 20 * abs(round - 3)  # the slow member decides the best round
        net.run()
    assert [*map(final_values, unequal.nodes)] == [*map(final_values, equal.nodes)]
    assert not any(node.find_events(Told) for node in equal.nodes)


@pytest.mark.exhaustive
def test_finished_majority_waits_for_a_long_last_round():
    equal, unequal = (common_run(5, topology="one-way-ring", rounds=2) for _ in range(2))
    unequal[1].train_s = lambda round: 100.0 if round else 1.0
    equal.run()
    unequal.run()
    assert final_values(unequal[0]) == final_values(equal[0])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("fault", ["hung", "killed", "crashed", "frozen"])
def test_member_without_progress_gets_no_extra_time(fault):
    waits_s = []
    for common_model in (False, True):
        net = common_run(common_model=common_model)
        if fault == "hung":
            net[2].hangs_in = [2]
            net[2].train_s = lambda round: 1e6 if round == 2 else 1.0
        net.run_to_round(2)
        if fault == "frozen":
            net.suspend(net[2], 1e6)
        elif fault != "hung":
            net.kill(net[2], silent=fault == "crashed")
        net.run_to_round(3, net[0])
        waits_s.append(waits_of(net[0])[2])
    assert waits_s[1] == pytest.approx(waits_s[0], abs=0.1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("delay", [("train_s", lambda round: 1e6), ("upload_s", 20.0)])
def test_claim_without_a_model_costs_the_limit_once(delay):
    net = common_run(max_wait_s=15.0, rounds=6)
    setattr(net[2], *delay)
    net.run(until=300)
    first_s, *later_s = waits_of(net[0])
    assert first_s == pytest.approx(14.0)  # after 1 s of training
    assert max(later_s) < 12
    assert net[0].agreement.has_result


@pytest.mark.exhaustive
def test_member_that_has_hung_is_waited_for_again():
    net = common_run(rounds=12)
    net[2].hangs_in = [1]
    net[2].train_s = lambda round: 12.0 if round == 1 else 5.0
    net.run()
    missing = [event.missing for event in net[0].find_events(RoundFinished)]
    assert (missing[1], missing[-2:]) == (1, [0, 0])


@pytest.mark.parametrize(
    "settings", [{"common_model": False}, {"patience": 2.0}, {"min_deadline_s": 4.0}, {"max_wait_s": 5.0}], ids=str
)
def test_other_runs_and_explicit_deadlines_limit_a_slow_member(settings):
    net = common_run(2, rounds=12, **settings)
    net[1].train_s = lambda round: 10.0 if round else 1.0
    net.run()
    assert steps_of(net[1])[-1] == 1


def test_malformed_reports_are_ignored():
    net = common_run(2)
    net.run_to_round(1)
    for body in (b"", b"\xc1", b"\x92\xff\xc3", b"\x91" * 5000):
        net.links.inject(net[1], net[0], Extension(WORK_REPORT, body))
    net.run()
    assert steps_of(net[0]) == [10] * 4


@pytest.mark.fast
def test_default_recipe_waits_for_up_to_twelve_members():
    rules = build_protocol_rules(build_network_recipe({}))
    assert [rules.may_wait_for_progress(count) for count in (12, 13)] == [True, False]
    assert [rules.progress_limit_s(training_s) for training_s in (1, 100)] == [600, 3000]


@pytest.mark.fast
def test_long_step_is_a_hang_only_if_earlier_steps_were_short():
    hangs = HangDetector()
    hangs.observe("training", 0, now=0)
    assert [hangs.is_advancing(now) for now in (59, 61)] == [True, False]
    hangs.observe("mixing", 1, now=10)
    hangs.observe("training", 1, now=100)
    assert [hangs.is_advancing(now) for now in (125, 131)] == [True, False]
