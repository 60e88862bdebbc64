"""Finds the stored outcome that still describes a resumed peer, because the peer has finished no new round."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl.live.result import Result
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import Outcome
from p2pfl.telemetry.run_folder.outcome_from_folder import model_files
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome


def find_earlier_outcome(
    result: Result, folder: Path, checkpoint_round: int, settings: Mapping[str, Any]
) -> Outcome | None:
    """Return the outcome in the folder's summary.json, or None unless it is of the model that the peer still has."""
    if result.history:
        return None
    summary = RunFolder(folder).summary_or_empty()
    try:
        if summary["peer"] != result.name or not _describes_same_model(summary, result, checkpoint_round):
            return None
    except AttributeError, KeyError, TypeError:  # the summary is missing or has a foreign format
        return None
    return read_outcome(summary, settings, model_files(folder))


def _describes_same_model(summary: Mapping[str, Any], result: Result, checkpoint_round: int) -> bool:
    if result.model_kind == "common":  # the members of a stopped run may have completed different rounds
        return bool((summary.get("common_model") or {}).get("hash") == result.common_model["hash"])
    if summary["rounds"] == result.round:
        return True
    has_only_skipped_rounds = summary["rounds"] < result.round and summary.get("rounds_trained") == result.tally.rounds
    return bool(result.round == checkpoint_round and has_only_skipped_rounds)  # a checkpoint also counts those
