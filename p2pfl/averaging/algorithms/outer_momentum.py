"""Outer momentum (DiLoCo, SlowMo): treats the change of the model in a round as the gradient of a second optimizer.

The outer step follows the averaging. Peers therefore send plain trained models, and the step only post-processes their
average, which is what secure aggregation, differential privacy and robust rules expect. A step before the averaging
would be equivalent on the complete topology, but elsewhere it would amplify each peer's drift toward its local data.
"""

import math

from p2pfl.averaging.algorithms.algorithm import (
    Algorithm,
    LocalResult,
    Memory,
    Shares,
    scale_memory,
    send_trained_model,
)
from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor, torch


def outer_momentum(lr: float = 0.7, momentum: float = 0.7, nesterov: bool = True) -> Algorithm:
    """Take a momentum step after each averaging, which helps when rounds have many local steps (DiLoCo, SlowMo).

    The outer gradient is Δ = x − W y, where x is the model at the start of the round, y is the trained model and W is
    the mixing matrix. The updates are m ← β m + Δ and x ← x − γ (Δ + β m), with the outer learning rate γ (`lr`) and
    the coefficient β (`momentum`). On the complete topology, this is DiLoCo, whose authors use momentum=0.9. With lr=1
    and momentum=0, it is gossip.

    With `nesterov` set to false, the step is x ← x − γ m (heavy ball), and m is rescaled when the learning rate of the
    local steps changes. On the complete topology, this is SlowMo with local SGD as its base algorithm.

    Source: Douillard et al., "DiLoCo: distributed low-communication training of language models", 2023, algorithm 1;
        Wang et al., "SlowMo: improving communication-efficient distributed SGD with slow momentum", ICLR 2020.
    """
    if not 0 < lr < math.inf:
        raise RecipeError(
            f"outer-momentum: lr must be finite and greater than 0, got {lr:g}. Use, for example, lr=0.7."
        )
    if not 0 <= momentum < 1:
        raise RecipeError(
            f"outer-momentum: momentum must be at least 0 and less than 1, got {momentum:g}. Use, for example, "
            "momentum=0.7."
        )

    def update(local: LocalResult, local_share: Shares, mixed: Shares, memory: Memory) -> tuple[Tensor, Memory]:
        gradient = local.before - mixed[0]
        buffer = momentum * memory["momentum"] + gradient
        step = gradient + momentum * buffer if nesterov else buffer
        # Equals `before - lr * step`, but gives exactly the bits of gossip if the step is the gradient.
        return mixed[0] + (gradient - lr * step), {"momentum": buffer}

    return Algorithm(
        f"outer-momentum:lr={lr},momentum={momentum},nesterov={str(nesterov).lower()}",
        begin=lambda x: {"momentum": torch.zeros_like(x)},
        send=send_trained_model,
        update=update,
        rescale=None if nesterov else scale_memory,
        resumes=False,
        updates_buffers=False,
    )
