"""Stochastic gradient push: averages on directed topologies, where senders do not know the receivers' weights."""

from p2pfl.averaging.algorithms.algorithm import Algorithm, LocalResult, Memory, Shares
from p2pfl.lazy_torch import Tensor, torch


def push_sum() -> Algorithm:
    """Average on a directed topology by splitting each peer's model and weight among its receivers (SGP).

    The updates are x ← P (x − η g(x / w)) and w ← P w, where the model is x / w and η is the learning rate. The columns
    of the mixing matrix P sum to 1, so averaging preserves Σx and Σw = n. Any part that is not delivered stays with the
    sender. To count k times as much as the others, a peer starts with x and w multiplied by k.

    The model moves 1 / w times as far as the local steps. A peer that runs much faster than its neighbors gives away
    nearly all of its weight before it receives any, so w becomes tiny and training diverges. In that case, lower the
    learning rate or use the pairwise algorithm.

    Source: Assran et al., "Stochastic gradient push for distributed deep learning", ICML 2019, algorithm 1.
    """
    return Algorithm(
        "push-sum",
        begin=_initial_memory,
        send=_send,
        update=_update,
        exchange="push",
        counts=True,
        of_models=False,
        resumes=False,
    )


def _initial_memory(x: Tensor) -> Memory:
    ones = torch.ones_like(x[..., :1])
    return {"sum": x, "mass": ones, "counts_for": ones}


def _send(local: LocalResult, memory: Memory) -> Shares:
    return memory["sum"] + memory["counts_for"] * (local.after - local.before), memory["mass"]


def _update(local: LocalResult, local_share: Shares, mixed: Shares, memory: Memory) -> tuple[Tensor, Memory]:
    return mixed[0] / mixed[1], {**memory, "sum": mixed[0], "mass": mixed[1]}
