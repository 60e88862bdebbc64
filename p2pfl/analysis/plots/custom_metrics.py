"""Plots the user's custom metrics for one or several runs, with one figure per metric."""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from p2pfl.analysis.loading.interface import Measured
from p2pfl.analysis.measures import custom_metric_curves
from p2pfl.analysis.plots.curves import plot_curves
from p2pfl.analysis.plots.style import CaptionedFigure
from p2pfl.analysis.plots.x_axes import describe_x_axes
from p2pfl.analysis.repetitions import aggregate_over_runs
from p2pfl.telemetry.run_folder.outcome import SavedModel

if TYPE_CHECKING:
    import pandas as pd


def plot_own_accuracy(
    means: Mapping[str, "pd.DataFrame"],
    stds: Mapping[str, "pd.DataFrame"] | None = None,
    lines: Mapping[str, Mapping[str, Any]] | None = None,
    texts: tuple[str, str, str] = ("", "", ""),
    saved: SavedModel | None = None,
) -> list[CaptionedFigure]:
    """Plot the accuracy on the clients' own test data, if they have any.

    Args:
        texts: The file name suffix, the caption text for the block, and the caption text for the bands.
        saved: The model to mark, if there is only one run.
    """
    curves = {label: mean for label, mean in means.items() if "own_accuracy" in mean and mean["own_accuracy"].count()}
    if not curves:
        return []
    caption = f"Accuracy of each peer on its own test data, averaged over peers, versus rounds{texts[1]}.{texts[2]}"
    figure = plot_curves(curves, "own_accuracy", ["rounds"], stds, lines=lines, saved=saved)
    return [CaptionedFigure(f"own-accuracy{texts[0]}", caption, figure)]


def plot_custom_metrics(
    runs: Mapping[str, Collection[Measured]],
    curves: Mapping[str, "pd.DataFrame"],
    *,
    suffix: str = "",
    caption_suffix: str = "",
    costs: Sequence[str] = ("rounds",),
    bands: str = "",
    lines: Mapping[str, Mapping[str, Any]] | None = None,
    saved: SavedModel | None = None,
) -> list[CaptionedFigure]:
    """Plot each custom metric against training cost, in a separate figure.

    Args:
        runs: The runs by label. Each line is the mean over the runs of one label.
        curves: The per-round metrics by label, from `measures.curves` or averaged over runs.
        suffix: The suffix for the figures' file names.
        caption_suffix: Text that identifies the runs in the captions.
        costs: The x-axes, one per panel.
        bands: Text that explains the bands in the captions.
        lines: The line styles by label.
        saved: The model to mark, if there is only one run.
    """
    by_run = {label: [custom_metric_curves(run) for run in label_runs] for label, label_runs in runs.items()}
    mean_metrics = {label: aggregate_over_runs(runs[label], tables, "mean") for label, tables in by_run.items()}
    stds = {label: aggregate_over_runs(runs[label], tables, "std") for label, tables in by_run.items()}
    names = dict.fromkeys(
        name for table in mean_metrics.values() for name in table.columns if table[name].notna().any()
    )
    figures = []
    for name in names:
        metric_curves = {
            label: curves[label][list(costs)].assign(**{name: table[name]})
            for label, table in mean_metrics.items()
            if name in table
        }
        file_stem = re.sub(r"[^\w.]+", "-", name).strip("-.") or "metric"
        caption = f"Custom metric {name} versus {describe_x_axes(list(costs))}{caption_suffix}.{bands}"
        figures.append(
            CaptionedFigure(
                f"metric-{file_stem}{suffix}",
                caption,
                plot_curves(metric_curves, name, costs, stds, lines=lines, saved=saved),
            )
        )
    return figures
