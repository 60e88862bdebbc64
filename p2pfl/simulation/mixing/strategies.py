"""Implements the strategies that mix all peers' shares: matrix product, per-peer sparse mixing and robust rules.

Each strategy yields the mixed shares block by block. The results are bitwise independent of how peers are split among
tasks.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple, Protocol, TypeAlias

import numpy as np
import torch
from scipy.sparse import csr_array

from p2pfl.averaging.mixing.kernel import mix_rows
from p2pfl.averaging.peer_mix import MixInputs, RobustCall, mix_peer
from p2pfl.averaging.robust.apply import aggregate_rows
from p2pfl.averaging.robust.rule import Rule
from p2pfl.simulation.mixing.row_mixing import CenteredRows, MixingMatrix, align_to_blocks
from p2pfl.simulation.setup.engine_interface import PeerFloats
from p2pfl.vectors.chunks import chunk_size_on

LocalLossFunction: TypeAlias = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]

_MIN_BLOCK_PEERS = 16  # peers aggregated per call of a robust rule, or more if the models are small
_BLOCK_ELEMENTS = 1 << 16  # total elements per call for small models


class MixedBlock(NamedTuple):
    """The mixed shares and neighbor distances of peers `begin` to `end`."""

    begin: int
    end: int
    mixed: torch.Tensor  # [end − begin, share size]
    distances: PeerFloats  # [end − begin] mean squared distance to the neighbors' shares, NaN without neighbors


class MixingStrategy(Protocol):
    """A strategy for mixing the model shares of a range of peers."""

    def __call__(self, round: int, begin: int, end: int) -> Iterator[MixedBlock]:
        """Yield a round's mixed model shares for peers `begin` to `end`, or for the blocks that start in this range."""
        ...


class NeighborIndex(NamedTuple):
    """The buffer rows and weights of the shares that each peer mixes: the local share, then the senders in order."""

    rows: torch.Tensor  # [peers, 1 + max neighbors], padded with -1
    weights: torch.Tensor  # float64 with the same shape, padded with 0


def make_neighbor_index(weights: csr_array, received_offset: int = 0) -> NeighborIndex:
    """Convert a sparse mixing matrix to padded arrays of the rows and weights that each peer mixes.

    Args:
        received_offset: Row offset from a peer's local share to the copy that other peers receive, or 0 if they are the
            same.
    """
    nodes: int = weights.shape[0]
    counts = np.diff(weights.indptr)
    rows = np.repeat(np.arange(nodes), counts)
    order = np.lexsort((weights.indices, weights.indices != rows, rows))
    positions = np.arange(len(rows)) - np.repeat(weights.indptr[:-1], counts)
    indices = torch.full((nodes, int(counts.max())), -1)
    values = torch.zeros(indices.shape, dtype=torch.float64)
    cells = torch.from_numpy(rows), torch.from_numpy(positions)
    offsets = np.where(positions > 0, received_offset, 0)  # a peer's own share comes first
    indices[cells] = torch.from_numpy(weights.indices[order] + offsets)
    values[cells] = torch.from_numpy(weights.data[order])
    return NeighborIndex(indices, values)


class MatrixProductMixer:
    """A mixing strategy that multiplies the model shares by the mixing matrix."""

    def __init__(
        self,
        size: int,
        sent: torch.Tensor,
        exact: torch.Tensor | None,
        mixing: Callable[[int], MixingMatrix],
        is_scaled: bool = False,
    ) -> None:
        """Store references to the share buffers and the mixing matrices.

        Args:
            size: Number of model elements, which form the first part of a share.
            sent: All shares [peers, share size] as other peers receive them.
            exact: The shares before quantization, or None if they are not quantized. Each peer's own quantization error
                is added back after mixing, as in `averaging.peer_averaging`.
            mixing: Function that returns the mixing matrix of a round.
            is_scaled: Whether a share is a scaled model followed by its scale. Distances are measured between the
                unscaled models.
        """
        self._is_scaled = is_scaled
        self._models = sent[:, :size]
        self._sent = sent
        self._exact = exact
        self._mixing = mixing
        self._centered: tuple[int, CenteredRows | None] = (-1, None)  # cached for the round being mixed

    def __call__(self, round: int, begin: int, end: int) -> Iterator[MixedBlock]:
        mixing = self._mixing(round)
        begin, end = mixing.align_range(begin, end)
        if begin == end:
            return
        if self._centered[0] != round:
            if self._is_scaled:
                size = self._models.shape[1]
                self._models = self._sent[:, :size] / self._sent[:, size:]
            self._centered = round, mixing.center_rows(self._models)
        distances = mixing.distances(self._models, begin, end, self._centered[1])
        for low, high in mixing.blocks(self._sent, begin, end):
            mixed = mixing.product(self._sent, low, high)
            if self._exact is not None:
                mixed += self._exact[low:high]
                mixed -= self._sent[low:high]
            yield MixedBlock(low, high, mixed, distances[low - begin : high - begin])


class SparseShareMixer:
    """A strategy that mixes sparse shares, filling in missing elements from the receiver's model."""

    def __init__(
        self,
        vectors: torch.Tensor,
        neighbor_index: Callable[[int], NeighborIndex],
        rule: Rule | None = None,
        losses: LocalLossFunction | None = None,
    ) -> None:
        """Store references to the share buffer, the neighbor index and the optional robust rule.

        Args:
            vectors: Share buffer [rows, size] that `neighbor_index` indexes, with NaN for elements that were not sent.
            rule: A robust rule, or None for the weighted average.
            losses: Function that returns the losses of models [q, size] on the local data of peers [q], if the rule
                needs them.
        """
        self._vectors = vectors
        self._neighbor_index = neighbor_index
        self._rule = rule
        self._losses = losses

    def __call__(self, round: int, begin: int, end: int) -> Iterator[MixedBlock]:
        neighbor_index = self._neighbor_index(round)
        device = self._vectors.device
        if self._rule is None and device.type != "cpu":
            block_rows = max(1, chunk_size_on(device, _BLOCK_ELEMENTS) // self._vectors.shape[1])
            for low in range(begin, end, block_rows):
                yield self._average_block(neighbor_index, low, min(low + block_rows, end))
            return
        for peer in range(begin, end):
            weighted_rows = zip(neighbor_index.weights[peer].tolist(), neighbor_index.rows[peer].tolist(), strict=True)
            (local_weight, local), *received = [
                (weight, self._vectors[row].cpu()) for weight, row in weighted_rows if row >= 0
            ]
            mixed = torch.empty_like(local)
            robust = (
                None if self._rule is None else RobustCall(self._rule, round, peer_loss_function(self._losses, peer))
            )
            result = mix_peer(MixInputs(local, local_weight, received, sparse=True), mixed, robust=robust)
            yield MixedBlock(peer, peer + 1, mixed.unsqueeze(0).to(device), distance_as_array(result.distance))

    def _average_block(self, neighbor_index: NeighborIndex, begin: int, end: int) -> MixedBlock:
        """Average the shares of several peers at once. A peer with fewer neighbors adds itself with the weight 0."""
        padded_rows = neighbor_index.rows[begin:end]
        is_present = padded_rows >= 0
        own_rows, *sender_rows = torch.where(is_present, padded_rows, padded_rows[:, :1]).T.to(self._vectors.device)
        own_weights, *sender_weights = neighbor_index.weights[begin:end].T.unsqueeze(2).to(self._vectors)
        local = self._vectors[own_rows]
        shares = (self._vectors[rows] for rows in sender_rows)
        completed = (torch.where(values.isnan(), local, values) for values in shares)
        mixed, squares = mix_rows(own_weights, local, zip(sender_weights, completed, strict=True))
        return MixedBlock(begin, end, mixed, (squares.cpu().double() / (is_present.sum(dim=1) - 1)).numpy())


class RobustMixer:
    """A mixing strategy that aggregates the model shares with a robust rule, in blocks of peers."""

    def __init__(
        self,
        rule: Rule,
        vectors: torch.Tensor,
        neighbor_index: Callable[[int], NeighborIndex],
        mixing: Callable[[int], MixingMatrix],
        losses: LocalLossFunction,
    ) -> None:
        """Store the robust rule and its inputs, and choose the number of peers per block.

        Args:
            vectors: Share buffer [rows, size] that `neighbor_index` indexes. The first rows are the peers' local
                shares.
            losses: Function that returns the losses of models [q, size] on the local data of peers [q].
        """
        self._rule = rule
        self._vectors = vectors
        self._neighbor_index = neighbor_index
        self._mixing = mixing
        self._losses = losses
        # The block size can affect rounding, so it is the same for all tasks.
        self._block_rows = max(_MIN_BLOCK_PEERS, _BLOCK_ELEMENTS // vectors.shape[1])

    def __call__(self, round: int, begin: int, end: int) -> Iterator[MixedBlock]:
        neighbor_index = self._neighbor_index(round)
        peers = len(neighbor_index.rows)
        begin, end = align_to_blocks(begin, end, self._block_rows, peers)
        for low in range(begin, end, self._block_rows):
            high = min(low + self._block_rows, end)
            mixed = torch.empty_like(self._vectors[low:high])

            def losses(block_peers: torch.Tensor, models: torch.Tensor, low: int = low) -> torch.Tensor:
                return self._losses(block_peers + low, models)

            rows, weights = (part[low:high] for part in neighbor_index)
            aggregate_rows(self._rule, self._vectors, rows, weights, mixed, round, losses)
            yield MixedBlock(low, high, mixed, self._mixing(round).distances(self._vectors[:peers], low, high))


def peer_loss_function(losses: LocalLossFunction | None, peer: int) -> Callable[[torch.Tensor], float] | None:
    """Return a function that computes a model's loss on the given peer's data, or None if `losses` is None."""
    return None if losses is None else lambda model: float(losses(torch.tensor([peer]), model.unsqueeze(0)))


def distance_as_array(distance: float | None) -> PeerFloats:
    return np.array([np.nan if distance is None else distance])
