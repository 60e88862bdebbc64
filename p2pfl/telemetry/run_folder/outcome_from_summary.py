"""Builds the record of an outcome from the entries of summary.json that all releases have in common."""

import re
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath, PureWindowsPath
from typing import Any

import msgspec
from msgspec.structs import replace

from p2pfl.storage.run_layout import MEAN_MODEL, MODELS_DIR, PERSONALIZED_DIR, VALIDATION_COLUMNS
from p2pfl.telemetry.run_folder.outcome import (
    End,
    ModelKind,
    Outcome,
    Participant,
    SavedModel,
    Score,
    choose_metric,
    combine_scores,
)

Entries = Mapping[str, Any]

_BASELINES = ("alone", "pooled", "fedavg")
_VERDICT_NAMES = {"mean absolute error": "mae"}  # the verdict's names for scores that the tables also have
_DIVERGENCE = re.compile(r"\bloss\b.* became |(contains|is) NaN or infinite")  # a summary has only the error's text


def stored_outcome(summary: Entries) -> Outcome | None:
    """Return the record in a summary, or None if it has no valid one."""
    try:
        return msgspec.convert(summary.get("outcome"), Outcome)
    except msgspec.ValidationError:
        return None


def read_outcome(summary: Entries, settings: Entries, files: Sequence[str] = ()) -> Outcome:
    """Return the record in a summary, or derive it if an earlier release wrote the summary.

    Args:
        settings: The run's recipe.
        files: The run's model files, relative to its folder.
    """
    if (outcome := stored_outcome(summary)) is not None:
        return outcome
    try:
        return derive_outcome(_without_foreign_scores(summary, settings), settings, files)
    except (AttributeError, KeyError, TypeError, ValueError):  # the summary is damaged, or was written by other code
        return Outcome("unfinished")


def is_own_loop(settings: Entries) -> bool:
    """Return whether a run's recipe is that of `p2pfl.gossip`."""
    return settings.get("model") == "own" and settings.get("rounds") == 0


def _without_foreign_scores(summary: Entries, settings: Entries) -> Entries:
    """Remove the scores that earlier releases took from the last round, although they saved other weights."""
    unscored = {**summary, "accuracy": None, "loss": None, "metrics": {}, "by_peer": {}}
    if is_own_loop(settings):
        return unscored
    if "by_peer" in summary:  # a demo
        has_other_weights = settings.get("tune") or settings.get("common_model")
        return unscored if has_other_weights and not settings.get("stop_after") else summary
    best = _final_best(summary)
    if "engine" in summary and (best or settings.get("common_model")):
        return {**summary, "metrics": {name: best.get(name) for name in VALIDATION_COLUMNS}}
    return summary


def derive_outcome(summary: Entries, settings: Entries, files: Sequence[str] = ()) -> Outcome:
    """Return the outcome of a simulation, demo or live peer whose summary has the scores of the saved models."""
    end, reason = _describe_end(summary)
    outcome = Outcome(end, reason, int(summary.get("rounds") or 0), int(settings.get("rounds") or 0) or None)
    if "peer" in summary:
        outcome = replace(outcome, participants=_participants(summary))
        models = _peer_models(summary, settings, files)
    else:
        outcome = replace(outcome, participants=tuple(map(Participant, summary.get("by_peer") or ())))
        models = _network_models(summary, settings, files)
    if models:
        metric = choose_metric(models[0].scores)
        outcome = replace(outcome, model=models[0], other_models=tuple(models[1:]), metric=metric)
    if "peer" in summary:
        return with_verdict(outcome, summary.get("verdict"))
    name = "accuracy" if summary.get("accuracy") or "by_peer" in summary else "loss"
    baselines = {baseline: _scores({name: summary[baseline]}) for baseline in _BASELINES if summary.get(baseline)}
    return replace(outcome, baselines=baselines)


def with_verdict(outcome: Outcome, verdict: Entries | None) -> Outcome:
    """Add the scores of a live peer's verdict, which were measured on the saved files with their decision rule."""
    if not verdict or outcome.model is None:
        return outcome
    rows = {
        row: combine_scores([{_VERDICT_NAMES.get(name, name): value for name, value in scores.items()}])
        for row, scores in verdict["scores"].items()
    }
    final = rows.get("together") or rows["alone"]  # a peer that has never averaged has only a local model
    model = replace(outcome.model, scores=outcome.model.scores | final)
    if "accuracy" in final:
        model = replace(model, accuracies=dict.fromkeys(model.accuracies, final["accuracy"].mean))
    return replace(
        outcome,
        metric=choose_metric(model.scores, [_VERDICT_NAMES.get(verdict["metric"], verdict["metric"])]),
        model=model,
        other_models=tuple(replace(other, scores=rows.get(other.kind, other.scores)) for other in outcome.other_models),
        baselines={"alone": rows["alone"]} if "together" in rows and "alone" in rows else {},
    )


def _describe_end(summary: Entries) -> tuple[End, str]:
    if error := summary.get("error"):
        return "diverged" if _DIVERGENCE.search(error) else "failed", error
    if summary.get("converged"):
        return "converged", ""
    reason = str(summary.get("stopped_by") or summary.get("ended_early") or "")
    if summary.get("stopped") or summary.get("stopped_by"):
        return "stopped", reason
    if reason:  # the engine has ended the simulation, for example because no peer was left
        return "diverged" if reason.startswith("training diverged") else "stopped", reason
    return "completed", ""


def _participants(summary: Entries) -> tuple[Participant, ...]:
    counts = summary.get("participation") or {}
    own = {summary["peer"]: {"rounds": summary.get("rounds_trained")}}
    names = dict.fromkeys([*(summary.get("members") or ()), *counts])
    return tuple(
        msgspec.convert({**own.get(name, {}), **counts.get(name, {}), "name": name}, Participant) for name in names
    )


def _final_best(summary: Entries) -> Entries:
    """Return the entry "best" if that round supplied the saved model, and otherwise an empty mapping."""
    best = summary.get("best") or {}
    return best if best.get("final") else {}


def _peer_models(summary: Entries, settings: Entries, files: Sequence[str]) -> list[SavedModel]:
    """Return a live peer's final model, followed by its personalized one if it has one."""
    agreement = summary.get("common_model") or {}
    if not summary.get("rounds") and not agreement.get("agreed"):
        return []
    kind: ModelKind = "own"
    round = _final_best(summary).get("round") or summary["rounds"]
    if agreement.get("agreed"):
        kind = "common"
        round = agreement["round"]
    elif settings.get("tune") and not summary.get("error"):
        kind = "fine-tuned"
    accuracy = (summary.get("accuracy") or {}).get("mean")
    scores = combine_scores([{"accuracy": accuracy, "loss": summary.get("loss")}, summary.get("metrics") or {}])
    accuracies = {summary["peer"]: scores["accuracy"].mean} if "accuracy" in scores else {}
    models = [SavedModel(kind, round, scores, _peer_file(summary.get("model")), accuracies)]
    if personalized := _personalized_files(files):
        models.append(SavedModel("personalized", round, files=personalized))
    return models


def _peer_file(path: str | None) -> tuple[str, ...]:
    """Return the path of a live peer's model relative to the run folder, unless it was rescued to another place."""
    if not path:
        return ()
    file = PureWindowsPath(path)  # splits at both kinds of slashes
    return (f"{MODELS_DIR}/{file.name}" if file.parent.name == MODELS_DIR else path,)


def _personalized_files(files: Sequence[str]) -> tuple[str, ...]:
    return tuple(file for file in files if PurePosixPath(file).parent.name == PERSONALIZED_DIR)


def _network_models(summary: Entries, settings: Entries, files: Sequence[str]) -> list[SavedModel]:
    """Return the peers' models of a simulation or demo, followed by their average and the personalized models."""
    is_simulated = "engine" in summary
    if not summary.get("rounds") or (is_simulated and summary.get("error")):
        return []
    round = _final_best(summary).get("round") or summary["rounds"]
    personalized = _personalized_files(files)
    average = tuple(file for file in files if is_simulated and PurePosixPath(file).stem == MEAN_MODEL)
    own_files = tuple(file for file in files if file not in (*personalized, *average))
    own = summary.get("own_test") or {}
    name = "accuracy" if summary.get("accuracy") else "loss"
    own_name = "accuracy" if own.get("accuracy") else "loss"
    own_validation = {f"own_{key}": value for key, value in own.get("validation", {}).items()}
    if summary.get("tuned"):
        kind: ModelKind = "fine-tuned"
        scores = _scores({name: summary["tuned"], **summary.get("tuned_validation", {})})
        scores |= _scores({f"own_{own_name}": own.get("tuned"), **own_validation})
    else:
        kind = "common" if settings.get("common_model") and not summary.get("stopped") else "own"
        scores = _scores({"accuracy": summary.get("accuracy"), "loss": summary.get("loss")})
        scores |= _scores(summary.get("metrics") or {})
        scores |= _scores({"own_accuracy": own.get("accuracy"), "own_loss": own.get("loss")})
        if not own.get("personalized"):
            scores |= _scores(own_validation)
    accuracies = {peer: value for peer, value in (summary.get("by_peer") or {}).items() if value is not None}
    models = [SavedModel(kind, round, scores, own_files, accuracies)]
    if is_simulated:
        mean_model = summary.get("mean_model") or {}
        mean_scores = _scores({"accuracy": mean_model.get("accuracy"), "loss": mean_model.get("loss")})
        models.append(SavedModel("average", round, mean_scores, average))
    if own.get("personalized"):
        own_scores = _scores({f"own_{own_name}": own["personalized"], **own_validation})
        models.append(SavedModel("personalized", round, own_scores, personalized))
    elif personalized:
        models.append(SavedModel("personalized", round, files=personalized))
    return models


def _scores(entries: Entries) -> dict[str, Score]:
    """Convert entries that are numbers or have the keys "mean" and "worst", and skip those without a finite value."""
    scores: dict[str, Score] = {}
    for name, entry in entries.items():
        pair = entry if isinstance(entry, Mapping) else {"mean": entry}
        known = combine_scores([{name: pair.get("mean")}])
        if name in known:
            scores[name] = Score(known[name].mean, pair.get("worst"))
    return scores
