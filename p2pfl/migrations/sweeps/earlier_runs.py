"""Finds the runs that earlier releases have started in a sweep's folder."""

import csv
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path, PureWindowsPath

import msgspec

from p2pfl.errors import P2pflError
from p2pfl.graphs.named import is_generator_spec
from p2pfl.migrations.sweeps.released_names import hash_path, released_hash
from p2pfl.printable import format_names, pluralize
from p2pfl.recipe.from_settings import convert_types
from p2pfl.recipe.read_options import option_entries
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.setup.data_split import client_key
from p2pfl.simulation.state.checkpoints import stored_reading_version
from p2pfl.simulation.sweeps.jobs import HASH_CHARS, SweepJob, add_identity
from p2pfl.simulation.sweeps.plan import Cell
from p2pfl.specs.matching import find_name
from p2pfl.storage.run_layout import BASELINES_DIR, SWEEP_RECORD_FILE, SWEEP_RESULTS_FILE
from p2pfl.telemetry.csv_text import read_records
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.sweep_plan import read_plan
from p2pfl.telemetry.run_folder.sweep_record import (
    SweepRecord,
    read_record,
    recorded_folders,
    write_record,
)

_RESOLVED_SETTINGS = ("topology", "model", "data")  # recipe.toml may spell these differently than the user did
_UNCHECKED_SETTINGS = ("preparation", "latency", "bandwidth")  # earlier releases ignored the files that these name


def find_earlier_runs(cells: Sequence[Cell], out: Path, note: Callable[[str], None]) -> list[Cell]:
    """Return the cells with each job in the folder where an earlier release has started it, if one has."""
    _record_released_runs(out, note)
    records = {folder: record for folder in recorded_folders(out) if (record := read_record(folder))}
    adopted = {record.key: folder for folder, record in records.items() if record.is_adopted and record.key}
    released = _released_folders(out, records)
    digest = cache(hash_path)
    unchecked: dict[str, list[str]] = {}  # the settings whose files were not checked, by run

    def locate(job: SweepJob) -> SweepJob:
        if released and job.key not in adopted and not job.objects:
            recipe = convert_types(job.settings, Recipe)
            folder = None if _misused_column(recipe) else released.get(released_hash(recipe, digest)[:HASH_CHARS])
            if folder:
                adopted[job.key] = folder
                _adopt(job, folder, records.get(folder) or SweepRecord("", {}))
        if job.key not in adopted:
            return job
        unchecked[job.key] = [key for key in _UNCHECKED_SETTINGS if key in job.identity]
        return msgspec.structs.replace(job, folder=str(adopted[job.key]))

    located = []
    for cell in cells:
        job = locate(cell.job)
        baselines = {name: locate(baseline) for name, baseline in cell.baselines.items()}
        located.append(replace(cell, job=job, baselines=baselines))
    for folder, record in records.items():
        if not (record.key or record.is_outdated or folder in adopted.values()):
            unchecked[str(folder)] = []
    if unchecked:
        note(_unchecked_note(unchecked))
    return located


def _released_folders(out: Path, records: Mapping[Path, SweepRecord]) -> dict[str, Path]:
    """Return the folders of runs without an identity that no job has adopted yet, by the hash in their names."""
    released = {}
    for root in (out, out / BASELINES_DIR):
        for folder in root.glob("*-*/"):
            run = RunFolder(folder)
            has_key = folder in records and records[folder].key
            if not has_key and run.has_events and _is_released(run):
                released[folder.name[-HASH_CHARS:]] = folder
    return released


def _unchecked_note(unchecked: Mapping[str, Sequence[str]]) -> str:
    """Return the note about kept runs, given the settings whose files were not checked for each run."""
    files = sorted({f"the {key} file" for keys in unchecked.values() for key in keys})
    gaps = format_names([*files, "modules or files that your code loads from other folders"], conjunction="or")
    return (
        f"keeping {pluralize(len(unchecked), 'run')} of an earlier release, which did not check {gaps}. "
        "With buffers = mix, its consensus distance also includes buffers. To repeat a run, delete its folder."
    )


def _is_released(run: RunFolder) -> bool:
    """Return whether a run was started by a release that did not record identities."""
    summary = run.summary_or_empty()
    return "identity" not in summary if summary else not stored_reading_version(run.path).excludes_client_column


def _adopt(job: SweepJob, folder: Path, record: SweepRecord) -> None:
    write_record(folder, msgspec.structs.replace(record, key=job.key, identity=job.identity, is_adopted=True))
    if summary := RunFolder(folder).summary_or_empty():
        with suppress(OSError):  # the record is enough to find the run again
            RunFolder(folder).write_summary(add_identity(job, summary))


def _misused_column(recipe: Recipe) -> bool:
    """Return whether earlier releases used the column of a split as an input, or ignored it for a graph's nodes."""
    is_ignored = find_name(key := client_key(recipe), option_entries(recipe.ignore)) is not None
    return bool(key) and not (is_ignored and is_generator_spec(recipe.topology))


def _record_released_runs(out: Path, note: Callable[[str], None]) -> None:
    """Write a record for each row that an earlier release has put in results.csv, so that the row is kept."""
    wrong_runs = 0
    planned = {run.folder for call in read_plan(out).calls for run in call.runs}  # these lack a record while repeated
    with suppress(OSError, csv.Error):
        for index, row in enumerate(read_records((out / SWEEP_RESULTS_FILE).read_bytes())):
            folder = out / PureWindowsPath(row.get("folder") or "").name  # splits at both kinds of slashes
            with suppress(OSError, P2pflError):
                if folder != out and folder.name not in planned and not (folder / SWEEP_RECORD_FILE).exists():
                    recipe = convert_types(RunFolder(folder).read_settings(), Recipe)
                    typed = {key: row[key] for key in _RESOLVED_SETTINGS if key in row}
                    settings, is_wrong = (
                        msgspec.structs.asdict(recipe) | typed | {"workers": 0},
                        _misused_column(recipe),
                    )
                    wrong_runs += is_wrong
                    record = SweepRecord("", settings, time=index, error=row.get("error") or None, is_outdated=is_wrong)
                    write_record(folder, record)
    if wrong_runs:
        note(
            f"leaving out {pluralize(wrong_runs, 'run')} of an earlier release, which used the column of the "
            "split as an input, or put the sites on the wrong nodes. The folders are kept."
        )
