"""Summarizes an owner's columns, so that it can count how many of its rows have changed since an earlier answer."""

import hashlib
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import pandas as pd

from p2pfl.limits import MIN_OWNERS, MIN_ROWS

_BUCKETS = 64
# An owner knows its own changes, so the others alone must have changed `MIN_ROWS` rows.
MAX_CHANGES_PER_OWNER = MIN_ROWS // (MIN_OWNERS - 1)
MIN_HIDING_CHANGES = MIN_ROWS + MAX_CHANGES_PER_OWNER


class ColumnContent(msgspec.Struct, frozen=True, array_like=True):
    """One version of an owner's column.

    Attributes:
        digest: A hash of the cells, regardless of their order.
        counts: The number of cells in each bucket, which is chosen by a hash of the cell.
    """

    digest: str
    counts: tuple[int, ...]

    def count_changed_rows(self, earlier: "ColumnContent") -> int:
        """Return a lower bound on the rows that were added, deleted or corrected, which is 0 only for equal columns."""
        if self.digest == earlier.digest:
            return 0
        differences = np.subtract(self.counts, earlier.counts)
        added = int(differences[differences > 0].sum())
        removed = -int(differences[differences < 0].sum())
        return max(1, added, removed)


def summarize_content(cells: "pd.Series[Any]") -> ColumnContent:
    """Return the content of a column's nonempty cells."""
    hashes = np.sort(hash_cells(cells))
    digest = hashlib.blake2b(hashes.astype("<u8").tobytes(), digest_size=8).hexdigest()
    counts = np.bincount((hashes % _BUCKETS).astype(np.int64), minlength=_BUCKETS)
    return ColumnContent(digest, tuple(counts.tolist()))


def hash_cells(cells: "pd.Series[Any]") -> npt.NDArray[np.uint64]:
    """Return a hash of each nonempty cell. A number has the same hash in every dtype."""
    values = cells.dropna().astype(object)
    numbers = pd.to_numeric(values, errors="coerce").to_numpy(np.float64)
    hashes = pd.util.hash_array(numbers)
    is_text = np.isnan(numbers)
    hashes[is_text] = pd.util.hash_array(values[is_text].map(str).to_numpy(object))
    return hashes
