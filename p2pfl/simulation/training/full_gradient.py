"""Computes the gradient of the training loss over all samples, in parts that several processes can share."""

from collections.abc import Iterable
from functools import partial

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.learning.modules import has_only_known_layers, preserve_rng_state
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.runtime.processes import can_train_in_fork
from p2pfl.runtime.worker_pool import run_on_all_cores
from p2pfl.simulation.setup.engine_interface import GradientParts
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.fast_forward import ForwardSettings, fast_forward
from p2pfl.simulation.training.forward_cost import forward_cost
from p2pfl.vectors.layout import load_vector_into_module

GRADIENT_PARTS = 8  # of a gradient that several processes compute
MAX_PARALLEL_PARAMETERS = 1 << 20  # all parts are in memory at once
_MIN_PARALLEL_S = 0.2  # estimated time of a gradient from which several processes pay off
_MAX_BATCH_SIZE = 1000  # maximum number of samples per batch
_MAX_BATCH_ELEMENTS = 1 << 20  # maximum input elements per batch, since activations are kept for the backward pass


class FullGradient:
    """The full gradient of the training loss, averaged over peers, or over samples if peers are weighted by size."""

    def __init__(self, problem: Problem) -> None:
        recipe = problem.recipe
        self._device = problem.choose_device()
        self._dtype = torch.float64 if recipe.dtype == "float64" else torch.float32
        with preserve_rng_state(self._device, seed=0):
            self._module = problem.build_as(self._dtype).to(self._device).eval()
        for layer in self._module.modules():
            if isinstance(layer, torch.nn.RNNBase):  # cuDNN computes their gradients only in training mode
                layer.train().dropout = 0.0
        self._layout = recipe.model_layout(self._module)
        self._trainable = [parameter for parameter in self._module.parameters() if parameter.requires_grad]
        self._examples = problem.data.train
        self._loss = BatchLoss(self._module, problem.loss)
        sample_elements = self._examples.inputs[:1].numel()
        largest = min(_MAX_BATCH_SIZE, _MAX_BATCH_ELEMENTS // max(1, sample_elements))
        self._forward = fast_forward(problem, self._examples, self._dtype, self._device)
        if not self._forward.passed_trial and has_only_known_layers(self._module):
            self._forward = ForwardSettings(max(recipe.batch_size, largest))
        self._batches = [
            (batch, weight * len(batch) / len(indices))
            for indices, weight in _group_samples_by_weight(problem)
            for batch in torch.split(indices, self._forward.batch_size)
        ]
        seconds = forward_cost(problem, self._dtype)._replace(samples=len(self._examples)).seconds
        # The parts, and thus the rounding, depend only on the problem. A model that passed the trial of `fast_forward`
        # draws no random numbers, and its samples are in memory, so other processes can compute them.
        is_divisible = self._forward.passed_trial and self._device.type == "cpu"
        is_worthwhile = seconds >= _MIN_PARALLEL_S and self.num_parameters <= MAX_PARALLEL_PARAMETERS
        self._parts = GRADIENT_PARTS if is_divisible and is_worthwhile else 1
        self._workers = recipe.workers

    @property
    def num_parameters(self) -> int:
        """The number of trainable parameters."""
        return sum(parameter.numel() for parameter in self._trainable)

    def norm(self, vector: torch.Tensor, decay: float, from_workers: GradientParts | None = None) -> float:
        """Return the norm of the full training gradient at a flat parameter vector [size], accumulated in float64.

        Args:
            decay: The weight decay that is part of the objective.
            from_workers: A function that computes the parts at `vector` in the engine's workers.
        """
        self.load(vector)
        total = decay * torch.cat([p.detach().cpu().flatten() for p in self._trainable]).double().numpy()
        for gradient in self._compute_parts(from_workers):
            total += gradient
        return float(torch.from_numpy(total).norm())

    def load(self, vector: torch.Tensor) -> None:
        """Set the flat parameter vector [size] at which `compute_part` differentiates."""
        load_vector_into_module(self._module, self._layout, vector.to(self._dtype))

    def compute_part(self, part: int) -> npt.NDArray[np.float64]:
        """Return the weighted sum of the gradients of one part of the batches, as a flat array."""
        total = [torch.zeros(parameter.shape, dtype=torch.float64) for parameter in self._trainable]
        for indices, weight in self._batches[part :: self._parts]:
            batch = self._loss.prepare(*self._examples.batch(indices))
            with self._forward.mode():
                loss = self._loss(*batch)
            for sum_, gradient in zip(
                total, torch.autograd.grad(loss, self._trainable, allow_unused=True), strict=True
            ):
                if gradient is not None:
                    sum_.add_(gradient.cpu(), alpha=weight)
        return torch.cat([tensor.flatten() for tensor in total]).numpy()

    def _compute_parts(self, from_workers: GradientParts | None) -> Iterable[npt.NDArray[np.float64]]:
        parts = range(self._parts)
        if self._parts > 1 and self._workers != 1:
            if from_workers is not None:
                return from_workers()
            if can_train_in_fork():
                jobs = [partial(self._encode_part, part) for part in parts]
                return map(np.frombuffer, run_on_all_cores(jobs, self._workers))
        return map(self.compute_part, parts)

    def _encode_part(self, part: int) -> bytes:
        return self.compute_part(part).tobytes()


def _group_samples_by_weight(problem: Problem) -> list[tuple[torch.Tensor, float]]:
    """Group the training samples by their weight in the objective, and return each group's indices and total weight."""
    parts = [part for part in problem.parts if len(part)]
    if problem.recipe.sample_weight_fn is not None:
        return [(torch.from_numpy(np.concatenate(parts)), 1.0)]
    sizes = sorted({len(part) for part in parts})
    parts_by_size = [[part for part in parts if len(part) == size] for size in sizes]
    return [(torch.from_numpy(np.concatenate(group)), len(group) / len(parts)) for group in parts_by_size]
