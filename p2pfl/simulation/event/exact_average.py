"""Trains, averages and reports the rounds of FedAvg's server or of ring all-reduce, for the event engine."""

import time
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.averaging.algorithms.fedprox import add_proximal_step, proximal_shrink_factor
from p2pfl.averaging.compression.compressor import Compressor
from p2pfl.averaging.compression.named import make_compressor
from p2pfl.averaging.shares.shared_tensors import SharedTensors, select_shared_tensors
from p2pfl.migrations.simulations import check_global_model
from p2pfl.simulation.event.deferred import PeerTrainer, check_finite
from p2pfl.simulation.event.round_reports import evaluation_fields, model_fields
from p2pfl.simulation.event.tasks import TrainingTask
from p2pfl.simulation.exact.ring import RingTimer, ring_traffic
from p2pfl.simulation.exact.server import ServerTimer
from p2pfl.simulation.exact.timing import RoundTimer, TimedRound
from p2pfl.simulation.exact.updates import UpdateCompression
from p2pfl.simulation.mixing.divergence_counts import DivergenceTracker, find_diverged_clients
from p2pfl.simulation.network.limits import LOWER_BOUND_WARNING
from p2pfl.simulation.setup.churn import late_churn_warning
from p2pfl.simulation.setup.engine_interface import (
    ExchangeTraffic,
    FinalState,
    InitialState,
    PeerCounts,
    PeerFloats,
    Recorder,
    RoundReport,
    StateTensors,
    server_traffic,
    with_no_peers_left,
)
from p2pfl.simulation.setup.network_model import NetworkModel
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.one_model import copy_models, select_models, stored_rows
from p2pfl.simulation.state.resuming import ReplayPosition, read_replay_position
from p2pfl.vectors.layout import ModelLayout, Vector, module_to_vector


def make_round_timer(problem: Problem, network: NetworkModel, layout: ModelLayout) -> RoundTimer:
    """Return the timer of the recipe's baseline. By default, it times a compressed update at its largest size."""
    shared, compressor = _select_shared(problem, layout)
    model_bytes = shared.layout.framed_bytes
    if not problem.recipe.has_server:
        return RingTimer(problem, network, model_bytes)
    return ServerTimer(problem, network, model_bytes, model_bytes if compressor is None else compressor.most_bytes)


def _select_shared(problem: Problem, layout: ModelLayout) -> tuple[SharedTensors, Compressor | None]:
    recipe = problem.recipe
    shared = select_shared_tensors(layout, recipe.share, recipe.buffers)
    return shared, make_compressor(recipe.compressor, shared.layout)


class ExactAverageRun:
    """The state of a simulation in which all peers have the same shared tensors after every round."""

    def __init__(self, problem: Problem, recorder: Recorder, trainer: PeerTrainer, begin: InitialState) -> None:
        recipe = problem.recipe
        self._problem = problem
        self._recorder = recorder
        self._trainer = trainer
        self._network = NetworkModel(recipe, problem.names)
        self._timer = make_round_timer(problem, self._network, trainer.layout)
        self._shared, compressor = _select_shared(problem, trainer.layout)
        self._compression = None
        if compressor is not None:
            self._compression = UpdateCompression(compressor, self._shared.layout, recipe.seed)
            self._compression.load_state_dict(begin.memory)
        trainer.load_state_dict(begin.memory)
        self._divergence = DivergenceTracker(problem.names, recorder.warn)
        self._steps = np.array([problem.steps(peer) for peer in range(problem.peers)], dtype=np.int64)
        rows = 1 if self._shared.is_full_model else problem.peers
        self._stored = module_to_vector(problem.build(), trainer.layout).repeat(rows, 1)
        self._models = self._stored.expand(problem.peers, -1)
        if begin.vectors is not None:
            check_global_model(self._shared.extract(stored_rows(begin.vectors)))
            self._stored.copy_(begin.vectors[:rows])
        self._round = begin.round
        position = read_replay_position(begin.memory, recipe.rounds)
        self._now = begin.simulated_s if position is None else position.time_s
        self._dropped = 0

    def run(self) -> FinalState:
        """Run the remaining rounds, until the recorder requests a stop or no peer is left."""
        recorder = self._recorder
        for note in self._network.limits.notes:
            recorder.warn(note)
        while self._round < self._problem.recipe.rounds:
            timed = self._timer.time_round(self._round, self._now)
            if timed is None:
                return with_no_peers_left(self._final_state(), self._now, recorder.warn)
            is_stopping = self._run_round(timed)
            self._round += 1
            recorder.keep(self._round, partial(copy_models, self._models), self._state_dict)
            if is_stopping:
                return self._final_state()
        if warning := late_churn_warning(self._network.churn, max(self._now, self._problem.recipe.duration_s)):
            recorder.warn(warning)
        return self._final_state()

    def _run_round(self, timed: TimedRound) -> bool:
        """Train, average and report one round, and return whether the recorder has asked to stop after it."""
        recipe = self._problem.recipe
        start_time = time.perf_counter()
        trained, losses = self._train(timed.contributors)
        update_bytes = self._average(timed.contributors, trained)
        timed = self._with_real_sizes(timed, update_bytes)
        self._now = timed.end_s
        self._dropped += timed.dropped
        if timed.has_reached_lower_bound:
            self._recorder.warn(LOWER_BOUND_WARNING)
        is_stopping = self._recorder.stopped
        is_due = is_stopping or self._round + 1 == recipe.rounds or (self._round + 1) % recipe.evaluate_every == 0
        report = self._measure(timed, losses, self._traffic(timed, update_bytes), is_due)
        self._recorder.report(replace(report, wall_s=time.perf_counter() - start_time))
        return is_stopping and self._round + 1 < recipe.rounds

    def _with_real_sizes(self, timed: TimedRound, update_bytes: PeerCounts) -> TimedRound:
        """Time a round again with its compressed updates, unless the times have decided its clients or the rounds."""
        recipe = self._problem.recipe
        if self._compression is None or recipe.churn or recipe.duration_s or not isinstance(self._timer, ServerTimer):
            return timed
        return self._timer.time_round(self._round, self._now, update_bytes) or timed

    def _train(self, peers: list[int]) -> tuple[torch.Tensor, PeerFloats]:
        """Return the trained models [len(peers), size], and every peer's training loss or NaN."""
        trained = self._models.new_empty(len(peers), self._models.shape[1])
        correction = self._proximal_step()
        tasks = [
            TrainingTask(peer, self._models[peer], int(self._steps[peer]), out, correction)
            for peer, out in zip(peers, trained, strict=True)
        ]
        losses = np.full(self._problem.peers, np.nan)
        for task, loss in zip(tasks, self._trainer.train(self._round, tasks), strict=True):
            check_finite(self._round, task, loss)
            losses[task.peer] = np.nan if loss is None else loss
        return trained, losses

    def _proximal_step(self) -> StepCorrection | None:
        recipe = self._problem.recipe
        if not recipe.proximal_step_weight:
            return None
        shrink_factor = proximal_shrink_factor(recipe.lr_at(self._round), recipe.proximal_step_weight)
        return self._shared.expand_correction(add_proximal_step(None, self._global_model, shrink_factor))

    @property
    def _global_model(self) -> Vector:
        return self._shared.extract(self._models[0])

    def _average(self, peers: list[int], trained: torch.Tensor) -> PeerCounts:
        """Add the mean of the updates that have not diverged to all models, and return the bytes of each update."""
        updates = self._shared.extract(trained) - self._global_model
        sizes = np.zeros(self._problem.peers, dtype=np.int64)
        for peer, update, model in zip(peers, updates, trained, strict=True):
            self._shared.copy_private(model, self._models[peer])
            if self._compression is None:
                sizes[peer] = self._shared.layout.framed_bytes
            else:
                sizes[peer] = self._compression.transmit(peer, self._round, update)
        weights = np.ones(len(peers))
        if self._problem.recipe.sample_weight_fn is not None:
            weights *= self._problem.counts[peers]
        weights[self._exclude_diverged(peers, trained)] = 0
        if weights.any():
            mean_update = torch.from_numpy(weights / weights.sum()).to(updates) @ updates
            self._shared.copy_into(self._global_model + mean_update, self._stored)
        return sizes

    def _exclude_diverged(self, peers: list[int], trained: torch.Tensor) -> list[int]:
        """Reset and count the peers whose trained models have diverged, and return their positions in `peers`."""
        parameters = self._shared.parameters
        norms = torch.linalg.vector_norm(parameters.extract(trained), dim=1).tolist()
        start_norm = float(torch.linalg.vector_norm(parameters.extract(self._models[0])))
        positions = find_diverged_clients(norms, start_norm, self._steps[peers].tolist())
        diverged = [peers[position] for position in positions]
        for peer in diverged:
            self._trainer.reset_optimizer(peer)
        self._divergence.record_round(self._round, diverged, ())
        return positions

    def _traffic(self, timed: TimedRound, update_bytes: PeerCounts) -> ExchangeTraffic:
        model_bytes = self._shared.layout.framed_bytes
        if self._problem.recipe.has_server:
            return server_traffic(model_bytes, timed.downloads, update_bytes)
        return ring_traffic(self._problem.peers, model_bytes)

    def _measure(self, timed: TimedRound, losses: PeerFloats, traffic: ExchangeTraffic, is_due: bool) -> RoundReport:
        """Return the report of the current round, with test scores if an evaluation `is_due`."""
        peers = self._problem.peers
        present = np.flatnonzero(timed.present).tolist()
        steps = np.zeros(peers, dtype=np.int64)
        steps[timed.contributors] = self._steps[timed.contributors]
        train_s = steps * np.array(self._network.step_s)
        models = stored_rows(select_models(self._models, present))
        average = models.mean(0, dtype=torch.float64)
        scores = self._evaluate(present, models, average) if is_due and self._problem.test is not None else {}
        return RoundReport(
            round=self._round,
            present=timed.present,
            steps=steps,
            train_loss=losses,
            neighbors=traffic.neighbors,
            neighbor_distance=np.full(peers, np.nan),
            arcs=traffic.arcs,
            share_bytes=traffic.share_bytes,
            bytes_sent=traffic.sent,
            bytes_received=traffic.received,
            wall_s=0.0,
            train_s=train_s,
            wait_s=timed.end_s - timed.start_s - train_s,
            mix_s=np.zeros(peers),
            simulated_time_s=np.full(peers, timed.end_s),
            models=lambda: self._models,
            memory=self._trainer.state_dict,
            **model_fields(self._shared.parameters, models, average),
            **scores,
        )

    def _evaluate(self, present: list[int], models: torch.Tensor, average: Vector) -> dict[str, Any]:
        [of_average] = self._trainer.evaluate(present[:1], average.to(models.dtype)[None])
        evaluations = [of_average] * len(present)
        if not self._shared.is_full_model:
            evaluations = self._trainer.evaluate(present, models)
        by_peer = dict(zip(present, evaluations, strict=True))
        return evaluation_fields(self._problem.peers, by_peer, of_average, average)

    def _state_dict(self) -> StateTensors:
        """Return the state between two rounds. No message is in flight then, so there are no events to replay."""
        state = dict(self._trainer.state_dict())
        if self._compression is not None:
            state |= self._compression.state_dict()
        return {**state, **ReplayPosition(0, self._now, self._problem.recipe.rounds).checkpoint_state()}

    def _final_state(self) -> FinalState:
        failures = dict(self._divergence.failures)
        if self._dropped:
            failures["missing"] = self._dropped
        return FinalState(self._models, self._round, failures, {"simulated_s": self._now}, self._state_dict())
