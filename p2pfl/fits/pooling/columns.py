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
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.totals import MIN_ROWS
from p2pfl.specs.matching import find_name, match_key

Mask: TypeAlias = npt.NDArray[np.bool_]  # shape [rows]

# A formula cannot contain these names.
UNDECLARED = "\0undeclared"  # the category of the values that an owner has not declared
ORIGINAL = "\0original "  # with a column's name, its cells before any became `UNDECLARED`
DRAW = "\0draw"  # a column of secret random numbers from 0 to 1, one per patient
TRAINED = "\0trained"  # a column that is 1 in the rows that training uses, to which earlier releases limited all fits

_OPERATORS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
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
        stamp: In the grid, a keyed hash that changes when the owner amends the column.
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
        """Return the position of a value in the declared order. All other values share the last position."""
        return dict(zip(self.values, self.ranks, strict=False)).get(value, len(self.values))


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
        missing: The number of cells without a usable value in each column of the plan, over all owners.
        patients: The index of each row's patient, or None if each row is another patient.
        derived: The definitions of the columns that were added to `frame`.
    """

    frame: pd.DataFrame
    columns: Mapping[str, ColumnDescription]
    missing: Mapping[str, int]
    patients: npt.NDArray[np.intp] | None = None
    derived: tuple[DerivedColumn, ...] = ()
    _arrays: dict[str, _ColumnArrays] = field(default_factory=dict, init=False)
    _masks: dict[Variable, Mask] = field(default_factory=dict, init=False)

    def count(self, mask: Mask) -> int:
        """Return the number of patients with a selected row. All minimums apply to this number."""
        return int(mask.sum()) if self.patients is None else len(np.unique(self.patients[mask]))

    def with_derived(self, definitions: Iterable[DerivedColumn]) -> "LocalRows":
        """Return the rows with further derived columns, which replace any of the same name."""
        rows = self
        for new in (each for each in definitions if each not in self.derived):
            kind: Any = "number" if new.kind == "days" else "category"
            rows = replace(
                rows,
                frame=rows.frame.assign(**{new.name: rows._derive(new)}),
                columns={**rows.columns, new.name: ColumnDescription(kind, new.labels)},
                derived=(*(each for each in rows.derived if each.name != new.name), new),
            )
        return rows

    def with_shared_categories(self) -> "LocalRows":
        """Return the rows in which a category counts at all owners if any owner has declared it.

        Such a column is derived from itself, so the history knows which categories each answer has used.
        """
        definitions = [
            DerivedColumn(name, "merge", (name,), column.values)
            for name, column in self.columns.items()
            if column.kind == "category" and column.values and self.missing[name]
        ]
        return replace(self.with_derived(definitions), columns=self.columns)

    def _share_categories(self, column: DerivedColumn) -> "pd.Series[Any]":
        """Encode the original cells of a column again, with the categories that any owner has declared."""
        cells = find_cells(self.frame, column.name)
        original = find_cells(self.frame, ORIGINAL + column.name)
        if original.isna().all():
            return cells
        return with_declared_categories(original, column.labels).where(cells.notna())

    def with_merged(self, merged: DerivedColumn) -> "LocalRows":
        """Return the rows with a column of merged categories, which keep the declared order of its source."""
        rows = self.with_derived([merged])
        source = self.columns[merged.sources[0]]
        if not source.ranks:
            return rows
        ranks = [len(source.values)] * len(merged.labels)
        for value, index in merged.targets:
            ranks[index] = min(ranks[index], source.rank(value))
        description = msgspec.structs.replace(rows.columns[merged.name], ranks=tuple(ranks))
        return replace(rows, columns={**rows.columns, merged.name: description})

    def in_declared_order(self, levels: Iterable[Variable]) -> list[Variable]:
        """Sort the levels of one variable as tables and figures show them."""
        return sorted(levels, key=lambda level: self.columns[level.column].rank(level.argument))

    def has_values(self, columns: Iterable[str]) -> Mask:
        """Return which rows have a usable value in all of the columns."""
        return self.matches(Variable(column, "!=", UNDECLARED) for column in columns)

    def matches(self, conditions: Iterable[Variable]) -> Mask:
        """Return which rows meet all of the comparisons. An empty cell meets none, and all others meet `!= ""`."""
        mask = np.ones(len(self.frame), dtype=bool)
        for condition in conditions:
            if condition not in self._masks:
                self._masks[condition] = self._compare(condition)
            mask &= self._masks[condition]
        return mask

    def value(self, variable: Variable) -> Floats:
        """Return a variable in all rows, with 0 where it is undefined. Its column need not be one of the plan."""
        if variable.operation in COMPARISONS:
            return self.matches([variable]).astype(float)
        values = self._column(variable.column).numbers
        if variable.operation == "^":
            values = values ** int(variable.argument)
        elif variable.operation == "log":
            values = np.log(values)
        return np.nan_to_num(values, posinf=0, neginf=0)

    def _column(self, name: str) -> _ColumnArrays:
        """Return a column as arrays. The result is cached."""
        if name not in self._arrays:
            self._arrays[name] = self._read_column(name)
        return self._arrays[name]

    def _read_column(self, name: str) -> _ColumnArrays:
        """Convert a column to arrays. If the name lists several columns, each row takes the first value that exists."""
        if FALLBACK_SEPARATOR in name:
            first, fallback = map(self._column, name.split(FALLBACK_SEPARATOR, 1))
            numbers = np.where(first.is_present, first.numbers, fallback.numbers)
            return _ColumnArrays(numbers, ~np.isnan(numbers))
        cells = find_cells(self.frame, name)
        if not is_text(cells):
            numbers = cells.to_numpy()
            return _ColumnArrays(numbers, ~np.isnan(numbers))
        codes, values = pd.factorize(cells)
        texts = pd.Series(np.asarray(values, object))
        number_by_code = [to_number(str(text)) for text in texts]
        number_by_code.append(None)  # for empty cells, which have the code -1
        return _ColumnArrays(np.array(number_by_code, float)[codes], codes >= 0, codes, texts)

    def _compare(self, condition: Variable) -> Mask:
        """Return which rows meet one comparison. An empty cell never does."""
        cells = self._column(condition.column)
        value = condition.argument
        if condition.operation in _OPERATORS:
            return np.asarray(_OPERATORS[condition.operation](cells.numbers, float(value)))
        if cells.texts is None:
            number = to_number(value)
            is_equal = cells.numbers == (np.nan if number is None else number)
        else:
            known = self.columns[condition.column].values if condition.column in self.columns else ()
            names = known if value in known else (value,)
            is_equal_by_code = category_indices(cells.texts, names) == names.index(value)
            is_equal = np.append(is_equal_by_code, False)[cells.codes]  # empty cells have the code -1
        is_match = is_equal if condition.operation == "==" else ~is_equal
        return np.asarray(cells.is_present & is_match)

    def _derive(self, column: DerivedColumn) -> Any:
        """Compute the cells of a derived column: a duration in days, or categories."""
        if column.shares_categories:
            return self._share_categories(column)
        if column.kind == "days":
            start, end = column.operands
            return self._column(end).numbers - self._column(start).numbers
        return pd.Categorical.from_codes(self.categorize(column).tolist(), pd.Index(column.labels))

    def categorize(self, column: DerivedColumn) -> npt.NDArray[np.intp]:
        """Return the index of each row's label in a cut or merged column, or -1 if the row has no value."""
        if column.kind == "cut":
            codes = np.searchsorted(column.points, self._column(column.sources[0]).numbers, side="right")
        else:
            codes = np.full(len(self.frame), column.others)
            for value, index in column.targets:
                codes[self.matches([Variable(column.sources[0], "==", value)])] = index
        return np.where(self.has_values(column.sources), codes, -1)

    def is_factor(self, variable: Variable) -> bool:
        """Return whether a variable is encoded as one indicator per category."""
        if variable.operation:
            return variable.operation == "C"
        return self.columns[variable.column].kind == "category"

    def is_cut(self, variable: Variable) -> bool:
        """Return whether a variable's column was derived by cutting a number into ranges."""
        return any(each.name == variable.column and each.kind == "cut" for each in self.derived)

    def is_threshold(self, variable: Variable) -> bool:
        """Return whether a variable compares a column with an arbitrary number, rather than with a known category."""
        description = self.columns[variable.column]
        is_known = description.kind == "category" or variable.argument in description.values
        return variable.operation in _OPERATORS or (variable.operation in COMPARISONS and not is_known)

    def levels(self, variable: Variable) -> list[Variable]:
        """Return a comparison for each value of a discrete variable, or [] if it is continuous.

        The first comparison selects the reference category.
        """
        column = variable.column
        description = self.columns[variable.column]
        if variable.operation in COMPARISONS:
            value = self._spelling(variable)
            opposite = _OPPOSITES[variable.operation]
            return [Variable(column, opposite, value), Variable(column, variable.operation, value)]
        if description.kind == "category" and not self.is_factor(variable):
            raise FitError(f"{variable} needs numbers, but column {column!r} is categorical")
        if not self.is_factor(variable) and description.kind != "binary":
            return []
        if not description.values:
            raise FitError(
                f"no value of column {column!r} occurs in {MIN_ROWS} rows of one owner, so its values could identify "
                "individual rows. Remove the column, or group its values."
            )
        if description.kind == "binary" and len(description.values) == 1:
            return [Variable(column, "==", description.values[0]), Variable(column, "!=", description.values[0])]
        reference = self._spelling(variable) if variable.operation == "C" and variable.argument else None
        reference_first = sorted(description.values, key=lambda value: value != reference)
        return [Variable(column, "==", value) for value in reference_first]

    def event(self, variable: Variable) -> Variable:
        """Return the comparison that selects the rows in which a binary outcome occurred."""
        levels = self.levels(variable)
        is_yes_no = tuple(match_key(level.argument) for level in levels) in YES_NO
        if variable.operation in COMPARISONS or is_yes_no:
            return levels[-1]
        values = f" (its values are {format_names([level.argument for level in levels])})" if levels else ""
        named = [level.argument for level in levels if level.argument != "others"]
        example = quote(variable.column) + (f" == {quote(named[-1])}" if named else " > 0")
        raise FitError(
            f"column {variable.column!r} is not coded as 0 and 1 or as no and yes{values}, so it is unclear which rows "
            f"are events. State that in the formula, as in: {example}"
        )

    def numbers(self, variable: Variable, mask: Mask) -> Floats:
        """Return the values of a numeric variable in the selected rows. A comparison has the values 0 and 1."""
        if variable.operation in COMPARISONS:
            return self.matches(self.levels(variable)[-1:])[mask].astype(float)
        if self.columns[variable.column].kind == "category" or variable.operation == "C":
            raise FitError(f"column {variable.column!r} is categorical, but this place in the formula needs numbers")
        values: Floats = self._column(variable.column).numbers[mask]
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

    def _spelling(self, variable: Variable) -> str:
        """Return the argument of a comparison or of "C" as the agreed categories spell it."""
        description = self.columns[variable.column]
        number = to_number(variable.argument)
        if description.kind != "category" and variable.operation != "C":
            if number is None:
                raise FitError(f"column {variable.column!r} is numeric, so {variable.argument!r} must be a number")
            return format_code(number)
        if variable.operation in _OPERATORS:
            raise FitError(f"column {variable.column!r} is categorical, so it can only be compared with == or !=")
        [index] = category_indices(pd.Series([variable.argument]), description.values)
        if index < 0:
            raise FitError(
                f"column {variable.column!r} has no category {variable.argument!r}. Its known categories are: "
                f"{format_names(description.values) or 'none'}. To leave out rare values, merge the others in a "
                "derived column of a plan."
            )
        return str(description.values[index])


def with_declared_categories(cells: "pd.Series[Any]", declared: Sequence[str]) -> "pd.Series[Any]":
    """Return a column with declared categories, which the other owners may learn. Others become `UNDECLARED`."""
    names = [*(name for name in declared if name != MISSING or (cells == MISSING).any()), UNDECLARED]
    indices = category_indices(cells, names)
    is_undeclared = indices < 0
    markers = [cell for cell in cells[is_undeclared].dropna().unique() if is_missing_among(str(cell), declared)]
    is_empty = cells.isna() | cells.isin(markers)
    codes = np.where(is_empty, -1, indices % len(names))  # the index -1 wraps around to `UNDECLARED`
    return pd.Series(pd.Categorical.from_codes(codes.tolist(), pd.Index(names)), index=cells.index)


def find_cells(frame: pd.DataFrame, column: str) -> "pd.Series[Any]":
    """Return a column regardless of its letter case. A column that only an earlier fit had is empty."""
    name = column if column in frame else find_name(column, frame.columns)
    return pd.Series(np.nan, index=frame.index) if name is None else frame[name]


def is_text(cells: "pd.Series[Any]") -> bool:
    """Return whether a normalized column has texts or categories. Numeric columns are always float64."""
    return cells.dtype != np.float64


def format_code(number: float) -> str:
    """Return the spelling of a number as a category, such as "1" for 1.0."""
    return repr(float(number) + 0.0).removesuffix(".0")  # adding 0.0 turns -0.0 into 0.0
