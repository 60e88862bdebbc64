"""Starts the child process of a run, stores its record, and ends it when a limit is reached."""

import asyncio
import math
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from p2pfl.errors import P2pflError
from p2pfl.grid.node.node import GridNode
from p2pfl.runtime.pipes import AsyncPipe
from p2pfl.runtime.processes import start_interpreter, supervise_async
from p2pfl.standby.child import run_peers
from p2pfl.standby.child_messages import PULSE_INTERVAL_S, ChildEnded, FromChild, PeerListening, RecordLines, RunJob
from p2pfl.standby.messages import FindSweepRun
from p2pfl.standby.record import MAX_RECORD_BYTES, Cause, Failure
from p2pfl.standby.stored_runs import MIN_FREE_BYTES, RunEnd, StoredRun, folder_bytes, free_bytes, is_disk_full

_MAX_MESSAGE_BYTES = 1 << 20
_SLEEP_S = 5.0  # a gap of this length between two checks means that the machine was asleep
_SILENT_CHILD_S = 20.0  # without a pulse
_FIND_INTERVAL_S = 0.1
_CHILD_ENVIRONMENT = {"HF_HUB_OFFLINE": "1"}  # a submitter cannot make the machine download a pretrained model


class SupervisedRun:
    """One run on this machine, as the waiting process sees it.

    Attributes:
        addresses: Where the peer in seat 0 listens, if this machine hosts it.
        end: How the run has ended, once its child process is gone.
        message: The details of a failure, which only the owner sees.
    """

    def __init__(self, node: GridNode, job: RunJob, allowed_s: float) -> None:
        self.job = job
        self.stored = StoredRun(Path(job.folder))
        self.addresses: tuple[str, ...] = ()
        self.end: RunEnd | None = None
        self.message = ""
        self._insufficient_bytes = 0.0  # the free space with which the run has failed
        self._node = node
        self._banned_at_start = node.banned
        self._deadline = time.monotonic() + allowed_s
        self._last_message_time = time.monotonic()
        self._last_check_time = time.time()  # unlike the monotonic clock, this one advances during sleep
        self._decision: asyncio.Future[RunEnd] = asyncio.get_running_loop().create_future()

    def stop(self, cause: Cause) -> None:
        """End the run, unless it has already ended."""
        self._decide(Failure(cause))

    async def run(self) -> RunEnd:
        """Run the child process until it ends or is stopped, and store and return the end."""
        try:
            await self._run_child()
        except OSError as error:  # such as too little memory for another process
            self.message = f"cannot start a process: {error.strerror}"
            self._decide(Failure("error", error_type="OSError"))
        end = self._decision.result()
        await asyncio.to_thread(self.stored.write_end, end)
        if end.failure is not None and end.failure.cause == "disk full":
            self._insufficient_bytes = free_bytes(self.stored.folder.parent) + MIN_FREE_BYTES
        self.end = end
        return end

    def still_lacks_space(self) -> bool:
        """Return whether the run has filled the disk, and no space has been freed since."""
        return free_bytes(self.stored.folder.parent) < self._insufficient_bytes

    async def _run_child(self) -> None:
        child = start_interpreter(run_peers, environment=_CHILD_ENVIRONMENT)
        self._last_check_time = time.time()
        async with supervise_async(child) as pipe:  # closing the pipe stops the peers
            pipe.send(msgspec.msgpack.encode(self.job))
            work = (self._receive(pipe), self._watch(), self._stop_on_ban(), self._find(pipe))
            tasks = [asyncio.create_task(each) for each in work]
            await self._decision
            for task in tasks:
                task.cancel()

    def _decide(self, failure: Failure | None) -> None:
        if failure is not None and self._has_slept():  # sleep also makes a peer lose the others
            failure = Failure("asleep")
        elif failure is not None and is_disk_full(self.stored.folder):
            failure = Failure("disk full")
        if not self._decision.done():
            self._decision.set_result(RunEnd(failure))

    def _has_slept(self) -> bool:
        return time.time() - self._last_check_time > _SLEEP_S

    async def _receive(self, pipe: AsyncPipe) -> None:
        try:
            with self.stored.open_record() as record:
                async for encoded in pipe.messages(_MAX_MESSAGE_BYTES):
                    self._last_message_time = time.monotonic()
                    match msgspec.msgpack.decode(encoded, type=FromChild):
                        case RecordLines(lines) if record.tell() + len(lines) > MAX_RECORD_BYTES:
                            self._decide(Failure("invalid record", "invalid input"))
                        case RecordLines(lines):
                            record.write(lines)
                            record.flush()
                        case PeerListening(addresses):
                            self.addresses = addresses[:16]
                        case ChildEnded(failure, text):
                            self.message = self.message or text
                            self._decide(failure)
        except OSError:
            self.stop("disk full")
        finally:
            self.stop("killed")  # unless the child has reported its end

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(PULSE_INTERVAL_S)
            if self._has_slept() or time.monotonic() - self._last_message_time > _SILENT_CHILD_S:
                self.stop("asleep")
            self._last_check_time = time.time()
            if time.monotonic() > self._deadline:
                self.stop("time limit")
            if folder_bytes(self.stored.folder) > self.job.allowed_bytes:
                self.stop("disk limit")

    async def _stop_on_ban(self) -> None:
        """End the run after any ban. Its peers have random IDs, and only the submitter knows who else has its key."""
        await self._node.wait_until(lambda: self._node.banned != self._banned_at_start, math.inf)
        self.stop("ban")

    async def _find(self, pipe: AsyncPipe) -> None:
        """Ask the machine with seat 0 for that peer's addresses, and pass them to the child."""
        request = self.job.request
        addresses: tuple[str, ...] = ()
        while not addresses and 0 not in request.seats:
            await asyncio.sleep(_FIND_INTERVAL_S)
            with suppress(P2pflError):  # the submitter names a machine that does not answer
                addresses = await self._node.ask(request.first_machine, FindSweepRun(request.id))
        for address in addresses:
            pipe.send(address.encode())
