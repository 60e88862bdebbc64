"""Gradient tracking: peers estimate the network's average gradient and use it to correct their local steps.

This is SCAFFOLD's control variate without a server. The correction is the difference between a peer's update direction
and the average direction of all peers. With several local steps, the direction is their mean. Model shares are twice as
large as with gossip.

Mixing must preserve the network average. Errors from quantized shares, or from a share lost in one direction only,
accumulate permanently in the corrections. A departing peer would take its correction with it and bias all the others.
All peers therefore reset their corrections to zero in the round in which a member joins or leaves.
"""

from p2pfl.averaging.algorithms.algorithm import Algorithm, LocalResult, Memory, Shares, StepCorrection, scale_memory
from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor, torch


def gradient_tracking() -> Algorithm:
    """Correct each step toward the average gradient of all peers, to remove non-IID bias. Doubles the traffic.

    The updates are x ← W (x − η y) and y ← W y + g⁺ − g, with mixing matrix W, learning rate η, local gradient g and
    tracked gradient y. Only the correction c = y − g is stored.

    Source: Nedić, Olshevsky and Shi, "Achieving geometric convergence for distributed optimization over time-varying
        graphs", 2017; with local steps: Liu, Lin, Koloskova and Stich, "Decentralized gradient tracking with local
        steps" (K-GT), 2023, algorithm 1.
    """
    return Algorithm(
        "gradient-tracking",
        begin=lambda x: {"correction": torch.zeros_like(x)},
        send=_send_model_and_direction,
        update=_update_correction,
        steer=lambda memory: StepCorrection(pull=-memory["correction"]),
        rescale=scale_memory,
        parts=2,
        of_models=False,
        balanced=True,
    )


def momentum_tracking(beta: float = 0.9) -> Algorithm:
    """Combine gradient tracking with momentum, to remove non-IID bias. Doubles the traffic.

    The updates are u ← β u + g, x ← W (x − η (u + c)) and c ← c − (u + c) + W (u + c), with mixing matrix W, learning
    rate η, velocity u and correction c. The momentum coefficient β (`beta`) multiplies the effective learning rate by 1
    / (1 − β).

    Source: Takezawa et al., "Momentum tracking: momentum acceleration for decentralized deep learning on heterogeneous
        data", 2022, section 4, in adapt-then-combine order.
    """
    if not 0 <= beta < 1:
        raise RecipeError(
            f"momentum-tracking: beta must be at least 0 and less than 1, got {beta:g}. Use, for example, beta=0.9."
        )
    return Algorithm(
        f"momentum-tracking:beta={beta}",
        begin=lambda x: {"correction": torch.zeros_like(x), "velocity": torch.zeros_like(x)},
        send=_send_model_and_direction,
        update=_update_correction,
        steer=lambda memory: StepCorrection(pull=-memory["correction"], momentum=beta, velocity=memory["velocity"]),
        rescale=scale_memory,
        parts=2,
        of_models=False,
        balanced=True,
        accelerated=True,
    )


def _send_model_and_direction(local: LocalResult, memory: Memory) -> Shares:
    """Return the trained model and its mean update per local step, as the payload to send to neighbors."""
    return local.after, (local.before - local.after) / local.steps


def _update_correction(local: LocalResult, local_share: Shares, mixed: Shares, memory: Memory) -> tuple[Tensor, Memory]:
    """Return the averaged model and the updated gradient tracking correction.

    The corrections sum to zero over all peers.
    """
    return mixed[0], {**memory, "correction": memory["correction"] - local_share[1] + mixed[1]}
