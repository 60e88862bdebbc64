"""Measures how far the average model x̄ is from optimal, by its suboptimality f(x̄) − f* and gradient norm."""

from dataclasses import replace
from functools import partial

import numpy as np
import torch

from p2pfl.learning.devices import choose_device_for_dtype
from p2pfl.learning.modules import has_only_known_layers, preserve_rng_state
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.runtime.processes import can_train_in_fork
from p2pfl.runtime.worker_pool import run_on_all_cores
from p2pfl.simulation.results.convex_solver import RegressionMinimum
from p2pfl.simulation.results.convexity import LinearModel, find_convex_minimum
from p2pfl.simulation.setup.engine_interface import RoundReport
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.batches import steps_per_round
from p2pfl.simulation.training.fast_forward import ForwardSettings, fast_forward
from p2pfl.simulation.training.forward_cost import forward_cost
from p2pfl.simulation.training.function_overrides import attention_mode
from p2pfl.specs import parse_name
from p2pfl.vectors.layout import load_vector_into_module

_MAX_BATCH_SIZE = 1000  # maximum number of samples per batch
_MAX_BATCH_ELEMENTS = (
    1 << 20
)  # maximum input elements per batch, since activations are retained until the backward pass
_MAX_COST_FRACTION = (
    1 / 8
)  # maximum number of samples used to measure gradients, as a fraction of those processed in training
_PARTS = 8  # of a gradient that several processes compute
_MIN_PARALLEL_S = 0.2  # estimated time of a gradient from which starting the processes pays off
_MAX_PARALLEL_PARAMETERS = 1 << 20  # all parts are in memory at once
_NEGLIGIBLE_COST = 5_000_000  # samples × parameters up to which a gradient takes about a millisecond


class OptimalityMonitor:
    """A monitor that adds the suboptimality and gradient norm of the average model to evaluated rounds' reports.

    The objective f is the mean of the peers' training losses, plus ½ λ ‖x‖² if the optimizer has weight decay λ. The
    decoupled weight decay of AdamW is not part of the objective.

    If f is known in closed form, both metrics are computed in float64 at negligible cost. For linear and logistic
    regression, the minimum f* is computed first. For other models, only the gradient norm is available. In these two
    cases, a measurement takes a pass over the training set. It is made at every evaluation, or at every 2nd, 4th, …
    evaluation if it is expensive compared with training, and in the last round.
    """

    def __init__(self, problem: Problem) -> None:
        recipe = problem.recipe
        self._problem = problem
        # With Byzantine peers, the joint objective is not well defined.
        is_defined = not recipe.attack and not problem.of_object and problem.test is not None
        self._is_measurable = is_defined and recipe.diagnostics
        self._rounds = recipe.rounds
        self._interval_rounds = recipe.evaluate_every
        self._decay = 0.0 if parse_name(recipe.optimizer) == "adamw" else recipe.optimizer_config.optimizer.decay
        self._gradient: _FullGradient | None = None
        self._minimum: tuple[RegressionMinimum, LinearModel] | str = ""
        if not self._is_measurable:
            self._minimum = (
                "diagnostics are turned off"
                if is_defined
                else "the minimum loss is not computed for runs with Byzantine peers, without a test set, or with a "
                "model that returns objects or sequences"
            )

    @property
    def minimum_info(self) -> tuple[float | None, str | None, tuple[float, float] | None]:
        """The minimum loss, the reason if it is unknown, and the Hessian's extreme eigenvalues at the minimum."""
        min_loss = curvature = unknown_reason = None
        if self._is_measurable and (exact := self._problem.objective) is not None:
            regularized = exact.with_decay(self._decay)
            min_loss, curvature = regularized.lowest, regularized.curvature
        elif isinstance(self._minimum, str):
            unknown_reason = self._minimum or None
        else:
            min_loss, curvature = self._minimum[0].value, self._minimum[0].eigenvalue_range()
        return min_loss, unknown_reason, curvature

    def add_metrics(self, report: RoundReport, *, is_stopping: bool) -> RoundReport:
        """Return the round report with suboptimality and gradient norm added if due, and the average model removed.

        `is_stopping` indicates that the run was asked to stop after this round.
        """
        average = report.average
        if average is None:
            return report
        report = replace(report, average=None)
        if not self._is_measurable:
            return report
        exact = self._problem.objective
        if exact is not None:
            x, regularized = average.cpu().double().numpy(), exact.with_decay(self._decay)
            gap, gradient_norm = float(regularized.excess(x)), float(np.linalg.norm(regularized.gradient(x)))
            mean_loss = exact.lowest + float(exact.excess(x))
            return replace(report, mean_loss=mean_loss, suboptimality=gap, gradient_norm=gradient_norm)
        if self._gradient is None:
            self._gradient = _FullGradient(self._problem, self._decay)
            self._minimum = find_convex_minimum(self._problem, self._decay)
            self._interval_rounds *= _gradient_interval(self._problem, self._gradient.num_parameters)
        completed_rounds = report.round + 1
        if not self._interval_rounds or (
            completed_rounds % self._interval_rounds and completed_rounds != self._rounds and not is_stopping
        ):
            return report
        if not isinstance(self._minimum, str):
            minimum, model = self._minimum
            weights = model.weights(average)
            gradient_norm = float(minimum.objective.gradient(weights).norm())
            return replace(report, suboptimality=minimum.optimality_gap(weights), gradient_norm=gradient_norm)
        return replace(report, gradient_norm=self._gradient.norm(average))


class _FullGradient:
    """The full gradient of the training loss, averaged over peers, or over samples if peers are weighted by size."""

    def __init__(self, problem: Problem, decay: float) -> None:
        recipe = problem.recipe
        self._decay = decay
        self._device = choose_device_for_dtype(recipe.device, recipe.dtype)
        self._dtype = torch.float64 if recipe.dtype == "float64" else torch.float32
        with preserve_rng_state(self._device):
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
        is_worthwhile = seconds >= _MIN_PARALLEL_S and self.num_parameters <= _MAX_PARALLEL_PARAMETERS
        self._parts, self._workers = _PARTS if is_divisible and is_worthwhile else 1, recipe.workers

    @property
    def num_parameters(self) -> int:
        """The number of trainable parameters."""
        return sum(parameter.numel() for parameter in self._trainable)

    def norm(self, vector: torch.Tensor) -> float:
        """Return the norm of the full training gradient at a flat parameter vector [size], accumulated in float64."""
        load_vector_into_module(self._module, self._layout, vector.to(self._dtype))
        jobs = [partial(self._partial_gradient, part) for part in range(self._parts)]
        is_parallel = self._parts > 1 and self._workers != 1 and can_train_in_fork()
        total = self._decay * torch.cat([p.detach().cpu().flatten() for p in self._trainable]).double().numpy()
        for gradient in run_on_all_cores(jobs, self._workers) if is_parallel else (job() for job in jobs):
            total += np.frombuffer(gradient)
        return float(torch.from_numpy(total).norm())

    def _partial_gradient(self, part: int) -> bytes:
        """Return the weighted sum of the gradients of one part of the batches, as a flat float64 array."""
        total = [torch.zeros(parameter.shape, dtype=torch.float64) for parameter in self._trainable]
        for indices, weight in self._batches[part :: self._parts]:
            batch = self._loss.prepare(*self._examples.batch(indices))
            with self._forward.mode(), attention_mode(self._module):
                loss = self._loss(*batch)
            for sum_, gradient in zip(
                total, torch.autograd.grad(loss, self._trainable, allow_unused=True), strict=True
            ):
                if gradient is not None:
                    sum_.add_(gradient.cpu(), alpha=weight)
        return torch.cat([tensor.flatten() for tensor in total]).numpy().tobytes()


def _group_samples_by_weight(problem: Problem) -> list[tuple[torch.Tensor, float]]:
    """Group the training samples by their weight in the objective, and return each group's indices and total weight."""
    parts = [part for part in problem.parts if len(part)]
    if problem.recipe.sample_weight_fn is not None:
        return [(torch.from_numpy(np.concatenate(parts)), 1.0)]
    sizes = sorted({len(part) for part in parts})
    parts_by_size = [[part for part in parts if len(part) == size] for size in sizes]
    return [(torch.from_numpy(np.concatenate(group)), len(group) / len(parts)) for group in parts_by_size]


def _gradient_interval(problem: Problem, parameters: int) -> int:
    """Return the number of evaluations between gradient measurements, or 0 if measuring is too expensive.

    The interval is a power of two, so that runs with different seeds have measured rounds in common. Measuring is too
    expensive if one pass over the training set would cost more than the entire training run.
    """
    recipe, interval = problem.recipe, 1
    samples = sum(map(len, problem.parts))
    samples_per_round = sum(
        steps_per_round(recipe, len(part)) * min(recipe.batch_size, len(part)) for part in problem.parts
    )
    if samples * parameters <= _NEGLIGIBLE_COST:
        return 1
    if samples > samples_per_round * recipe.rounds:
        return 0
    while (
        samples > _MAX_COST_FRACTION * samples_per_round * recipe.evaluate_every * interval and interval < recipe.rounds
    ):
        interval *= 2
    return interval
