"""Defines the plot style: sized for two-column papers, colorblind-safe and readable in grayscale."""

import io
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial, wraps
from math import ceil
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.text import Text

from p2pfl.errors import DataError, UsageError
from p2pfl.runtime.worker_pool import run_on_all_cores
from p2pfl.storage.files import atomic_files

COLUMN = 3.4  # width of one column of a two-column page, in inches
PAGE = 7.0  # width of both columns, in inches
FORMATS = ("png", "svg", "pdf")
_PNG_COMPRESSION = 3  # the default of 6 takes twice as long
_INCHES_PER_MM = 1 / 25.4
_WIDTH_RANGE_MM = (50, 400)  # minimum and maximum figure width
_MIN_PANEL_WIDTH_INCHES = 2.1  # narrower panels are stacked vertically
_MIN_GRID_PANEL_INCHES = 1.1  # minimum width of a panel that shares its y-axis and legend with others
_MAX_HEIGHT_INCHES = 4.5  # height limit for figures that grow with their width
_STACKED_HEIGHT_RATIO = 0.85  # height of a stacked panel, relative to a side-by-side panel
_width_override: ContextVar[float | None] = ContextVar("width", default=None)  # width of all figures, in inches

# Source: Okabe and Ito, "Color universal design", 2008. Yellow is omitted because it is hard to see on white, and black
# because it is reserved for baselines.
COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#56B4E9", "#E69F00")
MEAN_STYLE: Mapping[str, Any] = {"color": "black", "marker": "."}  # of a mean over peers that have their own colors
_MARKERS = ("o", "s", "^", "D", "v", "P", "X", "<", ">", "p", "*", "h", "d")
_DASH_PATTERNS = ("-", (0, (5, 1.5)), (0, (1, 1)), (0, (4, 1, 1, 1)), (0, (7, 2, 1, 2, 1, 2)))
REFERENCES: Mapping[str, Mapping[str, Any]] = {
    "pooled": {"color": "black", "linestyle": "--", "label": "all data in one place"},
    "fedavg": {"color": "0.35", "linestyle": "-.", "label": "exact average (FedAvg)"},
    "alone": {"color": "0.55", "linestyle": ":", "label": "each peer alone"},
}

_RC_PARAMS: Any = {  # typed as Any because Matplotlib's type hints require literal keys
    "font.size": 8,
    "axes.titlesize": 8,
    "axes.labelsize": 8,
    "xtick.labelsize": 7,
    "ytick.labelsize": 7,
    "legend.fontsize": 7,
    "legend.frameon": False,
    "legend.handlelength": 2.6,
    "axes.linewidth": 0.6,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": "0.9",
    "grid.linewidth": 0.5,
    "xtick.major.width": 0.6,
    "ytick.major.width": 0.6,
    "lines.linewidth": 1.2,
    "lines.markersize": 3.5,
    "pdf.fonttype": 42,  # TrueType, because journals reject Type 3 fonts
    "svg.hashsalt": "p2pfl",  # makes SVG output reproducible
    "svg.fonttype": "path",
    "axes.formatter.limits": (-4, 5),
    "axes.formatter.useoffset": False,
    "figure.dpi": 100,
    "savefig.dpi": 250,
}


def with_style[**P](draw: Callable[P, Figure]) -> Callable[P, Figure]:
    """Decorate a plotting function so that it uses the p2pfl style without changing Matplotlib's global style."""

    @wraps(draw)
    def styled(*args: P.args, **kwargs: P.kwargs) -> Figure:
        with mpl.rc_context(_RC_PARAMS):
            figure = draw(*args, **kwargs)
        # File and peer names may contain "$", which must not be parsed as math. Tick labels, which do use math, are
        # created later.
        for text in figure.findobj(Text):
            if "$" in text.get_text():
                text.set_parse_math(False)
        return figure

    return styled


def check_width(mm: float | None) -> None:
    """Raise `UsageError` if a figure width in millimeters is too small to read or too large for a page."""
    if mm is not None and not _WIDTH_RANGE_MM[0] <= mm <= _WIDTH_RANGE_MM[1]:
        raise UsageError(
            f"the figure width of {mm:g} mm is out of range. Use {_WIDTH_RANGE_MM[0]} to {_WIDTH_RANGE_MM[1]} mm, "
            "such as 85 for one column of a paper."
        )


@contextmanager
def width(mm: float | None) -> Iterator[None]:
    """Set the width, in millimeters, of all figures created inside the `with` block.

    Journals often require 85 or 180 mm. With None, figures keep their default widths.

    Raises:
        UsageError: If the width is out of range (see `check_width`).
    """
    check_width(mm)
    token = _width_override.set(None if mm is None else mm * _INCHES_PER_MM)
    try:
        yield
    finally:
        _width_override.reset(token)


def figure(width: float = COLUMN, height: float = 2.4, square: bool = False) -> Figure:
    """Create an empty figure with the given size in inches. An enclosing `with width(...)` overrides the width.

    Args:
        square: Whether to keep the proportions when the width is overridden, as far as they fit on a page. Use this for
            panels with a fixed aspect ratio.
    """
    figure_width = _width_override.get() or width
    if not square:
        return Figure(figsize=(figure_width, height), layout="constrained")
    return Figure(
        figsize=(figure_width, min(height * figure_width / width, max(height, _MAX_HEIGHT_INCHES))), layout="compressed"
    )


def panels(count: int, height: float = 2.1, share_y: bool = False) -> tuple[Figure, list[Axes]]:
    """Create a figure with `count` panels side by side, or in several rows if the figure is too narrow.

    Args:
        height: The figure's height in inches when the panels are side by side.
        share_y: Whether all panels use the same y-axis. Use `first_of_row` to find the panels that need a y-axis label.
    """
    figure_width = _width_override.get() or (COLUMN if count == 1 else PAGE)
    fitting = [n for n in range(2, count + 1) if count % n == 0 and figure_width / n >= _MIN_PANEL_WIDTH_INCHES]
    columns = max(fitting, default=1)
    rows = count // columns
    fig = figure(figure_width, height if rows == 1 else height * _STACKED_HEIGHT_RATIO * rows)
    if rows > 1:
        fig.set_layout_engine("compressed")  # also handles panels with a fixed aspect ratio
    return fig, list(fig.subplots(rows, columns, sharey=share_y, squeeze=False).flat)


def panel_grid(count: int, per_row: int, legend_height: float = 0.0) -> tuple[Figure, list[Axes]]:
    """Create a figure with `count` panels that share both axes, in rows of `per_row` or as many as fit.

    Args:
        legend_height: The height in inches of a legend above each panel. Such panels need more width.
    """
    figure_width = _width_override.get() or (COLUMN if count == 1 else PAGE)
    fitting = max(1, int(figure_width / (_MIN_PANEL_WIDTH_INCHES if legend_height else _MIN_GRID_PANEL_INCHES)))
    columns = ceil(per_row / ceil(per_row / fitting))
    rows = ceil(count / columns)
    fig = figure(figure_width, rows * ((2.1 if rows == 1 else 1.6) + legend_height))
    axes = list(fig.subplots(rows, columns, sharex=True, sharey=True, squeeze=False).flat)
    for index, panel in enumerate(axes):
        panel.tick_params(labelbottom=True)
        if index >= count:
            panel.remove()
    return fig, axes[:count]


def first_of_row(panel: Axes) -> bool:
    """Return whether a panel is the leftmost one in its row."""
    subplot_spec = panel.get_subplotspec()
    return subplot_spec is None or subplot_spec.is_first_col()


def line(index: int) -> dict[str, Any]:
    """Return the color, marker and dash pattern for a line index. The first 30 combinations are distinct."""
    return {
        "color": COLORS[index % len(COLORS)],
        "marker": _MARKERS[index % len(_MARKERS)],
        "linestyle": _DASH_PATTERNS[(index // len(COLORS) + index) % len(_DASH_PATTERNS)],
    }


def line_styles(labels: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Assign a distinct line style to each label in order, for consistent use across the figures of a study."""
    return {label: line(index) for index, label in enumerate(dict.fromkeys(labels))}


def save(figure: Figure, path: Path | str) -> Path:
    """Save a figure in the format given by the path's suffix, with byte-for-byte reproducible output.

    Raises:
        UsageError: If the format is not supported.
        DataError: If the file cannot be written.
    """
    path = Path(path)
    file_format = path.suffix.removeprefix(".").lower()
    if file_format not in FORMATS:
        raise UsageError(
            f"cannot save the figure as {path.name!r}: unsupported format. Use one of the extensions "
            f".{', .'.join(FORMATS)}."
        )
    return _write(path, render(figure, file_format))


def save_all(figures: Mapping[Path, Figure]) -> None:
    """Save figures as `save` does, but render them on all cores."""
    jobs = [partial(render, figure, path.suffix.removeprefix(".")) for path, figure in figures.items()]
    for path, content in zip(figures, run_on_all_cores(jobs), strict=True):
        _write(path, content)


def _write(path: Path, content: bytes) -> Path:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        atomic_files.overwrite(path, content)
    except OSError as error:
        raise DataError(f"cannot write {path}: {error.strerror}") from error
    return path


def render(figure: Figure, file_format: str) -> bytes:
    """Return the content of a figure's file in one of the `FORMATS`."""
    buffer, metadata = io.BytesIO(), {"png": {}, "svg": {"Date": None}, "pdf": {"CreationDate": None}}[file_format]
    with mpl.rc_context(_RC_PARAMS):
        if file_format == "png":
            with _fixed_layout(figure):
                figure.savefig(buffer, format="png", pil_kwargs={"compress_level": _PNG_COMPRESSION})
        else:
            figure.savefig(buffer, format=file_format, metadata=metadata)
    return buffer.getvalue()


@contextmanager
def _fixed_layout(figure: Figure) -> Iterator[None]:
    """Lay out a figure for a PNG file in advance. Otherwise, `savefig` draws the figure twice."""
    engine = figure.get_layout_engine()
    dpi = figure.dpi
    canvas = figure.canvas
    try:
        figure.set_dpi(_RC_PARAMS["savefig.dpi"])
        FigureCanvasAgg(figure)  # the layout and the file then share one renderer, with its measured texts
        if engine is not None:
            engine.execute(figure)
        figure.set_layout_engine(None)
        yield
    finally:
        figure.set_layout_engine(engine)
        figure.set_dpi(dpi)
        figure.set_canvas(canvas)


def as_svg(figure: Figure) -> bytes:
    """Render a figure as SVG and return the bytes."""
    return render(figure, "svg")


@dataclass(frozen=True)
class CaptionedFigure:
    """A figure with its caption and its file name (without a suffix)."""

    name: str
    caption: str
    figure: "Figure"
