"""Draws training curves for notebooks with Matplotlib."""

import base64
import io
import math
from collections.abc import Mapping, Sequence

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, PercentFormatter

from p2pfl.printable import escape_html

# Colors from Okabe and Ito, "Color universal design", 2008, with a contrast of at least 3:1 on both white and black.
_COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7")
_MARKERS = (("o", "●"), ("s", "■"), ("^", "▲"), ("D", "◆"), ("v", "▼"))  # for Matplotlib and for the legend
_MAX_POINTS = 300  # per curve, because the notebook receives the whole image with each update

Curve = Sequence[tuple[int, float]]  # (one-based round, value) pairs


def line_chart(curves: Mapping[str, Curve], *, rounds: int, percent: bool, description: str) -> str:
    """Return the HTML of a line chart and its legend.

    The legend is HTML text, because a browser can show names in any script, and Matplotlib's font cannot.

    Args:
        curves: The curves by label. Each must have at least one point.
        rounds: The total number of rounds, or 0 if unknown.
        percent: Whether the values are fractions to display as percentages.
        description: A description of the chart for screen readers.
    """
    figure = Figure(figsize=(6.4, 2.6), facecolor="white")
    axes = figure.add_axes((0.12, 0.18, 0.85, 0.74), xlabel="round")
    last_round = max(rounds, 2)
    legend = []
    for index, (label, curve) in enumerate(curves.items()):
        color = _COLORS[index % len(_COLORS)]
        marker, symbol = _MARKERS[index % len(_MARKERS)]
        round_numbers, values = zip(*_downsample(curve), strict=True)
        axes.plot(round_numbers, values, color=color, marker=marker, markevery=[-1], clip_on=False)
        legend.append(f'<span style="color:{color}">{symbol}</span> {escape_html(label)}')
        last_round = max(last_round, round_numbers[-1])
    axes.set_xlim(1, last_round)
    axes.xaxis.set_major_locator(MaxNLocator("auto", steps=(1, 2, 5, 10), integer=True))
    if percent:
        axes.yaxis.set_major_formatter(PercentFormatter(xmax=1, symbol=" %"))
    svg = io.BytesIO()
    figure.savefig(svg, format="svg")
    source = f"data:image/svg+xml;base64,{base64.b64encode(svg.getvalue()).decode()}"
    return f'<img src="{source}" alt="{escape_html(description)}"><div>{"&emsp;".join(legend)}</div>'


def _downsample(curve: Curve) -> Curve:
    """Downsample a curve that has too many points to draw, always keeping the last point."""
    stride = math.ceil(len(curve) / _MAX_POINTS)
    return [*curve[:-1:stride], curve[-1]]
