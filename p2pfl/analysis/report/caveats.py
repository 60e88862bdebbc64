"""Collects what the analysis of a single run warns about, so that every ranking of such runs shows it too.

A warning about a run is either a part of its diagnosis or an entry of `find_caveats`. `run_warnings` covers both.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from p2pfl.analysis.diagnosis import diagnose
from p2pfl.analysis.diagnosis.result import describe_early_end
from p2pfl.analysis.loading.fallbacks import describe_fallbacks, find_fallbacks
from p2pfl.analysis.loading.interface import Measured, is_simulated
from p2pfl.analysis.loading.run import load_run
from p2pfl.errors import P2pflError
from p2pfl.printable import format_names, pluralize, printable
from p2pfl.protocol.rounds.tally import describe_shortfall
from p2pfl.telemetry.run_folder.training_devices import describe_mixed_devices

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.analysis.study import Study

_QUIET_STATES = ("converged", "too short to tell")
_REPORTED_OTHERWISE = ("rounds", "overfitting", "participation")  # limits that a state or a shortfall already names
_MAX_NAMES = 4


@dataclass(frozen=True)
class Caveat:
    """A warning about a run that its diagnosis does not contain.

    Attributes:
        phrase: Its text beside a ranking.
        sentence: Its text in the analysis of the run alone.
    """

    phrase: str
    sentence: str


def find_caveats(run: Measured) -> list[Caveat]:
    """Return what the analysis of a run reports after its diagnosis."""
    caveats = []
    if graphs := sorted({graph.partition(":")[0] for graph in find_fallbacks(run).values()}):
        phrase = f"Topology replaced by {format_names(graphs, conjunction='and')} during the run"
        caveats.append(Caveat(phrase, describe_fallbacks(run)))
    if phrase := _describe_absences(run):
        caveats.append(Caveat(phrase, f"{phrase}."))
    return caveats


def _describe_absences(run: Measured) -> str:
    """Return a phrase on the live peers that missed more than one round, unless a shortfall names them, or ""."""
    outcome = run.outcome
    if is_simulated(run) or not outcome.rounds:
        return ""
    rounds = {str(peer): count for peer, count in run.metrics.groupby("peer")["round"].nunique().items()}
    for member in outcome.participants:
        if member.shortfall == "absent":
            rounds.pop(member.name, None)
        elif member.rounds is not None:
            rounds[member.name] = member.rounds
    missed = [(name, count) for name, count in rounds.items() if count < outcome.rounds - 1]
    if not missed:
        return ""
    (name, count), *others = missed
    clauses = [f"{name} took part in {count}", *(f"{name} in {count}" for name, count in others)]
    return printable(f"Peer {format_names(clauses, _MAX_NAMES)} of the {outcome.rounds} rounds")


def run_warnings(run: Measured, curve: "pd.DataFrame | None" = None) -> list[str]:
    """Return a phrase for each thing that the analysis of this run alone would warn about."""
    diagnosis = diagnose(run, curve)
    warnings = []
    if diagnosis.state not in _QUIET_STATES:
        warnings.append(diagnosis.state.capitalize())
    cause = None if diagnosis.limit is None else diagnosis.limit.cause
    if cause == "rounds" and diagnosis.state in _QUIET_STATES:  # such as a plateau before a scheduled step
        warnings.append("Too few rounds")
    elif cause is not None and cause not in _REPORTED_OTHERWISE:
        warnings.append(f"Limited by {cause}")
    if describe_early_end(run.outcome, is_running=False):
        warnings.append(f"Incomplete after {pluralize(run.outcome.rounds, 'round')}")
    warnings += [caveat.phrase for caveat in find_caveats(run)]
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


def study_warnings(study: "Study") -> str:
    """Return the sentences on what the analyses of a study's runs report, on missing metrics, and on mixed devices."""
    by_run = {  # a baseline may be in several groups
        id(run): (study.row_name(group), run_warnings(run, group.curves[key]))
        for group in study.groups
        for key, run in group.runs.items()
    }
    text = describe_warnings(by_run.values())
    unscored = [study.row_name(group) for group in study.groups if not group.ended_with(study.ranking_metric)]
    if 0 < len(unscored) < len(study.groups):
        text += printable(f" No {study.quantity.name}: {format_names(unscored)}.")
    summaries = {id(run): run.summary for group in study.groups for run in group.runs.values()}
    return f"{text} {printable(describe_mixed_devices(summaries.values()))}".strip()
