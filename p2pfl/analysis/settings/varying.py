"""Finds the settings that vary between runs, and decides which one is compared and which ones form the blocks."""

import re
from collections.abc import Collection, Hashable, Mapping, Sequence
from typing import Any

import msgspec

from p2pfl.analysis.loading.interface import Measured, is_on_lan, is_simulated, peers_of, repetition_of, topology_label
from p2pfl.analysis.settings.display_labels import short_names
from p2pfl.analysis.settings.input_labels import label_inputs
from p2pfl.analysis.settings.swept_baselines import label_baselines
from p2pfl.averaging.algorithms.named import make_algorithm
from p2pfl.errors import UsageError
from p2pfl.recipe.recipe import BASELINE_ALGORITHMS, Recipe
from p2pfl.specs import did_you_mean_suffix, plugins
from p2pfl.telemetry.run_folder.roster import Roster, is_repetition_setting
from p2pfl.telemetry.run_folder.sweep_record import read_record

MODE = "mode"  # the "setting" that tells a sweep on the LAN from its simulation
SEEDS = ("seed", "data_seed", "init_seed", "topology_seed")
# Settings that affect how a run is executed but not its results. Timeouts are not listed, because they determine which
# models arrive in time.
_IGNORED_SETTINGS = {
    "engine",
    "device",
    "workers",
    "batched",
    "diagnostics",
    "evaluate_every",
    "min_peers",
    "metrics",
    "keep",
    "fold",
    *SEEDS,
}
_COMPARISON_PRIORITY = ("topology", "algorithm", "mixing")  # the first of these that varies is compared
_COLOR_PRIORITY = ("algorithm", "robust", "compressor", "topology", "mixing")  # the same for color="auto"


def varying_settings(settings: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the names of the settings whose values differ between the runs."""
    return [key for key in settings[0] if len({repr(entry[key]) for entry in settings}) > 1]


def requested_settings(runs: Sequence[Measured], roster: Roster) -> list[Mapping[str, Any]]:
    """Return the settings that a sweep's grid has requested for each run. Other runs have none."""
    listed = {entry.folder: entry.settings for entry in roster.entries}
    requests: list[Mapping[str, Any]] = []
    for run in runs:
        folder = getattr(run, "folder", None)
        if folder is None:
            requests.append({})
        elif folder in listed:
            requests.append(listed[folder])
        else:
            record = read_record(folder)
            requests.append(record.settings if record else {})
    return requests


def label_settings(
    runs: Sequence[Measured], requests: Sequence[Mapping[str, Any]], roles: Collection[str]
) -> list[dict[str, Any]]:
    """Return the settings by which each run is grouped. `roles` is the argument of `label_baselines`."""
    settings = [comparable_settings(run) for run in runs]
    seeds = [repetition_of(run) for run in runs]
    baselines, others = [], []
    for run, entry, request in zip(runs, settings, requests, strict=True):
        if request and not run.recipe.averages_models:
            entry["algorithm"] = run.recipe.algorithm
            baselines.append(entry)
        else:
            others.append(entry)
    if any(map(is_on_lan, runs)) and any(map(is_simulated, runs)):
        for run, entry in zip(runs, settings, strict=True):
            entry[MODE] = "lan" if is_on_lan(run) or "peer" in run.summary else "simulation"
        _ignore_unused_waiting(runs, settings)
    _ignore_algorithm_topologies(others)
    _ignore_unused_fairness(runs, settings)
    label_inputs(runs, seeds, settings)
    label_baselines(baselines, others, roles)
    _separate_requests(settings, seeds, requests)
    return settings


def arrange_runs(
    runs: Sequence[Measured], requests: Sequence[Mapping[str, Any]], best: str, color: str, panel: str
) -> tuple[list[dict[str, Any]], str, tuple[str, ...]]:
    """Return the result of `label_settings`, followed by those of `assign_roles`.

    Baselines can stand in for topologies only while the topologies are the lines of a figure. If the default would give
    each topology a panel, the algorithms are compared instead, so that no baseline has a panel of its own.
    """
    roles = {best, panel, "algorithm"} if color == "algorithm" else {best, panel}
    settings = label_settings(runs, requests, roles)
    compared, within = assign_roles(varying_settings(settings), best, color, panel)
    if color == "auto" and "topology" in within and not all(run.recipe.averages_models for run in runs):
        settings = label_settings(runs, requests, roles | {"algorithm"})
        compared, within = assign_roles(varying_settings(settings), best, color, panel)
    return settings, compared, within


def _separate_requests(
    settings: Sequence[dict[str, Any]], seeds: Sequence[Hashable], requests: Sequence[Mapping[str, Any]]
) -> None:
    """Restore the swept values that only the requests tell apart, such as two engines or two seeds of a dataset."""
    first_requests: dict[Hashable, Mapping[str, Any]] = {}
    keys: dict[str, None] = {}
    for entry, seed, request in zip(settings, seeds, requests, strict=True):
        first = first_requests.setdefault((seed, *entry.values()), request)
        differing = [key for key in request if key in first and str(first[key]) != str(request[key])]
        if request.get("algorithm") in BASELINE_ALGORITHMS:  # a baseline is the same on every topology
            differing = [key for key in differing if key != "topology"]
        keys |= dict.fromkeys(key for key in differing if not is_repetition_setting(key))
    for entry, request in zip(settings, requests, strict=True):
        entry.update((key, request.get(key, entry.get(key, ""))) for key in keys)


def assign_roles(varying: Sequence[str], best: str, color: str, panel: str) -> tuple[str, tuple[str, ...]]:
    """Check the arguments of `study` against the settings that vary, and return `compared` and `within`."""
    free = list(varying)
    for role, name in (("best", best), ("color", "" if color == "auto" else color), ("panel", panel)):
        if name in free:
            free.remove(name)
        elif name:
            raise UsageError(f"cannot use {name!r} for --{role} because {_explain_unavailable(name, varying, free)}")
    if color in ("", "auto"):
        if panel and not free:
            raise UsageError(f"--panel {panel} leaves no setting to compare. Use --color {panel} instead.")
        priority = _COLOR_PRIORITY if color else _COMPARISON_PRIORITY
        color = next((key for key in (*priority, *free) if key in free), "topology")
    return color, (*(key for key in free if key != color), *([panel] if panel else []))


def _explain_unavailable(name: str, varying: Sequence[str], free: Sequence[str]) -> str:
    advice = f"Choose {' or '.join(free)} instead." if free else "Omit the option, or sweep another setting."
    if name in varying:
        return f"another option already uses it. {advice}"
    if name in _IGNORED_SETTINGS:
        return f"runs that differ only in {name} are averaged. {advice}"
    if name in Recipe.__struct_fields__:
        return f"it does not vary between the runs. {advice}"
    return f"there is no such setting{did_you_mean_suffix(name, varying) or '.'} {advice}"


def display_names(runs: Sequence[Measured], settings: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Shorten the settings' functions and files. A custom algorithm has its own name, if that is unambiguous."""
    names: dict[str, str] = {}
    for key in ("algorithm", "topology", *varying_settings(settings)):
        names |= short_names(entry[key] for entry in settings if isinstance(entry[key], str))
    recorded = {run.recipe.algorithm: str(name) for run in runs if (name := run.summary.get("algorithm_name"))}
    algorithms = {entry["algorithm"] for entry in settings}
    if len({(names | recorded)[spec] for spec in algorithms}) == len(algorithms):
        names |= recorded
    return {value: name for value, name in names.items() if name != value}


def comparable_settings(run: Measured) -> dict[str, Any]:
    """Return the settings that can affect a run's result, apart from its seeds."""
    recipe: Recipe = run.recipe
    settings = {key: value for key, value in msgspec.structs.asdict(recipe).items() if key not in _IGNORED_SETTINGS}
    settings["peers"] = peers_of(run)
    if recipe.duration_s:  # the number of rounds is then a result
        settings["rounds"] = 0
    settings["topology"] = topology_label(run)
    # The spec of synthetic data includes its seed and its number of groups, which equals the number of peers. Neither
    # makes it a different dataset.
    settings["data"] = re.sub(r"(?<=[:,])(seed|groups)=\d+,?", "", recipe.data).rstrip(",:")
    if not recipe.averages_models:
        settings["algorithm"] = "gossip"  # a baseline is identified by its label in the topology column
    return settings


def _ignore_unused_fairness(runs: Sequence[Measured], settings: Sequence[dict[str, Any]]) -> None:
    """Ignore `fair_baselines` unless it differs between simulations that have a baseline, or that are one."""
    affected = [run for run in runs if is_simulated(run) and (run.outcome.baselines or not run.recipe.averages_models)]
    values = {run.recipe.fair_baselines for run in affected or runs[:1]}
    if len(values) == 1:
        (value,) = values
        for run_settings in settings:
            run_settings["fair_baselines"] = value


def _ignore_unused_waiting(runs: Sequence[Measured], settings: Sequence[dict[str, Any]]) -> None:
    """Let simulations without delays, whose peers always wait, count as `wait_for_all` beside such runs on the LAN."""
    if not any(is_on_lan(run) and run.recipe.wait_for_all for run in runs):
        return
    for run, run_settings in zip(runs, settings, strict=True):
        if run.summary.get("engine") in ("matrix", "ray"):
            run_settings["wait_for_all"] = True


def _ignore_algorithm_topologies(settings: Sequence[dict[str, Any]]) -> None:
    """Ignore the topology of algorithms that define their own, provided that all other runs use one topology."""
    names = [run_settings["algorithm"] for run_settings in settings]  # custom algorithms must not be imported here
    defines_topology = [
        name in BASELINE_ALGORITHMS
        or (plugins.split_function_spec(name) is None and bool(make_algorithm(name).topology))
        for name in names
    ]
    other_topologies = {
        run_settings["topology"]
        for run_settings, is_defined in zip(settings, defines_topology, strict=True)
        if not is_defined
    }
    if len(other_topologies) == 1:
        (topology,) = other_topologies
        for run_settings in settings:
            run_settings["topology"] = topology
