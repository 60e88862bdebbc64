"""Builds the summary.json contents of a simulated run, in the same format as for live runs."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.heterogeneity import measure_heterogeneity
from p2pfl.graphs.named import is_generator_spec
from p2pfl.learning.decision import class_counts
from p2pfl.learning.learner import Evaluation
from p2pfl.recipe.protocol_rules import build_averaging
from p2pfl.simulation.results.record import SimulationRecorder
from p2pfl.simulation.setup.data_split import labels_of
from p2pfl.simulation.setup.engine_interface import FinalState
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import is_adaptive
from p2pfl.telemetry.run_folder.summary import MeanAndWorst, SimulationSummary
from p2pfl.telemetry.version import installed_version
from p2pfl.types import AUTO
from p2pfl.vectors.layout import ModelLayout


def build_summary(
    problem: Problem,
    record: SimulationRecorder,
    ending: FinalState,
    layout: ModelLayout,
    *,
    engine: str,
    engine_reason: str,
    previous: Mapping[str, Any],
    error: str = "",
) -> SimulationSummary:
    """Build the summary of a simulated run, without computing the results of its baselines.

    Args:
        engine: The name of the engine that ran the simulation.
        engine_reason: The reason why this engine was selected.
        previous: The summary of the earlier part of a resumed run, or an empty mapping.
        error: The message of the error that ended the run, if any. Such a run is marked as stopped.
    """
    recipe = problem.recipe
    evaluated, last = record.last_evaluated, record.last
    if evaluated is None and last is not None and last.suboptimality is not None:  # the run has no test set
        evaluated = last
    accuracies = (
        None if evaluated is None or evaluated.test_accuracy is None else evaluated.test_accuracy[evaluated.present]
    )
    losses = None if evaluated is None or evaluated.test_loss is None else evaluated.test_loss[evaluated.present]
    failures = dict(previous.get("failures", {}))
    for reason, count in ending.failures.items():
        failures[reason] = failures.get(reason, 0) + count
    final = record.rounds[-1] if record.rounds else {}
    loss = _mean_and_worst(losses, worst=np.max)
    lowest, lowest_unknown, curvature = record.optimality.minimum_info
    return {
        "version": installed_version(),
        "revision": 3,  # see `sweeps.corrected_runs`
        "peers": problem.peers,
        "rounds": ending.round,
        # Inline edge lists and file paths are not suitable as display names.
        "topology": recipe.topology if is_generator_spec(recipe.topology) else problem.schedule.name,
        "is_adaptive": is_adaptive(recipe),
        "algorithm": recipe.algorithm,
        "objective": recipe.objective,
        "seed": recipe.seed,
        "wall_s": round(previous.get("wall_s", 0.0) + record.elapsed_s, 3),
        "accuracy": _mean_and_worst(accuracies, worst=np.min),
        "alone": previous.get("alone"),
        "pooled": previous.get("pooled"),
        "fedavg": previous.get("fedavg"),
        "trivial": max(counts) / sum(counts) if (counts := class_counts(problem.data.test)) else None,
        "trivial_loss": _trivial_loss(problem),
        "loss": loss,
        "metrics": _final_metrics(problem, record, ending),
        "mean_model": None
        if evaluated is None
        else {
            "accuracy": evaluated.mean_accuracy,
            "loss": evaluated.mean_loss,
            "suboptimality": evaluated.suboptimality,
            "gradient_norm": evaluated.gradient_norm,
        },
        "best": None if record.best is None else record.best.summary,
        "consensus_distance": final.get("consensus_distance"),
        "relative_distance": final.get("relative_distance"),
        "bytes_sent": previous.get("bytes_sent", 0) + sum(int(cells["bytes_sent"] or 0) for cells in record.rounds),
        "bytes_received": previous.get("bytes_received", 0)
        + sum(int(cells["bytes_received"] or 0) for cells in record.rounds),
        "failures": failures,
        "stopped": bool(error) or (record.stopped and ending.round < recipe.rounds),
        "error": error or None,
        "ended_early": None
        if record.has_converged
        else _early_end_reason(ending, recipe.rounds, record.stopped and not error),
        "converged": record.has_converged,
        "engine": engine,
        "why": engine_reason,
        "mixing": recipe.mixing,
        "model": recipe.model,
        "parameters": (layout.whole or layout).size,
        "share_bytes": build_averaging(recipe, layout, "0").exact_share_bytes,
        "data": recipe.data,
        "split": recipe.split,
        "alpha": recipe.alpha,
        "examples": int(sum(len(part) for part in problem.parts)),
        "heterogeneity": asdict(measure_heterogeneity(problem.parts, labels_of(problem.data))),
        "optimum": problem.optimum,
        "lowest": lowest,
        "lowest_unknown": lowest_unknown,
        "curvature": curvature,
        "steps": previous.get("steps", 0) + sum(int(cells["steps"] or 0) for cells in record.rounds),
        "simulated_s": final.get("simulated_time_s"),
        "present": int(last.present.sum()) if last is not None else problem.peers,
        "warnings": list(dict.fromkeys([*previous.get("warnings", []), *record.warnings])),
        "identity": dict(problem.identity),
        "facts": dict(ending.facts),
        "folder": str(record.folder) if record.folder is not None else None,
    }


def fine_tuned_metrics(evaluations: Sequence[Evaluation]) -> MeanAndWorst | None:
    """Return the mean and worst test accuracy of the fine-tuned models, or their test loss if there is no accuracy."""
    accuracies = np.array([evaluation.accuracy for evaluation in evaluations], dtype=np.float64)
    losses = np.array([evaluation.loss for evaluation in evaluations], dtype=np.float64)
    return _mean_and_worst(accuracies, worst=np.min) or _mean_and_worst(losses, worst=np.max)


def _final_metrics(problem: Problem, record: SimulationRecorder, ending: FinalState) -> dict[str, float]:
    """Return the mean of each additional metric over the peers, except for epsilon, of which only the largest holds."""
    metrics = dict(record.figures)
    if problem.recipe.privacy is not None:
        metrics.pop("epsilon", None)  # after an error, the last value may be from an earlier round
    if ending.epsilon is not None:
        metrics["epsilon"] = ending.epsilon
    return metrics


def _trivial_loss(problem: Problem) -> float | None:
    """Return the test loss of the best constant prediction, if the loss is the cross-entropy or the squared error."""
    test = problem.test
    has_default_loss = problem.loss is None and problem.recipe.loss == AUTO and problem.objective is None
    if test is None or not has_default_loss or not getattr(test, "is_standard", True):
        return None
    if counts := class_counts(test):
        fractions = np.array([count for count in counts if count]) / sum(counts)
        return float(-fractions @ np.log(fractions))
    is_regression = problem.data.task == "regression" and len(test) > 1
    return float(test.targets.double().var(dim=0, correction=0).mean()) if is_regression else None


def _early_end_reason(ending: FinalState, rounds: int, stopped: bool) -> str | None:
    """Return the reason why the run ended early, or None if it completed all requested rounds."""
    if ending.round >= rounds:
        return None
    if stopped:
        return f"stopped after round {ending.round} of {rounds}"
    reason = ending.facts.get("ended", f"the simulation engine ended the run after round {ending.round}")
    return f"{reason} of {rounds}"


def _mean_and_worst(values: npt.NDArray[np.float64] | None, worst: Any) -> MeanAndWorst | None:
    if values is None or np.isnan(values).all():
        return None
    valid = values[~np.isnan(values)]
    return {"mean": float(valid.mean()), "worst": float(worst(valid))}
