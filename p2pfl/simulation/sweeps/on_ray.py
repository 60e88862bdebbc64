"""Runs the jobs of a sweep on a Ray cluster, as one task per run, and brings their folders back.

The nodes get the files that the runs are known to need. A run that has missed another file of this machine is repeated
with that file. A run that has read a different version from its node's own disk is rejected.
"""

import secrets
import shutil
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from torch import nn

from p2pfl.errors import FolderInUse, UsageError
from p2pfl.printable import without_period
from p2pfl.recipe.from_settings import convert_types
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.user_code.loading import added_search_paths
from p2pfl.runtime.opened_files import FileState, read_state
from p2pfl.simulation.identity.needed import NeededInputs
from p2pfl.simulation.identity.run import DATA_ARGUMENTS
from p2pfl.simulation.ray.cluster import connect_to_cluster, starts_local_cluster, user_module_paths
from p2pfl.simulation.ray.ship_code import PortableModule, ValueWithCode
from p2pfl.simulation.ray.ship_files import FileSender, read_folder, write_folder
from p2pfl.simulation.sweeps.gpu_slots import VISIBLE_GPU_VARIABLES, local_devices, requested_devices
from p2pfl.simulation.sweeps.jobs import Row, SweepJob, failed_row
from p2pfl.simulation.sweeps.on_node import NodeResult, NodeTask, SweepOrigin, folder_remover, run_on_node
from p2pfl.specs import is_function_reference, plugins
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.trackers.resolve import tensorboard_folder

MAX_ATTEMPTS = 4  # of a run whose worker or node is lost; the run itself may be the cause
_POLL_INTERVAL_S = 0.2  # polling interval for stop requests
_CLEANUP_TIMEOUT_S = 20.0


def run_on_ray(
    jobs: Sequence[SweepJob],
    out: Path,
    workers: int,
    address: str | None,
    stopped: Callable[[], bool],
    say: Callable[[str], None] | None,
) -> Generator[Row]:
    """Run sweep jobs on a Ray cluster, and yield each row once the run's folder is in `out`.

    Once `stopped` returns True, no new job starts and running jobs stop after their current round. Closing the
    generator cancels them.

    Args:
        workers: The number of concurrent jobs, or 0 for one per core of the cluster, or per GPU for jobs that use one.
        address: The address of the cluster, or None to start a local cluster.

    Raises:
        UsageError: Ray is not installed, an object cannot be serialized, or `out` is not writable.
        NetworkError: There is no cluster at the address, or the connection was lost.
    """
    sends_files = not starts_local_cluster(address)
    needed = _list_inputs(jobs) if sends_files else NeededInputs()
    origin = _describe_origin(out, sends_files, needed)
    with connect_to_cluster(address, workers) as ray:
        scheduler = _Scheduler(ray, origin, jobs, say)
        try:
            origin.marker.touch()
            scheduler.files.send(needed.paths | needed.sources)
            yield from scheduler.run(workers, stopped)
        finally:
            origin.marker.unlink(missing_ok=True)
            scheduler.close()


def _describe_origin(out: Path, sends_files: bool, needed: NeededInputs) -> SweepOrigin:
    private_paths = added_search_paths()
    return SweepOrigin(
        name=f"p2pfl-sweep-{secrets.token_hex(8)}",
        out=out.absolute(),
        directory=Path.cwd(),
        home=Path.home(),
        sends_files=sends_files,
        module_paths=tuple(path for path in user_module_paths() if path not in private_paths),
        private_paths=private_paths,
        variables=tuple(item for item in needed.variables.items() if item[0] not in VISIBLE_GPU_VARIABLES),
    )


def _list_inputs(jobs: Sequence[SweepJob]) -> NeededInputs:
    """Return the files and the source code that the jobs need, as far as they are known before the jobs run."""
    needed = NeededInputs()
    functions = {job.track for job in jobs if job.track and is_function_reference(job.track)}
    for job in jobs:
        needed.add_run(convert_types(job.settings, Recipe), job.objects)
        functions.update(job.functions)

    # A function is named as FILE.py:NAME or MODULE:NAME.
    locations = [function.rpartition(":")[0] for function in functions]
    needed.sources.update(Path(name).expanduser().absolute() for name in locations if name.endswith(".py"))
    if functions or any(job.objects for job in jobs):
        needed.add_imported_modules()

    # Of the files that were seen to be read, add those below the working directory or the folder of a source file.
    # The code probably opens a file elsewhere by its absolute path, and so would not read a copy.
    folders = {Path.cwd(), *(source.parent for source in needed.sources)}
    observed = {Path(name) for job in jobs if job.observed for name in job.observed.files}
    needed.paths.update(path for path in observed if not folders.isdisjoint(path.parents) and not path.is_dir())
    return needed


class _Attempt(NamedTuple):
    job: SweepJob
    delivery_count: int  # of the deliveries that the task has got


class _Scheduler:
    """A queue of jobs that keeps a cluster busy, and repeats the jobs that were lost or have missed a file."""

    def __init__(
        self, ray: Any, origin: SweepOrigin, jobs: Sequence[SweepJob], say: Callable[[str], None] | None
    ) -> None:
        self.files = FileSender(ray)
        self._ray = ray
        self._origin = origin
        self._say = say
        self._waiting = deque(jobs)
        self._running: dict[Any, _Attempt] = {}
        self._losses: Counter[str] = Counter()  # by the run's folder
        self._pickled: dict[object, Any] = {}  # references to serialized objects
        self._missed_folders: set[Path] = set()
        self._matches = cache(FileState.matches)
        self._stop_flag: Any = None
        # Ray also counts a GPU that `auto` avoids, or that PyTorch cannot use. Only a local cluster's are known here.
        self._devices = requested_devices(jobs) if origin.sends_files else local_devices(jobs)
        self._names_gpus = any(map(_selects_later_gpu, self._devices.values()))  # Ray cannot reserve a particular GPU
        self._task = cache(self._define_task)

    def run(self, workers: int, stopped: Callable[[], bool]) -> Iterator[Row]:
        """Yield the row of each job as it ends."""
        while self._waiting or self._running:
            if stopped():
                self._stop()
            limit = workers or self._count_useful_tasks()
            while len(self._running) < limit and (job := self._take_job(workers)) is not None:
                self._submit(job, workers)
            finished, _ = self._ray.wait(list(self._running), num_returns=1, timeout=_POLL_INTERVAL_S)
            for reference in finished:
                if row := self._collect(reference):
                    yield row

    def close(self) -> None:
        """Cancel the running jobs, and remove the copies of the user's files from the nodes."""
        ray = self._ray
        for reference in self._running:
            ray.cancel(reference)  # with force=True, Ray 2.60 exits this process if the task has just finished
        if self._origin.sends_files:
            remove = ray.remote(num_cpus=0, max_retries=0)(folder_remover(self._origin.name))
            on_node = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy
            removals = [
                remove.options(scheduling_strategy=on_node(node["NodeID"], soft=False)).remote()
                for node in self._compute_nodes()
            ]
            ray.wait(removals, num_returns=len(removals) or 1, timeout=_CLEANUP_TIMEOUT_S)

    def _compute_nodes(self) -> list[dict[str, Any]]:
        return [node for node in self._ray.nodes() if node["Alive"] and node["Resources"].get("CPU")]

    def _count_useful_tasks(self) -> int:
        """Return a few more than the cluster's cores, because an autoscaler adds nodes only for tasks that wait."""
        cores = int(sum(node["Resources"]["CPU"] for node in self._compute_nodes()))
        return cores + cores // 4 + 1

    def _take_job(self, workers: int) -> SweepJob | None:
        """Remove and return the first waiting job that does not have to wait for a named GPU, if there is one."""
        busy_gpus = set()
        if self._names_gpus and not workers:
            busy_gpus = {self._devices[attempt.job.folder] for attempt in self._running.values()} - {"cpu"}
        for position, job in enumerate(self._waiting):
            if self._devices[job.folder] not in busy_gpus:
                del self._waiting[position]
                return job
        return None

    def _gpu_share(self, job: SweepJob, workers: int) -> float:
        """Return the part of a GPU to reserve for a job: all of it, unless the user runs more jobs at once."""
        if self._names_gpus or self._devices[job.folder] == "cpu":
            return 0
        gpus = sum(node["Resources"].get("GPU", 0) for node in self._compute_nodes())
        if not gpus:  # the job would wait forever
            return 0
        runs_per_gpu = max(1, ceil(workers / gpus))
        return 1 / runs_per_gpu

    def _define_task(self, gpu_share: float) -> Any:
        # Ray never gives a worker process a task with another environment, so no other sweep's modules are loaded.
        variables = {"P2PFL_SWEEP": self._origin.name}
        options: dict[str, Any] = {}
        if gpu_share:
            # CUDA reads only once which GPUs a process may use, so the task needs a worker that has run no other.
            variables["P2PFL_SWEEP"] += "-gpu"
            options = {"num_gpus": gpu_share, "max_calls": 1}
        return self._ray.remote(num_cpus=1, max_retries=0, runtime_env={"env_vars": variables}, **options)(run_on_node)

    def _stop(self) -> None:
        """Ask the running jobs to stop. They look for an actor with the sweep's name, which has no other purpose."""
        self._waiting.clear()
        if self._stop_flag is None:
            flag_class = self._ray.remote(num_cpus=0)(type("StopFlag", (), {}))
            self._stop_flag = flag_class.options(name=self._origin.name).remote()

    def _submit(self, job: SweepJob, workers: int) -> None:
        """Start a job as a Ray task. Its objects are sent separately, so that jobs can share one copy of the data."""
        earlier_files = read_folder(Path(job.folder)) if self._origin.sends_files else {}
        deliveries = list(self.files.deliveries)
        task = NodeTask(self._origin, msgspec.structs.replace(job, objects={}), deliveries, earlier_files)
        data = {name: value for name, value in job.objects.items() if name in DATA_ARGUMENTS}
        others = {name: value for name, value in job.objects.items() if name not in DATA_ARGUMENTS}
        functions = {key: value for key, value in job.settings.items() if _names_object(value)}
        remote_task = self._task(self._gpu_share(job, workers))
        reference = remote_task.remote(task, self._put_once(data, {}), self._put_once(others, functions))
        self._running[reference] = _Attempt(job, len(deliveries))

    def _put_once(self, objects: Mapping[str, Any], functions: Mapping[str, object]) -> Any:
        """Return a reference to the serialized objects, and to the functions that the settings `functions` name."""
        key = (*((name, id(value)) for name, value in objects.items()), *functions.items())
        if key not in self._pickled:
            portable = dict(objects)
            if isinstance(portable.get("model"), nn.Module):
                portable["model"] = PortableModule(portable["model"])
            try:
                data = self._ray.cloudpickle.dumps(ValueWithCode(portable, functions))
            except Exception as error:  # serializing runs the user's code
                raise UsageError(
                    f"cannot send {' or '.join([*objects, *functions])} to the Ray cluster: {without_period(error)}. "
                    "Name a function in a file instead, such as mine.py:build."
                ) from error
            self._pickled[key] = self._ray.put(data)
        return self._pickled[key]

    def _collect(self, reference: Any) -> Row | None:
        """Return the row of a task that has ended, or None if its job has not run or will be repeated."""
        job, delivery_count = self._running.pop(reference)
        try:
            result: NodeResult | None = self._ray.get(reference)
        except self._ray.exceptions.RayError as error:
            return self._handle_loss(job, getattr(error, "cause", None) or error)
        if result is None:
            return None
        if self._send_missed(job, result.missed) > delivery_count:
            _discard(job, result)
            self._waiting.appendleft(job)
            return None
        if path := self._find_other_version(result.own_files):
            _discard(job, result)
            return failed_row(
                job,
                f"your code reads {path} by its absolute path, and a Ray node has another version of it or none. "
                "Use a relative path or Path(__file__), so that the file is sent, or put it on a shared disk.",
            )
        return _store(job, result, self._origin)

    def _handle_loss(self, job: SweepJob, error: BaseException) -> Row | None:
        self._losses[job.folder] += 1
        reason = without_period(f"{type(error).__name__}: {error}".splitlines()[0])
        if self._losses[job.folder] >= MAX_ATTEMPTS:
            return failed_row(job, f"the run lost its Ray worker {MAX_ATTEMPTS} times, last with {reason}")
        if self._say is not None and self._stop_flag is None:
            self._say(f"repeating run {Path(job.folder).name}, which lost its Ray worker ({type(error).__name__})")
        self._waiting.appendleft(job)
        return None

    def _send_missed(self, job: SweepJob, missed: Iterable[Path]) -> int:
        """Send those missed paths that exist on this machine, and return how many deliveries contain them all."""
        existing = [path for path in missed if _exists(path)]
        earlier_count = len(self.files.deliveries)
        count = self.files.send(existing)
        if count > earlier_count:  # code that fails at the first of many files must not need an attempt for each
            files = [path for path in existing if path.is_file()]
            similar = [path.with_name(f"*{path.suffix}") for path in files if path.parent in self._missed_folders]
            self._missed_folders.update(path.parent for path in files)
            observed = map(Path, job.observed.files if job.observed else ())
            self.files.send([*similar, *(path for path in observed if not path.is_dir())])
        return count

    def _find_other_version(self, files: Mapping[Path, FileState]) -> Path | None:
        """Return a file that differs between a node and this machine. A file that only the node has does not count."""
        for path, state in files.items():
            if _exists(path) and not self._matches(state, path):
                return path
        return None


def _selects_later_gpu(device: str) -> bool:
    """Return whether a device is one such as cuda:1, which a task that has reserved a single GPU does not see."""
    return device.partition(":")[2] not in ("", "0")


def _names_object(value: object) -> bool:
    """Return whether a setting names a function that was passed as an object, and so cannot be read from a file."""
    parsed = plugins.split_function_spec(value) if isinstance(value, str) else None
    return parsed is not None and plugins.was_passed_as_object(parsed[0])


def _exists(path: Path) -> bool:
    return read_state(path, 0) != FileState()


def _discard(job: SweepJob, result: NodeResult) -> None:
    """Remove what a rejected run has written to the sweep's folder."""
    if result.files is None and not result.row.get("is_busy"):
        with suppress(FolderInUse), lock_run_folder(Path(job.folder)):
            shutil.rmtree(job.folder, ignore_errors=True)


def _store(job: SweepJob, result: NodeResult, origin: SweepOrigin) -> Row:
    """Write the files that a run has sent back, and return its row."""
    folder = Path(job.folder)
    incoming = origin.out / f".{origin.name}-incoming"  # so that a kill leaves no incomplete run
    try:
        if result.files:
            write_folder(incoming / folder.name, result.files)
            with lock_run_folder(folder):
                shutil.rmtree(folder)
                (incoming / folder.name).rename(folder)
        if logs := tensorboard_folder(job.track or ""):
            write_folder(logs, result.logs)
    except FolderInUse as in_use:
        return {**failed_row(job, str(in_use)), "is_busy": True}
    except OSError as error:
        raise UsageError(f"cannot save the run {folder}: {error.strerror}. Choose another output folder.") from error
    finally:
        shutil.rmtree(incoming, ignore_errors=True)
    return result.row
