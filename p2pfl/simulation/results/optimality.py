"""Measures how far the average model x̄ is from optimal, by its suboptimality f(x̄) − f* and gradient norm."""

from dataclasses import replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch

from p2pfl.simulation.results.convex_solver import RegressionMinimum
from p2pfl.simulation.results.convexity import find_convex_minimum
from p2pfl.simulation.results.linear_model import LinearModel
from p2pfl.simulation.results.weight_decay import objective_decay
from p2pfl.simulation.setup.engine_interface import RoundReport
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.one_model import mean_model
from p2pfl.simulation.training.batches import steps_per_round
from p2pfl.simulation.training.full_gradient import FullGradient

_MAX_COST_FRACTION = 1 / 20  # maximum samples used to measure gradients, as a fraction of those processed in training
_MIN_CURVE_POINTS = 32  # measurements of the suboptimality, which together cost less than finding the minimum
_NEGLIGIBLE_COST = 5_000_000  # samples × parameters up to which a gradient takes about a millisecond


class Optimality(NamedTuple):
    suboptimality: float | None  # None if the minimum is unknown
    gradient_norm: float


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
        is_defined = not recipe.attack
        self._is_measurable = is_defined and recipe.diagnostics
        self._rounds = recipe.rounds
        self._interval_rounds = recipe.evaluate_every
        self._is_prepared = False
        self._gradient: FullGradient | None = None
        self._minimum: tuple[RegressionMinimum, LinearModel] | str = ""
        if not self._is_measurable:
            self._minimum = (
                "diagnostics are turned off"
                if is_defined
                else "the minimum loss is not computed for runs with Byzantine peers"
            )

    @property
    def minimum_info(self) -> tuple[float | None, str | None, tuple[float, float] | None]:
        """The minimum loss, the reason if it is unknown, and the Hessian's extreme eigenvalues at the minimum."""
        min_loss = curvature = unknown_reason = None
        if self._is_measurable and (exact := self._problem.objective) is not None and self._decay is not None:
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
        if self._problem.test is None and self._is_measurable and self._is_due(report.round, is_stopping):
            average = _average_model(report)
        if average is None:
            return report
        report = replace(report, average=None)
        if (found := self.measure(report.round, average, is_stopping=is_stopping)) is None:
            return report
        if (exact := self._problem.objective) is not None and self._decay is not None:
            report = replace(report, mean_loss=exact.lowest + float(exact.excess(average.cpu().double().numpy())))
        return replace(report, suboptimality=found.suboptimality, gradient_norm=found.gradient_norm)

    def measure(self, round: int, average: torch.Tensor, *, is_stopping: bool = False) -> Optimality | None:
        """Return the metrics of the average model [size] of an evaluated round, or None if they are not due."""
        if not self._is_measurable:
            return None
        exact = self._problem.objective
        if exact is not None and self._decay is not None:
            x, regularized = average.cpu().double().numpy(), exact.with_decay(self._decay)
            return Optimality(float(regularized.excess(x)), float(np.linalg.norm(regularized.gradient(x))))
        if not self._is_prepared:
            self._prepare()
        if not self._is_due(round, is_stopping):
            return None
        if not isinstance(self._minimum, str):
            minimum, model = self._minimum
            gap, gradient = minimum.gap_and_gradient(model.weights(average))
            return Optimality(gap, float(gradient.norm()))
        assert self._gradient is not None
        return Optimality(None, self._gradient.norm(average, self._decay or 0.0))

    @cached_property
    def _decay(self) -> float | None:
        return objective_decay(self._problem)

    def _prepare(self) -> None:
        """Look for the minimum, and choose the interval between measurements."""
        problem = self._problem
        self._is_prepared = True
        self._minimum = find_convex_minimum(problem)
        if not isinstance(self._minimum, str):
            inputs, outputs = self._minimum[1].size
            per_point = max(1, self._rounds // self._interval_rounds // _MIN_CURVE_POINTS)
            longest = 2 ** (per_point.bit_length() - 1)
            self._interval_rounds *= min(longest, _gradient_interval(problem, inputs * outputs) or longest)
        elif problem.test is None or problem.of_object:
            self._interval_rounds = 0
        else:
            self._gradient = FullGradient(problem)
            self._interval_rounds *= _gradient_interval(problem, self._gradient.num_parameters)

    def _is_due(self, round: int, is_stopping: bool) -> bool:
        if not self._interval_rounds:
            return False
        completed_rounds = round + 1
        return is_stopping or completed_rounds == self._rounds or completed_rounds % self._interval_rounds == 0


def _average_model(report: RoundReport) -> torch.Tensor | None:
    if report.models is None or not report.present.any():
        return None
    return mean_model(report.models().cpu(), np.flatnonzero(report.present).tolist(), torch.float64)


def _gradient_interval(problem: Problem, parameters: int) -> int:
    """Return the number of evaluations between gradient measurements, or 0 if measuring is too expensive.

    The interval is a power of two, so that runs with different seeds have measured rounds in common. Measuring is too
    expensive if even one pass over the training set would cost more than `_MAX_COST_FRACTION` of the training.
    """
    recipe, interval = problem.recipe, 1
    samples = sum(map(len, problem.parts))
    samples_per_round = problem.participant_share * sum(
        steps_per_round(recipe, len(part)) * min(recipe.batch_size, len(part)) for part in problem.parts
    )
    if samples * parameters <= _NEGLIGIBLE_COST:
        return 1
    if samples > _MAX_COST_FRACTION * samples_per_round * recipe.rounds:
        return 0
    while (
        samples > _MAX_COST_FRACTION * samples_per_round * recipe.evaluate_every * interval and interval < recipe.rounds
    ):
        interval *= 2
    return interval
