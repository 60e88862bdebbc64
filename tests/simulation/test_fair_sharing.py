"""Tests the sharing of capacities against the definition of max-min fairness and against closed forms."""

import math
import random
from functools import partial

import pytest

from p2pfl.simulation.network.fair_sharing import FairSharing
from p2pfl.simulation.network.limits import Capacity
from p2pfl.simulation.network.virtual_time import VirtualClock
from tests.support.event_runs import problem, run


@pytest.mark.slow
def test_rates_are_max_min_fair_at_every_moment():
    """No capacity is exceeded, and each transfer has its own maximum or the highest rate on a full capacity."""
    for seed in range(40):
        rng, clock = random.Random(seed), VirtualClock()
        sharing, paths, starts, ended = FairSharing(clock), {}, {}, []
        capacities = [Capacity(rng.choice([1.0, 2.0, rng.uniform(0.5, 5)])) for _ in range(7)]
        for _ in range(20):
            path, start = rng.sample(capacities, rng.randint(1, 3)), rng.choice([0.0, rng.uniform(0, 9)])
            on_end, max_rate = partial(ended.append, 1), rng.choice([math.inf, 0.4])
            transfer = sharing.start_at(start, rng.uniform(0.5, 3), path, on_end, max_rate)
            paths[transfer], starts[transfer] = path, start

        def check(paths=paths, starts=starts, clock=clock):
            active = [each for each in paths if each.on_end and starts[each] < clock.now]
            for transfer in active:
                rates = {c: [other.rate for other in active if c in paths[other]] for c in paths[transfer]}
                assert all(sum(rates[c]) <= c.bytes_per_s + 1e-6 for c in rates)
                full = [max(rates[c]) for c in rates if sum(rates[c]) > c.bytes_per_s - 1e-6]
                assert transfer.rate > min([transfer.max_rate, *full]) - 1e-6

        for _ in range(15):
            clock.call_at(rng.uniform(0, 15), check)
        clock.run(lambda: False)
        assert len(ended) == 20


def test_ended_transfer_leaves_its_share_to_the_others():
    clock, ends, uplink = VirtualClock(), {}, [Capacity(2.0)]
    sharing = FairSharing(clock)
    transfers = {
        name: sharing.start_at(start, size, uplink, lambda name=name: ends.setdefault(name, clock.now))
        for name, start, size in (("long", 0, 10), ("short", 1, 1), ("canceled", 3, 99), ("never started", 5, 9))
    }
    clock.call_at(4, sharing.end, transfers["canceled"])
    clock.call_at(4, sharing.end, transfers["never started"])
    clock.run(lambda: False)
    assert ends == {"short": 2, "canceled": 4, "never started": 4, "long": 6}


def seconds_per_model(**settings):
    """Return the time per round, in units of the time that one model needs at 0.001 MB/s."""
    final, recorder = run(problem(peers=8, rounds=3, steps=1, step_s="0", latency="0", wait_for_all=True, **settings))
    return final.facts["simulated_s"] / 3 / (MODEL_BYTES / 1e3), recorder


MODEL_BYTES = problem().recipe.model_layout(problem().build()).framed_bytes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "settings", "models"),
    [
        ("one-peer-exponential", {"upload_limit": ".001"}, 1),
        ("ring", {"upload_limit": ".001"}, 2),
        ("star", {"upload_limit": ".001"}, 7),
        ("complete", {"upload_limit": ".002", "download_limit": ".001"}, 7),
        ("complete", {"upload_limit": ".1", "bandwidth": ".001"}, 1),
    ],
)
def test_round_takes_as_long_as_the_busiest_limit_needs(topology, settings, models):
    assert seconds_per_model(topology=topology, **settings)[0] == pytest.approx(models)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "topology", "models"),
    [
        ("from = [0, 1, 2, 3]\nto = [4, 5, 6, 7]", "complete", 16),
        ("from = [0, 1, 2, 3]\nto = [4, 5, 6, 7]", "ring", 2),
        ('peers = ["*"]', "ring", 16),
        ("peers = [0, 1]", "complete", 26),
    ],
)
def test_links_share_a_named_capacity(tmp_path, table, topology, models):
    (file := tmp_path / "network.toml").write_text(f"[shared.line]\nlimit = 0.001\n{table}")
    assert seconds_per_model(topology=topology, network_file=str(file))[0] == pytest.approx(models)


@pytest.mark.slow
def test_crashed_peer_frees_its_share_and_its_models_never_arrive():
    settings = {"step_s": "0", "latency": "0", "download_limit": str(MODEL_BYTES / 1e7), "churn": "crash@2=2"}
    _, recorder = run(problem(peers=3, rounds=1, steps=1, topology="complete", wait_for_all=True, **settings))
    assert {*map(tuple, recorder.reports[0].arcs.tolist())} == {(0, 1), (1, 0)}
    assert recorder.reports[0].simulated_time_s[0] == pytest.approx(
        2 + 9
    )  # a tenth of the model has arrived by the crash


@pytest.mark.slow
def test_slow_peer_takes_fewer_steps_with_a_warning_unless_all_wait(tmp_path):
    (file := tmp_path / "network.toml").write_text("[peers.2]\nstep_s = 500")
    settings = {"steps": 4, "rounds": 5, "latency": "0", "network_file": str(file)}
    _, recorder = run(problem(**settings, topology="complete", max_wait_s=1e4, patience=3.0, step_s="100"))
    assert [text for text in recorder.warnings if "fewer steps" in text and "wait_for_all" in text]
    final, recorder = run(problem(**settings, wait_for_all=True))
    assert not recorder.warnings
    assert final.facts["simulated_s"] == pytest.approx(5 * 4 * 500)
    assert final.vectors.equal(run(problem(steps=4, rounds=5))[0].vectors)
    assert final.vectors.equal(run(problem(**settings, common_model=True))[0].vectors)


@pytest.mark.slow
@pytest.mark.parametrize("churn", ["crash@1.2=2;join@1.5=2", "join@1.2=2+3;leave@2=1", "join@0.1=1;leave@0.2=1"])
def test_rounds_without_a_deadline_continue_after_churn(churn):
    final, _ = run(problem(rounds=10, steps=1, secure=True, wait_for_all=True, upload_limit=".001", churn=churn))
    assert final.facts["simulated_s"] < 100
