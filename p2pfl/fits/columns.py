"""Lets the owners agree on the types and categories of the columns of a fit, and evaluates its variables."""

import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
import pandas as pd

from p2pfl.data.schema.agreement import ColumnConflict, merge_column, unify_columns
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.encoding.preprocessing import MISSING, category_indices
from p2pfl.data.tables.interpreting.column_types import merge_spellings
from p2pfl.data.tables.parsing.cleaning import MAX_CATEGORIES
from p2pfl.fits.formula import COMPARISONS, Formula, Operation, Variable, quote, to_number
from p2pfl.fits.request import FitError
from p2pfl.fits.sums import Floats, Program, add_and_share
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.totals import MIN_ROWS
from p2pfl.specs.matching import find_name, match_key

Mask: TypeAlias = npt.NDArray[np.bool_]  # shape [rows]

_OPERATORS = dict(zip(COMPARISONS, (operator.lt, operator.le, operator.gt, operator.ge), strict=False))
_OPPOSITES: dict[str, Operation] = {"<": ">=", "<=": ">", ">": "<=", ">=": "<", "==": "!=", "!=": "=="}
_YES_NO = (("0", "1"), ("no", "yes"), ("false", "true"), ("n", "y"))
_NUMERIC_TYPES = ("integer", "floating", "mixed-integer-float", "decimal", "boolean", "empty")


class ColumnDescription(msgspec.Struct, frozen=True, array_like=True):
    """What the other owners learn about one owner's column.

    Attributes:
        kind: "binary" for numbers with at most two different values, and "empty" for a column without any value.
        values: The categories that the owner has declared, or else the values that occur in at least `MIN_ROWS` rows.
            Empty for a numeric column that is not used as a category.
        coding: The spelling of "no" and "yes", if the column has no other value. Either value may be rare or absent.
    """

    kind: Literal["number", "binary", "category", "empty"]
    values: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_CATEGORIES)] = ()
    coding: tuple[str, ...] = ()

    def to_column(self, name: str) -> Column:
        return Column(name=name, kind="category" if self.kind == "category" else "number", categories=self.values)


@dataclass(frozen=True)
class LocalRows:
    """One owner's rows, with the descriptions of a formula's columns that all owners share.

    Attributes:
        missing: The number of empty cells in each column of the formula, over all owners.
    """

    frame: pd.DataFrame
    columns: Mapping[str, ColumnDescription]
    missing: Mapping[str, int]

    def has_values(self, columns: Iterable[str]) -> Mask:
        """Return which rows have a value in all of the columns."""
        mask = np.ones(len(self.frame), dtype=bool)
        for column in columns:
            mask &= _cells(self.frame, column).notna().to_numpy()
        return mask

    def matches(self, conditions: Iterable[Variable]) -> Mask:
        """Return which rows meet all of the comparisons. An empty cell meets no comparison."""
        mask = np.ones(len(self.frame), dtype=bool)
        for condition in conditions:
            cells, value = _cells(self.frame, condition.column), condition.argument
            if condition.operation in _OPERATORS:
                numbers = pd.to_numeric(cells.astype(object), errors="coerce") if _is_text(cells) else cells
                mask &= _OPERATORS[condition.operation](numbers.to_numpy(float), float(value))
                continue
            known = self.columns[condition.column].values if condition.column in self.columns else ()
            names = known if value in known else (value,)
            if _is_text(cells):
                is_equal = category_indices(cells, names) == names.index(value)
            else:
                is_equal = cells.to_numpy() == to_number(value)
            mask &= cells.notna().to_numpy() & (is_equal == (condition.operation == "=="))
        return mask

    def is_factor(self, variable: Variable) -> bool:
        """Return whether a variable is encoded as one indicator per category."""
        return variable.operation == "C" or (
            not variable.operation and self.columns[variable.column].kind == "category"
        )

    def is_threshold(self, variable: Variable) -> bool:
        """Return whether a variable compares a column with an arbitrary number, rather than with a known category."""
        description = self.columns[variable.column]
        is_known = description.kind == "category" or variable.argument in description.values
        return variable.operation in _OPERATORS or (variable.operation in COMPARISONS and not is_known)

    def levels(self, variable: Variable) -> list[Variable]:
        """Return a comparison for each value of a discrete variable, or [] if it is continuous.

        The first comparison selects the reference category.
        """
        column, description = variable.column, self.columns[variable.column]
        if variable.operation in COMPARISONS:
            value = self._spelling(variable)
            return [
                Variable(column, operation, value) for operation in (_OPPOSITES[variable.operation], variable.operation)
            ]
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
        return [Variable(column, "==", value) for value in sorted(description.values, key=lambda v: v != reference)]

    def event(self, variable: Variable) -> Variable:
        """Return the comparison that selects the rows in which a binary outcome occurred."""
        levels = self.levels(variable)
        if variable.operation in COMPARISONS or tuple(match_key(level.argument) for level in levels) in _YES_NO:
            return levels[-1]
        values = f" (its values are {format_names([level.argument for level in levels])})" if levels else ""
        example = quote(variable.column) + (f" == {quote(levels[-1].argument)}" if levels else " > 0")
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
        values: Floats = _cells(self.frame, variable.column)[mask].to_numpy(float)
        match variable.operation:
            case "log" if (values <= 0).any():
                raise FitError(f"{variable} is undefined, because the column contains values that are not positive")
            case "log":
                return np.log(values)
            case "^":
                return values ** int(variable.argument)
            case "/":
                return values / float(variable.argument)
        return values

    def _spelling(self, variable: Variable) -> str:
        """Return the argument of a comparison or of "C" as the agreed categories spell it."""
        description, number = self.columns[variable.column], to_number(variable.argument)
        if description.kind != "category" and variable.operation != "C":
            if number is None:
                raise FitError(f"column {variable.column!r} is numeric, so {variable.argument!r} must be a number")
            return _format_number(number)
        if variable.operation in _OPERATORS:
            raise FitError(f"column {variable.column!r} is categorical, so it can only be compared with == or !=")
        [index] = category_indices(pd.Series([variable.argument]), description.values)
        if index < 0:
            raise FitError(
                f"column {variable.column!r} has no category {variable.argument!r}. Its known categories are: "
                f"{format_names(description.values) or 'none'}."
            )
        return str(description.values[index])


def with_declared_categories(cells: "pd.Series[Any]", declared: Sequence[str]) -> "pd.Series[Any]":
    """Return a column with declared categories, which the other owners may learn. Other values become empty."""
    names = [name for name in declared if name != MISSING or (cells == MISSING).any()]
    codes = np.where(cells.isna(), -1, category_indices(cells, names))
    return pd.Series(pd.Categorical.from_codes(codes.tolist(), pd.Index(names)), index=cells.index)


def agree_on_columns(frame: pd.DataFrame, formula: Formula, revision: int) -> Program[LocalRows]:
    """Combine the owners' descriptions of the columns of a formula, and compare their revisions, in one sum."""
    frame = pd.DataFrame({name: _normalize(str(name), frame[name]) for name in frame.columns}, index=frame.index)
    factors = {variable.column for variable in formula.variables if variable.operation == "C"}
    local = {name: _describe(name, _cells(frame, name), name in factors) for name in formula.columns}
    empty_cells = [int(_cells(frame, name).isna().sum()) for name in formula.columns]
    totals, described = yield from add_and_share([*empty_cells, revision], local, dict[str, ColumnDescription])
    *missing, revisions = totals  # release 0.2.0 sends no revision, which makes this total negative
    if revision and revisions != revision * len(described):
        raise FitError("the owners run releases of p2pfl that compute this fit differently. All owners must upgrade.")
    columns = {name: _combine(name, [owner[name] for owner in described if name in owner]) for name in local}
    return LocalRows(frame, columns, dict(zip(local, map(int, missing), strict=True)))


def _cells(frame: pd.DataFrame, column: str) -> "pd.Series[Any]":
    """Return a column regardless of its letter case. A column that only an earlier fit had is empty."""
    name = find_name(column, frame.columns)
    return pd.Series(np.nan, index=frame.index) if name is None else frame[name]


def _is_text(cells: "pd.Series[Any]") -> bool:
    return cells.dtype != np.float64


def _normalize(name: str, cells: "pd.Series[Any]") -> "pd.Series[Any]":
    """Convert a column to floats, or else to strings with one spelling for each value."""
    if isinstance(cells.dtype, pd.CategoricalDtype):
        return cells
    if pd.api.types.infer_dtype(cells, skipna=True) in _NUMERIC_TYPES or cells.isna().all():
        return pd.Series(cells.to_numpy(object, na_value=np.nan).astype(np.float64), index=cells.index)
    return merge_spellings(name, cells.astype(object).map(str, na_action="ignore"))[0]


def _describe(name: str, cells: "pd.Series[Any]", is_factor: bool) -> ColumnDescription:
    counts = cells.value_counts()
    common = list(counts.index if isinstance(cells.dtype, pd.CategoricalDtype) else counts.index[counts >= MIN_ROWS])
    if not counts.any():
        return ColumnDescription("empty")
    if not _is_text(cells) and len(counts) > 2 and not is_factor:
        return ColumnDescription("number")
    if len(counts) > MAX_CATEGORIES:
        raise FitError(
            f"column {name!r} has more than {MAX_CATEGORIES} different values, so it cannot be used as a category. If "
            "it should be numeric, its owner must remove the text from it."
        )
    spell: Callable[[Any], str] = str if _is_text(cells) else _format_number
    coding = next((pair for pair in _YES_NO if {match_key(spell(value)) for value in counts.index} <= set(pair)), ())
    values = tuple(sorted(map(spell, common)))
    return ColumnDescription(
        "category" if _is_text(cells) else "number" if len(counts) > 2 else "binary", values, coding
    )


def _combine(name: str, descriptions: Sequence[ColumnDescription]) -> ColumnDescription:
    kinds = {description.kind for description in descriptions} - {"empty"}
    if not kinds:
        raise FitError(f"column {name!r} is empty at all owners")
    known = sorted((each for each in descriptions if each.kind != "empty"), key=lambda each: each.values)
    try:
        merged = merge_column([table[0] for table in unify_columns([[each.to_column(name)] for each in known])])
    except ColumnConflict:
        raise FitError(
            f"column {name!r} is numeric at some owners and categorical at others. The owners must code it in the same "
            "way, for example with --recode."
        ) from None
    values = set(merged.categories or ())
    codings = {description.coding for description in known}
    if len(codings) == 1:
        values |= set(codings.pop()) - set(map(match_key, values))
    ordered = tuple(sorted(values, key=lambda value: (to_number(value) or 0.0, match_key(value), value)))
    is_binary = kinds == {"binary"} and len(ordered) <= 2
    return ColumnDescription("category" if "category" in kinds else "binary" if is_binary else "number", ordered)


def _format_number(number: float) -> str:
    return repr(float(number) + 0.0).removesuffix(".0")  # adding 0.0 turns -0.0 into 0.0
