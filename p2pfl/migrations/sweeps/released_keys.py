"""Finds the runs of the release whose keys included every file that a string in the code might be a part of."""

import glob
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.runtime.opened_files import FileState, OpenedFiles
from p2pfl.simulation.identity.files import MAX_READ_BYTES, FileHasher, existing_paths, is_output_folder, walk_files
from p2pfl.simulation.identity.observed import ObservedInputs, read_inputs, write_inputs
from p2pfl.simulation.sweeps.jobs import SweepJob
from p2pfl.simulation.sweeps.plan import Cell, Plan
from p2pfl.storage.run_layout import BASELINES_DIR
from p2pfl.storage.run_lock import is_run_folder_locked
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.sweep_record import SweepRecord, read_record, write_record

_MAX_DEPTH = 3  # levels of folders in which an ending such as ".npy" is looked for
_PLACEHOLDER = re.compile(r"\{[^}]*\}|%[\d.]*[sd]")  # as in "site{}.csv" or "site%d.csv"
_FILE_NAME_END = re.compile(r"[\w*/. -]*\.[A-Za-z]\w{1,11}")


def update_released_keys(plan: Plan, cells: Sequence[Cell], out: Path) -> list[Cell]:
    """Give that release's unchanged runs their current keys, and return the cells with each job in its run's folder."""
    folders = [folder for root in (out, out / BASELINES_DIR) for folder in root.glob("*-*/")]
    unobserved = [folder for folder in folders if _is_unobserved(folder) and not is_run_folder_locked(folder)]
    if unobserved and any(job.objects or job.functions for job in _jobs(cells)):
        # Plan the sweep again with that release's hashing, and pair each job with its current form if the keys differ.
        named_files = OpenedFiles(MAX_READ_BYTES)
        released_cells = list(plan.cells(out, partial(_ReleasedHasher, named_files)))
        pairs = [(old, new) for old, new in zip(_jobs(released_cells), _jobs(cells), strict=True) if old.key != new.key]
        if named_files.states:
            new_digests = {digest for old, new in pairs for _, digest in new.identity.items() - old.identity.items()}
            _record_named_files(unobserved, named_files.states, new_digests)
        _update_records(unobserved, pairs)

    by_key = {record.key: str(folder) for folder in folders if (record := read_record(folder))}

    def locate(job: SweepJob) -> SweepJob:
        if Path(job.folder).exists():
            return job
        return msgspec.structs.replace(job, folder=by_key.get(job.key, job.folder))

    located: list[Cell] = []
    for cell in cells:
        job = locate(cell.job)
        baselines = {name: locate(baseline) for name, baseline in cell.baselines.items()}
        located.append(replace(cell, job=job, baselines=baselines))
    return located


def _is_unobserved(folder: Path) -> bool:
    inputs = read_inputs(folder)
    return inputs is None or inputs.is_released


def _record_named_files(folders: Sequence[Path], files: Mapping[Path, FileState], new_digests: set[str]) -> None:
    """Store the files that were a part of the runs' keys as their inputs, so that these files still count."""
    for folder in folders:
        record = read_record(folder)
        has_no_code = record is not None and not record.identity
        if has_no_code or not RunFolder(folder).has_events:
            continue
        inputs = read_inputs(folder)
        if inputs is None:
            inputs = ObservedInputs(directory=str(Path.cwd()), is_released=True)
            # That release computed the current digest only if the named files were missing.
            if record is not None and new_digests.intersection(record.identity.values()):
                inputs = inputs.with_files(dict.fromkeys(files, FileState()))
        write_inputs(folder, inputs.with_files(files))


def _jobs(cells: Sequence[Cell]) -> list[SweepJob]:
    return [job for cell in cells for job in (cell.job, *cell.baselines.values())]


def _update_records(folders: Sequence[Path], pairs: Sequence[tuple[SweepJob, SweepJob]]) -> None:
    """Replace the keys and digests of the first job of each pair with those of the second."""
    keys = {old.key: new.key for old, new in pairs}
    digests = {old.identity.get(name): digest for old, new in pairs for name, digest in new.identity.items()}
    killed = {Path(old.folder): SweepRecord(old.key, {}, old.identity) for old, _ in pairs}  # these have no record

    def update(identity: dict[str, Any]) -> dict[str, str]:
        return {name: digests.get(digest, digest) for name, digest in identity.items()}

    for folder in folders:
        if (record := read_record(folder) or killed.get(folder)) is None:
            continue
        key = keys.get(record.key, record.key)
        updated = msgspec.structs.replace(record, key=key, identity=update(record.identity))
        if updated != record:
            if summary := RunFolder(folder).summary_or_empty():
                with suppress(OSError):  # writing the results table reports an unwritable folder
                    RunFolder(folder).write_summary({**summary, "identity": update(summary.get("identity", {}))})
            write_record(folder, updated)


class _ReleasedHasher(FileHasher):
    """The file hasher of that release, which adds the files that it finds through strings to `named_files`."""

    def __init__(self, named_files: OpenedFiles) -> None:
        super().__init__()
        self._named_files = named_files

    def hash_named_by_value(self, text: str) -> str:
        if self.follows_values:  # these files are also a part of the current key
            return self.hash_named(text)
        return self._hash_matches(text, partial(self._find_and_record, existing_paths))

    def hash_named_by_constant(self, text: str) -> str:
        return self._hash_matches(text, partial(self._find_and_record, _guess_paths))

    def _find_and_record(self, find: Callable[[Path, str], list[Path]], folder: Path, text: str) -> list[Path]:
        paths = find(folder, text)
        for path in paths:
            if path.is_file():
                self._named_files.add(path)
            for file in walk_files(path):
                self._named_files.add(file)
                self._named_files.add(Path(glob.escape(str(file.parent)), "*"))
        return paths


def _guess_paths(folder: Path, text: str) -> list[Path]:
    if paths := existing_paths(folder, text):
        return paths
    matches = (match for pattern in _patterns(text) for match in _glob(folder, pattern))
    return sorted(path for path in matches if not any(map(is_output_folder, (path, *path.parents[:_MAX_DEPTH]))))


def _patterns(text: str) -> list[str]:
    """Return patterns for the files whose names code may compute from a string, as its start or as its end."""
    pattern = _PLACEHOLDER.sub("*", text)
    if not _FILE_NAME_END.fullmatch(pattern):
        return [f"{pattern}*"] if re.search(r"\w/\w", pattern) else []
    is_end = text.startswith((".", "_", "-", "*", "/")) and not text.startswith(("./", "../"))
    ends = [f"{'*/' * depth}*{pattern.lstrip('*')}" for depth in range(_MAX_DEPTH)]
    return [pattern, *ends] if is_end else [pattern]


def _glob(folder: Path, pattern: str) -> Iterator[Path]:
    return (folder / match for match in glob.iglob(pattern, root_dir=folder))  # noqa: PTH207  # it may be absolute
