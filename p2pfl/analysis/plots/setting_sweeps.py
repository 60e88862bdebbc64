"""Plots the final results of groups of runs against a numeric setting, such as peers, lr or alpha."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FixedLocator, FuncFormatter, NullLocator

from p2pfl.analysis.group import describe_sample_sizes
from p2pfl.analysis.measures import ROUNDING
from p2pfl.analysis.plots import labels, ticks
from p2pfl.analysis.plots.curves import ON_LOGARITHMIC_AXES
from p2pfl.analysis.plots.groups import value_label
from p2pfl.analysis.plots.style import CaptionedFigure, line_styles, panels, with_style
from p2pfl.analysis.settings.numeric_settings import NumericSetting, parse_numeric_setting
from p2pfl.analysis.statistics import MeanStd, mean_std
from p2pfl.telemetry.run_folder.quantities import QUANTITIES, quantity_of

if TYPE_CHECKING:
    from p2pfl.analysis.group import RunGroup
    from p2pfl.analysis.study import Study

_MIN_VALUES = 3  # distinct values needed to plot a curve
_MAX_LINES = 12
_MIN_TICK_SPACING = 0.13  # minimum distance between tick labels, as a fraction of the axis
_INFINITY_OFFSET = 0.25  # offset of infinity past the largest value, as a fraction of the range
_SETTING_LABELS = {"lr": "learning rate", "alpha": "Dirichlet alpha"}
_Points = Mapping[str, Mapping[float, MeanStd]]  # keyed by line label, then by the setting's value


def plot_numeric_settings(
    study: "Study", lines: Mapping[str, Mapping[str, Any]] | None = None
) -> list[CaptionedFigure]:
    """Plot the final results of a study against each numeric setting that has at least three values.

    Each combination of the other settings is one line. If there are more than twelve lines, the plot is split into one
    figure per value of the last other setting that varies.

    Args:
        lines: The line styles for the values of the compared setting, from `groups.group_line_styles`.
    """
    figures = []
    for position, setting in enumerate(study.labels):
        groups = study.tried if study.best is not None and setting == study.best.setting else study.groups
        numbers = parse_numeric_setting(setting, [_setting_values(group)[position] for group in groups])
        if numbers is not None and len(set(numbers.by_value.values())) >= _MIN_VALUES:
            figures += _figures_for_setting(study, position, numbers, groups, {}, lines)
    return figures


def _figures_for_setting(
    study: "Study",
    position: int,
    numbers: NumericSetting,
    groups: Sequence["RunGroup"],
    fixed_settings: Mapping[str, object],
    lines: Mapping[str, Mapping[str, Any]] | None,
) -> list[CaptionedFigure]:
    """Plot the results against the setting at `position` in `study.labels`, in several figures if the lines are many.

    Args:
        fixed_settings: The values by which `groups` were selected for a figure of their own.
    """
    names = study.labels
    varying = _other_varying_positions(study, position, groups)
    by_line: dict[str, list[RunGroup]] = {}
    for group in groups:
        label_parts = [value_label(study, names[index], _setting_values(group)[index]) for index in varying]
        by_line.setdefault(", ".join(label_parts), []).append(group)
    if len(by_line) > _MAX_LINES and len(varying) > 1:
        last = varying[-1]
        by_value: dict[object, list[RunGroup]] = {}
        for group in groups:
            by_value.setdefault(_setting_values(group)[last], []).append(group)
        figures = []
        for value, subset in by_value.items():
            fixed = {**fixed_settings, names[last]: value}
            figures += _figures_for_setting(study, position, numbers, subset, fixed, lines)
        return figures
    column = study.ranking_metric
    setting = names[position]
    final_stats = {}
    distance_stats = {}
    for name, line_groups in by_line.items():
        final_stats[name] = _final_metric_stats(line_groups, position, numbers, column)
        distance_stats[name] = _final_metric_stats(line_groups, position, numbers, "consensus_distance")
    if not any(final_stats.values()):
        return []
    styles = line_styles(final_stats)
    if varying == [0] and lines is not None:  # use the same styles as the study's other figures
        styles = {name: dict(lines[line_groups[0].label]) for name, line_groups in by_line.items()}
    suffix = "".join(f"-{name}-{value}" for name, value in fixed_settings.items()).replace(", ", "-")
    figure = plot_metric_vs_setting(numbers, final_stats, column, distance_stats, styles)
    return [CaptionedFigure(f"over-{setting}{suffix}", _caption(study, setting, groups, fixed_settings), figure)]


def _other_varying_positions(study: "Study", position: int, groups: Sequence["RunGroup"]) -> list[int]:
    """Return the positions in `study.labels` of the other settings whose values differ between the groups."""
    varying = []
    for index in range(1 + len(study.within)):
        values = {str(_setting_values(group)[index]) for group in groups}
        if index != position and len(values) > 1:
            varying.append(index)
    return varying


def _caption(study: "Study", setting: str, groups: Sequence["RunGroup"], fixed_settings: Mapping[str, object]) -> str:
    fixed = "".join(f", {name} = {study.display(value)}" for name, value in fixed_settings.items())
    sentences = [f"Final {study.quantity.axis_label} and consensus distance versus {setting}{fixed}."]
    if any(len(group.runs) > 1 or group.failed for group in groups):
        sizes = describe_sample_sizes(groups)
        sentences.append(f"Error bars show one standard deviation s over {sizes} ({ON_LOGARITHMIC_AXES}).")
    return " ".join([*sentences, *study.describe_absent()])


@with_style
def plot_metric_vs_setting(
    numbers: NumericSetting,
    final_stats: _Points,
    column: str,
    distances: _Points,
    lines: Mapping[str, Mapping[str, Any]],
) -> Figure:
    """Plot a final metric against a numeric setting, with a second panel for any nonzero consensus distance.

    Args:
        final_stats: The mean and standard deviation of the final value of `column`, by line label and setting value.
        distances: The final consensus distances, with the same keys. Values at the level of rounding error are
            omitted.
        lines: The line styles by label.
    """
    quantity = quantity_of(column)
    is_positive = all(point.mean > 0 for points in final_stats.values() for point in points.values())
    logarithmic = bool(quantity.is_logarithmic) and is_positive
    largest = max((point.mean for points in distances.values() for point in points.values()), default=0.0)
    distances = {
        name: {number: point for number, point in points.items() if point.mean > ROUNDING * largest}
        for name, points in distances.items()
    }
    has_distances = any(distances.values())
    fig, axes = panels(2 if has_distances else 1)
    _draw_error_bars(axes[0], numbers, final_stats, quantity.scale, logarithmic, lines)
    labels.name_vertical(axes[0], quantity.axis_label)
    if has_distances:
        _draw_error_bars(axes[1], numbers, distances, 1, True, lines)
        labels.name_vertical(axes[1], QUANTITIES["consensus_distance"].axis_label)
        fig.align_ylabels(axes)
    handles, names = axes[0].get_legend_handles_labels()
    if len(names) > 1:
        labels.legend_below(fig, handles, names)
    return fig


def _draw_error_bars(
    panel: Axes,
    numbers: NumericSetting,
    points: _Points,
    scale: float,
    logarithmic: bool,
    lines: Mapping[str, Mapping[str, Any]],
) -> None:
    """Draw each line's mean ± std against a setting, and annotate the points that have fewer runs than others."""
    positions = _axis_positions(numbers)
    most_runs = max((point.n for by_number in points.values() for point in by_number.values()), default=0)
    for name, by_number in points.items():
        sorted_points = sorted((x, point) for x, point in by_number.items() if point.mean > 0 or not logarithmic)
        if not sorted_points:
            continue
        x = [positions[number] for number, _ in sorted_points]
        y = np.array([point.mean for _, point in sorted_points]) * scale
        spread = np.array([point.std or 0.0 for _, point in sorted_points]) * scale
        # As in `plot_curves`, bars on a logarithmic axis are about ± std if the std is small, and never go below 0.
        bars = [y - y * np.exp(-spread / y), y * np.exp(spread / y) - y] if logarithmic else [spread, spread]
        panel.errorbar(x, y, yerr=bars if spread.any() else None, label=name, capsize=2, elinewidth=0.8, **lines[name])

        for (_, point), position in zip(sorted_points, zip(x, y, strict=True), strict=True):
            if point.n < most_runs:
                panel.annotate(f"n = {point.n}", position, (3, 3), textcoords="offset points", fontsize=6)

    if logarithmic:
        ticks.set_log_scale(panel.yaxis)
    else:
        ticks.set_linear_ticks(panel.yaxis)
    _label_x_axis(panel, numbers, positions)


def _label_x_axis(panel: Axes, numbers: NumericSetting, positions: Mapping[float, float]) -> None:
    """Label the x-axis with the setting's values, skipping those that would overlap."""
    if numbers.is_log_spaced:
        panel.set_xscale("log")
    scaled = {
        number: math.log(position) if numbers.is_log_spaced else position for number, position in positions.items()
    }
    span = max(scaled.values()) - min(scaled.values())
    labeled: list[float] = []
    for number in sorted(scaled, reverse=math.inf in scaled):  # infinity is always labeled
        if not labeled or abs(scaled[number] - scaled[labeled[-1]]) >= _MIN_TICK_SPACING * span:
            labeled.append(number)
    texts = {positions[n]: numbers.infinity_label if math.isinf(n) else f"{n:.10g}" for n in labeled}
    panel.xaxis.set_major_locator(FixedLocator(list(texts)))
    panel.xaxis.set_major_formatter(FuncFormatter(lambda x, _: texts.get(x, "")))
    panel.xaxis.set_minor_locator(NullLocator())
    panel.set_xlabel(_SETTING_LABELS.get(numbers.name, numbers.name.replace("_", " ")))


def _axis_positions(numbers: NumericSetting) -> dict[float, float]:
    """Return the x-axis position of each value, placing infinity slightly beyond the largest finite value."""
    finite = sorted({value for value in numbers.by_value.values() if math.isfinite(value)})
    positions = {value: value for value in finite}
    if math.inf in numbers.by_value.values():
        low, high = finite[0], finite[-1]
        beyond = (
            high * (high / low) ** _INFINITY_OFFSET if numbers.is_log_spaced else high + _INFINITY_OFFSET * (high - low)
        )
        positions[math.inf] = beyond if beyond > high else high + 1
    return positions


def _final_metric_stats(
    groups: Sequence["RunGroup"], position: int, numbers: NumericSetting, column: str
) -> dict[float, MeanStd]:
    final_values = {
        numbers.by_value[str(_setting_values(group)[position])]: group.final_observations(column) for group in groups
    }
    return {number: mean_std(values) for number, values in final_values.items() if values}


def _setting_values(group: "RunGroup") -> tuple[Any, ...]:
    """Return a group's values of the settings listed in `Study.labels`."""
    return group.label, *group.within, group.at
