"""Represents a group of runs that differ only in their seeds, and averages their learning curves."""

import math
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from p2pfl.analysis import measures
from p2pfl.analysis.loading.fallbacks import find_fallbacks
from p2pfl.analysis.loading.interface import Measured, repetition_of, schedule_of, seeds_of
from p2pfl.analysis.loading.mixing import has_mixing_matrix
from p2pfl.analysis.repetitions import aggregate_over_runs, mean_by_seed, observations
from p2pfl.graphs.prediction import Prediction
from p2pfl.printable import pluralize
from p2pfl.recipe.folds import parse_fold
from p2pfl.telemetry.run_folder.quantities import rounding_error

if TYPE_CHECKING:
    import pandas as pd

GroupKey: TypeAlias = tuple[tuple[Any, ...], str]  # (block, label within the block)
_ZERO_TOLERANCE = 1e-12  # a smaller noise floor is rounding error and counts as 0


@dataclass(frozen=True)
class RunGroup:
    """A group of runs that differ only in their seeds.

    Attributes:
        label: The value of the compared setting, such as "ring".
        within: The values of the other settings that vary, in the order of `Study.within`.
        runs: The runs, keyed by their seeds. The key of a live run that repeats a seed also has its position.
        failed: The number of additional runs that ended with an error, such as a non-finite loss.
        at: The group's value of the setting named by the `best` argument of `study`, or None if there is no such
            setting.
        missing: The number of additional runs that a sweep has planned, and that have neither finished nor failed.
    """

    label: str
    within: tuple[Any, ...]
    runs: Mapping[Hashable, Measured]
    failed: int = 0
    at: Any = None
    missing: int = 0

    @property
    def key(self) -> GroupKey:
        """The (block, label) pair that uniquely identifies this group within a study."""
        return self.within, self.label

    @cached_property
    def curves(self) -> dict[Hashable, "pd.DataFrame"]:
        """The per-round metrics of each run (see `measures.curves`), with the keys of `runs`."""
        return {seeds: measures.curves(run) for seeds, run in self.runs.items()}

    @cached_property
    def mean(self) -> "pd.DataFrame":
        """The per-round metrics averaged over seeds, for the rounds that all runs completed.

        Every point of a metric averages the same seeds. A metric is therefore NaN in a round in which only some of its
        runs measured it, such as the last round of a stopped run.
        """
        return aggregate_over_runs(self.runs.values(), self.curves.values(), "mean")

    @cached_property
    def std(self) -> "pd.DataFrame":
        """The sample standard deviation of the per-round metrics over seeds (NaN for a single run)."""
        return aggregate_over_runs(self.runs.values(), self.curves.values(), "std")

    def ended_with(self, column: str) -> dict[Hashable, float]:
        """Return `final_values` keyed by seeds, with the mean of the runs that repeat a seed."""
        return mean_by_seed(self.runs.values(), self._final_value_of_each_run(column))

    def final_observations(self, column: str) -> list[float]:
        """Return the final values of a metric whose mean and standard deviation describe the group."""
        return self.observations(self._final_value_of_each_run(column))

    def observations(self, values: Iterable[float]) -> list[float]:
        """Given one value for each run, return one for each seed. A group with only one seed keeps its repetitions."""
        return observations(self.runs.values(), values)

    def _final_value_of_each_run(self, column: str) -> list[float]:
        values = self.final_values(column)
        return [values.get(key, math.nan) for key in self.runs]

    def final_values(self, column: str) -> dict[Hashable, float]:
        """Return each run's last value of a metric, with the keys of `runs`, omitting runs that never measured it.

        Scores are those of the saved models, which may differ from the last round's.
        """
        return {seeds: values[column] for seeds, values in self.finals.items() if column in values}

    @cached_property
    def finals(self) -> dict[Hashable, dict[str, float]]:
        """The final value of each run's metrics (see `measures.final_values`), with the keys of `runs`."""
        return {seeds: measures.final_values(run, self.curves[seeds]) for seeds, run in self.runs.items()}

    def rounding_error(self, column: str) -> float:
        """Return the largest difference in the final value of a metric that rounding explains."""
        errors = (
            rounding_error(column, self.finals[key], run.summary, run.recipe.dtype) for key, run in self.runs.items()
        )
        return max(errors, default=0.0)

    @property
    def steady_distances(self) -> list[float]:
        """The `observations` of the steady-state consensus distance."""
        return self.final_observations("consensus_distance_settled")

    @property
    def folds(self) -> int:
        """The number of cross-validation folds, or 1 if all runs use the same test set."""
        test_folds = {run.recipe.fold for run in self.runs.values()}
        return max(parse_fold(fold).num_folds for fold in test_folds if fold) if len(test_folds) > 1 else 1

    @property
    def seed_count(self) -> int:
        """The number of distinct seeds among the runs. With cross-validation, a seed has one run per fold."""
        return len({seeds_of(run) for run in self.runs.values()})

    @property
    def has_repetitions(self) -> bool:
        """Whether several runs have the same seeds and fold."""
        return len(set(map(repetition_of, self.runs.values()))) < len(self.runs)

    @property
    def sample_size(self) -> str:
        """A description of what the group's means cover, such as "3 seeds" or "2 seeds, 1 failed"."""
        finished = pluralize(len(self.runs), "seed" if self.seed_count == len(self.runs) else "run")
        if self.has_repetitions:
            finished += f" of {pluralize(self.seed_count, 'seed')}"
        absent = {"failed": self.failed, "missing": self.missing}
        return ", ".join([finished, *(f"{count} {state}" for state, count in absent.items() if count)])

    @property
    def first(self) -> Measured:
        """The first run of the group, used to look up settings that all of its runs have in common."""
        return next(iter(self.runs.values()))

    @property
    def noise_floor(self) -> float:
        """The predicted noise floor, averaged over the runs' topologies (NaN if infinite or unknown)."""
        floor = nan_mean(
            [prediction.noise_floor.value for prediction in self._predictions if prediction.noise_floor is not None]
        )
        return 0.0 if abs(floor) < _ZERO_TOLERANCE else floor

    @property
    def spectral_gap(self) -> float:
        """The spectral gap, averaged over the runs' topologies (NaN if unknown)."""
        return nan_mean(
            [prediction.spectral_gap for prediction in self._predictions if prediction.spectral_gap is not None]
        )

    @cached_property
    def _predictions(self) -> list[Prediction]:
        """The theoretical predictions for each distinct topology in the group.

        Static random graphs differ by seed. Schedules that are resampled every round count as one topology.
        """
        predictions: dict[Hashable, Prediction] = {}
        for run in self.runs.values():
            schedule = schedule_of(run)
            if schedule is not None and not find_fallbacks(run) and has_mixing_matrix(run, schedule):
                edges = schedule.at(0).edges if schedule.static else None
                predictions.setdefault((schedule.period, edges), Prediction(schedule))
        return list(predictions.values())


def eligible_groups(groups: Sequence[RunGroup], metric: str) -> list[RunGroup]:
    """Return the groups that may be called best: those that have lost no run, or else all.

    A run is lost if it failed or has no final value of the metric, as after an overflow. The other runs of its group
    are then a biased sample.
    """
    intact = [group for group in groups if not group.failed and len(group.final_values(metric)) == len(group.runs)]
    return intact or list(groups)


def describe_sample_sizes(groups: Sequence[RunGroup]) -> str:
    """Return the caption text for the number of runs per group, such as "3 seeds" or "1 to 3 runs"."""
    drawn = [group for group in groups if group.runs] or groups
    sizes = sorted({len(group.runs) for group in drawn})
    failed = sum(group.failed for group in groups)
    text = f"{sizes[0]} to {sizes[-1]} runs" if len(sizes) > 1 else replace(drawn[0], failed=0, missing=0).sample_size
    return f"{text}, without the {failed} that failed" if failed else text


def nan_mean(values: Sequence[float]) -> float:
    """Return the mean of the values that are not NaN, or NaN if there are none."""
    valid = [value for value in values if not math.isnan(value)]
    return float(np.mean(valid)) if valid else math.nan
