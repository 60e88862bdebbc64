"""Marks the round and the score of a run's saved model on its learning curves."""

from typing import TYPE_CHECKING

from matplotlib.axes import Axes

from p2pfl.analysis.loading.time_axis import axis_columns
from p2pfl.analysis.plots.x_axes import COST_AXES
from p2pfl.telemetry.run_folder.outcome import SavedModel, format_score
from p2pfl.telemetry.run_folder.quantities import quantity_of

if TYPE_CHECKING:
    import pandas as pd

_SCORE_NAMES = {"test_loss": "loss", "own_test_loss": "own_loss"}  # by the column of `measures.curves`


def mark_saved_model(panel: Axes, model: SavedModel, curve: "pd.DataFrame", column: str, cost: str) -> None:
    """Draw a vertical line at the model's round, and a star at its score if it has the plotted one.

    Args:
        curve: The per-round metrics from `measures.curves`.
    """
    position = _position(model.round, curve, column, cost)
    if position is None:
        return
    name = _SCORE_NAMES.get(column, column)
    score = model.scores.get(name)
    label = f"{_describe(model)}, round {model.round}"
    line = panel.axvline(position, color="0.3", linewidth=0.7, linestyle=(0, (1, 2)), zorder=1)
    if score is None:
        line.set_label(label)
        return
    label += f": {format_score(name, score.mean)}"
    panel.plot(
        [position],
        [score.mean * quantity_of(column).scale],
        label=label,
        linestyle="none",
        marker="*",
        markersize=9,
        color="black",
        markerfacecolor="white",
        markeredgewidth=0.8,
        zorder=5,
    )


def _describe(model: SavedModel) -> str:
    has_several = len(model.files) != 1 or len(model.accuracies) > 1
    noun = "models" if model.kind != "common" and has_several else "model"
    if model.kind == "fine-tuned":
        return f"fine-tuned {noun}"
    return f"saved {noun}" if model.files else f"final {noun}"


def _position(round: int, curve: "pd.DataFrame", column: str, cost: str) -> float | None:
    """Return the cost of a round, or None if the measured peers were absent from it."""
    if cost == "rounds":
        return round
    if round - 1 not in curve.index:
        return None
    x_column, _ = axis_columns(curve, cost, column)
    return float(curve[x_column].fillna(curve[cost])[round - 1]) / COST_AXES[cost][1]
