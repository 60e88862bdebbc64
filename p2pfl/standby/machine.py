"""Answers the requests of submitters in the waiting process of a standby machine, which never imports PyTorch."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from msgspec.structs import replace

from p2pfl.errors import Denied
from p2pfl.grid.node.node import GridNode
from p2pfl.printable import pluralize
from p2pfl.runtime.malloc_trim import MemoryTrimmer
from p2pfl.standby.child_messages import RunJob
from p2pfl.standby.data_watch import DataWatch
from p2pfl.standby.messages import (
    OWN_DATA,
    READING_DATA,
    DescribeMachine,
    FetchRecord,
    FindSweepRun,
    Offer,
    ProjectCode,
    RecordPart,
    StartSweepRun,
    StopSweepRun,
)
from p2pfl.standby.project_code import read_project_code
from p2pfl.standby.record import Cause, Failure, describe_failure
from p2pfl.standby.stored_runs import StoredRun, folder_bytes, is_disk_full
from p2pfl.standby.supervised_run import SupervisedRun
from p2pfl.standby.terms import Terms, find_misfit, hash_columns
from p2pfl.telemetry.version import installed_version
from p2pfl.trust.network_key import NetworkKey
from p2pfl.types import PeerId

_DAY_S = 24 * 3600.0
_RESERVATION_S = 15.0  # after a run, so that another submitter does not get between the runs of a sweep


@asynccontextmanager
async def standby_service(terms: Terms, node: GridNode, data: DataWatch | None = None) -> AsyncIterator[None]:
    """Accept runs on a node while the context is open, and stop the run in progress when it exits."""
    machine = StandbyMachine(node, terms, data)
    try:
        yield
    finally:
        await machine.close()


class StandbyMachine:
    """The state of a standby machine: its latest run, who has reserved it, and the time that runs have taken."""

    def __init__(self, node: GridNode, terms: Terms, data: DataWatch | None) -> None:
        self._node = node
        self._terms = terms
        self._data = data
        self._folder = Path(terms.folder)
        self._run: SupervisedRun | None = None
        self._supervision: asyncio.Task[None] | None = None
        self._reserved_until = 0.0
        self._durations: deque[tuple[float, float]] = deque()  # the end time and the seconds of recent runs
        self._is_closed = False
        self._trimmer = MemoryTrimmer()
        node.register_handler(DescribeMachine, self._describe)
        node.register_handler(StartSweepRun, self._start)
        node.register_handler(FindSweepRun, self._find)
        node.register_handler(FetchRecord, self._fetch)
        node.register_handler(StopSweepRun, self._stop)

    async def close(self) -> None:
        """Stop the run in progress, and accept no further one."""
        self._is_closed = True
        if self._run is not None and self._supervision is not None:
            self._run.stop("stopped by owner")
            await self._supervision

    async def _describe(self, caller: PeerId, request: DescribeMachine) -> Offer:
        offer, _ = await self._make_offer(caller)
        failed = None if request.repeats is None else self._latest_run(request.repeats)
        if offer.obstacle is None and failed is not None and failed.still_lacks_space():
            return replace(offer, obstacle="disk full")
        return offer

    async def _make_offer(self, caller: PeerId) -> tuple[Offer, int]:
        """Return the offer to a caller and the disk space that is left, or raise `Denied` if it may not submit."""
        terms = self._terms
        self._check_submitter(caller)
        left_bytes = terms.max_bytes - await asyncio.to_thread(folder_bytes, self._folder)
        code = ProjectCode()
        if terms.project is not None:
            code = await asyncio.to_thread(read_project_code, Path(terms.project))
        fingerprint = "" if self._data is None else await self._data.fingerprint(self._node.identity.secret)
        offer = Offer(
            release=installed_version(),
            max_peers=terms.max_peers,
            data=OWN_DATA if terms.has_own_data else terms.data,
            columns=hash_columns(terms.read_settings),
            fingerprint=fingerprint,
            code=code,
            obstacle=self._find_obstacle(left_bytes),
            user=self._other_user(caller),
            run=self._active_run_of(caller),
        )
        return offer, left_bytes

    def _other_user(self, caller: PeerId) -> str:
        run = self._run
        if run is None or run.job.submitter == caller:
            return ""
        is_reserved = time.monotonic() < self._reserved_until and run.job.submitter not in self._node.banned
        return run.job.submitter_name if run.end is None or is_reserved else ""

    def _active_run_of(self, caller: PeerId) -> str | None:
        run = self._run
        if run is None or run.end is not None or run.job.submitter != caller:
            return None
        return run.job.request.id

    def _check_submitter(self, caller: PeerId) -> None:
        if self._terms.submitters and caller not in self._terms.submitters:
            raise Denied("not allowed", f"its owner must allow this member with --submitter {caller}")

    def _find_obstacle(self, left_bytes: int) -> Cause | None:
        if self._is_closed:
            return "stopped by owner"
        if is_disk_full(self._folder):
            return "disk full"
        if left_bytes <= 0:
            return "disk limit"
        return "time limit" if self._left_s() <= 0 else None

    def _left_s(self) -> float:
        while self._durations and self._durations[0][0] < time.monotonic() - _DAY_S:
            self._durations.popleft()
        return self._terms.max_hours * 3600 - sum(seconds for _, seconds in self._durations)

    async def _start(self, caller: PeerId, request: StartSweepRun) -> None:
        offer, left_bytes = await self._make_offer(caller)
        if StoredRun.find(self._folder, request.id) is not None:
            return
        if problem := find_misfit(offer, request.spec) or self._find_local_misfit(request):
            raise Denied("not allowed", problem)
        if offer.user or offer.run:
            raise Denied("not ready", f"it is in use by {offer.user or 'an earlier run'}")
        if offer.obstacle is not None:
            raise Denied("not ready", describe_failure(Failure(offer.obstacle)))
        if offer.fingerprint is None:
            raise Denied("not ready", READING_DATA)
        name = self._node.peer_name(caller)
        try:
            stored = StoredRun.create(self._folder, request, caller, name)
        except OSError as error:
            raise Denied("not ready", f"it cannot create a folder: {error.strerror}") from error
        assert self._node.ring is not None  # a standby machine is always encrypted
        key = NetworkKey(self._node.network, self._node.ring.key.derive(f"standby run {request.id}"))
        job = RunJob(
            request=request,
            terms=self._terms,
            folder=str(stored.folder),
            key=key.token,
            name=self._node.name,
            submitter_name=name,
            submitter=caller,
            interface=self._node.interface,
            allowed_bytes=left_bytes,
            fingerprint=offer.fingerprint,
        )
        self._run = SupervisedRun(self._node, job, self._left_s())
        self._reserved_until = float("inf")
        self._supervision = asyncio.create_task(self._supervise(self._run))

    def _find_local_misfit(self, request: StartSweepRun) -> str:
        if len(request.seats) > self._terms.max_peers:
            return f"its owner allows {pluralize(self._terms.max_peers, 'peer')}"
        if len(set(request.seats)) < len(request.seats) or max(request.seats) >= request.spec.peers:
            return "the seats are not those of the run"
        return ""

    async def _supervise(self, run: SupervisedRun) -> None:
        job = run.job
        self._node.info(f"{job.submitter_name} ({job.submitter[:8]}) started {_describe_run(job.request)}")
        start_time = time.monotonic()
        end = await run.run()
        now = time.monotonic()
        self._durations.append((now, now - start_time))
        self._reserved_until = min(self._reserved_until, now + _RESERVATION_S)
        self._trimmer.trim()
        if end.failure is None:
            self._node.info(f"finished in {now - start_time:.1f} s: {job.folder}")
        else:
            self._node.warn(f"the run has ended early on this machine: {run.message or describe_failure(end.failure)}")

    async def _find(self, caller: PeerId, request: FindSweepRun) -> tuple[str, ...]:
        run = self._latest_run(request.id)
        return () if run is None or run.end is not None else run.addresses

    async def _fetch(self, caller: PeerId, request: FetchRecord) -> RecordPart:
        self._check_submitter(caller)
        if (run := self._latest_run(request.id)) is not None and run.job.submitter == caller:
            return run.stored.read_part(request.offset, run.end)
        stored = StoredRun.find(self._folder, request.id)
        if stored is None or stored.read_submitter() != caller:
            raise Denied("not allowed", "it has no such run of this member")
        return stored.read_part(request.offset, stored.read_end())

    async def _stop(self, caller: PeerId, request: StopSweepRun) -> None:
        run = self._latest_run(request.id)
        if run is not None and run.job.submitter == caller:
            run.stop("stopped by submitter")
            self._reserved_until = 0.0

    def _latest_run(self, run_id: str) -> SupervisedRun | None:
        return self._run if self._run is not None and self._run.job.request.id == run_id else None


def _describe_run(request: StartSweepRun) -> str:
    spec = request.spec
    data = "this machine's data" if spec.data == OWN_DATA else spec.data
    return f"{len(request.seats)} of {pluralize(spec.peers, 'peer')} on {data}: {spec.describe_settings()}"
