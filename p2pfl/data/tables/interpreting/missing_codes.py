"""Reads outlying codes such as -999 as empty cells, and reports those that may be real values."""

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.data.tables.declarations.column import KEEP_CODES, Column
from p2pfl.data.tables.declarations.schema_file import TableSchema
from p2pfl.data.tables.declarations.specification import NumericColumn, TablePreprocessing, try_parse_float
from p2pfl.data.tables.parsing.notes import OptionHint
from p2pfl.data.tables.parsing.rows import MAX_COLUMNS_LISTED
from p2pfl.errors import DataError
from p2pfl.migrations.table_reading import ReadingVersion
from p2pfl.printable import format_names, pluralize, shell_join
from p2pfl.recipe.read_options import read_arguments
from p2pfl.types import Missing, Task

if TYPE_CHECKING:
    import pandas as pd

CodeCounts: TypeAlias = Mapping[str, Mapping[float, int]]  # the number of cells with each code, by column

_NINES = [float("9" * digits + tail) for digits in range(1, 10) for tail in ("", ".9", ".99") if digits > 1 or not tail]
_REPEATED = [int(digit * count) for digit in "12345678" for count in range(2 if digit > "5" else 3, 10)]
_LARGE_CODES = [*_NINES, *_REPEATED, *(10**digits - below for digits in range(2, 10) for below in range(2, 6))]
_CODES = [*_LARGE_CODES, *(-code for code in _LARGE_CODES), -1, -7, -8]
# These are rarely a real value, so a single cell counts.
_CLEAR_CODES = frozenset(code for code in _CODES if code <= -99 or (code >= 999 and code in _NINES))
_CLASS_CODES = _CLEAR_CODES | {99, -9}  # 9 or -1 may be a class
_MIN_CELLS = 3  # of a code that is not clear
_MIN_OTHER_CELLS = 10
_MAX_LEVELS = 10  # a column with more distinct numbers is a measurement rather than an ordinal scale
_MAX_CLASSES = 20
_MIN_DEVIATIONS = 10  # the distance of a clear code from the mean of a known scale
# How many times larger than all other values a certain code is. A short list of amounts may grow in large steps.
_MEASUREMENT_FACTOR = 3
_LIST_FACTOR = 10
_TWO_DIGIT_YEARS = frozenset(range(96, 100))


def empty_missing_codes(
    frame: "pd.DataFrame",
    schema: TableSchema,
    encoding: TablePreprocessing | None,
    notes: list[str],
    version: ReadingVersion,
    *,
    is_saved: bool,
    private: bool,
) -> tuple[CodeCounts, CodeCounts]:
    """Empty the cells of outlying codes in place. Return these codes, and those that the user has to decide on.

    The latter only get a warning in a run of an earlier release, and in a private run on a saved encoding. That may be
    a scientist's proposal, whose refusal would describe the owner's rows.

    Args:
        is_saved: Whether the encoding is that of a model, whose inputs are read alike in every file.
        private: Whether a cell must be read independently of the other rows, as differential privacy requires.
    """
    if KEEP_CODES in schema.missing_codes or not version.cleans_cells:
        return {}, {}
    by_encoding, by_column = _find_codes(frame, schema, encoding, is_saved)
    corrected: dict[str, dict[float, int]] = {}
    unclear: dict[str, dict[float, int]] = {}
    for name in {**by_encoding, **by_column}:
        known = by_encoding.get(name, {})
        suspects = by_column.get(name, {})
        certain = [*known]
        if suspects and not private:
            values = np.setdiff1d(frame[name].dropna().to_numpy(np.float64), [*known, *suspects])
            has_classes = name == schema.target and _are_classes(values, schema.task)
            certain += _certain_codes(suspects, values, has_classes)
        for code, count in {**known, **suspects}.items():
            side = corrected if version.applies_corrections and code in certain else unclear
            side.setdefault(name, {})[code] = count
    if unclear and (not version.applies_corrections or (private and is_saved)):
        notes.append(_describe_kept_codes(unclear))
        unclear = {}

    for name, counts in corrected.items():
        frame[name] = frame[name].mask(frame[name].isin([*counts]))
    if corrected:
        notes.append(_describe_read_codes(corrected))
    return corrected, unclear


def _find_codes(
    frame: "pd.DataFrame", schema: TableSchema, encoding: TablePreprocessing | None, is_saved: bool
) -> tuple[CodeCounts, CodeCounts]:
    """Return the codes that the encoding shows, and those that only the other cells of their column show."""
    used = {column.name: column for column in schema.columns if _may_have_codes(column)}
    numbers = frame[[*used]].select_dtypes("number")
    values = numbers.to_numpy(np.float64)
    lowest = np.fmin.reduce(values, initial=np.nan)
    highest = np.fmax.reduce(values, initial=np.nan)
    ends_in_code = np.isin([lowest, highest], _CODES).any(axis=0)
    scales = {} if encoding is None else _encoded_numbers(encoding)

    by_encoding = {}
    by_column = {}
    for name, low, high, is_suspect in zip(numbers.columns, lowest, highest, ends_in_code, strict=True):
        column = used[name]
        is_target = column.role == "target"
        if encoding is not None and name not in scales and not is_target:
            continue
        known = [code for code in _codes_outside(scales.get(name), column.factor) if low <= code <= high]
        if counts := _count_codes(numbers[name], known, column):
            by_encoding[name] = counts
        if is_suspect and (is_target or not is_saved):
            classes = {*map(try_parse_float, encoding.labels)} if encoding and is_target else set()
            outliers = [code for code in outlying_codes(numbers[name], is_target) if code not in {*known, *classes}]
            if counts := _count_codes(numbers[name], outliers, column):
                by_column[name] = counts
    return by_encoding, by_column


def _are_classes(values: npt.NDArray[np.float64], task: Task | None) -> bool:
    """Return whether the distinct values of a target are classes."""
    if task is not None:
        return task == "classification"
    return len(values) <= _MAX_CLASSES and not (values % 1).any()


def _certain_codes(suspects: Collection[float], values: npt.NDArray[np.float64], has_classes: bool) -> list[float]:
    """Return the outlying codes that cannot be real values, given the column's other values in ascending order."""
    if has_classes or not len(values):  # 99 or 999 may be the class "other"
        return [code for code in suspects if code <= -99]

    is_list = len(values) <= _MAX_LEVELS
    is_rating = is_list and values[0] <= 1 and (np.diff(values) == 1).all()
    are_prices = all(f"{value:.12g}".endswith("9") for value in values if value)
    are_years = _TWO_DIGIT_YEARS.issubset(suspects)
    factor = _LIST_FACTOR if is_list else _MEASUREMENT_FACTOR

    def is_certain(code: float) -> bool:
        if code < 0:
            return bool(is_rating or code <= factor * values[0])
        if are_prices or (are_years and code < 100):
            return False
        return bool(is_rating or code >= factor * values[-1])

    return [code for code in suspects if is_certain(code)]


def has_inferred_codes(codes: CodeCounts, schema: TableSchema, encoding: TablePreprocessing | None) -> bool:
    """Return whether a code follows from the other cells of its column, although the table has an encoding."""
    if encoding is None:
        return False
    scales = _encoded_numbers(encoding)
    columns = [column for column in schema.columns if column.name in codes]
    return any(codes[each.name].keys() - _codes_outside(scales.get(each.name), each.factor) for each in columns)


def _describe_read_codes(codes: CodeCounts) -> str:
    """Return the note on codes that were read as empty cells."""
    return OptionHint(
        f"read outlying codes as missing: {_list_codes(codes)}. To keep them as numbers, add --missing-code "
        f"{KEEP_CODES}."
    )


def _describe_kept_codes(codes: CodeCounts) -> str:
    flags = shell_join(read_arguments({"missing_code": code_entries(codes)[:MAX_COLUMNS_LISTED]}))
    return OptionHint(f"outlying codes are used as numbers: {_list_codes(codes)}. If they mean 'missing', add {flags}.")


def unclear_codes_error(file: str, unclear: CodeCounts, corrected: CodeCounts, missing: Missing | None) -> DataError:
    """Return the refusal of codes that may be real values, with all options that each reading needs.

    Args:
        corrected: The codes that are missing in either reading.
        missing: The policy that accepts the resulting empty cells, or None if the current one does.
    """
    kept = [f"{name}={KEEP_CODES}" for name in unclear]
    certain = code_entries({name: corrected.get(name, {}) for name in unclear})  # `kept` would keep these too
    as_missing = shell_join(read_arguments({"missing_code": code_entries(unclear), "missing": missing}))
    number_options = {"missing_code": [*kept, *certain], "missing": missing if certain else None}
    as_numbers = shell_join(read_arguments(number_options))
    return DataError(
        f"{file}: outlying values may be codes for 'missing': {_list_codes(unclear)}. If they are, add {as_missing}. "
        f"If they are real values, add {as_numbers}."
    ).resolved_by({"to read them as missing": as_missing, "to keep the values": as_numbers})


def code_entries(codes: CodeCounts) -> list[str]:
    """Return the values of --missing-code that declare the codes."""
    return [f"{name}={code:.12g}" for name, counts in codes.items() for code in counts]


def _list_codes(codes: CodeCounts) -> str:
    entries = []
    for name, counts in codes.items():
        entries += [f"{code:.12g} in {name!r} ({pluralize(count, 'cell')})" for code, count in counts.items()]
    return format_names(entries, MAX_COLUMNS_LISTED)


def _may_have_codes(column: Column) -> bool:
    is_used = column.role in ("input", "target") and not column.split
    return is_used and column.kind != "category" and KEEP_CODES not in column.missing_codes


def _encoded_numbers(encoding: TablePreprocessing) -> dict[str, NumericColumn]:
    """Return the numeric inputs of an encoding and its regression target, by name."""
    columns = {each.name: each for each in encoding.columns if isinstance(each, NumericColumn) and not each.is_date}
    if encoding.task == "regression":
        columns[encoding.target] = NumericColumn(encoding.target, encoding.target_mean, encoding.target_std)
    return columns


def _codes_outside(scale: NumericColumn | None, factor: float) -> list[float]:
    """Return the codes that an encoded column lists, and the clear ones that lie far outside its scale."""
    if scale is None:
        return []
    far = [code for code in _CLEAR_CODES if abs(code * factor - scale.mean) > _MIN_DEVIATIONS * scale.std]
    return [*scale.gap_codes, *far]


def _count_codes(cells: "pd.Series[Any]", codes: Sequence[float], column: Column) -> dict[float, int]:
    """Count the cells with each of the codes, except for a number that the user has chosen with --recode."""
    if not codes:
        return {}
    chosen = {try_parse_float(str(value)) for value in column.recode.values()}
    found = cells[cells.isin([code for code in codes if code not in chosen])]
    return {float(code): int(found.eq(code).sum()) for code in sorted(found.unique())}


def outlying_codes(cells: "pd.Series[Any]", is_target: bool = False) -> list[float]:
    """Return the typical missing-value codes that are far from a column's other values."""
    counts = cells.value_counts().sort_index()
    is_code = counts.index.isin(_CODES)
    others = counts[~is_code]
    if others.empty:  # a site may not measure a column at all
        return [code for code in counts.index if code <= -999 and not is_target]
    if len(others) < 2 or others.sum() < _MIN_OTHER_CELLS:
        return []

    low = float(others.index[0])
    high = float(others.index[-1])
    step = np.median(np.diff(others.index))
    has_classes = is_target and _are_classes(others.index.to_numpy(np.float64), None)
    codes = []
    for code, count in zip(counts.index[is_code], counts[is_code], strict=True):
        if (count < _MIN_CELLS and code not in _CLEAR_CODES) or (has_classes and code not in _CLASS_CODES):
            continue
        gap = max(low - code, code - high)
        is_far = gap >= max(3, abs(code) / 10, high - low)
        is_only_negative = code < 0 <= low and len(others) > _MAX_LEVELS
        is_spike = count >= 2 * others.iloc[0] + _MIN_OTHER_CELLS
        if is_far or (is_only_negative and (gap > 5 * step or is_spike)):
            codes.append(float(code))
    return codes
