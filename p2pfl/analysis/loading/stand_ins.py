"""Gives the runs of a sweep that have no result a recipe, so that a comparison can count them in their groups."""

import operator
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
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


@dataclass(frozen=True)
class _Template:
    """A run that has a summary, and the settings that its sweep has requested."""

    request: Mapping[str, Any]
    run: Run


def build_stand_ins(entries: Sequence[RosterEntry], roster: Roster, recorded: Mapping[Path, Run]) -> list[Run]:
    """Return a run for each entry whose requested settings are known.

    Runs record their settings in a resolved form, so each value is taken from a run with the same request if possible.

    Args:
        recorded: The runs that have a summary, by folder.
    """
    templates = [
        _Template(entry.settings, recorded[entry.folder])
        for entry in roster.entries
        if entry.settings and entry.folder in recorded
    ]
    if not entries or not templates:
        return []
    builder = _StandInBuilder(templates, [key for key in roster.varied if key in Recipe.__struct_fields__])
    stand_ins: list[Run] = []
    for entry in entries:
        with suppress(msgspec.ValidationError):  # the roster still names the run
            stand_ins.append(builder.build(entry))
    return stand_ins


class _StandInBuilder:
    """Builds each stand-in from the most similar run that has a summary."""

    def __init__(self, templates: Sequence[_Template], varied: Sequence[str]) -> None:
        self._varied = varied
        self._compared = [key for key in varied if not is_repetition_setting(key)]
        self._by_method = {self._method_of(template.request): template for template in templates}
        self._closest: dict[tuple[str, ...], _Template] = {}  # a cache for `_most_similar`
        self._run_by_request: dict[tuple[str, str], Run] = {}  # by a setting's name and requested value
        for template in templates:
            for key in varied:
                self._run_by_request[key, str(template.request.get(key))] = template.run

    def build(self, entry: RosterEntry) -> _StandIn:
        """Return the stand-in for an entry, or raise `msgspec.ValidationError` if its settings are no valid recipe."""
        template = self._most_similar(entry.settings)
        settings = msgspec.structs.asdict(template.run.recipe)
        peers = template.run.summary.get("peers")
        topology = template.run.summary.get("topology", "")
        for key in self._varied:
            if key not in entry.settings or str(entry.settings[key]) == str(template.request.get(key)):
                continue
            same_request = self._run_by_request.get((key, str(entry.settings[key])))
            if same_request is not None:
                settings[key] = getattr(same_request.recipe, key)
            elif key not in entry.labels:  # the label of an object in memory is no value of a setting
                settings[key] = entry.settings[key]
            if key == "peers":
                peers = None
            elif key == "topology":
                topology = same_request.summary.get("topology", "") if same_request else ""
        recipe = msgspec.convert(settings, Recipe, strict=False)
        summary = {
            "error": entry.error,
            "peers": recipe.peers if peers is None else peers,
            "topology": topology,
            "identity": dict(entry.identity),
            "labels": dict(entry.labels),
        }
        return _StandIn(entry.folder, recipe, summary)

    def _method_of(self, request: Mapping[str, Any]) -> tuple[str, ...]:
        """Return the requested values of the settings that vary, without the seeds."""
        return tuple(str(request.get(key)) for key in self._compared)

    def _most_similar(self, request: Mapping[str, Any]) -> _Template:
        method = self._method_of(request)
        if method not in self._closest:
            closest = max(self._by_method, key=lambda other: sum(map(operator.eq, method, other, strict=True)))
            self._closest[method] = self._by_method[closest]
        return self._closest[method]
