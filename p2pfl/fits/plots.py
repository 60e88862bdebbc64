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
_MAX_NAME_LINES = 6
_MIN_COMMON_TIMES = 3


@style.with_style
def forest_plot(method: Method, table: pd.DataFrame) -> Figure:
    """Draw each term except the intercept with its 95% interval. Ratios use a logarithmic axis."""
    first_term = 1 if table["term"].iloc[0] == INTERCEPT else 0
    text = format_table(method, table)[first_term:]
    is_ratio = method in RATIO_NAMES
    estimate, low, high = table[estimate_columns(method)][first_term:].to_numpy(float).T
    figure = style.figure(style.PAGE * 0.7)
    width = figure.get_figwidth()
    names = [_wrap(term, 0.33 * width) for term in text["Term"]]
    numbers = [_estimate_label(value, interval, 0.42 * width) for _, value, interval, _ in text.to_numpy()]
    # Heights are in lines of text: those of the taller label, and 0.4 for spacing.
    row_heights = np.array([max(a.count("\n"), b.count("\n")) + 1.4 for a, b in zip(names, numbers, strict=True)])
    row_centers = row_heights.cumsum() - row_heights / 2
    figure.set_figheight(row_heights.sum() * _LINE_INCHES + 0.5)
    axes = figure.subplots()
    no_effect = 1.0 if is_ratio else 0.0
    axes.axvline(no_effect, color="0.4", linewidth=0.7, linestyle="--")
    axes.hlines(row_centers, low, high, color=style.COLORS[0])
    axes.plot(estimate, row_centers, "s", color=style.COLORS[0], markersize=3)
    if is_ratio:
        ticks.set_log_scale(axes.xaxis)
    else:
        ticks.set_linear_ticks(axes.xaxis)
    axes.set(ylim=(row_heights.sum(), 0), xlabel=f"{text.columns[1]} (95% CI)")
    axes.grid(False, axis="x")
    for side, labels in ((axes, names), (axes.secondary_yaxis("right"), numbers)):
        side.set_yticks(row_centers, labels, parse_math=False)
        side.tick_params(axis="y", length=0)
        side.spines[["left", "right"]].set_visible(False)
    return figure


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
    groups = [(_wrap(str(name), width - 1.1), rows) for name, rows in table.groupby("group", sort=False)]
    widest_count = len(str(table["at_risk"].max())) + len("~")
    axes_inches = width - 0.6
    gap = end * (widest_count + 0.2) * _CHARACTER_INCHES / axes_inches  # the width of a count, in units of time
    times = _common_times([rows for _, rows in groups], report_at, round_times, gap)
    footnote = _wrap(_explain_symbols([rows for _, rows in groups], times), width - 0.2)

    # The lower panel is the table of the numbers at risk. Its y axis counts lines of text from the top.
    lines = (
        sum(name.count("\n") + _LINES_PER_GROUP for name, _ in groups) + footnote.count("\n") + _HEADER_AND_FOOTER_LINES
    )
    heights = [min(max(2.0, 0.4 * width), 3.0), lines * _LINE_INCHES]
    figure.set_figheight(sum(heights) + 0.7)
    axes, risk_axes = figure.subplots(2, sharex=True, height_ratios=heights)
    row_transform = risk_axes.get_yaxis_transform()
    for time in times:
        risk_axes.text(time, 0.1, f"{time:.5g}", ha="center", va="top", size=_FONT_SIZE, weight="bold")
    y = 1.3
    for index, (name, rows) in enumerate(groups):
        line = style.line(index) | {"markersize": 2.5, "clip_on": False}
        _draw_curve(axes, rows, line)
        legend_x = np.array([0, 0.125, 0.25]) / axes_inches
        risk_axes.plot(legend_x, [y + 0.5] * 3, transform=row_transform, markevery=[1], **line)
        risk_axes.text(0.32 / axes_inches, y + 0.1, name, transform=row_transform, va="top", size=_FONT_SIZE)
        y += name.count("\n") + _LINES_PER_GROUP
        for time in times:
            risk_axes.text(time, y - 1.2, count_at_risk(rows, time), ha="center", va="top", size=_FONT_SIZE)
    risk_axes.text(0, y + 0.3, footnote, transform=row_transform, va="top", size=_FONT_SIZE - 1, color="0.3")
    _set_time_ticks(axes, times, end)
    axes.set(xlim=(0, 1.02 * end), ylim=(0, 1.02), ylabel="Survival probability")
    axes.set_xlabel(_wrap(time_name, width - 1.1))
    axes.tick_params(labelbottom=True)
    axes.set_title(log_rank, loc="right", size=_FONT_SIZE)
    risk_axes.set_title("Number at risk", loc="left", size=_FONT_SIZE, weight="bold", pad=3)
    risk_axes.set_ylim(lines, 0)
    risk_axes.set_axis_off()
    return figure


def _draw_curve(axes: Axes, rows: pd.DataFrame, line: dict[str, Any]) -> None:
    """Draw one group's values and intervals. Where a line would be inaccurate, a box bounds the exact curve."""
    color = line["color"]
    time, survival, low, high = rows[["time", "survival", "low", "high"]].to_numpy(float).T
    axes.vlines(time, low, high, color=color, alpha=0.4, linewidth=0.7)
    axes.scatter([*time, *time], [*low, *high], s=12, marker="_", color=color, linewidths=0.7)
    x = np.append(0, time)
    y = np.append(1, survival)
    breaks = np.flatnonzero(~_has_accurate_line(rows)) + 1  # indices in x and y, which have an extra point at time 0
    for stretch in np.split(np.arange(len(x)), breaks):
        axes.plot(x[stretch], y[stretch], **line)
    for index in breaks:
        bottom, top = np.clip([y[index] - MAX_ERROR, y[index - 1] + MAX_ERROR], 0, 1)
        axes.fill_between(x[index - 1 : index + 1], bottom, top, color=color, alpha=0.18, linewidth=0)


def _has_accurate_line(rows: pd.DataFrame) -> npt.NDArray[np.bool_]:
    """Return for each value whether a straight line from the previous one is close enough to the exact curve."""
    if "has_line" in rows:
        return np.asarray(rows["has_line"] == 1)
    # Results of earlier releases lack the column. At worst, a line is off by its whole fall plus the error of a value.
    falls = -np.diff(rows["survival"].to_numpy(float), prepend=1)
    return falls + MAX_ERROR <= MAX_LINE_ERROR


def _common_times(
    curves: Sequence[pd.DataFrame], report_at: Sequence[float], round_times: Sequence[float], gap: float
) -> list[float]:
    """Choose the times of the numbers at risk, at least `gap` apart, preferring those that all curves share."""
    released = [time for time in round_times if any(_has_value(rows, time) for rows in curves)]
    candidates = [
        time for time in released if all(_has_value(rows, time) or time > rows["time"].max() for rows in curves)
    ]
    if len({*report_at, *candidates}) < _MIN_COMMON_TIMES:
        candidates += released
    if len({*report_at, *candidates}) < _MIN_COMMON_TIMES:
        candidates += pd.concat(curves)["time"].value_counts().index.tolist()
    times = [0.0]
    for time in (*report_at, *candidates):
        needed = gap if time in report_at else 1.3 * gap  # only requested times may be tightly packed
        if all(abs(time - other) >= needed for other in times):
            times.append(time)
    return sorted(times)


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
