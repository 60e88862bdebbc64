"""Chooses the metric by which groups of runs are ranked, and scores the groups by it."""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from msgspec.structs import asdict

from p2pfl.analysis.group import RunGroup, nan_mean
from p2pfl.analysis.loading.interface import Measured
from p2pfl.errors import UsageError
from p2pfl.specs import did_you_mean_suffix
from p2pfl.telemetry.run_folder.quantities import (
    QUANTITIES,
    RANKING_METRICS,
    Quantity,
    choose_ranking_metric,
    explain_unranked,
    quantity_of,
)

_DIRECTIONS = {"max": True, "min": False}  # whether a higher value is better


def ranking_of(groups: Sequence[RunGroup], request: str = "", on_own_data: bool = False) -> tuple[str, Quantity]:
    """Return the key and the definition of the metric by which the groups are compared.

    Args:
        request: The name of a recorded metric, optionally followed by ":min" or ":max". Empty for the default.

    Raises:
        UsageError: If no run has recorded the requested metric, or if it is unknown whether higher is better.
    """
    if not request:
        measured = [[key for key in (*RANKING_METRICS, "own_accuracy") if group.ended_with(key)] for group in groups]
        explain = partial(explain_no_ranking, groups)
        key = choose_ranking_metric([keys for keys in measured if keys], explain, on_own_data)
        return key, QUANTITIES[key]
    key, _, direction = request.rpartition(":")
    if direction not in _DIRECTIONS:
        key, direction = request, ""
    recorded = sorted({name for group in groups for values in group.finals.values() for name in values})
    if key not in recorded:
        raise UsageError(
            f"cannot rank by {key!r} because no run has a final value of it{did_you_mean_suffix(key, recorded) or '.'} "
            f"The runs have: {', '.join(recorded)}."
        )
    quantity = quantity_of(key)
    is_higher_better = _DIRECTIONS.get(direction, quantity.is_higher_better)
    if is_higher_better is None:
        raise UsageError(
            f"cannot rank by {key!r} without knowing whether a lower or a higher value is better. Use {key}:min or "
            f"{key}:max."
        )
    return key, replace(quantity, is_higher_better=is_higher_better)


def explain_no_ranking(groups: Sequence[RunGroup], metric: str) -> str:
    """Return why a metric cannot rank the groups within their blocks, or "" if it can."""
    blocks: dict[tuple[Any, ...], list[Measured]] = {}
    for group in groups:
        blocks.setdefault(group.within, []).extend(group.runs[key] for key in group.final_values(metric))
    for runs in blocks.values():
        if reason := explain_unranked(metric, ((asdict(run.recipe), run.summary) for run in runs)):
            return reason
    return ""


def group_score(group: RunGroup, metric: str, quantity: Quantity) -> float:
    """Return a group's mean final result with a sign that makes higher better, or −∞ if it has none."""
    if metric == "accuracy" and not group.ended_with(metric):  # a regression task beside a classification task
        metric, quantity = "test_loss", QUANTITIES["test_loss"]
    values = list(group.ended_with(metric).values())
    return quantity.sign * nan_mean(values) if values else -math.inf
