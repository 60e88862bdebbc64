"""Cuts model vectors into slices, averages one slice of all members, and joins the averaged slices."""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pfl.averaging.mixing.kernel import block_slices, blocks_with_scratch
from p2pfl.lazy_torch import torch
from p2pfl.vectors.layout import ModelLayout, Vector


@dataclass(frozen=True)
class AveragedSlices:
    """The result of an exchange by slices."""

    vectors: tuple[Vector | None, ...]  # None for a slice that did not arrive
    distance: float | None  # mean squared distance from the local model to the others, if all slices report it


def slice_span(size: int, index: int, count: int) -> slice:
    """Return the elements of one of `count` slices. All slices have one length, until the end of the vector."""
    length = -(-size // count)
    return slice(min(index * length, size), min((index + 1) * length, size))


def split_vector(vector: Vector, count: int) -> list[Vector]:
    """Return the slices of a vector as views."""
    return [vector[slice_span(vector.shape[0], index, count)] for index in range(count)]


def slice_layout(layout: ModelLayout, index: int, count: int) -> ModelLayout:
    """Return the layout of a slice, with one flat tensor for each run of elements that are sent in one dtype."""
    selected = slice_span(layout.size, index, count)
    tensors, narrow = [], []
    for span, dtype in layout.dtype_spans:
        length = min(span.stop, selected.stop) - max(span.start, selected.start)
        if length > 0:
            tensors.append((str(span.start), (length,)))
            if dtype != layout.torch_dtype:
                narrow.append((str(span.start), str(dtype).removeprefix("torch.")))
    return ModelLayout(tuple(tensors), layout.dtype, narrow=tuple(narrow))


def slice_bytes(layout: ModelLayout, index: int, count: int) -> int:
    """Return the size of a slice on the wire, where it has no header."""
    return slice_layout(layout, index, count).vector_bytes


def average_parts(parts: Sequence[Vector], weights: Sequence[float], out: Vector) -> list[float]:
    """Write the weighted sum of the members' parts of a slice to `out`, which may be one of them.

    As in `kernel.mix`, each term is multiplied and then added. The parts are in seat order, so the bits do not depend
    on the member that computes them.

    Returns:
        For each part, its mean squared distance to the other parts, or 0 if there are none.
    """
    count = len(parts)
    is_uniform = len(set(weights)) == 1
    squares = [0.0] * count  # squared distances from the unweighted mean
    for block, total, scratch in blocks_with_scratch(out):
        values = [part[block] for part in parts]
        torch.mul(values[0], weights[0], out=total)
        for value, weight in zip(values[1:], weights[1:], strict=True):
            total.add_(torch.mul(value, weight, out=scratch))
        mean = total if is_uniform else torch.stack(values).mean(dim=0)
        for position, value in enumerate(values):
            torch.sub(value, mean, out=scratch)
            squares[position] += float(torch.dot(scratch, scratch))
        out[block] = total
    return [(count * square + sum(squares)) / max(1, count - 1) for square in squares]


def join_slices(averages: Sequence[Vector | None], local: Vector, out: Vector) -> None:
    """Write the averaged slices to `out`, unless they are already there. A missing slice keeps the local values."""
    count = len(averages)
    for average, own, target in zip(averages, split_vector(local, count), split_vector(out, count), strict=True):
        if average is None:
            for block in block_slices(target):  # see `BorrowedVector`
                target[block] = own[block]
        elif average.data_ptr() != target.data_ptr():
            target.copy_(average)
