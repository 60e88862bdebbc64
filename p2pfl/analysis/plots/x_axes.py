"""Chooses the x-axes of learning curves: rounds, local steps, bytes or seconds."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.analysis.loading.interface import Measured, is_simulated, shared_machines_note
from p2pfl.analysis.loading.time_axis import axis_columns
from p2pfl.printable import format_names

if TYPE_CHECKING:
    import pandas as pd

COST_AXES: Mapping[str, tuple[str, float]] = {  # cost column: (axis label, unit)
    "rounds": ("rounds", 1),
    "steps": ("local steps per peer", 1),
    "bytes": ("sent per peer (MB)", 1e6),
    "wall_s": ("wall-clock time (s)", 1),
    "simulated_s": ("simulated time (s)", 1),
}
_LINEARITY_TOLERANCE = 0.05  # a cost within this fraction of its total from a straight line is linear in the rounds
_KILOBYTE_THRESHOLD_MB = 0.1  # smaller amounts are reported in kB


def choose_x_axes(curves: "list[pd.DataFrame]", runs: Sequence[Measured]) -> tuple[list[str], str]:
    """Return the costs to use as x-axes, and the caption's sentences on constant costs and on shared machines.

    A cost that is constant per round gets no panel, because the panel would duplicate the plot against rounds.
    """
    costs = available_costs(curves, use_wall_time=not any(map(is_simulated, runs)))
    if all(curve["steps"].max() > 0 for curve in curves):
        costs.insert(1, "steps")
    constant_costs = constant_round_costs(curves, costs)
    templates = {
        "steps": "{:.4g} local steps per peer",
        "bytes": "{:.3g} MB of traffic per peer",
        "simulated_s": "{:.3g} s of simulated time",
        "wall_s": "{:.3g} s of wall-clock time",
    }
    if constant_costs.get("bytes", 1) < _KILOBYTE_THRESHOLD_MB:
        constant_costs["bytes"] *= 1000
        templates["bytes"] = "{:.3g} kB of traffic per peer"
    amounts = [templates[cost].format(value) for cost, value in constant_costs.items()]
    note = f" Each round required {format_names(amounts, conjunction='and')}." if amounts else ""
    if "wall_s" in costs and (caveat := shared_machines_note(runs)):
        note += f" {caveat}"
    return [cost for cost in costs if cost not in constant_costs], note


def steps_per_round(curve: "pd.DataFrame") -> float | None:
    """Return the factor that converts rounds into local steps, or None if they vary or rounds are missing."""
    if curve["rounds"].iloc[-1] != len(curve):
        return None
    return constant_round_costs([curve], ["steps"]).get("steps")


def describe_x_axes(costs: Sequence[str]) -> str:
    """Return the phrase that describes the x-axes in a caption."""
    return "rounds" if costs == ["rounds"] else "training cost"


def available_costs(curves: Iterable["pd.DataFrame"], use_wall_time: bool = True) -> list[str]:
    """Return the available x-axes: rounds, bytes if any were sent, and simulated or wall-clock seconds.

    Args:
        use_wall_time: Whether wall-clock time is meaningful. In a simulation, it measures only the simulator's speed.
    """
    curve_list = list(curves)
    costs = ["rounds"]
    if any(curve["bytes"].max() > 0 for curve in curve_list):
        costs.append("bytes")
    if all(curve["simulated_s"].notna().any() for curve in curve_list):
        costs.append("simulated_s")
    elif use_wall_time and all(curve["wall_s"].max() > 0 for curve in curve_list):
        costs.append("wall_s")
    return costs


def constant_round_costs(curves: Iterable["pd.DataFrame"], costs: Sequence[str]) -> dict[str, float]:
    """Return the per-round value, in the unit of its axis, of each cost that is the same in every round."""
    constant_costs = {}
    curve_list = list(curves)
    rounds = np.concatenate([np.arange(len(curve)) + 1 for curve in curve_list])  # a missed round costs nothing
    for cost in costs:
        cumulative = np.concatenate([curve[axis_columns(curve, cost, "train_loss")[0]] for curve in curve_list])
        per_round = np.mean([curve[cost].iloc[-1] / len(curve) for curve in curve_list])
        if cost != "rounds" and np.nanmax(np.abs(cumulative - per_round * rounds)) <= _LINEARITY_TOLERANCE * np.nanmax(
            cumulative
        ):
            constant_costs[cost] = float(per_round) / COST_AXES[cost][1]
    return constant_costs
