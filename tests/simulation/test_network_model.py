"""Tests for the simulated network: distributions, latency, bandwidth, message loss, churn and virtual time."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfl.errors import RecipeError
from p2pfl.protocol.messages import MemberRecord
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.event.membership_oracle import MembershipOracle
from p2pfl.simulation.network.distributions import parse_distribution
from p2pfl.simulation.network.virtual_time import VirtualClock
from p2pfl.simulation.setup.churn import ChurnEvent, initially_absent_peers, parse_churn
from p2pfl.simulation.setup.network_model import NetworkModel, steps_within_budget
from tests.support.messages import mentions, naming

NAMES = ("0", "1", "2", "3")


def network_model(**settings: Any) -> NetworkModel:
    return NetworkModel(Recipe(**settings), NAMES)


# Distributions


@pytest.mark.parametrize(
    ("text", "median", "mean"),
    [
        ("uniform:low=1,high=3", 2.0, 2.0),
        ("lognormal:median=2,sigma=0.5", 2.0, 2.0 * np.exp(0.125)),
        ("exponential:mean=2", 2.0 * np.log(2), 2.0),
        ("stragglers:usual=1,slow=10,share=0.2", 1.0, 2.8),
    ],
)
def test_distribution_has_expected_median_and_mean(text: str, median: float, mean: float) -> None:
    samples = parse_distribution(text, "step_s").sample(np.random.default_rng(1), 40_000)
    assert samples.min() >= 0
    assert np.median(samples) == pytest.approx(median, rel=0.03)
    assert samples.mean() == pytest.approx(mean, abs=4 * samples.std() / 200)


@pytest.mark.parametrize("text", ["0.25", "constant:0.25", "constant:value=0.25", " 2.5e-1 "])
def test_number_parses_as_constant_distribution(text: str) -> None:
    assert parse_distribution(text, "step_s").constant == 0.25


def test_edge_file_accepts_semicolons_and_decimal_commas(tmp_path: Path) -> None:
    (tmp_path / "lan.csv").write_text("from;to;latency_s\n0;1;0,5\n*;*;2\n", encoding="utf-8-sig")
    network = network_model(latency=str(tmp_path / "lan.csv"))
    assert (network.latency_s(0, 1), network.latency_s(0, 2)) == (0.5, 2.0)


@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("soon", ("0.01",)),
        ("-1", ("non-negative",)),
        ("nan", ("finite",)),
        ("", ("number", "distribution")),
        ("lognorml:median=1,sigma=1", ("mean lognormal",)),
        ("uniform:low=1", ("uniform:low=…,high=…",)),
        ("uniform:low=1,high=2,mid=1", ("low, high",)),
        ("uniform:low=3,high=2", ("high", "greater than or equal to low")),
        ("lognormal:median=0,sigma=1", ("median", "greater than 0")),
        ("stragglers:usual=1,slow=10,share=2", ("share", "between 0 and 1")),
        ("exponential:mean=x", ("mean", "finite")),
    ],
)
def test_invalid_distribution_error_names_setting_and_fix(text: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError, match="latency is ") as caught:
        parse_distribution(text, "latency")
    assert mentions(caught.value, *facts)


# Step time, latency, bandwidth and message loss


def test_step_time_is_drawn_independently_per_peer() -> None:
    distribution = "lognormal:median=0.01,sigma=1"
    step_times = network_model(step_s=distribution).step_s
    assert len(set(step_times)) == 4
    assert NetworkModel(Recipe(step_s=distribution), NAMES[:2]).step_s == step_times[:2]
    assert network_model(step_s=distribution, seed=1).step_s != step_times


def test_latency_is_drawn_per_message() -> None:
    network = network_model(latency="uniform:low=1,high=2")
    times = [network.latency_s(0, 1) for _ in range(5000)]
    assert len(set(times)) == 5000
    assert 1 <= min(times) < max(times) <= 2
    assert not network.preserves_order
    assert network_model(latency="0.5").latency_s(0, 1) == 0.5


def test_transfer_time_is_size_over_edge_bandwidth() -> None:
    assert network_model().transfer_s(0, 1, 10**9) == 0.0
    assert network_model(bandwidth="2").transfer_s(0, 1, 3_000_000) == 1.5
    network = network_model(bandwidth="uniform:low=1,high=2")
    assert network.transfer_s(0, 1, 1000) == network.transfer_s(0, 1, 1000) != network.transfer_s(1, 0, 1000)


def test_message_loss_is_deterministic_and_matches_rate() -> None:
    lossy = network_model(loss_rate=0.25)
    lost = [lossy.is_lost(round, a, b) for round in range(1000) for a, b in ((0, 1), (1, 0), (2, 3))]
    assert np.mean(lost) == pytest.approx(0.25, abs=4 * np.sqrt(0.25 * 0.75 / 3000))
    assert lost == [lossy.is_lost(round, a, b) for round in range(1000) for a, b in ((0, 1), (1, 0), (2, 3))]
    assert not any(network_model().is_lost(round, 0, 1) for round in range(100))


def test_edge_file_sets_latency_and_bandwidth_per_edge(tmp_path: Path) -> None:
    (tmp_path / "lan.csv").write_text("from,to,latency_s\n0,1,0.5\n0,*,0.25\n*,3,0.125\n")
    (tmp_path / "wan.csv").write_text("from,to,mb_per_s\n0,1,2\n*,*,4\n")
    network = network_model(latency=str(tmp_path / "lan.csv"), bandwidth=str(tmp_path / "wan.csv"))
    assert (network.latency_s(0, 1), network.latency_s(0, 2), network.latency_s(1, 3)) == (0.5, 0.25, 0.125)
    assert (network.transfer_s(0, 1, 4_000_000), network.transfer_s(1, 0, 4_000_000)) == (2.0, 1.0)
    with pytest.raises(RecipeError, match=naming("no row", "peer 1 to peer 2", "*,*")):
        network.latency_s(1, 2)


@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("from,to,seconds\n0,1,1\n", ("header line", "from,to,latency_s")),
        ("", ("header line",)),
        ("from,to,latency_s\n0,7,1\n", ("line 2", "peer '7'", "0 to 3")),
        ("from,to,latency_s\n0,1,1\n0,2,fast\n", ("line 3", "'fast'")),
        ("from,to,latency_s\n0,1,-1\n", ("line 2", "'-1'", "non-negative")),
        ("from,to,latency_s\n0,1\n", ("line 2", "None")),
        ("from,to,latency_s\n0,1,1,9\n", ("line 2", "three expected columns")),
    ],
)
def test_invalid_edge_file_error_names_line_and_fix(tmp_path: Path, text: str, facts: tuple[str, ...]) -> None:
    (tmp_path / "lan.csv").write_text(text)
    with pytest.raises(RecipeError) as caught:
        network_model(latency=str(tmp_path / "lan.csv"))
    assert mentions(caught.value, *facts)
    assert str(caught.value).startswith("latency: ")


def test_missing_edge_file_is_reported() -> None:
    with pytest.raises(RecipeError, match=naming("bandwidth", "nowhere.csv", "cannot read")):
        network_model(bandwidth="nowhere.csv")


# Time budgets


@pytest.mark.parametrize(
    ("budget", "step", "full", "steps"),
    [
        (None, 0.1, 7, 7),
        (0.5, 0.0, 7, 7),
        (1.0, 0.25, 10, 4),
        (1.0, 0.3, 10, 3),  # 0.9 is closer than 1.2
        (1.0, 0.7, 10, 1),  # 0.7 is closer than 1.4
        (1.0, 0.6, 10, 2),  # 1.2 is closer than 0.6
        (0.001, 5.0, 10, 1),  # at least one step
        (100.0, 0.1, 10, 10),
    ],
)
def test_step_count_ends_closest_to_budget(budget: float | None, step: float, full: int, steps: int) -> None:
    assert steps_within_budget(budget, step, full) == steps


# Churn


def test_churn_events_are_sorted_by_time() -> None:
    assert parse_churn("leave@7=2+3; crash@3.5=1;join@9=2", NAMES, 0) == (
        ChurnEvent(3.5, 1, "crash"),
        ChurnEvent(7.0, 2, "leave"),
        ChurnEvent(7.0, 3, "leave"),
        ChurnEvent(9.0, 2, "join"),
    )
    assert parse_churn("", NAMES, 0) == ()


def test_peer_whose_first_event_is_join_is_initially_absent() -> None:
    events = parse_churn("join@1=2;leave@3=2;crash@2=1;join@4=1", NAMES, 0)
    assert initially_absent_peers(events) == {2}


@pytest.mark.exhaustive
def test_crash_rate_draws_exponential_time_per_peer() -> None:
    names = tuple(map(str, range(4000)))
    events = parse_churn("crash:rate=0.5", names, 3)
    times = np.array([event.time_s for event in events])
    assert sorted(event.peer for event in events) == list(range(4000))
    assert times.mean() == pytest.approx(2.0, abs=4 * 2.0 / np.sqrt(4000))
    assert parse_churn("crash:rate=0.5", names, 3) == events != parse_churn("crash:rate=0.5", names, 4)


def test_join_rate_applies_to_last_peers() -> None:
    events = parse_churn("join:rate=2,peers=3", NAMES, 0)
    assert [(event.peer, event.kind) for event in events] == [(1, "join"), (2, "join"), (3, "join")]
    assert initially_absent_peers(events) == {1, 2, 3}


@pytest.mark.parametrize("seed", range(5))
def test_random_crash_before_join_is_skipped(seed: int) -> None:
    names = tuple(map(str, range(12)))
    events = parse_churn("crash:rate=1;join:rate=.1,peers=4;join@50=3", names, seed)
    assert initially_absent_peers(events) == {3, 8, 9, 10, 11}
    assert {event.peer for event in events if event.kind == "crash"} >= {0, 1, 2, 4, 5, 6, 7}


def test_random_crash_after_join_is_retained() -> None:
    events = parse_churn("crash:rate=.01;join:rate=1000,peers=1", NAMES, 0)
    assert [event.kind for event in events if event.peer == 3] == ["join", "crash"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("crash@soon=1", ("'crash@soon=1'", "not a valid event", "crash@3.5=4")),
        ("crash@-1=1", ("not a valid event",)),
        ("crash@1", ("not a valid event",)),
        ("explode@1=1", ("not a valid event",)),
        ("crash@1=9", ("peer '9'", "0 to 3")),
        ("crash", ("crash:rate=.01",)),
        ("crash:speed=1", ("crash:rate=.01",)),
        ("join:rate=1", ("join:rate=.01,peers=8",)),
        ("crash:rate=0", ("rate", "positive number")),
        ("join:rate=1,peers=4", ("present at the start",)),
        ("join:rate=1,peers=x", ("peers", "positive integer")),
        ("flood:rate=1", ("'flood'",)),
        ("crash:", ("cannot parse",)),
        ("leave@1=1;join@2=1;join@3=1", ("peer 1", "3 s", "already")),
        ("join@1=0+1+2+3", ("at least one", "start")),
    ],
)
def test_invalid_churn_error_explains_fix(text: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError, match=r"^churn: ") as caught:
        parse_churn(text, NAMES, 0)
    assert mentions(caught.value, *facts)


# Membership and virtual time


def make_oracle(present: tuple[int, ...] = (0, 1, 2)) -> MembershipOracle:
    return MembershipOracle(
        tuple(MemberRecord(f"peer{i:06d}", str(i), str(i), state="member") for i in range(4)), present, 0
    )


def test_membership_change_applies_from_its_round() -> None:
    membership = make_oracle()
    before = membership.view(3)
    membership.remove(1, 5)
    membership.admit(3, 7)
    assert [len(membership.view(round)) for round in (0, 4, 5, 6, 7, 90)] == [3, 3, 2, 2, 3, 3]
    assert membership.view(90).names == ("0", "2", "3")
    assert membership.view(4).digest == before.digest
    assert membership.view(5) is membership.view(6)


def test_readmitted_peer_is_member_again() -> None:
    membership = make_oracle()
    membership.remove(1, 4)
    membership.admit(1, 9)
    assert [1 in [int(m.seat) for m in membership.view(round).members] for round in (3, 4, 8, 9)] == [
        True,
        False,
        False,
        True,
    ]


def test_admit_and_remove_in_same_round_cancel_out() -> None:
    membership = make_oracle()
    membership.admit(3, 6)
    membership.remove(3, 6)
    assert len(membership.view(6)) == len(membership.view(0)) == 3


def test_clock_runs_callbacks_by_time_then_scheduling_order() -> None:
    clock = VirtualClock()
    calls: list[object] = []
    clock.call_at(2.0, calls.append, "late")
    clock.call_at(1.0, calls.append, "first")
    clock.call_at(1.0, lambda: clock.call_at(0.5, calls.append, "overdue"))
    clock.call_at(1.0, calls.append, "second")
    clock.run(lambda: False)
    assert calls == ["first", "second", "overdue", "late"]
    assert clock.now == 2.0


def test_clock_stops_when_condition_is_met() -> None:
    clock = VirtualClock()
    calls: list[object] = []
    for time in range(5):
        clock.call_at(float(time), calls.append, time)
    clock.run(lambda: len(calls) == 2)
    assert (calls, clock.now) == ([0, 1], 1.0)
