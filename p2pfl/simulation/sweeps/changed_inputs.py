"""Reads the user's data once per sweep, and sets aside the runs whose data, model or opened files have changed."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import cache, partial
from itertools import count
from pathlib import Path

import msgspec

from p2pfl.data.sources.data_functions import data_function_arguments
from p2pfl.errors import P2pflError, UsageError
from p2pfl.learning.models.named import Builder
from p2pfl.printable import format_names, pluralize
from p2pfl.recipe.from_settings import convert_types
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.user_code.loading import files_read_on_import, import_user_function, register_function
from p2pfl.runtime.opened_files import FileState, OpenedFiles, read_state
from p2pfl.simulation.identity.data import DataReading, DataSource, read_data
from p2pfl.simulation.identity.digests import WEIGHTS
from p2pfl.simulation.identity.files import MAX_READ_BYTES
from p2pfl.simulation.identity.model import ModelCall, hash_model, is_repeatable
from p2pfl.simulation.identity.observed import ObservedInputs, read_inputs
from p2pfl.simulation.identity.run import DATA_ARGUMENTS
from p2pfl.simulation.setup.clients import partition_arguments
from p2pfl.simulation.sweeps.jobs import SweepJob, lowered_lr, model_function
from p2pfl.simulation.sweeps.plan import Cell
from p2pfl.specs import create_from_spec, is_function_reference, plugins
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.run_folder.sweep_record import (
    SweepRecord,
    mark_outdated,
    read_record,
    recorded_folders,
    write_record,
)


def check_observed_inputs(jobs: Sequence[SweepJob], out: Path, note: Callable[[str], None]) -> list[SweepJob]:
    """Return the jobs with their current data, and mark the runs in `out` that have used other data or files."""
    current = _CurrentInputs()
    observed = [msgspec.structs.replace(job, observed=current.observe(job)) for job in jobs]
    requested = {Path(job.folder): job for job in observed}
    changes = []
    for folder in sorted({*requested, *recorded_folders(out)}):
        record = read_record(folder) or SweepRecord("", {})
        job = requested.get(folder)
        if job is None and record.is_outdated:
            continue
        if job is not None and job.observed is None:
            continue
        earlier = read_inputs(folder) or ObservedInputs()
        if change := current.find_change(earlier):
            changes.append(change)
            if job is None:
                mark_outdated(folder, record)
            else:
                set_aside(folder, record)
    if changes:
        note(
            f"{format_names(sorted(set(changes)), conjunction='and')} changed since "
            f"{pluralize(len(changes), 'earlier run')}, which the results and the analysis now leave out. The folders "
            "are kept."
        )
    if current.has_unchecked_inputs:
        note(
            "keeping earlier runs whose inputs could not be checked, because the data failed to load, either "
            "now or when they started. To repeat a run, delete its folder."
        )
    if current.has_unchecked_samples:
        note(
            "the data is too large or too random to compare all samples with those of earlier runs. The files "
            "that your code was seen to open are unchanged. To repeat a run, delete its folder."
        )
    if current.has_random_model:
        note(
            "the model differs each time it is built, so it cannot be compared with that of earlier runs. The "
            "files that your code was seen to open are unchanged. To repeat a run, delete its folder."
        )
    return observed


class _CurrentInputs:
    """The present data and files of a sweep, each of which is read only once."""

    def __init__(self) -> None:
        self.has_unchecked_samples = False
        self.has_unchecked_inputs = False
        self.has_random_model = False
        self._has_failed_load = False
        self._model_functions: dict[str, Builder] = {}
        self._has_other_model = cache(self._compare_model)
        self._sources: dict[str, DataSource] = {}
        self._readings: dict[str, DataReading] = {}
        self._second_digests: dict[str, str] = {}
        self._imports = OpenedFiles(MAX_READ_BYTES)
        self._matches = cache(FileState.matches)

    def observe(self, job: SweepJob) -> ObservedInputs | None:
        """Return the inputs that are known before a job runs, or None if it has no user code or is never reused."""
        if job.unidentified or not (job.objects or job.functions):
            return None
        digests = {}
        files: dict[Path, FileState] = {}
        try:
            for source in _data_sources(job):
                if source.name not in self._readings:
                    self._sources[source.name] = source
                    self._readings[source.name] = self._read(source)
                digests[source.name] = self._readings[source.name].digest
                files.update(self._readings[source.name].files)
            if builder := model_function(job):
                self._model_functions[job.model_key] = builder
        except P2pflError:  # the run reports a function that cannot be imported
            self._has_failed_load = True
        data_files = set(map(str, files))
        for function in job.functions:
            for path in files_read_on_import(function):
                self._imports.add(path)
                files[path] = self._imports.states[path]
                data_files.discard(str(path))
        return ObservedInputs(digests, directory=str(Path.cwd()), data_files=frozenset(data_files)).with_files(files)

    def find_change(self, earlier: ObservedInputs) -> str:
        """Return the name of an input that has changed since a run, or ""."""
        readings = {source: self._readings[source] for source in earlier.data if source in self._readings}
        if any(earlier.data[source] and not reading.digest for source, reading in readings.items()):
            self.has_unchecked_inputs = True
            return ""
        if file := self._find_changed_file(earlier):
            return file
        for source, reading in readings.items():
            differs = reading.digest != earlier.data[source]
            if not earlier.data[source]:
                self.has_unchecked_inputs = True
            elif differs and self._is_repeatable(source):
                return "the data"
            elif differs or not reading.is_complete:
                self.has_unchecked_samples = True
        if earlier.model_call is not None and self._has_other_model(earlier.model_call, earlier.model):
            return "the model"
        return ""

    def _compare_model(self, call: ModelCall, digest: str) -> bool:
        """Return whether a call now builds a model with another digest, other than by chance."""
        function = self._model_functions.get(call.function)
        if function is None or hash_model(function, call) == digest:
            return False
        if is_repeatable(function, call):
            return True
        self.has_random_model = True
        return False

    def _find_changed_file(self, earlier: ObservedInputs) -> str:
        """Return the path of a file that an earlier run read and that has changed since, or ""."""
        has_same_samples = bool(earlier.data) and all(self._has_digest(*item) for item in earlier.data.items())
        for name, state in earlier.files.items():
            if self._matches(state, path := earlier.locate(name)):
                continue
            current = read_state(path, 0)
            is_missing = current == FileState()
            is_added_or_removed = is_missing or state == FileState() or current.is_listing
            if is_added_or_removed and has_same_samples and name in earlier.data_files:
                continue  # such as a deleted cache, or an unrelated file in the data's folder
            if is_missing and self._has_failed_load:  # its drive may be unmounted
                self.has_unchecked_inputs = True
                continue
            return str(path)
        return ""

    def _has_digest(self, source: str, digest: str) -> bool:
        reading = self._readings.get(source)
        return bool(digest) and reading is not None and reading.is_complete and reading.digest == digest

    def _read(self, source: DataSource) -> DataReading:
        reading = read_data(source)
        if not reading.digest:
            self._has_failed_load = True
        return reading

    def _is_repeatable(self, source: str) -> bool:
        if source not in self._second_digests:
            self._second_digests[source] = self._read(self._sources[source]).digest
        return self._second_digests[source] == self._readings[source].digest


def _data_sources(job: SweepJob) -> Iterator[DataSource]:
    """Yield each function and object that provides samples to a job."""
    recipe = convert_types(job.settings, Recipe)
    for key in DATA_ARGUMENTS:
        if key in job.objects and not callable(job.objects[key]):
            yield DataSource(f"{key} {job.identity[key]}", partial(job.objects.get, key), job.objects[key])
    if is_function_reference(recipe.data) and "train" not in job.objects:
        function = import_user_function(recipe.data)
        inputs = data_function_arguments(recipe.data, function, recipe.seed_for("data"))
        yield DataSource(f"data {recipe.data} {inputs or ''}".strip(), partial(function, **inputs), function)
    clients = job.objects.get("clients", recipe.clients)
    if "clients" in job.identity and (callable(clients) or plugins.split_function_spec(recipe.clients)):
        spec = str(register_function("clients", clients))
        parameters = plugins.function_parameters(spec)
        if not parameters.keys() & {"labels", "test_labels", "train"}:  # otherwise, it divides other data
            arguments = dict(sorted(partition_arguments(recipe, spec, {}).items()))
            source = f"clients {recipe.clients} {job.identity['clients']} {arguments}"
            reference, _ = plugins.split_function_spec(spec) or (spec, "")
            function = plugins.get_function("clients", reference)
            load = partial(create_from_spec, "clients", spec, {}, seeding=nullcontext(), **arguments)
            yield DataSource(source, load, function, has_clients=True)


def set_aside(folder: Path, record: SweepRecord) -> None:
    """Rename the folder of an outdated run, so that the run can be repeated."""
    names = (folder.with_name(f"{folder.name}-outdated-{number}") for number in count(1))
    target = next(name for name in names if not name.exists())
    with lock_run_folder(folder):  # raises if the run is active; Windows cannot rename a locked folder
        write_record(folder, msgspec.structs.replace(record, key=target.name, is_outdated=True, is_adopted=False))
    try:
        folder.rename(target)
    except OSError as error:
        raise UsageError(f"cannot rename the outdated run {folder}: {error.strerror}. Delete the folder.") from error


def mark_outdated_runs(cells: Sequence[Cell], out: Path, note: Callable[[str], None]) -> None:
    """Mark the recorded runs that used another version of one of the cells' inputs, and say which input has changed."""
    current = {Path(cell.job.folder) for cell in cells}
    by_settings = {_settings_key(cell.settings): cell.job for cell in cells}
    digests = {
        (key, cell.settings.get(key)): digest
        for cell in cells
        for key, digest in cell.job.identity.items()
        if key != WEIGHTS  # a module is usually created anew for each call
    }

    changed_inputs: set[str] = set()
    num_outdated = 0
    for folder in set(recorded_folders(out)) - current:
        record = read_record(folder)
        if not record or not record.settings or record.is_outdated:
            continue
        # A run is outdated if a cell in another folder has the same settings, or if one of its inputs has a new digest.
        job = by_settings.get(_settings_key(record.settings))
        cell_identity = None if job is None or _differs_only_in_lr(job, folder, record) else job.identity
        now = {key: digests.get((key, record.settings.get(key)), old) for key, old in record.identity.items()}
        if cell_identity is not None or now != record.identity:
            new_identity = cell_identity or now
            changed_inputs.update(key for key, new in new_identity.items() if new != record.identity.get(key))
            num_outdated += 1
            mark_outdated(folder, record)

    if num_outdated:
        inputs = format_names(sorted(changed_inputs), conjunction="and") or "an input"
        note(
            f"{inputs} changed since {pluralize(num_outdated, 'earlier run')}, which the results and the "
            "analysis now leave out. The folders are kept."
        )


def _differs_only_in_lr(job: SweepJob, folder: Path, record: SweepRecord) -> bool:
    """Return whether one of two runs with the same request has lowered the default rate, which the other states."""
    is_lowered = any(lowered_lr(each, record.settings) is not None for each in (folder, Path(job.folder)))
    return is_lowered and job.identity == record.identity


def _settings_key(settings: object) -> bytes:
    return msgspec.json.encode(settings, order="sorted")
