"""Converts between a flat vector and the bytes that peers send, in which each tensor has its own dtype.

A vector has one dtype, in which models are summed. `ModelLayout.narrow` lists the tensors with a smaller one. They are
converted in blocks, so that sending a model needs no second copy of it.
"""

from collections.abc import Iterator
from typing import Any

import torch
from numpy.typing import NDArray

from p2pfl.vectors.borrowed import BorrowedVector
from p2pfl.vectors.layout import ModelLayout, Vector

_BLOCK_SIZE = 1 << 16  # elements; each upload may hold a copy of one block


def _blocks(layout: ModelLayout, vector: Vector) -> Iterator[tuple[Vector, torch.dtype]]:
    """Yield consecutive blocks of a vector, each with the dtype in which it is sent."""
    for span, dtype in layout.dtype_spans:
        for start in range(span.start, span.stop, _BLOCK_SIZE):
            yield vector[start : min(start + _BLOCK_SIZE, span.stop)], dtype


def _arrays(vector: Vector) -> Iterator[NDArray[Any]]:
    """Return consecutive blocks of a vector as NumPy arrays, which have much less overhead per block than tensors."""
    if isinstance(vector, BorrowedVector):
        return vector.arrays(_BLOCK_SIZE)
    values = vector.detach().numpy()
    return (values[start : start + _BLOCK_SIZE] for start in range(0, len(values), _BLOCK_SIZE))


def _bytes_of(values: Vector) -> memoryview:
    return values.view(torch.uint8).numpy().data


def encode_vector(layout: ModelLayout, vector: Vector) -> Iterator[memoryview]:
    """Yield the `layout.vector_bytes` bytes that follow the header. The vector is never copied whole."""
    if layout.narrow or vector.dtype != layout.torch_dtype:
        for block, dtype in _blocks(layout, vector):
            yield _bytes_of(block.to(dtype))
    else:
        for array in _arrays(vector[: layout.size]):
            yield array.data.cast("B")


def decode_vector(layout: ModelLayout, framed: memoryview) -> Vector:
    """Return the vector that follows the header in a buffer. It is a view unless the layout has narrow tensors."""
    if not layout.narrow:
        return layout.vector_in(framed)
    vector = torch.empty(layout.size, dtype=layout.torch_dtype, device="cpu")
    decode_into(layout, framed[len(layout.header) :], vector)
    return vector


def decode_into(layout: ModelLayout, data: memoryview, vector: Vector) -> None:
    """Copy the values that `encode_vector` has serialized to a vector.

    `data` may overlap the vector if it does not end before the vector does. No value is wider on the wire than in the
    vector, so each block then overwrites only bytes that have been read.
    """
    start = 0
    for block, dtype in _blocks(layout, vector):
        aligned = torch.empty_like(block, dtype=dtype)  # float32 may follow an odd number of 2-byte values
        _bytes_of(aligned)[:] = data[start : start + aligned.nbytes]
        block.copy_(aligned)
        start += aligned.nbytes


def round_to_dtypes(layout: ModelLayout, vector: Vector) -> None:
    """Round a vector in place to the values that its module holds, and that other peers receive."""
    if layout.narrow:
        for block, dtype in _blocks(layout, vector):
            block.copy_(block.to(dtype))
