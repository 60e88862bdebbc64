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
    mean, std, worst = (100 * np.array([stats[at] or 0.0 for stats in values.values()]) for at in range(3))
    panel.hlines(rows, worst, mean, color="0.75", linewidth=0.8, zorder=1)
    lines = line_styles(values) if lines is None else lines
    for row, label in enumerate(values):
        marker_style = {**lines[label], "linestyle": "none", "markersize": 4, "elinewidth": 1, "capsize": 2}
        panel.errorbar(mean[row], row, xerr=std[row] or None, **marker_style)
    handles: list[Any] = [
        Line2D([], [], linestyle="none", marker="o", color="0.3", markersize=4),
        *panel.plot(worst, rows, "|", color="0.3", markersize=7),
        *(
            panel.axvline(100 * at, linewidth=1, zorder=0, **REFERENCES[name])
            for name, at in (references or {}).items()
        ),
    ]
    labels = ["mean ± std over seeds" if std.any() else "mean over peers", "worst peer"]
    labels += [str(REFERENCES[name]["label"]) for name in references or {}]
    max_label_width = fig.get_figwidth() * _MAX_LABEL_FRACTION
    panel.set(
        xlabel=QUANTITIES["accuracy"].axis_label,
        yticks=rows,
        yticklabels=[shortened(label, max_label_width) for label in values],
    )
    panel.set_ylim(len(values) - 0.4, -0.6)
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
    largest = max((p[1] for p in points.values() if np.isfinite(p[1])), default=0.0)
    with_distance = {
        label: p for label, p in points.items() if p[0] > 0 and np.isfinite(p[0]) and p[1] > ROUNDING * largest
    }
    with_accuracy = {label: p for label, p in points.items() if p[0] >= 0 and np.isfinite((p[0], p[2])).all()}
    candidates = [
        (panel_points, value_index)
        for panel_points, value_index in ((with_distance, 1), (with_accuracy, 2))
        if panel_points
    ]
    panel_data = [
        (panel_points, value_index) for panel_points, value_index in candidates if len(panel_points) > 1
    ] or candidates  # prefer panels with several points
    if not panel_data:
        raise DataError(
            "cannot plot the prediction because no topology has both a noise floor and a measured consensus distance "
            "or accuracy"
        )
    fig, axes = panels(len(panel_data))
    lines = line_styles(points) if lines is None else lines
    handles = {}
    for panel, (panel_points, value_index) in zip(axes, panel_data, strict=True):
        floors = [p[0] for p in panel_points.values() if p[0] > 0] or [1.0]
        zero_position = min(floors) / max(5.0, (max(floors) / min(floors)) ** 0.25)
        for label, point in panel_points.items():
            y = point[value_index] * (100 if value_index == 2 else 1)
            marker_style = {**lines[label], "linestyle": "none", "markersize": 5}
            handles[label] = panel.plot(point[0] or zero_position, y, label=label, **marker_style)[0]
        ticks.set_log_scale(
            panel.xaxis, (zero_position, min(floors)) if any(p[0] == 0 for p in panel_points.values()) else None
        )
        panel.set_xlabel("predicted noise floor")
        name_vertical(panel, QUANTITIES["consensus_distance_settled" if value_index == 1 else "accuracy"].axis_label)
        if value_index == 1:
            ticks.set_log_scale(panel.yaxis)
            _draw_proportional_fit(panel, [p[0] for p in panel_points.values()], [p[1] for p in panel_points.values()])
        else:
            ticks.set_linear_ticks(panel.yaxis)
    legend_labels = [label for label in points if label in handles]
    legend_below(fig, [handles[label] for label in legend_labels], legend_labels)
    return fig


def _draw_proportional_fit(panel: Axes, x: Sequence[float], y: Sequence[float]) -> None:
    """Draw the line of slope 1 on which all points would lie if the drift per round did not depend on topology."""
    ratio = float(np.exp(np.mean(np.log(y) - np.log(x))))
    ends = np.array([min(x), max(x)])
    panel.plot(ends, ratio * ends, color="0.6", linewidth=0.8, zorder=0)
