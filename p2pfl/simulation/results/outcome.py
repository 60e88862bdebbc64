"""Builds the record of a simulation's outcome."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from msgspec.structs import asdict, replace

from p2pfl.simulation.results.fine_tuning import TunedModels
from p2pfl.simulation.results.record import SimulationRecorder, mean_extra_metrics
from p2pfl.telemetry.run_folder.outcome import Outcome, Participant, SavedModel, choose_metric, combine_scores
from p2pfl.telemetry.run_folder.outcome_from_folder import model_files
from p2pfl.telemetry.run_folder.outcome_from_summary import derive_outcome, stored_outcome

_MAX_LISTED_PEERS = 1000  # more would make summary.json too large to read


def build_outcome(
    record: SimulationRecorder,
    summary: Mapping[str, Any],
    previous: Mapping[str, Any],
    tuned: TunedModels | None = None,
) -> Outcome:
    """Return the outcome of a simulation whose models have been saved.

    Args:
        previous: The summary of the earlier part of a resumed run, or an empty mapping.
    """
    problem = record.problem
    files = model_files(record.folder) if record.folder is not None and record.models_saved else ()
    outcome = derive_outcome(summary, asdict(problem.recipe), files)
    if (earlier := stored_outcome(previous)) is not None:  # its baselines have more scores than the summary's entries
        baselines = {name: earlier.baselines.get(name, scores) for name, scores in outcome.baselines.items()}
        outcome = replace(outcome, baselines=baselines)
        if record.last is None and earlier.rounds == outcome.rounds and outcome.model is not None:
            return replace(earlier, end=outcome.end, reason=outcome.reason, baselines=baselines)
    if problem.peers <= _MAX_LISTED_PEERS:
        steps = record.steps.tolist()
        participants = tuple(Participant(name, steps=steps[peer]) for peer, name in enumerate(problem.names))
        outcome = replace(outcome, participants=participants)
    if outcome.model is None or record.last is None:
        return outcome
    model = outcome.model if tuned is None else _with_tuned_scores(outcome.model, record, tuned)
    if problem.peers > _MAX_LISTED_PEERS:
        model = replace(model, accuracies={})
    elif tuned is None and record.last_evaluated is not record.last:
        model = replace(model, accuracies=_accuracies(record))
    preferred = [metric.name for metric in problem.metrics if metric.gets == "outputs"]
    if problem.optimum is not None:  # the targets of a synthetic objective have no unit
        preferred.append("loss")
    return replace(outcome, model=model, metric=choose_metric(model.scores, preferred))


def _accuracies(record: SimulationRecorder) -> dict[str, float]:
    report = record.last_evaluated
    if report is None or report.test_accuracy is None:
        return {}
    values = zip(record.problem.names, report.test_accuracy.tolist(), strict=True)
    return {name: accuracy for name, accuracy in values if not np.isnan(accuracy)}


def _with_tuned_scores(model: SavedModel, record: SimulationRecorder, tuned: TunedModels) -> SavedModel:
    """Describe the fine-tuned models by all of their scores. The summary has only one."""
    assert record.last is not None
    present, honest = np.flatnonzero(record.last.present).tolist(), record.honest_peers(record.last)
    scores = combine_scores(tuned.evaluations[peer].scores for peer in honest)
    if record.problem.metrics and honest:
        custom = record.own.evaluate(model.round, present, tuned.trained, honest)
        scores |= combine_scores([{**mean_extra_metrics(custom.per_peer, record.last.present), **custom.network}])
    accuracies = {record.problem.names[peer]: tuned.evaluations[peer].accuracy for peer in honest}
    known = {name: accuracy for name, accuracy in accuracies.items() if accuracy is not None}
    return replace(model, kind="fine-tuned", scores=scores | model.scores, accuracies=known)
