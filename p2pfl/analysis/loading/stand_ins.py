"""Gives the runs of a sweep that have no result a recipe, so that a comparison can count them in their groups."""

import operator
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.analysis.loading.run import Run
from p2pfl.recipe.recipe import Recipe
from p2pfl.telemetry.run_folder.roster import Roster, RosterEntry, is_repetition_setting


@dataclass(frozen=True)
class _StandIn(Run):
    """A run that has not written a summary, such as one that never started or that rejected its topology."""

    settings: Recipe
    entries: dict[str, Any]
    recipe = property(lambda self: self.settings)
    summary = property(lambda self: self.entries)


def build_stand_ins(entries: Sequence[RosterEntry], roster: Roster, recorded: Mapping[Path, Run]) -> list[Run]:
    """Return a run for each entry whose requested settings are known.

    Runs record their settings in a resolved form, so each value is taken from a run with the same request if possible.

    Args:
        recorded: The runs that have a summary, by folder.
    """
    examples = [(each.settings, recorded[each.folder]) for each in roster.entries if each.folder in recorded]
    examples = [(settings, run) for settings, run in examples if settings]
    if not entries or not examples:
        return []
    varied = [key for key in roster.varied if key in Recipe.__struct_fields__]
    resolved = {(key, str(settings.get(key))): run for settings, run in examples for key in varied}
    compared = [key for key in varied if not is_repetition_setting(key)]
    by_method = {tuple(str(example[0].get(key)) for key in compared): example for example in examples}

    @cache
    def find_closest(method: tuple[str, ...]) -> tuple[Mapping[str, Any], Run]:
        return by_method[max(by_method, key=lambda other: sum(map(operator.eq, method, other, strict=False)))]

    stand_ins: list[Run] = []
    for entry in entries:
        requested = {key: entry.settings[key] for key in varied if key in entry.settings}
        closest_settings, closest = find_closest(tuple(str(requested.get(key)) for key in compared))
        changes = {key: value for key, value in requested.items() if str(closest_settings.get(key)) != str(value)}
        alike = {key: resolved[key, str(value)] for key, value in changes.items() if (key, str(value)) in resolved}
        settings = changes | {key: getattr(run.recipe, key) for key, run in alike.items()}
        settings |= {key: getattr(closest.recipe, key) for key in entry.labels if key in changes.keys() - alike.keys()}
        try:
            recipe = msgspec.convert(msgspec.structs.asdict(closest.recipe) | settings, Recipe, strict=False)
        except msgspec.ValidationError:  # the roster still names the run
            continue
        same_topology = alike.get("topology") if "topology" in changes else closest
        summary = {
            "error": entry.error,
            "peers": recipe.peers if "peers" in changes else closest.summary.get("peers", recipe.peers),
            "topology": same_topology.summary.get("topology", "") if same_topology else "",
            "identity": dict(entry.identity),
            "labels": dict(entry.labels),
        }
        stand_ins.append(_StandIn(entry.folder, recipe, summary))
    return stand_ins
