"""Plots the global training objective, the excess loss and the gradient norm against training cost."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from matplotlib.figure import Figure

from p2pfl.analysis.plots import curves
from p2pfl.analysis.plots.style import CaptionedFigure, with_style

if TYPE_CHECKING:
    import pandas as pd

_PLOTTED_METRICS: Mapping[str, tuple[str, str]] = {  # metric: (file name, caption)
    "train_objective": (
        "objective",
        "Global training objective: each peer's model on all training data, averaged over peers",
    ),
    "excess_loss": ("excess-loss", "Excess loss f(xᵢ) − f* of the peers' own models, averaged over peers"),
    "suboptimality": (
        "suboptimality",
        "Excess loss f(x̄) − f* of the averaged model: its training objective minus the lowest possible loss",
    ),
    "gradient_norm": ("gradient-norm", "Gradient norm ‖∇f(x̄)‖ of the averaged model on all training data"),
}
_BITS_PER_MEGABYTE = 8e6
_MIN_ROUNDS = 3  # measured rounds needed to plot a curve


def plot_suboptimality(
    means: Mapping[str, "pd.DataFrame"],
    *,
    costs: Sequence[str] = ("rounds",),
    suffix: str = "",
    caption_suffix: str = "",
    bands: str = "",
    stds: Mapping[str, "pd.DataFrame"] | None = None,
    lines: Mapping[str, Mapping[str, Any]] | None = None,
) -> list[CaptionedFigure]:
    """Plot how well the models solve the training problem, with one figure for each metric.

    A metric that was measured in fewer than three rounds is skipped, and so is the objective if its excess is known.

    Args:
        means: The per-round metrics by label, as in `curves.plot_curves`.
        costs: The x-axes, one per panel.
        suffix: The suffix for the figures' file names.
        caption_suffix: Text that identifies the runs in the captions.
        bands: Text that explains the bands in the captions.
        stds: The standard deviations by label.
        lines: The line styles by label.
    """
    figures = []
    has_excess = all("excess_loss" in curve for curve in means.values())
    for column, (name, caption) in _PLOTTED_METRICS.items():
        shown = {label: curve for label, curve in means.items() if column in curve}
        if column != "train_objective":  # exactly the optimum cannot be shown on a logarithmic axis
            shown = {label: c.assign(**{column: c[column].where(c[column] > 0)}) for label, c in shown.items()}
        elif has_excess:
            continue
        if max((curve[column].count() for curve in shown.values()), default=0) < _MIN_ROUNDS:
            continue
        figure = curves.plot_curves(shown, column, costs, stds, lines=lines)
        if "bytes" in costs:
            _add_bits_axis(figure, costs.index("bytes"))
        figures.append(CaptionedFigure(f"{name}{suffix}", f"{caption}{caption_suffix}.{bands}", figure))
    return figures


@with_style
def _add_bits_axis(figure: Figure, panel: int) -> Figure:
    """Repeat a panel's traffic axis at its top in bits, the unit of papers on compression."""
    axis = figure.axes[panel].secondary_xaxis(
        "top",
        functions=(
            lambda megabytes: np.asarray(megabytes) * _BITS_PER_MEGABYTE,
            lambda bits: np.asarray(bits) / _BITS_PER_MEGABYTE,
        ),
    )
    axis.set_xlabel("sent per peer (bits)")
    return figure
