"""Defines the model shares that a peer sends and receives in a round, and the layout of their parts."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

from p2pfl.averaging.algorithms.algorithm import Algorithm
from p2pfl.averaging.mixing.slices import AveragedSlices
from p2pfl.graphs.topology import Topology
from p2pfl.lazy_torch import Tensor
from p2pfl.types import PeerId
from p2pfl.vectors.layout import ModelLayout, Vector


class CollectedShares(Protocol):
    """The model shares and weights that a peer has collected in a round.

    The protocol's `Mix` effect implements this interface and documents the attributes.
    """

    @property
    def round(self) -> int: ...
    @property
    def own(self) -> Vector: ...
    @property
    def own_weight(self) -> float: ...
    @property
    def own_position(self) -> int: ...
    @property
    def received(self) -> Sequence[tuple[float, Vector]]: ...
    @property
    def rejected(self) -> Sequence[tuple[float, Vector]]: ...
    @property
    def parties(self) -> Sequence[PeerId]: ...
    @property
    def total(self) -> tuple[float, Vector] | None: ...
    @property
    def topology(self) -> Topology | None: ...
    @property
    def since(self) -> Vector | None: ...
    @property
    def steps(self) -> Sequence[int]: ...
    @property
    def echoing(self) -> Sequence[PeerId]: ...
    @property
    def whole(self) -> Sequence[PeerId]: ...
    @property
    def neighbors(self) -> Collection[PeerId]: ...
    @property
    def slices(self) -> AveragedSlices | None: ...


@dataclass(frozen=True)
class ModelShare:
    """The payload that a peer sends to its neighbors in a round."""

    local_values: Vector  # values that the sender itself uses for averaging
    body: Vector  # data to send: either `local_values` or its encoded bytes
    full_model: Vector | None = None  # full model as bytes, for neighbors that cannot apply the difference


@lru_cache(maxsize=16)
def share_layout(layout: ModelLayout, algorithm: Algorithm) -> ModelLayout:
    """Return the tensor layout of the payload that the algorithm sends to neighbors.

    The model's tensors appear once per part, followed by a scalar weight if `Algorithm.counts` is true. If the payload
    is just the model, the model's layout is returned.
    """
    if algorithm.parts == 1 and not algorithm.counts:
        return layout
    tensors = list(layout.tensors)
    for part in range(1, algorithm.parts):
        tensors += [(f"{name}, part {part + 1}", shape) for name, shape in layout.tensors]
    if algorithm.counts:
        tensors.append(("count", (1,)))
    return ModelLayout(tuple(tensors), layout.dtype)


def split_share(share: Tensor, size: int, algorithm: Algorithm) -> tuple[Tensor, ...]:
    """Split a model share into views of its parts: model-sized vectors, followed by an optional scalar weight.

    Each vector has shape [..., size], and the weight has shape [..., 1].
    """
    sizes = [size] * algorithm.parts + [1] * algorithm.counts
    if sizes == [share.shape[-1]]:
        return (share,)
    return tuple(share.split_with_sizes(sizes, dim=-1))
