"""Describes the saved model of a run: its scores, and those of the baselines."""

from collections import Counter
from collections.abc import Sequence

from p2pfl.printable import pluralize
from p2pfl.telemetry.run_folder.outcome import Outcome, SavedModel, format_score

_BASELINE_NAMES = {"alone": "alone", "fedavg": "FedAvg", "pooled": "pooled data"}
_OTHER_MODEL_NAMES = {"average": "average of all models", "personalized": "personalized"}
_SCORE_NAMES = {"loss": "test loss", "own_accuracy": "accuracy on own data", "own_loss": "loss on own data"}
_VERDICTS: dict[str | None, str] = {
    "better": "clearly better",
    "worse": "clearly worse",
    "no clear difference": "no clear difference",
    "too few rows": "too few test rows to tell",
}
_CLOSE_TO_MAJORITY = 0.1  # a smaller lead over the majority class is worth knowing


def describe_result(outcome: Outcome, *, is_loop: bool) -> str:
    """Return a sentence with the saved model, its round and its main scores."""
    model = outcome.model
    if model is None:
        return "The run saved no model."
    is_single = model.kind == "common" or not _has_several_scores(model)
    saved = "final" if is_loop else "saved"  # a loop saves its weights itself
    kind = "" if model.kind == "own" else f"{model.kind} "
    if is_single:
        subject = f"The {saved} {kind}model, from round {model.round}, has"
    else:
        subject = f"The peers' {saved} {kind}models, from round {model.round}, have"
    if outcome.metric is None:
        hint = " To record one, call peer.log(test_accuracy=…) after the block." if is_loop else ""
        return f"{subject} no test score.{hint}"
    scores = [_describe_score(model, outcome.metric, with_spread=True)]
    standard = "accuracy" if "accuracy" in model.scores else "loss"
    if standard != outcome.metric and standard in model.scores:
        scores.append(_describe_score(model, standard, with_spread=False))
    return f"{subject} {' and '.join(scores)}."


def _has_several_scores(model: SavedModel) -> bool:
    return len(model.files) > 1 or any(score.worst is not None for score in model.scores.values())


def _are_scored_at_same_peers(model: SavedModel, other: SavedModel) -> bool:
    return len(model.files) == len(other.files) and _has_several_scores(model) == _has_several_scores(other)


def _describe_score(model: SavedModel, name: str, *, with_spread: bool) -> str:
    score = model.scores[name]
    mean = format_score(name, score.mean)
    text = f"{_SCORE_NAMES.get(name, name)} {mean}"
    if with_spread and score.worst is not None and (worst := format_score(name, score.worst)) != mean:
        return f"{text} on average (worst peer {worst})"
    return text


def describe_references(outcome: Outcome, majority: float | None) -> str:
    """Return a sentence with the scores of the baselines and the other saved models, or "" if there are none.

    Args:
        majority: The accuracy of always predicting the majority class, if it is known.
    """
    if outcome.model is None or outcome.metric is None:
        return ""
    references = {_BASELINE_NAMES.get(name, name): scores for name, scores in outcome.baselines.items()}
    others = {
        _OTHER_MODEL_NAMES.get(model.kind, model.kind): model.scores
        for model in outcome.other_models
        if model.kind == "average" or _are_scored_at_same_peers(model, outcome.model)
    }
    for metric in (outcome.metric, "accuracy", "loss"):  # the baselines may lack the user's metric
        result = format_score(metric, outcome.mean(metric))
        values = {name: format_score(metric, each[metric].mean) for name, each in references.items() if metric in each}
        for name, scores in others.items():
            if metric in scores and format_score(metric, scores[metric].mean) != result:
                values[name] = format_score(metric, scores[metric].mean)
        if metric == "accuracy" and majority and (outcome.mean(metric) or 1) < majority + _CLOSE_TO_MAJORITY:
            values["always the majority class"] = format_score(metric, majority)
        if values and metric in outcome.scores:
            listed = ", ".join(f"{name} {value}" for name, value in values.items())
            return f"For comparison, {_SCORE_NAMES.get(metric, metric)}: {listed}."
    return ""


def describe_verdicts(outcomes: Sequence[str | None]) -> str:
    """Return a sentence on whether the difference from training alone is significant, given each peer's outcome."""
    counts = Counter(_VERDICTS[outcome] for outcome in outcomes if outcome in _VERDICTS)
    if not counts:
        return ""
    if counts.most_common(1)[0][1] == len(outcomes):
        return f"Against alone: {next(iter(counts))}."
    listed = ", ".join(f"{text} at {count}" for text, count in counts.items())
    return f"Against alone: {listed} of {len(outcomes)} peers."


def describe_early_end(outcome: Outcome, *, is_running: bool) -> str:
    """Return a sentence that says why a run has fewer rounds than planned, or "" if the state explains it."""
    planned = f" of its {pluralize(outcome.planned_rounds, 'round')}" if outcome.planned_rounds else ""
    progress = f"after {outcome.rounds}{planned}" if planned else f"after {pluralize(outcome.rounds, 'round')}"
    match outcome.end:
        case "unfinished":
            return "The run is still going." if is_running else f"The run was killed {progress}."
        case "failed":
            return f"The run failed {progress}: {outcome.reason.partition('. ')[0].removesuffix('.')}."
        case "stopped" if outcome.planned_rounds and outcome.rounds < outcome.planned_rounds:
            return f"The run was stopped {progress}."
        case _:
            return ""
