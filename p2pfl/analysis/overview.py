"""Summarizes the measured and predicted metrics of a single run as a nested dict or a readable table."""

from dataclasses import asdict
from typing import TYPE_CHECKING, Any, TypeAlias

from p2pfl.analysis import measures, rates
from p2pfl.analysis.formats.numbers import format_quantity
from p2pfl.analysis.loading.interface import Measured, is_simulated, peers_of, shared_machines_note, topology_label
from p2pfl.analysis.missing_records import missing_records_to_json
from p2pfl.analysis.predictions import predict_run
from p2pfl.analysis.targets import Target
from p2pfl.printable import format_percent, pluralize
from p2pfl.telemetry.run_folder.quantities import QUANTITIES

if TYPE_CHECKING:
    import pandas as pd

_Row: TypeAlias = tuple[str, str, str]  # metric name, measured value and comparison
_ZERO_TOLERANCE = 1e-9  # a smaller rate is rounding error and counts as 0


def summarize_run(run: Measured, curve: "pd.DataFrame", target: float | None = None) -> dict[str, Any]:
    """Return a run's measured metrics and theoretical predictions as a dict, with None for missing values.

    Args:
        curve: The per-round metrics from `measures.curves`.
        target: A target in the run's main score. If given, the result includes the costs from `cost_to_target`.
    """
    final = measures.final_values(run, curve)
    last = {str(name): float(value) for name, value in curve.ffill().iloc[-1].dropna().items()}
    latest = last | final  # a single run also shows the values that its saved models lack
    traffic = measures.volume(run)
    heterogeneity = measures.label_heterogeneity(run)
    folder = getattr(run, "folder", None)
    goal = None if target is None else Target.of_run(curve, target)
    return {
        "folder": str(folder) if folder is not None else None,
        "peers": peers_of(run),
        "measured_peers": _count_measured_peers(run),
        "missing_records": missing_records_to_json([run]),
        "shared_machines": shared_machines_note([run]) or None,
        "rounds": int(curve["rounds"].iloc[-1]),
        "topology": topology_label(run),
        "algorithm": run.recipe.algorithm,
        "site_weights": run.summary.get("site_weights"),
        "seed": run.recipe.seed,
        "accuracy": _accuracy_spread(run, final),
        "mean_model_accuracy": latest.get("mean_model_accuracy"),
        "references": measures.baseline_accuracies(run),
        "test_loss": (final if has_saved_scores(run) else last).get("test_loss"),
        "train_objective": final.get("train_objective"),
        "mean_model_objective": final.get("mean_model_objective"),
        "excess_loss": final.get("excess_loss"),
        "consensus_distance": final.get("consensus_distance"),
        "consensus_distance_settled": final.get("consensus_distance_settled"),
        "relative_distance": final.get("relative_distance"),
        "contraction": rates.contraction(run),
        "suboptimality": final.get("suboptimality"),
        "rate": _convergence_rate(run),
        "gradient_norm": final.get("gradient_norm"),
        "own_accuracy": run.summary.get("own_test", {}).get("accuracy"),
        "metrics": {name: latest[name] for name in measures.custom_metric_names(run) if name in latest},
        "predicted": predict_run(run, curve),
        "volume": {
            "total": traffic.total,
            "per_peer": traffic.total / max(1, len(traffic.by_peer)),
            "per_round": traffic.per_round,
            "analytic_per_round": traffic.analytic_per_round,
            "number_bytes": measures.bytes_per_parameter(run),
            "busiest": {"peer": traffic.busiest[0], "bytes": traffic.busiest[1]} if traffic.busiest else None,
            "busiest_edge": _busiest_edge(traffic.by_edge),
        },
        "heterogeneity": asdict(heterogeneity) if heterogeneity is not None else None,
        "to_target": None if goal is None else goal.costs(curve),
        "target_metric": None if goal is None else goal.metric,
        "wall_s": final.get("wall_s"),
        "simulated_s": final.get("simulated_s"),
    }


def has_saved_scores(run: Measured) -> bool:
    """Return whether a run's saved model was scored. If not, `summarize_run` has the scores of the last round."""
    return bool(run.outcome.scores)


def _accuracy_spread(run: Measured, final: dict[str, float]) -> dict[str, float] | None:
    """Return the fields of `measures.Spread`, with the mean and the worst peer that the run has recorded."""
    accuracies = measures.final_accuracy(run)
    if not len(accuracies):
        return None
    return asdict(measures.spread(accuracies)) | {"mean": final["accuracy"], "worst": final["accuracy_worst"]}


def title(run: Measured) -> str:
    """Return a one-line description of a run, with its number of peers, topology and seed."""
    recipe = run.recipe
    alpha = f", alpha {recipe.alpha:g}" if recipe.alpha else ""
    averaging = f", {recipe.averaging_summary}" if recipe.averages_models and recipe.averaging_summary else ""
    attack = f", attack {recipe.attack}" if recipe.attack else ""
    measured = _count_measured_peers(run)
    coverage = f" (metrics from {measured} of the peers)" if measured < peers_of(run) else ""
    network = pluralize(peers_of(run), "peer")
    network += f" on {topology_label(run)}" if recipe.averages_models else f", algorithm {recipe.algorithm}"
    return f"{network}{averaging}{attack}{alpha}, seed {recipe.seed}{coverage}"


def format_summary(facts: dict[str, Any]) -> "pd.DataFrame":
    """Format the result of `summarize_run` as a table of strings: metric name, measured value and comparison."""
    import pandas as pd

    rows = _score_rows(facts) + _convergence_rows(facts)
    if facts["predicted"]:
        rows += _prediction_rows(facts["predicted"], facts["contraction"])
    rows += _traffic_rows(facts)
    if facts["heterogeneity"] and facts["measured_peers"] > 1:
        rows += _heterogeneity_rows(facts["heterogeneity"])
    for name, cost in (facts["to_target"] or {}).items():
        cost_text = "–" if cost is None else f"{cost / 1e6:.3g} MB per peer" if name == "bytes" else f"{cost:.4g}"
        rows.append((f"to the target: {name.replace('_s', ' s')}", cost_text, ""))
    return pd.DataFrame(rows, columns=["", "measured", "for comparison"])


def format_fact(facts: dict[str, Any], key: str) -> str:
    """Format one of the quantities in the result of `summarize_run`."""
    return format_quantity(QUANTITIES[key], facts[key], with_unit=True)


def _score_rows(facts: dict[str, Any]) -> list[_Row]:
    """Return the label, value and comment of each row on accuracies, losses and custom metrics."""
    rows: list[_Row] = []
    accuracy = facts["accuracy"]
    baseline_labels = {"alone": "each peer alone", "fedavg": "FedAvg", "pooled": "pooled data"}
    if accuracy:
        comparison = ", ".join(
            f"{baseline_labels[name]} {format_percent(value)}" for name, value in facts["references"].items()
        )
        is_shared = any(record["shared_score"] == "accuracy" for record in facts.get("missing_records", ()))
        is_single_peer = facts["measured_peers"] == 1 and not is_shared
        label = "accuracy" if is_single_peer else "accuracy, mean over peers"
        rows.append((label, format_percent(accuracy["mean"]), comparison))
        if not is_single_peer:
            rows.append(("worst peer", format_percent(accuracy["worst"]), ""))
            rows.append(("5th percentile of peers", format_percent(accuracy["p5"]), ""))
            rows.append(("std over peers", f"{100 * accuracy['std']:.2f} points", ""))
            rows.append(("Jain index", f"{accuracy['jain']:.4f}", "1 if all peers are equally accurate"))

    if own := facts.get("own_accuracy"):
        rows.append(
            ("accuracy on own test data", format_percent(own["mean"]), f"worst peer {format_percent(own['worst'])}")
        )
    rows += [(f"{name}, your metric", f"{value:.4g}", "") for name, value in facts["metrics"].items()]
    if facts["mean_model_accuracy"] is not None:
        rows.append(("accuracy of the averaged model", format_percent(facts["mean_model_accuracy"]), ""))

    if not accuracy and facts["test_loss"] is not None:
        rows.append(("test loss, mean over peers", format_fact(facts, "test_loss"), ""))
    for key in ("train_objective", "mean_model_objective", "excess_loss"):
        if facts.get(key) is not None:
            rows.append((QUANTITIES[key].name, format_fact(facts, key), ""))
    return rows


def _convergence_rows(facts: dict[str, Any]) -> list[_Row]:
    """Return the rows that show how close the models are to each other and to the optimum."""
    rows: list[_Row] = []
    predicted = facts["predicted"]
    if facts["consensus_distance"] is not None:
        rows.append(("consensus distance Ξ², last round", format_fact(facts, "consensus_distance"), ""))
    if facts["consensus_distance_settled"] is not None:
        comparison = ""
        if predicted and predicted["consensus_distance"] is not None:
            comparison = f"{predicted['consensus_distance']:.3g} predicted from neighbor distances"
        rows.append(
            ("its mean over the last tenth of rounds", format_fact(facts, "consensus_distance_settled"), comparison)
        )
    if facts["relative_distance"] is not None:
        rows.append(
            ("relative, Ξ/‖x̄‖", format_fact(facts, "relative_distance"), "square root of distance / model norm")
        )
    if facts["suboptimality"] is not None:
        rows.append(
            (
                "f(x̄) − f* of the averaged model",
                format_fact(facts, "suboptimality"),
                "0 at the lowest possible loss",
            )
        )
    if facts["rate"] is not None:
        theorem = facts["rate"]["theorem"]
        rows.append(
            (
                "how it falls",
                facts["rate"]["measured"],
                f"theory: {theorem:.4g}" if abs(theorem or 0) > _ZERO_TOLERANCE else "",
            )
        )
    if facts["gradient_norm"] is not None:
        rows.append(
            (
                "‖∇f(x̄)‖, its gradient on all training data",
                format_fact(facts, "gradient_norm"),
                "0 at an optimum of the training loss",
            )
        )
    return rows


def _traffic_rows(facts: dict[str, Any]) -> list[_Row]:
    volume = facts["volume"]
    is_partial = facts["measured_peers"] < facts["peers"]
    senders = f"{facts['measured_peers']} of {facts['peers']}" if is_partial else "all"
    expected = ""
    if volume["analytic_per_round"]:
        expected = f"{volume['analytic_per_round'] / 1e6:.3g} MB expected from the neighbors and the model size"
    rows = [(f"sent in a round, by {senders}", f"{volume['per_round'] / 1e6:.3g} MB", expected)]
    if volume["busiest"]:
        busiest = volume["busiest"]
        rows.append((f"sent by the busiest peer, {busiest['peer']}", f"{busiest['bytes'] / 1e6:.3g} MB", ""))
    return rows


def _heterogeneity_rows(heterogeneity: dict[str, Any]) -> list[_Row]:
    rows: list[_Row] = []
    if heterogeneity["total_variation"] is not None:
        rows.append(
            (
                "labels: mean total variation",
                f"{heterogeneity['total_variation']:.3f}",
                "0 if all peers have the same label distribution",
            )
        )
        rows.append(("labels: effective classes", f"{heterogeneity['effective_classes']:.2f}", "mean over peers"))
    rows.append(("sizes: Gini", f"{heterogeneity['gini']:.3f}", "0 if all peers have equally many samples"))
    return rows


def _prediction_rows(predicted: dict[str, Any], measured_contraction: float | None) -> list[_Row]:
    rows = []
    if predicted["spectral_gap"] is not None:
        singular = predicted["singular_gap"]
        comparison = f"{predicted['spectral_gap']:.4g}" + (
            f" ({singular:.4g} from singular values)" if singular else ""
        )
        rows.append(("spectral gap", "", comparison))
    if predicted["contraction"] is not None:
        contraction = predicted["contraction"]
        comparison = f"at most {contraction['most']:.3g}, {contraction['white']:.3g} for independent noise"
        rows.append(
            (
                "contraction of Ξ² in a mix",
                "" if measured_contraction is None else f"{measured_contraction:.3g}",
                comparison,
            )
        )
    if predicted["noise_floor"] is not None:
        rows.append(("noise floor for unit noise", "", f"{predicted['noise_floor']:.4g} ({predicted['how']})"))
    neighbors = [f"{n:.3g} at γ={g}" for g, n in predicted["effective_neighbors"].items() if n is not None]
    if neighbors:
        rows.append(("effective neighbors", "", ", ".join(neighbors)))
    if predicted["implied_drift"] is not None:
        rows.append(
            (
                "drift of a round that explains Ξ²",
                f"{predicted['implied_drift']:.3g}",
                "consensus distance / noise floor",
            )
        )
    return rows


def _convergence_rate(run: Measured) -> dict[str, Any] | None:
    """Return the measured and theoretical convergence rates of the excess training loss, or None if unknown."""
    fitted = rates.convergence_rate(run)
    if fitted is None:
        return None
    measured, theorem = fitted
    return {"measured": str(measured), "law": measured.law, "value": measured.value, "theorem": theorem}


def _count_measured_peers(run: Measured) -> int:
    """Return the number of peers with metrics in the run. A live peer's folder contains only its own metrics."""
    return peers_of(run) if is_simulated(run) else int(run.metrics["peer"].nunique())


def _busiest_edge(by_edge: "pd.DataFrame") -> dict[str, Any] | None:
    if by_edge.empty:
        return None
    row = by_edge.iloc[int(by_edge["bytes"].to_numpy().argmax())]
    return {"from": str(row["from"]), "to": str(row["to"]), "bytes": int(row["bytes"])}
