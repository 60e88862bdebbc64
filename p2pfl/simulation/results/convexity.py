"""Detects convex problems (linear, logistic and softmax regression) and computes their minimum training loss."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.sparse_examples import SparseExamples
from p2pfl.learning.modules import preserve_rng_state
from p2pfl.runtime.thread_limits import MIN_MULTITHREADED_COST
from p2pfl.simulation.results.convex_solver import RegressionMinimum, RegressionObjective, estimate_solver_cost
from p2pfl.simulation.results.linear_model import LinearModel, ObservedBatch, as_linear_model
from p2pfl.simulation.results.weight_decay import objective_decay
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.batches import steps_per_round
from p2pfl.simulation.training.objective_weights import sample_weights

_NUM_PROBE_SAMPLES = 64  # number of samples used to identify the loss
_BATCH_SIZE = 1000
_LOSS_TOLERANCE = 5e-6  # relative rounding error of a float32 loss
_MAX_PROBE_LOGIT = 6.0  # a float32 sigmoid loses precision beyond this
_LARGE_OUTPUT = 1e4  # reveals clipped outputs, and losses that are only quadratic near the target
_NEGLIGIBLE_COST = 2e9  # number of multiplications that takes less than a second
_QUICK_COST = 1e11  # number of multiplications that takes a few seconds
_MIN_TIMED_OUTPUTS = 4  # with fewer outputs, reading the features takes as long
_UNREGULARIZED_FACTOR = 10  # cross-entropy without weight decay needs this many times the iterations
_MAX_SPARSE_ELEMENTS = 1 << 26  # of sparse inputs, which the solver stores with their zeros
_UNKNOWN_LOSS = "the loss is not convex, or is not the unweighted cross-entropy or mean squared error of a linear model"


@dataclass(frozen=True)
class _ConvexLoss:
    """A multiple of the cross-entropy or the mean squared error, with the targets [samples, outputs] of all samples."""

    targets: Tensor
    is_classification: bool
    factor: float = 1.0

    def objective(self, features: Tensor, indices: Tensor, weights: Tensor, decay: float) -> RegressionObjective:
        targets = self.targets[indices].double().T.contiguous().T  # by column, like the outputs
        return RegressionObjective(features, targets, self.factor * weights, self.is_classification, decay)

    def explains(self, batch: ObservedBatch, indices: Tensor, x: Tensor) -> bool:
        """Return whether this loss has the value that was observed at the weights `x`."""
        uniform = torch.full((len(indices),), 1 / len(indices), dtype=torch.float64)
        expected = self.objective(batch.features, indices, uniform, 0.0).value(x)
        return math.isclose(batch.loss, expected, rel_tol=_LOSS_TOLERANCE)


def find_convex_minimum(problem: Problem) -> tuple[RegressionMinimum, LinearModel] | str:
    """Find the minimum of the peers' joint training objective for linear, logistic or softmax regression.

    The problem is recognized by the values of its loss, so it does not matter how the model and the loss are written.

    Returns:
        The minimum and the linear model, or a string that explains why the minimum is unknown.
    """
    train = problem.data.train
    if isinstance(train, LazyExamples) and not train.is_fixed:
        return f"the minimum loss needs fixed samples in memory, but {train.reason}"
    if isinstance(train, SparseExamples) and math.prod(train.matrix.shape) > _MAX_SPARSE_ELEMENTS:
        return "the minimum loss needs all samples with their zeros, which would take too much memory"
    try:
        with preserve_rng_state(problem.scoring_device):
            model = None if problem.recipe.class_weight else as_linear_model(problem)
            if model is None:
                return _UNKNOWN_LOSS
            if (decay := objective_decay(problem)) is None:
                return "the optimizer could not be verified to apply the same weight decay to all parameters"
            objective = _observe_objective(problem, model, decay)
    except Exception as error:  # custom code may reject the weights or batches that are tried
        return f"the model could not be evaluated as a linear model ({type(error).__name__})"
    if isinstance(objective, str):
        return objective
    with _single_thread_if_small(len(objective.inputs) * math.prod(model.size)):
        minimum = objective.minimize()
    if minimum is None:
        return "the solver for the minimum loss did not converge within its iteration limit"
    return minimum, model


def _observe_objective(problem: Problem, model: LinearModel, decay: float) -> RegressionObjective | str:
    """Identify the loss on a few samples, and verify it on all. Return the objective, or why there is none."""
    weights = sample_weights(problem)
    used = weights.nonzero().flatten()
    probe = used[:: max(1, len(used) // _NUM_PROBE_SAMPLES)]
    x = torch.randn(model.size, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    x /= (model.observe(probe).features @ x).abs().max()
    candidates = _candidate_losses(_all_targets(problem), model.size[1])
    loss = next((loss for loss in candidates if _matches(model, loss, probe, x)), None)
    if loss is None or not _is_linear(model, probe, x):
        return _UNKNOWN_LOSS
    if (rounds := _required_rounds(problem, model, loss, len(used), decay)) > problem.recipe.rounds:
        return (
            "computing the minimum loss would take more than a few seconds, and longer than training. It is computed "
            f"for runs of at least {rounds} rounds."
        )
    model.load(x)
    features = []
    for indices in used.tensor_split(math.ceil(len(used) / _BATCH_SIZE)):
        batch = model.observe(indices)
        if not loss.explains(batch, indices, x):
            return _UNKNOWN_LOSS
        features.append(batch.features)
    return loss.objective(torch.cat(features), used, weights[used], decay)


def _all_targets(problem: Problem) -> Tensor:
    train = problem.data.train
    if not isinstance(train, LazyExamples):
        return train.targets
    return torch.cat([train.batch(indices)[1].cpu() for indices in torch.split(torch.arange(len(train)), _BATCH_SIZE)])


def _candidate_losses(targets: Tensor, outputs: int) -> Iterator[_ConvexLoss]:
    """Yield the losses that fit the shape of the targets."""
    targets = targets.reshape(len(targets), -1)
    if targets.shape[1] == outputs:
        is_positive = targets > 0
        if outputs == 1 or (is_positive.sum(dim=1) == 1).all():
            yield _ConvexLoss(is_positive, True)
        for factor in dict.fromkeys((1, 1 / 2, outputs, outputs / 2)):
            yield _ConvexLoss(targets, False, factor)
    elif targets.shape[1] == 1:
        yield _ConvexLoss(targets == torch.arange(outputs), True)


def _matches(model: LinearModel, loss: _ConvexLoss, probe: Tensor, x: Tensor) -> bool:
    """Return whether the model has the given loss at several multiples of `x`, whose outputs are at most 1."""
    large = _MAX_PROBE_LOGIT if loss.is_classification else _LARGE_OUTPUT * max(1, float(loss.targets.max()))
    for factor in (1, large, -large):
        model.load(factor * x)
        if not loss.explains(model.observe(probe), probe, factor * x):
            return False
    return True


def _is_linear(model: LinearModel, probe: Tensor, x: Tensor) -> bool:
    """Return whether the features depend only on their sample, and linear outputs stay linear for large weights."""
    model.load(x)
    small = model.observe(probe)
    half = probe[: max(2, len(probe) // 2)]
    model.load(_LARGE_OUTPUT * x)
    large = model.observe(half)
    if not _is_close(large.features, small.features[: len(half)]):
        return False
    if not _is_close(small.outputs, small.features @ x):  # a part of the loss, such as a sigmoid, is in the model
        return True
    return _is_close(large.outputs, _LARGE_OUTPUT * large.features @ x)


def _is_close(actual: Tensor, expected: Tensor) -> bool:
    return actual.shape == expected.shape and bool((actual - expected).norm() <= 1e-5 * expected.norm())


def _required_rounds(problem: Problem, model: LinearModel, loss: _ConvexLoss, samples: int, decay: float) -> int:
    """Return the number of rounds that costs as much as finding the minimum, or 0 if that takes a few seconds."""
    inputs, outputs = model.size
    cost = estimate_solver_cost(samples, inputs, outputs, decay)
    if cost <= _NEGLIGIBLE_COST:
        return 0
    slowdown = _UNREGULARIZED_FACTOR if loss.is_classification and not decay else 1
    solver_cost = estimate_solver_cost(samples, inputs, max(_MIN_TIMED_OUTPUTS, slowdown * outputs), decay)
    if solver_cost + samples * model.frozen_parameters <= _QUICK_COST:
        return 0
    recipe = problem.recipe
    per_round = sum(min(recipe.batch_size, len(part)) * steps_per_round(recipe, len(part)) for part in problem.parts)
    return math.ceil(cost / (2 * inputs * outputs * per_round))


@contextmanager
def _single_thread_if_small(size: int) -> Iterator[None]:
    """Limit PyTorch to one thread inside the `with` block if the computation is too small to benefit from more."""
    previous_threads = torch.get_num_threads()
    if size < MIN_MULTITHREADED_COST:
        torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(previous_threads)
