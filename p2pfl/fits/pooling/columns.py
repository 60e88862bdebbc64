"""Evaluates the variables of a fit in one owner's rows."""

import operator
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
import pandas as pd

from p2pfl.data.tables.encoding.preprocessing import MISSING, category_indices
from p2pfl.data.tables.parsing.cleaning import MAX_CATEGORIES, is_missing_among
from p2pfl.fits.pooling.sums import Floats, is_summable
from p2pfl.fits.requests.formula import COMPARISONS, Operation, Variable, quote, to_number
from p2pfl.fits.requests.plan import FALLBACK_SEPARATOR, DerivedColumn
from p2pfl.fits.requests.request import FitError
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names
from p2pfl.specs.matching import find_name, match_key

Mask: TypeAlias = npt.NDArray[np.bool_]  # shape [rows]

# A formula cannot contain these names.
UNDECLARED = "\0undeclared"  # the category of the values that an owner has not declared
ORIGINAL = "\0original "  # with a column's name, its cells before any became `UNDECLARED`
RANDOM_DRAW = "\0draw"  # a column of secret random numbers from 0 to 1, one per patient
TRAINED = "\0trained"  # a column that is 1 in the rows that training uses

_EMPTY_CODE = -1  # the category code that pandas gives an empty cell
_INEQUALITIES = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_OPPOSITES: dict[str, Operation] = {"<": ">=", "<=": ">", ">": "<=", ">=": "<", "==": "!=", "!=": "=="}
YES_NO = (("0", "1"), ("no", "yes"), ("false", "true"), ("n", "y"))


class ColumnDescription(msgspec.Struct, frozen=True, array_like=True):
    """What the other owners learn about one owner's column.

    Attributes:
        kind: "binary" for numbers with at most two different values, and "empty" for a column without any value.
        values: The categories that the owner has declared, or else the values that occur in at least `MIN_ROWS` rows.
            Empty for a numeric column, unless it is used as a category or has only a few whole numbers.
        coding: The spelling of "no" and "yes", if the column has no other value. Either value may be rare or absent.
        unit: The unit that the owner has declared.
        stamp: A keyed hash that changes when the owner amends the column.
        problem: The reason why no fit can use the column, or an empty string.
        ranks: The position of each of the `values` in their declared order, or () if they have none.
    """

    kind: Literal["number", "binary", "category", "empty"]
    values: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_CATEGORIES)] = ()
    coding: tuple[str, ...] = ()
    unit: str = ""
    stamp: str = ""
    problem: str = ""
    ranks: Annotated[tuple[int, ...], msgspec.Meta(max_length=MAX_CATEGORIES)] = ()

    def rank(self, value: str) -> int:
        """Return the position of a value in the declared order. Values without a declared position come last."""
        rank_by_value = dict(zip(self.values, self.ranks, strict=False))  # empty if no order was declared
        return rank_by_value.get(value, len(self.values))


@dataclass(frozen=True)
class _ColumnArrays:
    """A column as arrays. A text column has the index of each cell in its distinct `texts`."""

    numbers: Floats
    is_present: Mask
    codes: Any = None
    texts: "pd.Series[Any] | None" = None


@dataclass(frozen=True)
class LocalRows:
    """One owner's rows, with the descriptions of a plan's columns that all owners share.

    Attributes:
        missing_counts: The number of cells without a usable value in each column of the plan, over all owners.
        patient_of_row: The index of each row's patient, or None if each row is another patient.
        derived: The definitions of the columns that were added to `frame`.
    """

    frame: pd.DataFrame
    columns: Mapping[str, ColumnDescription]
    missing_counts: Mapping[str, int]
    patient_of_row: npt.NDArray[np.intp] | None = None
    derived: tuple[DerivedColumn, ...] = ()
    _array_cache: dict[str, _ColumnArrays] = field(default_factory=dict, init=False)
    _mask_cache: dict[Variable, Mask] = field(default_factory=dict, init=False)

    def count_patients(self, mask: Mask) -> int:
        """Return the number of distinct patients among the selected rows."""
        if self.patient_of_row is None:  # each row is another patient
            return int(mask.sum())
        return len(np.unique(self.patient_of_row[mask]))

    def with_derived(self, definitions: Iterable[DerivedColumn]) -> "LocalRows":
        """Return the rows with further derived columns, which replace any of the same name."""
        rows = self
        for new in definitions:
            if new in self.derived:
                continue
            kind: Any = "number" if new.kind == "days" else "category"
            rows = replace(
                rows,
                frame=rows.frame.assign(**{new.name: rows._derive(new)}),
                columns={**rows.columns, new.name: ColumnDescription(kind, new.labels)},
                derived=(*(each for each in rows.derived if each.name != new.name), new),
            )
        return rows

    def with_shared_categories(self) -> "LocalRows":
        """Return these rows with categorical columns re-encoded to accept the categories that any owner declared.

        Each re-encoding is defined as a derived column, because the history stores those with every answer.
        """
        definitions = []
        for name, column in self.columns.items():
            has_categories = column.kind == "category" and bool(column.values)
            if has_categories and self.missing_counts[name] > 0:  # undeclared values count as missing
                definitions.append(DerivedColumn(name, "merge", sources=(name,), labels=column.values))
        reencoded = self.with_derived(definitions)
        return replace(reencoded, columns=self.columns)  # only the cells change, and not the agreed descriptions

    def _reencode_categories(self, column: DerivedColumn) -> "pd.Series[Any]":
        """Encode the original cells of a column again, with the categories that any owner has declared."""
        cells = find_cells(self.frame, column.name)
        original = find_cells(self.frame, ORIGINAL + column.name)  # still has the values that are undeclared here
        if original.isna().all():  # the table keeps no original cells of this column
            return cells
        reencoded = with_declared_categories(original, column.labels)
        return reencoded.where(cells.notna())  # a cell that this owner reads as empty stays empty

    def with_merged(self, merged: DerivedColumn) -> "LocalRows":
        """Return the rows with a column of merged categories, which keep the declared order of its source."""
        rows = self.with_derived([merged])
        source = self.columns[merged.sources[0]]
        if not source.ranks:
            return rows
        # A merged category takes the earliest position of its values.
        last_rank = len(source.values)
        ranks = [last_rank] * len(merged.labels)
        for value, index in merged.targets:
            ranks[index] = min(ranks[index], source.rank(value))
        description = msgspec.structs.replace(rows.columns[merged.name], ranks=tuple(ranks))
        return replace(rows, columns={**rows.columns, merged.name: description})

    def in_declared_order(self, levels: Iterable[Variable]) -> list[Variable]:
        """Sort the levels of one variable as tables and figures show them."""
        return sorted(levels, key=lambda level: self.columns[level.column].rank(level.argument))

    def has_values(self, columns: Iterable[str]) -> Mask:
        """Return which rows have a usable value in all of the columns."""
        # This excludes undeclared categories, and also empty cells, which meet no comparison.
        return self.matches(Variable(column, "!=", UNDECLARED) for column in columns)

    def matches(self, conditions: Iterable[Variable]) -> Mask:
        """Return which rows meet all of the comparisons. An empty cell meets no comparison."""
        mask = np.ones(len(self.frame), dtype=bool)
        for condition in conditions:
            if condition not in self._mask_cache:
                self._mask_cache[condition] = self._compare(condition)
            mask &= self._mask_cache[condition]
        return mask

    def values_or_zeros(self, variable: Variable) -> Floats:
        """Return a variable in all rows, with 0 where it is undefined.

        A divisor is ignored, because the disclosure checks do not depend on the scale of a variable.
        """
        if variable.operation in COMPARISONS:
            return self.matches([variable]).astype(float)
        values = self._arrays_of(variable.column).numbers
        if variable.operation == "^":
            values = values ** int(variable.argument)
        elif variable.operation == "log":
            values = np.log(values)
        return np.nan_to_num(values, posinf=0, neginf=0)

    def _arrays_of(self, name: str) -> _ColumnArrays:
        """Return a column as arrays. The result is cached."""
        if name not in self._array_cache:
            self._array_cache[name] = self._read_column(name)
        return self._array_cache[name]

    def _read_column(self, name: str) -> _ColumnArrays:
        """Convert a column to arrays. If the name lists several columns, each row takes the first value that exists."""
        if FALLBACK_SEPARATOR in name:
            first, fallback = map(self._arrays_of, name.split(FALLBACK_SEPARATOR, 1))
            numbers = np.where(first.is_present, first.numbers, fallback.numbers)
            return _ColumnArrays(numbers, ~np.isnan(numbers))
        cells = find_cells(self.frame, name)
        if not is_text(cells):
            numbers = cells.to_numpy()
            return _ColumnArrays(numbers, ~np.isnan(numbers))
        codes, values = pd.factorize(cells)
        texts = pd.Series(np.asarray(values, object))
        number_by_code = [to_number(str(text)) for text in texts]
        number_by_code.append(None)  # empty cells have the code -1, which selects this last element
        numbers = np.array(number_by_code, float)[codes]
        return _ColumnArrays(numbers, is_present=codes != _EMPTY_CODE, codes=codes, texts=texts)

    def _compare(self, condition: Variable) -> Mask:
        """Return which rows meet one comparison. An empty cell never does."""
        cells = self._arrays_of(condition.column)
        value = condition.argument
        if condition.operation in _INEQUALITIES:
            return np.asarray(_INEQUALITIES[condition.operation](cells.numbers, float(value)))
        is_equal = self._equals(condition.column, value)
        is_match = is_equal if condition.operation == "==" else ~is_equal
        return np.asarray(cells.is_present & is_match)

    def _equals(self, column: str, value: str) -> Mask:
        """Return which cells of a column have a value, in any spelling."""
        cells = self._arrays_of(column)
        if cells.texts is not None:
            categories = self.columns[column].values if column in self.columns else ()
            return np.isin(cells.codes, _find_spellings(value, cells.texts, categories))
        number = to_number(value)
        if number is None:  # a text equals no cell of a numeric column
            return np.zeros(len(cells.numbers), bool)
        return np.asarray(cells.numbers == number)

    def _derive(self, column: DerivedColumn) -> Any:
        """Compute the cells of a derived column: a duration in days, or categories."""
        if column.shares_categories:
            return self._reencode_categories(column)
        if column.kind == "days":
            start, end = column.operands
            return self._arrays_of(end).numbers - self._arrays_of(start).numbers
        return pd.Categorical.from_codes(self.categorize(column).tolist(), pd.Index(column.labels))

    def categorize(self, column: DerivedColumn) -> npt.NDArray[np.intp]:
        """Return the index of each row's label in a cut or merged column, or -1 if the row has no value."""
        if column.kind == "cut":
            codes = np.searchsorted(column.points, self._arrays_of(column.sources[0]).numbers, side="right")
        else:
            codes = np.full(len(self.frame), column.others)
            for value, index in column.targets:
                codes[self.matches([Variable(column.sources[0], "==", value)])] = index
        return np.where(self.has_values(column.sources), codes, _EMPTY_CODE)

    def is_factor(self, variable: Variable) -> bool:
        """Return whether a variable is encoded as one indicator per category."""
        if variable.is_plain_column:
            return self.columns[variable.column].kind == "category"
        return variable.operation == "C"  # written as C(column)

    def is_cut(self, variable: Variable) -> bool:
        """Return whether a variable's column was derived by cutting a number into ranges."""
        return any(each.name == variable.column and each.kind == "cut" for each in self.derived)

    def is_threshold(self, variable: Variable) -> bool:
        """Return whether a variable compares a column with an arbitrary number, rather than with a known category."""
        description = self.columns[variable.column]
        is_known = description.kind == "category" or variable.argument in description.values
        if variable.operation in ("==", "!="):
            return not is_known
        return variable.operation in _INEQUALITIES

    def levels(self, variable: Variable) -> list[Variable]:
        """Return a comparison for each value of a discrete variable, or [] if it is continuous.

        The first comparison selects the reference category.
        """
        column = variable.column
        description = self.columns[variable.column]
        if variable.operation in COMPARISONS:
            value = self._agreed_argument(variable)
            opposite = _OPPOSITES[variable.operation]
            return [Variable(column, opposite, value), Variable(column, variable.operation, value)]
        if description.kind == "category" and not self.is_factor(variable):
            raise FitError(f"{variable} needs numbers, but column {column!r} is categorical")
        is_discrete = self.is_factor(variable) or description.kind == "binary"
        if not is_discrete:
            return []
        if not description.values:
            raise FitError(
                f"no value of column {column!r} occurs in {MIN_ROWS} rows of one owner, so its values could identify "
                "individual rows. Remove the column, or group its values."
            )
        if description.kind == "binary" and len(description.values) == 1:
            # The second value is absent, or too rare for any owner to name it.
            return [Variable(column, "==", description.values[0]), Variable(column, "!=", description.values[0])]
        reference = self._agreed_argument(variable) if variable.operation == "C" and variable.argument else None
        reference_first = [value for value in description.values if value == reference]
        reference_first += [value for value in description.values if value != reference]
        return [Variable(column, "==", value) for value in reference_first]

    def event(self, variable: Variable) -> Variable:
        """Return the comparison that selects the events of a binary outcome, or raise `FitError` if that is unclear."""
        levels = self.levels(variable)
        is_yes_no = tuple(match_key(level.argument) for level in levels) in YES_NO
        if variable.operation in COMPARISONS or is_yes_no:
            _, occurred = levels
            return occurred
        values = f" (its values are {format_names([level.argument for level in levels])})" if levels else ""
        # The catch-all category of a merged column would be a poor example of an event.
        named = [level.argument for level in levels if level.argument != "others"]
        example = quote(variable.column) + (f" == {quote(named[-1])}" if named else " > 0")
        raise FitError(
            f"column {variable.column!r} is not coded as 0 and 1 or as no and yes{values}, so it is unclear which rows "
            f"are events. State that in the formula, as in: {example}"
        )

    def numbers(self, variable: Variable, mask: Mask) -> Floats:
        """Return the values of a numeric variable in the selected rows. A comparison has the values 0 and 1.

        Raises `FitError` if the variable is categorical, undefined in some row, or too large for a secure sum.
        """
        if variable.operation in COMPARISONS:
            return self.matches([self.with_agreed_spelling(variable)])[mask].astype(float)
        if self.columns[variable.column].kind == "category" or variable.operation == "C":
            raise FitError(f"column {variable.column!r} is categorical, but this place in the formula needs numbers")
        values: Floats = self._arrays_of(variable.column).numbers[mask]
        match variable.operation:
            case "log" if (values <= 0).any():
                raise FitError(f"{variable} is undefined, because the column contains values that are not positive")
            case "log":
                values = np.log(values)
            case "^":
                values = values ** int(variable.argument)
            case "/":
                values = values / float(variable.argument)
        if not is_summable(values):
            raise FitError(
                f"{variable} has infinite or extremely large values. Their owner must correct them, or convert the "
                "column to a larger unit."
            )
        return values

    def with_agreed_spelling(self, comparison: Variable) -> Variable:
        """Return a comparison with the owners' spelling of its value, or raise `FitError` if the value is invalid."""
        return Variable(comparison.column, comparison.operation, self._agreed_argument(comparison))

    def _agreed_argument(self, variable: Variable) -> str:
        """Return the owners' spelling of the value in `column > value` or `C(column, value)`, or raise `FitError`."""
        description = self.columns[variable.column]
        number = to_number(variable.argument)
        is_categorical = description.kind == "category" or variable.operation == "C"
        if not is_categorical:
            if number is None:
                raise FitError(f"column {variable.column!r} is numeric, so {variable.argument!r} must be a number")
            return format_code(number)
        if variable.operation in _INEQUALITIES:
            raise FitError(f"column {variable.column!r} is categorical, so it can only be compared with == or !=")
        [index] = category_indices(pd.Series([variable.argument]), description.values)
        if index < 0:
            raise FitError(
                f"column {variable.column!r} has no category {variable.argument!r}. Its known categories are: "
                f"{format_names(description.values) or 'none'}. To leave out rare values, merge the others in a "
                "derived column of a plan."
            )
        return str(description.values[index])


def _find_spellings(value: str, texts: "pd.Series[Any]", categories: Sequence[str]) -> npt.NDArray[np.intp]:
    """Return the indices of the texts that are spellings of a value.

    "AA" is a spelling of "Aa" unless both are `categories` of the column, so each text is matched against all of those.
    """
    candidates = categories if value in categories else (value,)
    best_matches = category_indices(texts, candidates)
    return np.flatnonzero(best_matches == candidates.index(value))


def with_declared_categories(cells: "pd.Series[Any]", declared: Sequence[str]) -> "pd.Series[Any]":
    """Convert a column to the declared categories. Markers such as "n/a" become empty, and the rest `UNDECLARED`."""
    names = [*declared, UNDECLARED]
    # Training puts empty cells in the category `MISSING`. Fits keep that category only if a cell has this very text.
    if MISSING in names and not (cells == MISSING).any():
        names = [name for name in names if name != MISSING]
    indices = category_indices(cells, names)
    is_undeclared = indices < 0
    markers = [cell for cell in cells[is_undeclared].dropna().unique() if is_missing_among(str(cell), declared)]
    is_empty = cells.isna() | cells.isin(markers)
    codes = np.where(is_undeclared, names.index(UNDECLARED), indices)
    codes = np.where(is_empty, _EMPTY_CODE, codes)
    return pd.Series(pd.Categorical.from_codes(codes.tolist(), pd.Index(names)), index=cells.index)


def find_cells(frame: pd.DataFrame, column: str) -> "pd.Series[Any]":
    """Return a column regardless of its letter case, or a column of empty cells if the table lacks it."""
    name = column if column in frame else find_name(column, frame.columns)
    return pd.Series(np.nan, index=frame.index) if name is None else frame[name]


def is_text(cells: "pd.Series[Any]") -> bool:
    """Return whether a normalized column has texts or categories. Numeric columns are always float64."""
    return cells.dtype != np.float64


def format_code(number: float) -> str:
    """Return the spelling of a number as a category, such as "1" for 1.0."""
    return repr(float(number) + 0.0).removesuffix(".0")  # adding 0.0 turns -0.0 into 0.0
