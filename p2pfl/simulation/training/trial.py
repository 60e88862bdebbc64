"""Tests whether a fast training path gives the same result as the reference step of `TorchLearner`."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import msgspec
import numpy as np
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from p2pfl.data.examples import is_sequences
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.nested import tensors_in
from p2pfl.errors import suppress_warnings
from p2pfl.learning.modules import copy_module, gradient_hooks, has_only_known_layers, preserve_rng_state
from p2pfl.simulation.setup.problem import Problem
from p2pfl.vectors.layout import module_to_vector

_BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d)
_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
_TRIAL_SAMPLES = 8
_WEIGHT_NOISE = 0.01  # added to the weights, because a last layer of zeros would hide all earlier layers
_TOLERANCE = {torch.float32: 5e-3, torch.float64: 1e-8}  # relative to the change of a tensor in the trial step
_BIAS_SCALE = 0.1


class _Trainer(Protocol):
    def train(self, round: int, peers: Sequence[int], rows: Sequence[torch.Tensor]) -> list[float]: ...


def reference_only_reason(problem: Problem) -> str | None:
    """Return why no fast path can be tried, or None. The reason is empty if it is normal for a built-in model."""
    train = problem.data.train
    if problem.recipe.optimizer_config.optimizer.own is not None:
        return "the optimizer is custom, and only sgd, adam and adamw can update many peers at once"
    if problem.recipe.drop_last:
        return ""
    if problem.recipe.class_weight:
        return "the classes are weighted"
    if problem.recipe.mixed_precision:
        return "mixed precision is enabled"
    if isinstance(train, LazyExamples):
        return f"batches are read on demand, because {train.reason}"
    if problem.of_object:
        return "" if is_sequences(train.targets) else "the model takes the targets or returns more than one tensor"
    return None


def trial_failure(
    problem: Problem, make_trainer: Callable[[Problem], _Trainer], dtype: torch.dtype, device: torch.device
) -> str:
    """Take one step for two peers with a fast path and with the reference, and return how they differ, or "".

    The step uses plain SGD, because Adam would magnify rounding errors. All paths share the optimizer code.
    """
    trial = _trial_problem(problem)
    try:
        with preserve_rng_state(device, seed=0), suppress_warnings("Converting a tensor with requires_grad"):
            return _side_effect(trial, dtype) or _difference(trial, make_trainer(trial), dtype, device)
    except Exception as error:  # a custom module that fails on a fast path may still train with the reference step
        text = str(error).strip().partition("\n")[0] or type(error).__name__
        if "randomness" in text:
            return "the model's forward pass uses random numbers (for example, dropout)"
        if "Batching rule not implemented for aten::" in text:
            return f"torch.func.vmap does not support the operation {text.partition('::')[2].partition('.')[0]}"
        return text.rstrip(".")


def _trial_problem(problem: Problem) -> Problem:
    parts = [part for part in problem.parts if len(part)]
    size = min(_TRIAL_SAMPLES, problem.recipe.batch_size)
    train = problem.data.train.subset(torch.from_numpy(np.concatenate([np.resize(parts[k], size) for k in (0, -1)])))
    # Weight decay shows whether a path skips parameters without a gradient.
    optimizer = "sgd:weight_decay=0.5" if problem.recipe.optimizer_config.optimizer.decay else "sgd"
    recipe = msgspec.structs.replace(
        problem.recipe, peers=2, rounds=1, steps=1, lr=1.0, optimizer=optimizer, lr_schedule="constant"
    )
    data = replace(problem.data, train=train)
    problem = replace(problem, build=partial(copy_module, problem.build()))  # the trial must not change any real module
    return replace(problem, recipe=recipe, data=data, parts=tuple(np.split(np.arange(2 * size), 2)), test=None)


def _side_effect(trial: Problem, dtype: torch.dtype) -> str:
    """Return what the forward pass changes in the model or the loss, which the peers of a block would share."""
    module = trial.build_as(dtype).train()
    if any(map(gradient_hooks, module.parameters())):  # a hook such as clipping may have no effect in the trial step
        return "a parameter has a gradient hook"
    if has_only_known_layers(module) and not isinstance(trial.loss, nn.Module) and not [*module.buffers()]:
        return ""
    step = trial.batch_loss(module)
    inputs, targets = step.prepare(*trial.data.train.batch(torch.from_numpy(trial.parts[0])))
    watched = nn.ModuleDict({"model": module, **({"loss": step.loss} if isinstance(step.loss, nn.Module) else {})})
    before = _snapshot(watched)
    calls = _UnsupportedCalls(module)
    with calls:
        step(inputs, targets)
    if calls.reason:
        return calls.reason
    changed = [
        name for name, (value, state) in _snapshot(watched).items() if before.get(name, (None, None))[1] != state
    ]
    return f"the forward pass modifies {changed[0]}" if changed else ""


class _UnsupportedCalls(TorchFunctionMode):
    """A torch function mode that notices calls whose effect a block would lose, perhaps only after the trial step."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self._counts = {id(count) for name, count in module.named_buffers() if name.endswith("num_batches_tracked")}
        self.reason = ""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        # Reading a property arrives as its `__get__`, which the type hints of PyTorch lack.
        if func in (torch.Tensor.register_hook, torch.Tensor.requires_grad.__get__):  # type: ignore[attr-defined]
            self.reason = "the forward pass registers a gradient hook, or reads requires_grad"
        elif func is not torch.Tensor.add_ and not self._counts.isdisjoint(map(id, tensors_in((args, kwargs)))):
            self.reason = "the forward pass reads num_batches_tracked"
        return func(*args, **(kwargs or {}))


def _snapshot(module: nn.Module) -> dict[str, tuple[object, object]]:
    """Return each attribute, parameter and buffer, and a value that changes when it is replaced or written to."""
    snapshot: dict[str, tuple[object, object]] = {}
    for prefix, layer in module.named_modules():
        has_own_statistics = type(layer) in _BATCH_NORMS and layer.momentum is not None  # in each peer's row
        buffers = {
            name: value for name, value in layer._buffers.items() if not has_own_statistics or name not in _STATISTICS
        }
        for name, value in {**vars(layer), **layer._parameters, **buffers}.items():
            if isinstance(value, torch.Tensor) and value.layout == torch.strided:
                # Keeping the tensor alive prevents a replacement from getting the same address.
                snapshot[f"{prefix}.{name}"] = value.detach(), (value.data_ptr(), value._version)
            elif isinstance(value, bool | int | float | str):
                snapshot[f"{prefix}.{name}"] = value, repr(value)
    return snapshot


def _difference(trial: Problem, trainer: _Trainer, dtype: torch.dtype, device: torch.device) -> str:
    learners = [trial.make_learner(peer, dtype, device) for peer in range(2)]
    layout = learners[0].layout
    start = module_to_vector(learners[0].model, layout).cpu() + _WEIGHT_NOISE * torch.randn(2, layout.size, dtype=dtype)
    actual, expected = start.to(device, copy=True), torch.empty_like(start)
    trainer.train(0, (0, 1), actual.unbind())
    for learner, begin, end in zip(learners, start, expected, strict=True):
        learner.load(begin)
        learner.train(0, None, lambda: False)
        learner.parameters(end)
    rounding = 10 * torch.finfo(dtype).eps * float(expected.norm())
    errors, changes = layout.views(actual.cpu() - expected), layout.views(expected - start)
    for name, error in errors.items():
        # A bias before BatchNorm has the gradient 0, but rounding errors in proportion to the gradient of its weight.
        weight_change = changes.get(name.removesuffix("bias") + "weight", torch.zeros(()))
        change = float(changes[name].norm() + _BIAS_SCALE * weight_change.norm())
        if not float(error.norm()) <= _TOLERANCE[dtype] * change + rounding:
            return f"in a trial step, batched training gave {name!r} other values than plain PyTorch"
    return ""
