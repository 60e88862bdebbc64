"""Draws forest plots of regressions, and Kaplan-Meier curves with their numbers at risk."""

import textwrap
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from p2pfl.analysis.formats.numbers import typeset_numbers
from p2pfl.analysis.plots import style, ticks
from p2pfl.fits.requests.request import Method
from p2pfl.fits.tables import INTERCEPT, RATIO_NAMES, estimate_columns, format_count, format_table, to_records
from p2pfl.printable import printable

_FONT_SIZE = 7
_CHARACTER_INCHES, _LINE_INCHES = 0.06, 0.125  # the space that text needs at this font size
_MAX_NAME_LINES = 6


@style.with_style
def forest_plot(method: Method, table: pd.DataFrame) -> Figure:
    """Draw each term except the intercept with its 95% interval. Ratios use a logarithmic axis."""
    first = int(table["term"].iloc[0] == INTERCEPT)
    text, is_ratio = format_table(method, table)[first:], method in RATIO_NAMES
    estimate, low, high = table[estimate_columns(method)][first:].to_numpy(float).T
    figure = style.figure(style.PAGE * 0.7)
    width = figure.get_figwidth()
    names = [_wrap(term, 0.33 * width) for term in text["Term"]]
    numbers = [typeset_numbers(f"{value} ({interval})") for _, value, interval, _ in text.to_numpy()]
    numbers = [n.replace(" (", "\n(") if len(n) * _CHARACTER_INCHES > 0.42 * width else n for n in numbers]
    heights = np.array([max(a.count("\n"), b.count("\n")) + 1.4 for a, b in zip(names, numbers, strict=True)])
    y = heights.cumsum() - heights / 2
    figure.set_figheight(heights.sum() * _LINE_INCHES + 0.5)
    axes = figure.subplots()
    axes.axvline(float(is_ratio), color="0.4", linewidth=0.7, linestyle="--")
    axes.hlines(y, low, high, color=style.COLORS[0])
    axes.plot(estimate, y, "s", color=style.COLORS[0], markersize=3)
    (ticks.set_log_scale if is_ratio else ticks.set_linear_ticks)(axes.xaxis)
    axes.set(ylim=(heights.sum(), 0), xlabel=f"{text.columns[1]} (95% CI)")
    axes.grid(False, axis="x")
    for side, labels in ((axes, names), (axes.secondary_yaxis("right"), numbers)):
        side.set_yticks(y, labels, parse_math=False)
        side.tick_params(axis="y", length=0)
        side.spines[["left", "right"]].set_visible(False)
    return figure


@style.with_style
def survival_plot(table: pd.DataFrame, time_name: str, log_rank: str) -> Figure:
    """Draw the released values with their 95% intervals, above the numbers at risk, which are also the legend.

    The points are not connected, because the table does not show when survival falls between them.
    """
    figure = style.figure()
    width, start, end = figure.get_figwidth(), table["start"].min(), table["time"].max()
    groups = [(_wrap(str(name), width - 1.1), rows) for name, rows in table.groupby("group", sort=False)]
    heights = [min(max(2.0, 0.4 * width), 3.0), sum(name.count("\n") + 2.4 for name, _ in groups) * _LINE_INCHES]
    figure.set_figheight(sum(heights) + 0.7)
    axes, risk = figure.subplots(2, sharex=True, height_ratios=heights)
    time_per_character = (end - start) * _CHARACTER_INCHES / (width - 0.7)
    y = 0.0
    for index, (name, rows) in enumerate(groups):
        points = style.line(index) | {"linestyle": "None", "markersize": 3.5, "clip_on": False}
        time, survival, low, high = rows[["time", "survival", "low", "high"]].to_numpy(float).T
        axes.vlines(time, low, high, color=points["color"], alpha=0.5, linewidth=1)
        axes.plot([start, *time], [1, *survival], **points)
        place = risk.get_yaxis_transform()
        risk.plot([0], [y + 0.5], transform=place, **points)
        risk.text(0.1 / (width - 0.6), y + 0.1, name, transform=place, va="top", size=_FONT_SIZE)
        y += name.count("\n") + 2.4
        for row in _spaced_rows(rows, time_per_character):
            risk.text(row["start"], y - 1.2, format_count(row, "at_risk"), ha="center", va="top", size=_FONT_SIZE)
    ticks.set_linear_ticks(axes.xaxis)
    axes.set(xlim=(start, end + 0.02 * (end - start)), ylim=(0, 1.02), ylabel="Survival (95% CI)")
    axes.set_xlabel(_wrap(time_name, width - 1.1))
    axes.tick_params(labelbottom=True)
    axes.set_title(log_rank, loc="right", size=_FONT_SIZE)
    risk.set_title("Number at risk", loc="left", size=_FONT_SIZE, weight="bold", pad=3)
    risk.set_ylim(y, 0)
    risk.set_axis_off()
    return figure


def _spaced_rows(table: pd.DataFrame, time_per_character: float) -> list[dict[str, Any]]:
    """Return the rows of one group whose starts are far enough apart to be labeled with their numbers at risk."""
    first, *others = to_records(table)
    gap, spaced = time_per_character * (len(format_count(first, "at_risk")) + 2), [first]
    for row in others:
        if row["start"] >= spaced[-1]["start"] + gap:
            spaced.append(row)
    return spaced


def _wrap(name: str, inches: float) -> str:
    return textwrap.fill(printable(name), int(inches / _CHARACTER_INCHES), max_lines=_MAX_NAME_LINES, placeholder="…")
