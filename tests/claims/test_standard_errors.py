"""Tests that the truth lies within two of the standard errors that are printed after ±."""

from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.graphs import noise
from p2pfl.graphs.named import schedule
from p2pfl.graphs.prediction import Prediction
from p2pfl.recipe.from_settings import build_run_recipe
from p2pfl.simulation.recommendation.recommend import _standard_error
from p2pfl.simulation.recommendation.trials import hold_out_fold
from p2pfl.simulation.scalars.engine import average
from p2pfl.simulation.setup.resolve import resolve
from tests.support.claims import assert_coverage, repeated
from tests.support.commands import run_command
from tests.support.messages import mentions


@repeated(100)
@pytest.mark.parametrize("truth", [0.7, 0.985])
def test_accuracy_of_a_recommendation(truth, studies):
    draws = np.random.default_rng(0).binomial(20, truth, (studies, 5)) / 20
    trials = [SimpleNamespace(score=folds.mean(), fold_scores=folds) for folds in draws]
    assert_coverage([abs(trial.score - truth) <= 2 * _standard_error(trial, 100) for trial in trials])


def test_recommendation_is_scored_on_other_patients(tmp_path):
    file, values = tmp_path / "visits.csv", np.random.default_rng(0).normal(size=400)
    file.write_text("who,x,ill\n" + "".join(f"p{i // 8},{x},{'ab'[i // 8 % 2]}\n" for i, x in enumerate(values)))
    settings = {"data": str(file), "target": "ill", "group": "who", "model": "logistic", "peers": 2}
    fold = hold_out_fold(resolve(build_run_recipe(settings)), 0)
    assert not np.isin(fold.test.rows.groups, fold.data.train.rows.groups[np.concatenate(fold.parts)]).any()


@pytest.mark.exhaustive
def test_simulated_noise_floor_and_contraction():
    """A random matching of n nodes keeps the fraction c = (n/2 − 1) / (n − 1) of the variance."""
    nodes, kept = 400, 199 / 399
    predictions = [Prediction(schedule("random-matching", nodes, seed), seed) for seed in range(60)]
    floors = [noise.simulate_noise(each.schedule, seed=each.seed).noise_floor for each in predictions]
    truth = kept / (1 - kept) * (nodes - 1) / nodes
    assert_coverage([abs(floor.value - truth) <= 2 * floor.standard_error for floor in floors])
    assert predictions[0].contraction.value == pytest.approx(kept)


@pytest.mark.exhaustive
def test_rounds_until_consensus():
    """All-reduce ends in the first round without a failure, so its number of rounds is geometric."""
    options = {"peers": 4, "failure": 0.1, "restarts": 50, "until": 1e-12}
    summaries = (average("all-reduce", seed=seed, **options).summary for seed in range(1000))
    results = [next(iter(summary["rounds_below"].values())) for summary in summaries]
    assert_coverage([abs(each["mean"] - 0.9**-4) <= 2 * each["standard_error"] for each in results])


def test_rounds_cut_short_by_the_limit_are_only_a_lower_bound(monkeypatch, capsys):
    command = "average --scheme all-reduce --peers 4 --failure 0.3 --restarts 30 --rounds 3"
    _, out, err = run_command(monkeypatch, capsys, *command.split())
    assert mentions(out, "more than"), err
    assert "±" not in out
