"""Guesses which columns hold codes, dates, informative gaps or a count, for the encoding of `--model auto`."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec.structs import replace

from p2pfl.data.source_rows import SourceRows
from p2pfl.data.tables.declarations.specification import (
    MISSING,
    InputColumn,
    NumericColumn,
    TablePreprocessing,
    with_dates_last,
)
from p2pfl.data.tables.encoding.preprocessing import encode_inputs, is_continuous, mean_and_std
from p2pfl.data.tables.interpreting.codes import disclosable_counts, is_clinical_code, patient_columns
from p2pfl.data.tables.interpreting.column_types import column_kind
from p2pfl.data.tables.interpreting.personal import is_person_id, split_column_name
from p2pfl.data.tables.interpreting.reading import Table
from p2pfl.data.tables.parsing.notes import Detail, OptionHint
from p2pfl.data.tables.parsing.rows import MAX_COLUMNS_LISTED
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names

if TYPE_CHECKING:
    import pandas as pd

_CODE_WORDS = frozenset(("zip", "zipcode", "postcode", "postal", "postleitzahl", "plz", "fips", "icd"))
_VAGUE_WORDS = frozenset(("code", "sku"))
_MAX_DISTINCT = 0.9  # the fraction of distinct values above which a column may identify its rows
_COUNT_WORDS = frozenset(("count", "counts", "n", "num", "anzahl", "visits", "days", "times"))
_CLASS_WORDS = frozenset(("class", "klasse", "label", "digit", "type", "category", "code", "group", "cluster", "id"))
_MIN_CODES = 20  # a model can fit fewer distinct numbers one by one
_MAX_RARE_SHARE = 0.2  # of the rows, in categories that a peer does not disclose
_MIN_COUNT_LEVELS = 6  # fewer classes are often in the order of a trend by chance
_MAX_ROWS = 20_000  # the rows that a guess inspects
_MIN_Z_SCORE = 4.0
_MIN_CODE_EFFECT = 0.05  # the share of the target's variance that the jumps must explain
_MIN_TREND_SHARE = 0.75
_GUESS_PHRASES = {
    "has_words": "the hashed words of",
    "is_code": "the hashed codes of",
    "has_time": "the time of day of",
    "marks_gaps": "a mark for the empty cells of",
}


def is_text_code(name: str, cells: "pd.Series[Any]", *, knows_systems: bool = True) -> bool:
    """Return whether a column has texts that are too many or too rare to list, but repeat or are named like codes."""
    if column_kind(cells) not in ("category", "text") or is_person_id(name):
        return False
    counts = cells.value_counts()
    is_lost = len(counts) > _MIN_CODES and counts[counts < MIN_ROWS].sum() > _MAX_RARE_SHARE * counts.sum()
    is_unlisted = is_lost or column_kind(cells) == "text"
    if not is_unlisted:
        return False
    if knows_systems and is_clinical_code(name, cells):
        return True
    return is_named_code(name, cells) or 2 * len(counts) <= counts.sum()


def find_text_codes(frame: "pd.DataFrame", rows: SourceRows, *, knows_systems: bool) -> list[str]:
    """Return the text columns to hash. If patients have several rows, even a few clinical codes are hashed."""
    texts = [name for name in map(str, frame) if column_kind(frame[name]) in ("category", "text")]
    if not knows_systems:
        return [name for name in texts if is_text_code(name, frame[name], knows_systems=False)]
    codes = [name for name in texts if name in rows.numeral_codes or is_text_code(name, frame[name])]
    if patient_columns(rows):
        codes += [name for name in texts if is_clinical_code(name, frame[name])]
    return codes


def without_rare_codes(encoding: TablePreprocessing, rows: SourceRows) -> TablePreprocessing:
    """Return an encoding whose hashed columns list no code that fewer than 10 patients have."""

    def restrict(column: InputColumn) -> InputColumn:
        if isinstance(column, NumericColumn) or not column.is_hashed:
            return column
        frequent = {MISSING, *disclosable_counts(rows.table[column.name].dropna().astype(str), rows).index}
        return replace(column, categories=tuple(code for code in column.categories if code in frequent))

    return replace(encoding, columns=tuple(map(restrict, encoding.columns)))


def extend_encoding(encoding: TablePreprocessing, table: Table, train: "pd.DataFrame") -> TablePreprocessing:
    """Return a fitted encoding with the guesses of `auto`, except where the user has declared a type or the task."""
    rows, typed = train.iloc[:_MAX_ROWS], {column.name for column in table.schema.columns if column.kind}
    if has_open_task(train[encoding.target], table.schema.task) and _is_count(encoding, rows):
        encoding = as_regression(encoding, train[encoding.target])

    def extend(column: InputColumn) -> InputColumn:
        if not isinstance(column, NumericColumn):
            return column
        is_date, gaps = column.name in table.dates, int(train[column.name].isna().sum())
        is_code = not is_date and column.name not in typed and _is_numeric_code(column.name, rows, encoding)
        return replace(column, is_date=is_date, marks_gaps=gaps >= MIN_ROWS, is_code=is_code)

    return replace(encoding, columns=with_dates_last(map(extend, encoding.columns)))


def has_open_task(target: "pd.Series[Any]", declared: str | None) -> bool:
    """Return whether a target of a few whole numbers could be classes as well as a quantity."""
    return not declared and column_kind(target) == "number" and target.nunique() > 2 and not is_continuous(target)


def as_regression(encoding: TablePreprocessing, target: "pd.Series[Any]") -> TablePreprocessing:
    """Return an encoding that predicts its target as a number, scaled by the training rows."""
    mean, std = mean_and_std(encoding.target, target)
    return replace(encoding, task="regression", labels=(), target_mean=mean, target_std=std)


def guess_notes(basic: TablePreprocessing, extended: TablePreprocessing) -> Sequence[str]:
    """Return a note for each guess that the user may want to correct."""
    parts = [
        f"{phrase} {format_names(names, MAX_COLUMNS_LISTED)}"
        for trait, phrase in _GUESS_PHRASES.items()
        if (names := [column.name for column in extended.columns if getattr(column, trait, False)])
    ]
    notes: list[str] = [Detail(f"the model gets {'; '.join(parts)}")] if parts else []
    if extended.is_skewed:
        notes.append(
            Detail(f"the target {basic.target!r} is skewed and never negative, so auto predicts no negative values")
        )
    if basic.task != extended.task:
        notes.append(
            OptionHint(
                f"the target {basic.target!r} is read as a quantity. If it has classes, add --task classification."
            )
        )
    return notes


def is_named_code(name: str, cells: "pd.Series[Any]") -> bool:
    """Return whether a column is named like a code. A vague name needs repeated values, since it may also be an ID."""
    words = split_column_name(name)
    return bool(words & _CODE_WORDS or (words & _VAGUE_WORDS and cells.nunique() <= _MAX_DISTINCT * cells.count()))


def _is_numeric_code(name: str, rows: "pd.DataFrame", encoding: TablePreprocessing) -> bool:
    """Return whether whole numbers are named like codes, or the mean target jumps between adjacent ones."""
    import pandas as pd

    cells = rows[name].dropna()
    if is_person_id(name) or column_kind(cells) != "number" or (cells % 1 != 0).any() or cells.nunique() <= _MIN_CODES:
        return False
    repeats = len(cells) - cells.nunique()
    if (is_named := is_named_code(name, cells)) or repeats <= _MIN_CODES:
        return is_named
    target = rows[encoding.target][cells.index]
    values = pd.get_dummies(target, dtype=float) if encoding.labels else target.rank().to_frame()
    groups = values.groupby(cells)
    within = np.square((values - groups.transform("mean")).to_numpy()).sum() / repeats
    sizes = groups.size().to_numpy()
    weights = 1 / (1 / sizes[1:] + 1 / sizes[:-1])  # without an effect, each weighted jump has the mean `within`
    jumps = weights * np.square(np.diff(groups.mean().to_numpy(), axis=0)).sum(1)
    excess = jumps.mean() - within
    error = max(within * np.sqrt(3 / len(jumps) + 2 / repeats), jumps.std() * np.sqrt(1.5 / len(jumps)))
    return bool(excess > max(_MIN_Z_SCORE * error, _MIN_CODE_EFFECT * 2 * weights.mean() * values.var().sum()))


def _is_count(encoding: TablePreprocessing, rows: "pd.DataFrame") -> bool:
    """Return whether a target is named like a count, or the inputs differ between its values mainly by a trend."""
    words = split_column_name(encoding.target)
    indices, levels = rows[encoding.target].factorize()
    if words & (_CLASS_WORDS | _COUNT_WORDS) or len(levels) < _MIN_COUNT_LEVELS:
        return bool(words & _COUNT_WORDS and not words & _CLASS_WORDS)
    inputs = encode_inputs(rows, encoding)[:, : encoding.width - encoding.code_width]
    inputs = inputs[:, inputs.std(0) > 0]
    totals = np.eye(len(levels), dtype=np.float32)[indices].T @ ((inputs - inputs.mean(0)) / inputs.std(0))
    values = np.asarray(levels, np.float64)
    sizes = np.bincount(indices)
    columns = inputs.shape[1]
    values = values - np.average(values, weights=sizes)
    # Both sums of squares are reduced by their expected value for unrelated inputs.
    trend = np.square(values @ totals).sum() / (sizes @ values**2) - columns
    between = (np.square(totals).sum(1) / sizes).sum() - columns * (len(levels) - 1)
    return bool(trend > max(_MIN_Z_SCORE * np.sqrt(2 * columns), _MIN_TREND_SHARE * between))
