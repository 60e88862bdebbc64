"""Measures how fast the excess training loss and the consensus distance converge, and compares with theory."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np
import numpy.typing as npt

from p2pfl.analysis.consensus import predicted_distance_for_run
from p2pfl.analysis.loading.interface import Measured, peers_of
from p2pfl.analysis.loading.mixing import is_plain_averaging, mixing_schedule
from p2pfl.analysis.measures import steady_state_mean
from p2pfl.analysis.predictions import predict_contraction
from p2pfl.data.sources.quadratic_objective import Objective
from p2pfl.specs import parse, plugins
from p2pfl.specs.dataset_names import QUADRATIC

if TYPE_CHECKING:
    import pandas as pd

_MIN_POINTS = 8  # measurements needed to fit a rate
_PLATEAU_EXPONENT = 0.25  # a power-law exponent closer to 0 than this indicates a plateau
_MIN_SIGNAL_TO_NOISE = 10  # a decrease must exceed this multiple of the noise to count
_ROUNDING_EPSILONS = 10  # relative differences below this many machine epsilons are rounding error


@dataclass(frozen=True)
class Rate:
    """The fitted convergence rate of a metric v over the rounds t.

    Attributes:
        law: "linear" for linear convergence (v ~ factor^t), or "power" for a power law (v ~ t^exponent).
        value: The factor per round, or the exponent.
        first: The first round of the fit, counting from 1.
        last: The last round of the fit.
        floor: The value at which the metric levels off, or 0 if it is still decreasing at the end.
    """

    law: Literal["linear", "power"]
    value: float
    first: int
    last: int
    floor: float = 0.0

    def __str__(self) -> str:
        rate_text = (
            f"factor {self.value:.4g} per round"
            if self.law == "linear"
            else (f"proportional to rounds^{self.value:.2f}")
        )
        floor_text = f", then levels off at {self.floor:.3g}" if self.floor else ""
        return f"{rate_text}{floor_text}"


def fit_rate(values: "pd.Series[float]", law: Literal["linear", "power"] | None = None) -> Rate | None:
    """Fit a convergence rate to a decreasing metric, from one run or from the mean of several runs.

    If the metric is still decreasing at the end, the fit uses the last half of the rounds (the last three quarters for
    a power law). If it levels off at a floor, the floor is subtracted, and the fit uses the rounds until the metric
    falls to three times the floor.

    Args:
        values: The metric, indexed by round from 0, with NaN for rounds without a measurement.
        law: The expected type of convergence, or None to use the better fit. With "power", no floor is estimated,
            however noisy the metric is.

    Returns:
        The rate, or None if there are too few measurements or the metric does not decrease.
    """
    positive = values[(values > 0) & np.isfinite(values)]
    if len(positive) < _MIN_POINTS:
        return None
    rounds = positive.index.to_numpy(dtype=np.float64) + 1
    metric = positive.to_numpy(dtype=np.float64)
    last_half = rounds >= rounds[-1] / 2
    floor = 0.0 if law == "power" else _estimate_floor(rounds[last_half], metric[last_half])
    if floor:
        return _fit_rate_above_floor(rounds, metric, floor, last_half)

    # The logarithm of the metric is a straight line in the rounds (linear), or in their logarithm (power law).
    scales = {"linear": rounds, "power": np.log(rounds)}
    last_three_quarters = rounds >= rounds[-1] / 4
    if law is None:  # use the law that fits the same rounds better
        log_metric = np.log(metric[last_three_quarters])
        _, linear_residual = _fit_line(scales["linear"][last_three_quarters], log_metric)
        _, power_residual = _fit_line(scales["power"][last_three_quarters], log_metric)
        law = "linear" if linear_residual < power_residual else "power"

    tail = last_half if law == "linear" else last_three_quarters
    slope, _ = _fit_line(scales[law][tail], np.log(metric[tail]))
    value = float(np.exp(slope)) if law == "linear" else slope
    return Rate(law, value, int(rounds[tail][0]), int(rounds[-1]))


def _fit_rate_above_floor(
    rounds: npt.NDArray[np.float64], metric: npt.NDArray[np.float64], floor: float, last_half: npt.NDArray[np.bool_]
) -> Rate | None:
    """Fit a linear rate to the metric's distance from its floor, until the metric falls to three times the floor."""
    is_above = metric > 3 * floor
    count = len(metric) if is_above.all() else int(is_above.argmin())  # argmin finds the first False
    if count < 2:
        return None
    late_exponent, _ = _fit_line(np.log(rounds[last_half]), np.log(metric[last_half]))
    if late_exponent > _PLATEAU_EXPONENT:  # the metric increases again
        return None
    slope, _ = _fit_line(rounds[:count], np.log(metric[:count] - floor))
    return Rate("linear", float(np.exp(slope)), int(rounds[0]), int(rounds[count - 1]), floor)


def convergence_rate(run: Measured) -> tuple[Rate, float | None] | None:
    """Return the measured and predicted convergence rates of a simulation's excess training loss f(x̄) − f*.

    The prediction comes from `predicted_rate`. Returns None if the minimum loss f* is unknown or the excess loss does
    not decrease.
    """
    rounds = getattr(run, "rounds", None)
    if rounds is None or "suboptimality" not in rounds:
        return None
    expected: Literal["linear", "power"] | None = None
    if run.recipe.lr_schedule != "constant":
        expected = "power" if _has_stochastic_gradients(run) else None
    elif _curvature_range(run) is not None:
        expected = "linear"
    measured = fit_rate(rounds.set_index("round")["suboptimality"].astype(float), expected)
    return None if measured is None else (measured, predicted_rate(run, measured))


def predicted_rate(run: Measured, measured: Rate) -> float | None:
    """Return the theoretical convergence rate of the excess loss for D-PSGD on a strongly convex objective.

    With exact gradients, a round multiplies the excess loss f(x̄) − f* by at most max (1 − lr · λ)^(2 · steps) over the
    eigenvalues λ of the Hessian. For logistic regression, this holds asymptotically. Gradient noise keeps the excess
    loss proportional to the learning rate, so the slower of the two rates applies if the learning rate decays.

    Returns:
        The factor per round or the exponent, for the same law and rounds as `measured`. None if the objective is
        unknown or not strongly convex, the updates are not plain SGD, or the recipe refers to custom code that the
        local user has not specified.
    """
    recipe = run.recipe
    if plugins.unregistered_functions([recipe.algorithm, recipe.compressor, recipe.robust, recipe.lr_schedule]):
        return None
    curvature = _curvature_range(run)
    if curvature is None or not recipe.optimizer_config.optimizer.plain or recipe.method.algorithm.name != "gossip":
        return None
    rounds = np.arange(measured.first, measured.last + 1)
    learning_rates = np.array([recipe.lr_at(round) for round in range(measured.last)])
    step_factors = np.max([np.abs(1 - learning_rates * value) for value in curvature], axis=0)
    log_remaining = (
        2 * float(run.metrics["steps"].mean()) * np.log(np.maximum(step_factors, np.finfo(float).tiny)).cumsum()
    )
    scale = np.log(rounds) if measured.law == "power" else rounds.astype(np.float64)
    slope = _fit_line(scale, log_remaining[rounds - 1])[0]
    if recipe.lr_schedule != "constant" and _has_stochastic_gradients(run):
        slope = max(slope, _fit_line(scale, np.log(learning_rates[rounds - 1]))[0])
    return slope if measured.law == "power" else float(np.exp(slope))


def _has_stochastic_gradients(run: Measured) -> bool:
    """Return whether a run uses stochastic gradients rather than exact full-batch gradients."""
    data = run.recipe.data
    if data.partition(":")[0] == QUADRATIC:
        from p2pfl.data.sources import quadratic

        if not quadratic.parse_options(parse(data)).noise:
            return False
    return bool(run.recipe.batch_size * peers_of(run) < run.summary["examples"])


def _curvature_range(run: Measured) -> Sequence[float] | None:
    """Return the smallest and largest curvature at the optimum, or None if it is unknown or the smallest is 0.

    A killed or unfinished run has no summary that records the curvature. It is then computed for quadratic objectives.
    """
    if "curvature" in run.summary:
        recorded: Sequence[float] | None = run.summary["curvature"]
        return recorded if recorded is not None and recorded[0] > 0 else None
    objective = global_objective(run)
    return None if objective is None else objective.curvature


def global_objective(run: Measured) -> Objective | None:
    """Return the global objective that a run's peers minimize, or None if its data is not a quadratic problem."""
    problem = getattr(run, "problem", None)
    if problem is not None:
        objective: Objective | None = problem.objective
        return objective
    if run.recipe.data.partition(":")[0] != QUADRATIC:
        return None
    from p2pfl.data.sources import quadratic
    from p2pfl.data.sources.load import load_data

    data = load_data(run.recipe.data)
    return quadratic.exact_objective(data, np.arange(len(data.train)))


def contraction(run: Measured) -> float | None:
    """Return the mean fraction of the consensus distance that remains after one averaging step.

    The mean is over the evaluated rounds. Returns None if the engine did not measure the distance before averaging.
    """
    rounds = getattr(run, "rounds", None)
    if rounds is None or "distance_before_mixing" not in rounds:
        return None
    before, after = rounds["distance_before_mixing"].astype(float), rounds["consensus_distance"].astype(float)
    # Skip rounds in which the models agree to the last digits, because the remaining distance is rounding error.
    epsilon = np.finfo(run.recipe.dtype).eps
    squared_norm = after / rounds["relative_distance"].astype(float).pow(2)
    ratios = (
        after / before.where((before > 0) & ~(before < (_ROUNDING_EPSILONS * epsilon) ** 2 * squared_norm))
    ).dropna()
    return float(ratios.mean()) if len(ratios) else None


def compare_with_theory(run: Measured, curve: "pd.DataFrame") -> "pd.DataFrame":
    """Return a table that compares a run's measured convergence with the theoretical predictions.

    The columns are "figure" (the quantity), "measured", "theory" and "theory says" (how to read the prediction).
    In the row labels, f(x̄) − f* is the excess training loss and Ξ² is the consensus distance.

    Args:
        curve: The per-round metrics from `measures.curves`.
    """
    import pandas as pd

    rows: list[tuple[str, float | None, float | None, str]] = []
    if fitted := convergence_rate(run):
        measured, theorem = fitted
        if measured.law == "linear":
            rows.append(
                (
                    "f(x̄) − f*, factor of a round",
                    measured.value,
                    theorem,
                    "upper bound from the smallest curvature",
                )
            )
        else:
            explanation = "slowest rate for this learning rate and curvature"
            rows.append(("f(x̄) − f*, exponent of the rounds", measured.value, theorem, explanation))
    schedule = mixing_schedule(run)
    if schedule is not None and (factors := predict_contraction(schedule, len(curve))) is not None:
        upper_bound, white_noise_factor = (
            (factors["most"], factors["white"]) if is_plain_averaging(run) else (None, None)
        )
        explanation = "upper bound from the spectral gap" if schedule.static else "upper bound, averaged over rounds"
        rows.append(("Ξ², part that a mix leaves", contraction(run), upper_bound, explanation))
        rows.append(("", None, white_noise_factor, "expected if the peers drift independently"))
        predicted = predicted_distance_for_run(run, curve)
        if predicted is not None:
            distances = (
                steady_state_mean(curve["consensus_distance"]),
                steady_state_mean(curve["rounds"] * 0.0 + predicted),
            )
            rows.append(("Ξ², where it settles", *distances, "excludes persistent drift from non-IID data"))
    return pd.DataFrame(rows, columns=["figure", "measured", "theory", "theory says"]).astype(
        {"measured": float, "theory": float}
    )


def _estimate_floor(rounds: npt.NDArray[np.float64], metric: npt.NDArray[np.float64]) -> float:
    """Estimate the value at which a metric levels off, or return 0 if it is still decreasing.

    The arguments cover the second half of the run.
    """
    decay_rates = []
    for part in np.array_split(np.arange(len(rounds)), 2):
        if len(part) <= _MIN_POINTS // 2:
            break
        centered_rounds, log_values = rounds[part] - rounds[part].mean(), np.log(metric[part])
        noise = np.std(
            log_values - np.polyval(np.polyfit(centered_rounds, log_values, 2), centered_rounds)
        )  # curvature is not noise
        decay_rate = -_fit_line(centered_rounds, log_values)[0]
        decay_rates.append(decay_rate if decay_rate * np.ptp(centered_rounds) > _MIN_SIGNAL_TO_NOISE * noise else 0.0)
    if (
        len(decay_rates) == 2 and decay_rates[0] and decay_rates[1] > decay_rates[0] / 2
    ):  # a power law gives a ratio of 0.7
        return 0.0
    if len(decay_rates) == 2 and decay_rates[0] and decay_rates[1] < decay_rates[0] / 4:
        # Aitken extrapolation: the distance to the floor shrinks by the same factor in equal time intervals.
        start, middle, end = np.interp(np.linspace(rounds[0], rounds[-1], 3), rounds, metric).tolist()
        first, second = start - middle, middle - end
        if 0 < second < first and (floor := end - second**2 / (first - second)) > 0:
            return float(floor)
    return float(np.median(metric)) if _fit_line(np.log(rounds), np.log(metric))[0] > -_PLATEAU_EXPONENT else 0.0


def _fit_line(x: npt.NDArray[np.float64], y: npt.NDArray[np.float64]) -> tuple[float, float]:
    """Fit a line by least squares, and return its slope and the residual sum of squares."""
    slope, offset = np.polyfit(x, y, 1)
    return float(slope), float(np.square(y - slope * x - offset).sum())
