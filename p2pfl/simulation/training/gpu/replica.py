"""Defines the copy of the user's module with which one lane computes the gradients of its current peer."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import nn

from p2pfl.data.nested import map_tensors
from p2pfl.errors import FastPathMismatch
from p2pfl.learning.step.flat_module import FlatModule
from p2pfl.simulation.setup.problem import Problem
from p2pfl.torch_fallbacks import copy_each


class LaneTensors(NamedTuple):
    """The tensors through which a trainer and a lane communicate. They stay in place, because graphs refer to them."""

    vector: torch.Tensor  # [size]
    gradient: torch.Tensor  # [size]
    integer_buffers: Mapping[str, torch.Tensor]
    batch: tuple[Any, Any]  # the inputs and the targets, with space for the largest batch
    loss_sum: torch.Tensor  # []
    loss_scale: torch.Tensor | None  # []


class Replica:
    """An unchanged module whose tensors are views of a lane's tensors.

    Attributes:
        module: The module.
        trained_names: The parameters that have received a gradient, which is known after the first step.
    """

    def __init__(self, problem: Problem, tensors: LaneTensors) -> None:
        self._tensors = tensors
        self._flat = flat_module(problem, tensors.vector.dtype, tensors.vector.device)
        self._flat.move_into(tensors.vector)
        self.module = self._flat.module
        for name, values in tensors.integer_buffers.items():
            self.module.get_buffer(name).data = values
        self._loss = problem.batch_loss(self.module)
        self._parameters = {name: each for name, each in self.module.named_parameters() if each.requires_grad}
        self._gradients = self._flat.layout.views(tensors.gradient)
        self.trained_names: list[str] | None = None

    def step(self, batch_size: int) -> None:
        """Write the gradient of the lane's batch, and add its loss to the sum."""
        tensors = self._tensors
        batch = map_tensors(lambda values: values[:batch_size], tensors.batch)
        with torch.enable_grad(), seeded_dropout(self.module):
            loss = self._loss(*self._loss.prepare(*batch))
            scaled_loss = loss if tensors.loss_scale is None else loss * tensors.loss_scale
            scaled_loss.backward()  # type: ignore[no-untyped-call]  # not annotated in torch
        tensors.loss_sum.add_(loss.detach().reshape(()))
        self._store_gradients()
        self._flat.sync()
        for name, values in tensors.integer_buffers.items():
            buffer = self.module.get_buffer(name)
            if buffer.data_ptr() != values.data_ptr():  # the module has assigned to its `data`
                buffer.data = values.copy_(buffer)

    def _store_gradients(self) -> None:
        gradients = {name: each.grad.to_dense() for name, each in self._parameters.items() if each.grad is not None}
        if self.trained_names is None:
            self.trained_names = list(gradients)
        if self.trained_names != list(gradients):
            raise FastPathMismatch("the parameters that have a gradient differ between batches")
        copy_each([self._gradients[name] for name in gradients], list(gradients.values()))
        self.module.zero_grad()


def flat_module(problem: Problem, dtype: torch.dtype, device: torch.device) -> FlatModule:
    """Return a new module in training mode, with the vector that a learner has."""
    flat = FlatModule(problem.build_as(dtype).train(), device, problem.recipe.buffers)
    flat.leave_out_frozen(not problem.recipe.share)
    return flat


@contextmanager
def seeded_dropout(module: nn.Module) -> Iterator[None]:
    """Turn off cuDNN inside the `with` block if one of the module's recurrent layers has dropout.

    cuDNN keeps one random state for all streams, and frees it whenever PyTorch is seeded, even if a graph uses it.
    """
    was_enabled = torch.backends.cudnn.enabled
    if any(isinstance(layer, nn.RNNBase) and layer.dropout for layer in module.modules()):
        torch.backends.cudnn.enabled = False
    try:
        yield
    finally:
        torch.backends.cudnn.enabled = was_enabled
