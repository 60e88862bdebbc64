"""Measures how closely one column determines another, and warns about inputs that give away the target."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.tables.parsing.notes import OptionHint
from p2pfl.printable import shell_quote

if TYPE_CHECKING:
    import pandas as pd

_MIN_ROWS, _MAX_ROWS = 40, 2000
_MIN_CHANCE_MISMATCHES = 15  # with fewer, sorting by one of many unrelated columns could separate the classes
_MAX_MISMATCH = {False: 0.02, True: 0.1}  # by whether the target has classes; see `neighbor_mismatch`


def neighbor_mismatch(cells: "pd.Series[Any]", target: "pd.Series[Any]", has_classes: bool) -> float:
    """Sort shuffled rows by a column, and return how much adjacent targets differ.

    The result is 1 for an unrelated column, and near 0 for one that determines the target.

    Source: von Neumann, "Distribution of the ratio of the mean square successive difference to the variance", 1941.
    """
    codes = cells.factorize(sort=cells.dtype.kind in "iuf")[0]
    differences = _adjacent_differences(target, np.argsort(codes, kind="stable"), has_classes)
    if has_classes:
        chance = 1 - np.square(target.value_counts(normalize=True)).sum()
    else:
        chance = 2 * target.rank().to_numpy(np.float64).var()
    return float(differences.mean() / chance) if chance else 1.0


def _adjacent_differences(
    target: "pd.Series[Any]", order: npt.NDArray[np.intp], has_classes: bool
) -> npt.NDArray[np.float64]:
    """Return for adjacent rows in an order whether their classes differ, or the squared difference of their ranks."""
    if has_classes:
        return np.asarray(np.diff(target.factorize()[0][order]) != 0, np.float64)
    return np.square(np.diff(target.rank().to_numpy(np.float64)[order]))


def giveaway_warnings(train: "pd.DataFrame", target: str, *, has_classes: bool) -> Iterator[str]:
    """Yield a warning for each input column that alone predicts the target of the shuffled rows almost perfectly."""
    rows = train.iloc[:_MAX_ROWS]
    others = len(rows) - rows[target].value_counts().max()
    for name in rows.columns.drop(target) if len(rows) >= _MIN_ROWS and others >= _MIN_CHANCE_MISMATCHES else ():
        if neighbor_mismatch(rows[name], rows[target], has_classes) < _MAX_MISMATCH[has_classes]:
            yield OptionHint(
                f"column {name!r} alone predicts {target!r} almost perfectly. If it is derived from the target or "
                f"recorded after it, the test score is too high. To exclude it, add --ignore {shell_quote(name)}."
            )


def variation_within_values(cells: "pd.Series[Any]", target: "pd.Series[Any]", has_classes: bool) -> float:
    """Return how much the targets of rows with one value differ, relative to rows with neighboring values.

    The result is about 1 for a measurement, however well it predicts, and 0 for an ID. It includes a margin for chance.
    """
    is_filled = cells.notna().to_numpy()
    codes = cells[is_filled].factorize(sort=cells.dtype.kind in "iuf")[0]
    order = np.argsort(codes, kind="stable")
    differences = _adjacent_differences(target[is_filled], order, has_classes)
    is_same_value = np.diff(codes[order]) == 0
    within, between = differences[is_same_value], differences[~is_same_value]
    if not between.any() or not len(within):
        return 1.0
    rate = between.mean() if has_classes else 1.0  # of the pairs that differ
    # The root of a count has a standard error of 0.5, so these margins are three standard errors.
    within_margin, between_margin = (1.5 / np.sqrt(rate * len(pairs)) for pairs in (within, between))
    if between_margin >= 1:
        return 1.0
    return float(((np.sqrt(within.mean() / between.mean()) + within_margin) / (1 - between_margin)) ** 2)
