"""Plots one metric of a single run: its mean, the curves of a few live peers, and the saved model."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from p2pfl.analysis.loading.interface import Measured, is_simulated, members
from p2pfl.analysis.loading.time_axis import axis_columns, finish_times
from p2pfl.analysis.plots import curves, ticks
from p2pfl.analysis.plots.saved_model import mark_saved_model
from p2pfl.analysis.plots.style import COLORS, MEAN_STYLE, line, panels, with_style
from p2pfl.analysis.plots.x_axes import COST_AXES, steps_per_round

if TYPE_CHECKING:
    import pandas as pd

MAX_PEER_LINES = len(COLORS)
_ROW_COLUMNS = {"accuracy": "test_accuracy"}  # the columns of metrics.csv that `measures.curves` renames
_VALIDATION_STYLE: Mapping[str, Any] = {"color": "0.5", "linestyle": "--", "marker": None}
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


@with_style
def plot_run_metric(
    run: Measured,
    curve: "pd.DataFrame",
    column: str,
    costs: Sequence[str],
    references: Mapping[str, float] | None = None,
) -> Figure:
    """Plot a metric against each of `costs`. The training loss also gets the validation loss and the local steps.

    Args:
        curve: The per-round metrics from `measures.curves`.
        references: The baseline accuracies from `measures.baseline_accuracies`, drawn as horizontal lines.
    """
    label, unit = curves.METRIC_AXES[column]
    peers = peer_curves(run, curve, column)
    series = [
        (name, table, column, {**line(index), "linewidth": 0.8}) for index, (name, table) in enumerate(peers.items())
    ]
    partial_rounds = _rounds_without_some_peer(peers, column)
    mean_name = "mean, in rounds with all peers" if partial_rounds else _name_mean(run)
    series.append((mean_name, curve, column, dict(MEAN_STYLE) if peers else line(0)))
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
            x, y = points[x_column] / COST_AXES[cost][1], points[y_column] / unit
            if table is curve:  # a mean over changing peers would jump although no model has changed
                y = y.mask(y.index.isin(partial_rounds))
            panel.plot(x, y, label=name, markevery=max(1, len(points) // _MARKERS_PER_LINE), **style)
        curves.draw_baselines(panel, references)
        if run.outcome.model is not None:
            mark_saved_model(panel, run.outcome.model, curve, column, cost, unit)
        curves.format_axes(panel, cost, label, is_logarithmic)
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
    return f"peer {peers[0]}" if len(peers) == 1 else "mean over peers"


def _add_steps_axis(panel: Axes, steps: float) -> None:
    """Repeat a panel's axis of rounds at its top in local steps, given the steps of a round."""
    functions = (lambda rounds: np.asarray(rounds) * steps, lambda total: np.asarray(total) / steps)
    axis = panel.secondary_xaxis("top", functions=functions)
    axis.set_xlabel(COST_AXES["steps"][0])
    ticks.set_linear_ticks(axis.xaxis, integer=True)
