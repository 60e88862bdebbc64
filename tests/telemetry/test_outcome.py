"""Tests for the record of a run's outcome: its derivation from the summaries of earlier releases, and its merging."""

from pathlib import Path
from typing import get_args

import pytest

from p2pfl.telemetry.run_folder.endings import END_BY_REASON, EndReason
from p2pfl.telemetry.run_folder.outcome import Outcome, SavedModel, Score, format_score, merge_outcomes
from p2pfl.telemetry.run_folder.outcome_from_folder import load_outcome
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome

ACCURACY = {"mean": 0.8, "worst": 0.7}
SIMULATION = {"engine": "matrix", "rounds": 7, "accuracy": ACCURACY, "loss": {"mean": 0.5, "worst": 0.6}}
PEER = {"peer": "alice", "rounds": 7, "accuracy": ACCURACY, "loss": 0.5}


@pytest.mark.parametrize(
    ("entries", "end"),
    [
        ({}, "completed"),
        ({"converged": True}, "converged"),
        ({"stopped_by": "SIGINT: Ctrl-C"}, "stopped"),
        ({"error": "the training loss became nan in round 8. Lower --lr"}, "diverged"),
        ({"error": "the model of peer 3 is NaN or infinite after round 8."}, "diverged"),
        ({"error": "the GPU ran out of memory"}, "failed"),
        ({"best": 3, "rounds": "many"}, "unfinished"),
    ],
)
def test_end_of_an_earlier_summary(entries, end):
    assert read_outcome(PEER | entries, {}).end == end


@pytest.mark.parametrize(
    ("summary", "settings", "names"),
    [
        (SIMULATION | {"metrics": {"f1": 0.1}}, {}, {"accuracy", "loss", "f1"}),
        (SIMULATION | {"metrics": {"f1": 0.1}, "best": {"round": 2, "final": True}}, {}, {"accuracy", "loss"}),
        (SIMULATION | {"tuned": ACCURACY}, {"tune": 5}, {"accuracy"}),
        (PEER | {"metrics": {"epsilon": 3.0}}, {}, {"accuracy", "loss"}),
        (PEER | {"metrics": {"dice": 0.1}}, {"model": "own", "rounds": 0}, set()),
        ({"rounds": 7, "accuracy": ACCURACY, "by_peer": {"alice": 0.8}}, {"common_model": True}, set()),
    ],
)
def test_scores_of_other_weights_are_left_out(summary, settings, names):
    assert read_outcome(summary, settings).scores.keys() == names


@pytest.mark.parametrize(("has_common_model", "baselines"), [(False, {"alone", "pooled"}), (True, {"pooled"})])
def test_averaged_local_models_of_an_earlier_release_are_no_baseline(has_common_model, baselines):
    summary = SIMULATION | {"alone": ACCURACY, "pooled": ACCURACY}
    assert read_outcome(summary, {"common_model": has_common_model, "stop_after": 0}).baselines.keys() == baselines


def test_earlier_summary_names_the_best_round_only_if_it_is_final():
    rounds = [read_outcome(PEER | {"best": {"round": 2, "final": final}}, {}).model.round for final in (True, False)]
    assert rounds == [2, 7]


def test_earlier_record_gets_the_scores_before_fine_tuning():
    stored = {"end": "completed", "rounds": 7, "model": {"kind": "fine-tuned", "round": 7}}
    outcome = read_outcome(SIMULATION | {"outcome": stored}, {})
    assert outcome.model.scores_before_tuning == {"accuracy": Score(0.8, 0.7), "loss": Score(0.5, 0.6)}


@pytest.mark.parametrize("code", get_args(EndReason))
def test_manual_lists_each_reason_code_with_its_end(code):
    page = (Path(__file__).parents[2] / "docs/reference/run_files.md").read_text(encoding="utf-8")
    assert f"| `{code}` | `{END_BY_REASON[code]}` |" in page


def test_scores_of_an_earlier_evaluation_are_left_out(tmp_path):
    (tmp_path / "rounds.csv").write_text("round,test_loss\n5,0.5\n6,\n", encoding="utf-8")
    outcome = load_outcome(tmp_path, SIMULATION | {"stopped": True}, {})
    assert (outcome.end, outcome.model.round, outcome.scores) == ("stopped", 7, {})


def test_merged_outcome_omits_a_peer_that_left_and_a_baseline_that_not_all_have():
    def peer(end, rounds, mae, **baselines):
        model = SavedModel("own", rounds, {"mae": Score(mae)})
        return Outcome(end, rounds=rounds, metric="mae", model=model, baselines=baselines)

    peers = [peer("stopped", 2, 9.0), peer("completed", 5, 1.0, alone={"mae": Score(4.0)}), peer("completed", 5, 2.0)]
    merged = merge_outcomes(peers)
    assert (merged.end, merged.rounds, merged.baselines) == ("completed", 5, {})
    assert merged.scores == {"mae": Score(1.5, worst=2.0)}


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [("accuracy", 0.6412, "64.1 %"), ("val_accuracy", 64.0, "64"), ("AUC", 0.8, "0.800"), ("mae", 40.694, "40.69")],
)
def test_format_score(name, value, text):
    assert format_score(name, value) == text
