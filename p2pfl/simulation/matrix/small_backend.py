"""Runs rounds of plain averaging on small models without tasks, whose dispatch would take longer than their work."""

import math
import time
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.averaging.mixing.divergence import may_have_diverged
from p2pfl.simulation.matrix.local_backend import LocalBackend, SharedRun
from p2pfl.simulation.matrix.pending_rounds import are_models_small
from p2pfl.simulation.matrix.rounds import MixReport, mixes_plainly
from p2pfl.simulation.matrix.rows import PlainRows, row_norms
from p2pfl.simulation.matrix.server_backend import ServerBackend
from p2pfl.simulation.matrix.worker_plan import WorkerPlan
from p2pfl.simulation.mixing.row_mixing import sums_of_squares
from p2pfl.simulation.setup.engine_interface import PeerFloats

_NORM_MARGIN = 1.01  # because the full check for divergence rounds its norms differently


def create_backend(run: SharedRun, plan: WorkerPlan, facts: dict[str, Any]) -> LocalBackend:
    """Return the fastest backend for a run on this machine."""
    if run.has_server_rows:
        return ServerBackend(run, plan, facts)
    if mixes_plainly(run.problem) and plan.count == 1 and are_models_small(run.rows.models):
        return SmallModelBackend(run, plan, facts)
    return LocalBackend(run, plan, facts)


class SmallModelBackend(LocalBackend):
    """A backend with the same bits as `LocalBackend`, to which it leaves rounds in which a model may have diverged."""

    def __init__(self, run: SharedRun, plan: WorkerPlan, facts: dict[str, Any]) -> None:
        super().__init__(run, plan, facts)
        assert isinstance(run.rows, PlainRows)
        self._plain = run.rows
        self._peers = list(range(run.problem.peers))
        self._trains_one_block = self._blocks == [self._peers] and run.problem.recipe.participation == 1
        self._arrays = [run.rows.models.numpy(), run.rows.previous_models.numpy()]
        self._equal_parts = np.full(run.problem.peers, 1 / run.problem.peers)
        self._share_bytes = self._copy_metric("share_bytes")

    def train(self, round: int, then_mix: bool) -> tuple[PeerFloats, PeerFloats]:
        if not self._trains_one_block:
            return super().train(round, then_mix)
        start_time = time.perf_counter()
        models, untrained = self._arrays
        untrained[:] = models
        losses = self._trainer.train(round, self._peers, self._plain.models, None)
        return np.array(losses), self._equal_parts * (time.perf_counter() - start_time)

    def mix(self, round: int) -> MixReport:
        start_time = time.perf_counter()
        rows = self._plain
        trained = self._arrays[0]
        self._arrays.reverse()  # mixing swaps the buffers
        if self._needs_full_check(trained):
            rows.metrics["begun_norm"][:] = row_norms(rows.previous_models, rows.parameter_count)
            rows.metrics["share_norm"][:] = row_norms(rows.models, rows.parameter_count)
            return super().mix(round)
        distances = rows.mix_healthy(round, trained)
        return MixReport(distances, self._equal_parts * (time.perf_counter() - start_time), self._share_bytes, ())

    def _needs_full_check(self, trained: npt.NDArray[Any]) -> bool:
        count = self._plain.parameter_count
        squares = sums_of_squares(trained[:, :count]).tolist()
        if not math.isfinite(sum(squares)):
            return True
        if count < trained.shape[1] and not np.isfinite(sums_of_squares(trained[:, count:])).all():
            return True
        return may_have_diverged([math.sqrt(min(squares)), _NORM_MARGIN * math.sqrt(max(squares))])
