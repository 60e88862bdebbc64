"""Plots comparisons of groups of runs: accuracy, ranking, consensus distance and theoretical predictions."""

import re
from collections.abc import Mapping, Sequence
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


def plot_block(study: Study, groups: Sequence[RunGroup], description: str) -> list[CaptionedFigure]:
    """Plot all comparison figures for one block of a study (groups that differ only in the compared setting).

    Args:
        description: The description of the block, such as "alpha = 0.1". Empty if the study has only one block.
    """
    suffix = f"-{slugify(description)}" if description else ""
    caption_suffix = f" ({study.describe(groups[0].within, for_display=True)})" if description else ""
    groups_by_label = {legend_label(study, group): group for group in groups}
    means = {label: group.mean for label, group in groups_by_label.items()}
    stds = {label: group.std for label, group in groups_by_label.items()}
    block_runs = [run for group in groups for run in group.runs.values()]
    costs, cost_note = x_axes.choose_x_axes(list(means.values()), block_runs)
    line_styles = group_line_styles(study)
    lines = {label: line_styles[group.label] for label, group in groups_by_label.items()}
    sizes = describe_sample_sizes(groups)
    band_note = f" Bands show one standard deviation s over {sizes} ({curves.ON_LOGARITHMIC_AXES})."
    bands = band_note if any(len(group.runs) > 1 for group in groups) else ""
    figures: list[CaptionedFigure] = []
    references = study.block_baselines(groups[0].within)
    if any(mean["accuracy"].notna().any() for mean in means.values()):
        figures.append(
            CaptionedFigure(
                f"accuracy{suffix}",
                "Test accuracy, averaged over peers, versus "
                f"{x_axes.describe_x_axes(costs)}{caption_suffix}.{cost_note}{bands}",
                curves.plot_curves(means, "accuracy", costs, stds, references, lines),
            )
        )
        if study.ranking_metric == "accuracy" or not study.metric:  # otherwise, only the overview ranks
            values = {label: _final_accuracy_stats(group) for label, group in groups_by_label.items()}
            figures.append(
                CaptionedFigure(
                    f"ranking{suffix}",
                    f"Final test accuracy for each {study.compared}{caption_suffix}: the mean over peers and the worst "
                    f"peer. {' '.join(study.describe_absent())}".rstrip(),
                    final_results.plot_ranking(
                        {label: value for label, value in values.items() if value[0] == value[0]}, references, lines
                    ),
                )
            )
    elif any(mean["test_loss"].notna().any() for mean in means.values()):
        caption = (
            f"Test loss, averaged over peers, versus {x_axes.describe_x_axes(costs)}{caption_suffix}.{cost_note}{bands}"
        )
        figures.append(
            CaptionedFigure(f"loss{suffix}", caption, curves.plot_curves(means, "test_loss", costs, stds, lines=lines))
        )
    if any(mean["train_loss"].notna().any() for mean in means.values()):
        name, note = ("training-loss", "") if figures else ("loss", " The runs have no test scores.")
        caption = f"Local training loss, averaged over peers{caption_suffix}. {LOCAL_LOSS_NOTE}{note}{cost_note}{bands}"
        figure = curves.plot_curves(means, "train_loss", costs, stds, lines=lines)
        figures.append(CaptionedFigure(f"{name}{suffix}", caption, figure))
    figures += custom_metrics.plot_own_accuracy(means, stds, lines, (suffix, caption_suffix, bands))
    figures += suboptimality.plot_suboptimality(
        means, costs=costs, suffix=suffix, caption_suffix=caption_suffix, bands=bands, stds=stds, lines=lines
    )
    figures += _plot_distances(means, stds, lines, block_runs, (suffix, caption_suffix, bands))
    runs = {label: group.runs.values() for label, group in groups_by_label.items()}
    figures += custom_metrics.plot_custom_metrics(
        runs, means, costs=costs, bands=bands, suffix=suffix, caption_suffix=caption_suffix, lines=lines
    )
    if study.compared == "topology":
        points = {
            label: (
                group.noise_floor,
                nan_mean(group.steady_distances),
                _final_accuracy_stats(group)[0],
            )
            for label, group in groups_by_label.items()
        }
        try:
            figure = final_results.plot_against_noise_floor(points, lines)
        except DataError:  # no topology in this block has a noise floor
            return figures
        caption = f"Measured results versus the noise floor predicted before training{caption_suffix}."
        if any(floor > 0 and distance > 0 for floor, distance, _ in points.values()):
            caption += (
                " The topologies would lie on the gray line if local training caused the same model drift per round on "
                "all of them."
            )
        figures.append(CaptionedFigure(f"prediction{suffix}", caption, figure))
    return figures


def _plot_distances(
    means: Mapping[str, "pd.DataFrame"],
    stds: Mapping[str, "pd.DataFrame"],
    lines: Mapping[str, Mapping[str, Any]],
    runs: Sequence[Measured],
    texts: tuple[str, str, str],
) -> list[CaptionedFigure]:
    """Plot the consensus distance of several groups, or return no figure if all models are identical.

    Live runs measure the consensus distance at most at the end, so their neighbor distance is plotted instead.

    Args:
        texts: The file name suffix, the caption text for the block, and the caption text for the bands.
    """
    suffix, caption_suffix, bands = texts
    differing = curves.apart(means)
    is_unknown = all(map(is_on_lan, runs)) and any((mean["neighbor_distance"] > 0).any() for mean in means.values())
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
    costs, cost_note = x_axes.choose_x_axes(list(differing.values()), runs)
    figure = curves.plot_curves(means, column, costs, stds, lines=lines)
    return [
        CaptionedFigure(f"consensus{suffix}", f"{caption}{caption_suffix}.{omitted_note}{cost_note}{bands}", figure)
    ]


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
