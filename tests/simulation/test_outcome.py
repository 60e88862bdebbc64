"""Tests that a simulation's outcome describes the saved models, and names why the run has ended."""

import pytest

import p2pfl
from p2pfl.errors import TrainingDiverged
from tests.support.one_weight import TEST, TRAIN, OneWeight, saved_weight


def simulate(folder, **settings):
    return p2pfl.simulate(
        model=OneWeight, train=TRAIN, test=TEST, peers=2, split="iid", steps=1, out=folder, **settings
    )


def saved_weights(run):
    return [saved_weight(run.folder / file) for file in run.outcome.model.files]


def test_outcome_has_the_round_and_the_score_of_the_saved_models(tmp_path):
    run = simulate(tmp_path, lr=2.0, rounds=20, stop_after=2)  # no round is better than the first
    assert (run.outcome.end, run.outcome.model.round) == ("converged", 1)
    assert 3 <= run.outcome.rounds == run.summary["rounds"] < 20
    assert saved_weights(run) == pytest.approx([4, 4])
    assert run.outcome.mean("loss") == run.summary["loss"]["mean"] == pytest.approx((3 - 4) ** 2)


def test_fine_tuned_models_have_their_scores_before_and_after(tmp_path):
    run = simulate(tmp_path, lr=0.25, rounds=1, tune=2)
    assert (run.outcome.model.kind, saved_weights(run)) == ("fine-tuned", pytest.approx([7 / 8, 7 / 8]))
    assert run.outcome.mean("loss") == run.summary["tuned"]["mean"] == pytest.approx((3 - 7 / 8) ** 2)
    assert run.outcome.model.scores_before_tuning["loss"].mean == pytest.approx((3 - 1 / 2) ** 2)


def test_stopped_run_is_interrupted(tmp_path):
    rounds = []
    run = simulate(tmp_path, rounds=9, progress=rounds.append, stopped=lambda: bool(rounds))
    assert (run.outcome.end, run.outcome.reason_code, run.summary["stopped"]) == ("stopped", "interrupted", True)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("engine", ["matrix", "event"])
def test_diverged_run_has_a_reason_code_and_no_model(tmp_path, engine):
    with pytest.raises(TrainingDiverged):
        simulate(tmp_path, lr=1e12, rounds=9, engine=engine)
    outcome = p2pfl.load_run(tmp_path).outcome
    assert (outcome.end, outcome.reason_code, outcome.model, outcome.planned_rounds) == (
        "diverged",
        "diverged",
        None,
        9,
    )
