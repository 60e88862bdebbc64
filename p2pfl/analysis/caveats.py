"""Lists what a reader must know beside a ranking: what the runs' own analyses report, and unequal conditions."""

from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from p2pfl.analysis.diagnosis import diagnose
from p2pfl.analysis.loading.interface import Measured, is_simulated, sample_counts
from p2pfl.analysis.loading.run import load_run
from p2pfl.analysis.settings.input_labels import sweep_labels
from p2pfl.analysis.settings.varying import comparable_settings
from p2pfl.errors import P2pflError
from p2pfl.printable import format_names, pluralize, printable
from p2pfl.protocol.rounds.tally import describe_shortfall
from p2pfl.recipe.settings import DATA, settings_in_group

if TYPE_CHECKING:
    import pandas as pd

_QUIET_STATES = ("converged", "too short to tell")
_REPORTED_OTHERWISE = ("rounds", "overfitting", "participation")  # limits that a state or a shortfall already names
_PARTITION_SETTINGS = (*settings_in_group(DATA), "peers")
_MAX_NAMES = 4


def run_warnings(run: Measured, curve: "pd.DataFrame | None" = None) -> list[str]:
    """Return a phrase for each thing that the analysis of this run alone would warn about."""
    diagnosis = diagnose(run, curve)
    warnings = []
    if diagnosis.state not in _QUIET_STATES:
        warnings.append(diagnosis.state.capitalize())
    if diagnosis.limit is not None and diagnosis.limit.cause not in _REPORTED_OTHERWISE:
        warnings.append(f"Limited by {diagnosis.limit.cause}")
    for member in run.outcome.participants:
        if member.shortfall:
            warnings.append(f"Peer {describe_shortfall(member.name, msgspec.structs.asdict(member))}")
    return warnings


def folder_warnings(folder: Path) -> list[str]:
    """Return the `run_warnings` of the run in a folder, or none while a sweep replaces its files."""
    try:
        return run_warnings(load_run(folder))
    except P2pflError:
        return []


def describe_warnings(runs: Collection[tuple[str, Sequence[str]]]) -> str:
    """Return one sentence for each warning, with the rows that it concerns, or "" if there is none.

    Args:
        runs: For each run, the name of its row and its `run_warnings`.
    """
    rows: dict[str, list[str]] = {}
    for name, warnings in runs:
        for warning in warnings:
            rows.setdefault(warning, []).append(name)
    sentences = []
    for warning, names in rows.items():
        if len(names) == len(runs):
            sentences.append(f"{warning}: all runs.")
        else:
            listed = format_names([*dict.fromkeys(names)], _MAX_NAMES, overflow_label="more rows")
            sentences.append(f"{warning} ({pluralize(len(names), 'run')}): {listed}.")
    return printable(" ".join(sentences))


def have_same_partitions(groups: Iterable[Mapping[Hashable, Measured]]) -> bool:
    """Return whether the runs with one seed divide the same data among their peers, given each group's runs by seed."""
    known: dict[tuple[Hashable, str], object] = {}
    for runs in groups:
        for seeds, run in runs.items():
            for name, value in _describe_partition(run).items():
                if known.setdefault((seeds, name), value) != value:
                    return False
    return True


def _describe_partition(run: Measured) -> dict[str, object]:
    """Return what a run has recorded about its partition. The recipe of a live peer describes only its own data."""
    facts: dict[str, object] = {}
    if is_simulated(run):
        settings = comparable_settings(run) | sweep_labels(run)
        facts |= {name: settings.get(name) for name in _PARTITION_SETTINGS}
    if run.recipe.algorithm != "pooled" and (counts := sample_counts(run)) is not None:
        facts["counts"] = sorted(counts.to_numpy().tolist())
    return facts
