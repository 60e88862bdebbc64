"""Evaluates the flat model vectors of simulated peers with the code of live peers, but at a faster batch size."""

from collections.abc import Mapping
from types import MappingProxyType

import torch

from p2pfl.data.examples import Examples
from p2pfl.learning.learner import Evaluation, Metric
from p2pfl.learning.step.evaluation import Evaluator
from p2pfl.learning.step.flat_module import FlatModule
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.fast_forward import fast_forward
from p2pfl.vectors.layout import load_constants


class VectorEvaluator:
    """An evaluator that loads model vectors into one module and scores them on a dataset."""

    def __init__(self, problem: Problem, dtype: torch.dtype, device: torch.device, examples: Examples) -> None:
        self._flat = FlatModule(problem.build_as(dtype), device, problem.recipe.buffers)
        self._flat.leave_out_frozen(not problem.recipe.share)
        self._step = problem.batch_loss(self._flat.module)
        self._forward = fast_forward(problem, examples, dtype, device)
        self._metrics = problem.task_metrics
        self.use_examples(examples)

    def use_examples(self, examples: Examples) -> None:
        """Score the following models on other samples of the same kind."""
        self._evaluator = Evaluator(self._step, examples, self._forward.batch_size, caches=True)

    def loss(self, vector: torch.Tensor, buffers: Mapping[str, torch.Tensor]) -> float | None:
        """Return the loss of a model vector with the given integer buffers, or None if it is not finite."""
        return self._evaluate(vector, buffers, {}).loss

    def evaluate(
        self,
        vector: torch.Tensor,
        buffers: Mapping[str, torch.Tensor] = MappingProxyType({}),
        *,
        only_accuracy: bool = False,
    ) -> Evaluation:
        """Evaluate a model vector with the given integer buffers. `only_accuracy` skips the task's other metrics."""
        metrics = {name: f for name, f in self._metrics.items() if name == "accuracy" or not only_accuracy}
        return self._evaluate(vector, buffers, metrics)

    def _evaluate(
        self, vector: torch.Tensor, buffers: Mapping[str, torch.Tensor], metrics: Mapping[str, Metric]
    ) -> Evaluation:
        self._flat.load(vector)
        if buffers:
            load_constants(self._flat.module, buffers)
        with self._forward.mode():
            return self._evaluator(metrics)
