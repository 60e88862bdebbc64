"""D² and exact diffusion: correct each model before sending it, to remove the bias of gossip on non-IID data.

The correction adds no traffic. With one local step per round, peers converge to the exact optimum. With several steps,
a small error remains if the peers' losses differ in curvature, because the correction is applied once per round.
`gradient_tracking` corrects every step instead.

The mixing weights must preserve the network average. All peers reset their state when a peer joins or leaves.
"""

from p2pfl.averaging.algorithms.algorithm import Algorithm, LocalResult, Memory, Shares
from p2pfl.lazy_torch import Tensor


def d2() -> Algorithm:
    """Add the previous round's averaging correction to each trained model, to remove non-IID bias (D²).

    The update is x ← W (2 x − x' − η g + η g'), where x' and g' are the model and gradient of the previous round and η
    is the learning rate. All eigenvalues of the mixing matrix W must be greater than −1/3.

    Source: Tang et al., "D²: decentralized training over decentralized data", ICML 2018, algorithm 1.
    """
    return Algorithm(
        "d2",
        _initial_memory,
        _send_corrected_model,
        _update_d2,
        rescale=_rescale_correction,
        of_models=False,
        resumes=False,
        balanced=True,
    )


def exact_diffusion() -> Algorithm:
    """Remove non-IID bias like d2, but with lazy averaging, which is slower and works on any static topology.

    The update is ψ⁺ = x − η g, x ← (I + W) / 2 · (ψ⁺ + x − ψ). Here ψ is the trained model of the previous round, η is
    the learning rate and W is the mixing matrix.

    Source: Yuan, Ying, Zhao and Sayed, "Exact diffusion for distributed optimization and learning", 2018, part I,
        algorithm 1.
    """
    return Algorithm(
        "exact-diffusion",
        _initial_memory,
        _send_corrected_model,
        _update_exact_diffusion,
        rescale=_rescale_correction,
        of_models=False,
        resumes=False,
        balanced=True,
    )


def _initial_memory(x: Tensor) -> Memory:
    return {"trained": x}


def _rescale_correction(x: Tensor, memory: Memory, factor: Tensor | float) -> Memory:
    """Rescale the D² correction term after a learning rate change.

    At the optimum, the correction x − ψ equals the learning rate times the peer's local gradient.
    """
    return {"trained": x + factor * (memory["trained"] - x)}


def _send_corrected_model(local: LocalResult, memory: Memory) -> Shares:
    return (local.after + local.before - memory["trained"],)


def _update_d2(local: LocalResult, local_share: Shares, mixed: Shares, memory: Memory) -> tuple[Tensor, Memory]:
    return mixed[0], {"trained": local.after}


def _update_exact_diffusion(
    local: LocalResult, local_share: Shares, mixed: Shares, memory: Memory
) -> tuple[Tensor, Memory]:
    return (local_share[0] + mixed[0]) / 2, {"trained": local.after}
