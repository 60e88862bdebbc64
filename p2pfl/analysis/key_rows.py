"""Selects the few metrics that mean something for a run and that its diagnosis does not show, for the terminal."""

from collections.abc import Iterator
from typing import Any, TypeAlias

from p2pfl.analysis.overview import format_fact
from p2pfl.printable import format_names
from p2pfl.telemetry.run_folder.outcome import Outcome, format_score
from p2pfl.telemetry.run_folder.quantities import QUANTITIES, are_identical

_Rows: TypeAlias = Iterator[tuple[str, str]]

_MAX_SPECTRAL_GAP = 0.999  # a larger one means that every round averages all models
_MIN_SKEW = 0.1  # of labels or sizes
_MIN_TRAFFIC_RATIO = 1.5  # of the busiest peer to the mean
_MAX_SCORES = 6
_MAX_SITES = 12
_SCORE_LABELS = {
    "loss": "test loss",
    "own_loss": QUANTITIES["own_test_loss"].name,
    **{key: QUANTITIES[key].name for key in ("own_accuracy", "own_validation_accuracy", "own_validation_loss")},
}
_COST_UNITS = {"rounds": "rounds", "steps": "steps per peer", "wall_s": "s", "simulated_s": "simulated s"}


def select_key_rows(outcome: Outcome, facts: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the names and formatted values of the metrics, given the result of `summarize_run`."""
    return [
        *_further_scores(outcome),
        *_cost_of_target(facts),
        *_convergence(facts),
        *_site_weights(facts),
        *_traffic(facts),
        *_heterogeneity(facts),
    ]


def _further_scores(outcome: Outcome) -> _Rows:
    standard = "accuracy" if "accuracy" in outcome.scores else "loss"
    shown = (outcome.metric, standard, "validation_accuracy", "validation_loss", "train_objective")
    for name in [name for name in outcome.scores if name not in shown][:_MAX_SCORES]:
        alone = outcome.baselines.get("alone", {}).get(name)
        comparison = "" if alone is None else f" (alone {format_score(name, alone.mean)})"
        yield _SCORE_LABELS.get(name, name), format_score(name, outcome.mean(name)) + comparison


def _cost_of_target(facts: dict[str, Any]) -> _Rows:
    costs = facts["to_target"]
    if costs is None:
        return
    label = f"target {QUANTITIES[facts['target_metric']].heading}"
    if costs["rounds"] is None:
        yield label, "not reached"
        return
    parts = [f"{costs[name]:.4g} {unit}" for name, unit in _COST_UNITS.items() if costs[name] is not None]
    if costs["bytes"]:
        parts.append(f"{costs['bytes'] / 1e6:.3g} MB per peer")
    yield label, f"reached after {', '.join(parts)}"


def _convergence(facts: dict[str, Any]) -> _Rows:
    """Yield the label and text of each row on the objective, the convergence rate and the agreement of the models."""
    objective_key = "train_objective" if facts["excess_loss"] is None else "excess_loss"
    for key in (objective_key, "suboptimality"):
        if facts[key] is not None:
            yield QUANTITIES[key].heading, format_fact(facts, key)
    if rate := facts["rate"]:
        theory = f" (theory: {rate['theorem']:.4g})" if rate["theorem"] else ""
        yield "convergence rate", rate["measured"] + theory

    predicted = facts["predicted"] or {}
    gap = predicted.get("spectral_gap")
    relative_distance = facts["relative_distance"]
    mixes_partly = facts["peers"] > 2 and gap is not None and gap < _MAX_SPECTRAL_GAP
    models_differ = mixes_partly if relative_distance is None else not are_identical(relative_distance)
    if models_differ and facts["consensus_distance"]:
        text = format_fact(facts, "consensus_distance")
        if expected := predicted.get("consensus_distance"):
            settled = format_fact(facts, "consensus_distance_settled")
            text += f" (steady state: {settled}, or {expected:.3g} if the models drifted independently)"
        yield QUANTITIES["consensus_distance"].heading, text
    if mixes_partly:
        yield "spectral gap", f"{gap:.3g} (1 if one round makes all models agree)"


def _site_weights(facts: dict[str, Any]) -> _Rows:
    weighting = facts["site_weights"]
    if weighting and weighting["rule"] != "peers":
        sites = [f"{name} {100 * weight:.0f} %" for name, weight in weighting["weights"].items()]
        yield "site weights", format_names(sites, _MAX_SITES)


def _traffic(facts: dict[str, Any]) -> _Rows:
    volume, senders = facts["volume"], facts["measured_peers"]
    if not volume["total"]:
        return
    text = f"{volume['per_round'] / 1e6:.3g} MB per round"
    if senders < facts["peers"]:
        text += " from this peer" if senders == 1 else f" from {senders} of the peers"
    busiest = volume["busiest"]
    if busiest["bytes"] > _MIN_TRAFFIC_RATIO * volume["total"] / senders:
        text += f", {100 * busiest['bytes'] / volume['total']:.0f} % of it from peer {busiest['peer']}"
    yield "models sent", text


def _heterogeneity(facts: dict[str, Any]) -> _Rows:
    skew = facts["heterogeneity"]
    if not skew or facts["measured_peers"] < 2:
        return
    if (skew["total_variation"] or 0) >= _MIN_SKEW:
        yield "label skew", f"{skew['total_variation']:.2f} (0 if all peers have the same mix of classes)"
    if (skew["gini"] or 0) >= _MIN_SKEW:
        yield "size imbalance", f"{skew['gini']:.2f} (0 if all peers have equally many samples)"
