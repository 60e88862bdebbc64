"""Fits a user's data and a user's module to each other before training.

p2pfl converts arrays to a standard form: pixels are scaled, and regression targets become a column. A module that was
written for plain PyTorch may expect the data as it was given instead. A trial batch decides which form is used.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from p2pfl.data.examples import Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.errors import ModelError, suppress_warnings
from p2pfl.learning.learner import Loss
from p2pfl.learning.modules import copy_module, lazy_tensor_names, preserve_rng_state
from p2pfl.learning.step.dry_run import run_with_conversions, trial_batch
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.seeds import derive_seed

_TRIAL_SAMPLES = 8
_LOSS_TOLERANCE = 1e-5  # relative difference between two losses that is attributed to rounding
_BROADCASTING_LOSSES = (functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss)


class _Trial(NamedTuple):
    loss: float
    largest_tensor: int  # the number of elements in the largest tensor that the loss function created


def select_examples(model: nn.Module, loss: Loss | None, examples: Examples, batch_size: int) -> Examples:
    """Return the converted samples, unless the samples as the user gave them work and give a different loss.

    The converted samples are also kept if the loss function broadcasts the given targets against the outputs. They are
    not kept if the user has a collate function, which may build each batch differently.
    """
    given = examples.given
    if not isinstance(given, LazyExamples) or not len(examples):
        return examples
    size = min(batch_size, _TRIAL_SAMPLES)
    as_given = _try_examples(model, loss, given, size, may_convert=False)
    converted = _try_examples(model, loss, examples, size, may_convert=True)
    is_lazy = isinstance(examples, LazyExamples)
    if as_given is not None and (
        converted is None
        or given.loader.collate is not None
        or not (
            math.isclose(as_given.loss, converted.loss, rel_tol=0 if is_lazy else _LOSS_TOLERANCE)
            or as_given.largest_tensor > converted.largest_tensor
        )
    ):
        return (
            given
            if is_lazy
            else replace(given, reason="the model or the loss needs the samples in their original form")
        )
    if not is_lazy and any(parameter.dtype == torch.float64 for parameter in model.parameters()):
        return _with_full_precision(examples, given)
    return examples


def _try_examples(
    model: nn.Module, loss: Loss | None, examples: Examples, size: int, *, may_convert: bool
) -> _Trial | None:
    """Train a copy of the model on one batch, and return the result, or None if that fails."""
    try:
        step = BatchLoss(copy_module(model).train(), loss)
        with preserve_rng_state(step.device, seed=0), suppress_warnings():
            inputs, targets = step.prepare(*trial_batch(examples, size))
            outputs = run_with_conversions(step, inputs, targets) if may_convert else step.forward(inputs, targets)
            with _LargestTensorMode() as mode:
                value = step.compute(outputs, inputs, targets)
            value.backward()  # type: ignore[no-untyped-call]  # not annotated in torch
    except Exception:  # a custom module can raise any exception, which the dry run reports
        return None
    return _Trial(float(value.detach()), mode.elements)


class _LargestTensorMode(TorchFunctionMode):
    """A mode that records the number of elements in the largest tensor that any function returns."""

    elements = 0

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        created = [result] if isinstance(result, torch.Tensor) else []
        self.elements = max([self.elements, *(tensor.numel() for tensor in created)])
        if func in _BROADCASTING_LOSSES and len(args) > 1:
            self.elements = max(self.elements, math.prod(np.broadcast_shapes(args[0].shape, args[1].shape)))
        return result


def _with_full_precision(examples: Examples, given: LazyExamples) -> Examples:
    """Restore the float64 values that the standard form rounds to float32."""
    originals: Any = given.batch(torch.arange(len(given))) if _has_float64(given) else (None, None)
    inputs, targets = (
        original.reshape(rounded.shape) if getattr(original, "dtype", None) == torch.float64 else rounded
        for rounded, original in zip((examples.inputs, examples.targets), originals, strict=True)
    )
    return Examples(inputs, targets, examples.origin, examples.held_by)


def _has_float64(given: LazyExamples) -> bool:
    try:
        return any(getattr(values, "dtype", None) == torch.float64 for values in trial_batch(given, 1))
    except Exception:  # samples such as images can only be read after conversion
        return False


def initialize_lazy_layers(model: nn.Module, examples: Examples | None, seed: int) -> nn.Module:
    """Create the parameters of lazy layers by running the model on one sample, and return the model.

    Peers with the same seed get the same weights.

    Raises:
        ModelError: The model does not accept the sample, or does not use one of its lazy layers.
    """
    if examples is not None and lazy_tensor_names(model):
        was_training, step = model.training, BatchLoss(model.eval(), None)
        with preserve_rng_state(step.device, seed=0):
            inputs, targets = step.prepare(*trial_batch(examples, 1))
        with preserve_rng_state(step.device, derive_seed(seed, "lazy layers")), torch.no_grad():
            run_with_conversions(step, inputs, targets)
        model.train(was_training)
    if names := lazy_tensor_names(model):
        raise ModelError(
            f"the size of the lazy parameter {names[0]!r} is unknown, because its layer has not run. Call the model "
            "on one batch before passing it to p2pfl."
        )
    return model
