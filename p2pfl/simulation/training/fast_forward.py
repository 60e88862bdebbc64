"""Finds the batch size and memory layout at which a model evaluates fast, with the results of the plain model."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import torch

from p2pfl.data.examples import Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.errors import suppress_warnings
from p2pfl.learning.devices import free_memory_bytes, is_gpu
from p2pfl.learning.modules import copy_module, perturbed_weights, preserve_rng_state
from p2pfl.learning.precision import full_precision_on_gpu
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.forward_cost import forward_cost
from p2pfl.simulation.training.function_overrides import channels_last_mode, image_layout

_MAX_BATCH_SIZE = 256  # larger batches save little, and a model may need memory for all pairs of samples
_MAX_ACTIVATION_BYTES = 8 << 20  # larger activations leave the CPU cache, and their memory is requested anew each time
_MAX_GPU_BATCH_SIZE = 2048
_USABLE_GPU_MEMORY = 0.1  # of the free memory, for the activations of a batch
_TOLERANCE = {torch.float32: 1e-4, torch.float64: 1e-10}  # relative to the largest value


class ForwardSettings(NamedTuple):
    """The way to run a model in evaluation mode."""

    batch_size: int
    is_channels_last: bool = False
    passed_trial: bool = False

    def mode(self, *, is_trial: bool = False) -> AbstractContextManager[Any]:
        """Return the context manager in which to run the model."""
        return channels_last_mode(checks_copies=is_trial) if self.is_channels_last else nullcontext()


def fast_forward(problem: Problem, examples: Examples, dtype: torch.dtype, device: torch.device) -> ForwardSettings:
    """Return faster settings than those of training if a trial on `examples` gives the same outputs and loss."""
    plain, is_lazy = ForwardSettings(problem.recipe.batch_size), isinstance(problem.data.train, LazyExamples)
    if is_lazy or isinstance(examples, LazyExamples) or problem.of_object or problem.recipe.mixed_precision:
        return plain
    if not (sample_bytes := forward_cost(problem, dtype).sample_bytes):
        return plain
    batches = max(1, _max_batch_size(sample_bytes, device) // plain.batch_size)
    with preserve_rng_state(device, seed=0), full_precision_on_gpu(device), suppress_warnings(".*"), torch.no_grad():
        step = BatchLoss(copy_module(problem.build_as(dtype)).to(device).eval(), problem.loss)
        is_channels_last = image_layout(step.model, dtype, device) == torch.channels_last
        fast = ForwardSettings(batches * plain.batch_size, is_channels_last, passed_trial=True)
        indices = torch.arange(min(fast.batch_size, len(examples)))
        try:
            with perturbed_weights(step.model):  # a last layer of zeros would hide all earlier layers
                is_same = (batches > 1 or is_channels_last) and all(
                    (actual - expected).abs().max() <= _TOLERANCE[dtype] * expected.abs().max()
                    for expected, actual in zip(*(_run(step, examples, indices, s) for s in (plain, fast)), strict=True)
                )
        except Exception:  # a custom module may depend on the batch size or the layout, or return several tensors
            return plain
    return fast if is_same else plain


def _max_batch_size(sample_bytes: int, device: torch.device) -> int:
    if is_gpu(device):
        return min(int(_USABLE_GPU_MEMORY * free_memory_bytes(device)) // sample_bytes, _MAX_GPU_BATCH_SIZE)
    return min(_MAX_ACTIVATION_BYTES // sample_bytes, _MAX_BATCH_SIZE)


def _run(
    step: BatchLoss, examples: Examples, indices: torch.Tensor, settings: ForwardSettings
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the outputs for some samples, and the sum of their losses."""
    outputs, losses = [], []
    for batch in indices.split(settings.batch_size):  # type: ignore[no-untyped-call]  # untyped in torch
        inputs, targets = step.prepare(*examples.batch(batch))
        with settings.mode(is_trial=True):
            outputs.append(step.forward(inputs, targets))
            losses.append(step.compute(outputs[-1], inputs, targets) * len(batch))
    return torch.cat(outputs), torch.stack(losses).sum()
