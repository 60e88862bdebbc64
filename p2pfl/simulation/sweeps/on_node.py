"""Runs one job of a sweep in a worker process of a Ray cluster, whose disk may have none of the user's files.

A worker serves only one sweep, so it may keep that sweep's working directory, environment and modules.
"""

import glob
import importlib
import os
import pickle
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.runtime.input_paths import Copies, use_copies
from p2pfl.runtime.opened_files import FileState, OpenedFiles, read_state
from p2pfl.simulation.identity.files import MAX_READ_BYTES
from p2pfl.simulation.identity.needed import imported_user_files
from p2pfl.simulation.ray.ship_code import PortableModule
from p2pfl.simulation.ray.ship_files import Delivery, read_folder, unpack_deliveries, write_folder
from p2pfl.simulation.sweeps.jobs import Row, SweepJob, failed_row, run_job
from p2pfl.specs.plugins import is_library_file
from p2pfl.telemetry.trackers.resolve import tensorboard_folder

_STOP_POLL_S = 1.0  # a larger value spares the cluster's head node, and delays a stop
_SYSTEM_FOLDERS = ("/dev/", "/etc/", "/run/", "/usr/lib/", "/usr/share/")


@dataclass(frozen=True)
class SweepOrigin:
    """The process that has started a sweep, as far as its runs depend on it.

    Attributes:
        name: A unique name for this call of the sweep. It also names the actor whose existence stops the runs.
        out: The absolute path of the sweep's folder.
        sends_files: Whether the runs read copies of the user's files, as opposed to the files themselves.
        module_paths: The folders from which the user's program imports its own modules.
        private_paths: The folders from which only one of the user's code files imports.
        variables: The environment variables that the user's code may read, with None for those that are not set.
    """

    name: str
    out: Path
    directory: Path
    home: Path
    sends_files: bool
    module_paths: tuple[str, ...]
    private_paths: tuple[str, ...]
    variables: tuple[tuple[str, str | None], ...]

    @property
    def marker(self) -> Path:
        """A file that exists during the sweep. A node that sees it shares the sweep's folder."""
        return self.out / f".{self.name}"


@dataclass(frozen=True)
class NodeTask:
    """A job without its objects.

    Attributes:
        earlier_files: The content of the run's folder, from which a stopped run resumes.
    """

    origin: SweepOrigin
    job: SweepJob
    deliveries: Sequence[Delivery]
    earlier_files: dict[str, bytes]


@dataclass(frozen=True)
class NodeResult:
    """The result of a job, and the evidence on whether it has read the user's versions of its files.

    Attributes:
        files: The content of the run's folder, or None if the node has written to the sweep's folder itself.
        logs: The content of the TensorBoard folder.
        missed: The original paths of the files that had no copy, and the glob patterns of the listed folders.
        own_files: The state of the files that the user's code has read outside the copies, by their absolute path.
    """

    row: Row
    files: dict[str, bytes] | None = None
    logs: dict[str, bytes] = field(default_factory=dict)
    missed: frozenset[Path] = frozenset()
    own_files: Mapping[Path, FileState] = field(default_factory=dict)


def run_on_node(task: NodeTask, *pickled_objects: bytes) -> NodeResult | None:
    """Run or resume a job. Return None if the sweep has stopped before the job has started.

    Args:
        pickled_objects: Dicts with the job's objects, each in a `ValueWithCode`. They may need the user's modules.
    """
    import ray

    stopped = _stop_poller(ray, task.origin.name)
    if stopped():
        return None
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # Ray's handler raises `SystemExit`, which would fail the run
    worker = _prepare_worker(task.origin)
    if worker.copies is None:
        return NodeResult(_run_with_objects(task.job, pickled_objects, stopped))
    unpack_deliveries(ray, task.deliveries, worker.copies)
    importlib.invalidate_caches()
    worker.copies.missed.clear()
    opened = OpenedFiles()
    with opened.record(), tempfile.TemporaryDirectory(dir=_node_folder(task.origin.name)) as scratch:
        result = _run_with_outputs(task, Path(scratch), lambda job: _run_with_objects(job, pickled_objects, stopped))
    return _add_evidence(result, opened, worker.copies, worker.first_modules)


def _node_folder(name: str) -> Path:
    return Path(tempfile.gettempdir(), name).resolve()


def folder_remover(name: str) -> Callable[[], None]:
    """Return a function that removes a sweep's files from a node. It runs without the slow import of p2pfl."""
    return lambda: shutil.rmtree(Path(tempfile.gettempdir(), name), ignore_errors=True)


def _stop_poller(ray: Any, name: str) -> Callable[[], bool]:
    """Return a function that tells whether the sweep has asked its runs to stop."""
    next_poll = 0.0
    is_stopped = False

    def stopped() -> bool:
        nonlocal next_poll, is_stopped
        if not is_stopped and time.monotonic() >= next_poll:
            is_stopped = name in ray.util.list_named_actors()
            next_poll = time.monotonic() + _STOP_POLL_S
        return is_stopped

    return stopped


@dataclass(frozen=True)
class _Worker:
    copies: Copies | None
    first_modules: frozenset[str]  # imported before any of the user's code


@cache
def _prepare_worker(origin: SweepOrigin) -> _Worker:
    """Give this process the working directory, the module search path and the variables of the user's process."""
    directory = origin.directory
    module_paths = origin.module_paths
    copies = None
    if origin.sends_files:
        folder = _node_folder(origin.name)
        folder.mkdir(mode=0o700, exist_ok=True)
        copies = Copies(folder / "files", origin.home)
        use_copies(copies)
        directory = copies.copy_of(directory)
        directory.mkdir(parents=True, exist_ok=True)
        module_paths = tuple(str(copies.copy_of(Path(path))) for path in module_paths)
    os.chdir(directory)
    sys.path[:] = [*module_paths, *(path for path in sys.path if path not in origin.private_paths)]
    for name, value in origin.variables:
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    return _Worker(copies, frozenset(sys.modules))


def _run_with_objects(job: SweepJob, pickled_objects: Sequence[bytes], stopped: Callable[[], bool]) -> Row:
    try:
        objects = {name: value for data in pickled_objects for name, value in pickle.loads(data).value.items()}
    except (Exception, SystemExit) as error:  # loading runs the user's code
        return failed_row(job, f"a Ray node cannot load the run's Python objects: {type(error).__name__}: {error}")
    if isinstance(objects.get("model"), PortableModule):
        objects["model"] = objects["model"].module
    return run_job(msgspec.structs.replace(job, objects=objects), stopped)


def _run_with_outputs(task: NodeTask, scratch: Path, run: Callable[[SweepJob], Row]) -> NodeResult:
    """Run a job in the sweep's folder if this node shares it, and otherwise in `scratch`. Collect what it writes."""
    origin = task.origin
    folder = origin.directory / task.job.folder
    is_shared = origin.marker.exists()
    if not is_shared:
        folder = scratch / "out" / folder.relative_to(origin.out)
        write_folder(folder, task.earlier_files)
    logs = scratch / "logs"
    track = f"tensorboard:{logs}" if tensorboard_folder(task.job.track or "") else task.job.track
    row = run(msgspec.structs.replace(task.job, folder=str(folder), track=track))
    row["folder"] = task.job.folder
    return NodeResult(row, None if is_shared else read_folder(folder), read_folder(logs))


def _add_evidence(result: NodeResult, opened: OpenedFiles, copies: Copies, first_modules: frozenset[str]) -> NodeResult:
    """Add the files that a run has missed or has read from the node's own disk, and restore the paths in messages."""
    modules = {name: file for name, file in imported_user_files().items() if name not in first_modules}
    for file in modules.values():
        opened.add(file)
    missed = set()
    own_files = {}
    for path, state in opened.states.items():
        if not path.is_relative_to(copies.root):
            if _may_be_users(path, copies):
                own_files[path] = _read_cached_state(path, state)
        elif state == FileState() or glob.has_magic(str(path)):
            missed.add(copies.original_of(path))
    if own_files or missed:
        for name, file in modules.items():  # they may have cached what they read, which the next run would not reveal
            if file.suffix == ".py":
                del sys.modules[name]
    row = dict(result.row)
    if row["error"]:
        row["error"] = row["error"].replace(str(copies.root), "")
    if "warnings" in row:
        row["warnings"] = [text.replace(str(copies.root), "") for text in row["warnings"]]
    return replace(result, row=row, missed=frozenset(missed | copies.missed), own_files=own_files)


def _may_be_users(path: Path, copies: Copies) -> bool:
    """Return false for the files of the system and of libraries, and for their caches, which differ between nodes."""
    is_cache = any(part in (".cache", ".config", "Caches") for part in path.parts)
    is_system = str(path).startswith(_SYSTEM_FOLDERS)
    return not (is_cache or is_system or is_library_file(str(path)) or path.is_relative_to(copies.root.parent))


@cache
def _read_cached_state(path: Path, state: FileState) -> FileState:
    """Return the state of a file with its digest, which is computed again only if its size or time changes."""
    return state if state.size <= 0 else read_state(path, MAX_READ_BYTES)
