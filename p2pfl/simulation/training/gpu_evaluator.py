"""Evaluates many classifiers on a GPU without waiting for it in between, because every read stalls its queue."""

from collections.abc import Callable, Iterator, Mapping

import numpy as np
import torch

from p2pfl.data.examples import Examples, scale_pixels
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.sparse_examples import SparseExamples
from p2pfl.learning.devices import is_gpu, to_device
from p2pfl.learning.modules import has_only_known_layers
from p2pfl.learning.step.flat_module import FlatModule
from p2pfl.simulation.setup.engine_interface import PeerFloats
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.dense_evaluator import has_plain_targets
from p2pfl.simulation.training.fast_forward import fast_forward
from p2pfl.vectors.layout import load_constants

_MAX_CHUNK_BYTES = 256 << 20  # of the inputs that are on the GPU at one time


class GpuEvaluator:
    """An evaluator of the cross-entropy and the accuracy, for models that `create_gpu_evaluator` accepts."""

    def __init__(
        self, problem: Problem, examples: Examples, weights: torch.Tensor, flat: FlatModule, batch_size: int
    ) -> None:
        """Set up the evaluation. `weights` [samples] sum to 1, and samples of weight 0 are left out."""
        self._examples = examples
        self._weights = weights
        self._indices = weights.nonzero()[:, 0]
        self._flat = flat
        self._step = problem.batch_loss(flat.module.eval())
        self._batch_size = batch_size

    @torch.no_grad()
    def evaluate(
        self, vectors: torch.Tensor, buffers: Callable[[int], Mapping[str, torch.Tensor]]
    ) -> tuple[PeerFloats, PeerFloats]:
        """Return the loss, or NaN, and the accuracy of each of the models [models, size].

        `buffers` returns a row's integer buffers.
        """
        totals = self._flat.vector.new_zeros(len(vectors), 2)
        for inputs, targets, weights in self._chunks():
            for row, vector in enumerate(vectors):
                self._flat.load(vector)
                if constants := buffers(row):
                    load_constants(self._flat.module, constants)
                batches = torch.split(inputs.clone(), self._batch_size)  # a layer may work in place
                outputs = torch.cat([self._step.forward(batch, None) for batch in batches])
                totals[row, 0] += torch.nn.functional.cross_entropy(outputs, targets, reduction="none") @ weights
                totals[row, 1] += (outputs.argmax(1) == targets).sum()
        losses, correct = totals.cpu().double().numpy().T
        return np.where(np.isfinite(losses), losses, np.nan), correct / len(self._indices)

    @torch.no_grad()
    def has_class_outputs(self) -> bool:
        """Return whether the model has one output for each of the targets' classes."""
        outputs = self._step.forward(*self._step.prepare(*self._examples.batch(torch.arange(1))))
        return outputs.ndim == 2 and outputs.shape[1] > 1 and has_plain_targets(self._examples, outputs.shape[1])

    def _chunks(self) -> Iterator[tuple[torch.Tensor, torch.Tensor, torch.Tensor]]:
        batch_bytes = self._batch_size * self._examples.inputs[0].numel() * self._step.dtype.itemsize
        size = self._batch_size * max(1, _MAX_CHUNK_BYTES // batch_bytes)
        for indices in torch.split(self._indices, size):
            stored = (
                to_device(values.index_select(0, indices), self._step.device) for values in self._examples.tensors()
            )
            inputs, targets = self._step.prepare(*map(scale_pixels, stored))
            yield inputs, targets.long(), self._weights[indices].to(self._step.device, self._step.dtype)


def create_gpu_evaluator(
    problem: Problem, examples: Examples, dtype: torch.dtype, device: torch.device, weights: torch.Tensor | None = None
) -> GpuEvaluator | None:
    """Return an evaluator on `examples`, or None unless a GPU runs a plain classifier with the default loss.

    Args:
        weights: The weight of each sample in the loss. The default is the mean.
    """
    is_custom = problem.of_object or problem.loss is not None or isinstance(examples, LazyExamples | SparseExamples)
    if not is_gpu(device) or is_custom or problem.recipe.mixed_precision or examples.targets.is_floating_point():
        return None
    flat = FlatModule(problem.build_as(dtype), device, problem.recipe.buffers)
    flat.leave_out_frozen(not problem.recipe.share)
    forward = fast_forward(problem, examples, dtype, device)
    if not forward.passed_trial and not has_only_known_layers(flat.module):  # the user's layers may be random
        return None
    if weights is None:
        weights = torch.full((len(examples),), 1 / len(examples), dtype=torch.float64)
    evaluator = GpuEvaluator(problem, examples, weights, flat, forward.batch_size)
    return evaluator if evaluator.has_class_outputs() else None
