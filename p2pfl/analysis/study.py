"""Groups runs that differ only in their seeds, and compares the groups with each other and with theory."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain, combinations
from typing import Any

from p2pfl.analysis import measures
from p2pfl.analysis.baselines import IRRELEVANT_TO_BASELINES, Baselines, find_baselines, have_same_settings
from p2pfl.analysis.best_values import (
    BestValueSelection,
    select_best_values,
)
from p2pfl.analysis.group import GroupKey, eligible_groups, nan_mean
from p2pfl.analysis.group import RunGroup as RunGroup
from p2pfl.analysis.grouping import group_runs, separate_references
from p2pfl.analysis.loading.find import RunSearchResult
from p2pfl.analysis.loading.find import find_runs as find_runs
from p2pfl.analysis.loading.interface import Measured
from p2pfl.analysis.missing_records import CSV_COLUMN, describe_missing_records, list_missing_records
from p2pfl.analysis.partitions import have_same_partitions
from p2pfl.analysis.ranking import explain_no_ranking, group_score, ranking_of
from p2pfl.analysis.repetitions import observations, run_name
from p2pfl.analysis.settings.methods import METHOD
from p2pfl.analysis.settings.numeric_settings import parse_numeric_setting
from p2pfl.analysis.settings.swept_baselines import (
    name_baseline_as_algorithm,
)
from p2pfl.analysis.statistics import Paired, RankCorrelation, holm, paired, spearman
from p2pfl.analysis.targets import Target, has_curve
from p2pfl.errors import DataError, UsageError
from p2pfl.printable import format_names, pluralize, printable
from p2pfl.telemetry.run_folder.quantities import LOCAL_LOSS, Quantity
from p2pfl.telemetry.run_folder.roster import Roster

_TIE_NOTE = "a difference at the level of rounding is a tie, and is not tested"
_MIN_RANKED_TOPOLOGIES = 3  # topologies needed for a meaningful rank correlation


@dataclass(frozen=True)
class Comparison:
    """A paired comparison over seeds of two groups in the same block, on the metric `Study.ranking_metric`.

    Attributes:
        label: The label of the compared group.
        against: The label of the reference group, which is by default the best group in the block.
        within: The setting values that identify the block.
        test: The test results for the compared group minus the reference group.
    """

    label: str
    against: str
    within: tuple[Any, ...]
    test: Paired


@dataclass(frozen=True)
class Agreement:
    """The rank correlations between the predicted noise floors and the results of the topologies in one block.

    Attributes:
        within: The setting values that identify the block.
        distance: Spearman's ρ between the noise floor and the steady-state consensus distance.
        accuracy: Spearman's ρ between the noise floor and the negated accuracy. It is 1 if a lower noise floor always
            gives a higher accuracy.
    """

    within: tuple[Any, ...]
    distance: RankCorrelation
    accuracy: RankCorrelation


@dataclass(frozen=True)
class Study:
    """A comparison of runs, grouped by the settings that vary between them.

    Attributes:
        compared: The setting that is compared. By default, it is "topology" whenever the topology varies. It is
            "method" if several settings were swept together.
        within: The other settings that vary. Each combination of their values is called a block.
        groups: The groups, sorted by block. Within a block, they are sorted by value if the compared setting is
            numeric, and otherwise from best to worst mean accuracy or loss.
        reference_runs: The baseline runs (alone, fedavg and pooled) with which the groups are compared.
        lost: The (label, block, number of runs) of each group in which every run failed.
        best: The record of how each group's best value of a setting was selected, or None without such a selection.
        tried: The groups for all values of that setting, or an empty tuple without such a selection.
        names: The short names that readers see for custom functions and files, keyed by the setting's value.
        methods: The settings of each method by its label, if methods are compared.
        on_own_data: Whether the groups are ranked on the clients' own test data.
        missing: The number of planned runs that have neither finished nor failed, for each group without a result.
        roster: The state of every run that was found or planned.
        metric: The metric that was requested for the ranking, as in `study`, or "" for the default.
    """

    compared: str
    within: tuple[str, ...]
    groups: tuple[RunGroup, ...]
    reference_runs: tuple[Measured, ...] = ()
    lost: tuple[tuple[str, tuple[Any, ...], int], ...] = ()
    best: BestValueSelection | None = None
    tried: tuple[RunGroup, ...] = ()
    names: Mapping[str, str] = field(default_factory=dict)
    methods: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    on_own_data: bool = False
    missing: Mapping[GroupKey, int] = field(default_factory=dict)
    roster: Roster = field(default_factory=Roster)
    metric: str = ""

    @property
    def labels(self) -> list[str]:
        """The names of the settings that identify a group in tables, including the setting in `best`, if any."""
        return [self.compared, *self.within, *([self.best.setting] if self.best else [])]

    @property
    def blocks(self) -> dict[tuple[Any, ...], list[RunGroup]]:
        """The groups, keyed by block (the values of the settings in `within`)."""
        by_block: dict[tuple[Any, ...], list[RunGroup]] = {}
        for group in self.groups:
            by_block.setdefault(group.within, []).append(group)
        return by_block

    @cached_property
    def empty_groups(self) -> list[RunGroup]:
        """The groups without a finished run."""
        failed = {(within, label): count for label, within, count in self.lost}
        return [
            RunGroup(key[1], key[0], {}, failed.get(key, 0), missing=self.missing.get(key, 0))
            for key in {**failed, **self.missing}
        ]

    @cached_property
    def is_complete(self) -> bool:
        """Whether every run that belongs to the comparison has finished."""
        groups = (*self.groups, *self.tried, *self.empty_groups)
        has_gaps = any(group.failed or group.missing for group in groups)
        return not (has_gaps or self.roster.absent_count or self._cut_short)

    @property
    def best_adjective(self) -> str:
        """What tables call the leading group: "best", or "best finished" if a competitor may lack a result."""
        return "best" if self.is_complete else "best finished"

    @property
    def has_repetitions(self) -> bool:
        """Whether a group has several live runs with the same seed."""
        return any(group.has_repetitions for group in self.groups)

    @property
    def has_swept_baselines(self) -> bool:
        """Whether a baseline, such as FedAvg, is one of the groups."""
        return any(not group.first.recipe.averages_models for group in self.groups)

    @cached_property
    def implied_algorithm(self) -> str:
        """The algorithm that runs on all topologies, if baselines are compared with them, and otherwise ""."""
        if self.compared != "topology" or "algorithm" in self.labels or not self.has_swept_baselines:
            return ""
        return next((run.recipe.algorithm for run in self.runs if run.recipe.averages_models), "")

    def describe_absent(self, with_error: bool = False) -> list[str]:
        """Return at most three lines on the runs without a final result and on missing records. Rankings show them."""
        lines = self.roster.describe(with_error=True) if with_error else [*self._roster_lines]
        failed = [group for group in (*(self.tried or self.groups), *self.empty_groups) if group.failed]
        if failed and not self.roster.entries:  # the caller has passed only the failed runs
            names = [self.row_name(group) for group in failed]
            size = pluralize(sum(group.failed for group in failed), "run")
            lines = [printable(f"Failed ({size}): {format_names(names)}.")]
        if self._cut_short:
            folders = format_names([run_name(run) for run in self._cut_short])
            size = pluralize(len(self._cut_short), "run")
            text = printable(f"Failed or ended early, and counted with the last measured value ({size}): {folders}.")
            lines = [*lines[:1], " ".join([*lines[1:], text])]
        return [*lines, self.missing_records_note] if self.missing_records_note else lines

    def row_name(self, group: RunGroup) -> str:
        """Return the name of a group in a sentence, such as "topology=ring alpha=0.1"."""
        settings = dict(zip((self.compared, *self.within), (group.label, *group.within), strict=True))
        return " ".join(
            f"'{value}'" if name == METHOD else f"{name}={self.display(value)}"
            for name, value in name_baseline_as_algorithm(settings).items()
        )

    @cached_property
    def has_paired_partitions(self) -> bool:
        """Whether the compared runs with one seed also have the same partition of the data."""
        return all(have_same_partitions(group.runs for group in groups) for groups in self.blocks.values())

    @property
    def pairing(self) -> str:
        """The words that describe how the tests match the runs of two groups, such as "paired by seed"."""
        unit = "seed and fold" if any(group.folds > 1 for group in self.groups) else "seed"
        if self.has_paired_partitions:
            return f"paired by {unit}"
        return f"on the differences for each {unit} (the peers' data differ between the runs)"

    @cached_property
    def runs(self) -> list[Measured]:
        """The runs of all groups, each listed once."""
        return list({id(run): run for group in self.groups for run in group.runs.values()}.values())

    @cached_property
    def missing_records_note(self) -> str:
        """The sentences that name the peers whose records the runs lack, or an empty string."""
        return describe_missing_records(self.runs)

    def missing_records_cell(self, *groups: RunGroup) -> dict[str, str]:
        """Return the column that names the peers whose records a row lacks, or nothing if the study lacks none."""
        if not self.missing_records_note:
            return {}
        return {CSV_COLUMN: list_missing_records(run for group in groups for run in group.runs.values())}

    @cached_property
    def _roster_lines(self) -> list[str]:
        return self.roster.describe()

    @cached_property
    def _cut_short(self) -> list[Measured]:
        """The runs that are included although they did not finish, because their own folders were passed."""
        return [run for run in self.runs if not run.summary or run.summary.get("error") or run.summary.get("stopped")]

    @cached_property
    def cells(self) -> dict[tuple[Any, ...], list[RunGroup]]:
        """Like `blocks`, but in the same order in every block, and with an empty group wherever no run finished."""
        groups = [*self.groups, *self.empty_groups]
        numbers = parse_numeric_setting(self.compared, [group.label for group in groups])
        order = numbers.by_value if numbers is not None else {}
        groups.sort(key=lambda g: (_block_sort_key(g.within), order.get(g.label, 0), self.display(g.label).lower()))
        return replace(self, groups=tuple(groups)).blocks

    def settings_of(self, group: RunGroup) -> dict[str, Any]:
        """Return a group's values of the compared settings and of the settings in `within`."""
        compared = self.methods.get(group.label, {self.compared: group.label})
        return {**compared, **dict(zip(self.within, group.within, strict=True))}

    def display(self, value: object) -> str:
        """Return the value of a setting as readers see it, which for a function or a file is its short name."""
        return f"{value:g}" if isinstance(value, float) else self.names.get(str(value), str(value)) or "none"

    def describe(self, within: tuple[Any, ...], for_display: bool = False) -> str:
        """Return a description of a block, such as "alpha = 0.1", or "" if the study has only one block."""
        settings = dict(zip(self.within, within, strict=True))
        if for_display:
            settings = name_baseline_as_algorithm(settings)
        return ", ".join(
            f"{name} = {self.display(value) if for_display or isinstance(value, float) else value}"
            for name, value in settings.items()
        )

    def group_baselines(self, group: RunGroup) -> dict[str, float]:
        """Return the mean accuracy of each baseline for a group, from its own runs and matching baseline runs."""
        means = {}
        for name, measured in self._baseline_runs(group).items():
            runs, accuracies = zip(*measured, strict=True)
            means[name] = nan_mean(observations(runs, accuracies))
        return means

    def baseline_values(self, group: RunGroup) -> dict[str, list[float]]:
        """Return the accuracies that `group_baselines` averages."""
        return {name: [value for _, value in measured] for name, measured in self._baseline_runs(group).items()}

    def _baseline_runs(self, group: RunGroup) -> Baselines:
        selected = {self.best.setting: group.at} if self.best else {}
        return find_baselines(group, self.settings_of(group) | selected, self.reference_runs)

    def block_baselines(self, within: tuple[Any, ...]) -> dict[str, float]:
        """Return the mean accuracy of each baseline that applies to all groups in a block.

        It omits a baseline whose settings differ between the groups, as they do if alpha is compared. It also omits
        the baselines that are groups of the block.
        """
        groups = self.blocks.get(within, [])
        compared = next(iter(self.methods.values()), [self.compared])
        if len(groups) > 1 and not IRRELEVANT_TO_BASELINES.issuperset(compared):
            return {}
        by_group = [self._baseline_runs(group) for group in groups]
        means = {}
        for name in measures.REFERENCES:
            runs = [run for baselines in by_group for run, _ in baselines.get(name, ())]
            is_group = any(group.first.recipe.algorithm == name for group in groups)
            if runs and not is_group and have_same_settings(runs):
                means[name] = nan_mean([self.group_baselines(group).get(name, math.nan) for group in groups])
        return means

    @cached_property
    def _ranking(self) -> tuple[str, Quantity]:
        return ranking_of(self.groups, self.metric, self.on_own_data)

    @property
    def ranking_metric(self) -> str:
        """The name of the requested metric, or else "accuracy", "test_loss" or "train_objective", if measured.

        Quadratics use "excess_loss", and regressions with different loss functions "mae". With `on_own_data`, it is
        "own_accuracy" or "own_test_loss". Runs without any of these show "train_loss", by which no group is best.
        """
        return self._ranking[0]

    @property
    def quantity(self) -> Quantity:
        """The names, direction and format of the ranking metric."""
        return self._ranking[1]

    @property
    def has_accuracy(self) -> bool:
        """Whether a run has a final test accuracy."""
        return any(group.ended_with("accuracy") for group in self.groups)

    def target(self, value: float | None) -> Target | None:
        """Return a value as a target in the ranking metric, or raise `UsageError` if that metric cannot have it."""
        if value is None:
            return None
        if not any(has_curve(curve, self.ranking_metric) for group in self.groups for curve in group.curves.values()):
            raise UsageError(
                f"--target needs a curve, but the {self.quantity.name} has only a final value. Choose another --metric."
            )
        return Target(self.ranking_metric, self.quantity, value)

    @cached_property
    def unranked_reason(self) -> str:
        """Why the ranking metric does not say which group has better models, or "" if it does."""
        return explain_no_ranking(self.groups, self.ranking_metric)

    @property
    def can_rank(self) -> bool:
        """Whether any group can be called best. See `unranked_reason`."""
        return not self.unranked_reason

    def score(self, group: RunGroup) -> float:
        """Return a group's mean of the ranking metric with a sign that makes higher better, or −∞ if it has none."""
        return group_score(group, *self._ranking)

    def best_groups(self, within: tuple[Any, ...]) -> list[RunGroup]:
        """Return the group with the best mean in a block, and then those that tie with it up to rounding.

        Only the `eligible_groups` are considered. The list is empty unless the study `can_rank`.
        """
        groups = self.blocks.get(within, [])
        if not groups or not self.can_rank:
            return []
        eligible = eligible_groups(groups, self.ranking_metric)
        best, *others = sorted(eligible, key=lambda group: -self.score(group))
        return [best, *(each for each in others if self.score(each) >= self.score(best) - self._rounding(each, best))]

    def _rounding(self, *groups: RunGroup) -> float:
        return max(group.rounding_error(self.ranking_metric) for group in groups)

    def compare_pairs(self, pairs: Iterable[tuple[RunGroup, RunGroup]]) -> list[Comparison]:
        """Test each (group, reference) pair that has seeds in common, and Holm-correct the tests as one family.

        Reports show only the k − 1 pairs with the best of a block's k groups, out of k (k − 1) / 2. Dividing the error
        rate of each pair by k / 2 therefore limits the rate among the reported pairs to 5 %.
        """
        tests, blocks = [], self.blocks
        for group, reference in pairs:
            values, reference_values = group.ended_with(self.ranking_metric), reference.ended_with(self.ranking_metric)
            common = values.keys() & reference_values.keys()
            if not common or not self.can_rank:
                continue
            folds, factor = max(group.folds, reference.folds), max(1.0, len(blocks.get(group.within, ())) / 2)
            rounding = self._rounding(group, reference)
            if all(abs(values[seeds] - reference_values[seeds]) <= rounding for seeds in common):
                test = Paired(len(common), 0.0, None, None, None, None, _TIE_NOTE)
            else:
                test = paired(values, reference_values, folds, factor)
            tests.append((group, reference, test))
        return [
            Comparison(group.label, reference.label, group.within, replace(test, holm_p=p))
            for (group, reference, test), p in zip(tests, holm([test.t_p for *_, test in tests]), strict=True)
        ]

    def comparisons(self) -> list[Comparison]:
        """Compare every group with the best group in its block, using paired tests over their common seeds.

        The best group is selected on the same results, so Holm's correction covers all pairs within the block.
        """
        if not self.can_rank:
            return []
        results: list[Comparison] = []
        for within, groups in self.blocks.items():
            best = self.best_groups(within)[0]
            others = [group for group in groups if group is not best]
            family = self.compare_pairs([*((group, best) for group in others), *combinations(others, 2)])
            results += (comparison for comparison in family if comparison.against == best.label)
        return results

    def agreements(self) -> list[Agreement]:
        """Return the rank correlations of noise floor and results for each block with at least three topologies."""
        if self.compared != "topology":
            return []
        results = []
        for within, block in self.blocks.items():
            groups = [group for group in block if group.first.recipe.averages_models]
            if len(groups) < _MIN_RANKED_TOPOLOGIES:
                continue
            floors = [group.noise_floor for group in groups]
            distances = [nan_mean(group.steady_distances) for group in groups]
            accuracies = [nan_mean(list(group.ended_with("accuracy").values())) for group in groups]
            results.append(
                Agreement(within, spearman(floors, distances), spearman(floors, [-accuracy for accuracy in accuracies]))
            )
        return results


def study(
    runs: Sequence[Measured],
    failed: Sequence[Measured] = (),
    best: str = "",
    *,
    color: str = "",
    panel: str = "",
    on_own_data: bool = False,
    found: RunSearchResult | None = None,
    metric: str = "",
) -> Study:
    """Build a `Study` by grouping runs that differ only in their seeds and detecting which settings vary.

    Settings that were swept together, such as an algorithm and its compressor, are compared as one "method".

    Args:
        runs: The runs to compare.
        failed: The runs that ended with an error. They are counted so that a group is not judged only by its surviving
            runs.
        best: The name of a setting that varies, such as "lr". Each group keeps only the runs with its best value.
            If no metric can select that value, as with only the loss on local batches, all values are kept.
        color: The setting to compare, whose values are the lines of a figure. The default is the topology if it varies.
            "auto" prefers the algorithm, the robust rule or the compressor to the topology.
        panel: The setting that changes from one block to the next. Any other settings that vary change more slowly.
        on_own_data: Whether to rank the groups, and to select `best`, on the clients' own data.
        found: The search that has found the runs. The study then also counts and names those that have not finished.
        metric: The name of the recorded metric by which to rank and to select `best`, such as "test_loss". Add ":min"
            or ":max" to say which end of a custom metric is better.

    Raises:
        DataError: If there are no runs, or if a run is a duplicate. Only live runs may repeat their settings and seeds.
        UsageError: If `best`, `color` or `panel` is not a setting that varies, or two of them are the same. Also
            if the runs lack `metric`.
    """
    if not runs:
        raise DataError("there are no runs to compare")
    if on_own_data and not any(run.summary.get("own_test") for run in runs):
        raise DataError("the runs' clients have no test data of their own. Remove on_own_data.")
    found = found or RunSearchResult([], [])
    best, color, panel = (name.replace("-", "_") for name in (best, color, panel))
    members, reference_runs = separate_references(runs, failed, found)
    grouping = group_runs(members, best, color, panel)

    selected = select_best_values(grouping, best, metric, on_own_data) if best else None
    if best and selected is None:  # no metric can select a value, so the setting is treated like any other
        grouping = group_runs(members, "", color, panel)
    all_groups = list(chain.from_iterable(grouping.candidates()))
    groups, selection = selected or (all_groups, None)

    return Study(
        compared=grouping.compared,
        within=grouping.within,
        groups=_sort_groups(groups, grouping.compared, metric, on_own_data),
        reference_runs=reference_runs,
        lost=grouping.lost(),
        best=selection,
        tried=tuple(all_groups) if selection else (),
        names=grouping.names,
        methods=grouping.methods,
        on_own_data=on_own_data,
        missing=grouping.missing(),
        roster=found.roster,
        metric=metric,
    )


def _sort_groups(groups: Sequence[RunGroup], compared: str, metric: str, on_own_data: bool) -> tuple[RunGroup, ...]:
    """Sort groups by block, and then by the value of a numeric setting or else from best to worst."""
    ranking, quantity = ranking_of(groups, metric, on_own_data)
    numbers = parse_numeric_setting(compared, [group.label for group in groups])

    def position_in_block(group: RunGroup) -> float:
        if numbers is not None and group.label in numbers.by_value:
            return numbers.by_value[group.label]
        if ranking == LOCAL_LOSS:  # it does not tell which group is better
            return 0.0
        return -group_score(group, ranking, quantity)

    return tuple(sorted(groups, key=lambda g: (_block_sort_key(g.within), position_in_block(g), g.label)))


def _block_sort_key(values: tuple[Any, ...]) -> tuple[tuple[int, float, str], ...]:
    return tuple((0, float(v), "") if isinstance(v, int | float) else (1, 0.0, str(v)) for v in values)
