"""Trains and evaluates rows of the model array in a worker process or a Ray actor."""

import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from functools import cache, partial
from itertools import groupby

import numpy as np
import torch

from p2pfl.learning.learner import DEFAULT_RNG_LOCK
from p2pfl.runtime.worker_pool import TaskResult
from p2pfl.simulation.matrix.rows import ModelRows
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import participants, server_rows
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.training.dense_evaluator import DenseEvaluator, create_dense_evaluator
from p2pfl.simulation.training.gpu_evaluator import GpuEvaluator, create_gpu_evaluator
from p2pfl.simulation.training.trainers import make_trainer
from p2pfl.simulation.training.training_loss import TrainingLossEvaluator
from p2pfl.simulation.training.vector_evaluator import VectorEvaluator
from p2pfl.vectors.row_views import row_index


class WorkerTasks:
    """The training and evaluation tasks of a worker, which write their results to the per-peer metric arrays."""

    def __init__(
        self,
        problem: Problem,
        path: str,
        rows: ModelRows,
        learner_state: LearnerStateTable,
        row_by_peer: Mapping[int, int] | None = None,
        *,
        is_verified: bool = True,
        has_server_rows: bool = False,
    ) -> None:
        """Build the trainer and the evaluator.

        Args:
            path: The training implementation, one of `trainers.TRAINING_PATHS`.
            learner_state: The state of the peers' learners.
            row_by_peer: The row of each peer, if it differs from the index of the peer.
            is_verified: Whether to compare a fast path with the reference step, which needs autograd.
            has_server_rows: Whether the rows are those of `server_rows`.
        """
        dtype, device = rows.models.dtype, rows.models.device
        self._rows, self._row_by_peer = rows, row_by_peer or {peer: peer for peer in range(problem.peers)}
        self._is_shard = row_by_peer is not None
        self._peers = problem.peers
        self._uses_generator = path in ("captured", "learners")
        self.trainer = make_trainer(path, problem, dtype, device, learner_state, is_verified)
        self._evaluator = _create_evaluator(problem, dtype, device)
        self._training_loss = cache(partial(TrainingLossEvaluator, problem, dtype, device))
        self._learner_state, self._peer_by_row = learner_state, {row: peer for peer, row in self._row_by_peer.items()}
        self._participants = partial(participants, problem.recipe, problem.peers)
        self._server_rows = partial(server_rows, problem.recipe, problem.peers) if has_server_rows else None
        self.block_size = self.trainer.peers_per_block
        self.evaluation_block_size = self._evaluator.block_size if isinstance(self._evaluator, DenseEvaluator) else 1

    def train(self, round: int, peers: Sequence[int]) -> TaskResult:
        """Train a block of peers for one round, and record their training losses and times."""
        takes_part = self._participants(round).tolist()
        row_by_peer = self._rows_of_round(round)
        if absent := [row_by_peer[peer] for peer in peers if not takes_part[peer]]:
            with self._rows.training(round, absent):  # their unchanged models count as trained
                self._rows.metrics["train_s"][absent], self._rows.metrics["train_loss"][absent] = 0, np.nan
        if not (peers := [peer for peer in peers if takes_part[peer]]):
            return ()
        rows = [row_by_peer[peer] for peer in peers]
        start_time = time.perf_counter()
        with (
            DEFAULT_RNG_LOCK if self._uses_generator else nullcontext(),
            self._rows.training(round, rows) as (vectors, correction),
        ):
            losses = self.trainer.train(round, peers, vectors, correction)
        index = row_index(rows)
        self._rows.metrics["train_s"][index] = (time.perf_counter() - start_time) / len(peers)
        self._rows.metrics["train_loss"][index] = losses
        return ()

    def _rows_of_round(self, round: int) -> Mapping[int, int]:
        if self._server_rows is None:
            return self._row_by_peer
        return {peer: row for row, peer in enumerate(self._server_rows(round))}

    def evaluate(self, begin: int, end: int) -> TaskResult:
        """Evaluate the models in rows `begin` to `end`, and record their test losses and accuracies."""
        models, metrics = self._rows.models, self._rows.metrics
        if isinstance(self._evaluator, GpuEvaluator):
            scores = self._evaluator.evaluate(models[begin:end], lambda index: self._buffers(begin + index))
            metrics["test_loss"][begin:end], metrics["test_accuracy"][begin:end] = scores
        elif not isinstance(self._evaluator, DenseEvaluator):
            for row in range(begin, end):
                metrics["test_loss"][row], metrics["test_accuracy"][row] = self.evaluate_model(models[row], row)
        elif self._is_shard:
            self._evaluate_in_full_blocks(self._evaluator, range(begin, end))
        else:
            rows = slice(begin, end)
            metrics["test_loss"][rows], metrics["test_accuracy"][rows] = self._evaluator.evaluate(models[rows])
        return ()

    def _evaluate_in_full_blocks(self, evaluator: DenseEvaluator, shard_rows: range) -> None:
        """Evaluate a shard's models with zeros in place of the other shards' models, so that they round alike."""
        models = self._rows.models
        metrics = self._rows.metrics
        size = evaluator.block_size
        for number, group in groupby(shard_rows, key=lambda row: self._peer_by_row[row] // size):
            rows = list(group)
            places = [self._peer_by_row[row] % size for row in rows]
            block = models.new_zeros(min(size, self._peers - number * size), models.shape[1])
            block[places] = models[rows]
            losses, accuracies = evaluator.evaluate(block)
            metrics["test_loss"][rows], metrics["test_accuracy"][rows] = losses[places], accuracies[places]

    def training_losses(self, begin: int, end: int) -> TaskResult:
        """Return the losses on all training data of the models in rows `begin` to `end`, or NaN if that fails."""
        try:
            models = self._rows.models[begin:end]
            return tuple(self._training_loss().losses(models, lambda index: self._buffers(begin + index)).tolist())
        except Exception:  # a measurement must not end the run, and the recorder has tried the model before
            return (np.nan,) * (end - begin)

    def evaluate_model(self, model: torch.Tensor, row: int = 0) -> tuple[float, float]:
        """Return the test loss and accuracy of a model with a row's integer buffers, with NaN if unavailable."""
        assert self._evaluator is not None  # only called if there is a test set
        if isinstance(self._evaluator, DenseEvaluator):
            losses, accuracies = self._evaluator.evaluate(model[None])
            return float(losses[0]), float(accuracies[0])
        if isinstance(self._evaluator, GpuEvaluator):
            losses, accuracies = self._evaluator.evaluate(model[None], lambda _: self._buffers(row))
            return float(losses[0]), float(accuracies[0])
        result = self._evaluator.evaluate(model, self._buffers(row), only_accuracy=True)
        return np.nan if result.loss is None else result.loss, np.nan if result.accuracy is None else result.accuracy

    def _buffers(self, row: int) -> dict[str, torch.Tensor]:
        return self._learner_state.buffers(self._peer_by_row[row])


def _create_evaluator(
    problem: Problem, dtype: torch.dtype, device: torch.device
) -> DenseEvaluator | GpuEvaluator | VectorEvaluator | None:
    """Return the fastest evaluator for the test set, or None if there is no test set."""
    if problem.test is None:
        return None
    if "accuracy" not in problem.task_metrics:
        arguments = problem, problem.test, dtype, device
        if evaluator := create_dense_evaluator(*arguments) or create_gpu_evaluator(*arguments):
            return evaluator
    return VectorEvaluator(problem, dtype, device, problem.test)
