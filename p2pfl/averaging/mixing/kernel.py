"""The mixing kernel: computes weighted sums of models, with bit-identical results in live runs and simulations."""

import math
from collections.abc import Iterable, Iterator, Sequence

from p2pfl.lazy_torch import Tensor, torch
from p2pfl.vectors.layout import Vector

_BLOCK_SIZE = 1 << 16  # elements per block, so that two blocks and a scratch buffer fit in the L2 cache
_MIX_BLOCK_SIZE = 1 << 18  # fits the L3 cache; with smaller blocks, the calls take as long as the arithmetic


def block_slices(vector: Vector, length: int = _BLOCK_SIZE) -> Iterator[slice]:
    """Yield slices that split the last axis of a tensor into blocks, by default small enough for the L2 cache."""
    size = vector.shape[-1]
    for start in range(0, size, length):
        yield slice(start, min(start + length, size))


def blocks_with_scratch(vector: Vector) -> Iterator[tuple[slice, Vector, Vector]]:
    """Yield the slice of each cache-sized block of a vector, with two scratch buffers of the same length."""
    scratch = torch.empty((2, min(_MIX_BLOCK_SIZE, vector.numel())), dtype=vector.dtype, device=vector.device)
    first, second = scratch.unbind()
    for block in block_slices(vector, _MIX_BLOCK_SIZE):
        length = block.stop - block.start
        if length < scratch.shape[1]:
            first, second = scratch[:, :length].unbind()
        yield block, first, second


def mix(
    local: Vector,
    local_weight: float,
    received: Sequence[tuple[float, Vector]],
    out: Vector,
    is_sparse: bool = False,
    snapshot: Vector | None = None,
    position: int = 0,
) -> float | None:
    """Write the weighted sum of the local vector and the neighbors' vectors to `out`.

    By default, the local term comes first, and the neighbors' terms are added in order. Multiplication and addition are
    separate operations, because the fused `add_(x, alpha=w)` rounds a quarter of the elements differently. All
    operations are elementwise, so processing in blocks does not change the result.

    Args:
        local: This peer's vector.
        local_weight: Weight of `local`. All weights must be Python floats, because a NumPy float64 would change the
            dtype of the sum.
        received: Weight and vector of each neighbor, in seat order.
        out: Output with the same shape and dtype as `local`. May be one of the received vectors, which is then
            overwritten.
        is_sparse: Whether NaN in a received vector marks an element that was not sent. The local value is used instead.
        snapshot: This peer's vector at the time the received vectors were sent, if `local` has changed since then. The
            result is then `local` + Σ weight · (vector − `snapshot`), assuming that all weights sum to 1. If two peers
            use the same weight, one adds exactly what the other subtracts.
        position: The number of neighbors' terms that come before the local one. It has no effect with `snapshot`.

    Returns:
        The mean squared distance between `local` (or `snapshot`) and the received vectors, or None if none were
        received.
    """
    if snapshot is not None:
        return _mix_with_snapshot(local, received, out, snapshot)
    if not received:
        for block in block_slices(local, _MIX_BLOCK_SIZE):
            torch.mul(local[block], local_weight, out=out[block])
        return None
    squared = 0.0
    local_term = (local_weight, local)
    terms = [*received[:position], local_term, *received[position:]]
    for block, target, product in blocks_with_scratch(local):
        local_block = local[block]
        for number, term in enumerate(terms):
            weight, vector = term
            values = local_block
            if term is not local_term:
                values = torch.where(vector[block].isnan(), local_block, vector[block]) if is_sparse else vector[block]
                difference = torch.sub(local_block, values, out=product)
                squared += float(torch.dot(difference, difference))
            torch.mul(values, weight, out=product if number else target)
            if number:  # only the last addition may write to `out`, which can be one of the inputs
                torch.add(target, product, out=out[block] if number == len(received) else target)
    return squared / len(received)


def mix_rows(local_weights: Tensor, local: Tensor, received: Iterable[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    """Compute the weighted sums of models for many peers at once, with results bit-identical to `mix`.

    Call overhead dominates for small models. With two neighbors, this function is 12 times faster than `mix` for 650
    elements, and equally fast for 80,000 elements.

    Args:
        local_weights: Weight of each peer's local vector, of shape [peers, 1].
        local: Local vectors, of shape [peers, size].
        received: Weights and vectors [peers, size] of every peer's first neighbor, then of the second, and so on.

    Returns:
        The weighted sums, of shape [peers, size], and the sums of squared distances to the neighbors, of shape [peers].
    """
    mixed, product = local * local_weights, torch.empty_like(local)
    squared = local.new_zeros(len(local))
    for weights, vectors in received:
        difference = torch.sub(local, vectors, out=product)
        squared += torch.linalg.vecdot(difference, difference)
        mixed.add_(torch.mul(vectors, weights, out=product))
    return mixed, squared


def _mix_with_snapshot(
    local: Vector, received: Sequence[tuple[float, Vector]], out: Vector, snapshot: Vector
) -> float | None:
    """Add the weighted differences between the received vectors and `snapshot` to `local`, writing to `out`.

    Returns the mean squared distance between `snapshot` and the received vectors, or None if none were received.
    """
    squared = 0.0
    for block, target, difference in blocks_with_scratch(local):
        target.copy_(local[block])
        for weight, vector in received:
            torch.sub(vector[block], snapshot[block], out=difference)
            squared += float(torch.dot(difference, difference))
            target.add_(difference.mul_(weight))
        out[block] = target
    return squared / len(received) if received else None


def mix_with_sum(local: Vector, local_weight: float, total: Vector, total_weight: float, out: Vector) -> float | None:
    """Add the weighted local vector to the neighbors' weighted sum from secure aggregation, writing to `out`.

    Args:
        total: Weighted sum of the neighbors' vectors. May be the same tensor as `out`.
        total_weight: Sum of the neighbors' weights.

    Returns:
        The squared distance between `local` and the neighbors' weighted mean, or None if their weights sum to 0.
    """
    squared = 0.0
    for block, target, difference in blocks_with_scratch(local):
        local_block, neighbor_values = local[block], total[block]
        if total_weight:
            torch.sub(local_block, neighbor_values / total_weight, out=difference)
            squared += float(torch.dot(difference, difference))
        torch.mul(local_block, local_weight, out=target)
        out[block] = target.add_(neighbor_values)
    return squared if total_weight else None


def distance_between_means(local_sum: Vector, count: float, others: Sequence[Vector]) -> float | None:
    """Return the mean squared distance between the local model and other models, each given as a sum and a count.

    `local_sum` is a sum of `count` models. Each vector in `others` stores its count as its last element. Returns None
    if `others` is empty.
    """
    squared_distance = 0.0
    for block in block_slices(local_sum):
        local_block = local_sum[block] / count
        squared_distance += sum(
            float(torch.linalg.vector_norm(local_block - other_sum[block] / other_sum[-1])) ** 2 for other_sum in others
        )
    return squared_distance / len(others) if others else None


def is_finite(vector: Vector) -> bool:
    """Return whether the vector contains no NaN or infinite elements."""
    return finite_and_norm(vector)[0]


def finite_and_norm(vector: Vector) -> tuple[bool, float]:
    """Return whether all elements of a vector are finite, and the vector's Euclidean norm.

    A dot product is several times cheaper than checking every element, but it overflows for finite float32 elements
    above 1e19. The elementwise check and a float64 norm are used only if the dot product is not finite.
    """
    blocks = (vector[block] for block in block_slices(vector, _MIX_BLOCK_SIZE))  # see `BorrowedVector`
    squared = sum(float(torch.dot(values, values)) for values in blocks)
    if math.isfinite(squared):
        return True, math.sqrt(squared)
    if not all(vector[block].isfinite().all() for block in block_slices(vector)):
        return False, math.nan
    return True, math.hypot(
        *(float(torch.linalg.vector_norm(vector[block].double())) for block in block_slices(vector))
    )
