"""Defines the result that a peer's run returns to the user."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from msgspec import structs
from torch import nn

from p2pfl.events import RoundFinished
from p2pfl.learning.learner import Evaluation
from p2pfl.learning.verdict.record import Verdict
from p2pfl.printable import html_table
from p2pfl.recipe.saved_rounds import BestRound
from p2pfl.recipe.settings import SETTINGS
from p2pfl.storage.models.model_files import RunTotals
from p2pfl.storage.run_layout import MODELS_DIR, PERSONALIZED_DIR
from p2pfl.telemetry.run_folder.endings import EndReason
from p2pfl.telemetry.run_folder.outcome import (
    ModelKind,
    Outcome,
    Participant,
    SavedModel,
    choose_peer_metric,
    combine_scores,
    early_end,
    format_score,
    with_end,
    with_verdict,
)
from p2pfl.types import JSON, Setting
from p2pfl.vectors.layout import Vector

_TRAILING_COLUMNS = ("models lost", "note")  # columns shown after the custom metrics


@dataclass(frozen=True)
class Result:
    """The result of one peer's run: the trained model, its test metrics and the training history.

    Attributes:
        name: The peer's name.
        round: The number of completed rounds.
        history: The events of the most recent rounds. The `remembered` argument of `Peer` limits their number.
        failures: The counts of rejected or lost model shares since the peer last started, by reason.
        settings: The recipe settings that the network used.
        members: The names of the peers that took part.
        model: The trained module, or None if the learner has none.
        vector: The final model parameters as a flat vector.
        tuned: The evaluation of the final model if it is not the model that the last round evaluated, for example after
            fine-tuning. Otherwise None.
        file: The path of the saved model, or None if no output folder was set or the model could not be written.
        not_saved: A message that explains why the model is not in the run folder and what to do. Empty on success.
        mixed: The number of rounds in the entire run in which the peer averaged with another peer.
        isolated: Whether the peer averaged with no other peer in its last rounds, or in any round.
        error: The error that aborted the run, in which case the result describes the last completed round. Empty if the
            run ended normally.
        tally: The totals of rounds, time and bytes for the entire run.
        resumed: Whether the run was resumed from a checkpoint.
        best: The best round on the validation set, or None if there is no validation set. With `stop_after`, the
            peers choose it together, and it supplies the final model.
        converged: Whether the run ended before its maximum number of rounds because of `stop_after`.
        personalized: A copy of `model` that `personalize` adapted to the local data, or None if that showed no gain.
        personalization: A sentence that states the outcome of `personalize` and which model to use, or an empty string.
        verdict: The comparison with a trivial baseline and, if `Peer` was given `alone=True`, with local-only training.
            None without test samples, after an error, and for a custom module without `alone=True`.
        undelivered: Whether no other peer downloaded the models that the peer offered in its last rounds, or in any
            round.
        budget: `epsilon` and `epsilon_left` at the end of the run, including a round that was sent but not completed.
            Empty without differential privacy or a privacy ledger.
        extras: The entries that extensions add to summary.json.
        model_round: The round that the final model's weights are from, or None if the peer entered no run.
        stopped: Whether the peer left before the end of the run, for example because of `Peer.stop`.
        unverified_metrics: The names in `metrics` whose values may have been measured on other weights. Only a loop
            has them, and `outcome` omits them.
        share_bytes: The size of the message in which the peer sends its model, or None with a compressor.
        model_kind: How the final weights were obtained: "own", "common" or "fine-tuned".
        stopped_by: What has stopped the run, such as a signal or the argument of `Peer.stop`, or an empty string.
        reason_code: Why the run has failed or was stopped, if that is known. Prefer `outcome.reason_code`.
        participants: How much each member took part, as far as it is known.
        preparation: The encoding that the model expects, for `load_data(…, encoding=)`. Empty if it is unknown.
        labels: The class of each output, if known.
        earlier_outcome: The outcome in the folder's summary.json, if the peer has resumed and still has that model.
    """

    name: str
    round: int
    history: tuple[RoundFinished, ...] = ()
    failures: Mapping[str, int] = field(default_factory=dict)
    settings: Mapping[str, Setting] = field(default_factory=dict)
    members: tuple[str, ...] = ()
    model: nn.Module | None = None
    vector: Vector | None = None
    tuned: Evaluation | None = None
    file: Path | None = None
    not_saved: str = ""
    mixed: int = 0
    isolated: bool = False
    error: str = ""
    tally: RunTotals = field(default_factory=RunTotals)
    resumed: bool = False
    best: BestRound | None = None
    converged: bool = False
    personalized: nn.Module | None = None
    personalization: str = ""
    verdict: Verdict | None = None
    undelivered: bool = False
    budget: Mapping[str, float] = field(default_factory=dict)
    extras: Mapping[str, JSON] = field(default_factory=dict)
    model_round: int | None = None
    stopped: bool = False
    unverified_metrics: frozenset[str] = frozenset()
    share_bytes: int | None = None
    model_kind: ModelKind = "own"
    stopped_by: str = ""
    reason_code: EndReason | Literal[""] = ""
    participants: tuple[Participant, ...] = ()
    earlier_outcome: Outcome | None = None
    preparation: Mapping[str, JSON] = field(default_factory=dict)
    labels: tuple[str, ...] = ()

    @property
    def outcome(self) -> Outcome:
        """Why the run ended, which model this peer has, that model's scores, and who took part."""
        planned_rounds = int(self.settings.get("rounds", SETTINGS["rounds"].default)) or None
        outcome = structs.replace(self._end, rounds=self.round, planned_rounds=planned_rounds)
        if self.earlier_outcome is not None:
            return _continue_outcome(self.earlier_outcome, outcome)
        outcome = structs.replace(outcome, participants=self._all_participants)
        if not self.round and self.model_kind != "common":
            return outcome
        model, *others = self._saved_models
        metric = choose_peer_metric(model.scores, self.settings)
        outcome = structs.replace(outcome, metric=metric, model=model, other_models=tuple(others))
        return outcome if self.verdict is None else with_verdict(outcome, self.verdict.metric, self.verdict.scores)

    @property
    def _end(self) -> Outcome:
        if self.error:
            return early_end(self.reason_code or "other error", self.error)
        if self.converged:
            return Outcome("converged")
        if self.stopped or self.stopped_by:
            return early_end(self.reason_code or "interrupted", self.stopped_by)
        return Outcome("completed")

    @property
    def _all_participants(self) -> tuple[Participant, ...]:
        """`participants`, and the members without counts."""
        known = {name: Participant(name, self.tally.rounds if name == self.name else None) for name in self.members}
        return tuple((known | {participant.name: participant for participant in self.participants}).values())

    @property
    def _saved_models(self) -> list[SavedModel]:
        """The final model, followed by the personalized one if there is one."""
        evaluation = self._evaluation
        metrics = {name: value for name, value in evaluation.metrics.items() if name not in self.unverified_metrics}
        scores = combine_scores([replace(evaluation, metrics=metrics).scores])
        accuracies = {self.name: scores["accuracy"].mean} if "accuracy" in scores else {}
        files = () if self.file is None else (_path_in_folder(self.file),)
        round = self.model_round or self.round
        models = [SavedModel(self.model_kind, round, scores, files, accuracies)]
        if self.personalized is not None:
            files = () if self.file is None else (f"{MODELS_DIR}/{PERSONALIZED_DIR}/{self.file.name}",)
            models.append(SavedModel("personalized", round, files=files))
        return models

    @property
    def _evaluation(self) -> Evaluation:
        if self.tuned is not None:
            return self.tuned
        if self.earlier_outcome is not None:
            scores = {name: score.mean for name, score in self.earlier_outcome.scores.items()}
            return Evaluation(scores.pop("loss", None), scores.pop("accuracy", None), scores)
        if not self.history:
            return Evaluation()
        last = self.history[-1]
        return Evaluation(last.test_loss, last.test_accuracy, last.metrics)

    @property
    def accuracy(self) -> float | None:
        """The test accuracy of the final model, between 0 and 1, or None if it was not measured."""
        accuracy = self.outcome.mean("accuracy")  # the verdict has scored the saved file, with its decision rule
        return self._evaluation.accuracy if accuracy is None else accuracy

    @property
    def loss(self) -> float | None:
        """The test loss of the final model, or None if it was not measured."""
        return self._evaluation.loss

    @property
    def metrics(self) -> Mapping[str, float]:
        """The additional metrics that the learner computed for the final model, by name."""
        metrics = {**self._evaluation.metrics, **self.budget}
        if self.verdict is not None and "mae" in metrics:  # the verdict has scored the saved file
            metrics["mae"] = self.outcome.mean("mae") or metrics["mae"]
        return metrics

    @property
    def common_model(self) -> Mapping[str, Any]:
        """The entry `common_model` of summary.json, or an empty mapping. `agreed` is true for an agreed model."""
        entry = self.extras.get("common_model")
        return entry if isinstance(entry, Mapping) else {}

    @property
    def participation(self) -> Mapping[str, Any]:
        """The entry `participation` of summary.json: each member's `steps`, `averages` and `shortfall`, by name."""
        entry = self.extras.get("participation")
        return entry if isinstance(entry, Mapping) else {}

    def __repr__(self) -> str:
        """Return a one-line summary of the main metrics, without the history and the model."""
        return f"Result({', '.join(f'{title} {cell}' for title, cell in _table_cells(self).items() if cell)})"

    def _repr_html_(self) -> str:
        """Return the result as an HTML table for notebooks."""
        return Results({self.name: self})._repr_html_()


def mark_stopped(result: Result, code: EndReason, by: str) -> Result:
    """Return a result that records what has stopped the run. Released programs read that from `extras`."""
    return replace(result, reason_code=code, stopped_by=by, extras={**result.extras, "stopped_by": by})


class Results(dict[str, Result]):
    """The results of several peers, by peer name. Notebooks display them as a table."""

    def _repr_html_(self) -> str:
        rows = [_table_cells(result) for result in self.values()]
        used_titles = dict.fromkeys(title for row in rows for title in row if any(other.get(title) for other in rows))
        titles = sorted(used_titles, key=_TRAILING_COLUMNS.__contains__)
        return html_table(
            "Results of each peer's model on its local test set",
            titles,
            [[row.get(title, "") for title in titles] for row in rows],
        )


def _path_in_folder(file: Path) -> str:
    """Return the path of a model relative to the run folder, unless the model was rescued to another place."""
    return f"{MODELS_DIR}/{file.name}" if file.parent.name == MODELS_DIR else str(file)


def _continue_outcome(earlier: Outcome, new: Outcome) -> Outcome:
    """Return the outcome of a resumed peer that still has its earlier model. A final result also keeps its end."""
    is_final = earlier.end == "converged" or (earlier.model is not None and earlier.model.kind == "common")
    if new.end in ("completed", "converged") or (new.end == "stopped" and is_final):
        return earlier
    return with_end(earlier, new)


def _table_cells(result: Result) -> dict[str, str]:
    """Return the table cells for a result by column title, with an empty string for each missing value."""
    metrics = {"test loss": result.loss, **result.metrics}
    delivery_note = "its models reached no other peer" if result.undelivered else ""
    if result.common_model.get("cause"):
        delivery_note = "ended without the common model"
    return {
        "peer": result.name,
        "rounds": str(result.round),
        "accuracy": "" if result.accuracy is None else format_score("accuracy", result.accuracy),
        **{name: "" if value is None else f"{value:.4g}" for name, value in metrics.items()},
        _TRAILING_COLUMNS[0]: str(sum(result.failures.values()) or ""),
        _TRAILING_COLUMNS[1]: result.error or ("mixed with no other peer" if result.isolated else delivery_note),
    }
