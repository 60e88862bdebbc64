"""Quasi-global momentum: computes momentum from the model change per round instead of from local gradients."""

from p2pfl.averaging.algorithms.algorithm import (
    Algorithm,
    LocalResult,
    Memory,
    Shares,
    StepCorrection,
    scale_memory,
    send_trained_model,
)
from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor, torch


def quasi_global_momentum(beta: float = 0.9, mu: float | None = None) -> Algorithm:
    """Compute momentum from the change of the averaged model, which helps on non-IID data at no extra traffic.

    The updates are m = β m̂ + g, x⁺ = W (x − η m) and m̂ ← μ m̂ + (1 − μ) (x − x⁺) / η, with mixing matrix W and
    learning rate η. `beta` (β) is the momentum coefficient. `mu` (μ) is the decay of the momentum buffer m̂ and
    defaults to `beta`.

    Source: Lin et al., "Quasi-global momentum: accelerating decentralized deep learning on heterogeneous data", ICML
        2021, algorithm 1 (QG-DSGDm).
    """
    mu = beta if mu is None else mu
    for name, value in (("beta", beta), ("mu", mu)):
        if not 0 <= value < 1:
            raise RecipeError(
                f"quasi-global-momentum: {name} must be at least 0 and less than 1, got {value:g}. Use, for example, "
                f"{name}=0.9."
            )

    def update(local: LocalResult, local_share: Shares, mixed: Shares, memory: Memory) -> tuple[Tensor, Memory]:
        mean_step = (local.before - mixed[0]) / local.steps
        return mixed[0], {"momentum": mu * memory["momentum"] + (1 - mu) * mean_step}

    return Algorithm(
        f"quasi-global-momentum:beta={beta},mu={mu}",
        begin=lambda x: {"momentum": torch.zeros_like(x)},
        send=send_trained_model,
        update=update,
        steer=lambda memory: StepCorrection(pull=-beta * memory["momentum"]),
        rescale=scale_memory,
        overlaps=True,
        accelerated=True,
    )
