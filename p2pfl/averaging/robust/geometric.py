"""Geometric median (RFA): the point that minimizes the sum of distances to all models."""

from p2pfl.averaging.robust.rule import Rule, RuleInputs, renormalize_selected
from p2pfl.averaging.robust.tolerance import make_tolerance_functions
from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor


def geometric_median(attackers: int | None = None, steps: int = 32, smoothing: float = 1e-6) -> Rule:
    """Compute the geometric median of the models by iterative inverse-distance weighting (RFA).

    The iteration starts from the mean and runs `steps` times. Distances are clamped to at least `smoothing`.
    `attackers` does not affect the result, except that attackers=0 disables the rule.

    For comparison, the byzfl package starts from 0 and takes 3 steps with a smoothing of 0.1, which gives the mean near
    consensus.

    Source: Pillutla, Kakade and Harchaoui, "Robust aggregation for federated learning", IEEE Transactions on Signal
        Processing 2022, algorithm 2 (RFA).
    """
    if steps < 1 or smoothing <= 0:
        raise RecipeError(
            f"geometric-median: steps and smoothing must both be greater than 0, got steps={steps} and "
            f"smoothing={smoothing:g}"
        )
    assumed_attackers, check_neighbors = make_tolerance_functions("geometric-median", attackers)

    def coefficients(inputs: RuleInputs) -> Tensor:
        if not assumed_attackers(inputs.weights.shape[-1] - 1):
            return inputs.weights.unsqueeze(-2)
        base_weights = estimate = _weights_without_outliers(inputs)
        for _ in range(steps):
            reweighted = base_weights / squared_distances_to_combination(inputs.squares, estimate).sqrt().clamp_(
                min=smoothing
            )
            estimate = reweighted / reweighted.sum(dim=-1, keepdim=True)
        return estimate.unsqueeze(-2)

    return Rule("geometric-median", assumed_attackers, check_neighbors, coefficients)


def _weights_without_outliers(inputs: RuleInputs) -> Tensor:
    """Return the mixing weights, renormalized after setting the weights of extreme outlier models to zero.

    An outlier is a million times farther away than the other models are from each other or from zero. It would barely
    change the median, but its distances would make all other distances vanish in float64 rounding.
    """
    half = inputs.squares.shape[-1] // 2
    median_distances = inputs.squares.sort(dim=-1).values[..., half]
    reference_distance = median_distances.sort(dim=-1).values[..., half].maximum(inputs.norm**2)
    return renormalize_selected(inputs.weights, median_distances <= 1e12 * reference_distance.unsqueeze(-1))


def squared_distances_to_combination(squared_distances: Tensor, coefficients: Tensor) -> Tensor:
    """Compute the squared distance from each of m models to a weighted combination of these models.

    `squared_distances` holds the pairwise squared distances. `coefficients` has shape [..., m] and sums to 1. The
    result has shape [..., m].
    """
    weighted_distances = (squared_distances @ coefficients.unsqueeze(-1)).squeeze(-1)
    return (weighted_distances - (weighted_distances * coefficients).sum(dim=-1, keepdim=True) / 2).clamp_(min=0)
