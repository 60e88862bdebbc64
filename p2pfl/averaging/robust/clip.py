"""Self-centered clipping: limits how far each neighbor's model can move the local model."""

from p2pfl.averaging.robust.rule import Rule, RuleInputs, assign_remainder_to_local, lowest_k_mask
from p2pfl.averaging.robust.tolerance import make_tolerance_functions
from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor, torch


def clip(attackers: int | None = None, radius: float = 0.0) -> Rule:
    """Clip each neighbor's difference from the local model to a maximum norm, then average (ClippedGossip).

    `radius` is the maximum norm. With radius=0 it is adaptive: it is the square root of the neighbors' squared
    distances, summed with their mixing weights, excluding the `attackers` farthest models. `attackers` is the assumed
    number of Byzantine neighbors and defaults to half of the neighbors.

    Source: He, Karimireddy and Jaggi, "Byzantine-robust decentralized learning via ClippedGossip", 2022, section 4.1,
        with the adaptive radius of appendix D.5.
    """
    if radius < 0:
        raise RecipeError(
            f"clip: radius must not be negative, got {radius:g}. Use a positive value, or 0 for an adaptive radius."
        )
    assumed_attackers, check_neighbors = make_tolerance_functions("clip", attackers)

    def coefficients(inputs: RuleInputs) -> Tensor:
        attacker_count = assumed_attackers(inputs.weights.shape[-1] - 1)
        if not attacker_count:
            return inputs.weights.unsqueeze(-2)
        squared_distances = inputs.squares[..., 0, :]
        if radius:
            clip_radius = torch.full_like(squared_distances[..., :1], radius)
        else:
            is_near = lowest_k_mask(squared_distances, squared_distances.shape[-1] - attacker_count)
            clip_radius = (inputs.weights * squared_distances * is_near).sum(dim=-1, keepdim=True).sqrt()
        return assign_remainder_to_local(
            inputs.weights * (clip_radius / squared_distances.sqrt()).nan_to_num(nan=1.0).clamp(max=1)
        )

    return Rule("clip", assumed_attackers, check_neighbors, coefficients)
