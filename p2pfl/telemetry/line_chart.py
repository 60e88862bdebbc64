"""Draws training curves as inline SVG for notebooks, readable on light and dark themes and in grayscale."""

from collections.abc import Mapping, Sequence
from math import ceil, floor, log10

from p2pfl.printable import escape_html

# Colors from Okabe and Ito, "Color universal design", 2008, with a contrast of at least 3:1 on both white and black.
_COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7")
_DASHES = ("", "7 3", "2 3", "9 3 2 3")
_WIDTH, _HEIGHT = 670, 260
# Margins for the ticks and, on the right, the legend.
_LEFT = 52
_RIGHT = 240
_TOP = 12
_BOTTOM = 40
_LINE_HEIGHT = 16  # vertical spacing of legend entries
_MAX_POINTS = 300  # maximum points drawn per curve
_MAX_NAME_LENGTH = 22  # maximum characters of a curve name
_FIXED_NOTATION_RANGE = (1e-4, 1e5)  # range of tick steps formatted without scientific notation

Curve = Sequence[tuple[int, float]]  # (one-based round, value) pairs


def line_chart(curves: Mapping[str, Curve], *, rounds: int, percent: bool, description: str) -> str:
    """Return an SVG line chart in which each curve is labeled with its name and last value.

    Args:
        curves: The curves by name. Each must have at least one point.
        rounds: The total number of rounds, or 0 if unknown.
        percent: Whether the values are fractions to display as percentages.
        description: A description of the chart for screen readers.
    """
    last_round = max([rounds, 2, *(curve[-1][0] for curve in curves.values())])
    low, high, step = _y_axis_scale([value for curve in curves.values() for _, value in curve], percent)

    def x(round: float) -> float:
        return _LEFT + (round - 1) / (last_round - 1) * (_WIDTH - _LEFT - _RIGHT)

    def y(value: float) -> float:
        return _HEIGHT - _BOTTOM - (value - low) / (high - low) * (_HEIGHT - _TOP - _BOTTOM)

    elements = []
    for tick in range(round((high - low) / step) + 1):
        value = low + tick * step
        elements.append(f'<path d="M{_LEFT} {y(value):.1f}H{_WIDTH - _RIGHT}" stroke="currentColor" opacity=".2"/>')
        elements.append(_svg_text(_LEFT - 6, y(value) + 4, _format_value(value, percent, step), "end"))
    tick_step = max(1, ceil(last_round / 8))
    for round_number in [1, *range(tick_step if tick_step > 1 else 2, last_round + 1, tick_step)]:
        elements.append(_svg_text(x(round_number), _HEIGHT - _BOTTOM + 16, str(round_number), "middle"))
    elements.append(_svg_text((_LEFT + _WIDTH - _RIGHT) / 2, _HEIGHT - 6, "round", "middle"))
    heights = _separate_labels([y(curve[-1][1]) for curve in curves.values()])
    for index, ((name, curve), height) in enumerate(zip(curves.items(), heights, strict=True)):
        color = _COLORS[index % len(_COLORS)]
        dash = _DASHES[(index + index // len(_COLORS)) % len(_DASHES)]  # a reused color gets a different dash pattern
        line_style = (
            f'fill="none" stroke="{color}" stroke-width="2.5" stroke-dasharray="{dash}" stroke-linejoin="round"'
        )
        points = " ".join(f"{x(round_number):.1f},{y(value):.1f}" for round_number, value in _downsample(curve))
        end_x, end_y = x(curve[-1][0]), y(curve[-1][1])
        elements.append(
            f'<polyline points="{points}" {line_style}/>'
            f'<circle cx="{end_x:.1f}" cy="{end_y:.1f}" r="4" fill="{color}"/>'
        )
        legend_x = _WIDTH - _RIGHT + 12
        elements.append(f'<path d="M{legend_x} {height:.1f}h22" {line_style}/>')
        label = name if len(name) <= _MAX_NAME_LENGTH else f"{name[: _MAX_NAME_LENGTH - 1]}…"
        elements.append(
            _svg_text(legend_x + 28, height + 4, f"{label} {_format_value(curve[-1][1], percent)}", "start")
        )
    return (
        f'<svg viewBox="0 0 {_WIDTH} {_HEIGHT}" style="width:100%;max-width:{_WIDTH}px;font:12px sans-serif" '
        f'role="img" aria-label="{escape_html(description)}">{"".join(elements)}</svg>'
    )


def format_last_values(curves: Mapping[str, Curve], percent: bool) -> str:
    """Return a string with the name and last value of each curve."""
    return ", ".join(f"{name} {_format_value(curve[-1][1], percent)}" for name, curve in curves.items())


def _format_value(value: float, percent: bool, step: float = 0.0) -> str:
    """Format a value for a chart. For an axis tick, the tick spacing `step` determines the precision."""
    if percent:
        return f"{100 * value:.0f} %" if step else f"{100 * value:.1f} %"
    if not step or (value and not _FIXED_NOTATION_RANGE[0] <= step < _FIXED_NOTATION_RANGE[1]):
        return f"{value:.3g}"
    return f"{value:.{max(0, -floor(log10(step)))}f}" if value else "0"


def _y_axis_scale(values: Sequence[float], percent: bool) -> tuple[float, float, float]:
    """Return the lower limit, upper limit and tick spacing of the y-axis."""
    if percent:
        low = min(0.8, max(0.0, floor(10 * min(values)) / 10))
        step = 0.1 if low >= 0.5 else 0.2
        return floor(low / step + 1e-9) * step, 1.0, step
    low, high = min(0.0, *values), max(*values, 1e-9)
    raw = (high - low) / 4
    size = 10.0 ** floor(log10(raw))
    step = next(size * factor for factor in (1, 2, 5, 10) if size * factor >= raw)
    return floor(low / step) * step, ceil(high / step) * step, step


def _downsample(curve: Curve) -> Curve:
    """Downsample a curve that has too many points to draw, always keeping the last point."""
    stride = ceil(len(curve) / _MAX_POINTS)
    return curve if stride <= 1 else [*curve[:-1:stride], curve[-1]]


def _separate_labels(heights: Sequence[float]) -> list[float]:
    """Adjust the vertical positions of labels so that they do not overlap and stay inside the chart."""
    order = sorted(range(len(heights)), key=heights.__getitem__)
    positions = list(heights)
    limit = float(_TOP)
    for index in order:
        positions[index] = limit = max(positions[index], limit)
        limit += _LINE_HEIGHT
    limit = float(_HEIGHT - _BOTTOM)
    for index in reversed(order):
        positions[index] = limit = min(positions[index], limit)
        limit -= _LINE_HEIGHT
    return positions


def _svg_text(x: float, y: float, text: str, anchor: str) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="currentColor">{escape_html(text)}</text>'
