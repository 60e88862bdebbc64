"""Plots comparisons of groups of runs: accuracy, ranking, consensus distance and theoretical predictions."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.analysis.group import describe_sample_sizes, nan_mean
from p2pfl.analysis.loading.interface import Measured, is_on_lan
from p2pfl.analysis.plots import curves, custom_metrics, final_results, style, suboptimality, x_axes
from p2pfl.analysis.plots.style import CaptionedFigure
from p2pfl.analysis.study import RunGroup, Study
from p2pfl.errors import DataError
from p2pfl.recipe.recipe import BASELINE_ALGORITHMS

if TYPE_CHECKING:
    import pandas as pd

LOCAL_LOSS_NOTE = "Each peer is measured on its own batches, so a lower value does not mean better models."


def group_line_styles(study: Study) -> dict[str, dict[str, Any]]:
    """Return the line style of each group in a study, based only on the labels so that all figures match."""
    return style.line_styles(sorted({group.label for group in study.groups}, key=_label_sort_key))


def value_label(study: Study, setting: str, value: object) -> str:
    """Return the label for a setting's value, prefixing a number or boolean with the setting's name ("lr = 0.1")."""
    if setting == "topology" and study.implied_algorithm and value not in BASELINE_ALGORITHMS:
        return f"{study.display(study.implied_algorithm)} on {study.display(value)}"
    is_number = _label_sort_key(str(value))[0] == 0
    text = study.display(float(str(value)) if is_number else value)
    return f"{setting.replace('_', ' ')} = {text}" if is_number or text in ("True", "False", "none") else text


def legend_label(study: Study, group: RunGroup, with_size: bool = False) -> str:
    """Return a group's legend label, with the value that `best` selected and any unusual number of seeds."""
    details = [f"{study.best.setting} = {study.display(group.at)}"] if study.best and group.runs else []
    block = study.cells[group.within]
    if with_size or any(other.failed or other.missing or len(other.runs) != len(group.runs) for other in block):
        details.append(group.sample_size)
    label = value_label(study, study.compared, group.label)
    return f"{label} ({', '.join(details)})" if details else label


@dataclass(frozen=True)
class _Block:
    """What the figures of one block have in common. The mappings are keyed by legend label.

    Attributes:
        costs: The x-axes of the curves.
        cost_note: The caption text that explains the x-axes.
        suffix: The end of the file names.
        caption_suffix: The caption text that names the block.
        bands: The caption text that explains the bands.
    """

    groups: Mapping[str, RunGroup]
    runs: Sequence[Measured]
    means: Mapping[str, "pd.DataFrame"]
    stds: Mapping[str, "pd.DataFrame"]
    lines: Mapping[str, Mapping[str, Any]]
    baselines: Mapping[str, float]
    costs: Sequence[str]
    cost_note: str
    suffix: str
    caption_suffix: str
    bands: str

    def has_measured(self, column: str) -> bool:
        """Return whether any group has a curve of a metric."""
        return any(mean[column].notna().any() for mean in self.means.values())


def plot_block(study: Study, groups: Sequence[RunGroup], description: str) -> list[CaptionedFigure]:
    """Plot all comparison figures for one block of a study (groups that differ only in the compared setting).

    Args:
        description: The description of the block, such as "alpha = 0.1". Empty if the study has only one block.
    """
    block = _prepare_block(study, groups, description)
    figures = []
    if block.has_measured("accuracy"):
        figures.append(_plot_test_score(block, "accuracy"))
        if study.ranking_metric == "accuracy" or not study.metric:  # otherwise, only the overview ranks
            figures.append(_plot_ranking(study, block))
    elif block.has_measured("test_loss"):
        figures.append(_plot_test_score(block, "test_loss"))
    if block.has_measured("train_loss"):
        figures.append(_plot_training_loss(block, has_test_scores=bool(figures)))
    texts = (block.suffix, block.caption_suffix, block.bands)
    figures += custom_metrics.plot_own_accuracy(block.means, block.stds, block.lines, texts)
    options: dict[str, Any] = {
        "costs": block.costs,
        "suffix": block.suffix,
        "caption_suffix": block.caption_suffix,
        "bands": block.bands,
        "lines": block.lines,
    }
    figures += suboptimality.plot_suboptimality(block.means, stds=block.stds, **options)
    figures += _plot_distances(block)
    runs = {label: group.runs.values() for label, group in block.groups.items()}
    figures += custom_metrics.plot_custom_metrics(runs, block.means, **options)
    if study.compared == "topology":
        figures += _plot_prediction(block)
    return figures


def _prepare_block(study: Study, groups: Sequence[RunGroup], description: str) -> _Block:
    """Collect the curves, line styles and caption parts that the figures of one block of compared groups share."""
    within = groups[0].within
    by_label = {legend_label(study, group): group for group in groups}
    runs = [run for group in groups for run in group.runs.values()]
    means = {label: group.mean for label, group in by_label.items()}
    costs, cost_note = x_axes.choose_x_axes(list(means.values()), runs)
    line_styles = group_line_styles(study)
    bands = ""
    if any(len(group.runs) > 1 for group in groups):
        sizes = describe_sample_sizes(groups)
        bands = f" Bands show one standard deviation s over {sizes} ({curves.ON_LOGARITHMIC_AXES})."
    return _Block(
        groups=by_label,
        runs=runs,
        means=means,
        stds={label: group.std for label, group in by_label.items()},
        lines={label: line_styles[group.label] for label, group in by_label.items()},
        baselines=study.block_baselines(within),
        costs=costs,
        cost_note=cost_note,
        suffix=f"-{slugify(description)}" if description else "",
        caption_suffix=f" ({study.describe(within, for_display=True)})" if description else "",
        bands=bands,
    )


def _plot_test_score(block: _Block, column: str) -> CaptionedFigure:
    """Plot the curves of "accuracy", with the baselines, or of "test_loss"."""
    name = column.removeprefix("test_")
    baselines = block.baselines if column == "accuracy" else None
    caption = (
        f"Test {name}, averaged over peers, versus {x_axes.describe_x_axes(block.costs)}{block.caption_suffix}."
        f"{block.cost_note}{block.bands}"
    )
    figure = curves.plot_curves(block.means, column, block.costs, block.stds, baselines, block.lines)
    return CaptionedFigure(f"{name}{block.suffix}", caption, figure)


def _plot_ranking(study: Study, block: _Block) -> CaptionedFigure:
    """Plot the final accuracy of each group that has one."""
    accuracies = {}
    for label, group in block.groups.items():
        mean, std, worst = _final_accuracy_stats(group)
        if not np.isnan(mean):
            accuracies[label] = mean, std, worst
    caption = (
        f"Final test accuracy for each {study.compared}{block.caption_suffix}: the mean over peers and the worst peer."
    )
    figure = final_results.plot_ranking(accuracies, block.baselines, block.lines)
    return CaptionedFigure(f"ranking{block.suffix}", " ".join([caption, *study.describe_absent()]), figure)


def _plot_training_loss(block: _Block, has_test_scores: bool) -> CaptionedFigure:
    """Plot the curves of the local training loss. Without test scores, this is the block's figure "loss"."""
    name = "training-loss"
    caption = f"Local training loss, averaged over peers{block.caption_suffix}. {LOCAL_LOSS_NOTE}"
    if not has_test_scores:
        name = "loss"
        caption += " The runs have no test scores."
    figure = curves.plot_curves(block.means, "train_loss", block.costs, block.stds, lines=block.lines)
    return CaptionedFigure(f"{name}{block.suffix}", f"{caption}{block.cost_note}{block.bands}", figure)


def _plot_prediction(block: _Block) -> list[CaptionedFigure]:
    """Plot the results against the predicted noise floors, or return no figure if no topology has one."""
    points = {}
    for label, group in block.groups.items():
        accuracy, _, _ = _final_accuracy_stats(group)
        points[label] = group.noise_floor, nan_mean(group.steady_distances), accuracy
    try:
        figure = final_results.plot_against_noise_floor(points, block.lines)
    except DataError:
        return []
    caption = f"Measured results versus the noise floor predicted before training{block.caption_suffix}."
    if any(floor > 0 and distance > 0 for floor, distance, _ in points.values()):
        caption += (
            " The topologies would lie on the gray line if local training caused the same model drift per round on "
            "all of them."
        )
    return [CaptionedFigure(f"prediction{block.suffix}", caption, figure)]


def _plot_distances(block: _Block) -> list[CaptionedFigure]:
    """Plot the consensus distance of several groups, or return no figure if all models are identical.

    Live runs measure the consensus distance at most at the end, so their neighbor distance is plotted instead.
    """
    means = block.means
    differing = curves.apart(means)
    is_unknown = all(map(is_on_lan, block.runs)) and any(
        (mean["neighbor_distance"] > 0).any() for mean in means.values()
    )
    if not is_unknown and not any((mean["consensus_distance"] > 0).any() for mean in differing.values()):
        return []
    column = "consensus_distance"
    caption = "Consensus distance after averaging"
    omitted_note = ""
    if is_unknown or max(mean[column].count() for mean in means.values()) < 2 <= max(map(len, means.values())):
        column = "neighbor_distance"
        caption = "Mean squared distance between neighbors' models before averaging"
        differing = dict(means)
    elif identical := [label for label, mean in means.items() if label not in differing and mean[column].notna().any()]:
        omitted_note = f" Not shown because all models are identical: {', '.join(identical)}."
    costs, cost_note = x_axes.choose_x_axes(list(differing.values()), block.runs)
    caption += f"{block.caption_suffix}.{omitted_note}{cost_note}{block.bands}"
    figure = curves.plot_curves(means, column, costs, block.stds, lines=block.lines)
    return [CaptionedFigure(f"consensus{block.suffix}", caption, figure)]


def slugify(text: str) -> str:
    return re.sub(r"[^\w.]+", "-", text).strip("-.") or "all"


def _label_sort_key(label: str) -> tuple[int, float, str]:
    """Return a sort key that orders numeric labels by value and places them before other labels."""
    try:
        return 0, float(label), label
    except ValueError:
        return 1, 0.0, label


def _final_accuracy_stats(group: RunGroup) -> tuple[float, float | None, float]:
    means = group.final_observations("accuracy")
    if not means:
        return float("nan"), None, float("nan")
    worst = nan_mean(group.final_observations("accuracy_worst"))
    return float(np.mean(means)), float(np.std(means, ddof=1)) if len(means) > 1 else None, worst
