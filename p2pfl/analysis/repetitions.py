"""Averages the live runs that repeat one seed, because they are not independent observations."""

import math
from collections.abc import Collection, Hashable, Iterable
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.analysis.loading.interface import Measured, is_simulated, repetition_of
from p2pfl.errors import DataError

if TYPE_CHECKING:
    import pandas as pd

REPETITIONS_NOTE = (
    "Repetitions of a seed are averaged first, so they count as one seed in means and tests. In a row with only one "
    "seed, ± is the standard deviation over its repetitions"
)


def add_repetition(runs_by_seeds: dict[Hashable, Measured], run: Measured) -> None:
    """Add a run to a group, or raise `DataError` if it is a duplicate. Live runs with one seed are repetitions."""
    seeds = repetition_of(run)
    if seeds not in runs_by_seeds:
        runs_by_seeds[seeds] = run
        return
    run_id = run.summary.get("run_id")
    for other in runs_by_seeds.values():
        if repetition_of(other) != seeds:
            continue
        names = f"{run_name(other)} and {run_name(run)}"
        if is_simulated(run) or is_simulated(other):
            raise DataError(f"{names} are two runs with the same settings and the same seed. Analyze only one of them.")
        if run_id and run_id == other.summary.get("run_id"):
            raise DataError(f"{names} are copies of the same run. Analyze only one of them.")
    runs_by_seeds[seeds, len(runs_by_seeds)] = run


def run_name(run: Measured) -> str:
    """Return the name of a run in a message."""
    return str(getattr(run, "folder", "an in-memory run"))


def mean_by_seed(runs: Iterable[Measured], values: Iterable[float]) -> dict[Hashable, float]:
    """Return the mean of each seed's values, keyed by `repetition_of`, given one value per run. NaN is skipped."""
    measured = {seeds: _without_nan(repeated) for seeds, repeated in _by_seed(runs, values).items()}
    return {seeds: float(np.mean(repeated)) for seeds, repeated in measured.items() if repeated}


def observations(runs: Collection[Measured], values: Iterable[float]) -> list[float]:
    """Return the values whose mean and standard deviation describe a group, given one value per run."""
    measured = map(_without_nan, _sampling_units(runs, values))
    return [float(np.mean(unit)) for unit in measured if unit]


def aggregate_over_runs(runs: Collection[Measured], curves: Iterable["pd.DataFrame"], statistic: str) -> "pd.DataFrame":
    """Return the "mean" or "std" of a group's per-round metrics, given one table per run."""
    if all_have_duration(runs):
        curves = _stretch_to_longest(list(curves))
    units = _sampling_units(runs, curves)
    means = [unit[0] if len(unit) == 1 else aggregate_over_seeds(unit, "mean") for unit in units]
    return aggregate_over_seeds(means, statistic)


def all_have_duration(runs: Iterable[Measured]) -> bool:
    """Return whether the runs are simulations of a given duration, whose numbers of rounds differ."""
    return all(run.recipe.duration_s for run in runs)


def _stretch_to_longest(curves: list["pd.DataFrame"]) -> list["pd.DataFrame"]:
    """Interpolate curves of one duration at the rows of the longest, so that each row is a moment of all runs."""
    longest = max(curves, key=len)
    moments = np.linspace(0, 1, len(longest) + 1)[1:]
    stretched = []
    for curve in curves:
        own_moments = np.linspace(0, 1, len(curve) + 1)[1:]
        result = longest.astype(float)
        for name in longest:
            values = curve[name].to_numpy(float) if name in curve else np.full(len(curve), np.nan)
            known = ~np.isnan(values)
            between = np.interp(moments, own_moments[known], values[known], left=np.nan) if known.any() else np.nan
            result[name] = np.where(longest[name].notna(), between, np.nan)
        stretched.append(result)
    return stretched


def aggregate_over_seeds(curves: Collection["pd.DataFrame"], statistic: str) -> "pd.DataFrame":
    """Return the "mean" or "std" of per-round metrics, such that all points of a metric cover the same runs."""
    import pandas as pd

    stacked = pd.concat(list(curves), keys=range(len(curves)), names=["seed", "round"])
    by_round = stacked.groupby(level="round")
    aggregated: pd.DataFrame = by_round.mean() if statistic == "mean" else by_round.std(ddof=1)
    has_metric = stacked.groupby(level="seed").count() > 0  # whether each run ever measured each metric
    return aggregated.where(by_round.count() == has_metric.sum())[by_round.size() == len(curves)]


def _sampling_units[T](runs: Collection[Measured], values: Iterable[T]) -> list[list[T]]:
    """Group the values into observations: by seed, or one by one if there is only one seed."""
    units = list(_by_seed(runs, values).values())
    return [[value] for value in units[0]] if len(units) == 1 else units


def _by_seed[T](runs: Iterable[Measured], values: Iterable[T]) -> dict[Hashable, list[T]]:
    grouped: dict[Hashable, list[T]] = {}
    for run, value in zip(runs, values, strict=True):
        grouped.setdefault(repetition_of(run), []).append(value)
    return grouped


def _without_nan(values: Iterable[float]) -> list[float]:
    return [value for value in values if not math.isnan(value)]
