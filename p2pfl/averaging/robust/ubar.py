"""UBAR: averages only with neighbors whose models are close to the local model and perform well on local data."""

from p2pfl.averaging.robust.rule import Rule, RuleInputs, assign_remainder_to_local
from p2pfl.averaging.robust.tolerance import make_tolerance_functions
from p2pfl.lazy_torch import Tensor, torch


def ubar(attackers: int | None = None) -> Rule:
    """Discard the farthest models, then any with a higher loss on local data than the local model (UBAR).

    The first stage discards `attackers` models, by default half of the neighbors. In every round, the peer then
    evaluates each remaining model on a sample of its data. If none is as good as the local model, the one with the
    lowest loss is kept. The kept models receive the combined weight of all neighbors. With attackers=0, the rule is
    disabled and all models are averaged.

    Source: Guo et al., "Byzantine-resilient decentralized stochastic gradient descent", IEEE Transactions on Circuits
        and Systems for Video Technology 2021, algorithm 2.
    """
    assumed_attackers, check_neighbors = make_tolerance_functions("ubar", attackers)

    def coefficients(inputs: RuleInputs) -> Tensor:
        model_count = inputs.weights.shape[-1]
        attacker_count = assumed_attackers(model_count - 1)
        if not attacker_count:
            return inputs.weights.unsqueeze(-2)
        nearest = inputs.squares[..., 0, 1:].argsort(dim=-1, stable=True)[..., : model_count - 1 - attacker_count] + 1
        candidates = torch.cat([torch.zeros_like(nearest[..., :1]), nearest], dim=-1)
        selectors = torch.nn.functional.one_hot(candidates, model_count).to(inputs.weights)
        losses = inputs.losses(selectors).to(inputs.weights).nan_to_num(nan=torch.inf)
        local_loss, neighbor_losses = losses[..., :1], losses[..., 1:]
        is_accepted = (neighbor_losses <= local_loss) | (
            neighbor_losses == neighbor_losses.amin(dim=-1, keepdim=True).clamp(min=local_loss)
        )
        selected = torch.zeros_like(inputs.weights).scatter_(
            -1, nearest, (is_accepted & neighbor_losses.isfinite()).to(inputs.weights)
        )
        selected_weights = inputs.weights * selected
        # the sum is 0 if no model has a finite loss
        total_weight = selected_weights.sum(dim=-1, keepdim=True).clamp(min=torch.finfo(selected_weights.dtype).tiny)
        return assign_remainder_to_local(selected_weights * (1 - inputs.weights[..., :1]) / total_weight)

    return Rule("ubar", assumed_attackers, check_neighbors, coefficients, asks_losses=True)
