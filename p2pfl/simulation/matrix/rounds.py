"""Runs and reports synchronous rounds without message loss, following the recipe's timetable.

The matrix engine and the Ray engine both use this loop. A `RoundBackend` stores the models and performs the
computation.
"""

import math
import time
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.data.partition import union_of_partitions
from p2pfl.data.sources.quadratic_objective import Objective
from p2pfl.graphs.slicing import MIN_SLICES, allows_slices
from p2pfl.recipe.protocol_rules import build_slice_sizes
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.matrix.pending_rounds import PendingRounds, RoundOutcome
from p2pfl.simulation.matrix.rows import DivergedPeers
from p2pfl.simulation.mixing.divergence_counts import DivergenceTracker, find_diverged_clients
from p2pfl.simulation.setup.engine_interface import (
    EvaluationMetrics,
    ExchangeTraffic,
    FinalState,
    PeerCounts,
    PeerFloats,
    Recorder,
    RoundReport,
    StateTensors,
    server_traffic,
)
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import Adapt, participants
from p2pfl.simulation.state.one_model import stored_rows
from p2pfl.simulation.training.trainers import non_finite_loss_error
from p2pfl.vectors.layout import ModelLayout


class MixReport(NamedTuple):
    """The results of one mixing step. Each array has one entry per peer."""

    distances: PeerFloats
    seconds: PeerFloats
    share_bytes: PeerFloats
    diverged: Sequence[DivergedPeers]  # one entry for each part of the backend


class RoundBackend(Protocol):
    """The interface that stores all peers' models and executes the phases of a round on them."""

    def train(self, round: int, then_mix: bool) -> tuple[PeerFloats, PeerFloats]:
        """Train all peers for one round, and return each peer's training loss and training time in seconds.

        If `then_mix` is true, the backend may start the round's `mix` early.
        """
        ...

    def mix(self, round: int) -> MixReport:
        """Build all peers' model shares, mix them, and compute the next models."""
        ...

    def norms(self) -> tuple[PeerFloats, PeerFloats]:
        """Return the norm of each peer's parameters after local training, and the norm before it."""
        ...

    def set_to_average(self, excluded: Sequence[int], diverged: Sequence[int]) -> None:
        """Set the shared tensors of all models to their exact average, which leaves out the peers in `excluded`."""
        ...

    def measure_consensus(self) -> tuple[float, float]:
        """Average all models, and return their consensus distance and the norm of the average."""
        ...

    def distance_before_mixing(self) -> float:
        """Return the consensus distance of the models before the latest plain averaging step.

        Must be called before `measure_consensus`.
        """
        ...

    def evaluate(self) -> EvaluationMetrics:
        """Evaluate every peer's model on the test set, and the average from the last call to `measure_consensus`."""
        ...

    def training_losses(self, block_size: int) -> PeerFloats | None:
        """See `RoundReport.training_losses`."""
        ...

    def vectors(self, copy: bool = False) -> torch.Tensor:
        """Return all models [peers, size] on the CPU. Unless `copy` is set, the next round may overwrite them."""
        ...

    def trained_vectors(self) -> torch.Tensor:
        """Return all models [peers, size] between `train` and `mix`. The result may be a view."""
        ...

    def state_dict(self) -> StateTensors:
        """Return a copy of the algorithm and learner state that is carried between rounds."""
        ...

    def summary_info(self) -> dict[str, Any]:
        """Return details about the backend for the run summary."""
        ...


def needs_algorithm_state(recipe: Recipe) -> bool:
    """Return whether a recipe needs more than plain model averaging, such as algorithm state or attackers."""
    communicates = recipe.averages_models or (recipe.algorithm == "fedavg" and not recipe.has_server)
    return communicates and not (recipe.is_plain_dpsgd and not recipe.attack)


def mixes_with_neighbors(problem: Problem) -> bool:
    """Return whether peers mix with their neighbors, instead of training locally or taking the global average."""
    return (problem.recipe.averages_models or needs_algorithm_state(problem.recipe)) and problem.peers > 1


def mixes_plainly(problem: Problem) -> bool:
    """Return whether peers only average their models with their neighbors, which keeps the models from before."""
    return mixes_with_neighbors(problem) and not needs_algorithm_state(problem.recipe)


def steps_per_peer(problem: Problem) -> PeerCounts:
    """Return the number of local steps that each peer takes in a round with training."""
    return np.array([problem.steps(peer) for peer in range(problem.peers)], dtype=np.int64)


class _ExchangeResult(NamedTuple):
    distances: PeerFloats
    mix_s: PeerFloats
    traffic: ExchangeTraffic


class RoundLoop:
    """The loop that runs the rounds of a simulation on a backend."""

    def __init__(
        self,
        problem: Problem,
        recorder: Recorder,
        backend: RoundBackend,
        layout: ModelLayout,
        adapt: Adapt | None,
        pending: PendingRounds | None = None,
    ) -> None:
        """Set up the round loop. See `with_round_topologies`.

        Without `pending`, every round is measured and reported on its own.
        """
        self._pending = pending
        # for each position in the period of the schedule, with the share sizes that it is for
        self._latest_traffic: dict[int, tuple[bytes, ExchangeTraffic]] = {}
        self._adapt = adapt
        self._problem = problem
        self._recorder = recorder
        self._backend = backend
        self._timetable = problem.recipe.timetable
        self._steps = steps_per_peer(problem)
        self._model_bytes = np.full(problem.peers, layout.framed_bytes, dtype=np.int64)
        shared = select_shared_tensors(layout, problem.recipe.share, problem.recipe.buffers)
        self._shared_bytes = shared.layout.framed_bytes
        self._slice_bytes = _slice_sizes(problem, layout)
        self._has_neighbors = mixes_with_neighbors(problem)
        # An algorithm updates even a single peer's model.
        self._mixes = self._has_neighbors or needs_algorithm_state(problem.recipe)
        self._mixes_plainly = mixes_plainly(problem)
        self._test_objective = _closed_form_test_loss(problem)
        self._divergence = DivergenceTracker(problem.names, recorder.warn)

    def run(self, first_round: int) -> int:
        """Run rounds from `first_round` until the end or a stop request, and return how many were completed.

        Raises `TrainingError` if a training loss is not finite.
        """
        completed_rounds = first_round
        try:
            for round in range(first_round, self._problem.recipe.rounds):
                self._recorder.keep(round, self._checkpoint_vectors, self._backend.state_dict)
                completed_rounds = round + 1
                if self._run_round(round):
                    break
        finally:
            self._flush()
        return completed_rounds

    def build_result(self, completed_rounds: int) -> FinalState:
        """Return the final models, state and statistics of a run that completed `completed_rounds` rounds."""
        backend = self._backend
        return FinalState(
            backend.vectors(),
            completed_rounds,
            dict(self._divergence.failures),
            backend.summary_info(),
            backend.state_dict(),
        )

    def _checkpoint_vectors(self) -> torch.Tensor:
        self._flush()  # a checkpoint cannot be resumed without the rows of all earlier rounds
        return self._backend.vectors(copy=True)

    def _flush(self) -> None:
        if self._pending is not None:
            self._pending.flush()

    def _run_round(self, round: int) -> bool:
        """Run one round, report it now or later, and return whether it is the last round."""
        recipe = self._problem.recipe
        outcome = self._train_and_exchange(round)
        is_last = self._recorder.stopped or round + 1 == recipe.rounds
        is_due = is_last or (round + 1) % recipe.evaluate_every == 0
        is_evaluated = is_due and self._problem.test is not None
        if not is_last and self._pending is not None and self._pending.accepts(outcome):
            self._pending.add(outcome, self._evaluate if is_evaluated else None)
        else:
            report = self._measure(outcome, is_evaluated)
            self._flush()
            self._recorder.report(report)
        return is_last

    def _train_and_exchange(self, round: int) -> RoundOutcome:
        recipe = self._problem.recipe
        peers = self._problem.peers
        start_time = time.perf_counter()
        steps = self._steps
        if self._timetable.at(round).trains:
            losses, train_s = self._train(round)
        else:
            steps = np.zeros_like(steps)
            losses = np.full(peers, np.nan)
            train_s = np.zeros(peers)
        if recipe.participation < 1:
            steps = np.where(participants(recipe, peers, round), steps, 0)
        (distances, mix_s, traffic), *later_exchanges = (
            self._exchange(number, round) for number in self._timetable.exchanges_of(round)
        )
        for exchange in later_exchanges:
            distances = exchange.distances
            mix_s = mix_s + exchange.mix_s
            traffic = traffic + exchange.traffic
        return RoundOutcome(round, start_time, steps, losses, train_s, distances, mix_s, traffic)

    def _measure(self, outcome: RoundOutcome, is_evaluated: bool) -> RoundReport:
        """Measure the models of the round that has just ended, and evaluate them if that is due."""
        backend = self._backend
        peers = self._problem.peers
        traffic = outcome.traffic
        distance_before = backend.distance_before_mixing() if is_evaluated and self._mixes_plainly else None
        consensus_distance, norm = backend.measure_consensus()
        scores = self._evaluate().report_fields() if is_evaluated else {}
        return RoundReport(
            round=outcome.round,
            present=np.ones(peers, dtype=np.bool_),
            steps=outcome.steps,
            train_loss=outcome.train_loss,
            neighbors=traffic.neighbors,
            neighbor_distance=outcome.neighbor_distance,
            arcs=traffic.arcs,
            share_bytes=traffic.share_bytes,
            bytes_sent=traffic.sent,
            bytes_received=traffic.received,
            consensus_distance=consensus_distance,
            norm=norm,
            wall_s=time.perf_counter() - outcome.start_time,
            train_s=outcome.train_s,
            wait_s=np.zeros(peers),
            mix_s=outcome.mix_s,
            simulated_time_s=np.full(peers, np.nan),
            distance_before=distance_before,
            models=backend.vectors,
            memory=backend.state_dict,
            training_losses=backend.training_losses,
            **scores,
        )

    def _evaluate(self) -> EvaluationMetrics:
        exact = self._test_objective
        if exact is None:
            return self._backend.evaluate()
        models = stored_rows(self._backend.vectors()).double()
        average = models.mean(dim=0)
        losses = np.full(self._problem.peers, exact.lowest) + exact.excess(models.numpy())
        mean_loss = exact.lowest + float(exact.excess(average.numpy()))
        losses[~np.isfinite(losses)] = np.nan
        return EvaluationMetrics(losses, np.full(len(losses), np.nan), mean_loss, math.nan, average)

    def _train(self, round: int) -> tuple[PeerFloats, PeerFloats]:
        losses, seconds = self._backend.train(round, then_mix=self._mixes and self._adapt is None)
        if not np.isfinite(losses).all():
            failed = np.flatnonzero(~np.isfinite(losses) & participants(self._problem.recipe, len(losses), round))
            if len(failed):
                raise non_finite_loss_error(float(losses[failed[0]]), int(failed[0]), round)
        if self._adapt is not None:
            self._adapt(round, self._backend.trained_vectors(), losses)
        return losses, seconds

    def _exchange(self, number: int, round: int) -> _ExchangeResult:
        """Run model exchange `number`, which is reported as part of `round`."""
        peers = self._problem.peers
        share_bytes = self._model_bytes
        copies = 0
        if self._mixes:
            mixed = self._backend.mix(number)
            share_bytes = mixed.share_bytes.astype(np.int64)
            if self._has_neighbors:
                for excluded, reverted in mixed.diverged:
                    self._divergence.record_round(round, excluded, reverted)
                return _ExchangeResult(mixed.distances, mixed.seconds, self._traffic(number, share_bytes))
        elif self._problem.recipe.algorithm == "fedavg":
            is_sampled = participants(self._problem.recipe, peers, round)
            self._average_globally(round, is_sampled)
            if self._problem.recipe.has_server:
                downloads = is_sampled.astype(np.int64)
                traffic = server_traffic(self._shared_bytes, downloads, downloads * self._shared_bytes)
                return _ExchangeResult(np.full(peers, np.nan), np.zeros(peers), traffic)
            copies = peers - 1  # every peer sends to all others, so there are too many arcs to list
        neighbors = np.full(peers, copies, dtype=np.int64)
        no_arcs = np.zeros((0, 2), dtype=np.int64)
        traffic = ExchangeTraffic(
            no_arcs, int(share_bytes[0]), neighbors, neighbors * share_bytes, neighbors * share_bytes
        )
        if copies and self._slice_bytes is not None:
            traffic = _sliced_traffic(no_arcs, self._slice_bytes)
        return _ExchangeResult(np.full(peers, np.nan), np.zeros(peers), traffic)

    def _average_globally(self, round: int, is_sampled: npt.NDArray[np.bool_]) -> None:
        """Replace every peer's model with the exact average of the sampled models that have not diverged."""
        sampled = np.flatnonzero(is_sampled)
        norms, start_norms, steps = (values[sampled] for values in (*self._backend.norms(), self._steps))
        positions = find_diverged_clients(norms.tolist(), float(np.median(start_norms)), steps.tolist())
        diverged = sampled[positions].tolist()
        excluded = diverged
        if len(diverged) < len(sampled):  # otherwise, the absent peers provide the previous global model
            excluded = [*diverged, *np.flatnonzero(~is_sampled).tolist()]
        self._backend.set_to_average(excluded, diverged)
        self._divergence.record_round(round, diverged, ())

    def _traffic(self, round: int, share_bytes: PeerCounts) -> ExchangeTraffic:
        """Return the traffic over a round's topology, given the size in bytes of each peer's model share."""
        arcs = self._problem.schedule.at(round).arc_array
        if self._slice_bytes is not None and allows_slices(self._problem.schedule.at(round)):
            return _sliced_traffic(arcs, self._slice_bytes)
        position = round % (self._problem.schedule.period or 1)
        if position in self._latest_traffic:
            sizes, traffic = self._latest_traffic[position]
            if traffic.arcs is arcs and sizes == share_bytes.tobytes():
                return traffic
        traffic = self._count_traffic(arcs, share_bytes)
        self._latest_traffic[position] = share_bytes.tobytes(), traffic
        return traffic

    def _count_traffic(self, arcs: npt.NDArray[np.int64], share_bytes: PeerCounts) -> ExchangeTraffic:
        peers = self._problem.peers
        sent, neighbors = (np.bincount(arcs[:, end], minlength=peers) for end in (0, 1))
        if (share_bytes == share_bytes[0]).all():
            return ExchangeTraffic(arcs, int(share_bytes[0]), neighbors, sent * share_bytes, neighbors * share_bytes)
        sizes = share_bytes[arcs[:, 0]]
        received = np.bincount(arcs[:, 1], weights=sizes, minlength=peers).astype(np.int64)
        return ExchangeTraffic(arcs, sizes, neighbors, sent * share_bytes, received)


def _closed_form_test_loss(problem: Problem) -> Objective | None:
    """Return the objective of quadratic data if it equals the test loss, because the peers have all samples."""
    if problem.objective is None or len(union_of_partitions(problem.parts)) < len(problem.data.train):
        return None
    return problem.objective


def _slice_sizes(problem: Problem, layout: ModelLayout) -> PeerCounts | None:
    """Return the bytes of the slice that each live peer would average on the complete graph, or None."""
    recipe, peers = problem.recipe, problem.peers
    if recipe.attack or peers < MIN_SLICES:
        return None
    size = build_slice_sizes(recipe.network, select_shared_tensors(layout, recipe.share, recipe.buffers).layout)
    return None if size is None else np.array([size(peer, peers) for peer in range(peers)], dtype=np.int64)


def _sliced_traffic(arcs: npt.NDArray[np.int64], slice_bytes: PeerCounts) -> ExchangeTraffic:
    """Return the traffic if each link carries a part of the receiver's slice, and the sender's averaged slice."""
    peers = len(slice_bytes)
    per_peer = slice_bytes.sum() + (peers - 2) * slice_bytes
    per_link = slice_bytes[arcs].sum(axis=1) if len(arcs) else 2 * int(slice_bytes[0])
    return ExchangeTraffic(arcs, per_link, np.full(peers, peers - 1, dtype=np.int64), per_peer, per_peer.copy())
