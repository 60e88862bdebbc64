"""Computes the gradient of the training loss over all samples."""

import torch

from p2pfl.learning.devices import widest_float_dtype
from p2pfl.learning.modules import eval_with_gradients, has_only_known_layers, preserve_rng_state
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.fast_forward import ForwardSettings, fast_forward
from p2pfl.simulation.training.objective_weights import group_samples_by_weight
from p2pfl.vectors.layout import load_vector_into_module

_MAX_BATCH_SIZE = 1000  # maximum number of samples per batch
_MAX_BATCH_ELEMENTS = 1 << 20  # maximum input elements per batch, since activations are kept for the backward pass


class FullGradient:
    """The full gradient of the training loss, averaged over peers, or over samples if peers are weighted by size."""

    def __init__(self, problem: Problem) -> None:
        recipe = problem.recipe
        self._device = problem.choose_device()
        self._dtype = torch.float64 if recipe.dtype == "float64" else torch.float32
        with preserve_rng_state(self._device, seed=0):
            self._module = eval_with_gradients(problem.build_as(self._dtype).to(self._device))
        self._layout = recipe.model_layout(self._module)
        self._trainable = [parameter for parameter in self._module.parameters() if parameter.requires_grad]
        self._examples = problem.data.train
        self._loss = BatchLoss(self._module, problem.loss)
        sample_elements = self._examples.first_input.numel()
        largest = min(_MAX_BATCH_SIZE, _MAX_BATCH_ELEMENTS // max(1, sample_elements))
        self._forward = fast_forward(problem, self._examples, self._dtype, self._device)
        if not self._forward.passed_trial and has_only_known_layers(self._module):
            self._forward = ForwardSettings(max(recipe.batch_size, largest))
        self._batches = [
            (batch, weight * len(batch) / len(indices))
            for indices, weight in group_samples_by_weight(problem)
            for batch in torch.split(indices, self._forward.batch_size)
        ]

    @property
    def num_parameters(self) -> int:
        """The number of trainable parameters."""
        return sum(parameter.numel() for parameter in self._trainable)

    def norm(self, vector: torch.Tensor, decay: float) -> float:
        """Return the norm of the full training gradient at a flat parameter vector [size].

        `decay` is the weight decay that is part of the objective.
        """
        load_vector_into_module(self._module, self._layout, vector.to(self._dtype))
        total = [decay * parameter.detach().to(widest_float_dtype(self._device)) for parameter in self._trainable]
        for indices, weight in self._batches:
            batch = self._loss.prepare(*self._examples.batch(indices))
            with self._forward.mode():
                loss = self._loss(*batch)
            for sum_, gradient in zip(
                total, torch.autograd.grad(loss, self._trainable, allow_unused=True), strict=True
            ):
                if gradient is not None:
                    sum_.add_(gradient, alpha=weight)
        return float(torch.cat([tensor.flatten() for tensor in total]).norm())
