"""Places the baselines that a sweep lists as values, such as FedAvg, among the runs that have a topology."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import product
from typing import Any

from p2pfl.analysis.settings.methods import find_bundle
from p2pfl.recipe.recipe import BASELINE_ALGORITHMS

_NAMED_BY_BASELINE = ("algorithm", "topology")  # a baseline replaces both, so it competes with the values of either


def label_baselines(
    baselines: Sequence[dict[str, Any]], others: Sequence[Mapping[str, Any]], roles: Collection[str]
) -> None:
    """Change the settings of baselines in place, so that a baseline is one more value of the settings that vary.

    Args:
        others: The settings of the runs that are not baselines.
        roles: The settings that the user has selected for `best` and `panel`, or for comparing algorithms.
    """
    algorithms = {entry["algorithm"] for entry in others}
    topologies = {entry["topology"] for entry in others}
    for entry in baselines:
        if len(topologies) <= 1:
            entry["topology"] = next(iter(topologies), "complete")
            continue
        entry["topology"] = entry["algorithm"]
        if len(algorithms) == 1 and "algorithm" not in roles and "topology" not in roles:
            entry["algorithm"] = next(iter(algorithms))  # only topologies are compared


def name_baseline_as_algorithm(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings as a sentence names them, in which a baseline is an algorithm and has no topology."""
    if settings.get("topology") not in BASELINE_ALGORITHMS:
        return dict(settings)
    others = {name: value for name, value in settings.items() if name not in _NAMED_BY_BASELINE}
    return {"algorithm": settings["topology"], **others}


def implied_settings(
    bundle: Sequence[str], others: Sequence[Mapping[str, Any]], *, has_baselines: bool
) -> dict[str, Any]:
    """Return the algorithm that all topologies share, because beside a baseline a topology alone names no method.

    Args:
        bundle: The settings that name a method.
        others: The settings of each run that is not a baseline.
    """
    algorithms = {entry["algorithm"] for entry in others}
    is_implied = has_baselines and "topology" in bundle and len(algorithms) == 1
    return {"algorithm": algorithms.pop()} if is_implied else {}


def shared_panels(
    others: Sequence[Mapping[str, Any]], compared: str, within: Sequence[str], panel: str
) -> dict[str, list[Any]]:
    """Return the values of the settings in `within` for each of which every baseline is shown.

    Args:
        others: The settings of the runs that are not baselines.
    """
    if compared not in _NAMED_BY_BASELINE or not others:
        return {}
    bundle = find_bundle(others, compared, [name for name in within if name != panel])
    names = [name for name in within if name in _NAMED_BY_BASELINE and name not in bundle]
    return {name: list(dict.fromkeys(entry[name] for entry in others)) for name in names}


def blocks_of(
    entry: Mapping[str, Any], within: Sequence[str], shared: Mapping[str, Sequence[Any]]
) -> Iterator[tuple[Any, ...]]:
    """Return the blocks that a run belongs to. `shared` is from `shared_panels` for a baseline, and otherwise empty."""
    return product(*(shared.get(name, [entry[name]]) for name in within))
