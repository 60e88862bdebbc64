"""Warns about columns that may inflate a test score: repeated identifiers, and inputs that give away the target."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.data.source_rows import SourceRows
from p2pfl.data.tables.interpreting.codes import has_code_name
from p2pfl.data.tables.interpreting.personal import find_id_columns, has_id_word
from p2pfl.data.tables.parsing.notes import OptionHint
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
            yield OptionHint(
                f"column {name!r} alone predicts {target!r} almost perfectly. If it is derived from the target or "
                f"recorded after it, the test score is too high. To exclude it, add --ignore {shell_quote(name)}."
            )


def repeated_id_warnings(train: SourceRows, test: SourceRows, noted: str | None) -> Iterator[str]:
    """Yield a warning for each repeated ID, other than `noted`, that is an input or is on both sides of the split."""
    schema, table = train.schema, train.table
    inputs = schema.names("input")
    names = [name for name in (*inputs, *schema.names("ignored")) if name != noted and not has_code_name(name)]
    ids = find_id_columns(table, names, keywords=_UNIT_KEYWORDS)
    for name in names:
        if name not in ids and not (has_id_word(name) and 2 < table[name].nunique() < table[name].count()):
            continue
        shared = int(table[name].iloc[test.positions].isin(table[name].iloc[train.positions].dropna()).sum())
        exclusion = f"The model uses it as an input. To exclude it, add --ignore {shell_quote(name)}."
        if shared and schema.detect_group and name in ids:
            warning = (
                f"column {name!r} is an ID, and {shared} of {len(test.positions)} test rows share their value with a "
                f"training row. If the model is to work for new IDs, the test score may be too high. To keep the rows "
                f"of each ID together, add --group {shell_quote(name)}."
            )
            yield OptionHint(f"{warning} {exclusion}" if name in inputs else warning)
        elif name in inputs:
            yield OptionHint(f"column {name!r} is an ID with repeated values. {exclusion}")
