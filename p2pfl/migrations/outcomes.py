"""Derives the entry "outcome" of summary.json from the other entries, which are all that earlier releases wrote.

The results are the JSON form of `telemetry.run_folder.outcome.Outcome`. The names in this module are those of the
stored files, and do not follow later changes.
"""

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal

Entries = Mapping[str, Any]
Record = dict[str, Any]  # the JSON form of an outcome, or of a part of one

_BASELINES = ("alone", "pooled", "fedavg")
_VALIDATION_SCORES = ("validation_accuracy", "validation_loss")
_PRIVACY_BUDGET = ("epsilon", "epsilon_left")  # stored with the metrics, but no scores
_VERDICT_NAMES = {"mean absolute error": "mae"}
_DIVERGENCE = re.compile(r"\bloss\b.* became |(contains|is) NaN or infinite")


def derive_outcome(summary: Entries, settings: Entries, files: Sequence[str], last_round: Entries) -> Record:
    """Return the outcome of a simulation, demo or live peer whose summary has none.

    Args:
        settings: The run's recipe.
        files: The run's model files, relative to its folder and with forward slashes.
        last_round: The last row of a simulation's rounds.csv, or an empty mapping.
    """
    summary = _without_foreign_scores(summary, settings)
    end, reason = _describe_end(summary)
    outcome: Record = {
        "end": end,
        "reason": reason,
        "rounds": int(summary.get("rounds") or 0),
        "planned_rounds": int(settings.get("rounds") or 0) or None,
    }
    if "peer" in summary:
        outcome["participants"] = _participants(summary)
        models = _peer_models(summary, settings, files)
    else:
        outcome["participants"] = [{"name": name} for name in summary.get("by_peer") or ()]
        outcome["baselines"] = _baselines(summary)
        models = _network_models(summary, settings, files)
    if not models:
        return outcome
    model, *other_models = models
    outcome |= {"model": model, "other_models": other_models, "metric": _metric(model["scores"], settings)}
    if "peer" in summary and summary.get("verdict"):
        _add_verdict(outcome, summary["verdict"])
    if last_round.get("test_loss") == "" and int(last_round["round"]) < outcome["rounds"]:
        _remove_stale_scores(outcome)
    return with_scores_before_tuning(outcome, summary)


def with_scores_before_tuning(outcome: Record, summary: Entries) -> Record:
    """Complete a simulation's outcome of release 0.3.0, which has these scores only in the other entries."""
    model = outcome.get("model")
    if not model or "engine" not in summary:
        return outcome
    if model["kind"] != "fine-tuned" or model.get("scores_before_tuning"):
        return outcome
    return {**outcome, "model": {**model, "scores_before_tuning": _network_scores(summary)}}


def end_of_error(error: str) -> Literal["diverged", "failed"]:
    """Return how a run has ended of which an earlier release has stored only the error's message."""
    return "diverged" if _DIVERGENCE.search(error) else "failed"


def is_test_loss_the_objective(summary: Entries, tolerance: float) -> bool:
    """Return whether the test loss of a quadratic run can stand in for the objective, which earlier releases lack.

    The two are equal, up to the relative `tolerance`, unless there is weight decay.
    """
    average = summary.get("mean_model") or {}
    if average.get("loss") is None or average.get("suboptimality") is None:
        return False
    return math.isclose(average["loss"], summary["lowest"] + average["suboptimality"], rel_tol=tolerance)


def _without_foreign_scores(summary: Entries, settings: Entries) -> Entries:
    """Remove the scores that were taken from the last round, although other weights were saved."""
    unscored: Entries = {**summary, "accuracy": None, "loss": None, "metrics": {}, "by_peer": {}}
    if _is_own_loop(settings):
        return unscored
    if "by_peer" in summary:  # a demo
        has_other_weights = settings.get("tune") or settings.get("common_model")
        return unscored if has_other_weights and not settings.get("stop_after") else summary
    best = _final_best(summary)
    if "engine" in summary and (best or settings.get("common_model")):
        metrics = {name: best.get(name) for name in _VALIDATION_SCORES}
        average = {name: (summary.get("mean_model") or {}).get(name) for name in ("accuracy", "loss")}
        alone = None if settings.get("common_model") else summary.get("alone")  # the local models were averaged
        return {**summary, "metrics": metrics, "mean_model": average, "alone": alone}
    return summary


def _remove_stale_scores(outcome: Record) -> None:
    """Remove the scores that were taken from an earlier round, because the last one was not evaluated."""
    model = outcome["model"]
    is_from_last_round = model["kind"] == "own" and model["round"] == outcome["rounds"]
    if not is_from_last_round or "loss" not in model["scores"]:
        return
    outcome["metric"] = None
    model["scores"] = {name: score for name, score in model["scores"].items() if name.startswith("own_")}
    for other in outcome["other_models"]:
        if other["kind"] == "average":
            other["scores"] = {}


def _add_verdict(outcome: Record, verdict: Entries) -> None:
    """Add the scores of a live peer's verdict, which has scored the saved files."""
    rows = {}
    for row, values in verdict["scores"].items():
        rows[row] = _scores({_VERDICT_NAMES.get(name, name): value for name, value in values.items()})
    final = rows.get("together") or rows["alone"]  # a peer that has never averaged has only a local model
    model = outcome["model"]
    model["scores"] |= final
    if "accuracy" in final:
        model["accuracies"] = dict.fromkeys(model["accuracies"], final["accuracy"]["mean"])
    for other in outcome["other_models"]:
        other["scores"] = rows.get(other["kind"], {})
    metric: str = verdict["metric"]
    outcome["metric"] = _first_known(model["scores"], [_VERDICT_NAMES.get(metric, metric)])
    if "together" in rows and "alone" in rows:
        outcome["baselines"] = {"alone": rows["alone"]}


def _is_own_loop(settings: Entries) -> bool:
    return settings.get("model") == "own" and settings.get("rounds") == 0


def _metric(scores: Entries, settings: Entries) -> str | None:
    """Return the name of the score that describes a result best. For a loop, that may be a value that it has logged."""
    logged = [name for name in scores if not name.endswith("loss")] if _is_own_loop(settings) else []
    return _first_known(scores, ["accuracy", *logged])


def _first_known(scores: Entries, preferred: Sequence[str]) -> str | None:
    return next((name for name in (*preferred, "mae", "accuracy", "loss") if name in scores), None)


def _baselines(summary: Entries) -> Record:
    """Return the scores of each baseline of a simulation or demo."""
    name = "accuracy" if "by_peer" in summary else _main_score(summary)
    own = summary.get("own_test") or {}
    baselines = {}
    for baseline in _BASELINES:
        if summary.get(baseline):
            baselines[baseline] = _scores({name: summary[baseline], f"own_{_main_score(own)}": own.get(baseline)})
    return baselines


def _network_scores(summary: Entries) -> Record:
    """Return the scores of the peers' models in a simulation or demo, before any fine-tuning."""
    own = summary.get("own_test") or {}
    scores = _scores({"accuracy": summary.get("accuracy"), "loss": summary.get("loss")})
    scores |= _scores(summary.get("metrics") or {})
    return scores | _scores({"own_accuracy": own.get("accuracy"), "own_loss": own.get("loss")})


def _main_score(entries: Entries) -> str:
    """Return the score that the entries for baselines and fine-tuned models contain."""
    return "accuracy" if entries.get("accuracy") else "loss"


def _describe_end(summary: Entries) -> tuple[str, str]:
    if error := summary.get("error"):
        return end_of_error(error), error
    if summary.get("converged"):
        return "converged", ""
    reason = str(summary.get("stopped_by") or summary.get("ended_early") or "")
    if summary.get("stopped") or summary.get("stopped_by"):
        return "stopped", reason
    if reason:  # the engine has ended the simulation, for example because no peer was left
        return "diverged" if reason.startswith("training diverged") else "stopped", reason
    return "completed", ""


def _participants(summary: Entries) -> list[Record]:
    counts = summary.get("participation") or {}
    own = {summary["peer"]: {"rounds": summary.get("rounds_trained")}}
    names = dict.fromkeys([*(summary.get("members") or ()), *counts])
    return [{**own.get(name, {}), **counts.get(name, {}), "name": name} for name in names]


def _final_best(summary: Entries) -> Entries:
    """Return the entry "best" if that round supplied the saved model, and otherwise an empty mapping."""
    best = summary.get("best") or {}
    return best if best.get("final") else {}


def _peer_models(summary: Entries, settings: Entries, files: Sequence[str]) -> list[Record]:
    """Return a live peer's final model, followed by its personalized one if it has one."""
    agreement = summary.get("common_model") or {}
    if not summary.get("rounds") and not agreement.get("agreed"):
        return []
    kind = "own"
    round = summary.get("model_round") or _final_best(summary).get("round") or summary["rounds"]
    if agreement.get("agreed"):
        kind = "common"
        round = agreement["round"]
    elif settings.get("tune") and not summary.get("error"):
        kind = "fine-tuned"
    scores = _scores(summary.get("metrics") or {})
    scores |= _scores({"accuracy": (summary.get("accuracy") or {}).get("mean"), "loss": summary.get("loss")})
    accuracies = {summary["peer"]: scores["accuracy"]["mean"]} if "accuracy" in scores else {}
    models = [_model(kind, round, scores, _peer_file(summary.get("model"))) | {"accuracies": accuracies}]
    personalized = _personalized_files(files)
    if personalized or "personalized" in (summary.get("verdict") or {}).get("scores", ()):
        models.append(_model("personalized", round, {}, personalized))
    return models


def _peer_file(path: str | None) -> list[str]:
    """Return the path of a live peer's model relative to the run folder, unless it was rescued to another place."""
    if not path:
        return []
    *folders, name = re.split(r"[/\\]", path)
    return [f"models/{name}" if folders[-1:] == ["models"] else path]


def _personalized_files(files: Sequence[str]) -> list[str]:
    return [file for file in files if file.startswith("models/tuned/")]


def _network_models(summary: Entries, settings: Entries, files: Sequence[str]) -> list[Record]:
    """Return the peers' models of a simulation or demo, followed by their average and the personalized models."""
    is_simulated = "by_peer" not in summary
    if not summary.get("rounds") or (is_simulated and summary.get("error")):
        return []
    round = _final_best(summary).get("round") or summary["rounds"]
    personalized = _personalized_files(files)
    average = [file for file in files if is_simulated and file.endswith("/mean.safetensors")]
    own_files = [file for file in files if file not in (*personalized, *average)]
    own = summary.get("own_test") or {}
    own_name = f"own_{_main_score(own)}"
    own_validation = {f"own_{key}": value for key, value in own.get("validation", {}).items()}
    if summary.get("tuned"):
        kind = "fine-tuned"
        scores = _scores({_main_score(summary): summary["tuned"], **summary.get("tuned_validation", {})})
        scores |= _scores({own_name: own.get("tuned"), **own_validation})
    else:
        kind = "common" if settings.get("common_model") and not summary.get("stopped") else "own"
        scores = _network_scores(summary)
        if not own.get("personalized"):
            scores |= _scores(own_validation)
    accuracies = {peer: value for peer, value in (summary.get("by_peer") or {}).items() if value is not None}
    models = [_model(kind, round, scores, own_files) | {"accuracies": accuracies}]
    if is_simulated:
        models.append(_model("average", round, _scores(summary.get("mean_model") or {}), average))
    if own.get("personalized"):
        own_scores = _scores({own_name: own["personalized"], **own_validation})
        models.append(_model("personalized", round, own_scores, personalized))
    elif personalized:
        models.append(_model("personalized", round, {}, personalized))
    return models


def _model(kind: str, round: int, scores: Record, files: Sequence[str]) -> Record:
    return {"kind": kind, "round": int(round), "scores": scores, "files": files}


def _scores(entries: Entries) -> Record:
    """Convert entries that are numbers or have the keys "mean" and "worst", and skip those without a finite value."""
    scores = {}
    for name, entry in entries.items():
        pair = entry if isinstance(entry, Mapping) else {"mean": entry}
        mean = pair.get("mean")
        if isinstance(mean, int | float) and math.isfinite(mean) and name not in _PRIVACY_BUDGET:
            scores[name] = {"mean": float(mean), "worst": pair.get("worst")}
    return scores
