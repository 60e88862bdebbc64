"""Tests simulations that run for a simulated duration instead of a number of rounds."""

import pytest
import torch
from typer.testing import CliRunner

import p2pfl
import p2pfl.plots
from p2pfl.cli.app import app
from p2pfl.errors import RecipeError
from tests.support.messages import naming

BASE = {"data": "quadratic:dim=4", "peers": 4, "steps": 1, "latency": 0, "step_s": 0.1, "duration_s": 2.0}


@pytest.fixture
def one_slow_peer(tmp_path):
    (tmp_path / "peers.toml").write_text("[peers.0]\nstep_s = 0.5\n")
    return BASE | {"network_file": str(tmp_path / "peers.toml")}


def steps_of(run):
    return [participant.steps for participant in run.outcome.participants]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["gossip", "push-sum", "fedavg", "all-reduce"])
def test_waiting_peers_finish_the_rounds_that_the_slowest_one_has_time_for(algorithm, one_slow_peer):
    settings = one_slow_peer | {"algorithm": algorithm, "wait_for_all": True, "lr_schedule": "cosine"}
    timed = p2pfl.simulate(**settings | {"duration_s": 2.2})
    assert (steps_of(timed), timed.summary["simulated_s"]) == ([4] * 4, pytest.approx(2.0))
    assert torch.equal(timed.vectors, p2pfl.simulate(**settings | {"duration_s": 0, "rounds": 4}).vectors)


@pytest.mark.parametrize("algorithm", ["pairwise", pytest.param("alone", marks=pytest.mark.slow)])
def test_peers_that_never_wait_all_train_until_the_end_and_all_are_scored(algorithm, one_slow_peer):
    run = p2pfl.simulate(algorithm=algorithm, **one_slow_peer)
    assert steps_of(run) == [4, 20, 20, 20]
    assert (run.outcome.end, run.summary["simulated_s"], run.summary["present"]) == ("completed", 2.0, 4)
    losses = run.problem.objective.lowest + run.problem.objective.excess(run.vectors.double().numpy())
    assert run.summary["loss"]["mean"] == pytest.approx(losses.mean(), rel=1e-4)
    assert run.summary["loss"]["worst"] == pytest.approx(losses.max(), rel=1e-4)


@pytest.mark.slow
def test_overlapping_run_has_time_for_its_last_exchange():
    run = p2pfl.simulate(**BASE | {"overlap": True, "latency": 0.1, "wait_for_all": True})
    assert 2.0 - 0.3 < run.summary["simulated_s"] <= 2.0


@pytest.mark.slow
def test_asynchronous_run_resumes_exactly_and_its_recipe_repeats_it(one_slow_peer, tmp_path):
    settings = one_slow_peer | {"algorithm": "pairwise", "latency": 0.01, "churn": "leave@1.3=3"}
    whole, rounds = p2pfl.simulate(**settings), []
    p2pfl.simulate(out=tmp_path / "run", progress=rounds.append, stopped=lambda: bool(rounds), **settings)
    assert len(rounds) == 2
    resumed = p2pfl.simulate(out=tmp_path / "run", resume=True)
    repeated = p2pfl.simulate(tmp_path / "run/recipe.toml")
    assert torch.equal(resumed.vectors, whole.vectors)
    assert torch.equal(repeated.vectors, whole.vectors)
    assert (repeated.summary["warnings"], repeated.summary["present"]) == ([], 3)


@pytest.mark.slow
def test_given_rounds_get_a_warning():
    assert "rounds" in p2pfl.simulate(rounds=7, **BASE).summary["unused_settings"]


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["gossip", "fedavg"])
def test_final_average_that_takes_no_time_gets_a_warning(algorithm):
    summary = p2pfl.simulate(common_model=True, algorithm=algorithm, **BASE).summary
    assert any("closing rounds" in text for text in summary.get("warnings", ())) == (algorithm == "gossip")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "cause"),
    [({"duration_s": 0.05}, "no round"), ({"step_s": 0}, "step_s"), ({"references": ["alone"]}, "references")],
)
def test_duration_without_a_comparable_run_is_refused(change, cause):
    with pytest.raises(RecipeError, match=naming(cause)):
        p2pfl.simulate(**BASE | change)


@pytest.mark.slow
def test_analysis_averages_seeds_at_equal_times_and_plots_against_time(tmp_path):
    settings = BASE | {"step_s": "lognormal:median=.05,sigma=1", "out": tmp_path, "workers": 1}
    table = p2pfl.sweep(grid={"algorithm": ["fedavg", "all-reduce"], "seed": [0, 1]}, **settings)
    assert max(table["rounds"]) > 1.3 * min(table["rounds"])
    mean_s = table["simulated_s"].mean()
    overview = p2pfl.plots.compare(tmp_path)
    assert [len(group.runs) for group in overview.study.groups] == [2, 2]
    assert overview.study.groups[0].mean["simulated_s"].iloc[-1] == pytest.approx(mean_s, rel=1e-4)
    assert "time" in overview.plot().figure.axes[0].get_xlabel()


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["pairwise", "alone"])
@pytest.mark.parametrize(("join_s", "present"), [(1.0, 4), (1.85, 3), (1.99, 3)])
def test_late_joiner_is_scored_only_once_it_has_trained(algorithm, join_s, present):
    run = p2pfl.simulate(algorithm=algorithm, churn=f"join@{join_s}=3", **BASE | {"latency": 0.03})
    assert (run.outcome.end, run.summary["present"], steps_of(run)[3] > 0) == ("completed", present, present == 4)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["gossip", "pairwise", "fedavg"])
def test_run_that_all_peers_leave_ends_early(algorithm):
    outcome = p2pfl.simulate(algorithm=algorithm, churn="leave@0.75=0+1+2+3", **BASE).outcome
    assert (outcome.reason_code, outcome.rounds) == ("no peers left", 7)


@pytest.mark.slow
def test_diagnosis_suggests_a_longer_duration(tmp_path):
    p2pfl.simulate(out=tmp_path, **BASE | {"data": "digits", "model": "logistic", "algorithm": "all-reduce"})
    assert "--duration-s 6" in " ".join(CliRunner().invoke(app, ["analyze", str(tmp_path)]).stdout.split())
