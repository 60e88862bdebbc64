"""Defines the target of an analysis: a value of a metric, and the cost of first reaching it."""

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.analysis.loading.time_axis import axis_columns
from p2pfl.errors import UsageError
from p2pfl.telemetry.run_folder.quantities import RANKING_METRICS, Quantity, quantity_of

if TYPE_CHECKING:
    import pandas as pd

COSTS = ("rounds", "steps", "bytes", "wall_s", "simulated_s")  # columns of `curves` that measure cost


@dataclass(frozen=True)
class Target:
    """A value that a metric should reach. Creating one outside the metric's range raises `UsageError`."""

    metric: str
    quantity: Quantity
    value: float

    def __post_init__(self) -> None:
        if self.quantity.is_percent and not 0 < self.value <= 1:
            raise UsageError(
                f"--target {self.value:g} is out of range. Use a fraction above 0 and at most 1, such as 0.9 for 90 %."
            )
        if not math.isfinite(self.value):
            raise UsageError(f"--target {self.value:g} is out of range. Use a value of the {self.quantity.name}.")

    @classmethod
    def of_run(cls, curve: "pd.DataFrame", value: float) -> "Target":
        """Return the target in a run's main score, which is the accuracy if the run has one."""
        measured = (name for name in RANKING_METRICS if has_curve(curve, name))
        metric = next(measured, "accuracy")
        return cls(metric, quantity_of(metric), value)

    @property
    def label(self) -> str:
        """The value with its unit, such as "90 %"."""
        return f"{100 * self.value:g} %" if self.quantity.is_percent else f"{self.value:g}"

    @property
    def description(self) -> str:
        """The metric and the value, such as "test accuracy of 90 %"."""
        return f"{self.quantity.name} of {self.label}"

    def costs(self, curve: "pd.DataFrame") -> dict[str, float | None]:
        """Return each of `COSTS` until the metric first reached the value, or None. See `measures.cost_to_target`."""
        if not has_curve(curve, self.metric):
            return dict.fromkeys(COSTS)
        return {cost: self._first_crossing(curve, *axis_columns(curve, cost, self.metric)) for cost in COSTS}

    def _first_crossing(self, curve: "pd.DataFrame", cost: str, metric: str) -> float | None:
        measured = curve.dropna(subset=[metric])
        values = measured[metric].to_numpy()
        has_to_fall = self.quantity.is_higher_better is False  # a custom metric may have no known direction
        reached = np.flatnonzero(values <= self.value if has_to_fall else values >= self.value)
        if not len(reached):
            return None
        after = int(reached[0])
        before = max(after - 1, 0)
        points = np.array([values[before], self.value, values[after]])
        if self.quantity.is_logarithmic and (points > 0).all():  # such a metric falls by a factor in each round
            points = np.log(points)
        start, target, end = points
        fraction = (target - start) / (end - start) if before < after else 1.0
        low, high = float(measured[cost].iloc[before]), float(measured[cost].iloc[after])
        crossing = high if fraction == 1 else low + fraction * (high - low)
        return None if np.isnan(crossing) else float(crossing)


def has_curve(curve: "pd.DataFrame", metric: str) -> bool:
    """Return whether a metric was measured in any round."""
    return metric in curve and bool(curve[metric].notna().any())
