"""Drives a live peer by executing the protocol's effects with asyncio, a transport and one worker thread.

The driver makes no protocol decisions. It passes events to the protocol one at a time, on the event loop. Training,
averaging and evaluation run in the worker thread, so that they do not block network I/O. All tasks that the driver
starts belong to one task group.
"""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch

from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.errors import BudgetError, SchemaMismatch
from p2pfl.events import Sink
from p2pfl.learning.learner import Learner, TrainingFinished
from p2pfl.learning.training.converged import MovingAverage
from p2pfl.live.driver.checkpoint_writer import CheckpointWriter
from p2pfl.live.driver.computation import ComputeWorker, ShareForger, WorkerHooks
from p2pfl.live.driver.control_links import Clearance, ControlLinks
from p2pfl.live.driver.event_reporter import EventReporter
from p2pfl.live.driver.model_transfer import ModelTransfer
from p2pfl.network.addresses.origins import AddressOrigins
from p2pfl.network.buffers import BufferPool
from p2pfl.network.transport import Transport, TransportHandlers
from p2pfl.protocol.messages import KeyChange
from p2pfl.protocol.participant import (
    AllowSnapshot,
    AverageSlice,
    CancelFetch,
    Close,
    Compute,
    Computed,
    Dial,
    Drop,
    Effect,
    Emit,
    Event,
    Fetch,
    FinishTraining,
    LoadInitialWeights,
    Mix,
    Participant,
    PeerDiscovered,
    Prepare,
    PrepareDeferred,
    Rekey,
    SaveCheckpoint,
    Send,
    Serve,
    SettingsMismatch,
    ShareWholeModel,
    SnapshotAllowed,
    Stop,
    SumMaskedShares,
    Terminated,
    Tick,
    TrainRound,
)
from p2pfl.protocol.recipe_agreement import SettingConflict
from p2pfl.protocol.schema_types import MaskScales
from p2pfl.runtime.tasks import NamedTaskGroup, run_uncancelable
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector
from p2pfl.vectors.state import State

# Delay before reconnecting after a key change, since other peers may adopt the key later
# (`key_rotation.MIN_CHANGE_INTERVAL_S`). See also `TransportLimits.retired_key_grace_s`.
_RECONNECT_DELAY_S = 6.0
_RECONNECT_INTERVAL_S = 0.05  # pause between two reconnection attempts
_FLUSH_TIMEOUT_S = 1.25  # time allowed for the last messages when leaving the network


class CheckpointSource(Protocol):
    """The interface for saving a checkpoint after each round."""

    def take(
        self, round: int, vector: Vector, state: State | None, algorithm: State | None, model_round: int
    ) -> Callable[[], object]:
        """Capture the model, learner state and algorithm state, and return a function that writes the checkpoint.

        The returned function is called in a background thread.
        """
        ...


@dataclass(frozen=True)
class RunOutcome:
    """The final round of a run, and the error that ended the run, if any."""

    round: int
    error: str
    mismatch: SettingsMismatch | None = None
    failures: dict[str, int] = field(default_factory=dict)  # counts of rejected or lost model shares, by reason
    exception: Exception | None = None  # the exception raised during setup or training, if any
    conflict: SettingConflict | None = None  # the setting that caused `mismatch`, if any


class PeerDriver:
    """The I/O driver of a peer: it passes events to the protocol state machine and executes the resulting effects."""

    def __init__(
        self,
        me: PeerId,
        core: Participant,
        transport: Transport,
        hooks: WorkerHooks,
        *,
        sink: Sink,
        status: Callable[[], bytes],
        checkpoints: CheckpointSource | None = None,
        rekey: Callable[[KeyChange], None] = lambda change: None,
        origins: AddressOrigins | None = None,
        clearance: Clearance = lambda message, peer: None,
    ) -> None:
        """Create the driver. Call `run` to start it.

        Args:
            sink: Callback that receives the run's events, on the event loop.
            status: Function that returns the JSON status for clients that list the network's peers.
            rekey: Callback that applies and stores a new network key.
            origins: The record of where each address came from. It is updated when a peer answers.
            clearance: Callback that delays control messages until they have passed the release gate.
        """
        self._core = core
        self._transport = transport
        self._status = status
        self._checkpoints = checkpoints
        pool = BufferPool()
        self._stopping = threading.Event()
        self._worker = ComputeWorker(
            hooks,
            pool,
            saves_state=checkpoints is not None,
            should_stop=self._stopping.is_set,
            warn=self.warn_from_thread,
        )
        self.reporter = EventReporter(me, sink, lambda: self._worker.row_sum)
        traffic, emit = self.reporter.traffic, self.reporter.emit
        self._links = ControlLinks(me, transport, self.handle, traffic, emit, origins=origins, clearance=clearance)
        self._transfer = ModelTransfer(
            me,
            transport,
            pool,
            traffic,
            self._links.remote_addresses.get,
            self.handle,
            emit,
            lambda: self._links.is_authenticated,
        )
        self._loans_ended = asyncio.Event()
        self._loans_ended.set()
        self._rekey = rekey
        self._releases = hooks.releases
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = 0.0
        self._checkpoint_writer = CheckpointWriter()
        self._tasks = NamedTaskGroup(self.fail)
        self._done: asyncio.Future[Terminated] | None = None
        self._error: Exception | None = None
        self.has_spent_budget = False  # whether the release gate has stopped the run

    # Running

    async def run(
        self,
        on_start: Callable[["PeerDriver"], Awaitable[None]],
        on_finish: Callable[[RunOutcome], Awaitable[None]] | None = None,
    ) -> RunOutcome:
        """Start the transport, run the protocol until it finishes, and return the outcome of the run.

        Args:
            on_start: Async callback that is started once the transport is listening. It submits the first events and
                starts discovery, and is canceled at the end of the run.
            on_finish: Async callback that is called after training has ended and before the transport is closed. Files
                that it writes are therefore safe from errors during closing.

        Raises:
            Exception: Any error raised by learner setup, training or `on_finish`.
        """
        self._loop = asyncio.get_running_loop()
        self._done = self._loop.create_future()
        outcome: RunOutcome | None = None
        try:
            async with self._serving():
                done = await self._drive(on_start, self._done)
                outcome = RunOutcome(
                    done.round, done.error, done.mismatch, dict(self.reporter.failures), self._error, done.conflict
                )
                await self._finish_work()
                try:
                    if on_finish is not None:
                        await on_finish(outcome)
                finally:
                    if self._error is not None:
                        raise self._error
        finally:
            if outcome is None:  # aborted: the other peers see the connections close and stop waiting
                self._close()
                await self._finish_work()
        return outcome

    @asynccontextmanager
    async def _serving(self) -> AsyncIterator[None]:
        """Keep the transport listening for the duration of the `async with` block.

        An error while closing the transport is reported as a warning and does not affect the run's outcome.
        """
        service = TransportHandlers(
            self._links.accept,
            self._transfer.response_body,
            self._transfer.record_sent,
            self._status,
            self.reporter.report_rejection,
            lambda peer, addresses: self.handle(PeerDiscovered(peer, addresses)),
        )
        network = self._transport.serve(service)
        await network.__aenter__()
        try:
            yield
        finally:
            try:
                await network.__aexit__(None, None, None)
            except Exception as error:  # the run is over, so no error may change its outcome
                self.reporter.warn(f"the network connections did not close cleanly: {type(error).__name__}: {error}")

    async def _drive(
        self, on_start: Callable[["PeerDriver"], Awaitable[None]], done_future: "asyncio.Future[Terminated]"
    ) -> Terminated:
        """Execute the protocol's effects until the run finishes, then wait briefly for the connections to close."""
        try:
            async with self._tasks:
                self._tasks.start(_await(on_start(self)))
                self._tasks.start(self._links.maintain_paths())
                done = await done_future
                with suppress(TimeoutError):
                    async with asyncio.timeout(_FLUSH_TIMEOUT_S):
                        await self._links.wait_closed()
                self._close()
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return done

    async def _finish_work(self) -> None:
        """Write the last checkpoint, then wait for the worker thread to finish.

        The checkpoint comes first, because the user may kill the process before training ends.
        """
        try:
            await run_uncancelable(asyncio.to_thread(self._checkpoint_writer.close))
            if warning := await self._worker.wait_until_idle():
                self.reporter.warn(warning)
        finally:
            self._worker.shutdown()

    def _close(self) -> None:
        self._stopping.set()
        self._links.is_open = False
        if self._timer is not None:
            self._timer.cancel()
        self._tasks.close()

    def set_core(self, core: Participant) -> None:
        """Set the protocol state machine to drive, and forward any earlier stop request to it.

        Must be called before the first event.
        """
        self._core = core
        if self._stopping.is_set():
            self.handle(Stop())

    def stop(self, by: str = "") -> None:
        """Leave the network gracefully, ending training after the current step. See `Peer.stop`."""
        if self._done is None or not self._done.done():  # a later request has not stopped the run
            self.reporter.stopped_by = self.reporter.stopped_by or by
        self._stopping.set()
        self.handle(Stop(self._error.refusal if isinstance(self._error, SchemaMismatch) else ""))

    def handle(self, event: Event) -> None:
        """Pass an event to the protocol state machine and execute the effects that it returns."""
        if self._done is None or self._done.done():
            return
        now = time.monotonic()
        for effect in self._core.handle(event, now):
            try:
                self._execute(effect)
            except Exception as error:  # a sink or internal error ends the run, but the remaining effects still run
                self.fail(error)
        self._schedule_tick(self._core.next_deadline())

    def _tick(self) -> None:
        self._timer = None
        try:
            self.handle(Tick())
        except Exception as error:  # an error in a timer callback would go unnoticed, and the run would hang
            self.fail(error)

    def fail(self, error: Exception) -> None:
        """Leave the network gracefully and end the run with `error`. Only the first error is recorded."""
        if self._error is None:
            self._error = error
            self._loop.call_soon(self.stop)

    def _schedule_tick(self, deadline: float | None) -> None:
        if self._timer is not None:
            if deadline == self._timer_deadline:
                return
            self._timer.cancel()
            self._timer = None
        if deadline is not None and self._tasks.is_open:
            self._timer_deadline = deadline
            delay = max(0.0, deadline - time.monotonic())
            self._timer = asyncio.get_running_loop().call_later(delay, self._tick)

    def _execute(self, effect: Effect) -> None:
        match effect:
            case Send(link, message):
                self._links.send(link, message)
            case Close(link, reason):
                self._links.close(link, reason)
            case Emit(event):
                self.reporter.emit(event)
            case TrainRound():
                if not effect.plan.is_final_exchange:
                    self.reporter.start_round_timer()
                self._tasks.start(self._train(effect))
            case SumMaskedShares():
                self._tasks.start(self._sum_masked_shares(effect))
            case Mix():
                self._tasks.start(self._mix(effect))
            case AverageSlice():
                self._tasks.start(self._average_slice(effect))
            case ShareWholeModel():
                self._tasks.start(self._share_whole_model(effect))
            case Compute():
                self._tasks.start(self._compute(effect))
            case Serve():
                self._transfer.serve(effect)
            case Drop(token):
                self._transfer.drop(token)
            case AllowSnapshot():
                self._transfer.block_download(effect.token, effect.peer)
                self._tasks.start(self._admit(effect))
            case Fetch(peer, _, offer):
                self._tasks.start(self._fetch(effect), (peer, offer.token))
            case CancelFetch(peer, token):
                self.reporter.timed_out_peers.add(peer)
                self._tasks.cancel((peer, token))
            case Dial(key, addresses):
                self._tasks.start(self._links.dial(key, self._transfer.ordered_addresses(key, addresses)))
            case Prepare():
                self._tasks.start(self._build(effect))
            case LoadInitialWeights():
                self._tasks.start(self._load_initial_weights(effect))
            case MaskScales():
                self._tasks.start(self._compute_masked_scales(effect))
            case Rekey(change):
                self._rekey(change)
                self._tasks.start(self._reconnect_with_new_key())
            case SaveCheckpoint(round, vector, model_round):
                if self._checkpoints is not None:
                    worker = self._worker
                    self._checkpoint_writer.submit(
                        self._checkpoints.take(round, vector, worker.learner_state, worker.algorithm_state, model_round)
                    )
                    self._tasks.start(self._checkpoint_writer.flush())
            case Terminated():
                self._links.is_open = False
                if self._done is not None and not self._done.done():
                    self._done.set_result(effect)

    @property
    def is_idle(self) -> bool:
        """Whether the worker thread has finished all work, so that another thread may use the learner."""
        return self._worker.is_idle

    @property
    def step_count(self) -> int:
        """A number that grows with each training step."""
        return self._worker.step_count

    @property
    def loaded_vector(self) -> Vector | None:
        """The parameter vector loaded in the learner, or None if the learner is busy or has trained since loading."""
        return self._worker.loaded_vector

    @property
    def moving_average(self) -> MovingAverage | None:
        """The moving average of the peer's model, or None unless the run has `stop_after`."""
        return self._worker.moving_average

    @property
    def averaging(self) -> PeerAverager:
        """The object that averages the peer's model, once that is built."""
        return self._worker.averaging

    def forge_shares(self, forger: ShareForger) -> None:
        """Send the forger's models instead of the trained ones. Call this while the learner is built."""
        self._worker.forger = forger

    def known_addresses(self, peer: PeerId) -> list[str]:
        """Return the addresses at which this peer has successfully connected to another peer."""
        return self._transfer.ordered_addresses(peer, ())

    @property
    def learner(self) -> Learner | None:
        """The peer's learner, or None until the model and data are built."""
        return self._worker.learner

    # Background work

    async def _build(self, effect: Prepare) -> None:
        prepared = await self._worker.build(effect)
        if not isinstance(prepared, PrepareDeferred):
            self._transfer.averaging = self._worker.averaging
            self.reporter.rules = prepared.rules
        self.handle(prepared)

    async def _load_initial_weights(self, effect: LoadInitialWeights) -> None:
        self.handle(await self._worker.load_initial_weights(effect))

    async def _compute_masked_scales(self, effect: MaskScales) -> None:
        self.handle(await self._worker.compute_masked_scales(effect))

    async def _end_loans(self) -> None:
        self._loans_ended.clear()
        try:
            await self._worker.end_loans()
        finally:
            self._loans_ended.set()

    async def _fetch(self, effect: Fetch) -> None:
        await self._loans_ended.wait()  # the copy may be obsolete by now, and the download then gets its buffer
        await self._transfer.fetch(effect)

    async def _train(self, effect: TrainRound) -> None:
        worker = self._worker
        await self._end_loans()
        await self._checkpoint_writer.wait_for_first()
        make_share = worker.share_before_training if effect.plan.overlaps else worker.train
        try:
            event = await make_share(effect, needs_hash=self._links.needs_hash(effect.recipients))
            if not self._stopping.is_set():
                self.handle(event)
            if effect.plan.trains_during_exchange and not self._stopping.is_set():
                trained = await worker.train_during_exchange(effect)
                if not self._stopping.is_set():
                    self.handle(trained)
        except BudgetError as error:
            self.reporter.warn(str(error))
            self.has_spent_budget = True
            self.stop()
        except TrainingFinished:
            self.handle(FinishTraining())
            self._transfer.slice_buffers.pop_vector()

    async def _admit(self, effect: AllowSnapshot) -> None:
        """Allow a joining peer to download the model, after the release gate has recorded the release."""
        releases = self._releases()
        try:
            ledger_state = (
                await asyncio.to_thread(releases.show, effect.round, effect.peer) if releases is not None else None
            )
        except BudgetError as error:
            self.reporter.warn(str(error))
            return
        payload = await self._transfer.allow_download(effect.token, effect.peer)
        if payload is not None:
            self.handle(SnapshotAllowed(effect.token, effect.peer, payload, ledger_state))

    async def _sum_masked_shares(self, effect: SumMaskedShares) -> None:
        self.handle(await self._worker.sum_masked_shares(effect))

    async def _mix(self, effect: Mix) -> None:
        out = self._transfer.slice_buffers.pop_vector()
        if effect.slices is None:
            out = None  # after a fallback, this peer may still serve its averaged slice from that vector
        self.handle(await self._worker.mix(effect, out))

    async def _average_slice(self, effect: AverageSlice) -> None:
        buffers = self._transfer.slice_buffers
        with buffers.writing(self.averaging.shares, effect.shares.round, effect.header, is_average=True) as out:
            event = await self._worker.average_slice(effect, out, needs_hash=not self._links.is_authenticated)
        self.handle(event)

    async def _share_whole_model(self, effect: ShareWholeModel) -> None:
        self.handle(await self._worker.share_whole_model(effect.trained))

    async def _compute(self, effect: Compute[Any]) -> None:
        self.handle(Computed(effect, await asyncio.to_thread(effect.work)))

    def warn_from_thread(self, text: str, reason: str = "") -> None:
        """Emit a warning from a thread other than the event loop's thread."""
        self._loop.call_soon_threadsafe(self.reporter.warn, text, reason)

    async def _reconnect_with_new_key(self) -> None:
        """Reconnect to the dialed peers with the new network key, before connections that use the old key are closed.

        Each connection is reopened by the peer that originally dialed it. Of two connections dialed by the same peer,
        the later one is kept, so no messages are lost.
        """
        await asyncio.sleep(_RECONNECT_DELAY_S)
        for peer, addresses in self._links.dialed_addresses.items():
            self._tasks.start(self._links.dial(peer, addresses))
            await asyncio.sleep(_RECONNECT_INTERVAL_S)


async def _await(work: Awaitable[None]) -> None:
    await work


def use_single_thread() -> None:
    """Limit PyTorch to one CPU thread in this process.

    This reduces contention between peers on the same machine and makes results bitwise reproducible.
    """
    torch.set_num_threads(1)
