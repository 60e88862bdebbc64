"""Tests for when the outcome in a run folder still describes a resumed peer."""

import pytest

from p2pfl.events import RoundFinished
from p2pfl.live.earlier_result import find_earlier_outcome
from p2pfl.live.result import Result
from p2pfl.storage.models.model_files import RunTotals
from p2pfl.telemetry.run_folder.folder import RunFolder

SUMMARY = {"peer": "ann", "rounds": 4, "rounds_trained": 4, "loss": 0.5}


def earlier_loss(folder, summary, result):
    RunFolder(folder).write_summary(summary)
    outcome = find_earlier_outcome(result, folder, result.round, {})
    return None if outcome is None else outcome.mean("loss")


@pytest.mark.parametrize("rounds", [3, 4, 5])
@pytest.mark.parametrize(("model_hash", "loss"), [("same", 0.5), ("other", None)])
def test_scores_are_kept_exactly_if_the_common_model_is_the_same(tmp_path, rounds, model_hash, loss):
    summary = SUMMARY | {"common_model": {"agreed": True, "hash": "same", "round": 4}}
    result = Result("ann", rounds, model_kind="common", extras={"common_model": {"hash": model_hash}})
    assert earlier_loss(tmp_path, summary, result) == loss


@pytest.mark.parametrize(("rounds_trained", "loss"), [(4, 0.5), (20, None)])
def test_scores_are_kept_if_the_checkpoint_only_skipped_rounds(tmp_path, rounds_trained, loss):
    assert earlier_loss(tmp_path, SUMMARY, Result("ann", 20, tally=RunTotals(rounds=rounds_trained))) == loss


@pytest.mark.parametrize(
    ("summary", "result"),
    [
        (SUMMARY, Result("bob", 4)),
        (SUMMARY, Result("ann", 4, (RoundFinished(peer="p" * 52, round=3, steps=1, neighbors=1, missing=0),))),
        (SUMMARY | {"rounds": "four"}, Result("ann", 4)),
        ({}, Result("ann", 4)),
    ],
)
def test_summary_of_another_model_is_not_used(tmp_path, summary, result):
    assert earlier_loss(tmp_path, summary, result) is None
