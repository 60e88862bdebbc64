"""Runs the rounds of FedAvg's server on an array that has rows only for the sampled clients."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from p2pfl.simulation.matrix.local_backend import LocalBackend, SharedRun
from p2pfl.simulation.matrix.worker_plan import WorkerPlan
from p2pfl.simulation.setup.engine_interface import PeerCounts, PeerFloats
from p2pfl.simulation.setup.round_topologies import server_rows
from p2pfl.simulation.training.trainers import discards_learners


class ServerBackend(LocalBackend):
    """A backend whose rows all have the global model between rounds. See `server_rows` for their order in a round."""

    def __init__(self, run: SharedRun, plan: WorkerPlan, facts: dict[str, Any]) -> None:
        super().__init__(run, plan, facts)
        self._sampled_count = run.problem.recipe.participant_count(run.problem.peers)
        self._is_pinned &= not discards_learners(run.problem)
        self._peer_by_row: list[int] = []  # in the current round

    def train(self, round: int, then_mix: bool) -> tuple[PeerFloats, PeerFloats]:
        self._peer_by_row = server_rows(self._problem.recipe, self._problem.peers, round)
        sampled = self._peer_by_row[: self._sampled_count]
        if self._is_pinned:
            workers = self._workers.count
            self._blocks = [[peer for peer in sampled if peer % workers == worker] for worker in range(workers)]
        else:
            size = self._trainer.peers_per_block
            self._blocks = [sampled[start : start + size] for start in range(0, len(sampled), size)]
        losses, seconds = super().train(round, then_mix)
        return self._by_peer(losses, np.nan), self._by_peer(seconds, 0.0)

    def norms(self) -> tuple[PeerFloats, PeerFloats]:
        trained_norms, start_norms = super().norms()
        return self._by_peer(trained_norms, np.nan), self._by_peer(start_norms, np.nan)

    def training_losses(self, block_size: int) -> None:
        """Return None, because there is only one model to evaluate."""

    def vectors(self, copy: bool = False) -> torch.Tensor:
        return self._rows.models[0].to("cpu", copy=copy).expand(self._problem.peers, -1)

    def _row_weights(self, excluded: Sequence[int]) -> PeerCounts:
        return super()._row_weights(excluded)[self._peer_by_row]

    def _has_equal_models(self) -> bool:
        return True

    def _score_each(self) -> tuple[PeerFloats, PeerFloats, float, float]:
        """Score the global model with the integer buffers of each peer."""
        tasks = [("evaluate_first", (peer,)) for peer in range(self._problem.peers)]
        losses, accuracies = np.array(self._workers.run_tasks(tasks), dtype=np.float64).T
        return losses, accuracies, float(losses[0]), float(accuracies[0])

    def _by_peer(self, by_row: PeerFloats, of_others: float) -> PeerFloats:
        values = np.full(self._problem.peers, of_others)
        values[self._peer_by_row[: self._sampled_count]] = by_row[: self._sampled_count]
        return values
