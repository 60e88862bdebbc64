"""Selects the best value of one setting, usually the learning rate, for each group of runs in a study."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np

from p2pfl.analysis.group import RunGroup, eligible_groups
from p2pfl.analysis.grouping import Grouping
from p2pfl.analysis.loading.interface import Measured
from p2pfl.analysis.ranking import explain_no_ranking, ranking_of
from p2pfl.analysis.settings.numeric_settings import parse_numeric_setting
from p2pfl.telemetry.run_folder.quantities import QUANTITIES, Quantity, is_quadratic, quantity_of

_TEST_SCORES = (
    "accuracy",
    "accuracy_worst",
    "mean_model_accuracy",
    "test_loss",
    "mae",
    "own_accuracy",
    "own_test_loss",
)


@dataclass(frozen=True)
class BestValueSelection:
    """A record of how the best value of a setting was selected for each group of runs.

    Attributes:
        setting: The name of the setting, such as "lr".
        by: The metric (a column of `measures.curves`) whose mean over seeds determined the selection.
        at_edge: Descriptions of the groups whose best value is the smallest or largest value tried. A better value may
            lie outside that range.
        flattered: Whether the selection used the test set on which the groups are also compared, which makes the
            results optimistic.
    """

    setting: str
    by: str
    at_edge: tuple[str, ...]
    flattered: bool

    @property
    def notes(self) -> tuple[str, ...]:
        """Notes that explain the selection to the user, each without a final period."""
        metric_label = quantity_of(self.by).name
        summary = f"Each group is shown at its best {self.setting}, selected by mean {metric_label}"
        if self.flattered:
            summary += (
                ". This makes the results optimistic. To select on a validation set, run with the setting "
                "validation=0.1"
            )
        if not self.at_edge:
            return (summary,)
        return summary, f"The best {self.setting} may lie outside the range of values tried: {'; '.join(self.at_edge)}"


def select_best_values(
    grouping: Grouping, setting: str, metric: str, on_own_data: bool
) -> tuple[list[RunGroup], BestValueSelection] | None:
    """Return each label's group at its best value of a setting, and the record of that selection.

    Returns None if no metric can tell which value is best. `metric` and `on_own_data` are the arguments of `study`.
    """
    candidates = grouping.candidates()
    tried = list(chain.from_iterable(candidates))
    by, quantity = ranking_of(tried, metric, on_own_data)
    if not metric:
        by = selection_metric(candidates, by)
        quantity = QUANTITIES[by]
    if any(explain_no_ranking(rivals, by) for rivals in candidates):
        return None
    selected = [select_best_group(rivals, by, quantity) for rivals in candidates]
    boundary_notes = []
    for group in selected:
        runs = grouping.runs[group.key]
        if note := describe_boundary_value(setting, group, [*runs.finished, *runs.failed]):
            boundary_notes.append(note)
    finished_runs = [run for group in tried for run in group.runs.values()]
    return selected, BestValueSelection(setting, by, tuple(boundary_notes), selects_on_test_data(by, finished_runs))


def selects_on_test_data(metric: str, runs: Collection[Measured]) -> bool:
    """Return whether a selection by this metric makes the test results optimistic. A quadratic has no test data."""
    return metric in _TEST_SCORES and not all(is_quadratic(run.recipe.data) for run in runs)


def selection_metric(rivals: Collection[Sequence[RunGroup]], ranking: str) -> str:
    """Return the metric for selecting the best value: a validation score if all runs have one, else the result.

    Args:
        rivals: For each selection, the groups among which it is made.
    """
    if ranking.startswith("own_"):
        preferred = ["own_validation_accuracy", "own_accuracy", "own_validation_loss"]
    elif ranking == "excess_loss":
        preferred = []
    else:
        preferred = ["validation_accuracy", "accuracy", "validation_loss", "test_loss"]
    for column in preferred:
        is_measured = all(len(group.final_values(column)) == len(group.runs) for groups in rivals for group in groups)
        if is_measured and not any(explain_no_ranking(groups, column) for groups in rivals):
            return column
    return ranking


def select_best_group(candidates: Sequence[RunGroup], metric: str, quantity: Quantity) -> RunGroup:
    """Return the eligible group with the best final value of a metric, averaged over the common seeds."""
    eligible = eligible_groups(candidates, metric)
    common_seeds = set.intersection(*(set(group.runs) for group in eligible))

    def score(group: RunGroup) -> float:
        values = [
            value for seeds, value in group.ended_with(metric).items() if seeds in common_seeds or not common_seeds
        ]
        return quantity.sign * float(np.mean(values)) if values else -math.inf

    return max(eligible, key=score)


def describe_boundary_value(setting: str, group: RunGroup, tried_values: Sequence[Any]) -> str:
    """Return a note if a group's best value is the smallest or largest value tried, or "" otherwise."""
    numbers = parse_numeric_setting(setting, tried_values)
    if numbers is None:
        return ""
    best_value, all_values = numbers.by_value[str(group.at)], numbers.by_value.values()
    if best_value == 0 or math.isinf(best_value):  # the range cannot be extended
        return ""
    extreme = "smallest" if best_value == min(all_values) else "largest" if best_value == max(all_values) else ""
    value_text = f"{group.at:g}" if isinstance(group.at, float) else group.at
    label = ", ".join(map(str, (group.label, *group.within)))
    return f"{value_text} is the {extreme} value tried for {label}" if extreme else ""
