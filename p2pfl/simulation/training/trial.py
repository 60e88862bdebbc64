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
from p2pfl.learning.modules import copy_module, gradient_hooks, preserve_rng_state, runs_user_code
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.runtime.random_state import python_rng_states
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.python_state import StateSnapshot
from p2pfl.vectors.layout import module_to_vector

_BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d)
_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
_TRIAL_SAMPLES = 8
_WEIGHT_NOISE = 0.01  # added to the weights, because a last layer of zeros would hide all earlier layers
TOLERANCE = {torch.float32: 5e-3, torch.float64: 1e-8}  # relative to the change of a tensor in training
_BIAS_SCALE = 0.1


class _Trainer(Protocol):
    def train(self, round: int, peers: Sequence[int], rows: Sequence[torch.Tensor]) -> list[float]: ...


def learners_only_reason(problem: Problem) -> str:
    """Return which setting excludes every fast path on every device, or an empty string."""
    if problem.fast_path_mismatch:
        return problem.fast_path_mismatch
    if problem.recipe.optimizer_config.optimizer.own is not None:
        return "the optimizer is custom, and only sgd, adam and adamw can update many peers at once"
    if problem.recipe.class_weight:
        return "the classes are weighted"
    if problem.recipe.has_prox_in_loss:
        return "reset_optimizer makes prox a term of the loss"
    return ""


def reference_only_reason(problem: Problem) -> str | None:
    """Return why the peers cannot be stacked, or None. The reason is empty if it is normal for a built-in model."""
    train = problem.data.train
    if reason := learners_only_reason(problem):
        return reason
    if problem.recipe.drop_last:
        return ""
    if problem.recipe.mixed_precision:
        return "mixed precision is enabled"
    if problem.recipe.max_grad_norm:
        return "the gradients are clipped"
    if isinstance(train, LazyExamples):
        return f"batches are read on demand, because {train.reason}"
    if problem.of_object:
        return "" if is_sequences(train.targets) else "the model takes the targets or returns more than one tensor"
    return None


def trial_failure(
    problem: Problem, make_trainer: Callable[[Problem], _Trainer], dtype: torch.dtype, device: torch.device
) -> str:
    """Take one step for two peers with a fast path and with the reference, and return how they differ, or "".

    The step uses plain SGD, because Adam would magnify rounding errors. This only selects a path, which
    `FastPathVerifier` then checks with the real batches and settings.
    """
    trial = trial_problem(problem)
    try:
        with preserve_rng_state(device, seed=0), suppress_warnings("Converting a tensor with requires_grad"):
            return _side_effect(problem, trial.build_as(dtype).train()) or step_difference(
                trial, make_trainer(trial), dtype, device
            )
    except Exception as error:  # a custom module that fails on a fast path may still train with the reference step
        text = summarize_failure(error)
        if "randomness" in text:
            return "the model's forward pass uses random numbers (for example, dropout)"
        if "Batching rule not implemented for aten::" in text:
            return f"torch.func.vmap does not support the operation {text.partition('::')[2].partition('.')[0]}"
        return text


def summarize_failure(error: Exception) -> str:
    return str(error).strip().partition("\n")[0].rstrip(".") or type(error).__name__


def trial_problem(problem: Problem) -> Problem:
    """Return the problem with two peers that take one step of plain SGD on a few samples."""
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


def _side_effect(problem: Problem, module: nn.Module) -> str:
    """Return what the forward pass or the loss changes, which a block would share and a trace would freeze."""
    if any(map(gradient_hooks, module.parameters())):  # a hook such as clipping may have no effect in the trial step
        return "a parameter has a gradient hook"
    if not runs_user_code(module, problem.loss) and not [*module.buffers()]:
        return ""
    step = problem.batch_loss(module)

    def take_step(inputs: object, targets: object, is_repeated: bool) -> str:
        calls = _UnsupportedCalls(module)
        with calls:
            step(inputs, targets)
        return calls.reason

    return python_side_effect(problem, step, _batch_norm_statistics(module), take_step)


def python_side_effect(
    problem: Problem, step: BatchLoss, own_tensors: set[int], take_step: Callable[[object, object, bool], str]
) -> str:
    """Take two steps, and return what they change outside a peer's own tensors, or an empty string.

    Args:
        own_tensors: The IDs of the tensors that may change, because each peer has its own.
        take_step: A function of the inputs, the targets and whether it has run before. It may return a finding too.
    """
    indices = torch.from_numpy(max(problem.parts, key=len)[: problem.recipe.batch_size])
    # Global variables outlive a run, so they are watched only in a second pass. A cache that the first pass fills
    # would otherwise give the first run of a process another path than the next.
    for follows_code in (False, True):
        inputs, targets = step.prepare(*problem.data.train.batch(indices))
        watched: dict[str, object] = {"model": step.model}
        if follows_code or isinstance(step.loss, nn.Module):
            watched["loss"] = step.loss
        before = StateSnapshot(watched, own_tensors, follows_code=follows_code)
        generators = python_rng_states()
        if finding := take_step(inputs, targets, follows_code):
            return finding
        if python_rng_states() != generators:
            return "the forward pass uses random numbers from Python's or NumPy's generator"
        if changed := StateSnapshot(watched, own_tensors, follows_code=follows_code).first_change(before):
            return f"the forward pass modifies {changed}"
    return ""


class _UnsupportedCalls(TorchFunctionMode):
    """A torch function mode that notices calls whose effect a block would lose, perhaps only after the trial step."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self._counts = {id(count) for name, count in module.named_buffers() if name.endswith("num_batches_tracked")}
        self.reason = ""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        read_requires_grad = torch.Tensor.requires_grad.__get__  # type: ignore[attr-defined]  # typed as a bool
        if func in (torch.Tensor.register_hook, read_requires_grad):
            self.reason = "the forward pass registers a gradient hook, or reads requires_grad"
        elif func is not torch.Tensor.add_ and not self._counts.isdisjoint(map(id, tensors_in((args, kwargs)))):
            self.reason = "the forward pass reads num_batches_tracked"
        return func(*args, **(kwargs or {}))


def _batch_norm_statistics(module: nn.Module) -> set[int]:
    """Return the IDs of the buffers that may change, because each peer of a block has its own."""
    layers = [layer for layer in module.modules() if type(layer) in _BATCH_NORMS and layer.momentum is not None]
    return {id(buffer) for layer in layers for name, buffer in layer.named_buffers() if name in _STATISTICS}


def step_difference(trial: Problem, trainer: _Trainer, dtype: torch.dtype, device: torch.device) -> str:
    """Return how a trainer's result for a `trial_problem` differs from the reference, or an empty string."""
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
        if not float(error.norm()) <= TOLERANCE[dtype] * change + rounding:
            return f"in a trial step, batched training gave {name!r} other values than plain PyTorch"
    return ""
