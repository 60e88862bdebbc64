"""Scores the peers' models on their clients' own test data."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch

from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.simulation.setup.engine_interface import PeerFloats
from p2pfl.simulation.setup.problem import Problem
from p2pfl.telemetry.run_folder.outcome import Score
from p2pfl.telemetry.run_folder.tables import OWN_TEST_COLUMNS
from p2pfl.vectors.layout import ModelLayout


@dataclass(frozen=True)
class OwnTestScores:
    """The scores of the peers' models on their clients' own test data.

    Attributes:
        scores: `own_accuracy` and `own_loss` over the peers, as far as they are known.
        by_peer: Each client's `accuracy`, `loss` and number of `samples`.
    """

    scores: Mapping[str, Score]
    by_peer: Mapping[str, Mapping[str, float | None]]


class OwnTestEvaluator:
    """An evaluator of each peer's model on that peer's test samples. A pooled model is scored for every client."""

    def __init__(self, problem: Problem, layout: ModelLayout) -> None:
        self._problem, self._layout = problem, layout
        self._is_pooled = problem.recipe.algorithm == "pooled"
        self.columns = OWN_TEST_COLUMNS if problem.own_tests and not self._is_pooled else ()

    def per_peer(self, vectors: torch.Tensor, peers: Sequence[int]) -> dict[str, PeerFloats]:
        """Return the `columns` of metrics.csv, with NaN for peers that are not in `peers` or have no test samples."""
        scores = self._scores(vectors, peers)
        rows = [[scores.get(name, {}).get(key) for key in ("accuracy", "loss")] for name in self._problem.names]
        return dict(zip(self.columns, np.array(rows, dtype=np.float64).T, strict=True))

    def summarize(self, vectors: torch.Tensor, peers: Sequence[int]) -> OwnTestScores:
        """Return the scores of the given peers."""
        by_peer = self._scores(vectors, peers)
        scores = {}
        for name, worst in (("accuracy", min), ("loss", max)):
            if values := [value for each in by_peer.values() if (value := each[name]) is not None]:
                scores[f"own_{name}"] = Score(sum(values) / len(values), worst(values))
        return OwnTestScores(scores, by_peer)

    def _scores(self, vectors: torch.Tensor, peers: Sequence[int]) -> Mapping[str, Mapping[str, float | None]]:
        tests, scores = self._problem.own_tests, {}
        rows = dict.fromkeys(tests, 0) if self._is_pooled else {self._problem.names[peer]: peer for peer in peers}
        with single_threaded():
            for name in filter(tests.__contains__, rows):
                self._learner.load(vectors[rows[name]])
                result = self._learner.evaluate_on(tests[name])
                scores[name] = {"accuracy": result.accuracy, "loss": result.loss, "samples": len(tests[name])}
        return scores

    @cached_property
    def _learner(self) -> TorchLearner:
        problem, recipe = self._problem, self._problem.recipe
        metrics = {name: metric for name, metric in problem.task_metrics.items() if name == "accuracy"}
        learner = TorchLearner(
            problem.build(),
            None,
            problem.test,
            loss=problem.loss,
            metrics=metrics,
            batch_size=recipe.batch_size,
            buffers=recipe.buffers,
            device=problem.choose_device(),
        )
        learner.leave_out_frozen(self._layout.whole is not None)
        return learner
