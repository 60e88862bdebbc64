"""Encodes the sums of one site, plain or masked, and adds up those of several sites.

Masked sums are fixed-point numbers in one large integer (see `privacy.aggregation.additive`). Each has a field of equal
width. From its lowest bit, the field has a count of the sites whose number is not representable, then the number plus
an offset that makes it positive, and then room for carries. The fewer numbers a call has, the wider are the fields.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import ldexp, nan

import numpy as np

from p2pfl.privacy.aggregation.additive import make_secret_share
from p2pfl.privacy.aggregation.fixed_point import WORD_BYTES
from p2pfl.privacy.aggregation.masks import MaskingParams
from p2pfl.protocol.mean_request import Sums

FLOAT = np.dtype("<f8")
_MAX_BYTES = 124_000  # leaves room for the other fields of a notice
_MAX_FIELD_WORDS = 16  # enough for every float32
_SITE_BITS = 8  # enough to count `MAX_VOTERS`


def encode_plain(sums: Sums) -> bytes:
    return sums.astype(FLOAT).tobytes()


def add_plain(encoded: Sequence[bytes]) -> Sums:
    """Return the total of the results of `encode_plain`."""
    with np.errstate(all="ignore"):
        total: Sums = np.add.reduce([np.frombuffer(numbers, FLOAT) for numbers in encoded])
    return total


@dataclass(frozen=True)
class MaskedSums:
    """The format of `count` masked numbers. Even the narrowest has a range of ±9e18, and a resolution of 4e-15."""

    count: int

    @property
    def size(self) -> int:
        """The number of bytes."""
        return self.count * self._field_bytes

    @property
    def _field_bytes(self) -> int:
        return WORD_BYTES * min(_MAX_FIELD_WORDS, _MAX_BYTES // (WORD_BYTES * self.count))

    @property
    def _fraction_bits(self) -> int:
        return 4 * self._field_bytes - 2 * _SITE_BITS

    @property
    def _offset(self) -> int:
        return 1 << (8 * self._field_bytes - 2 * _SITE_BITS - 1)

    def encode(self, sums: Sums, masking: MaskingParams) -> bytes:
        """Return a site's secret share."""
        offset = self._offset
        fraction_bits = self._fraction_bits
        field_bytes = self._field_bytes
        limit = ldexp(offset, -fraction_bits)
        fields = []
        for number in sums.tolist():
            is_representable = abs(number) < limit
            fixed = round(ldexp(number, fraction_bits)) if is_representable else 0
            field = (fixed + offset) << _SITE_BITS | int(not is_representable)
            fields.append(field.to_bytes(field_bytes, "little"))
        return make_secret_share(int.from_bytes(b"".join(fields), "little"), self.size // WORD_BYTES, masking)

    def add(self, shares: Sequence[bytes]) -> Sums:
        """Return the total of all senders' secret shares. It is NaN where a site's number was not representable."""
        offsets = len(shares) * self._offset
        unit = 1 << self._fraction_bits
        field_bytes = self._field_bytes
        total = sum(int.from_bytes(share, "little") for share in shares) % (1 << 8 * self.size)
        fields = total.to_bytes(self.size, "little")
        numbers = []
        for start in range(0, self.size, field_bytes):
            fixed, invalid = divmod(int.from_bytes(fields[start : start + field_bytes], "little"), 1 << _SITE_BITS)
            numbers.append(nan if invalid else (fixed - offsets) / unit)
        return np.array(numbers)
