"""Builds the summary.json contents of a simulated run, in the same format as for live runs."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
import torch

from p2pfl.data.heterogeneity import measure_heterogeneity
from p2pfl.graphs.named import is_generator_spec
from p2pfl.learning.decision import class_counts
from p2pfl.learning.verdict.few_groups import describe_few_groups
from p2pfl.optimization.losses import loss_for_model
from p2pfl.recipe.protocol_rules import build_averaging
from p2pfl.simulation.results.final_scores import AdaptedModels, FinalScores, collect_final_scores
from p2pfl.simulation.results.record import SimulationRecorder
from p2pfl.simulation.setup.data_split import labels_of
from p2pfl.simulation.setup.engine_interface import FinalState
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import is_adaptive
from p2pfl.telemetry.run_folder.outcome import Outcome
from p2pfl.telemetry.run_folder.summary import (
    SimulationSummary,
    describe_personalization,
    main_score_entry,
    score_entry,
)
from p2pfl.telemetry.run_folder.tables import TRAIN_OBJECTIVE
from p2pfl.telemetry.version import installed_version
from p2pfl.types import AUTO
from p2pfl.vectors.layout import ModelLayout


@dataclass(frozen=True)
class RunContext:
    """What a simulation's summary states about the way in which it was run.

    Attributes:
        engine: The name of the engine that ran the simulation.
        engine_reason: The reason why this engine was selected.
        previous: The totals of the earlier part of a resumed run, or an empty mapping.
        unused_settings: Why each given setting has had no effect.
    """

    layout: ModelLayout
    engine: str
    engine_reason: str
    previous: Mapping[str, Any]
    unused_settings: dict[str, str]


def build_summary(
    record: SimulationRecorder, ending: FinalState, context: RunContext, outcome: Outcome, scores: FinalScores
) -> SimulationSummary:
    """Build the summary of a simulated run from its outcome. `scores` are also known if the run has left no model."""
    problem = record.problem
    recipe = problem.recipe
    last = record.last
    previous = context.previous
    layout = context.layout
    failures = dict(previous.get("failures", {}))
    for reason, count in ending.failures.items():
        failures[reason] = failures.get(reason, 0) + count
    final = record.rounds[-1] if record.rounds else {}
    lowest, lowest_unknown, curvature = record.optimality.minimum_info
    summary: SimulationSummary = {
        "version": installed_version(),
        "revision": 4,  # see `migrations.sweeps.corrected_runs`
        "peers": problem.peers,
        "rounds": outcome.rounds,
        # Inline edge lists and file paths are not suitable as display names.
        "topology": recipe.topology if is_generator_spec(recipe.topology) else problem.schedule.name,
        "is_adaptive": is_adaptive(recipe),
        "algorithm": recipe.algorithm,
        "objective": recipe.objective,
        "seed": recipe.seed,
        "wall_s": round(previous.get("wall_s", 0.0) + record.elapsed_s, 3),
        "accuracy": score_entry(scores.test.get("accuracy")),
        "alone": main_score_entry(outcome.baselines.get("alone", {})),
        "pooled": main_score_entry(outcome.baselines.get("pooled", {})),
        "fedavg": main_score_entry(outcome.baselines.get("fedavg", {})),
        "trivial": _trivial_accuracy(problem),
        "trivial_loss": _trivial_loss(problem),
        "loss": score_entry(scores.test.get("loss")),
        "metrics": scores.metrics,
        "mean_model": scores.average,
        "best": None if record.best is None else record.best.summary,
        "consensus_distance": final.get("consensus_distance"),
        "relative_distance": final.get("relative_distance"),
        "bytes_sent": _run_total("bytes_sent", record, previous),
        "bytes_received": _run_total("bytes_received", record, previous),
        "failures": failures,
        "stopped": outcome.reason_code == "interrupted",
        "error": None,
        "ended_early": outcome.reason or None,
        "converged": outcome.end == "converged",
        "engine": context.engine,
        "why": context.engine_reason,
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
        "steps": _run_total("steps", record, previous),
        "simulated_s": final.get("simulated_time_s"),
        "present": int(last.present.sum()) if last is not None else problem.peers,
        "warnings": list(dict.fromkeys([*previous.get("warnings", []), *record.warnings])),
        "identity": dict(problem.identity),
        "facts": dict(ending.facts),
        "folder": str(record.folder) if record.folder is not None else None,
        "outcome": outcome.to_dict(),
    }
    if TRAIN_OBJECTIVE in outcome.scores:
        summary["objective_decay"] = record.objective.decay
    if uncertainty := describe_few_groups(problem.data.test, outcome.mean("accuracy")):
        summary["uncertainty"] = uncertainty
    if previous.get("references"):
        summary["references"] = previous["references"]
    if context.unused_settings:
        summary["unused_settings"] = context.unused_settings
    return summary


def _run_total(column: str, record: SimulationRecorder, previous: Mapping[str, Any]) -> int:
    """Return the sum of a column of rounds.csv, including the part of the run before it was resumed."""
    earlier: int = previous.get(column, 0)
    return earlier + sum(int(row[column] or 0) for row in record.rounds)


def _trivial_accuracy(problem: Problem) -> float | None:
    """Return the accuracy of always predicting the most frequent test class, or None if there are no classes."""
    counts = class_counts(problem.data.test)
    return max(counts) / sum(counts) if counts else None


def build_failure_summary(record: SimulationRecorder, context: RunContext, outcome: Outcome) -> SimulationSummary:
    """Build the summary of a run that an error has ended. It is marked as stopped, so that a sweep repeats the run."""
    ended = f"an error ended the run after round {outcome.rounds}"
    no_models = FinalState(torch.empty(0, context.layout.size), outcome.rounds, facts={"ended": ended})
    summary = build_summary(record, no_models, context, outcome, collect_final_scores(record, epsilon=None))
    planned = record.problem.recipe.rounds
    summary["stopped"] = True
    summary["error"] = outcome.reason
    summary["ended_early"] = f"{ended} of {planned}" if outcome.rounds < planned else None
    return summary


def with_new_end(earlier: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
    """Return the earlier summary of a resumed run that has completed no further round, with its new end."""
    return {**earlier, "stopped": new["stopped"], "error": new["error"], "ended_early": new["ended_early"]}


def adaptation_entries(problem: Problem, adapted: AdaptedModels) -> dict[str, Any]:
    """Return the entries for the fine-tuned and the personalized models, and for the clients' own test data."""
    entries: dict[str, Any] = {"tuned": main_score_entry(adapted.tuned_scores)}
    if problem.recipe.personalize:
        names = [problem.names[peer] for peer in adapted.personalized]
        entries["personalization"] = describe_personalization(names, problem.peers)
    if adapted.tuned_validation is not None:
        entries["tuned_validation"] = adapted.tuned_validation
    if adapted.own is None:
        return entries
    own: dict[str, Any] = {name: score_entry(adapted.own.scores.get(f"own_{name}")) for name in ("accuracy", "loss")}
    own["by_peer"] = adapted.own.by_peer
    for kind, result in (("tuned", adapted.own_tuned), ("personalized", adapted.own_personalized)):
        if result is not None:
            own[kind] = {**(main_score_entry(result.scores, "own_") or {}), "by_peer": result.by_peer}
    if adapted.own_validation is not None:
        own["validation"] = adapted.own_validation
    return {**entries, "own_test": own}


def _trivial_loss(problem: Problem) -> float | None:
    """Return the test loss of the best constant prediction, if the run has its default loss."""
    test = problem.test
    model_loss = loss_for_model(problem.recipe.model)
    has_default_loss = problem.loss == model_loss and problem.recipe.loss == AUTO and problem.objective is None
    if test is None or not has_default_loss or not getattr(test, "is_standard", True):
        return None
    if counts := class_counts(test):
        fractions = np.array([count for count in counts if count]) / sum(counts)
        return float(-fractions @ np.log(fractions))
    is_regression = problem.data.task == "regression" and len(test) > 1
    if is_regression and model_loss is not None:
        return float(model_loss(test.targets.mean(0).expand_as(test.targets), test.targets))
    return float(test.targets.double().var(dim=0, correction=0).mean()) if is_regression else None
