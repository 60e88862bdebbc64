"""Adds legends, titles and axis labels to figures, and wraps or shortens them to fit."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import count, pairwise
from math import ceil
from textwrap import fill
from typing import Any

from matplotlib import rcParams
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.textpath import text_to_path

from p2pfl.analysis.plots.style import CaptionedFigure

_INCHES_PER_POINT = 1 / 72  # inches per point
_LEGEND_ROW_HEIGHT = 1.7  # height of a legend row, relative to the font size
_MAX_ORDERED_ROWS = 6  # a legend with more rows may be reordered to save space
_MARGIN_INCHES = 0.1  # inches on each side of the legend
_LINE_HEIGHT_INCHES = 0.13  # height of a line of text, in inches
_MAX_ROTATED_LABEL_INCHES = 1.2  # maximum length of a rotated tick label, in inches
_NOTE_SIZE = 6.5  # in points
_WRAP_MARGIN = 0.9  # some lines have wider letters than the whole text


def legend_below(fig: Figure, handles: Sequence[Any], labels: Sequence[str]) -> None:
    """Add a legend below all panels, and increase the figure's height to make room for it."""
    if not labels:
        return
    em = float(rcParams["legend.fontsize"]) * _INCHES_PER_POINT
    handle_width = (rcParams["legend.handlelength"] + rcParams["legend.handletextpad"]) * em
    gap = rcParams["legend.columnspacing"] * em
    max_width = fig.get_figwidth() - 2 * _MARGIN_INCHES
    short_labels = [shortened(label, max_width - handle_width) for label in labels]
    widths = [handle_width + width_of(label) for label in short_labels]
    columns = _max_legend_columns(widths, gap, max_width)
    if ceil(len(short_labels) / columns) > _MAX_ORDERED_ROWS:  # grouping long labels may allow more columns
        order = sorted(range(len(short_labels)), key=lambda index: -widths[index])
        sorted_columns = _max_legend_columns([widths[index] for index in order], gap, max_width)
        if sorted_columns > columns:
            columns = sorted_columns
            handles = [handles[index] for index in order]
            short_labels = [short_labels[index] for index in order]
    rows = ceil(len(short_labels) / columns)
    columns = ceil(len(short_labels) / rows)  # balance the rows
    fig.set_figheight(fig.get_figheight() + rows * _LEGEND_ROW_HEIGHT * em)
    fig.legend(handles, short_labels, loc="outside lower center", ncols=columns)


def title(fig: Figure, text: str) -> None:
    """Add a title above all panels, wrapped to fit the figure's width."""
    fig.suptitle(wrapped(text, fig.get_figwidth() - 2 * _MARGIN_INCHES), fontsize=rcParams["axes.titlesize"])


def add_note(captioned: CaptionedFigure, note: str) -> CaptionedFigure:
    """Add a note to a caption and above the figure's panels, so that an image file has it too. "" adds nothing."""
    if not note:
        return captioned
    fig = captioned.figure
    room = fig.get_figwidth() - 2 * _MARGIN_INCHES
    text = fill(note, int(_WRAP_MARGIN * len(note) * room / width_of(note, _NOTE_SIZE)))
    fig.set_figheight(fig.get_figheight() + (text.count("\n") + 1) * _LINE_HEIGHT_INCHES)
    fig.suptitle(text, fontsize=_NOTE_SIZE, color="0.3", parse_math=False)
    return captioned if note in captioned.caption else replace(captioned, caption=f"{captioned.caption} {note}")


def wrapped(text: str, room: float) -> str:
    """Wrap a title to a width of `room` inches."""
    lines = ceil(width_of(text, rcParams["axes.titlesize"]) / room)
    return text if lines <= 1 else fill(text, ceil(len(text) / lines) + 4)


def name_vertical(panel: Axes, name: str) -> None:
    """Set the y-axis label, wrapped to two lines if it is too long. Call this before `legend_below`."""
    panel_height = panel.get_window_extent().height / rcParams["figure.dpi"]
    if width_of(name, rcParams["axes.labelsize"]) > panel_height:
        name = next(text for line_length in count(len(name) // 2) if (text := fill(name, line_length)).count("\n") < 2)
    panel.set_ylabel(name)


def name_columns(panel: Axes, names: Sequence[str], wide: float) -> float:
    """Label the columns of a panel that is `wide` inches wide, rotating or skipping labels that do not fit.

    Returns:
        The height of the rotated labels in inches, or 0 if the labels are not rotated.
    """
    column_width = wide / len(names)
    rotate = max(map(width_of, names)) > 0.9 * column_width
    step = ceil(_LINE_HEIGHT_INCHES / column_width) if rotate else 1
    tick_labels = [shortened(name, _MAX_ROTATED_LABEL_INCHES) if rotate else name for name in names[::step]]
    panel.set_xticks(range(0, len(names), step), tick_labels, rotation=90 if rotate else 0)
    return max(map(width_of, tick_labels)) if rotate else 0.0


def shortened(text: str, room: float, size: float | None = None) -> str:
    """Shorten a string to a width of `room` inches by replacing its middle with an ellipsis.

    Both ends are kept because names often differ only at the end.
    """
    if width_of(text, size) <= room:
        return text
    length = len(text) - 1
    while length > 2 and width_of(_elide_middle(text, length), size) > room:
        length -= 1
    return _elide_middle(text, length)


def width_of(text: str, size: float | None = None) -> float:
    """Return the rendered width of a string in inches, at the font size `size` (default: the legend's size)."""
    font = FontProperties(size=rcParams["legend.fontsize"] if size is None else size)
    width, _, _ = text_to_path.get_text_width_height_descent(text, font, ismath=False)
    return float(width) * _INCHES_PER_POINT


def _elide_middle(text: str, length: int) -> str:
    return f"{text[: length - length // 2]}…{text[len(text) - length // 2 :]}"


def _max_legend_columns(widths: Sequence[float], gap: float, max_width: float) -> int:
    """Return the largest number of columns with which a legend fits the available width."""
    return next(
        count for count in range(len(widths), 0, -1) if count == 1 or _legend_width(widths, count, gap) <= max_width
    )


def _legend_width(widths: Sequence[float], columns: int, gap: float) -> float:
    """Return the width of a legend that is filled column by column, with extra entries in the first columns."""
    per_column, remainder = divmod(len(widths), columns)
    starts = [0]
    for column in range(columns):
        entries = per_column + 1 if column < remainder else per_column
        starts.append(starts[-1] + entries)
    return sum(max(widths[a:b]) for a, b in pairwise(starts)) + gap * (columns - 1)
