"""Trains, averages and evaluates a live peer's model in a worker thread, so that the event loop stays free."""

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from typing import Protocol, runtime_checkable
from weakref import WeakSet

import torch

from p2pfl.averaging.method import make_method
from p2pfl.averaging.mixing.divergence import model_norm, parameter_element_count
from p2pfl.averaging.mixing.kernel import is_finite
from p2pfl.averaging.mixing.slices import average_parts, slice_layout, split_vector
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.averaging.shares.share import ModelShare
from p2pfl.budget.gate import ReleaseGate
from p2pfl.errors import BudgetError, ModelError, TrainingError, UsageError
from p2pfl.learning.devices import explain_device_errors, is_thread_safe
from p2pfl.learning.learner import DEFAULT_RNG_LOCK, Evaluation, HasOptimizerState, Learner, Training, TrainingFinished
from p2pfl.learning.step_correction import SupportsStepCorrection
from p2pfl.learning.training.converged import MovingAverage, reported_loss
from p2pfl.learning.training.neighbor_loss import make_neighbor_loss
from p2pfl.learning.training.rollback import rollback_warning
from p2pfl.live.driver.model_transfer import payload_digest, slice_digest
from p2pfl.live.driver.recovery_check import RecoveryCheck, check_infinite_start
from p2pfl.network.buffers import BufferPool
from p2pfl.printable import without_period
from p2pfl.privacy.aggregation.additive import combine_secret_shares
from p2pfl.privacy.aggregation.sums import sum_masked_models
from p2pfl.protocol.participant import (
    AverageSlice,
    FullModelShare,
    LoadInitialWeights,
    Mix,
    Mixed,
    OverlapTrained,
    Prepare,
    PrepareDeferred,
    SliceAveraged,
    SlicedShare,
    SumMaskedShares,
    Summed,
    Trained,
    TrainRound,
)
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.schema_types import MaskScales, ScalesMasked
from p2pfl.protocol.starting.scale_sum import empty_contribution
from p2pfl.runtime.malloc_trim import MemoryTrimmer
from p2pfl.runtime.worker_thread import DaemonExecutor
from p2pfl.vectors.borrowed import BorrowedVector, Loan
from p2pfl.vectors.layout import ModelLayout, Vector
from p2pfl.vectors.state import State, Stateful
from p2pfl.vectors.wire import round_to_dtypes

SHUTDOWN_TIMEOUT_S = 30.0  # time to wait at shutdown for a training step or model build, before abandoning it
# A new buffer costs 0.1 to 1 s per GB. A user's loop that trains for less than this between averages keeps its buffers.
_BRIEF_TRAINING_S_PER_BYTE = 5e-9
_MIN_BORROWED_BYTES = 8 << 20  # for a smaller model, the time per round matters more than one copy


def device_lock(learner: Learner | None) -> AbstractContextManager[object]:
    """Return the lock that a thread must hold to use a learner, which is a no-op if its device is thread-safe.

    It is the same lock that building and training a model hold on every device.
    """
    model = getattr(learner, "model", None)
    parameter = next(model.parameters(), None) if isinstance(model, torch.nn.Module) else None
    return nullcontext() if parameter is None or is_thread_safe(parameter.device) else DEFAULT_RNG_LOCK


class ShareForger(Protocol):
    """An object that replaces the models that a peer sends."""

    def record_received(self, local_share: Vector, received: Sequence[Vector]) -> None: ...

    def forge_share(self, round: int, before: Vector, share: Vector) -> Vector: ...


@runtime_checkable
class LendsParameters(Protocol):
    """A learner that can provide its trained weights without a copy. It ends the loan before it changes them."""

    def lend_parameters(self) -> BorrowedVector | None: ...


@dataclass(frozen=True)
class WorkerHooks:
    """The callbacks that the worker thread uses to build a peer's learner and to access objects created with it."""

    prepare: Callable[[Prepare], tuple[Prepared, Learner]]  # builds the model and loads the data for a recipe
    add_scales: Callable[[MaskScales], ScalesMasked] = empty_contribution  # computes the masked column statistics
    releases: Callable[[], ReleaseGate | None] = lambda: None  # returns the release gate, or None if there is none
    threads: Callable[[], int] = lambda: 0  # returns the next round's thread count, 0 for PyTorch's default
    defer: Callable[[Prepare, UsageError], PrepareDeferred | None] = lambda *_: None  # None if a build error is final
    release_init: Callable[[LoadInitialWeights], None] = lambda effect: None  # passes the weights through the gate


class ComputeWorker:
    """A worker thread that runs the training and model averaging of one peer.

    Attributes:
        learner: The peer's learner, or None until the model and data are built.
        learner_state: The learner's state after the last averaging step, for checkpoints.
        algorithm_state: The algorithm's state after the last averaging step, for checkpoints.
        row_sum: The sum of the mixing weights in the last averaging step.
        step_count: How often the learner has asked whether to stop, which it does after each training step.
    """

    def __init__(
        self,
        hooks: WorkerHooks,
        pool: BufferPool,
        *,
        saves_state: bool,
        should_stop: Callable[[], bool],
        warn: Callable[[str], None],
    ) -> None:
        """Create the worker. Call `build` to create the learner.

        Args:
            saves_state: Whether to copy the training state after each round, for checkpoints.
            should_stop: Function that returns whether training should end after the current step.
            warn: Callback that shows a warning to the user. It is called in the worker thread.
        """
        self._hooks = hooks
        self._pool = pool
        self._saves_state = saves_state
        self._should_stop = should_stop
        self._warn = warn
        self._worker = DaemonExecutor("p2pfl-worker")
        self._is_user_loop = False
        self._is_share_finite = True
        self._recovery = RecoveryCheck(warn)
        self._keeps_buffers = False  # whether large free buffers stay allocated during training
        self._freed = MemoryTrimmer()
        self._loans: WeakSet[Loan] = WeakSet()
        self.learner: Learner | None = None
        self._averaging: PeerAverager | None = None
        self._loaded_vector: Vector | None = None  # the learner's current parameters, None once training changes them
        self.learner_state: State | None = None
        self.algorithm_state: State | None = None
        self.row_sum: float | None = None
        self.step_count = 0
        self.moving_average: MovingAverage | None = None  # set if the run keeps its best round
        self.forger: ShareForger | None = None  # None for an honest peer
        self._cannot_save_state = False  # set after warning that the learner's state cannot be saved

    @property
    def averaging(self) -> PeerAverager:
        """The object that averages this peer's model with its neighbors' models. Available after `build`."""
        assert self._averaging is not None  # the protocol always builds the model before training
        return self._averaging

    @property
    def is_idle(self) -> bool:
        """Whether the worker thread has finished all work, so that another thread may use the learner."""
        last_task = self._worker.last_task
        return last_task is None or last_task.done()

    @property
    def loaded_vector(self) -> Vector | None:
        """The parameter vector loaded in the learner, or None if the learner is busy or has trained since loading."""
        return self._loaded_vector if self.is_idle else None

    async def build(self, effect: Prepare) -> Prepared | PrepareDeferred:

        def work() -> Prepared | PrepareDeferred:  # stores its results, since a stopped peer does not await them
            self._loaded_vector = None
            try:
                prepared, learner = self._hooks.prepare(effect)
            except UsageError as error:
                if deferred := self._hooks.defer(effect, error):
                    return deferred
                raise
            self.learner, self._loaded_vector = learner, prepared.vector
            self._is_user_loop = prepared.rules.is_open_ended
            self._recovery.rounds = prepared.rules.exchange_rounds
            self.moving_average = MovingAverage() if prepared.rules.stop_after else None
            if (saved := prepared.selection) is not None:
                self.moving_average = MovingAverage(saved.tensors["average"], saved.facts["count"])
            self._averaging = prepared.averaging or PeerAverager(make_method(), learner.layout)
            self._freed.trim()  # loading leaves freed buffers behind, and the first round may be hours away
            return prepared

        return await self._run_in_worker(work)

    async def load_initial_weights(self, effect: LoadInitialWeights) -> Prepared:
        """Record the release of this peer's initial weights, and then load them into the learner."""

        def work() -> Prepared:
            self._hooks.release_init(effect)
            self._loaded_vector = effect.load(effect.is_used)
            return replace(effect.prepared, vector=self._loaded_vector)

        return await self._run_in_worker(work)

    async def compute_masked_scales(self, effect: MaskScales) -> ScalesMasked:
        """Compute this peer's masked contribution to the secure sum that determines the common column scales."""
        return await self._run_in_worker(self._hooks.add_scales, effect)

    async def train(self, effect: TrainRound, *, needs_hash: bool = True) -> Trained:
        """Train for one round and create the model share to send to the neighbors.

        Raises:
            BudgetError: If the release gate does not allow another model to be sent.
        """
        averaging = self.averaging

        def work() -> Trained:
            self._check_budget()
            averaging.retain_tree_sums(effect.relayed)
            result, trained = Training(0, 0, None, 0.0), effect.vector
            if effect.members_changed:
                averaging.reset_for_new_members()
            if effect.plan.trains:
                result, trained = self._train(effect)
            share_buffer = None if averaging.sends_trained_model else self._allocate_vector(averaging.shares)
            share = averaging.make_share(
                effect.round, effect.vector, trained, result.steps, share_buffer, effect.needs_full_model
            )
            if effect.slice_count and self.forger is None:
                event = self._release_share(effect, share, result, needs_hash=False)
                return self._cut_into_slices(event, effect.slice_count, needs_hash)
            return self._release_share(effect, share, result, needs_hash)

        return await self._run_in_worker(work)

    async def share_before_training(self, effect: TrainRound, *, needs_hash: bool = True) -> Trained:
        """Create the model share from the model at the start of the round, before any training.

        Raises:
            BudgetError: If the release gate does not allow another model to be sent.
        """

        def work() -> Trained:
            self._check_budget()
            share, steps = self.averaging.make_overlap_share(effect.round, effect.vector)
            return self._release_share(effect, share, Training(steps, 0, None, 0.0), needs_hash)

        return await self._run_in_worker(work)

    async def train_during_exchange(self, effect: TrainRound) -> OverlapTrained:
        """Train for one round while the model from the start of the round is being sent to the neighbors."""

        def work() -> OverlapTrained:
            is_unchecked = self.averaging.needs_divergence_check
            try:
                result, trained = self._train(effect)
            except TrainingError:
                if not is_unchecked:
                    raise
                # The model may have diverged in the previous round. The averaging step detects that and recovers.
                result, trained = Training(0, 0, None, 0.0), torch.full_like(effect.vector, math.nan)
            self.averaging.record_overlapped_training(trained, result.steps)
            return OverlapTrained(effect.round, result.steps, result.full_steps, result.loss, result.seconds)

        return await self._run_in_worker(work)

    def _check_budget(self) -> None:
        """Raise `BudgetError` if the release gate allows no more models to be sent. Runs in the worker thread."""
        releases = self._hooks.releases()
        if releases is not None and (refusal := releases.refusal()):
            raise BudgetError(refusal)

    def _train(self, effect: TrainRound) -> tuple[Training, Vector]:
        """Train from the round's initial model, and return the training statistics and the parameters.

        Runs in the worker thread.
        """
        learner = self._learner()
        if threads := self._hooks.threads():
            torch.set_num_threads(threads)  # must be set here, since it applies to the calling thread
        if self._loaded_vector is not effect.vector:
            learner.load(effect.vector)
        self._loaded_vector = None
        if isinstance(learner, SupportsStepCorrection):
            learner.steer(self.averaging.step_correction(effect.vector, effect.round))
        if not self._keeps_buffers:  # gradients are as large as the model, and are freed before the result is copied
            self._pool.release_large_buffers()
        try:
            result = learner.train(effect.round, effect.budget_s, self._after_step)
        except TrainingFinished:
            self._pool.release_large_buffers()
            if not self._should_stop():
                self._recovery.check_end()
            raise
        is_brief = result.seconds < effect.vector.nbytes * _BRIEF_TRAINING_S_PER_BYTE
        self._keeps_buffers = self._is_user_loop and is_brief
        if result.lowered_lr is not None:
            self._warn(rollback_warning(effect.round, result.lowered_lr))
        return result, self._trained_parameters(learner, effect.vector.nbytes)

    def _after_step(self) -> bool:
        """Count a training step, and return whether to stop. Runs in the worker thread."""
        self.step_count += 1
        return self._should_stop()

    def _trained_parameters(self, learner: Learner, model_bytes: int) -> Vector:
        """Borrow the learner's parameters if that saves memory, or else copy them. Runs in the worker thread."""
        saves_memory = model_bytes >= _MIN_BORROWED_BYTES and self.averaging.reads_in_blocks
        if saves_memory and self.forger is None and isinstance(learner, LendsParameters):
            borrowed = learner.lend_parameters()
            if borrowed is not None:
                self._loans.add(borrowed.loan)
                return borrowed
        trained = self._allocate_vector(learner.layout)
        learner.parameters(trained)
        return trained

    async def end_loans(self) -> None:
        """If the previous round's borrowed weights are still in use, move them to a buffer that the round has freed."""

        def work() -> None:
            for loan in self._loans:
                loan.end(self._allocate_vector(self._learner().layout))
            self._loans.clear()

        if self._loans:
            await self._run_in_worker(work)

    def _release_share(self, effect: TrainRound, share: ModelShare, result: Training, needs_hash: bool) -> Trained:
        """Record the release of a model share, and return the `Trained` event for it. Runs in the worker thread.

        Args:
            result: The statistics of the training steps that are new in this share.
            needs_hash: Whether a recipient needs the share's hash. See `ControlLinks.needs_hash`.
        """

        def digest(vector: Vector) -> bytes:
            return payload_digest(averaging.shares, vector) if needs_hash else b""

        averaging = self.averaging
        releases = self._hooks.releases()
        forger = self.forger
        body = share.body
        if forger is not None:
            body = forger.forge_share(effect.round, averaging.shared.extract(effect.vector), share.local_values)
        recorded = (
            releases.record(effect.round, result.steps, effect.recipients, effect.min_sum_size)
            if releases is not None
            else None
        )
        full_share = None if share.full_model is None else FullModelShare(share.full_model, digest(share.full_model))
        _, norm = averaging.measure_share(share.local_values)
        if averaging.is_compressed and not is_finite(share.local_values):  # here, NaN does not mean "not sent"
            norm = math.nan
        self._is_share_finite = math.isfinite(norm)
        if not self._is_share_finite and not averaging.sends_trained_model:
            start_model = averaging.shared.extract(effect.vector)
            check_infinite_start(
                averaging.method.algorithm.name, averaging.shared.layout, start_model, share.local_values
            )
        return Trained(
            effect.round,
            share.local_values,
            result.steps,
            result.full_steps,
            result.loss,
            result.seconds,
            digest(body),
            norm,
            recorded,
            body if averaging.is_compressed or forger is not None else None,
            body.shape[0] if averaging.is_compressed else 0,
            full_share,
        )

    def _cut_into_slices(self, event: Trained, count: int, needs_hash: bool) -> Trained:
        layout = self.averaging.shares
        vectors = split_vector(event.vector, count)
        payloads = [b""] * count
        if needs_hash:
            payloads = [slice_digest(slice_layout(layout, index, count), vectors[index]) for index in range(count)]
        norm = event.norm
        if layout.buffers and math.isfinite(norm):  # a buffer that is not finite also counts as divergence
            norm = model_norm(event.vector[: parameter_element_count(layout)])
        return replace(event, sliced=SlicedShare(vectors, payloads, norm))

    async def share_whole_model(self, event: Trained) -> Trained:
        """Hash a sliced share for any recipient. The release gate has already recorded it."""
        payload = await self._run_in_worker(payload_digest, self.averaging.shares, event.vector)
        return replace(event, payload=payload, sliced=None, ledger=None)

    async def average_slice(self, effect: AverageSlice, out: Vector, *, needs_hash: bool) -> SliceAveraged:
        """Write the average of this peer's slice to `out`, rounded as the other members receive it."""
        header = effect.header
        layout = slice_layout(self.averaging.shares, header.index, header.count)

        def work() -> SliceAveraged:
            own_part = split_vector(effect.shares.own, header.count)[header.index]
            distances = average_parts(effect.in_seat_order(own_part), effect.weights, out)
            round_to_dtypes(layout, out)
            return SliceAveraged(effect.shares.round, out, slice_digest(layout, out) if needs_hash else b"", distances)

        return await self._run_in_worker(work)

    async def sum_masked_shares(self, effect: SumMaskedShares) -> Summed:
        if self._learner().layout.digits:
            summed = await self._run_in_worker(
                combine_secret_shares, effect.parts, effect.weights[0], *effect.mask_seeds
            )
        else:
            summed = await self._run_in_worker(sum_masked_models, effect.parts, *effect.mask_seeds)
        return Summed(effect.round, *summed)

    async def mix(self, effect: Mix, out: Vector | None = None) -> Mixed:
        """Average the model shares of a round, load the result into the learner, and evaluate it.

        Args:
            out: The vector into which slices were downloaded, if any.
        """
        learner, averaging = self._learner(), self.averaging
        if out is None or not averaging.method.plain:  # an update in place would change the slice that is being served
            out = self._choose_output_buffer(effect)
        full_buffer = None if averaging.shared.is_full_model else self._allocate_vector(learner.layout)
        return await self._run_in_worker(self._mix_and_evaluate, learner, averaging, effect, out, full_buffer)

    def _choose_output_buffer(self, effect: Mix) -> Vector:
        """Return a buffer for a round's average, reusing a download that the protocol no longer needs."""
        if effect.total is not None:
            return effect.total[1]
        # The remaining entries of `effect.received` are parts of this peer's shares, which neighbors may still fetch.
        neighbor_shares = effect.received[: len(effect.parties)]
        if neighbor_shares:
            return neighbor_shares[-1][1]
        return self._allocate_vector(self.averaging.shares)

    def _mix_and_evaluate(
        self, learner: Learner, averaging: PeerAverager, effect: Mix, out: Vector, full_buffer: Vector | None
    ) -> Mixed:
        """Average the local and the received models, then load and evaluate the result. Runs in the worker thread."""
        start_time = time.perf_counter()
        forger = self.forger
        if forger is not None:
            forger.record_received(effect.own, [share for _, share in effect.received])
        mixed, distance = averaging.mix(effect, out, full_buffer, make_neighbor_loss(learner), effect.norms)
        if self._is_share_finite:
            self._recovery.record_recovery()
        elif effect.neighbors or effect.total is not None:
            self._recovery.check_average(effect.round, averaging.shared.layout, averaging.shared.extract(mixed))

        # The moving average over the rounds, if there is one, is evaluated in place of this round's result.
        candidate = None
        if self.moving_average is not None and effect.evaluate:
            candidate = self.moving_average.update(mixed if averaging.average is None else averaging.average)
        self._loaded_vector = mixed if candidate is None else candidate
        learner.load(self._loaded_vector)
        if averaging.local_diverged and isinstance(learner, HasOptimizerState):
            learner.forget_steps()  # stale momentum would make the next steps diverge too
        result = learner.evaluate() if effect.evaluate else Evaluation()
        self.learner_state = self._copy_learner_state(learner)
        self.algorithm_state = averaging.state() if self._saves_state else None
        self.row_sum = _sum_mixing_weights(effect) if averaging.method.algorithm.exchange == "average" else None
        releases = self._hooks.releases()
        metrics = dict(result.metrics) if releases is None else releases.update_metrics(result.metrics)
        self._freed.trim_if_due()
        return Mixed(
            round=effect.round,
            vector=mixed,
            distance=distance,
            seconds=time.perf_counter() - start_time,
            test_loss=result.loss,
            test_accuracy=result.accuracy,
            metrics=metrics,
            relayed=averaging.forwarded_neighbors,
            diverged=averaging.excluded_peers,
            fell_back=averaging.local_diverged,
            average=averaging.average,
            candidate=candidate,
            validation_loss=None if candidate is None else reported_loss(learner, result),
        )

    async def wait_until_idle(self) -> str:
        """Wait up to `SHUTDOWN_TIMEOUT_S` seconds for the worker thread to finish its current task.

        Returns:
            A warning message if the task is still running, or else an empty string.
        """
        last_task = self._worker.last_task
        if last_task is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.wrap_future(last_task), SHUTDOWN_TIMEOUT_S)
        if not self.is_idle:
            return (
                f"the training step or model construction did not finish within {SHUTDOWN_TIMEOUT_S:g} s, so the peer "
                "is shutting down without waiting for it"
            )
        self._worker.shutdown()
        return ""

    def shutdown(self) -> None:
        """Shut down the worker thread without waiting for its current task."""
        self._worker.shutdown(wait=False)
        if self._hooks.threads():
            torch.set_num_threads(torch.get_num_threads())  # the worker's count has become the default of new threads

    def _copy_learner_state(self, learner: Learner) -> State | None:
        """Copy the learner's state for the next checkpoint, or return None if no state is saved.

        Runs in the worker thread, so that training cannot modify the state during the copy.
        """
        if not self._saves_state or self._cannot_save_state or not isinstance(learner, Stateful):
            return None
        try:
            return learner.state()
        except ModelError as error:
            self._cannot_save_state = True
            self._warn(
                f"cannot save the optimizer state: {without_period(error)}. Checkpoints will contain only the model, "
                "so a resumed run will start with a new optimizer."
            )
            return None

    async def _run_in_worker[T](self, function: Callable[..., T], *arguments: object) -> T:
        def work() -> T:
            with device_lock(self.learner), explain_device_errors():
                return function(*arguments)

        return await asyncio.get_running_loop().run_in_executor(self._worker, work)

    def _learner(self) -> Learner:
        assert self.learner is not None  # the protocol always builds the model before training
        return self.learner

    def _allocate_vector(self, layout: ModelLayout) -> Vector:
        """Return a parameter vector that is backed by a buffer from the pool."""
        layout = layout.widened()
        buffer = self._pool.take(layout.framed_bytes)
        return layout.vector_in(buffer.data)


def _sum_mixing_weights(effect: Mix) -> float:
    """Return the total weight of the local share and the received shares."""
    weights = [weight for weight, _ in effect.received] if effect.total is None else [effect.total[0]]
    return math.fsum((effect.own_weight, *weights))
