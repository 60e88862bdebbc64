"""Defines the plan of a study as it is sent to the owners, and checks it. No part of a plan is evaluated as code."""

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from p2pfl.fits.requests.formula import Formula, Term, parse_criterion, parse_request
from p2pfl.fits.requests.request import FitError, FitRequest
from p2pfl.printable import printable
from p2pfl.specs.matching import match_key

MAX_FITS = 40
MAX_CRITERIA = 20  # also of derived columns
_MAX_LABELS = 20  # the categories of one derived column
MAX_NAME_LENGTH = 64
# Joins the ends of a duration to the name of a column that has the first of their values. No plan can contain it.
FALLBACK_SEPARATOR = "\N{NO-BREAK SPACE}or\N{NO-BREAK SPACE}"
_MAX_COLUMNS = 64
_MAX_ENDS = 5


class DerivedColumn(msgspec.Struct, frozen=True, order=True, array_like=True):
    """A column that each owner computes from other columns.

    Attributes:
        name: The name in formulas and criteria.
        kind: "days" from the first source to the next one that has a value, "cut" of a number, or "merge" of
            categories.
        sources: The columns from which it is computed.
        labels: The categories of the result. The first is the reference.
        points: The lowest value of each category of a "cut", except the first.
        targets: The index in `labels` for each value that a "merge" lists.
        others: The index for all values that it does not list.
    """

    name: str
    kind: Literal["days", "cut", "merge"]
    sources: tuple[str, ...]
    labels: tuple[str, ...] = ()
    points: tuple[float, ...] = ()
    targets: tuple[tuple[str, int], ...] = ()
    others: int = 0

    @property
    def has_several_ends(self) -> bool:
        """Whether this is a duration whose sources are one start and two or more alternative ends."""
        return self.kind == "days" and len(self.sources) > 2

    @property
    def shares_categories(self) -> bool:
        """Whether this only re-encodes a table column with all owners' categories, and so is its own source."""
        return self.sources == (self.name,)

    @property
    def operands(self) -> tuple[str, ...]:
        """The columns in which a row needs a value. The ends of a duration count as one column."""
        if self.has_several_ends:
            start, *ends = self.sources
            return start, FALLBACK_SEPARATOR.join(ends)
        return self.sources

    def __str__(self) -> str:
        if self.kind == "days":
            return f"the days from {self.sources[0]} to {', or else '.join(self.sources[1:])}"
        if self.kind == "cut":
            return f"{self.sources[0]}, cut at {', '.join(f'{point:.15g}' for point in self.points)}"
        merged = []
        for index, label in enumerate(self.labels):
            values = [value for value, target in self.targets if target == index]
            if values:
                merged.append(f"{label} ({', '.join(values)})")
        return f"{self.sources[0]}, merged into {', '.join(merged)}"


class StudyPlan(msgspec.Struct, frozen=True, omit_defaults=True):
    """The fits that owners check and approve as a whole. A single request for a fit is a plan without a title.

    Attributes:
        fits: The tables, curves and models.
        title: The title that the owners see.
        include: The comparisons that a row must meet to be used in any fit.
        derived: The columns that the owners compute, in this order.
        labels: Pairs of a column or variable and its label in tables and figures. They are not sent to the owners.
    """

    fits: tuple[FitRequest, ...]
    title: Annotated[str, Meta(max_length=200)] = ""
    include: tuple[str, ...] = ()
    derived: tuple[DerivedColumn, ...] = ()
    labels: tuple[tuple[str, str], ...] = ()

    def describe(self, fit: FitRequest) -> str:
        """Describe one fit with all of its criteria, as the release log does."""
        with_all_criteria = msgspec.structs.replace(fit, include=self.include + fit.include)
        return printable(f"the {with_all_criteria}")


@dataclass(frozen=True)
class ParsedFit:
    """A fit of a plan. `criteria` are those of the plan, and then its own."""

    request: FitRequest
    formula: Formula
    criteria: Term

    @property
    def variables(self) -> Term:
        return (*self.formula.variables, *self.criteria)


@dataclass(frozen=True)
class ParsedPlan:
    """A valid plan, in which each column has one spelling."""

    fits: tuple[ParsedFit, ...]
    criteria: Term
    derived: tuple[DerivedColumn, ...]

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns that the owners' tables must have."""
        used = [variable.column for fit in self.fits for variable in fit.variables]
        return source_columns([*used, *(each.name for each in self.derived)], self.derived)


def source_columns(names: Iterable[str], derived: Iterable[DerivedColumn]) -> tuple[str, ...]:
    """Replace the derived columns among `names` by the columns of the table from which they are computed."""
    resolved = list(names)
    for column in reversed([*derived]):  # a derived column can be computed from those before it
        replaced: list[str] = []
        for name in resolved:
            replaced += column.sources if name == column.name else [name]
        resolved = replaced
    return tuple(dict.fromkeys(resolved))


def needed_columns(names: Iterable[str], derived: Iterable[DerivedColumn]) -> tuple[str, ...]:
    """Return the table columns in which a row needs a value to have one in all `names`, which may be derived.

    A duration needs only one of its ends, so its `operands` list them as a single column, "death or last visit".
    """
    return source_columns(names, [msgspec.structs.replace(each, sources=each.operands) for each in derived])


@contextmanager
def prefix_errors_with(subject: str) -> Iterator[None]:
    """Put the name of a fit or of a derived column, if it has one, before the message of a `FitError`."""
    try:
        yield
    except FitError as error:
        raise FitError(f"{printable(subject)!r}: {error}" if subject else str(error)) from None


def parse_plan(plan: StudyPlan) -> ParsedPlan:
    """Parse all formulas and criteria of a plan. Raises `FitError` if a part is invalid or exceeds a limit."""
    _check_sizes_and_names(plan)
    derived, spellings = _parse_derived(plan.derived)

    def parse_criteria(texts: Iterable[str]) -> Term:
        return tuple(parse_criterion(text, spellings) for text in texts)

    criteria = parse_criteria(plan.include)
    fits = []
    for fit in plan.fits:
        with prefix_errors_with(fit.name):
            fits.append(ParsedFit(fit, parse_request(fit, spellings), criteria + parse_criteria(fit.include)))
    parsed = ParsedPlan(tuple(fits), criteria, tuple(derived))
    if len(parsed.columns) > _MAX_COLUMNS:
        raise FitError(f"a plan can use at most {_MAX_COLUMNS} columns, but uses {len(parsed.columns)}")
    return parsed


def _check_sizes_and_names(plan: StudyPlan) -> None:
    """Raise `FitError` if a plan has no fit or too many parts, or if their names are repeated or too long."""
    if not 1 <= len(plan.fits) <= MAX_FITS:
        raise FitError(f"a plan needs 1 to {MAX_FITS} analyses, but has {len(plan.fits)}")
    most_criteria = max(len(plan.include + fit.include) for fit in plan.fits)
    if len(plan.derived) > MAX_CRITERIA or most_criteria > MAX_CRITERIA:
        raise FitError(f"a plan can have at most {MAX_CRITERIA} derived columns, and as many criteria per analysis")
    for names in ([fit.name for fit in plan.fits], [column.name for column in plan.derived]):
        if _has_duplicates(names) or any(len(name) > MAX_NAME_LENGTH for name in names):
            raise FitError(f"analyses and derived columns need distinct names of up to {MAX_NAME_LENGTH} characters")


def _parse_derived(columns: Iterable[DerivedColumn]) -> tuple[list[DerivedColumn], dict[str, str]]:
    """Validate derived columns, and spell each name as it first appears, so that "Age" and "age" are one column.

    Returns:
        The columns, and the spelling of each name by its `match_key`.
    """
    spellings: dict[str, str] = {}
    derived: list[DerivedColumn] = []
    for column in columns:
        with prefix_errors_with(column.name):
            sources = tuple(spellings.setdefault(match_key(name), name) for name in column.sources)
            if match_key(column.name) in spellings:
                raise FitError("the derived column needs a name that no column before it has or uses")
            _check_derived(column)
            ends = sources[1:]
            if column.has_several_ends and any(each.name in ends for each in derived):
                raise FitError("a duration with several ends cannot end at a derived column")
        derived.append(msgspec.structs.replace(column, sources=sources))
        spellings[match_key(column.name)] = column.name
    return derived, spellings


def _has_duplicates(names: Sequence[str]) -> bool:
    """Return whether two of the names are equal, or are only different spellings."""
    return len(set(map(match_key, names))) < len(names)


def _check_derived(column: DerivedColumn) -> None:
    """Raise `FitError` if the definition of a derived column is invalid."""
    labels = column.labels
    merged_values = [value for value, _ in column.targets]
    for text in (column.name, *column.sources, *labels, *merged_values):
        if not text.strip() or printable(text) != text:
            raise FitError("the derived column has an empty or unprintable name")
    if column.kind == "days":
        _check_duration(column)
    else:
        _check_categorical(column)
    if column.kind == "cut":
        _check_cut_points(column)
    if _has_duplicates(merged_values):
        raise FitError("the derived column lists a value twice")
    if column.kind == "merge":
        _check_merge_targets(column)


def _check_duration(column: DerivedColumn) -> None:
    """Raise `FitError` unless the sources of a duration are a start and an allowed number of ends."""
    ends = column.sources[1:]
    if not 1 <= len(ends) <= _MAX_ENDS:
        raise FitError(f"the derived column needs a start and 1 to {_MAX_ENDS} ends")


def _check_categorical(column: DerivedColumn) -> None:
    """Raise `FitError` unless a cut or a merge turns one column into an allowed number of distinct categories."""
    if len(column.sources) != 1:
        raise FitError("the derived column has the wrong number of columns")
    if _has_duplicates(column.labels) or not 2 <= len(column.labels) <= _MAX_LABELS:
        raise FitError(f"the derived column needs 2 to {_MAX_LABELS} distinct categories")


def _check_cut_points(column: DerivedColumn) -> None:
    """Raise `FitError` unless the points of a cut give one nonempty range for each category."""
    ranges = list(pairwise((-math.inf, *column.points, math.inf)))
    if len(ranges) != len(column.labels) or not all(low < high for low, high in ranges):
        raise FitError("the derived column needs cut points in ascending order")


def _check_merge_targets(column: DerivedColumn) -> None:
    """Raise `FitError` unless a merge maps its listed values, and all others, to existing categories."""
    label_indices = [column.others, *(index for _, index in column.targets)]
    if not all(0 <= index < len(column.labels) for index in label_indices):
        raise FitError("the derived column refers to an unknown category")
