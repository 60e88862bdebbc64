"""Packs a peer's column statistics into one large integer that secure aggregation can sum.

The statistics are the row count, the sum, the sum of squares, and an optional histogram. Values are rounded to
multiples of 2^-64 and added as arbitrary-precision integers. Totals are therefore exact, and the variance is as
accurate for values around 1e9 as for values around 0. Each statistic occupies a separate bit field that is wide enough
for the total over all peers, so no field overflows into the next.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import accumulate, pairwise
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.errors import UsageError
from p2pfl.limits import MAX_HISTOGRAM_BINS, MIN_ROWS

Values: TypeAlias = npt.NDArray[np.float64]  # finite values, shape [rows]

FRACTION_BITS = (
    64  # fractional bits; float64 magnitudes from 0.0005 up are exact, smaller ones are off by at most 3e-20
)
MAX_MAGNITUDE = 2.0**64  # largest supported magnitude of a value
MAX_ROWS = 1 << 40  # maximum number of rows per peer
MAX_BINS = 10_000
_COUNT_BYTES = 8
_SUM_BYTES = 24  # 64 integer bits, 64 fractional bits, 40 bits for the rows, and 23 for the peers and the sign
_SQUARES_BYTES = 40
_SUM_OFFSET = 1 << 168  # offset that makes each peer's sum nonnegative
_BLOCK_ROWS = 1 << 16  # number of rows converted to Python integers at a time


@dataclass(frozen=True)
class Bins:
    """Equal-width histogram bins. Each includes its lower edge, and the last also includes its upper edge.

    The first and the last bin also count the values beyond them, which would otherwise be a count of their own.

    Raises:
        UsageError: If the range or the number of bins is invalid.
    """

    low: float
    high: float
    count: int

    def __post_init__(self) -> None:
        if not -MAX_MAGNITUDE <= self.low < self.high <= MAX_MAGNITUDE:
            raise UsageError(
                f"the histogram range from {self.low:g} to {self.high:g} is invalid. Specify two finite numbers, with "
                "the lower one first."
            )
        if not 1 <= self.count <= MAX_BINS:
            raise UsageError(f"a histogram must have between 1 and {MAX_BINS} bins, got {self.count}")
        if any(upper <= lower for lower, upper in pairwise(self.edges)):
            raise UsageError(
                f"{self.count} bins from {self.low!r} to {self.high!r} are too narrow for float64 precision. Use "
                "fewer bins or a wider range."
            )

    @classmethod
    def parse(cls, text: str) -> "Bins":
        """Parse histogram bins from a FROM:TO:COUNT string, or raise `UsageError` if it is invalid."""
        try:
            low, high, count = text.split(":")
            return cls(float(low), float(high), int(count))
        except ValueError:
            raise UsageError(
                f"the histogram bins {text!r} are invalid. Use the form FROM:TO:COUNT, for example 0:100:10."
            ) from None

    def check_releasable(self) -> None:
        """Raise `UsageError` if there are too many bins to compare their edges with those of earlier answers."""
        if self.count > MAX_HISTOGRAM_BINS:
            raise UsageError(f"a histogram can have at most {MAX_HISTOGRAM_BINS} bins, but {self.count} were requested")

    @property
    def edges(self) -> tuple[float, ...]:
        """The `count` + 1 bin edges, which are bit-identical on all peers."""
        width = self.high - self.low
        return (*(self.low + width * index / self.count for index in range(self.count)), self.high)

    def __str__(self) -> str:
        low, high = (repr(edge).removesuffix(".0") for edge in (self.low, self.high))
        return f"{low}:{high}:{self.count}"


@dataclass(frozen=True)
class ExactColumnTotals:
    """The exact statistics of one column over the rows of all peers."""

    rows: int
    sum: Fraction
    squares: Fraction
    histogram: tuple[int, ...] = ()
    withheld_edges: frozenset[float] = frozenset()  # too close to a threshold of an earlier answer

    @property
    def mean(self) -> Fraction:
        """The mean of the column, which must have at least one row."""
        return self.sum / self.rows

    @property
    def variance(self) -> Fraction:
        """The population variance of the column."""
        return self.squares / self.rows - self.mean**2


@dataclass(frozen=True)
class ColumnStatisticsQuery:
    """An ordered mapping of the columns to compute statistics for to their optional histogram bins."""

    columns: Mapping[str, Bins | None]

    def __str__(self) -> str:
        """Return a canonical description of the query, which is equal only for equal queries."""
        names = (
            json.dumps(name, ensure_ascii=False) + (f" in bins {bins}" if bins else "")
            for name, bins in self.columns.items()
        )
        return f"statistics of {', '.join(names)}"

    @property
    def num_bits(self) -> int:
        """The number of bits in the integer that encodes one peer's statistics."""
        return 8 * sum(self._field_sizes())

    def encode(self, columns: Mapping[str, Values]) -> int:
        """Encode the statistics of one peer's columns as a single integer.

        Raises:
            UsageError: If a column is missing or contains a value that is not finite or is too large.
        """
        fields = [1]
        for name, bins in self.columns.items():
            if name not in columns:
                raise UsageError(f"column {name!r} does not exist. The available columns are: {', '.join(columns)}.")
            fields += _column_fields(name, columns[name], bins)
        # Concatenate bytes, because shifting a large integer once per bin would take minutes.
        packed = b"".join(
            field.to_bytes(size, "little") for field, size in zip(fields, self._field_sizes(), strict=True)
        )
        return int.from_bytes(packed, "little")

    def decode(self, encoded_sum: int, num_peers: int) -> dict[str, ExactColumnTotals]:
        """Decode the combined column statistics from the sum of all peers' encoded integers.

        Raises:
            ValueError: If `encoded_sum` cannot be the sum of the integers of `num_peers` peers.
        """
        if encoded_sum.bit_length() > self.num_bits:
            raise ValueError("the encoded total has more bits than the statistics query allows")
        packed = encoded_sum.to_bytes(self.num_bits // 8, "little")
        ends = accumulate(self._field_sizes(), initial=0)
        peer_count, *fields = (int.from_bytes(packed[start:end], "little") for start, end in pairwise(ends))
        if peer_count != num_peers:
            raise ValueError(f"the total contains contributions from {peer_count} peers, expected {num_peers}")
        column_totals = {}
        remaining = iter(fields)
        for name, bins in self.columns.items():
            rows = next(remaining)
            total = next(remaining) - num_peers * _SUM_OFFSET
            squares = next(remaining)
            histogram = tuple(next(remaining) for _ in range(bins.count if bins else 0))
            if not rows or sum(histogram) > rows or squares * rows < total**2:
                raise ValueError(f"the totals of column {name!r} are inconsistent and cannot come from real data")
            column_totals[name] = ExactColumnTotals(
                rows, Fraction(total, 1 << FRACTION_BITS), Fraction(squares, 1 << 2 * FRACTION_BITS), histogram
            )
        return column_totals

    def _field_sizes(self) -> Iterator[int]:
        """Yield the size in bytes of each packed field: first the peer count, then each column's statistics."""
        yield _COUNT_BYTES
        for _, bins in self.columns.items():
            yield from (_COUNT_BYTES, _SUM_BYTES, _SQUARES_BYTES, *([_COUNT_BYTES] * (bins.count if bins else 0)))


def merge_small_bins(
    histogram: Sequence[int], edges: Sequence[float], withheld_edges: Collection[float] = ()
) -> tuple[tuple[int, ...], tuple[float, ...]]:
    """Merge bins with fewer than `MIN_ROWS` rows, and those at withheld inner edges. Return counts and edges.

    A small bin also takes the empty bins before it, which would otherwise show where its few rows lie.
    """
    counts: list[int] = []
    merged_edges = [edges[0]]
    pending_count = 0
    for count, end in zip(histogram, edges[1:], strict=True):
        pending_count += count
        if 0 < pending_count < MIN_ROWS:
            while counts and not counts[-1]:
                counts.pop()
                merged_edges.pop()
        elif end not in withheld_edges:
            counts.append(pending_count)
            merged_edges.append(end)
            pending_count = 0
    if pending_count:
        while pending_count < MIN_ROWS and counts:
            pending_count += counts.pop()
            merged_edges.pop()
        counts.append(pending_count)
        merged_edges.append(edges[-1])
    return tuple(counts), tuple(merged_edges)


def _column_fields(name: str, values: Values, bins: Bins | None) -> list[int]:
    """Return the row count, fixed-point sum, sum of squares and histogram counts of one column as integers."""
    if len(values) > MAX_ROWS:
        raise UsageError(f"column {name!r} has {len(values)} rows, but at most {MAX_ROWS} are supported")
    if not np.isfinite(values).all():
        raise UsageError(
            f"column {name!r} contains empty or infinite cells. Fill in these cells, or remove their rows."
        )
    if len(values) and np.abs(values).max() > MAX_MAGNITUDE:
        raise UsageError(
            f"column {name!r} contains values outside the supported range of ±{MAX_MAGNITUDE:.2g}. Convert the column "
            "to a larger unit."
        )
    total = squares = 0
    for start in range(0, len(values), _BLOCK_ROWS):
        quantized = [
            int(value) for value in np.rint(np.ldexp(values[start : start + _BLOCK_ROWS], FRACTION_BITS)).tolist()
        ]
        total += sum(quantized)
        squares += sum(value * value for value in quantized)
    histogram = np.histogram(np.clip(values, bins.low, bins.high), bins.edges)[0].tolist() if bins else []
    return [len(values), total + _SUM_OFFSET, squares, *histogram]
