"""Sorts finished, failed and missing runs into groups that differ only in their seeds."""

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from p2pfl.analysis.group import GroupKey, RunGroup
from p2pfl.analysis.loading.find import RunSearchResult
from p2pfl.analysis.loading.interface import Measured, repetition_of
from p2pfl.analysis.repetitions import add_repetition
from p2pfl.analysis.settings.methods import METHOD, find_bundle, method_label
from p2pfl.analysis.settings.swept_baselines import (
    blocks_of,
    implied_settings,
    name_baseline_as_algorithm,
    shared_panels,
)
from p2pfl.analysis.settings.varying import arrange_runs, display_names, requested_settings
from p2pfl.errors import DataError
from p2pfl.telemetry.run_folder.roster import Roster

_State = Literal["finished", "failed", "missing"]


@dataclass(frozen=True)
class StudyRun:
    """A run that belongs to a comparison.

    Attributes:
        request: The settings that a sweep's grid has requested. Empty for any other run.
    """

    run: Measured
    state: _State
    request: Mapping[str, Any]

    @property
    def is_baseline(self) -> bool:
        """Whether the run is `alone`, `fedavg` or `pooled`."""
        return not self.run.recipe.averages_models

    @property
    def is_reference(self) -> bool:
        """Whether the run is a baseline that no grid lists, which is shown beside the groups but not ranked."""
        return self.is_baseline and not self.request


@dataclass
class GroupRuns:
    """The runs of one label in one block, keyed by their value of the setting `best`, or by None without one."""

    finished: dict[Any, dict[Hashable, Measured]] = field(default_factory=dict)
    failed: Counter[Any] = field(default_factory=Counter)
    missing: Counter[Any] = field(default_factory=Counter)

    def add(self, member: StudyRun, value: Any) -> None:
        """Keep a finished run, or count one without a result."""
        match member.state:
            case "finished":
                add_repetition(self.finished.setdefault(value, {}), member.run)
            case "failed":
                self.failed[value] += 1
            case "missing":
                self.missing[value] += 1


@dataclass(frozen=True)
class Grouping:
    """The runs of a comparison by block and label. See `Study` for the other attributes."""

    runs: Mapping[GroupKey, GroupRuns]
    compared: str
    within: tuple[str, ...]
    names: Mapping[str, str]
    methods: Mapping[str, Mapping[str, Any]]

    def candidates(self) -> list[list[RunGroup]]:
        """Return the groups of each block and label that has a finished run: one for each value of `best`."""
        candidates = []
        for (block, label), runs in self.runs.items():
            groups = [
                RunGroup(label, block, finished, failed=runs.failed[value], at=value, missing=runs.missing[value])
                for value, finished in runs.finished.items()
            ]
            if groups:
                candidates.append(groups)
        return candidates

    def lost(self) -> tuple[tuple[str, tuple[Any, ...], int], ...]:
        """Return the label, the block and the number of failed runs of each group without a finished run."""
        return tuple(
            (label, block, runs.failed.total())
            for (block, label), runs in self.runs.items()
            if runs.failed and not runs.finished
        )

    def missing(self) -> dict[GroupKey, int]:
        """Return the number of missing runs of each group without a finished run."""
        return {key: runs.missing.total() for key, runs in self.runs.items() if runs.missing and not runs.finished}


def separate_references(
    runs: Sequence[Measured], failed: Sequence[Measured], found: RunSearchResult
) -> tuple[list[StudyRun], tuple[Measured, ...]]:
    """Return the runs to group, and the finished baselines that the groups are compared with.

    Raises:
        DataError: If only the baselines of a sweep have finished.
    """
    finished = _with_requests(runs, "finished", found.roster)
    lost = _with_requests(failed, "failed", found.roster)
    missing = _with_requests(found.missing, "missing", found.roster)
    if all(member.is_reference for member in finished):
        members = [*finished, *lost, *missing]
        if any(member.request for member in members):
            raise DataError(" ".join(["only baselines have finished.", *found.roster.describe(with_error=True)]))
        return members, ()  # all runs are baselines, so compare them with each other
    ranked = [member for member in (*finished, *lost) if not member.is_reference]
    baselines = tuple(member.run for member in finished if member.is_baseline)
    return [*ranked, *missing], baselines


def _with_requests(runs: Sequence[Measured], state: _State, roster: Roster) -> list[StudyRun]:
    requests = requested_settings(runs, roster)
    return [StudyRun(run, state, request) for run, request in zip(runs, requests, strict=True)]


def group_runs(members: Sequence[StudyRun], best: str, color: str, panel: str) -> Grouping:
    """Detect the settings that vary, and sort the runs into groups. The arguments are those of `study`."""
    runs = [member.run for member in members]
    requests = [member.request for member in members]
    if color == METHOD:  # not a setting, but detected below
        color = "auto"
    settings, compared, within = arrange_runs(runs, requests, best, color, panel)
    names = display_names(runs, settings)
    without_baselines = [entry for member, entry in zip(members, settings, strict=True) if not member.is_baseline]
    has_baselines = len(without_baselines) < len(members)
    baseline_panels = shared_panels(without_baselines, compared, within, panel) if has_baselines else {}

    # Settings that were swept together are compared as one method.
    methods = {}
    free_settings = [name for name in within if name != panel and name not in baseline_panels]
    if bundle := find_bundle(settings, compared, free_settings):
        compared = METHOD
        within = tuple(name for name in within if name not in bundle)
        implied = implied_settings(bundle, without_baselines, has_baselines=has_baselines)
        methods = _label_methods(settings, bundle, implied, names)

    by_key: defaultdict[GroupKey, GroupRuns] = defaultdict(GroupRuns)
    for member, entry in _without_repeated_baselines(members, settings):
        value_of_best = entry[best] if best else None
        shared = baseline_panels if member.is_baseline else {}
        for block in blocks_of(entry, within, shared):
            by_key[block, str(entry[compared])].add(member, value_of_best)
    return Grouping(dict(by_key), compared, within, names, methods)


def _label_methods(
    settings: Sequence[dict[str, Any]], bundle: Sequence[str], implied: dict[str, Any], names: Mapping[str, str]
) -> dict[str, dict[str, Any]]:
    """Add the label of its method to each run's settings, and return the settings of each method by its label."""
    methods = {}
    for entry in settings:
        method = {name: entry[name] for name in bundle}
        label = method_label(name_baseline_as_algorithm(implied | method), names)
        entry[METHOD] = label
        methods[label] = method
    return methods


def _without_repeated_baselines(
    members: Sequence[StudyRun], settings: Sequence[dict[str, Any]]
) -> list[tuple[StudyRun, dict[str, Any]]]:
    """Pair each run with its settings, keeping only the first copy of a baseline that a grid repeats per topology."""
    pairs = []
    seen = set()
    for member, entry in zip(members, settings, strict=True):
        if member.is_baseline and member.request:
            key = (member.run.recipe.algorithm, repetition_of(member.run), *entry.values())
            if key in seen:
                continue
            seen.add(key)
        pairs.append((member, entry))
    return pairs
