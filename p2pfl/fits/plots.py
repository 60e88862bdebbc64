"""Draws forest plots of regressions, and Kaplan-Meier curves with their numbers at risk."""

import textwrap
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from p2pfl.analysis.formats.numbers import typeset_numbers
from p2pfl.analysis.plots import style, ticks
from p2pfl.fits.methods.survival_curve import MAX_ERROR, MAX_LINE_ERROR
from p2pfl.fits.requests.request import Method
from p2pfl.fits.tables import INTERCEPT, RATIO_NAMES, count_at_risk, estimate_columns, format_table
from p2pfl.printable import printable

_FONT_SIZE = 7
# The space that text needs at this font size.
_CHARACTER_INCHES = 0.06
_LINE_INCHES = 0.125
_LINES_PER_GROUP = 2.4  # its name, its numbers at risk, and spacing
_HEADER_AND_FOOTER_LINES = 2.6
_ROW_LINES = 1.4  # a forest plot's row with one line of text, and spacing
# The parts of a survival plot's width that its axes, names and footnote cannot use.
_AXES_MARGIN_INCHES = 0.6
_NAME_MARGIN_INCHES = 1.1
_FOOTNOTE_MARGIN_INCHES = 0.2
_MAX_NAME_LINES = 6
_MIN_COMMON_TIMES = 3


@style.with_style
def forest_plot(method: Method, table: pd.DataFrame) -> Figure:
    """Draw each term except the intercept with its 95% interval. Ratios use a logarithmic axis."""
    first_term = 1 if table["term"].iloc[0] == INTERCEPT else 0
    text = format_table(method, table)[first_term:]
    figure = style.figure(style.PAGE * 0.7)
    width = figure.get_figwidth()
    names = [_wrap(term, 0.33 * width) for term in text["Term"]]
    numbers = [_estimate_label(value, interval, 0.42 * width) for _, value, interval, _ in text.to_numpy()]
    row_heights = np.array([_row_height(name, number) for name, number in zip(names, numbers, strict=True)])
    row_centers = row_heights.cumsum() - row_heights / 2
    figure.set_figheight(row_heights.sum() * _LINE_INCHES + 0.5)
    axes = figure.subplots()
    _draw_estimates(axes, method, table[first_term:], row_centers)
    estimate_name = text.columns[1]
    axes.set(ylim=(row_heights.sum(), 0), xlabel=f"{estimate_name} (95% CI)")
    axes.grid(False, axis="x")
    right_side = axes.secondary_yaxis("right")
    for side, labels in ((axes, names), (right_side, numbers)):
        side.set_yticks(row_centers, labels, parse_math=False)
        side.tick_params(axis="y", length=0)
        side.spines[["left", "right"]].set_visible(False)
    return figure


def _row_height(left_label: str, right_label: str) -> float:
    """Return the height of a forest plot's row, in lines of text."""
    extra_lines = max(left_label.count("\n"), right_label.count("\n"))
    return extra_lines + _ROW_LINES


def _draw_estimates(axes: Axes, method: Method, terms: pd.DataFrame, row_centers: npt.ArrayLike) -> None:
    """Draw the line of no effect and each term's estimate and interval, and set the scale of the x axis."""
    estimate, low, high = terms[estimate_columns(method)].to_numpy(float).T
    is_ratio = method in RATIO_NAMES
    no_effect = 1.0 if is_ratio else 0.0
    axes.axvline(no_effect, color="0.4", linewidth=0.7, linestyle="--")
    axes.hlines(row_centers, low, high, color=style.COLORS[0])
    axes.plot(estimate, row_centers, "s", color=style.COLORS[0], markersize=3)
    if is_ratio:
        ticks.set_log_scale(axes.xaxis)
    else:
        ticks.set_linear_ticks(axes.xaxis)


def _estimate_label(estimate: str, interval: str, inches: float) -> str:
    """Return an estimate with its interval, on two lines if one would be wider than `inches`."""
    one_line = typeset_numbers(f"{estimate} ({interval})")
    if len(one_line) * _CHARACTER_INCHES <= inches:
        return one_line
    return typeset_numbers(f"{estimate}\n({interval})")


@style.with_style
def survival_plot(
    table: pd.DataFrame, time_name: str, log_rank: str, report_at: Sequence[float], round_times: Sequence[float]
) -> Figure:
    """Draw survival curves above their numbers at risk, which are also the legend."""
    figure = style.figure()
    width = figure.get_figwidth()
    end = max([table["time"].max(), *report_at])
    groups = table.groupby("group", sort=False)
    names = [_wrap(str(name), width - _NAME_MARGIN_INCHES) for name, _ in groups]
    curves = [rows for _, rows in groups]
    axes_inches = width - _AXES_MARGIN_INCHES
    times = _common_times(curves, report_at, round_times, gap=_count_width(table, end, axes_inches))
    footnote = _wrap(_explain_symbols(curves, times), width - _FOOTNOTE_MARGIN_INCHES)

    axes, risk_axes = _add_panels(figure, names, footnote)
    for index, rows in enumerate(curves):
        _draw_curve(axes, rows, _curve_style(index))
    _draw_risk_table(risk_axes, names, curves, times, footnote, axes_inches)
    _set_time_ticks(axes, times, end)
    axes.set(xlim=(0, 1.02 * end), ylim=(0, 1.02), ylabel="Survival probability")
    axes.set_xlabel(_wrap(time_name, width - _NAME_MARGIN_INCHES))
    axes.tick_params(labelbottom=True)
    axes.set_title(log_rank, loc="right", size=_FONT_SIZE)
    return figure


def _count_width(table: pd.DataFrame, end: float, axes_inches: float) -> float:
    """Return the width of the longest number at risk, in the units of a time axis from 0 to `end`."""
    characters = len(str(table["at_risk"].max())) + len("~")  # a tilde marks a rounded number
    padding = 0.2
    return end * (characters + padding) * _CHARACTER_INCHES / axes_inches


def _curve_style(index: int) -> dict[str, Any]:
    return style.line(index) | {"markersize": 2.5, "clip_on": False}


def _group_height(name: str) -> float:
    """Return the lines of text that a group with this wrapped name needs in the table of the numbers at risk."""
    return name.count("\n") + _LINES_PER_GROUP


def _add_panels(figure: Figure, names: Sequence[str], footnote: str) -> tuple[Axes, Axes]:
    """Set the figure's height, and return a panel for the curves and one below it for the numbers at risk."""
    table_lines = sum(map(_group_height, names)) + footnote.count("\n") + _HEADER_AND_FOOTER_LINES
    table_inches = table_lines * _LINE_INCHES
    curve_inches = min(max(2.0, 0.4 * figure.get_figwidth()), 3.0)
    margin_inches = 0.7
    figure.set_figheight(curve_inches + table_inches + margin_inches)
    axes, risk_axes = figure.subplots(2, sharex=True, height_ratios=[curve_inches, table_inches])
    risk_axes.set_ylim(table_lines, 0)
    risk_axes.set_axis_off()
    return axes, risk_axes


def _draw_risk_table(
    axes: Axes,
    names: Sequence[str],
    curves: Sequence[pd.DataFrame],
    times: Sequence[float],
    footnote: str,
    axes_inches: float,
) -> None:
    """Draw the times, each group's name and numbers at risk, and the footnote. y counts lines of text from the top."""
    axes.set_title("Number at risk", loc="left", size=_FONT_SIZE, weight="bold", pad=3)
    for time in times:
        axes.text(time, 0.1, f"{time:.5g}", ha="center", va="top", size=_FONT_SIZE, weight="bold")
    header_height = 1.3
    counts_height = 1.2
    top = header_height
    for index, (name, rows) in enumerate(zip(names, curves, strict=True)):
        _draw_legend_entry(axes, name, _curve_style(index), top, axes_inches)
        bottom = top + _group_height(name)
        for time in times:
            axes.text(time, bottom - counts_height, count_at_risk(rows, time), ha="center", va="top", size=_FONT_SIZE)
        top = bottom
    axes.text(0, top + 0.3, footnote, transform=axes.get_yaxis_transform(), va="top", size=_FONT_SIZE - 1, color="0.3")


def _draw_legend_entry(axes: Axes, name: str, line: dict[str, Any], top: float, axes_inches: float) -> None:
    """Draw a short sample of a group's line with a marker in its middle, followed by the group's name."""
    transform = axes.get_yaxis_transform()  # x is a fraction of the width, and y counts lines of text
    sample_x_inches = np.array([0, 0.125, 0.25])
    name_x_inches = 0.32
    axes.plot(sample_x_inches / axes_inches, [top + 0.5] * 3, transform=transform, markevery=[1], **line)
    axes.text(name_x_inches / axes_inches, top + 0.1, name, transform=transform, va="top", size=_FONT_SIZE)


def _draw_curve(axes: Axes, rows: pd.DataFrame, line: dict[str, Any]) -> None:
    """Draw one group's values and intervals. Where a line would be inaccurate, a box bounds the exact curve."""
    color = line["color"]
    time, survival, low, high = rows[["time", "survival", "low", "high"]].to_numpy(float).T
    axes.vlines(time, low, high, color=color, alpha=0.4, linewidth=0.7)
    axes.scatter([*time, *time], [*low, *high], s=12, marker="_", color=color, linewidths=0.7)  # the intervals' caps
    # The curve starts with the extra point (0, 1), so row i is point i + 1.
    x = np.append(0, time)
    y = np.append(1, survival)
    breaks = np.flatnonzero(~_has_accurate_line(rows)) + 1  # the points that are not joined to the previous one
    for joined_x, joined_y in zip(np.split(x, breaks), np.split(y, breaks), strict=True):
        axes.plot(joined_x, joined_y, **line)
    for index in breaks:
        bottom, top = np.clip([y[index] - MAX_ERROR, y[index - 1] + MAX_ERROR], 0, 1)
        axes.fill_between(x[index - 1 : index + 1], bottom, top, color=color, alpha=0.18, linewidth=0)


def _has_accurate_line(rows: pd.DataFrame) -> npt.NDArray[np.bool_]:
    """Return for each value whether a straight line from the previous one is close enough to the exact curve."""
    return np.asarray(rows["has_line"] == 1)


def _common_times(
    curves: Sequence[pd.DataFrame], report_at: Sequence[float], round_times: Sequence[float], gap: float
) -> list[float]:
    """Choose the times of the numbers at risk, at least `gap` apart, preferring those that all curves share."""
    candidates = _candidate_times(curves, report_at, round_times)
    times = [0.0]
    for time in (*report_at, *candidates):
        needed = gap if time in report_at else 1.3 * gap  # only requested times may be tightly packed
        if all(abs(time - other) >= needed for other in times):
            times.append(time)
    return sorted(times)


def _candidate_times(
    curves: Sequence[pd.DataFrame], report_at: Sequence[float], round_times: Sequence[float]
) -> list[float]:
    """Return times for the numbers at risk, the best first. Worse ones are added only if there are too few."""
    in_any_curve = [time for time in round_times if any(_has_value(rows, time) for rows in curves)]
    in_all_curves = [time for time in in_any_curve if all(_has_value_or_has_ended(rows, time) for rows in curves)]
    if len({*report_at, *in_all_curves}) >= _MIN_COMMON_TIMES:
        return in_all_curves
    if len({*report_at, *in_any_curve}) >= _MIN_COMMON_TIMES:
        return [*in_all_curves, *in_any_curve]
    all_times_by_frequency = pd.concat(curves)["time"].value_counts().index.tolist()
    return [*in_all_curves, *in_any_curve, *all_times_by_frequency]


def _has_value_or_has_ended(rows: pd.DataFrame, time: float) -> bool:
    return _has_value(rows, time) or bool(time > rows["time"].max())


def _has_value(rows: pd.DataFrame, time: float) -> bool:
    """Return whether a group's curve has a released value at a time."""
    return bool(np.isclose(rows["time"], time, rtol=1e-9, atol=0).any())


def _set_time_ticks(axes: Axes, times: Sequence[float], end: float) -> None:
    """Use evenly spaced ticks, which include the times of the numbers at risk if possible."""
    step = min(np.diff(times), default=end)
    multiples = np.array(times) / step
    if len(times) > 2 and np.allclose(multiples, multiples.round()):
        positions = np.arange(0, 1.001 * end, step)  # includes `end` itself
        axes.set_xticks(positions, [f"{position:.5g}" for position in positions])
    else:
        ticks.set_linear_ticks(axes.xaxis)


def _explain_symbols(groups: Sequence[pd.DataFrame], times: Sequence[float]) -> str:
    """Return the footnote of a survival plot, which explains only the symbols that the plot contains."""
    has_line = np.concatenate([_has_accurate_line(rows) for rows in groups])
    parts = ["Points: estimates with 95% CI."]
    if has_line.any():
        parts.append(f"Lines: within {MAX_LINE_ERROR:g} of the Kaplan-Meier curve.")
    if not has_line.all():
        parts.append("Boxes: bounds of the curve.")
    parts.append("At risk: event-free and followed beyond that time, or to the end of the time grid.")
    is_rounded = any("precision" in rows and rows["precision"].notna().any() for rows in groups)
    if is_rounded:
        parts.append("Tilde: rounded.")
    if not all(_has_value(rows, time) for rows in groups for time in times[1:]):  # time 0 always has a count
        parts.append("Dash: withheld.")
    return " ".join(parts)


def _wrap(name: str, inches: float) -> str:
    """Wrap a text to a width in inches, and truncate it if it needs too many lines."""
    return textwrap.fill(printable(name), int(inches / _CHARACTER_INCHES), max_lines=_MAX_NAME_LINES, placeholder="…")
