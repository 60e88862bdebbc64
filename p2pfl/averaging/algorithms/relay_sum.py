"""RelaySGD: peers forward sums of models along a tree, one hop per round, to get an exact but delayed average."""

from p2pfl.averaging.algorithms.algorithm import Algorithm, LocalResult, Memory, Shares
from p2pfl.lazy_torch import Tensor, torch


def relay() -> Algorithm:
    """Forward sums of models along a tree, so each peer averages all models, distant ones delayed (RelaySGD).

    Peer i sends neighbor j its trained model plus the latest sums from all its other neighbors, together with the
    number of models in the total. The next model is the mean of the local model and all received models. Needs about 5
    times the usual learning rate.

    Source: Vogels et al., "RelaySum for decentralized deep learning on heterogeneous data", NeurIPS 2021, algorithm 1.
    """
    return Algorithm("relay", lambda x: {}, _send, _update, exchange="relay", counts=True, of_models=False)


def _send(local: LocalResult, memory: Memory) -> Shares:
    return local.after, torch.ones_like(local.after[..., :1])


def _update(local: LocalResult, local_share: Shares, mixed: Shares, memory: Memory) -> tuple[Tensor, Memory]:
    """Return the mean model by dividing the sum of all models by their count.

    `mixed` is the local share plus the sums received from all neighbors.
    """
    return mixed[0] / mixed[1], memory
