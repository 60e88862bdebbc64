"""Defines the baselines of a simulated run: local-only training, training on pooled data, and FedAvg."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.recipe.from_settings import baseline_overrides
from p2pfl.recipe.recipe import NETWORK_MODEL_SETTINGS, Recipe
from p2pfl.simulation.results.simulated_run import SimulatedRun
from p2pfl.simulation.setup.pooled import pool_peers
from p2pfl.simulation.setup.problem import Problem
from p2pfl.storage.run_layout import BASELINES_DIR
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import Score, scores_before_tuning
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome, stored_outcome
from p2pfl.telemetry.run_folder.summary import main_score_entry

BASELINE_NAMES = ("alone", "pooled", "fedavg")


def build_baseline_problem(problem: Problem, name: str) -> Problem:
    """Return a copy of a simulation problem that runs the baseline "alone", "pooled" or "fedavg".

    Baselines run under ideal conditions, without delays, message loss, compression or Byzantine peers.
    """
    defaults = Recipe()
    ideal_network = {key: getattr(defaults, key) for key in NETWORK_MODEL_SETTINGS}
    overrides = {**ideal_network, **baseline_overrides(name, problem.recipe.fair_baselines), "engine": "auto"}
    baseline = replace(problem, recipe=msgspec.structs.replace(problem.recipe, **overrides))
    return pool_peers(baseline) if name == "pooled" else baseline


def attach_baselines(run: SimulatedRun, baselines: Mapping[str, SimulatedRun]) -> SimulatedRun:
    """Attach baseline runs to a simulated run, and add their scores to its summary on disk."""
    results = baseline_scores(run.summary, {name: baseline.summary for name, baseline in baselines.items()})
    if baselines and run.folder is not None:
        existing_paths = run.summary.get("references") or {}
        results["references"] = {**existing_paths, **{name: f"{BASELINES_DIR}/{name}" for name in baselines}}
    vectors, layout = run.trained
    run = replace(run, summary={**run.summary, **results}, vectors=vectors, layout=layout, references=baselines)
    if baselines:
        run.record.write_summary(run.summary)
    return run


def baseline_scores(summary: Mapping[str, Any], baselines: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the entries that add the scores in the baselines' summaries to the summary of a run."""
    added = {name: _scores_of_baseline(name, baseline) for name, baseline in baselines.items()}
    results: dict[str, Any] = {name: main_score_entry(scores) for name, scores in added.items()}
    if "own_test" in summary:
        own = {name: entry for name, scores in added.items() if (entry := main_score_entry(scores, "own_"))}
        results["own_test"] = summary["own_test"] | own
    if (outcome := stored_outcome(summary)) is not None:
        scored = {name: scores for name, scores in added.items() if results[name]}
        results["outcome"] = msgspec.structs.replace(outcome, baselines=outcome.baselines | scored).to_dict()
    return results


def _scores_of_baseline(name: str, summary: Mapping[str, Any]) -> dict[str, Score]:
    scores = scores_before_tuning(read_outcome(summary, {}))
    if name != "pooled":
        return scores
    # A single model has no worst peer, except on the clients' own data.
    return {key: score if key.startswith("own_") else Score(score.mean) for key, score in scores.items()}


def drop_incomplete_baselines(summary: Mapping[str, Any], folder: Path, rounds: int) -> dict[str, Any]:
    """Return a run's summary without the baselines that were stopped early or ran a different number of rounds."""
    paths = dict(summary.get("references") or {})
    complete = {name: path for name, path in paths.items() if _is_complete(folder / path, rounds)}
    incomplete = [name for name in BASELINE_NAMES if summary.get(name) and name not in complete]

    cleaned = dict(summary)
    if (outcome := stored_outcome(summary)) is not None:
        kept = {name: scores for name, scores in outcome.baselines.items() if name not in incomplete}
        cleaned["outcome"] = msgspec.structs.replace(outcome, baselines=kept).to_dict()
    for name in incomplete:
        cleaned[name] = None
    if paths:
        cleaned["references"] = complete
    return cleaned


def _is_complete(baseline_folder: Path, rounds: int) -> bool:
    """Return whether a baseline was not interrupted, and either ran `rounds` rounds or converged."""
    summary = RunFolder(baseline_folder).summary_or_empty()
    if summary.get("stopped"):
        return False
    return bool(summary.get("rounds") == rounds or summary.get("converged"))
