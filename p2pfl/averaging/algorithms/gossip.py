"""D-PSGD, FedAvg and Moshpit: train locally, then average. They differ only in which peers average together."""

from p2pfl.averaging.algorithms.algorithm import Algorithm, empty_memory, send_trained_model, use_mixed_model
from p2pfl.errors import RecipeError


def gossip() -> Algorithm:
    """Train locally, then average the model with the neighbors' models (D-PSGD).

    The update is x ← W (x − η g), with mixing matrix W, learning rate η and gradient g. On non-IID data, each model
    drifts toward its peer's local optimum. Sparser topologies drift more.

    With overlap, models are sent while peers train, and the update is x ← W x − η g. The largest stable learning rate
    is then (1 + λ) / L instead of 2 / L, where L bounds the curvature and λ is the smallest eigenvalue of W. On a ring,
    this limit is three times smaller.

    Source: Lian et al., "Can decentralized algorithms outperform centralized algorithms?", NeurIPS 2017 (D-PSGD), in
        adapt-then-combine order, or as in algorithm 1 with overlap. Learning rate bound: Yuan, Ling and Yin, "On the
        convergence of decentralized gradient descent", 2016.
    """
    return Algorithm("gossip", empty_memory, send_trained_model, use_mixed_model, overlaps=True)


def fedavg() -> Algorithm:
    """Train locally, then average with all peers, like server-based FedAvg. Every peer sends to every other.

    A simulation has a server instead, unless `fair_baselines` is off.
    The simulated baseline `all-reduce` computes the same average on a ring.

    Source: McMahan et al., "Communication-efficient learning of deep networks from decentralized data", 2017.
    """
    return Algorithm("fedavg", empty_memory, send_trained_model, use_mixed_model, topology="complete")


def moshpit(dims: int = 2) -> Algorithm:
    """Arrange peers in a grid and average in groups along a different axis each round (Moshpit SGD).

    `dims` is the number of grid dimensions. On a full grid, the average is exact after `dims` rounds.

    Source: Ryabinin et al., "Moshpit SGD: communication-efficient decentralized training on heterogeneous unreliable
        devices", 2021, section 3.
    """
    if not 1 <= dims <= 30:
        raise RecipeError(f"moshpit: dims must be between 1 and 30, got {dims}. Use, for example, dims=2.")
    return Algorithm(
        f"moshpit:dims={dims}",
        empty_memory,
        send_trained_model,
        use_mixed_model,
        overlaps=True,
        topology=f"moshpit:dims={dims}",
    )
