"""Compresses the small shares of many simulated peers at once, with the same results as one share at a time."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.averaging.compression.compressor import Compressor, DecodeFunction, Memory
from p2pfl.averaging.compression.encoding import ShareCodec
from p2pfl.lazy_torch import Tensor
from p2pfl.types import Seat

_MAX_SAFE_MAGNITUDE = 1e30  # of the values that every compressor encodes without an overflow

Array: TypeAlias = npt.NDArray[Any]


class ReceivedRows(NamedTuple):
    """The decoded shares of several peers."""

    selection: tuple[Array | slice, ...]  # selects the sent elements of an array [peers, size]
    values: Array  # [peers, sent elements]
    sizes: list[int]  # of the encoded shares, in bytes


# Like `encode` followed by `decode`, for finite rows [peers, size] with one seed each. It updates the state in place.
TransmitRows: TypeAlias = Callable[[Array, Memory, Iterable[int], int], ReceivedRows]


class GpuRows(NamedTuple):
    """The decoded shares of several peers, on their GPU."""

    columns: Tensor  # [peers, sent elements]
    values: Tensor  # with the same shape
    sizes: list[int]


# The same for rows on a GPU. The last argument is a `map` that may use threads, for what only the CPU can compute.
MapFunction: TypeAlias = Callable[..., Iterable[Any]]
TransmitOnGpu: TypeAlias = Callable[[Tensor, Memory, Iterable[int], MapFunction], GpuRows]


@dataclass(frozen=True)
class RowEncoder:
    """A compressor's `encode` function, with an equivalent of that function and of `decode` for many rows."""

    encode: Callable[[Tensor, Memory, int, int], tuple[Tensor, Memory]]
    decode: DecodeFunction
    transmit_rows: TransmitRows
    transmit_on_gpu: TransmitOnGpu | None = None

    def __call__(self, values: Tensor, memory: Memory, key: int, common_key: int) -> tuple[Tensor, Memory]:
        return self.encode(values, memory, key, common_key)


def find_row_function(compressor: Compressor) -> TransmitRows | None:
    """Return a compressor's function for many rows, or None if it has none or a user has replaced a part of it."""
    encoder = compressor.encode
    return encoder.transmit_rows if isinstance(encoder, RowEncoder) and encoder.decode is compressor.decode else None


def transmit_rows(
    codec: ShareCodec, seats: Sequence[Seat], round: int, shares: Array, replicas: Array, memory: Memory
) -> list[int] | None:
    """Encode and decode small shares [peers, size] at once, and update `replicas` and `memory` in place.

    Returns the size of each share in bytes. Returns None and changes nothing if the shares need `encode`.
    """
    transmit = find_row_function(codec.compressor)
    if transmit is None or not np.abs(shares).max() < _MAX_SAFE_MAGNITUDE:
        return None
    values = shares - replicas if codec.sends_differences else shares
    received = transmit(values, memory, (codec.derive_key(seat, round) for seat in seats), codec.derive_key(round))
    if codec.sends_differences:
        replicas[received.selection] += received.values
    else:
        replicas.fill(np.nan)
        replicas[received.selection] = received.values
    return received.sizes


def transmit_on_gpu(
    codec: ShareCodec,
    seats: Sequence[Seat],
    round: int,
    shares: Tensor,
    replicas: Tensor,
    memory: Memory,
    parallel_map: MapFunction,
) -> list[int] | None:
    """Do the same as `transmit_rows` for shares of any size on a GPU, if the compressor supports that."""
    encoder = codec.compressor.encode
    if find_row_function(codec.compressor) is None or not isinstance(encoder, RowEncoder):
        return None
    if encoder.transmit_on_gpu is None or not shares.abs().max() < _MAX_SAFE_MAGNITUDE:
        return None
    values = shares - replicas if codec.sends_differences else shares
    received = encoder.transmit_on_gpu(values, memory, [codec.derive_key(seat, round) for seat in seats], parallel_map)
    if codec.sends_differences:
        replicas.scatter_add_(1, received.columns, received.values)
    else:
        replicas.fill_(np.nan).scatter_(1, received.columns, received.values)
    return received.sizes
