"""Starts one attempt at a run on its machines, and collects their records until it ends."""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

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

_Answer = TypeVar("_Answer")
_POLL_INTERVAL_S = 0.1
_SILENCE_S = 15.0  # after which a machine that does not answer is given up
_CLOSED_AT_ONCE_S = 2.0  # the operating system closes a killed process's connections; a sleeping machine closes none
_CONSEQUENCES = ("lost peer", "stopped by submitter")  # causes that usually follow from another machine's failure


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

    async def follow(self, is_stopped: Callable[[], bool]) -> list[MachineFailure]:
        """Return the failures of the machines once all have ended, with the original cause first.

        The first failure, or `is_stopped`, ends the run on all machines.
        """
        tasks = [asyncio.create_task(self._follow_machine(machine)) for machine in self._seats]
        is_stopping = False
        try:
            while not all(task.done() for task in tasks):
                await asyncio.wait(tasks, timeout=_POLL_INTERVAL_S)
                if is_stopped():
                    await stop_run(self._node, self._id, self._seats)
                    break
                if not is_stopping and any(task.done() and task.result() for task in tasks):
                    is_stopping = True
                    await stop_run(self._node, self._id, self._seats)
            failures = [failure for task in tasks if task.done() and (failure := task.result())]
        finally:
            for task in tasks:
                task.cancel()
        return sorted(failures, key=_rank)

    async def _follow_machine(self, machine: PeerId) -> MachineFailure | None:
        seats = self._seats[machine]
        offset = 0
        try:
            await self._ask(machine, StartSweepRun(self._id, self._spec, seats, next(iter(self._seats))))
            while not (part := await self._ask(machine, FetchRecord(self._id, offset))).is_last:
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
        return None if part.failure is None else MachineFailure(machine, part.failure)

    async def _ask(self, machine: PeerId, request: Request[_Answer]) -> _Answer:
        """Repeat a request until the machine answers, or raise `_NoAnswer`. Raise `ValueError` if it is malformed."""
        start_time = time.monotonic()
        cause: Cause | None = None
        while True:
            if cause is None and not self._node.is_connected(machine):  # it has closed since the previous answer
                cause = "killed"
            try:
                return await self._node.ask(machine, request, timeout_s=ASK_TIMEOUT_S)
            except NetworkError as error:
                if isinstance(error.__cause__, ProtocolError):
                    raise ValueError("the response is malformed") from error
                if self._node.has_left(machine):
                    raise _NoAnswer("stopped by owner") from error
                waited_s = time.monotonic() - start_time
                cause = cause or ("killed" if waited_s < _CLOSED_AT_ONCE_S else "asleep")
                if waited_s > _SILENCE_S:
                    raise _NoAnswer(cause) from error
            await asyncio.sleep(_POLL_INTERVAL_S)


class _NoAnswer(Exception):
    """Raised when a machine has stopped answering."""

    def __init__(self, cause: Cause) -> None:
        self.cause = cause


async def stop_run(node: GridNode, id: str, machines: Iterable[PeerId]) -> None:
    """End a run on the machines that answer, which also frees them for other submitters."""

    async def stop(machine: PeerId) -> None:
        with suppress(P2pflError):
            await node.ask(machine, StopSweepRun(id), timeout_s=_CLOSED_AT_ONCE_S)

    await asyncio.gather(*map(stop, machines))


def _rank(each: MachineFailure) -> int:
    cause = each.failure.cause
    return 1 + _CONSEQUENCES.index(cause) if cause in _CONSEQUENCES else 0
