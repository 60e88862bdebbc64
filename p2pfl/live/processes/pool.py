"""Runs peers in child processes, forked from a server process that imports torch once.

The parent does not need to import torch. Each child has a pipe, over which it sends events as JSON and receives
commands. One process can run several peers, which makes many small peers start faster.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import msgspec

from p2pfl.live.processes.child import enter_namespace, run_baselines, run_peers
from p2pfl.live.processes.messages import (
    BaselineJob,
    ChildMessage,
    ChildResult,
    LabelCounts,
    PeerSpec,
    PulseReply,
    decode_child_message,
)
from p2pfl.runtime.processes import (
    EXIT_GRACE_S,
    ChildProcess,
    Supervisor,
    describe_exit,
    ensure_fork_server,
    start_child,
)

__all__ = [
    "BaselineJob",
    "ChildMessage",
    "ChildResult",
    "LabelCounts",
    "PeerProcessPool",
    "PeerSpec",
    "PulseReply",
    "consensus_distance_from_files",
    "enter_namespace",
    "run_jobs",
    "start_fork_server",
]

_PRELOADED = ["p2pfl.live.processes.preload"]
_MIN_JOBS_TO_BATCH = 16  # from this many jobs on, a process runs several, since startup takes longer than a small job


def start_fork_server() -> None:
    """Start the fork server and preload the modules that peers need, so that the first peer starts faster."""
    ensure_fork_server(_PRELOADED)


@dataclass(frozen=True)
class _ChildGroup:
    child: ChildProcess
    ids: range  # ids of the peers or baselines in this process
    ended: set[int] = field(default_factory=set)  # ids that have finished


class PeerProcessPool:
    """A pool of child processes that run peers or baselines. As a context manager, it stops all children on exit."""

    def __init__(self) -> None:
        self._children: dict[int, _ChildGroup] = {}  # by the id of each peer or baseline
        self._last_id = 0
        self._supervisor = Supervisor(error_grace_s=EXIT_GRACE_S)  # peers save their models after Ctrl-C too

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._supervisor.__exit__(kind, error, trace)
        self._children.clear()

    def launch(self, spec: PeerSpec | BaselineJob) -> int:
        """Start a child process for one peer or baseline, and return the id assigned to that peer or baseline."""
        return self.launch_together([spec])[0]

    def launch_together(
        self, specs: Sequence[PeerSpec] | Sequence[BaselineJob] | Sequence[PeerSpec | BaselineJob]
    ) -> list[int]:
        """Start one child process that runs several peers concurrently or several baselines in sequence.

        Returns:
            The id assigned to each peer or baseline.
        """
        ensure_fork_server(_PRELOADED)
        function = run_peers if isinstance(specs[0], PeerSpec) else run_baselines
        task_ids = range(self._last_id + 1, self._last_id + 1 + len(specs))
        child = self._supervisor.add(start_child(function, msgspec.json.encode(specs)))
        self._children |= dict.fromkeys(task_ids, _ChildGroup(child, task_ids))
        self._last_id += len(specs)
        return list(task_ids)

    def launch_all(self, specs: Sequence[PeerSpec], processes: int = 0) -> list[int]:
        """Start peers across `processes` child processes (0 for one process per peer), and return their ids."""
        group_size = -(-len(specs) // processes) if processes else 1
        groups = (specs[start : start + group_size] for start in range(0, len(specs), group_size))
        return [task_id for group in groups for task_id in self.launch_together(group)]

    def pid(self, task_id: int) -> int | None:
        return self._children[task_id].child.process.pid

    def poll_messages(self, timeout_s: float) -> Iterator[tuple[int, ChildMessage]]:
        """Yield (id, message) pairs from the child processes, waiting up to `timeout_s` for the first message.

        If a child crashes, a `ChildResult` message with an error is yielded for each of its unfinished peers or
        baselines.
        """
        groups = {group.child: group for group in self._children.values()}
        for child, data in self._supervisor.poll(timeout_s, drain=True):
            group = groups[child]
            if data is None:
                yield from self._remove_exited(group)
                continue
            job_index, message = decode_child_message(data)
            if isinstance(message, ChildResult):
                group.ended.add(group.ids[job_index])
            yield group.ids[job_index], message

    def _remove_exited(self, group: _ChildGroup) -> Iterator[tuple[int, ChildResult]]:
        """Forget a child that has exited. If it crashed, yield an error for each of its unfinished tasks."""
        for task_id in group.ids:
            del self._children[task_id]
        code = group.child.wait()
        if code == 0:
            return
        crash_result = ChildResult(error=f"the child process ended with {describe_exit(code)}", kind="died")
        for task_id in group.ids:
            if task_id not in group.ended:
                yield task_id, crash_result

    @property
    def has_children(self) -> bool:
        """Whether any child process can still send messages."""
        return bool(self._children)

    def send_command(self, task_id: int, *words: str) -> None:
        """Send a command to a peer in a child process: "stop", "peer HOST:PORT", "pulse" or "call MODULE:FUNCTION".

        The opener of a held run also accepts "start" and "end". Other peers ignore them.
        """
        if task_id in self._children:
            group = self._children[task_id]
            group.child.send(" ".join((str(group.ids.index(task_id)), *words)).encode())

    def stop(self) -> None:
        """Ask all child processes to stop gracefully."""
        for task_id in self._children:
            self.send_command(task_id, "stop")


def run_jobs(
    processes: PeerProcessPool, jobs: Sequence[BaselineJob], max_parallel: int, on_progress: Callable[[int], None]
) -> list[ChildResult]:
    """Train baselines in up to `max_parallel` parallel processes, and return their results in the order of `jobs`.

    After each job, `on_progress` is called with the number of finished jobs.
    """
    results: dict[int, ChildResult] = {}
    waiting = _batch_jobs(jobs, max_parallel)
    running: dict[int, int] = {}
    process_by_job: dict[int, int] = {}  # maps each running job to the first job of its process
    while waiting or running:
        while waiting and len(set(process_by_job.values())) < max_parallel:
            indices = waiting.pop(0)
            task_ids = processes.launch_together([jobs[job_index] for job_index in indices])
            running |= dict(zip(task_ids, indices, strict=True))
            process_by_job |= dict.fromkeys(task_ids, task_ids[0])
        for task_id, message in processes.poll_messages(0.2):
            if isinstance(message, ChildResult) and task_id in running:
                results[running.pop(task_id)] = message
                del process_by_job[task_id]
                on_progress(len(results))
    return [results[index] for index in range(len(jobs))]


def _batch_jobs(jobs: Sequence[BaselineJob], max_parallel: int) -> list[list[int]]:
    """Divide jobs among processes, and return the list of job indices for each process."""
    if len(jobs) < _MIN_JOBS_TO_BATCH:
        return [[job_index] for job_index in range(len(jobs))]
    pooled = [[job_index] for job_index, job in enumerate(jobs) if job.pooled]  # pooled jobs take longer
    local_only = [job_index for job_index, job in enumerate(jobs) if not job.pooled]
    return [*pooled, *(batch for start in range(max_parallel) if (batch := local_only[start::max_parallel]))]


def consensus_distance_from_files(paths: Sequence[Path], share: str = "") -> float | None:
    """Return the consensus distance of saved models: their mean squared distance from the average model.

    This is Ξ² = (1/n) Σ‖x_i − x̄‖² over the parameters that `share` selects. The result is None if a file is missing.
    """
    import numpy as np
    from safetensors import safe_open
    from safetensors.numpy import load_file

    from p2pfl.averaging.shares.shared_tensors import is_shared
    from p2pfl.storage.models.model_files import parameter_names

    if not paths or not all(path.exists() for path in paths):
        return None
    models: list[Mapping[str, Any]] = [load_file(path) for path in paths]
    with safe_open(paths[0], "numpy") as file:
        names = [name for name in parameter_names(models[0], file.metadata() or {}) if is_shared(name, share)]
    total = 0.0
    for name in names:
        stack = np.stack([model[name].astype(np.float64) for model in models])
        total += float(np.square(stack - stack.mean(axis=0)).sum())
    return total / len(paths)
