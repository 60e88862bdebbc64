"""Matches rows as releases before 0.3.0 do, so that their models keep the scores that these releases reported.

A table is given as cell hashes of shape [columns, rows]. The hash of several cells is the sum of their hashes.
"""

import numpy as np
import numpy.typing as npt

type Mask = npt.NDArray[np.bool_]
type Words = npt.NDArray[np.uint64]

# Limits for the expected number of other people with the same inputs, and with the same inputs except for one.
_MAX_TWINS, _MAX_NEAR_TWINS = 0.2, 1e-4


def find_seen_rows(trained: Words, new: Words, paired: Mask, held_out: Mask, *, are_pairs_certain: bool) -> Mask:
    """Return the new rows that count as trained on, because they equal a trained row or nearly equal a rare one.

    Args:
        trained: The inputs of the trained rows.
        new: The inputs of the new rows.
        paired: The new rows that are paired with a trained row.
        held_out: The new rows that are paired with a held-out row.
        are_pairs_certain: Whether pairs count even if the table has few distinct rows.
    """
    rows = trained.shape[1]
    old_rows, new_rows = trained.sum(axis=0), new.sum(axis=0)
    counts = np.array([_occurrences(column) for column in trained])
    is_distinctive = rows * np.prod((counts - 1) / rows, axis=0) < _MAX_TWINS
    similar = np.isin(new_rows, old_rows[is_distinctive])
    log_fractions = np.log(counts / rows)
    log_twins = np.log(rows) + log_fractions.sum(axis=0)
    for old_cells, new_cells, log_fraction in zip(trained, new, log_fractions, strict=True):
        old_rest, new_rest = old_rows - old_cells, new_rows - new_cells
        has_changed = (  # as an age does from year to year
            paired.sum() < rows / 2
            and (_occurrences(old_rest) == 1).mean() > 1 - _MAX_TWINS
            and np.isin(old_rest, new_rest).mean() > 0.5
        )
        similar |= np.isin(new_rest, old_rest[(log_twins - log_fraction < np.log(_MAX_NEAR_TWINS)) | has_changed])
    seen: Mask = (similar & ~held_out) | (paired & (are_pairs_certain or is_distinctive.mean() >= 0.5))
    return seen


def _occurrences(keys: Words) -> npt.NDArray[np.intp]:
    """Return how often each of the keys occurs."""
    _, inverse, counts = np.unique(keys, return_inverse=True, return_counts=True)
    return counts[inverse]
