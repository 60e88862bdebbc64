"""Plots the final results of runs as a ranking, and compares them with predictions made before training."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from p2pfl.analysis.measures import ROUNDING
from p2pfl.analysis.plots import ticks
from p2pfl.analysis.plots.labels import legend_below, name_vertical, shortened
from p2pfl.analysis.plots.style import REFERENCES, line_styles, panels, with_style
from p2pfl.errors import DataError
from p2pfl.telemetry.run_folder.quantities import QUANTITIES

_MAX_LABEL_FRACTION = 0.4  # maximum width of the tick labels, as a fraction of the figure width
_Points = dict[str, tuple[float, float]]  # (x, y) by label


@with_style
def plot_ranking(
    values: Mapping[str, tuple[float, float | None, float]],
    references: Mapping[str, float] | None = None,
    lines: Mapping[str, Mapping[str, Any]] | None = None,
) -> Figure:
    """Plot the final accuracy of each group: the mean ± standard deviation over seeds, and the worst peer.

    Args:
        values: The (mean, standard deviation, worst peer) accuracies as fractions, by label in plotting order.
        lines: The line styles by label, as in `against`.
    """
    fig, (panel,) = panels(1, 0.5 + 0.18 * len(values))
    rows = np.arange(len(values))
    mean = 100 * np.array([value or 0.0 for value, _, _ in values.values()])
    std = 100 * np.array([value or 0.0 for _, value, _ in values.values()])
    worst = 100 * np.array([value or 0.0 for _, _, value in values.values()])
    panel.hlines(rows, worst, mean, color="0.75", linewidth=0.8, zorder=1)
    lines = line_styles(values) if lines is None else lines
    for row, label in enumerate(values):
        marker_style = {**lines[label], "linestyle": "none", "markersize": 4, "elinewidth": 1, "capsize": 2}
        panel.errorbar(mean[row], row, xerr=std[row] or None, **marker_style)

    # Draw the worst peers and the baselines, and collect the entries of the legend.
    mean_handle = Line2D([], [], linestyle="none", marker="o", color="0.3", markersize=4)
    (worst_handle,) = panel.plot(worst, rows, "|", color="0.3", markersize=7)
    handles: list[Any] = [mean_handle, worst_handle]
    labels = ["mean ± std over seeds" if std.any() else "mean over peers", "worst peer"]
    for name, accuracy in (references or {}).items():
        handles.append(panel.axvline(100 * accuracy, linewidth=1, zorder=0, **REFERENCES[name]))
        labels.append(str(REFERENCES[name]["label"]))

    max_label_width = fig.get_figwidth() * _MAX_LABEL_FRACTION
    panel.set(
        xlabel=QUANTITIES["accuracy"].axis_label,
        yticks=rows,
        yticklabels=[shortened(label, max_label_width) for label in values],
    )
    panel.set_ylim(len(values) - 0.4, -0.6)  # inverted, so that the first group is at the top
    ticks.set_linear_ticks(panel.xaxis)
    panel.grid(axis="y", visible=False)
    legend_below(fig, handles, labels)
    return fig


@with_style
def plot_against_noise_floor(
    points: Mapping[str, tuple[float, float, float]], lines: Mapping[str, Mapping[str, Any]] | None = None
) -> Figure:
    """Plot the measured consensus distance and accuracy of each topology against its predicted noise floor.

    A noise floor of 0, which means exact consensus in every round, is drawn at the left edge.

    Args:
        points: The (noise floor, steady-state consensus distance, accuracy as a fraction) tuples by label.
        lines: The line styles by label, as in `against`.

    Raises:
        DataError: If no topology has both a prediction and a measurement.
    """
    distances, accuracies = _plottable_points(points)
    min_points = 2 if max(len(distances), len(accuracies)) > 1 else 1  # prefer panels with several points
    contents = [values for values in (distances, accuracies) if len(values) >= min_points]
    if not contents:
        raise DataError(
            "cannot plot the prediction because no topology has both a noise floor and a measured consensus distance "
            "or accuracy"
        )
    fig, axes = panels(len(contents))
    lines = line_styles(points) if lines is None else lines
    handles: dict[str, Line2D] = {}
    for panel, values in zip(axes, contents, strict=True):
        for label, (floor, value) in values.items():
            marker_style = {**lines[label], "linestyle": "none", "markersize": 5}
            (handles[label],) = panel.plot(floor, value, label=label, **marker_style)
        floors, measured = zip(*values.values(), strict=True)
        format_noise_floor_axis(panel, floors)
        if values is distances:
            name_vertical(panel, QUANTITIES["consensus_distance_settled"].axis_label)
            _draw_proportional_fit(panel, floors, measured)
            ticks.set_log_scale(panel.yaxis)
        else:
            name_vertical(panel, QUANTITIES["accuracy"].axis_label)
            ticks.set_linear_ticks(panel.yaxis)
    legend_labels = [label for label in points if label in handles]
    legend_below(fig, [handles[label] for label in legend_labels], legend_labels)
    return fig


def format_noise_floor_axis(panel: Axes, floors: Sequence[float]) -> None:
    """Label the x-axis of plotted noise floors, and make it logarithmic. It also shows 0 if a floor is 0."""
    panel.set_xlabel("predicted noise floor")
    positive = [floor for floor in floors if floor > 0]
    if not positive:
        panel.set_xticks([0])
    elif 0 in floors:
        ticks.set_log_scale_from_zero(panel.xaxis, min(positive))
    else:
        ticks.set_log_scale(panel.xaxis)


def _plottable_points(points: Mapping[str, tuple[float, float, float]]) -> tuple[_Points, _Points]:
    """Return the (noise floor, consensus distance) and the (noise floor, accuracy in percent) that can be plotted."""
    largest_distance = max((distance for _, distance, _ in points.values() if np.isfinite(distance)), default=0.0)
    distances: _Points = {}
    accuracies: _Points = {}
    for label, (floor, distance, accuracy) in points.items():
        if not np.isfinite(floor):
            continue
        if floor > 0 and distance > ROUNDING * largest_distance:
            distances[label] = floor, distance
        if floor >= 0 and np.isfinite(accuracy):
            accuracies[label] = floor, 100 * accuracy
    return distances, accuracies


def _draw_proportional_fit(panel: Axes, x: Sequence[float], y: Sequence[float]) -> None:
    """Draw the line of slope 1 on which all points would lie if the drift per round did not depend on topology."""
    ratio = float(np.exp(np.mean(np.log(y) - np.log(x))))
    ends = np.array([min(x), max(x)])
    panel.plot(ends, ratio * ends, color="0.6", linewidth=0.8, zorder=0)
