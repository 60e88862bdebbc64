"""Plots the learning curves of one or several runs against rounds, bytes or time.

Each plotting function returns a `matplotlib.figure.Figure`, which `style.save` can write. pyplot is never used.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from p2pfl.analysis import measures
from p2pfl.analysis.loading.time_axis import axis_columns, exists_at_one_time
from p2pfl.analysis.measures import ROUNDING
from p2pfl.analysis.plots import ticks
from p2pfl.analysis.plots.final_results import plot_against_noise_floor as plot_against_noise_floor
from p2pfl.analysis.plots.final_results import plot_ranking as plot_ranking
from p2pfl.analysis.plots.label_counts import plot_label_counts as plot_label_counts
from p2pfl.analysis.plots.labels import legend_below, name_vertical, shortened, wrapped
from p2pfl.analysis.plots.saved_model import mark_saved_model
from p2pfl.analysis.plots.style import (
    MEAN_STYLE,
    REFERENCES,
    first_of_row,
    line,
    line_styles,
    panel_grid,
    panels,
    with_style,
)
from p2pfl.analysis.plots.x_axes import COST_AXES
from p2pfl.analysis.plots.x_axes import available_costs as available_costs
from p2pfl.analysis.plots.x_axes import constant_round_costs as constant_round_costs
from p2pfl.analysis.targets import Target
from p2pfl.errors import DataError
from p2pfl.telemetry.run_folder.outcome import SavedModel
from p2pfl.telemetry.run_folder.quantities import QUANTITIES, quantity_of

if TYPE_CHECKING:
    import pandas as pd

_SINGLE_RUN_LINES: Mapping[str, tuple[str, int]] = {  # curves of a single run: (label, fixed line style index)
    "mean_model_accuracy": ("averaged model", 2),
    "accuracy": ("mean over peers", 0),
    "accuracy_p5": ("5th percentile", 3),
    "accuracy_worst": ("worst peer", 1),
}
ON_LOGARITHMIC_AXES = (
    "on a logarithmic axis, they extend from mean · exp(−s / mean) to mean · exp(s / mean)"  # caption text
)
_CONSENSUS_STYLE: Mapping[str, Any] = {"color": "#8456CE", "marker": "h"}  # no peer has this color or marker
_PREDICTION_STYLE: Mapping[str, Any] = {**_CONSENSUS_STYLE, "linestyle": "--", "marker": None, "linewidth": 1}
_DISTANCE_LINES: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "neighbor_distance": ("neighbor distance before averaging", MEAN_STYLE),
    "consensus_distance": ("consensus distance after averaging", _CONSENSUS_STYLE),
    "predicted": ("predicted consensus distance", _PREDICTION_STYLE),
}
_LEGEND_ABOVE: Mapping[str, Any] = {"loc": "lower center", "bbox_to_anchor": (0.5, 1), "borderaxespad": 0}
_LEGEND_ROW_INCHES = 0.15
_LEGEND_HANDLE_INCHES = 0.35
_PANEL_MARGIN_INCHES = 0.25
_INTEGER_COSTS = ("rounds", "steps")
_MARKERS_PER_LINE = 7  # markers per line
_BAND_OPACITY = 0.15  # opacity of the standard deviation bands
_MAX_FULL_OPACITY_BANDS = 3
_LOG_METRIC_RATIO = 100  # ratio between the values of a custom metric above which its axis is logarithmic
_LOG_COST_RATIO = 5  # ratio between the runs' costs above which the cost axis is logarithmic
_ACCURACY_TOLERANCE = 0.002  # a smaller accuracy difference is invisible in a plot
_MIN_PEERS_FOR_PERCENTILE = 20  # with fewer peers, the 5th percentile is nearly the minimum


@with_style
def plot_curves(
    means: Mapping[str, "pd.DataFrame"],
    column: str = "accuracy",
    costs: Sequence[str] = ("rounds",),
    stds: Mapping[str, "pd.DataFrame"] | None = None,
    references: Mapping[str, float] | None = None,
    lines: Mapping[str, Mapping[str, Any]] | None = None,
    saved: SavedModel | None = None,
) -> Figure:
    """Plot a metric of several runs against training cost, with one panel per type of cost.

    Shaded bands show one standard deviation. On a logarithmic axis, they span mean · exp(± std / mean), so that they
    look symmetric.

    Args:
        means: The per-round metrics by label, from `measures.curves` or averaged over seeds.
        column: The metric to plot, such as "accuracy" or "consensus_distance".
        costs: The x-axes, chosen from "rounds", "steps", "bytes", "wall_s" and "simulated_s".
        stds: The standard deviations over seeds by label, in the same format as `means`.
        references: The baseline accuracies from `measures.baseline_accuracies`, drawn as horizontal lines.
        lines: The line styles by label, from `line_styles`. By default, styles are assigned in the order of
            `means`.
        saved: The model whose round and score are marked on the first curve, such as `run.outcome.model`.

    Raises:
        DataError: If none of the runs measured the metric.
    """
    lines = line_styles(means) if lines is None else lines
    measured_curves = {label: measured_rows(curve, column) for label, curve in means.items() if column in curve}
    measured_curves = {label: curve for label, curve in measured_curves.items() if curve[column].count()}
    if not measured_curves:
        raise DataError(f"cannot plot {column} because none of the runs measured it")
    if column == "consensus_distance":
        shown_curves = apart(measured_curves) or measured_curves
        measured_curves = {
            label: curve.assign(consensus_distance=_mask_near_zero(curve[column]))
            for label, curve in shown_curves.items()
        }

    fig, axes = panels(len(costs), share_y=True)
    quantity = quantity_of(column)
    logarithmic = is_logarithmic(column, measured_curves)
    for panel, cost in zip(axes, costs, strict=True):
        _draw_curves(panel, measured_curves, stds, column, cost, lines)
        draw_baselines(panel, references)
        if saved is not None:
            mark_saved_model(panel, saved, next(iter(means.values())), column, cost)
        format_axes(panel, cost, quantity.axis_label, logarithmic)

        final_costs = [float(curve[cost].iloc[-1]) for curve in measured_curves.values()]
        if cost not in _INTEGER_COSTS and 0 < _LOG_COST_RATIO * min(final_costs) < max(final_costs):
            ticks.set_log_scale(panel.xaxis)  # otherwise the cheap runs are squeezed into a corner
            for drawn_line in panel.get_lines()[: len(measured_curves)]:
                drawn_line.set_markevery(_log_spaced_marker_indices(drawn_line.get_xdata()))
    add_legend(fig, axes[0], always=len(means) > 1 or bool(references))
    return fig


@dataclass(frozen=True)
class CurvePanel:
    """A panel of `plot_panels`. The fields are like the arguments of `plot_curves`.

    A label that is in `lines` but not in `means` appears only in the legend.
    """

    title: str
    means: Mapping[str, "pd.DataFrame"]
    stds: Mapping[str, "pd.DataFrame"]
    references: Mapping[str, float]
    lines: Mapping[str, Mapping[str, Any]]


@with_style
def plot_panels(
    contents: Sequence[CurvePanel], column: str, per_row: int, target: Target | None = None, cost: str = "rounds"
) -> Figure:
    """Plot a metric against a cost in a grid of panels with common axes and at most `per_row` panels in a row.

    Each panel gets its own legend if the panels' labels differ. A `target` is drawn as a horizontal line.
    """
    own_legends = len({tuple(content.lines) for content in contents}) > 1
    legend_height = _LEGEND_ROW_INCHES * max(len(content.lines) for content in contents) if own_legends else 0.0
    fig, axes = panel_grid(len(contents), per_row, legend_height)
    shared_entries: dict[str, Any] = {}
    all_curves = [curve for content in contents for curve in content.means.values()]
    logarithmic = is_logarithmic(column, {str(index): curve for index, curve in enumerate(all_curves)})

    for panel, content in zip(axes, contents, strict=True):
        measured = {name: curve.dropna(subset=[column]) for name, curve in content.means.items()}
        _draw_curves(panel, measured, content.stds, column, cost, content.lines)
        if not measured:
            panel.text(0.5, 0.5, "no run has a result", ha="center", va="center", transform=panel.transAxes)
            panel.grid(visible=False)
        # Empty lines serve as legend handles, so that a group without a result is listed too.
        entries: dict[str, Any] = {name: panel.plot([], [], **look)[0] for name, look in content.lines.items()}
        draw_baselines(panel, content.references)
        if target is not None:
            level = target.quantity.scale * target.value
            panel.axhline(level, color="0.45", linewidth=0.6, zorder=1, label=f"target: {target.label}")

        columns = panel.get_gridspec().ncols  # type: ignore[union-attr]  # every panel is in a grid
        room = fig.get_figwidth() / columns - _PANEL_MARGIN_INCHES
        if own_legends:
            names = [shortened(name, room - _LEGEND_HANDLE_INCHES) for name in entries]
            panel.legend(entries.values(), names, title=wrapped(content.title, room), **_LEGEND_ABOVE)
        else:
            panel.set_title(wrapped(content.title, room))
            shared_entries |= entries
        for handle, name in zip(*panel.get_legend_handles_labels(), strict=True):
            if name not in entries:  # a baseline or the target
                shared_entries[name] = handle
        format_axes(panel, cost, quantity_of(column).axis_label, logarithmic)
    legend_below(fig, list(shared_entries.values()), list(shared_entries))
    return fig


def with_missed_rounds(curve: "pd.DataFrame") -> "pd.DataFrame":
    """Add an empty row for each round that the measured peers missed. Such a row interrupts the plotted lines."""
    return curve[~curve.index.duplicated(keep="last")].reindex(range(curve.index.min(), curve.index.max() + 1))


def measured_rows(curve: "pd.DataFrame", column: str) -> "pd.DataFrame":
    """Return the rows in which a metric is finite, and the empty rows of `with_missed_rounds`."""
    return curve[curve.isna().all(axis=1) | np.isfinite(curve[column].to_numpy(float))]


def is_logarithmic(column: str, means: Mapping[str, "pd.DataFrame"]) -> bool:
    """Return whether a metric gets a logarithmic axis. A custom metric must be positive and span a wide range."""
    preference = quantity_of(column).is_logarithmic
    if preference is not None or not means:
        return bool(preference) and all((curve[column] > 0).any() for curve in means.values())
    values = np.concatenate([curve[column] for curve in means.values()])
    return bool(0 < _LOG_METRIC_RATIO * np.nanmin(values) < np.nanmax(values))


def _draw_curves(
    panel: Axes,
    means: Mapping[str, "pd.DataFrame"],
    stds: Mapping[str, "pd.DataFrame"] | None,
    column: str,
    cost: str,
    lines: Mapping[str, Mapping[str, Any]],
) -> None:
    scale = quantity_of(column).scale
    logarithmic = is_logarithmic(column, means)
    opacity = _BAND_OPACITY if len(means) <= _MAX_FULL_OPACITY_BANDS else _BAND_OPACITY / 2  # lighter if many overlap
    for index, (name, curve) in enumerate(means.items()):
        x_column, y_column = axis_columns(curve, cost, column)
        x, y = curve[x_column] / COST_AXES[cost][1], curve[y_column] * scale
        marker_step = max(1, len(curve) // _MARKERS_PER_LINE)
        first_marker = index * max(1, marker_step // len(means)) % marker_step
        line_style = {**lines[name], "markevery": (first_marker, marker_step)}
        panel.plot(x, y, label=name, **line_style)
        if stds is not None and name in stds:
            spread = (stds[name][y_column].reindex(curve.index) * scale).fillna(0)
            low, high = y - spread, y + spread
            if logarithmic:  # about ± std if the std is small, and never negative
                low, high = y * np.exp(-spread / y), y * np.exp(spread / y)
            panel.fill_between(x, low, high, color=line_style["color"], alpha=opacity, linewidth=0)


@with_style
def plot_peer_accuracy(
    curve: "pd.DataFrame",
    costs: Sequence[str],
    references: Mapping[str, float] | None = None,
    saved: SavedModel | None = None,
) -> Figure:
    """Plot the mean, 5th percentile, worst-peer and averaged-model accuracy of one run against training cost.

    The percentile requires at least 20 peers. If only one peer was measured, only its accuracy is plotted.

    Args:
        curve: The per-round metrics from `measures.curves`.
        costs: The x-axes, one per panel, as in `plot_curves`.
        references: The baseline accuracies from `measures.baseline_accuracies`, drawn as horizontal lines.
        saved: The model whose round and accuracy are marked, such as `run.outcome.model`.

    Raises:
        DataError: If the run measured no accuracy.
    """
    evaluated = curve.dropna(subset=["accuracy"])
    if not len(evaluated):
        raise DataError("cannot plot the accuracy because the run did not measure it")
    fig, axes = panels(len(costs), share_y=True)
    columns = {"mean_model_accuracy", "accuracy", "accuracy_p5", "accuracy_worst"}
    if evaluated["peers"].max() < _MIN_PEERS_FOR_PERCENTILE:
        columns.remove("accuracy_p5")
    if evaluated["mean_model_accuracy"].isna().all():
        columns.remove("mean_model_accuracy")
    if evaluated["peers"].max() == 1 or alike(evaluated):
        columns = {"accuracy"}
    marker_step = max(1, len(evaluated) // _MARKERS_PER_LINE)
    for panel, cost in zip(axes, costs, strict=True):
        for column, (label, style_index) in _SINGLE_RUN_LINES.items():
            if column in columns and (column != "mean_model_accuracy" or exists_at_one_time(evaluated, cost)):
                x_column, y_column = axis_columns(evaluated, cost, column)
                panel.plot(
                    evaluated[x_column] / COST_AXES[cost][1],
                    100 * evaluated[y_column],
                    label=label,
                    markevery=(style_index % marker_step, marker_step),
                    **line(style_index),
                )
        draw_baselines(panel, references)
        if saved is not None:
            mark_saved_model(panel, saved, curve, "accuracy", cost)
        format_axes(panel, cost, QUANTITIES["accuracy"].axis_label)
    add_legend(fig, axes[0])
    return fig


@with_style
def consensus(curve: "pd.DataFrame", costs: Sequence[str], predicted: npt.ArrayLike | None = None) -> Figure:
    """Plot the consensus distance and the neighbor distance of one run against training cost.

    Args:
        curve: The per-round metrics from `measures.curves`.
        costs: The x-axes, one per panel, as in `plot_curves`.
        predicted: The consensus distance per round from `consensus.predicted_distance`, drawn for comparison.

    Raises:
        DataError: If the run measured neither distance.
    """
    series = distance_lines(curve, predicted)
    if not series:
        raise DataError("cannot plot the consensus distance because the run measured no distance between models")
    y_label = "squared distance"
    if len(series) == 1:
        y_label = QUANTITIES["neighbor_distance" if "neighbor_distance" in series else "consensus_distance"].axis_label
    fig, axes = panels(len(costs), share_y=True)
    marker_step = max(1, len(curve) // _MARKERS_PER_LINE)
    for panel, cost in zip(axes, costs, strict=True):
        for index, (name, measured) in enumerate(series.items()):
            label, line_style = _DISTANCE_LINES[name]
            values = measured.reindex(measured.index.union(curve.index[curve[cost].isna()]))
            x = curve.loc[values.index, cost] / COST_AXES[cost][1]
            first = min(index % marker_step, len(measured) - 1)
            # a live run has only a final value
            single_point_style = {"linestyle": "none", "markersize": 5, "marker": line_style["marker"] or "x"}
            panel.plot(
                x,
                values,
                label=label,
                **{
                    **line_style,
                    "markevery": (first, marker_step if len(measured) > 1 else 1),
                    **(single_point_style if len(measured) == 1 else {}),
                },
            )
        format_axes(panel, cost, y_label, logarithmic=True)
    add_legend(fig, axes[0], always=True)
    return fig


def distance_lines(curve: "pd.DataFrame", predicted: npt.ArrayLike | None) -> dict[str, "pd.Series[float]"]:
    """Return the lines that `consensus` draws: those of its three distances that are known and not zero."""
    series = {"neighbor_distance": curve["neighbor_distance"]}
    if apart({"": curve}):  # otherwise the consensus distance is only rounding error
        series["consensus_distance"] = curve["consensus_distance"]
        if predicted is not None:
            series["predicted"] = curve["rounds"] * 0.0 + np.asarray(predicted)
    series = {name: _mask_near_zero(values).dropna() for name, values in series.items()}
    return {name: values for name, values in series.items() if len(values)}


def alike(curve: "pd.DataFrame") -> bool:
    """Return whether all peers had nearly the same accuracy at every evaluation, as identical models do."""
    return bool((curve["accuracy"] - curve["accuracy_worst"]).max() < _ACCURACY_TOLERANCE)


def apart(curves: "Mapping[str, pd.DataFrame]") -> "dict[str, pd.DataFrame]":
    """Return the curves of the runs whose models differ by more than rounding error after averaging."""
    measured = [curve[name].max() for curve in curves.values() for name in ("consensus_distance", "neighbor_distance")]
    largest = max((float(value) for value in measured if value == value), default=0.0)
    return {
        label: curve
        for label, curve in curves.items()
        if not curve["consensus_distance"].max() <= ROUNDING * largest and not measures.models_are_identical(curve)
    }


def _mask_near_zero(values: "pd.Series[float]") -> "pd.Series[float]":
    """Replace zeros and rounding errors with NaN, because a logarithmic axis cannot show them.

    The scale is that of the first value, because a diverging run grows beyond any tolerance.
    """
    finite = values.where(np.isfinite(values))
    return finite.where(finite > ROUNDING * finite[finite > 0].head(1).max())


def format_axes(panel: Axes, cost: str, label: str, logarithmic: bool = False) -> None:
    """Set the axis labels and ticks of a panel after its curves have been plotted."""
    panel.set_xlabel(COST_AXES[cost][0])
    _start_x_axis_at_zero(panel)
    ticks.set_linear_ticks(panel.xaxis, integer=cost in _INTEGER_COSTS)
    if logarithmic:
        ticks.set_log_scale(panel.yaxis)
    else:
        ticks.set_linear_ticks(panel.yaxis)
    if first_of_row(panel):
        name_vertical(panel, label)


def _start_x_axis_at_zero(panel: Axes) -> None:
    """Start the x-axis at 0 without fixing its limits, so that it can still be made logarithmic later."""
    panel.update_datalim([(0.0, 0.0)], updatey=False)
    panel.get_lines()[0].sticky_edges.x.append(0.0)
    panel.autoscale_view(scaley=False)


def _log_spaced_marker_indices(x: npt.ArrayLike) -> list[int]:
    """Return the indices of markers that are evenly spaced on a logarithmic axis, including the last point."""
    log_x = np.log(np.maximum(x, np.finfo(float).tiny))
    return sorted({int(index) for index in np.searchsorted(log_x, np.linspace(log_x[0], log_x[-1], _MARKERS_PER_LINE))})


def draw_baselines(panel: Axes, references: Mapping[str, float] | None) -> None:
    """Draw the accuracy of each baseline as a horizontal line."""
    for name, value in (references or {}).items():
        panel.axhline(100 * value, linewidth=1, zorder=1, **REFERENCES[name])


def add_legend(fig: Figure, panel: Axes, always: bool = False) -> None:
    """Add a legend if `always` is set or there are several lines."""
    handles, labels = panel.get_legend_handles_labels()
    if always or len(labels) > 1:
        legend_below(fig, handles, labels)
