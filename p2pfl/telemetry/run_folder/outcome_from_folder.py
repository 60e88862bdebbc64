"""Reads the outcome of the run in a folder, and derives it from the tables and models if the run was killed."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.errors import ModelError
from p2pfl.storage.models.model_metadata import MODEL_METADATA_KEY, peek_model_metadata
from p2pfl.storage.run_layout import (
    CHECKPOINTS_DIR,
    METRICS_FILE,
    MODEL_SUFFIX,
    MODELS_DIR,
    PERSONALIZED_DIR,
    ROUNDS_FILE,
)
from p2pfl.telemetry.run_folder.outcome import Outcome, SavedModel, Score, choose_metric, combine_scores
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.run_folder.tables import METRICS_COLUMNS, ROUNDS_COLUMNS, read_last_rows

_Row = Mapping[str, str]
_SCORE_NAMES = {
    "test_accuracy": "accuracy",
    "test_loss": "loss",
    "own_test_accuracy": "own_accuracy",
    "own_test_loss": "own_loss",
}
_TAIL_BYTES = 1 << 20  # of a table, enough for the rounds since the last checkpoint


def load_outcome(folder: Path, summary: Mapping[str, Any], settings: Mapping[str, Any]) -> Outcome:
    """Return the outcome of the run in a folder, given its summary (empty if there is none) and its recipe."""
    is_simulated = (folder / ROUNDS_FILE).exists()
    table = folder / (ROUNDS_FILE if is_simulated else METRICS_FILE)
    last_rows = read_last_rows(table)
    rounds = max((int(row["round"]) + 1 for row in last_rows), default=0)
    ended = None
    if summary:
        files = () if "outcome" in summary else model_files(folder)
        last_round = last_rows[-1] if is_simulated and last_rows else None
        ended = read_outcome(summary, settings, files, last_round)
        was_resumed = rounds > ended.rounds and "by_peer" not in summary  # a demo counts its slowest peer
        if not was_resumed:
            return ended
    model = _newest_model(folder, read_last_rows(table, _TAIL_BYTES), settings, is_simulated=is_simulated)
    if ended is not None and (model is None or model.round <= ended.rounds):  # nothing was saved since the resume
        model = ended.model
    metric = None if model is None else choose_metric(model.scores)
    return Outcome("unfinished", "", rounds, settings.get("rounds") or None, metric, model)


def model_files(folder: Path) -> list[str]:
    """Return the final and the personalized model files of a run, relative to its folder."""
    places = (folder / MODELS_DIR, folder / MODELS_DIR / PERSONALIZED_DIR)
    return [file.relative_to(folder).as_posix() for place in places for file in sorted(place.glob(f"*{MODEL_SUFFIX}"))]


def _newest_model(
    folder: Path, rows: Sequence[_Row], settings: Mapping[str, Any], *, is_simulated: bool
) -> SavedModel | None:
    """Return the models of the latest checkpoint, or the common model if the peers saved it before they were killed."""
    checkpoints = _rounds_of(folder, CHECKPOINTS_DIR)
    if not checkpoints:
        return None
    rounds_done = max(saved.rounds_done for saved in checkpoints.values())
    common = {
        file: saved.round
        for file, saved in _rounds_of(folder, MODELS_DIR).items()
        if saved.is_agreed and saved.rounds_done >= rounds_done
    }
    if common:  # its scores are measured only at the very end
        return SavedModel("common", max(common.values()), files=tuple(common))

    newest = {file: saved.round for file, saved in checkpoints.items() if saved.rounds_done == rounds_done}
    round = max(newest.values())
    is_smoothed = bool(settings.get("stop_after"))
    if is_smoothed and not is_simulated:  # the rounds have scored a moving average instead
        return SavedModel("own", round, files=tuple(newest))

    # Take the scores from the table rows of the checkpoint's round. The tables count rounds from 0.
    rows = [row for row in rows if int(row["round"]) + 1 == round]
    if len(checkpoints) > 1:  # a demo
        rows = [row for row in rows if f"{CHECKPOINTS_DIR}/{row['peer']}{MODEL_SUFFIX}" in newest]
    values = {row.get("peer", ""): _scores_in(row, is_validation_smoothed=is_smoothed) for row in rows}
    scores = combine_scores(values.values())
    if is_simulated and "accuracy" in scores:
        scores["accuracy"] = Score(scores["accuracy"].mean, _to_float(rows[-1].get("worst_accuracy", "")))
    accuracies = {peer: each["accuracy"] for peer, each in values.items() if peer and "accuracy" in each}
    return SavedModel("own", round, scores, files=tuple(newest), accuracies=accuracies)


class _FileRounds(NamedTuple):
    """What a model file records about its progress."""

    round: int  # the round that the weights are from
    rounds_done: int  # the rounds that the run had completed
    is_agreed: bool  # whether the members agreed on this model


def _rounds_of(folder: Path, subfolder: str) -> dict[str, _FileRounds]:
    """Return the progress recorded in each readable model file of a subfolder, by path relative to `folder`."""
    found = {}
    for file in sorted((folder / subfolder).glob(f"*{MODEL_SUFFIX}")):
        if file.stem.endswith(".previous"):
            continue
        try:
            metadata = peek_model_metadata(file, MODEL_METADATA_KEY) or peek_model_metadata(file)
        except ModelError, OSError:
            continue
        if metadata is not None and metadata.round:
            found[f"{subfolder}/{file.name}"] = _FileRounds(
                metadata.round, metadata.rounds_done, is_agreed=bool(metadata.result_of)
            )
    return found


def _scores_in(row: _Row, *, is_validation_smoothed: bool) -> dict[str, float]:
    """Return the scores in a row of metrics.csv or rounds.csv, under their names in an outcome."""
    standard = METRICS_COLUMNS if "peer" in row else ROUNDS_COLUMNS
    scores = {}
    for column, cell in row.items():
        if column in standard and column not in _SCORE_NAMES:
            continue
        if is_validation_smoothed and column.startswith("validation_"):  # measured on the moving average
            continue
        if (value := _to_float(cell)) is not None:
            scores[_SCORE_NAMES.get(column, column)] = value
    return scores


def _to_float(cell: str) -> float | None:
    try:
        return float(cell)
    except ValueError:
        return None
