"""Defines the record of a run's outcome, from which every output takes the final scores."""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, TypeAlias, get_args

import msgspec
from msgspec.structs import replace

from p2pfl.printable import format_digits, format_percent
from p2pfl.telemetry.run_folder.endings import END_BY_REASON, End, EndReason

ModelKind: TypeAlias = Literal["own", "common", "average", "fine-tuned", "personalized"]

_VERDICT_NAMES = {"mean absolute error": "mae"}  # the verdict's names for scores that the tables also have
_FRACTIONS = ("accuracy", "sensitivity", "specificity")  # endings of the names of scores that are shown in percent
_HIGHER_IS_BETTER = (*_FRACTIONS, "AUC", "R²")
_LOWER_IS_BETTER = ("loss", "train_objective", "mae", "Brier score")
_DECIMALS = {"AUC": 3, "R²": 3, "Brier score": 3, "O/E ratio": 2}
PRIVACY_BUDGET = ("epsilon", "epsilon_left")  # reported with the metrics, but no scores of a model


class Score(msgspec.Struct, frozen=True):
    """A test score of saved models.

    Attributes:
        mean: The mean over the peers whose scores are known.
        worst: The score of the worst of those peers, or None for a single score, or if it is unknown whether
            a higher score is better.
    """

    mean: float
    worst: float | None = None


class SavedModel(msgspec.Struct, frozen=True):
    """A model that a run ended with, or one such model for each peer.

    Attributes:
        kind: How the weights were obtained.
        round: The round that the weights are from, counting from 1.
        scores: The test scores of these weights by name: `accuracy`, `loss`, and metrics such as `mae`. Names
            that start with `validation_` or `own_` are scores on the validation set or on the clients' own data.
        files: The model files, relative to the run folder. Empty if the weights were returned only in memory.
        accuracies: The test accuracy of each peer's model, by name. Empty if it is unknown, and for a simulation whose
            models are those of the last round, because metrics.csv has their accuracies.
        scores_before_tuning: The scores that a simulation's fine-tuned models had before fine-tuning. Otherwise empty.
    """

    kind: ModelKind
    round: int
    scores: dict[str, Score] = {}
    files: tuple[str, ...] = ()
    accuracies: dict[str, float] = {}
    scores_before_tuning: dict[str, Score] = {}


class Participant(msgspec.Struct, frozen=True):
    """How much one peer took part. A count is None if it is unknown or private."""

    name: str
    rounds: int | None = None
    steps: int | None = None
    planned_steps: int | None = None
    averages: int | None = None
    expected_averages: int | None = None
    shortfall: Literal["late", "slow", "absent"] | None = None


class Outcome(msgspec.Struct, frozen=True):
    """Why a run ended, which models it saved, how they score, and who took part.

    Attributes:
        end: Why the run ended. `converged` means that `stop_after` ended it. An `unfinished` run was killed or is
            still running.
        reason: The error or other cause of an early end, or an empty string.
        rounds: The number of completed rounds.
        planned_rounds: The maximum number of rounds, or None if the run had no limit.
        metric: The name of the score that describes the result best, or None if there is no score.
        model: What the peers ended with, or None if the run left no model.
        other_models: Further saved models, such as the average of a simulation's models.
        baselines: The scores of the baselines that were run (`alone`, `pooled`, `fedavg`), by name.
        participants: The peers that took part.
        reason_code: A fixed phrase for the cause of an early end, such as "interrupted". Empty for any other end, and
            if the cause was not recorded.
    """

    end: End
    reason: str = ""
    rounds: int = 0
    planned_rounds: int | None = None
    metric: str | None = None
    model: SavedModel | None = None
    other_models: tuple[SavedModel, ...] = ()
    baselines: dict[str, dict[str, Score]] = {}
    participants: tuple[Participant, ...] = ()
    reason_code: EndReason | Literal[""] = ""

    @property
    def scores(self) -> Mapping[str, Score]:
        """The scores of `model` by name, or an empty mapping if there is no model."""
        return {} if self.model is None else self.model.scores

    @property
    def has_last_round_model(self) -> bool:
        """Whether the peers ended with their own models of the last round."""
        return self.model is not None and self.model.kind == "own" and self.model.round == self.rounds

    def mean(self, name: str) -> float | None:
        """Return the mean of one of `scores`, or None if it was not measured on the saved model."""
        return self.scores[name].mean if name in self.scores else None

    def other_model(self, kind: ModelKind) -> SavedModel | None:
        """Return the entry of `other_models` that is of a given kind, if there is one."""
        return next((model for model in self.other_models if model.kind == kind), None)

    def to_dict(self) -> dict[str, Any]:
        """Return the record as it is stored under the key `outcome` of summary.json."""
        return msgspec.json.decode(msgspec.json.encode(self), type=dict[str, Any])


def early_end(code: EndReason, reason: str) -> Outcome:
    """Return an outcome that states only why a run has ended before its last round."""
    return Outcome(END_BY_REASON[code], reason, reason_code=code)


def with_end(outcome: Outcome, other: Outcome) -> Outcome:
    """Return an outcome with the end, the reason and the planned rounds of another."""
    return replace(
        outcome, end=other.end, reason=other.reason, reason_code=other.reason_code, planned_rounds=other.planned_rounds
    )


def with_verdict(outcome: Outcome, metric: str, scores: Mapping[str, Mapping[str, float | None]]) -> Outcome:
    """Add the `metric` and `scores` of a peer's verdict, which scores the saved files with their decision rule."""
    if outcome.model is None:
        return outcome
    rows = {
        row: combine_scores([{_VERDICT_NAMES.get(name, name): value for name, value in values.items()}])
        for row, values in scores.items()
    }
    final = rows.get("together") or rows["alone"]  # a peer that has never averaged has only a local model
    model = replace(outcome.model, scores=outcome.model.scores | final)
    if "accuracy" in final:
        model = replace(model, accuracies=dict.fromkeys(model.accuracies, final["accuracy"].mean))
    return replace(
        outcome,
        metric=choose_metric(model.scores, [_VERDICT_NAMES.get(metric, metric)]),
        model=model,
        other_models=tuple(replace(other, scores=rows.get(other.kind, other.scores)) for other in outcome.other_models),
        baselines={"alone": rows["alone"]} if "together" in rows and "alone" in rows else {},
    )


def scores_before_tuning(outcome: Outcome) -> dict[str, Score]:
    """Return the scores of the models that the peers have trained together, which baselines are compared by."""
    return {} if outcome.model is None else outcome.model.scores_before_tuning or outcome.model.scores


def is_own_loop(settings: Mapping[str, object]) -> bool:
    """Return whether a run's recipe is that of `p2pfl.gossip`."""
    return settings.get("model") == "own" and settings.get("rounds") == 0


def is_higher_better(name: str) -> bool | None:
    """Return whether a higher value of a score is better, or None if its name does not tell."""
    if name.endswith(_HIGHER_IS_BETTER):
        return True
    return False if name.endswith(_LOWER_IS_BETTER) else None


def format_score(name: str, value: float | None) -> str:
    """Format a value of the score `name` for display: an accuracy in percent, and a loss with four digits."""
    if value is None:
        return "–"
    if name.endswith(_FRACTIONS) and 0 <= value <= 1:  # a loop may log a percentage
        return format_percent(value)
    return f"{value:.{_DECIMALS[name]}f}" if name in _DECIMALS else format_digits(value, 4)


def combine_scores(models: Iterable[Mapping[str, float | None]]) -> dict[str, Score]:
    """Return the mean and the worst of each score, given the scores of each peer's model. Skip non-finite values."""
    values: dict[str, list[float]] = {}
    for scores in models:
        for name, value in scores.items():
            if isinstance(value, int | float) and math.isfinite(value) and name not in PRIVACY_BUDGET:
                values.setdefault(name, []).append(float(value))
    return {name: Score(sum(each) / len(each), _worst(name, each)) for name, each in values.items()}


def _worst(name: str, values: Sequence[float]) -> float | None:
    prefers_high = is_higher_better(name)
    if len(values) < 2 or prefers_high is None:
        return None
    return min(values) if prefers_high else max(values)


def choose_metric(scores: Mapping[str, Score], preferred: Iterable[str] = ()) -> str | None:
    """Return the name of the score that describes a result best. `preferred` lists the user's own metrics."""
    return next((name for name in (*preferred, "mae", "accuracy", "loss") if name in scores), None)


def choose_peer_metric(scores: Mapping[str, Score], settings: Mapping[str, object]) -> str | None:
    """Return the score that describes a live peer's result best. For a loop, that may be a value that it has logged."""
    logged = [name for name in scores if not name.endswith("loss")] if is_own_loop(settings) else []
    return choose_metric(scores, ["accuracy", *logged])


def merge_outcomes(outcomes: Sequence[Outcome]) -> Outcome:
    """Return the outcome of a live run, given the outcomes of its peers.

    The peers that completed the most rounds describe the run. Those that left earlier count only if they have saved
    the common model.
    """
    rounds = max(outcome.rounds for outcome in outcomes)
    finishers = [outcome for outcome in outcomes if _has_common_model(outcome)]
    if not finishers:
        finishers = [outcome for outcome in outcomes if outcome.rounds == rounds]
    first = min(finishers, key=lambda outcome: get_args(End).index(outcome.end))
    model = _merge_models([outcome.model for outcome in finishers if outcome.model is not None])
    preferred_metrics = [outcome.metric for outcome in finishers if outcome.metric]
    return replace(
        first,
        rounds=rounds,
        metric=None if model is None else choose_metric(model.scores, preferred_metrics),
        model=model,
        other_models=_merge_other_models(finishers),
        baselines=_merge_baselines(first.baselines, finishers),
        participants=_merge_participants(outcomes),
    )


def _merge_other_models(outcomes: Sequence[Outcome]) -> tuple[SavedModel, ...]:
    """Merge the peers' further models into one entry for each kind."""
    others = [other for outcome in outcomes for other in outcome.other_models]
    merged = []
    for kind in get_args(ModelKind):
        model = _merge_models([other for other in others if other.kind == kind])
        if model is not None:
            merged.append(model)
    return tuple(merged)


def _merge_baselines(names: Iterable[str], outcomes: Sequence[Outcome]) -> dict[str, dict[str, Score]]:
    """Merge the baselines that all peers have. A mean over fewer peers could not be compared with the model's."""
    merged = {}
    for name in names:
        if all(name in outcome.baselines for outcome in outcomes):
            merged[name] = _merge_scores([outcome.baselines[name] for outcome in outcomes])
    return merged


def _merge_participants(outcomes: Sequence[Outcome]) -> tuple[Participant, ...]:
    """Return the most complete record that any peer has of each participant."""
    participants: dict[str, Participant] = {}
    for outcome in outcomes:
        for participant in outcome.participants:
            known = participants.setdefault(participant.name, participant)
            if _completeness(participant) > _completeness(known):
                participants[participant.name] = participant
    return tuple(participants.values())


def _has_common_model(outcome: Outcome) -> bool:
    return outcome.model is not None and outcome.model.kind == "common"


def _completeness(participant: Participant) -> tuple[int, int]:
    return participant.rounds or 0, participant.expected_averages or 0


def _merge_models(models: Sequence[SavedModel]) -> SavedModel | None:
    if not models:
        return None
    return SavedModel(
        models[0].kind,
        max(model.round for model in models),
        _merge_scores([model.scores for model in models]),
        tuple(file for model in models for file in model.files),
        {name: accuracy for model in models for name, accuracy in model.accuracies.items()},
    )


def _merge_scores(peers: Sequence[Mapping[str, Score]]) -> dict[str, Score]:
    return combine_scores({name: score.mean for name, score in scores.items()} for scores in peers)
