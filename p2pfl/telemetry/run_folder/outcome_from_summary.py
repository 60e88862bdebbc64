"""Reads the outcome in summary.json, and derives it from the other entries if an earlier release wrote the file."""

import re
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath, PureWindowsPath
from typing import Any

import msgspec
from msgspec.structs import replace

from p2pfl.storage.run_layout import MEAN_MODEL, MODELS_DIR, PERSONALIZED_DIR, VALIDATION_COLUMNS
from p2pfl.telemetry.run_folder.endings import End
from p2pfl.telemetry.run_folder.outcome import (
    ModelKind,
    Outcome,
    Participant,
    SavedModel,
    Score,
    choose_peer_metric,
    combine_scores,
    is_own_loop,
    with_verdict,
)

Entries = Mapping[str, Any]

_BASELINES = ("alone", "pooled", "fedavg")
_DIVERGENCE = re.compile(r"\bloss\b.* became |(contains|is) NaN or infinite")  # they stored only the error's text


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
    try:
        if (outcome := stored_outcome(summary)) is not None:
            return _with_scores_before_tuning(outcome, summary)
        return _derive_outcome(_without_foreign_scores(summary, settings), settings, files)
    except AttributeError, KeyError, OverflowError, TypeError, ValueError:  # the files were edited
        return Outcome("unfinished")


def read_earlier_error(error: str) -> Outcome:
    """Return the outcome of a failed run of which an earlier release has stored only the error's message."""
    return Outcome("diverged" if _DIVERGENCE.search(error) else "failed", error)


def _with_scores_before_tuning(outcome: Outcome, summary: Entries) -> Outcome:
    """Complete a simulation's record of release 0.3.0, which has these scores only in the other entries."""
    model = outcome.model
    if model is None or model.kind != "fine-tuned" or model.scores_before_tuning or "engine" not in summary:
        return outcome
    return replace(outcome, model=replace(model, scores_before_tuning=_network_scores(summary)))


def _without_foreign_scores(summary: Entries, settings: Entries) -> Entries:
    """Remove the scores that earlier releases took from the last round, although they saved other weights."""
    unscored: Entries = {**summary, "accuracy": None, "loss": None, "metrics": {}, "by_peer": {}}
    if is_own_loop(settings):
        return unscored
    if "by_peer" in summary:  # a demo
        has_other_weights = settings.get("tune") or settings.get("common_model")
        return unscored if has_other_weights and not settings.get("stop_after") else summary
    best = _final_best(summary)
    if "engine" in summary and (best or settings.get("common_model")):
        metrics = {name: best.get(name) for name in VALIDATION_COLUMNS}
        average = {name: (summary.get("mean_model") or {}).get(name) for name in ("accuracy", "loss")}
        alone = None if settings.get("common_model") else summary.get("alone")  # the local models were averaged
        return {**summary, "metrics": metrics, "mean_model": average, "alone": alone}
    return summary


def _derive_outcome(summary: Entries, settings: Entries, files: Sequence[str]) -> Outcome:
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
        metric = choose_peer_metric(models[0].scores, settings)
        outcome = replace(outcome, model=models[0], other_models=tuple(models[1:]), metric=metric)
    if "peer" in summary:
        verdict = summary.get("verdict")
        return with_verdict(outcome, verdict["metric"], verdict["scores"]) if verdict else outcome
    name = "accuracy" if "by_peer" in summary else _main_score(summary)
    own = summary.get("own_test") or {}
    baselines = {
        baseline: _scores({name: summary[baseline], f"own_{_main_score(own)}": own.get(baseline)})
        for baseline in _BASELINES
        if summary.get(baseline)
    }
    return _with_scores_before_tuning(replace(outcome, baselines=baselines), summary)


def _network_scores(summary: Entries) -> dict[str, Score]:
    """Return the scores of the peers' models in a simulation or demo, before any fine-tuning."""
    own = summary.get("own_test") or {}
    scores = _scores({"accuracy": summary.get("accuracy"), "loss": summary.get("loss")})
    scores |= _scores(summary.get("metrics") or {})
    return scores | _scores({"own_accuracy": own.get("accuracy"), "own_loss": own.get("loss")})


def _main_score(entries: Entries) -> str:
    """Return the score that the entries for baselines and fine-tuned models contain."""
    return "accuracy" if entries.get("accuracy") else "loss"


def _describe_end(summary: Entries) -> tuple[End, str]:
    if error := summary.get("error"):
        return read_earlier_error(error).end, error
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
    round = summary.get("model_round") or _final_best(summary).get("round") or summary["rounds"]
    if agreement.get("agreed"):
        kind = "common"
        round = agreement["round"]
    elif settings.get("tune") and not summary.get("error"):
        kind = "fine-tuned"
    scores = combine_scores([{"accuracy": (summary.get("accuracy") or {}).get("mean"), "loss": summary.get("loss")}])
    scores = combine_scores([summary.get("metrics") or {}]) | scores
    accuracies = {summary["peer"]: scores["accuracy"].mean} if "accuracy" in scores else {}
    models = [SavedModel(kind, round, scores, _peer_file(summary.get("model")), accuracies)]
    personalized = _personalized_files(files)
    if personalized or "personalized" in (summary.get("verdict") or {}).get("scores", ()):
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
    is_simulated = "by_peer" not in summary
    if not summary.get("rounds") or (is_simulated and summary.get("error")):
        return []
    round = _final_best(summary).get("round") or summary["rounds"]
    personalized = _personalized_files(files)
    average = tuple(file for file in files if is_simulated and PurePosixPath(file).stem == MEAN_MODEL)
    own_files = tuple(file for file in files if file not in (*personalized, *average))
    own = summary.get("own_test") or {}
    own_name = f"own_{_main_score(own)}"
    own_validation = {f"own_{key}": value for key, value in own.get("validation", {}).items()}
    if summary.get("tuned"):
        kind: ModelKind = "fine-tuned"
        scores = _scores({_main_score(summary): summary["tuned"], **summary.get("tuned_validation", {})})
        scores |= _scores({own_name: own.get("tuned"), **own_validation})
    else:
        kind = "common" if settings.get("common_model") and not summary.get("stopped") else "own"
        scores = _network_scores(summary)
        if not own.get("personalized"):
            scores |= _scores(own_validation)
    accuracies = {peer: value for peer, value in (summary.get("by_peer") or {}).items() if value is not None}
    models = [SavedModel(kind, round, scores, own_files, accuracies)]
    if is_simulated:
        models.append(SavedModel("average", round, _scores(summary.get("mean_model") or {}), average))
    if own.get("personalized"):
        own_scores = _scores({own_name: own["personalized"], **own_validation})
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
