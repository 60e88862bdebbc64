"""Mixes all peers' vectors as the rows of one array, using the same weights as live peers.

Each output row is a weighted sum of a few input rows, so mixing is a sparse product, computed in blocks that fit in the
cache. If most peers are connected, a dense product is used instead, but only for one block of rows at a time.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Self, TypeAlias, cast

import numpy as np
import numpy.typing as npt
import torch
from scipy.sparse import csr_array

from p2pfl.averaging.mixing.divergence import DivergenceCheck, diverged_mask, may_have_diverged
from p2pfl.graphs.mixing import mixing_csr
from p2pfl.graphs.topology import Topology
from p2pfl.simulation.mixing.gpu_rows import GpuWeights, distances_on_gpu
from p2pfl.vectors.chunks import chunk_size_on
from p2pfl.vectors.row_views import row_range

Floats: TypeAlias = npt.NDArray[np.float64]  # [nodes]
Counts: TypeAlias = npt.NDArray[np.int64]  # [nodes]

_BLOCK_ELEMENTS = 1 << 18  # elements per block of rows
_GATHER_ELEMENTS = 1 << 16  # elements gathered per batch for distances, so that two batches fit in the cache
_DENSE_THRESHOLD = 0.2  # fraction of nonzero weights above which a dense product (70 GFLOP/s per core) is faster
_MAX_SINGLE_BLOCK_NODES = 15
_MAX_CACHED_NODES = 256  # up to which the blocks of a matrix are kept between rounds
_MIN_RELATIVE_DISTANCE = 1e-3  # of ‖x − y‖² to ‖x‖² + ‖y‖², below which cancellation leaves too few digits
_LONG_ROW_ELEMENTS = 1 << 13  # row length from which the overhead of one torch call per row is negligible


class CenteredRows(NamedTuple):
    """Row vectors with a typical row subtracted, and the squared norm of each centered row."""

    rows: torch.Tensor  # [nodes, size]
    squared_norms: torch.Tensor  # [nodes] float64, on the CPU because some devices lack float64


class _IncomingLinks(NamedTuple):
    """The links that end in a range of rows."""

    receivers: Counts  # [links]
    senders: Counts  # [links]
    positions: npt.NDArray[np.int64]  # [links] of the receivers within the range
    counts: Floats  # [rows] links per receiver, with NaN instead of 0

    def mean_by_receiver(self, values: npt.NDArray[Any]) -> Floats:
        mean: Floats = np.bincount(self.positions, values, len(self.counts)) / self.counts
        return mean


class MixingMatrix:
    """The mixing matrix of one topology, with blockwise products and neighbor distances."""

    def __init__(
        self,
        topology: Topology,
        dtype: torch.dtype,
        compute_weights: Callable[[Topology], csr_array] = mixing_csr,
        has_all_peers: bool = True,
    ) -> None:
        """Compute the mixing matrix of a topology, or raise `TopologyError` if it has no valid weights.

        Dense products are used only if `has_all_peers` is true, which means that the problem contains all peers.
        """
        weights = compute_weights(topology)
        self._initialize(weights, topology.links, has_all_peers and self.is_dense(weights), dtype)

    @classmethod
    def from_weights(
        cls, weights: csr_array, links: npt.NDArray[np.int64], dense: bool, dtype: torch.dtype, receivers: int
    ) -> Self:
        """Create a mixing matrix from weights [nodes, nodes] and links [k, 2], for the first `receivers` rows."""
        # Converting the whole matrix would sort its columns, and a different summation order changes the rounding.
        data = weights.data.astype(np.float32 if dtype == torch.float32 else np.float64)
        mixing = cls.__new__(cls)
        mixing._initialize(csr_array((data, weights.indices, weights.indptr), shape=weights.shape), links, dense, dtype)
        mixing._receivers = receivers
        return mixing

    @staticmethod
    def is_dense(weights: csr_array) -> bool:
        """Return whether a weight matrix has enough nonzero entries for dense products to be faster."""
        nodes: int = weights.shape[0]
        return bool(weights.nnz > _DENSE_THRESHOLD * nodes**2 and nodes > 8)

    def _initialize(self, weights: csr_array, links: npt.NDArray[np.int64], dense: bool, dtype: torch.dtype) -> None:
        self._dtype = dtype
        self.nodes: int = weights.shape[0]
        self._receivers = self.nodes
        self._block_rows = min(64, max(8, self.nodes // 8))  # smaller blocks do not amortize reading all rows
        if self.nodes <= _MAX_SINGLE_BLOCK_NODES:
            self._block_rows = _MAX_SINGLE_BLOCK_NODES
        self._cached_weights: dict[tuple[int, int], torch.Tensor | csr_array] = {}
        self._cached_links: dict[tuple[int, int], _IncomingLinks] = {}
        self._weights = weights.astype(np.float32 if dtype == torch.float32 else np.float64)
        self._dense = dense
        self._gpu_weights: GpuWeights | None = None
        self._links = torch.from_numpy(np.array(links, dtype=np.int64).reshape(-1, 2))  # sorted by receiver
        self._starts = np.searchsorted(self._links[:, 0].numpy(), np.arange(weights.shape[0] + 1))

    def mix(self, rows: torch.Tensor, out: torch.Tensor, begin: int, end: int) -> None:
        """Multiply the mixing matrix by `rows` [nodes, size], and write output rows `begin` to `end` to `out`.

        If the range comes from `align_range`, the result is bitwise independent of how the rows are split.
        """
        for low, high in self.blocks(rows, begin, end):
            self.product(rows, low, high, row_range(out, low, high))

    def mix_finite(self, rows: torch.Tensor, array: npt.NDArray[Any], out: torch.Tensor) -> Floats:
        """Run `mix` and return `distances` for all rows, which must be finite. `array` is a view of `rows`."""
        links = self._incoming_links(0, self.nodes)
        size = array.shape[1]
        if self._dense and self.nodes <= self._block_rows:
            torch.mm(cast(torch.Tensor, self._block_weights(0, self.nodes)), rows, out=out)
        else:
            self.mix(rows, out, 0, self.nodes)
        if size >= _LONG_ROW_ELEMENTS or len(links.senders) * size > _GATHER_ELEMENTS:
            return self.distances(rows, 0, self.nodes)
        return links.mean_by_receiver(_distances_of_short_rows(array, links.receivers, links.senders))

    def blocks(self, rows: torch.Tensor, begin: int, end: int) -> Iterator[tuple[int, int]]:
        """Split rows `begin` to `end` into (start, end) ranges of the best size for one matrix product."""
        block_rows = self._block_rows if self._dense else max(1, _BLOCK_ELEMENTS // rows.shape[1])
        if rows.device.type != "cpu":
            block_rows = self.nodes
        for low in range(begin, end, block_rows):
            yield low, min(low + block_rows, end)

    def product(self, rows: torch.Tensor, low: int, high: int, out: torch.Tensor | None = None) -> torch.Tensor:
        """Return rows `low` to `high` of the mixing matrix times `rows`, using `out` as the buffer if given."""
        if rows.device.type != "cpu":
            self._gpu_weights = self._gpu_weights or GpuWeights(self._weights, self._dense, rows.device)
            product = self._gpu_weights.times(rows)[low:high]
            return product if out is None else out.copy_(product)
        weights = self._block_weights(low, high)
        if isinstance(weights, torch.Tensor):
            product = torch.mm(weights, rows, out=out)
            if np.isfinite(product.numpy()[0]).all():
                return product
            weights = self._weights[low:high]  # 0 × NaN has carried a diverged row into all other rows
        product = torch.from_numpy(weights @ rows.numpy())
        return product if out is None else out.copy_(product)

    def _block_weights(self, low: int, high: int) -> torch.Tensor | csr_array:
        weights = self._cached_weights.get((low, high))
        if weights is None:
            block: csr_array = self._weights[low:high]
            # Without the copy, NumPy's weaker alignment could change the rounding.
            weights = torch.from_numpy(block.toarray()).clone() if self._dense else block
            if self.nodes <= _MAX_CACHED_NODES:
                self._cached_weights[low, high] = weights
        return weights

    def _incoming_links(self, begin: int, end: int) -> _IncomingLinks:
        links = self._cached_links.get((begin, end))
        if links is None:
            receivers, senders = self._links[self._starts[begin] : self._starts[end]].t().contiguous().numpy()
            counts = np.diff(self._starts[begin : end + 1])
            links = _IncomingLinks(receivers, senders, receivers - begin, np.where(counts, counts, np.nan))
            if self.nodes <= _MAX_CACHED_NODES:
                self._cached_links[begin, end] = links
        return links

    def align_range(self, begin: int, end: int) -> tuple[int, int]:
        """Align a row range to block boundaries, so that each block of a dense product is computed in one call."""
        return align_to_blocks(begin, end, self._block_rows if self._dense else 1, self._receivers)

    def center_rows(self, rows: torch.Tensor) -> CenteredRows | None:
        """Return the centered rows from which `distances` computes products, or None if subtracting is faster.

        The center is the row with the median norm, because one diverged row would move the mean far from all others.
        """
        if not self._dense or self._links.shape[0] * rows.shape[1] <= _GATHER_ELEMENTS:
            return None
        by_norm = torch.linalg.vector_norm(rows, dim=1).cpu().argsort(stable=True)
        centered = rows - rows[int(by_norm[len(rows) // 2])]
        return CenteredRows(centered, torch.linalg.vector_norm(centered, dim=1).cpu().double().square())

    def distances(
        self, rows: torch.Tensor, begin: int, end: int, centered: CenteredRows | None = None
    ) -> npt.NDArray[np.float64]:
        """Return the mean squared distance from each of rows `begin` to `end` to its senders, or NaN if it has none.

        The result has shape [end − begin].

        Args:
            centered: The centered rows, which avoids recomputing them for each range.
        """
        links = self._incoming_links(begin, end)
        centered = centered or self.center_rows(rows)
        if centered is None:
            squares = _distances_by_subtraction(rows, links.receivers, links.senders)
        else:
            squares = self._distances_by_products(rows, centered, links, begin, end)
        return links.mean_by_receiver(squares)

    def _distances_by_products(
        self, rows: torch.Tensor, centered: CenteredRows, links: _IncomingLinks, begin: int, end: int
    ) -> npt.NDArray[np.float64]:
        """Return the squared distance of each link, computed as ‖x − y‖² = ‖x‖² + ‖y‖² − 2 x·y.

        The rows are centered first, because cancellation would otherwise destroy the result near consensus. Pairs
        that are still too close for their distance from the center are subtracted instead.
        """
        blocks = [torch.mm(centered.rows[low:high], centered.rows.t()) for low, high in self.blocks(rows, begin, end)]
        products = torch.cat(blocks).cpu().double()
        sums = centered.squared_norms[links.receivers] + centered.squared_norms[links.senders]
        squares = sums - 2 * products[links.positions, links.senders]
        is_inexact = (~squares.isfinite() | (squares < _MIN_RELATIVE_DISTANCE * sums)).numpy()
        if is_inexact.any():
            exact = _distances_by_subtraction(rows, links.receivers[is_inexact], links.senders[is_inexact])
            squares.numpy()[is_inexact] = exact
        return squares.numpy()

    def find_diverged(
        self, norms: Floats, start_norms: Floats, steps: Counts | Floats, begin: int, end: int
    ) -> dict[int, DivergenceCheck]:
        """Return the divergence check of each peer from `begin` to `end` that would mix a diverged model.

        See `mixing.divergence`.

        Args:
            norms: Norms [nodes] of the models being mixed.
            start_norms: Norms [nodes] of the models at the start of the round.
            steps: Local steps [nodes] of each peer in the round.
        """
        if not may_have_diverged([float(norms[norms.argmin()]), float(norms[norms.argmax()])]):
            return {}
        checks: dict[int, DivergenceCheck] = {}
        starts, senders = self._starts, self._links[:, 1].numpy()
        counts = np.diff(starts)[begin:end]
        for count in np.unique(counts[counts > 0]).tolist():
            peers = begin + np.flatnonzero(counts == count)
            peer_senders = senders[starts[peers][:, None] + np.arange(count)]
            mixed_norms = np.column_stack([norms[peers], norms[peer_senders]])
            mixed_steps = np.column_stack([steps[peers], steps[peer_senders]]).astype(np.float64)
            is_diverged = diverged_mask(
                *(torch.from_numpy(values) for values in (mixed_norms, start_norms[peers], mixed_steps))
            ).numpy()
            for row in np.flatnonzero(is_diverged.any(axis=1)).tolist():
                checks[int(peers[row])] = DivergenceCheck(
                    bool(is_diverged[row, 0]), tuple(peer_senders[row][is_diverged[row, 1:]].tolist())
                )
        return checks

    def incoming_weights(self, peer: int) -> tuple[float, list[tuple[float, int]]]:
        """Return the mixing weight of a peer's own model, and a (weight, sender) pair for each of its senders."""
        row = self._weights[[peer]]
        weights = dict(zip(row.indices.tolist(), row.data.tolist(), strict=True))
        return weights.pop(peer, 0.0), [(weight, sender) for sender, weight in sorted(weights.items())]


def align_to_blocks(begin: int, end: int, block_rows: int, rows: int) -> tuple[int, int]:
    """Round `begin` and `end` up to multiples of the block size `block_rows`, capped at the total number of `rows`."""
    return min(math.ceil(begin / block_rows) * block_rows, rows), min(math.ceil(end / block_rows) * block_rows, rows)


def columns_per_block(rows: int) -> int:
    """Return how many columns to average per block for an array with `rows` rows.

    The rounding of an average depends on its block of columns.
    """
    return max(16, _BLOCK_ELEMENTS // rows)


def set_rows_to_average(
    rows: torch.Tensor, begin: int, end: int, weights: torch.Tensor | None = None, mask: torch.Tensor | None = None
) -> None:
    """Overwrite columns `begin` to `end` of every row with the average over all rows.

    Args:
        weights: Weight [nodes] of each row, summing to 1, or None for equal weights. A row of weight 0 may be NaN.
        mask: The columns [size] to overwrite, or None for all.
    """
    width = chunk_size_on(rows.device, columns_per_block(len(rows)))
    included: slice | torch.Tensor = slice(None)
    if weights is not None and not weights.all():
        included = weights.cpu().nonzero()[:, 0].to(rows.device)
    for low in range(begin, end, width):
        columns = rows[:, low : min(low + width, end)]
        if weights is None:
            average = columns.mean(dim=0)
        else:
            average = (columns[included] * weights[included].unsqueeze(1)).sum(dim=0)
        columns[:] = average if mask is None else torch.where(mask[low : min(low + width, end)], average, columns)


def mean_and_spread(
    rows: torch.Tensor, mean: torch.Tensor, begin: int, end: int, mask: torch.Tensor | None = None
) -> tuple[float, float]:
    """Write the average row x̄ to `mean`, and return Σ‖x_i − x̄‖² and ‖x̄‖², all for columns `begin` to `end`.

    If the boolean mask `mask` [size] is given, the sums include only the selected columns. If `begin` is a multiple of
    `columns_per_block`, the average is bitwise independent of how the columns are split.
    """
    distances, norms = [], []
    width = chunk_size_on(rows.device, columns_per_block(len(rows)))
    for low in range(begin, end, width):
        columns = rows[:, low : min(low + width, end)]
        average = torch.mean(columns, dim=0, out=mean[low : min(low + width, end)])
        if mask is not None:
            block_mask = mask[low : min(low + width, end)]
            columns, average = columns[:, block_mask].contiguous(), average[block_mask]
        distances.append(torch.linalg.vector_norm(columns - average, dim=-1))
        norms.append(torch.linalg.vector_norm(average))
    squared_distance, squared_norm = 0.0, 0.0
    if norms:
        squares = torch.column_stack([torch.stack(distances), torch.stack(norms)]).cpu().double().square()  # one read
        for block in squares:
            squared_distance += float(block[:-1].sum())
            squared_norm += float(block[-1])
    return squared_distance, squared_norm


def spreads_of_rounds(models: torch.Tensor, mask: torch.Tensor | None) -> tuple[Floats, Floats]:
    """Return the sums of `mean_and_spread` for each round of `models` [rounds, nodes, size], which is overwritten."""
    averages = models.mean(dim=1)
    if mask is not None:
        models = models[..., mask].contiguous()
        averages = averages[..., mask].contiguous()
    return _squared_norms(models.sub_(averages.unsqueeze(1))).sum(dim=1).numpy(), _squared_norms(averages).numpy()


def _squared_norms(values: torch.Tensor) -> torch.Tensor:
    norms: torch.Tensor = torch.linalg.vector_norm(values, dim=-1)
    return norms.cpu().double().square()


def sums_of_squares(rows: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return the squared norm of each short row. NumPy has less overhead than PyTorch."""
    squares: npt.NDArray[Any] = np.einsum("ij,ij->i", rows, rows)
    return squares


def _distances_by_subtraction(rows: torch.Tensor, receivers: Counts, senders: Counts) -> Floats:
    if rows.device.type != "cpu":
        return distances_on_gpu(rows, receivers, senders)
    if rows.shape[1] >= _LONG_ROW_ELEMENTS:
        return _distances_by_loop(rows, receivers, senders)
    array = np.ascontiguousarray(rows.numpy())  # or `take` would copy it for every chunk
    chunk_size = _GATHER_ELEMENTS // rows.shape[1]
    squares = np.empty(len(receivers))
    with np.errstate(all="ignore"):  # a row may have diverged
        for low in range(0, len(receivers), chunk_size):
            chunk = slice(low, low + chunk_size)
            squares[chunk] = _distances_of_short_rows(array, receivers[chunk], senders[chunk])
    return squares


def _distances_of_short_rows(rows: npt.NDArray[Any], receivers: Counts, senders: Counts) -> npt.NDArray[Any]:
    differences = rows.take(receivers, axis=0)
    differences -= rows.take(senders, axis=0)
    return sums_of_squares(differences)


def _distances_by_loop(rows: torch.Tensor, receivers: Counts, senders: Counts) -> Floats:
    scratch = torch.empty_like(rows[0])
    squared_distances = np.empty(len(receivers))
    for position, (receiver, sender) in enumerate(zip(receivers.tolist(), senders.tolist(), strict=True)):
        torch.sub(rows[receiver], rows[sender], out=scratch)
        squared_distances[position] = float(torch.dot(scratch, scratch))
    return squared_distances
