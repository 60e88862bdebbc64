"""Defines a robust aggregation rule, which combines a peer's model with neighbors' models that may be malicious.

Most rules select or weight entire models by their pairwise distances. Their result is a linear combination, described
by a few `coefficients` regardless of the model size. Other rules, such as the median, are `elementwise`. A rule has
either stage, or both in that order. The `apply` module runs rules.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from p2pfl.lazy_torch import Tensor, torch


@dataclass(frozen=True)
class RuleInputs:
    """The inputs of a robust aggregation rule for a peer's m models, with the local model first.

    Leading axes are batch dimensions for peers that have the same number of models.

    Attributes:
        squares: Pairwise squared distances between the models, as float64 of shape [..., m, m].
        weights: Positive mixing weights that sum to 1, as float64 of shape [..., m].
        norm: Norm of the local model, as float64 of shape [...].
        round: Current round number.
        losses: Function that takes the coefficients of q combinations of the models, of shape [..., q, m], and returns
            their losses on the local data, of shape [..., q].
    """

    squares: Tensor
    weights: Tensor
    norm: Tensor
    round: int
    losses: Callable[[Tensor], Tensor]


class NeighborCountCheck(Protocol):
    """A function that checks whether a peer has enough neighbors for a robust aggregation rule."""

    def __call__(self, neighbors: int, peers: int | None = None) -> str:
        """Return an error message if `neighbors` is too few for the robust rule, or an empty string otherwise.

        The message suggests adding peers if the network size `peers` is too small. Otherwise, or if `peers` is None, it
        suggests adding edges.
        """
        ...


@dataclass(frozen=True)
class Rule:
    """A configured Byzantine-robust aggregation rule.

    Attributes:
        name: Name of the rule, as shown in messages.
        attackers: Function that returns the assumed number of Byzantine neighbors, given the number of neighbors.
        objection: Function that returns an error message if a given number of neighbors is too small for the rule, or
            an empty string otherwise.
        coefficients: Function that returns the coefficients of r linear combinations of the m models, of shape [..., r,
            m]. r must be 1 if `elementwise` is None. If None, the models are used directly.
        elementwise: Function that computes the result from the r combinations, of shape [r, ..., size], and weights of
            shape [r, ..., 1] with the same dtype. It may overwrite the combinations. If None, the single combination is
            the result.
        asks_losses: Whether the rule needs the losses of models on the local data.
        tolerates_any: Whether the rule tolerates any number of Byzantine neighbors, regardless of `attackers`.
    """

    name: str
    attackers: Callable[[int], int]
    objection: NeighborCountCheck
    coefficients: Callable[[RuleInputs], Tensor] | None = None
    elementwise: Callable[[Tensor, Tensor], Tensor] | None = None
    asks_losses: bool = False
    tolerates_any: bool = False

    def has_enough_shares(self, came: int, due: int) -> bool:
        """Return whether receiving `came` of `due` expected models is enough to apply the rule.

        The result is false if all received models could come from attackers.
        """
        return came > 0 and not self.objection(due) and (self.tolerates_any or came > self.attackers(due))


# Plain weighted averaging as a rule, for simulating attacks without a defense.
PLAIN_MEAN_RULE = Rule(
    "mean", lambda neighbors: 0, lambda neighbors, peers=None: "", lambda heard: heard.weights.unsqueeze(-2)
)


def lowest_k_mask(scores: Tensor, count: int) -> Tensor:
    """Return a boolean mask of the `count` lowest scores along the last axis, breaking ties by lowest index.

    Averaged models are often equidistant from others up to rounding error. Comparing in float32 treats such scores as
    ties.
    """
    chosen = scores.float().argsort(dim=-1, stable=True)[..., :count]
    return torch.zeros_like(scores, dtype=torch.bool).scatter_(-1, chosen, True)


def renormalize_selected(weights: Tensor, selected: Tensor) -> Tensor:
    """Set the weights outside the mask `selected` to zero and renormalize the rest to sum to 1 along the last axis."""
    masked_weights = weights * selected
    return masked_weights / masked_weights.sum(dim=-1, keepdim=True)


def assign_remainder_to_local(weights: Tensor) -> Tensor:
    """Set the local model's weight, which is the first, to 1 minus the sum of the neighbors' weights.

    Lost shares are handled the same way. The result has shape [..., 1, m].
    """
    neighbor_weights = weights[..., 1:]
    return torch.cat([1 - neighbor_weights.sum(dim=-1, keepdim=True), neighbor_weights], dim=-1).unsqueeze(-2)
