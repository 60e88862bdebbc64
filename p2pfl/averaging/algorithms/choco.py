"""CHOCO-SGD: peers send compressed model differences, and the compression error is sent in later rounds."""

from p2pfl.averaging.algorithms.algorithm import (
    Algorithm,
    LocalResult,
    Memory,
    Shares,
    empty_memory,
    send_trained_model,
)
from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor


def choco(gamma: float = 0.3) -> Algorithm:
    """Send compressed model differences, and carry the compression error over to later rounds (CHOCO-SGD).

    A peer and its neighbors keep a copy x̂ of the peer's model x. With compressor C and mixing matrix W, the updates
    are x̂ ← x̂ + C(x − x̂) and x ← x + γ (W x̂ − x̂). A larger consensus step size γ (`gamma`) reaches consensus sooner
    but can diverge. Stronger compression needs a smaller γ.

    Requires reliable links, because a neighbor that misses a message must later receive the full model. On a torus with
    top-k, losing 5% of the messages increases the traffic by half, and losing 20% triples it.

    Source: Koloskova, Stich and Jaggi, "Decentralized stochastic optimization and gossip algorithms with compressed
        communication", ICML 2019, algorithm 2.
    """
    if not 0 < gamma <= 1:
        raise RecipeError(
            f"choco: gamma must be greater than 0 and at most 1, got {gamma:g}. Use, for example, gamma=0.3."
        )

    def update(local: LocalResult, local_share: Shares, mixed: Shares, memory: Memory) -> tuple[Tensor, Memory]:
        return local.after + gamma * (mixed[0] - local_share[0]), memory

    return Algorithm(f"choco:gamma={gamma}", empty_memory, send_trained_model, update, own_as_sent=True)
