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


@dataclass(frozen=True)
class RowEncoder:
    """A compressor's `encode` function, with an equivalent of that function and of `decode` for many rows."""

    encode: Callable[[Tensor, Memory, int, int], tuple[Tensor, Memory]]
    decode: DecodeFunction
    transmit_rows: TransmitRows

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
