"""Plots one metric of a single run: its mean, the curves of a few live peers, and the saved model."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from msgspec.structs import asdict

from p2pfl.analysis.loading.interface import Measured, is_simulated, members
from p2pfl.analysis.loading.join import shared_scores_of
from p2pfl.analysis.loading.time_axis import axis_columns, finish_times
from p2pfl.analysis.plots import curves, ticks
from p2pfl.analysis.plots.saved_model import mark_saved_model
from p2pfl.analysis.plots.style import COLORS, MEAN_STYLE, line, panels, with_style
from p2pfl.analysis.plots.x_axes import COST_AXES, steps_per_round
from p2pfl.telemetry.run_folder.quantities import QUANTITIES
from p2pfl.telemetry.shared_scores import to_curve_point

if TYPE_CHECKING:
    import pandas as pd

_Series: TypeAlias = "tuple[str, pd.DataFrame, str, dict[str, Any]]"  # label, table, column and style
MAX_PEER_LINES = len(COLORS)
_ROW_COLUMNS = {"accuracy": "test_accuracy"}  # the columns of metrics.csv that `measures.curves` renames
_VALIDATION_STYLE: Mapping[str, Any] = {"color": "0.5", "linestyle": "--", "marker": None}
_CROWD_STYLE: Mapping[str, Any] = {"color": "0.65", "marker": ".", "linewidth": 0.5, "zorder": 1.5}
_MARKERS_PER_LINE = 7
_TOP_AXIS_INCHES = 0.3


def peer_curves(run: Measured, curve: "pd.DataFrame", column: str) -> dict[str, "pd.DataFrame"]:
    """Return each peer's values of a metric, or nothing unless a few live peers have different values.

    A peer's table has the rounds in which it took part. Its costs are those of the whole run, so that the curve of a
    late peer starts where the run was when it joined.
    """
    rows, name = run.metrics, _ROW_COLUMNS.get(column, column)
    if is_simulated(run) or not 1 < rows["peer"].nunique() <= MAX_PEER_LINES:
        return {}
    if rows.groupby("round")[name].nunique().max() <= 1:
        return {}
    rows = rows.assign(wall_s=finish_times(rows), **{column: rows[name]}).set_index("round").sort_index()
    tables = {
        str(peer): own[[column, "wall_s"]].join(curve[["rounds", "steps", "bytes"]])
        for peer, own in rows.groupby("peer")
    }
    return {peer: tables[peer] for peer in (*members(run), *tables) if peer in tables}


def shared_curves(run: Measured, curve: "pd.DataFrame", column: str) -> dict[str, "pd.DataFrame"]:
    """Return the values of a metric that members without a record have shared, beside the costs of the run."""
    tables, settings = {}, asdict(run.recipe)
    for name, scores in shared_scores_of(run).history.items():
        points = filter(None, (to_curve_point(score, settings) for score in scores))
        values = {point.round: point.value for point in points if point.column == column}
        table = curve[["rounds", "steps", "bytes", "wall_s"]].assign(**{column: curve.index.map(values)})
        if table[column].count():
            tables[name] = table
    return {name: tables[name] for name in members(run) if name in tables} if tables else {}


def _shared_series(shared: Mapping[str, "pd.DataFrame"], column: str, first_color: int) -> list[_Series]:
    """Return a named line for each member, or gray lines with one legend entry if there are too few colors."""
    series: list[_Series] = []
    for index, (name, table) in enumerate(shared.items()):
        if first_color + len(shared) <= MAX_PEER_LINES:
            series.append((f"{name}, as shared", table, column, {**line(first_color + index), "linewidth": 0.8}))
        else:
            series.append(("" if index else "other peers, as shared", table, column, dict(_CROWD_STYLE)))
    return series


@with_style
def plot_run_metric(
    run: Measured,
    curve: "pd.DataFrame",
    column: str,
    costs: Sequence[str],
    references: Mapping[str, float] | None = None,
) -> Figure:
    """Plot a metric against each of `costs`. The local training loss also gets the validation loss and the local steps.

    Args:
        curve: The per-round metrics from `measures.curves`.
        references: The baseline accuracies from `measures.baseline_accuracies`, drawn as horizontal lines.
    """
    quantity = QUANTITIES[column]

    # Collect the lines, each as (label, table, column, style).
    peers = peer_curves(run, curve, column)
    series = [
        (name, table, column, {**line(index), "linewidth": 0.8}) for index, (name, table) in enumerate(peers.items())
    ]
    partial_rounds = _rounds_without_some_peer(peers, column)
    mean_name = "mean, in rounds with all peers" if partial_rounds else _name_mean(run)
    series.append((mean_name, curve, column, dict(MEAN_STYLE) if peers else line(0)))
    series += _shared_series(shared_curves(run, curve, column), column, first_color=max(1, len(peers)))
    is_training = column == "train_loss"
    if is_training and curve["validation_loss"].notna().any():
        series.append(("validation loss", curve, "validation_loss", dict(_VALIDATION_STYLE)))

    is_positive = not any((table[metric] <= 0).any() for _, table, metric, _ in series)
    is_logarithmic = is_positive and curves.is_logarithmic(column, {"": curves.measured_rows(curve, column)})
    steps = steps_per_round(curve) if is_training and "steps" not in costs else None
    fig, axes = panels(len(costs), share_y=True)
    for panel, cost in zip(axes, costs, strict=True):
        for name, table, metric, style in series:
            x_column, y_column = axis_columns(table, cost, metric)
            points = curves.measured_rows(curves.with_missed_rounds(table), metric)
            _, cost_unit = COST_AXES[cost]
            x = points[x_column] / cost_unit
            y = points[y_column] * quantity.scale
            if table is curve:  # a mean over changing peers would jump although no model has changed
                y = y.mask(y.index.isin(partial_rounds))
            panel.plot(x, y, label=name, markevery=max(1, len(points) // _MARKERS_PER_LINE), **style)
        curves.draw_baselines(panel, references)
        if run.outcome.model is not None:
            mark_saved_model(panel, run.outcome.model, curve, column, cost)
        curves.format_axes(panel, cost, quantity.axis_label, is_logarithmic)

    if steps:
        fig.set_figheight(fig.get_figheight() + _TOP_AXIS_INCHES)
        _add_steps_axis(axes[0], steps)
    curves.add_legend(fig, axes[0])
    return fig


def _rounds_without_some_peer(peers: Mapping[str, "pd.DataFrame"], column: str) -> set[int]:
    """Return the rounds in which only some of the peers that measure a metric have a value."""
    rounds_by_peer = [set(table[column].dropna().index) for table in peers.values() if table[column].count()]
    if not rounds_by_peer:
        return set()
    return set.union(*rounds_by_peer) - set.intersection(*rounds_by_peer)


def _name_mean(run: Measured) -> str:
    peers = run.metrics["peer"].unique()
    if len(peers) == 1:
        return f"peer {peers[0]}"
    return "mean over peers with records" if shared_scores_of(run).history else "mean over peers"


def _add_steps_axis(panel: Axes, steps: float) -> None:
    """Repeat a panel's axis of rounds at its top in local steps, given the steps of a round."""
    functions = (lambda rounds: np.asarray(rounds) * steps, lambda total: np.asarray(total) / steps)
    axis = panel.secondary_xaxis("top", functions=functions)
    axis.set_xlabel(COST_AXES["steps"][0])
    ticks.set_linear_ticks(axis.xaxis, integer=True)
