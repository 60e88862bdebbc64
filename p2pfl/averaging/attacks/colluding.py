"""Attacks that use the models of honest peers to avoid detection or to prevent consensus."""

from p2pfl.averaging.attacks.attack import Attack, AttackContext, Memory, replace_byzantine_rows
from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor, torch


def alie(deviations: float = 1.5) -> Attack:
    """Send the mean of the honest models, shifted by a few standard deviations to avoid detection (ALIE).

    Each parameter is shifted by `deviations` times its standard deviation across the honest models.

    Source: Baruch, Baruch and Goldberg, "A little is enough: circumventing defenses for distributed learning", NeurIPS
        2019, algorithm 3.
    """

    def forge(context: AttackContext, memory: Memory) -> tuple[Tensor, Memory]:
        honest = context.honest_models
        std = honest.std(dim=0) if len(honest) > 1 else torch.zeros_like(honest[0])
        return replace_byzantine_rows(context, honest.mean(dim=0) + deviations * std), memory

    return Attack("alie", forge, needs_other_models=True)


def inner_product(scale: float = 2.0) -> Attack:
    """Send a model that reverses the honest peers' latest update, so that training moves backward.

    The sent model is the honest mean of the previous round minus `scale` times the change of that mean since then.

    Source: Xie, Koyejo and Gupta, "Fall of empires: breaking Byzantine-tolerant SGD by inner product manipulation", UAI
        2020, section 4, where the attack is applied to gradients.
    """
    if scale <= 0:
        raise RecipeError(f"inner-product: scale must be greater than 0, got {scale:g}")

    def forge(context: AttackContext, memory: Memory) -> tuple[Tensor, Memory]:
        mean = context.honest_models.mean(dim=0)
        previous_mean = memory.get("mean", mean)
        return replace_byzantine_rows(context, previous_mean - scale * (mean - previous_mean)), {"mean": mean}

    return Attack("inner-product", forge, needs_other_models=True)


def dissensus(scale: float = 1.0) -> Attack:
    """Send each neighbor a model that cancels its averaging with honest peers, which prevents consensus.

    `scale` sets the strength of the attack. A value of 1 cancels the averaging exactly.

    Source: He, Karimireddy and Jaggi, "Byzantine-robust decentralized learning via ClippedGossip", 2022, section 4.2.
    """
    if scale <= 0:
        raise RecipeError(f"dissensus: scale must be greater than 0, got {scale:g}")

    def forge(context: AttackContext, memory: Memory) -> tuple[Tensor, Memory]:
        neighbors = context.neighbor_indices[:, 1:]
        weights = context.weights[:, 1:].to(context.models).masked_fill(neighbors < 0, 0)
        is_byzantine = context.is_byzantine[neighbors]
        honest_weights = weights.masked_fill(is_byzantine, 0)
        # Use a dense matrix, because gathering a copy of each peer's neighbors would need much more memory.
        mixing = torch.zeros(len(neighbors), len(context.models)).to(weights)
        mixing.scatter_add_(1, neighbors.clamp(min=0), honest_weights)
        honest_update = mixing @ context.models - honest_weights.sum(dim=1, keepdim=True) * context.models
        byzantine_weight = (weights * is_byzantine).sum(dim=1, keepdim=True)
        divisor = torch.where(byzantine_weight > 0, byzantine_weight, torch.inf)
        return context.models - scale * honest_update / divisor, memory

    return Attack("dissensus", forge, needs_other_models=True, is_per_receiver=True)
