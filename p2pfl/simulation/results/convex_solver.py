"""Minimizes linear, logistic and softmax regression losses, so that f(x) − f* is known to machine precision."""

from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

_MAX_NEWTON_STEPS = 100  # maximum number of Newton iterations (ten is typical)
_TOLERANCE = 1e-29  # remaining decrease, relative to f*, that is below the rounding error
_STALLED_TOLERANCE = 1e-13  # relative decrease that is tolerated when the weights grow without bound
_SERIES_THRESHOLD = (
    0.5  # Output differences below this threshold use a Taylor series, with enough terms for full precision.
)
_SERIES_TERMS = 15
_POWER_ITERATIONS = 30  # power iterations used to estimate the largest eigenvalue of the Hessian
_TYPICAL_GRADIENT_EVALUATIONS = 300  # typical cost of finding a minimum, in gradient evaluations
_MAX_DECOMPOSED_INPUTS = 1500  # with more inputs and weight decay, a diagonal preconditioner is faster
_BUDGET_FACTOR = 10  # the solver gives up after this multiple of the typical cost


def estimate_solver_cost(samples: int, inputs: int, outputs: int, decay: float) -> float:
    """Estimate the number of multiplications needed to minimize a regression loss of the given size."""
    decomposition = 0 if _is_wide(inputs, decay) else inputs**2 * (samples + 10 * inputs)
    return _TYPICAL_GRADIENT_EVALUATIONS * 2 * samples * inputs * outputs + decomposition


def _is_wide(inputs: int, decay: float) -> bool:
    return decay > 0 and inputs > _MAX_DECOMPOSED_INPUTS


def _class_logits(outputs: Tensor) -> Tensor:
    """Return one logit per class. A single output is the log odds against a second class, whose logit is 0."""
    return torch.nn.functional.pad(outputs, (0, 1)) if outputs.shape[1] == 1 else outputs


def _probabilities(outputs: Tensor) -> Tensor:
    return outputs.sigmoid() if outputs.shape[1] == 1 else outputs.T.softmax(dim=0).T


@dataclass(frozen=True)
class RegressionObjective:
    """The convex regression objective f(x) = Σ aᵢ loss(φᵢᵀ x, yᵢ) + ½ decay ‖x‖², with weights x [inputs, outputs].

    All tensors are float64.

    Attributes:
        inputs: The features φ [samples, inputs], including a column of ones if there is a bias.
        targets: The regression targets, one-hot class labels or binary labels y [samples, outputs].
        sample_weights: The sample weights a [samples], which are positive.
        is_classification: Whether the loss is the cross-entropy. Otherwise, it is the mean squared error.
        decay: The weight decay coefficient.
    """

    inputs: Tensor
    targets: Tensor
    sample_weights: Tensor
    is_classification: bool
    decay: float = 0.0

    @cached_property
    def spectrum(self) -> tuple[Tensor, Tensor | None]:
        """The eigenvalues and eigenvectors of Σ aᵢ φᵢ φᵢᵀ, or its diagonal and None if there are many inputs."""
        num_inputs = self.inputs.shape[1]
        if _is_wide(num_inputs, self.decay):
            return self.sample_weights @ self.inputs.square(), None
        eigenvalues, eigenvectors = torch.linalg.eigh(self.inputs.T @ (self.inputs * self.sample_weights[:, None]))
        eigenvalues[eigenvalues < eigenvalues[-1] * num_inputs * torch.finfo(torch.float64).eps] = 0
        return eigenvalues, eigenvectors

    @cached_property
    def _one_hot(self) -> Tensor:
        return torch.cat([self.targets, 1 - self.targets], dim=1) if self.targets.shape[1] == 1 else self.targets

    @cached_property
    def _true_class_mask(self) -> Tensor:
        return torch.zeros_like(self._one_hot).masked_fill_(self._one_hot > 0, -torch.inf)

    def outputs(self, x: Tensor) -> Tensor:
        """Return the outputs [samples, outputs]. They are stored by column, which halves the time of the next steps."""
        return (x.T @ self.inputs.T).T

    def value(self, x: Tensor) -> float:
        """Return the value of the objective at the weights `x`."""
        return self._value(x, self.outputs(x))

    def gradient(self, x: Tensor) -> Tensor:
        """Return the gradient of the objective at the weights `x`, with the same shape as `x`."""
        return self._gradient(x, self.outputs(x))

    def value_and_gradient(self, x: Tensor) -> tuple[float, Tensor]:
        """Return `value` and `gradient` from one pass over the samples."""
        outputs = self.outputs(x)
        return self._value(x, outputs), self._gradient(x, outputs)

    def value_change(self, x: Tensor, delta: Tensor, gradient: Tensor) -> float:
        """Compute the change in the objective, f(x + `delta`) − f(x), without catastrophic cancellation.

        The result is accurate even for changes as small as 1e-30. `gradient` must be the gradient ∇f(x).
        """
        higher_order = self.sample_weights @ self._bregman_divergence(self.outputs(x), self.outputs(delta))
        return float((gradient * delta).sum() + higher_order + self.decay / 2 * delta.square().sum())

    def minimize(self) -> "RegressionMinimum | None":
        """Minimize the objective with the Newton-CG method, or return None if the iteration budget runs out.

        Source: Nocedal and Wright, "Numerical optimization", 2006, section 7.1.
        """
        num_inputs, budget = self.inputs.shape[1], _BUDGET_FACTOR * _TYPICAL_GRADIENT_EVALUATIONS
        x, previous_decrement = self.inputs.new_zeros(num_inputs, self.targets.shape[1]), float("inf")
        for _ in range(_MAX_NEWTON_STEPS):
            outputs = self.inputs @ x
            if self.is_classification and not self.decay and self._separates_classes(outputs):
                return RegressionMinimum(self, None, torch.zeros_like(x), 0.0)
            hessian = _Hessian(self, outputs)
            gradient, value = self._gradient(x, outputs), self._value(x, outputs)
            decrement = float(
                (gradient * hessian.precondition(gradient)).sum()
            )  # about twice the remaining decrease of f
            if decrement <= _TOLERANCE * value or (
                decrement < _STALLED_TOLERANCE * value and decrement > previous_decrement / 4
            ):
                is_within_rounding = decrement <= _STALLED_TOLERANCE**2 * value
                return RegressionMinimum(self, x, torch.zeros_like(x) if is_within_rounding else gradient, value)
            step, products = hessian.solve(-gradient)
            budget -= products + 4
            if budget < 0:
                return None
            expected_decrease, step_length = -float((gradient * step).sum()), 1.0
            while (
                self.value_change(x, step_length * step, gradient) > -0.1 * step_length * expected_decrease
                and step_length > 1e-10
            ):
                step_length /= 2
            x, previous_decrement = x + step_length * step, decrement
        return None

    def _value(self, x: Tensor, outputs: Tensor) -> float:
        return float(self.sample_weights @ self._losses(outputs) + self.decay / 2 * x.square().sum())

    def _losses(self, outputs: Tensor) -> Tensor:
        if not self.is_classification:
            return (outputs - self.targets).square().mean(dim=1)
        outputs = _class_logits(outputs)
        others = (outputs + self._true_class_mask).logsumexp(dim=1)
        margins = others - (outputs * self._one_hot).sum(dim=1)
        return torch.logaddexp(margins, margins.new_zeros(()))  # unlike `log_softmax`, precise for a loss near 0

    def _gradient(self, x: Tensor, outputs: Tensor) -> Tensor:
        residuals = (
            _probabilities(outputs) - self.targets
            if self.is_classification
            else 2 / outputs.shape[1] * (outputs - self.targets)
        )
        return ((residuals.T * self.sample_weights) @ self.inputs).T + self.decay * x

    def _bregman_divergence(self, outputs: Tensor, delta: Tensor) -> Tensor:
        """Return each sample's change in loss minus its first-order term when the outputs change by `delta`.

        This is the Bregman divergence of the loss. It has shape [samples] and is a sum of positive terms.
        """
        if not self.is_classification:
            return delta.square().mean(dim=1)
        outputs = _class_logits(outputs)
        delta = _class_logits(delta)
        probabilities = _probabilities(outputs)
        delta = delta - (probabilities * delta).sum(dim=1, keepdim=True)
        # Compute log Σ p eᵘ, where Σ p u = 0. Near 0, eᵘ − 1 − u is evaluated as the series u²/2 + u³/6 + …
        series = torch.ones_like(delta)
        clamped = delta.clamp(-_SERIES_THRESHOLD, _SERIES_THRESHOLD)
        for term in range(_SERIES_TERMS, 2, -1):
            series = 1 + clamped / term * series
        small = torch.log1p((probabilities * clamped.square() / 2 * series).sum(dim=1))
        large = torch.logsumexp(outputs.T.log_softmax(dim=0).T + delta, dim=1)
        return torch.where(delta.abs().amax(dim=1) < _SERIES_THRESHOLD, small, large)

    def _separates_classes(self, outputs: Tensor) -> bool:
        """Return whether every sample is classified correctly, so that scaling up the weights drives the loss to 0."""
        outputs = _class_logits(outputs)
        true_logits = (outputs * self._one_hot).sum(dim=1)
        return bool(((outputs + self._true_class_mask).amax(dim=1) < true_logits).all())


class _Hessian:
    """The Hessian of a regression objective at given model outputs, as a linear operator."""

    def __init__(self, objective: RegressionObjective, outputs: Tensor) -> None:
        self._objective = objective
        eigenvalues, self._eigenvectors = objective.spectrum
        if objective.is_classification:
            self._probabilities = _probabilities(outputs)
            self._scale = float(
                objective.sample_weights @ (self._probabilities * (1 - self._probabilities)).mean(dim=1)
            )
        else:
            self._scale = 2 / outputs.shape[1]
        approximation = self._scale * eigenvalues + objective.decay
        self._inverse_eigenvalues = torch.where(approximation > 0, 1 / approximation, 0)[:, None]

    def precondition(self, direction: Tensor) -> Tensor:
        """Apply the preconditioner: the inverse of a Hessian approximation that averages over class probabilities."""
        if self._eigenvectors is None:
            return self._inverse_eigenvalues * direction
        return self._eigenvectors @ (self._inverse_eigenvalues * (self._eigenvectors.T @ direction))

    def matvec(self, direction: Tensor) -> Tensor:
        output_change = self._objective.inputs @ direction
        if self._objective.is_classification:
            output_change = self._probabilities * (
                output_change - (self._probabilities * output_change).sum(dim=1, keepdim=True)
            )
        else:
            output_change = output_change * self._scale
        return (
            self._objective.inputs.T @ (output_change * self._objective.sample_weights[:, None])
            + self._objective.decay * direction
        )

    def solve(self, rhs: Tensor) -> tuple[Tensor, int]:
        """Approximately solve H·x = `rhs` by conjugate gradients, and return x and the number of iterations."""
        solution, residual = torch.zeros_like(rhs), rhs
        direction = preconditioned = self.precondition(residual)
        squared_norm = initial_squared_norm = float((residual * preconditioned).sum())
        tolerance = initial_squared_norm * min(0.01, initial_squared_norm**0.5 / 10)
        max_iterations = 10 * int(rhs.numel() ** 0.5) + 10
        for iteration in range(max_iterations):
            if squared_norm <= tolerance:
                return solution, iteration
            product = self.matvec(direction)
            curvature = float((direction * product).sum())
            if curvature <= 0:  # without weight decay, H is singular, and rounding errors can lie in its null space
                return solution, iteration + 1
            step_length = squared_norm / curvature
            solution, residual = solution + step_length * direction, residual - step_length * product
            preconditioned = self.precondition(residual)
            squared_norm, previous_squared_norm = float((residual * preconditioned).sum()), squared_norm
            direction = preconditioned + squared_norm / previous_squared_norm * direction
        return solution, max_iterations


@dataclass(frozen=True)
class RegressionMinimum:
    """The minimum of a regression objective.

    Attributes:
        objective: The objective.
        x: The optimal weights [inputs, outputs], or None if the infimum is only approached as the weights diverge.
        gradient: The gradient at `x`, or zeros if it is within rounding error.
        value: The minimum value f*.
    """

    objective: RegressionObjective
    x: Tensor | None
    gradient: Tensor
    value: float

    def eigenvalue_range(self) -> tuple[float, float] | None:
        """Return the smallest and largest Hessian eigenvalues at the minimum, or None if they are unknown.

        The smallest eigenvalue includes directions that change no output, or that shift all class logits equally.
        """
        if self.x is None:
            return None
        objective, outputs = self.objective, self.objective.inputs @ self.x
        eigenvalues, eigenvectors = objective.spectrum
        if eigenvectors is None:
            return None
        if not objective.is_classification:
            smallest, largest = (2 / outputs.shape[1] * eigenvalues[[0, -1]].clamp(min=0) + objective.decay).tolist()
            return smallest, largest
        if outputs.shape[1] == 1:
            weights = objective.sample_weights[:, None] * outputs.sigmoid() * (-outputs).sigmoid()
            eigenvalues = torch.linalg.eigvalsh(objective.inputs.T @ (objective.inputs * weights))
            smallest, largest = (eigenvalues[[0, -1]].clamp(min=0) + objective.decay).tolist()
            return smallest, largest
        hessian = _Hessian(objective, outputs)
        direction = eigenvectors[:, -1:] * torch.linspace(-1, 1, outputs.shape[1], dtype=torch.float64)
        for _ in range(_POWER_ITERATIONS):
            direction = hessian.matvec(direction / direction.norm())
        return objective.decay, float(direction.norm())

    def optimality_gap(self, x: Tensor) -> float:
        """Return the optimality gap f(x) − f*, the amount by which the objective at `x` exceeds its minimum."""
        return (
            self.objective.value(x)
            if self.x is None
            else max(0.0, self.objective.value_change(self.x, x - self.x, self.gradient))
        )

    def gap_and_gradient(self, x: Tensor) -> tuple[float, Tensor]:
        """Return the `optimality_gap` and the objective's gradient at `x`."""
        if self.x is None:
            return self.objective.value_and_gradient(x)
        return self.optimality_gap(x), self.objective.gradient(x)
