"""Defines an attack as a pure function that computes the vectors Byzantine peers send instead of their models.

Byzantine peers know each other and the mixing weights. In a simulation they also know all models. A live Byzantine peer
knows only the models that its neighbors sent most recently.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from p2pfl.lazy_torch import Tensor, torch

Memory: TypeAlias = Mapping[str, Tensor]  # attack state by name, empty before the first round


@dataclass(frozen=True)
class AttackContext:
    """The information available to Byzantine peers in one round of an attack."""

    models: Tensor  # [n, size] true models of all n peers, including Byzantine peers
    is_byzantine: Tensor  # [n] boolean mask of the Byzantine peers
    neighbor_indices: Tensor  # [n, 1 + k] index of each peer, then of its senders, padded with -1
    weights: Tensor  # [n, 1 + k] mixing weights that correspond to `neighbor_indices`, as float64 on the CPU
    round: int
    seed: int
    seats: tuple[int, ...]  # seats of the n peers, used to seed random draws

    @property
    def honest_models(self) -> Tensor:
        """The models of the non-Byzantine peers, of shape [honest peers, size]."""
        return self.models[~self.is_byzantine]


AttackFunction: TypeAlias = Callable[[AttackContext, Memory], tuple[Tensor, Memory]]


@dataclass(frozen=True)
class Attack:
    """A configured Byzantine attack.

    Attributes:
        forge: Function that returns the sent vectors, of shape [n, size], and the next attack state. Row i is the
            vector that peer i sends, which is its true model if the peer is honest. With `is_per_receiver`, row i is
            instead the vector that peer i receives from every Byzantine peer.
        needs_other_models: Whether the attack needs the models of other peers.
        is_per_receiver: Whether Byzantine peers send a different vector to each receiver.
        poison_labels: Function that poisons the training labels of Byzantine peers, given int64 labels of any shape and
            the number of classes. None leaves the labels unchanged.
    """

    name: str
    forge: AttackFunction
    needs_other_models: bool = False
    is_per_receiver: bool = False
    poison_labels: Callable[[Tensor, int], Tensor] | None = None


def replace_byzantine_rows(context: AttackContext, forged: Tensor) -> Tensor:
    """Return all peers' models, with the rows of Byzantine peers replaced by `forged`.

    `forged` has shape [n, size] or [size]. The result has shape [n, size].
    """
    return torch.where(context.is_byzantine.unsqueeze(1), forged, context.models)
