"""Starts one attempt at a run on its machines, and collects their records until it ends."""

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from p2pfl.errors import Denied, NetworkError, P2pflError, ProtocolError
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.requests import Request
from p2pfl.printable import printable
from p2pfl.standby.messages import FetchRecord, RunSpec, StartSweepRun, StopSweepRun
from p2pfl.standby.record import MAX_RECORD_BYTES, Cause, Failure, decode_entries, describe_failure
from p2pfl.sweeps.lan_machines import ASK_TIMEOUT_S
from p2pfl.sweeps.lan_run_folder import LanRunFolder
from p2pfl.sweeps.placement import Placement
from p2pfl.types import PeerId

_POLL_INTERVAL_S = 0.1
_SILENCE_S = 15.0  # after which a machine that does not answer is given up
_CLOSED_AT_ONCE_S = 2.0  # the operating system closes a killed process's connections; a sleeping machine closes none
_STOP_TIMEOUT_S = 1.0
_CONSEQUENCES = ("ban", "lost peer", "stopped by submitter")  # these usually follow from another machine's failure


@dataclass(frozen=True)
class MachineFailure:
    """The failure of one machine. `is_silent` means that the machine has stopped answering."""

    machine: PeerId
    failure: Failure
    detail: str = ""
    is_silent: bool = False

    def describe(self, placement: Placement) -> str:
        """Return the machine's name and the cause."""
        text = self.detail or describe_failure(self.failure)
        if self.failure.other is not None and self.failure.other < len(placement.seats):
            text += f", {placement.seats[self.failure.other].name}"
        return printable(f"{placement.machine_name(self.machine)}: {text}")


@dataclass(frozen=True)
class AttemptEnd:
    """The original failure of an attempt, if any. With `is_cut_off`, no machine answers, and the run goes on."""

    failure: MachineFailure | None
    is_cut_off: bool


class LanAttempt:
    """One attempt at a run. Following it again with the same ID collects it from the start, without repeating it."""

    def __init__(
        self, node: GridNode, id: str, spec: RunSpec, seats: Mapping[PeerId, tuple[int, ...]], folder: LanRunFolder
    ) -> None:
        self._node = node
        self._id = id
        self._spec = spec
        self._seats = seats
        self._folder = folder
        self._last_answer_time = time.monotonic()
        self._has_finisher = False  # whether a machine has delivered all its results

    async def follow(self, is_stopped: Callable[[], bool]) -> AttemptEnd:
        """Collect the records until all machines have ended. A failure, or `is_stopped`, ends the run everywhere."""
        tasks = [asyncio.create_task(self._follow_machine(machine)) for machine in self._seats]
        deadline = math.inf
        try:
            while not all(task.done() for task in tasks) and time.monotonic() < deadline:
                await asyncio.wait(tasks, timeout=_POLL_INTERVAL_S)
                failures = _failures_of(tasks)
                if is_stopped():
                    await self._stop()
                    break
                if failures and not self._is_cut_off(failures):
                    deadline = min(deadline, time.monotonic() + _SILENCE_S + ASK_TIMEOUT_S)
                    await self._stop(failures)  # repeatedly, since a stop can overtake the start
            failures = _failures_of(tasks)
        finally:
            for task in tasks:
                task.cancel()
        return AttemptEnd(min(failures, key=_rank, default=None), self._is_cut_off(failures))

    def _is_cut_off(self, failures: Sequence[MachineFailure]) -> bool:
        """Return whether no machine has failed other than by silence, and none has answered for a while."""
        has_recent_answer = time.monotonic() - self._last_answer_time < _SILENCE_S / 2
        return all(each.is_silent for each in failures) and not has_recent_answer

    async def _stop(self, failures: Sequence[MachineFailure] = ()) -> None:
        await stop_run(self._node, self._id, self._seats.keys() - {each.machine for each in failures if each.is_silent})

    async def _follow_machine(self, machine: PeerId) -> MachineFailure | None:
        seats = self._seats[machine]
        offset = 0
        try:
            await self._ask(machine, StartSweepRun(self._id, self._spec, seats, next(iter(self._seats))))
            while True:
                must_have_started = self._has_finisher
                part = await self._ask(machine, FetchRecord(self._id, offset))
                if part.is_last:
                    break
                if must_have_started and not offset and not part.lines:
                    raise Denied("not ready", "its folder of this run was deleted")
                offset += len(part.lines)
                if offset > MAX_RECORD_BYTES:
                    raise ValueError("the record is too large")
                self._folder.add(decode_entries(part.lines), seats)
                await asyncio.sleep(0 if part.lines else _POLL_INTERVAL_S)
            if part.failure is None and not self._folder.has_results(seats):
                raise ValueError("the record lacks a result")
        except _NoAnswer as silence:
            return MachineFailure(machine, Failure(silence.cause), is_silent=True)
        except Denied as refusal:
            return MachineFailure(machine, Failure("refused"), refusal.detail)
        except ValueError:
            return MachineFailure(machine, Failure("invalid record"))
        if part.failure is not None:
            return MachineFailure(machine, part.failure)
        self._has_finisher = True
        return None

    async def _ask[Answer](self, machine: PeerId, request: Request[Answer]) -> Answer:
        """Repeat a request until the machine answers, or raise `_NoAnswer`. Raise `ValueError` if it is malformed."""
        start_time = time.monotonic()
        cause: Cause | None = None
        while True:
            if machine in self._node.banned:
                raise Denied("not allowed", "it was banned from the network")
            if cause is None and not self._node.is_connected(machine):  # it has closed since the previous answer
                cause = "killed"
            try:
                answer = await self._node.ask(machine, request, timeout_s=ASK_TIMEOUT_S)
            except NetworkError as error:
                if isinstance(error.__cause__, ProtocolError):
                    raise ValueError("the response is malformed") from error
                if self._node.has_left(machine):
                    raise _NoAnswer("stopped by owner") from error
                waited_s = time.monotonic() - start_time
                cause = cause or ("killed" if waited_s < _CLOSED_AT_ONCE_S else "asleep")
                if waited_s > _SILENCE_S:
                    raise _NoAnswer(cause) from error
            else:
                self._last_answer_time = time.monotonic()
                return answer
            await asyncio.sleep(_POLL_INTERVAL_S)


class _NoAnswer(Exception):
    """Raised when a machine has stopped answering."""

    def __init__(self, cause: Cause) -> None:
        self.cause = cause


async def stop_run(node: GridNode, id: str, machines: Iterable[PeerId]) -> None:
    """End a run on the machines that answer, which also frees them for other submitters."""

    async def stop(machine: PeerId) -> None:
        with suppress(P2pflError):
            await node.ask(machine, StopSweepRun(id), timeout_s=_STOP_TIMEOUT_S)

    await asyncio.gather(*(stop(machine) for machine in machines if machine not in node.banned))


def _failures_of(tasks: Iterable[asyncio.Task[MachineFailure | None]]) -> list[MachineFailure]:
    return [failure for task in tasks if task.done() and (failure := task.result())]


def _rank(each: MachineFailure) -> int:
    cause = each.failure.cause
    return 1 + _CONSEQUENCES.index(cause) if cause in _CONSEQUENCES else 0
