"""Warns about columns that may inflate a test score: repeated identifiers, and inputs that give away the target."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.data.source_rows import SourceRows
from p2pfl.data.tables.interpreting.personal import find_id_columns
from p2pfl.printable import shell_quote

if TYPE_CHECKING:
    import pandas as pd

_UNIT_KEYWORDS = frozenset(("family", "familie", "household", "haushalt", "serial", "specimen", "nr", "nummer"))
_MIN_ROWS, _MAX_ROWS = 40, 2000
_MIN_CHANCE_MISMATCHES = 15  # with fewer, sorting by one of many unrelated columns could separate the classes
_MAX_MISMATCH = {False: 0.02, True: 0.1}  # by whether the target has classes; see `_neighbor_mismatch`


def _neighbor_mismatch(cells: "pd.Series[Any]", target: "pd.Series[Any]", has_classes: bool) -> float:
    """Sort shuffled rows by a column, and return how much adjacent targets differ.

    The result is 1 for an unrelated column, and near 0 for one that determines the target.

    Source: von Neumann, "Distribution of the ratio of the mean square successive difference to the variance", 1941.
    """
    codes = cells.factorize(sort=cells.dtype.kind in "iuf")[0]
    order = np.argsort(codes, kind="stable")
    if has_classes:
        classes = target.factorize()[0][order]
        differences, chance = np.diff(classes) != 0, 1 - np.square(np.bincount(classes) / len(classes)).sum()
    else:
        ranks = target.rank().to_numpy(np.float64)[order]
        differences, chance = np.square(np.diff(ranks)), 2 * ranks.var()
    return float(differences.mean() / chance) if chance else 1.0


def giveaway_warnings(train: "pd.DataFrame", target: str, *, has_classes: bool) -> Iterator[str]:
    """Yield a warning for each input column that alone predicts the target of the shuffled rows almost perfectly."""
    rows = train.iloc[:_MAX_ROWS]
    others = len(rows) - rows[target].value_counts().max()
    for name in rows.columns.drop(target) if len(rows) >= _MIN_ROWS and others >= _MIN_CHANCE_MISMATCHES else ():
        if _neighbor_mismatch(rows[name], rows[target], has_classes) < _MAX_MISMATCH[has_classes]:
            yield (
                f"column {name!r} alone predicts {target!r} almost perfectly. If it is derived from the target or "
                f"recorded after it, the test score is too high. To exclude it, add --ignore {shell_quote(name)}."
            )


def shared_id_warnings(train: SourceRows, test: SourceRows, notes: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each ID column that has values on both sides of the split, unless `notes` has one."""
    schema, table = train.schema, train.table
    names = (*schema.names("input"), *schema.names("ignored")) if schema.detect_group else ()
    for name in find_id_columns(table, names, keywords=_UNIT_KEYWORDS):
        shared = int(table[name].iloc[test.positions].isin(table[name].iloc[train.positions].dropna()).sum())
        if shared and not any(note.startswith(f"column {name!r} is an ID") for note in notes):
            yield (
                f"column {name!r} is an ID, and {shared} of {len(test.positions)} test rows share their value with a "
                f"training row. If the model is to work for new IDs, the test score may be too high. To keep the rows "
                f"of each ID together, add --group {shell_quote(name)}."
            )
