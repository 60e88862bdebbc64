"""Measures the global training objective f at the peers' own models and at their average."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property

import numpy as np
import torch

from p2pfl.data.sources.quadratic_objective import Objective
from p2pfl.learning.modules import preserve_rng_state
from p2pfl.printable import without_period
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.simulation.results.weight_decay import objective_decay
from p2pfl.simulation.setup.engine_interface import PeerFloats, RoundReport
from p2pfl.simulation.setup.memory import has_global_model
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.learner_state import integer_buffers, integer_buffers_of_all
from p2pfl.simulation.state.one_model import (
    have_equal_buffers,
    is_repeated,
    mean_model,
    repeat_if_equal,
    select_models,
    stored_rows,
)
from p2pfl.simulation.training.batches import steps_per_round
from p2pfl.simulation.training.forward_cost import forward_cost
from p2pfl.simulation.training.training_loss import TrainingLossEvaluator
from p2pfl.vectors.layout import ModelLayout

_MAX_MEASUREMENTS = 11
_MAX_COST_FRACTION = 1 / 20  # of training and testing; the gradient norm may add as much
_NEGLIGIBLE_S = 0.2  # estimated time that the measurements of any run may take
_STEP_COST = 3  # of a training step, in forward passes
_MULTIPLICATIONS_PER_S = 2e10


class ObjectiveMonitor:
    """A monitor that adds the objective to the reports of some rounds. `OptimalityMonitor` defines the objective.

    A closed form is computed at every evaluation. Otherwise, every model takes a pass over the training set. That is
    done in the last round and in up to ten evenly spaced others, as far as they add less than a twentieth to the run.
    Without a test set, the last round is always measured, because no other score ranks the run.

    Attributes:
        note: Why the objective was skipped although it was not turned off, or an empty string.
    """

    def __init__(self, problem: Problem, layout: ModelLayout, is_enabled: bool, warn: Callable[[str], None]) -> None:
        self._problem = problem
        self._layout = layout
        self._is_enabled = is_enabled
        self._warn = warn
        self.note = ""

    def is_due(self, round: int) -> bool:
        """Return whether the objective is measured in a round."""
        recipe = self._problem.recipe
        completed = round + 1
        if completed != recipe.rounds and completed % recipe.evaluate_every:
            return False
        return self.is_measurable and (completed == recipe.rounds or completed % self._interval_rounds == 0)

    @property
    def is_measurable(self) -> bool:
        """Whether the run records the objective at all."""
        return self._is_enabled and self._interval_rounds > 0

    def add_to(self, report: RoundReport, models: torch.Tensor, peers: Sequence[int]) -> RoundReport:
        """Return the report with the objective at the models [peers, size] of `peers`, and at the average model."""
        if not peers:
            return report
        models = repeat_if_equal(models)
        average = mean_model(models, np.flatnonzero(report.present).tolist(), torch.float64)[None]
        selected = select_models(models, peers)
        if (exact := self._closed_form) is not None:
            of_average = exact.lowest + exact.excess(average.numpy())
            values = exact.lowest + exact.excess(stored_rows(selected).numpy())
        else:
            try:
                of_average, values = self._evaluate(report, average.to(models.dtype), selected, peers)
            except Exception as error:  # the user's model or dataset can raise any exception
                self._is_enabled = False
                self._warn(
                    f"the training objective is not recorded, because it failed: {type(error).__name__}: "
                    f"{without_period(error)}. To skip it, add --no-diagnostics."
                )
                return report
        by_peer = np.full(len(models), np.nan)
        if np.isfinite(values).all():  # a mean without the peers that have diverged would look too good
            by_peer[list(peers)] = values
        return replace(report, train_objective=by_peer, mean_objective=float(of_average[0]))

    def _evaluate(
        self, report: RoundReport, average: torch.Tensor, models: torch.Tensor, peers: Sequence[int]
    ) -> tuple[PeerFloats, PeerFloats]:
        """Return the objective at the average model [1, size], and at the models of `peers`."""
        state = report.memory() if self._has_integer_buffers else {}
        with single_threaded():
            of_average = self._evaluator.losses(average, lambda _: integer_buffers(state, 0))
            of_average = of_average + self._penalties(average)
            if is_repeated(models) and have_equal_buffers(integer_buffers_of_all(state)):
                return of_average, of_average
            losses = report.training_losses(self._evaluator.block_size)
            if losses is None:
                losses = self._evaluator.losses(models, lambda row: integer_buffers(state, peers[row]))
        return of_average, losses + self._penalties(stored_rows(models))

    def _penalties(self, vectors: torch.Tensor) -> PeerFloats:
        """Return ½ λ ‖x‖² over the trainable parameters of each model."""
        penalties = np.zeros(len(vectors))
        if self.decay:
            views: Mapping[str, torch.Tensor] = self._layout.views(vectors)
            for name, parameter in self._module.named_parameters():
                if parameter.requires_grad:
                    penalties += views[name].reshape(len(vectors), -1).double().square().sum(dim=1).numpy()
        return self.decay / 2 * penalties

    @cached_property
    def _interval_rounds(self) -> int:
        """The number of rounds between two measurements, or 0 if even the last round is too expensive."""
        problem, recipe = self._problem, self._problem.recipe
        if self._closed_form is not None:
            return recipe.evaluate_every
        evaluations = math.ceil(recipe.rounds / recipe.evaluate_every)
        models = 1 if has_global_model(recipe, self._layout) else problem.peers + 1
        passes = models * int(problem.counts.sum())  # samples that one measurement evaluates
        trained = sum(steps_per_round(recipe, count) * min(recipe.batch_size, count) for count in problem.counts)
        tested = 0 if problem.test is None else models * len(problem.test)
        run_passes = _STEP_COST * trained * problem.participant_share * recipe.rounds + tested * evaluations
        allowed_passes = max(_MAX_COST_FRACTION * run_passes, _NEGLIGIBLE_S / self._seconds_per_sample)
        measurements = min(_MAX_MEASUREMENTS, int(allowed_passes / passes))
        if not measurements and problem.test is not None:
            self.note = "note: the training objective was skipped, because it would slow down a run this short."
            return 0
        if recipe.engine == "ray" and measurements * passes * self._seconds_per_sample > _NEGLIGIBLE_S:
            measurements = 1  # an actor has only its own data, so one core of the cluster would do all the work
        return recipe.evaluate_every * math.ceil(evaluations / max(1, measurements))

    @cached_property
    def _seconds_per_sample(self) -> float:
        """Estimate the time of a forward pass from shapes, so that the same rounds are measured on every machine."""
        cost = forward_cost(self._problem, self._layout.torch_dtype)
        parameters = (self._layout.whole or self._layout).size
        return parameters / _MULTIPLICATIONS_PER_S + cost.seconds / max(1, cost.samples) / _STEP_COST

    @cached_property
    def decay(self) -> float:
        """The weight decay λ that the objective includes."""
        return objective_decay(self._problem) or 0.0

    @cached_property
    def _closed_form(self) -> Objective | None:
        exact = self._problem.objective
        return None if exact is None else exact.with_decay(self.decay)

    @cached_property
    def _module(self) -> torch.nn.Module:
        with preserve_rng_state(torch.device("cpu")):
            return self._problem.build()

    @cached_property
    def _has_integer_buffers(self) -> bool:
        return any(not buffer.is_floating_point() for buffer in self._module.buffers())

    @cached_property
    def _evaluator(self) -> TrainingLossEvaluator:
        return TrainingLossEvaluator(self._problem, self._layout.torch_dtype, self._problem.choose_device())
