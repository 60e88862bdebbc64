"""Lets the owners agree on the types, categories and units of the columns of a plan, and notice differences."""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any, Literal, TypeAlias

import numpy as np
import numpy.typing as npt
import pandas as pd
from msgspec.structs import replace

from p2pfl.data.scales import scale_mismatch
from p2pfl.data.schema.agreement import ColumnConflict, merge_column, unify_columns
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.interpreting.column_types import merge_spellings
from p2pfl.data.tables.interpreting.missing_codes import outlying_codes
from p2pfl.data.tables.parsing.cleaning import MAX_CATEGORIES
from p2pfl.fits.pooling.columns import (
    UNDECLARED,
    YES_NO,
    ColumnDescription,
    LocalRows,
    find_cells,
    format_code,
    is_text,
)
from p2pfl.fits.pooling.sums import (
    Exact,
    Floats,
    Program,
    add_and_share,
    add_over_owners,
    exact_moments,
    is_summable,
    mean_and_scatter,
    row_count_of,
    share_message,
)
from p2pfl.fits.requests.formula import Variable, to_number
from p2pfl.fits.requests.plan import ParsedPlan, needed_columns
from p2pfl.fits.requests.request import Deviation, FitError
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names, shell_quote
from p2pfl.specs.matching import find_name, match_key

Notice: TypeAlias = tuple[str, str]  # a column, and a key of `_NOTICES`

_NUMERIC_TYPES = ("integer", "floating", "mixed-integer-float", "decimal", "boolean", "empty")
_MAX_CODES = 10  # a numeric column with at most this many whole numbers may contain codes
_BINARY_CODES = {"-1", "0", "1", "2"}
_MAX_CHANCE = 1e-4  # below this probability, the absence of a value at one owner is not put down to chance
_HAS_PATIENT_IDS: Notice = ("", "group")
_PATIENT_IDS_NOTE = "Patients are not matched between sites, so a patient at two sites counts twice."
_NOTICES = {
    "codes": "lacks a value of {!r} that is common at the others, and has one that they lack. The owners may code the "
    "column differently",
    "unit": "has much larger or smaller values of {!r} than the others. The owners may use different units",
    "missing code": "has values of {!r} that look like a code for 'missing', such as -999. They were used as numbers",
    "range": "has values of {!r} outside the range that it declared. They were used as they are",
}


@dataclass(frozen=True)
class LocalTable:
    """One owner's rows, as they are in its file.

    Attributes:
        frame: The columns that fits may use. The other owners may learn all categories of a categorical dtype.
        group: The ID of each row's patient, if the owner has declared a group.
        declared: The owner's declarations of units and ranges, by column.
        version: In the grid, an identifier of the current rows of all participating owners.
        first_version: The identifier of the rows for the stored answers that have no `version`.
        stamps: The `ColumnDescription.stamp` of each column, by `match_key`.
    """

    frame: pd.DataFrame
    group: "pd.Series[Any] | None" = None
    declared: Mapping[str, Column] = field(default_factory=dict)
    version: str = ""
    first_version: str = ""
    stamps: Mapping[str, str] = field(default_factory=dict)

    def patient_ids(self) -> list[str]:
        """Return each row's patient ID from the `group` column. A row without one counts as a patient of its own."""
        ids = [None] * len(self.frame) if self.group is None else _normalize(name="", cells=self.group).tolist()
        # The prefix keeps a row number from colliding with a real ID.
        return [f"\0{row}" if pd.isna(id) else match_key(str(id)) for row, id in enumerate(ids)]

    def content_hash(self, name: str) -> str:
        """Return a column's stamp, which is a hash that changes when the column is amended, or "" if it has none."""
        return self.stamps.get(match_key(name), "")

    def declaration(self, name: str) -> Column:
        """Return the owner's declaration of a column regardless of letter case, or an empty declaration."""
        return self.declared.get(find_name(name, self.declared) or name, Column(name=name))


@dataclass(frozen=True)
class ColumnFindings:
    """The notes for all fits that use a column, and the reason why none can use it, if there is one."""

    notes: list[str]
    problem: str


def _read_rows(table: LocalTable) -> LocalRows:
    """Normalize the columns of a table and number its patients, before the owners agree on any column."""
    frame = pd.DataFrame({name: _normalize(str(name), cells) for name, cells in table.frame.items()}, table.frame.index)
    patient_of_row, patients = pd.factorize(pd.Series(table.patient_ids(), dtype=object))
    has_repeated_patients = len(patients) < len(patient_of_row)
    return LocalRows(
        frame, columns={}, missing_counts={}, patient_of_row=patient_of_row if has_repeated_patients else None
    )


def agree_on_content_hashes(table: LocalTable, names: Sequence[str]) -> Program[LocalRows]:
    """Return the local rows, with a joint hash of all owners' contents for each named column.

    A statistics query needs only these hashes, to notice amendments, so every column is described as a number.
    """
    rows = _read_rows(table)
    own_hashes = {name: table.content_hash(name) for name in names}
    hashes_by_owner = yield from share_message(own_hashes, dict[str, str])
    columns = {}
    for name in names:
        joint_hash = combine_content_hashes([hashes.get(name, "") for hashes in hashes_by_owner])
        columns[name] = ColumnDescription("number", stamp=joint_hash)
    return LocalRows(rows.frame, columns, missing_counts={}, patient_of_row=rows.patient_of_row)


def combine_content_hashes(hashes: Sequence[str]) -> str:
    """Combine the owners' hashes of a column regardless of their order, or return "" if all are empty."""
    joined = "".join(sorted(hashes))
    return hashlib.blake2b(joined.encode(), digest_size=6).hexdigest() if joined else ""


def agree_on_columns(table: LocalTable, plan: ParsedPlan) -> Program[LocalRows]:
    """Return the local rows, with all owners' joint description and number of missing values for each column."""
    rows = _read_rows(table)
    own_descriptions = _describe_plan_columns(table, rows, plan)
    own_missing = _count_missing(rows, plan)
    missing_totals, descriptions_by_owner = yield from add_and_share(
        list(own_missing.values()), own_descriptions, dict[str, ColumnDescription]
    )
    columns = {name: _joint_description(name, descriptions_by_owner) for name in plan.columns}
    missing = dict(zip(own_missing, map(int, missing_totals), strict=True))
    return LocalRows(rows.frame, columns, missing, rows.patient_of_row)


def _describe_plan_columns(table: LocalTable, rows: LocalRows, plan: ParsedPlan) -> dict[str, ColumnDescription]:
    """Return this owner's description of each column of a plan, with a hash of its contents."""
    variables = [variable for fit in plan.fits for variable in fit.formula.variables]
    used_as_categories = {variable.column for variable in variables if variable.operation == "C"}
    descriptions = {}
    for name in plan.columns:
        description = _describe_column(rows, name, name in used_as_categories, table.declaration(name).unit)
        descriptions[name] = replace(description, stamp=table.content_hash(name))
    return descriptions


def _count_missing(rows: LocalRows, plan: ParsedPlan) -> dict[str, int]:
    """Count the local rows without a usable value, for each column of a plan and each input of a derived column."""
    inputs = needed_columns((each.name for each in plan.derived), plan.derived)
    return {name: int((~rows.has_values([name])).sum()) for name in (*plan.columns, *inputs)}


def _joint_description(name: str, by_owner: Sequence[Mapping[str, ColumnDescription]]) -> ColumnDescription:
    """Merge the owners' descriptions of a column. A conflict is stored, so that only the fits that use it fail."""
    try:
        return _combine_descriptions(name, [descriptions[name] for descriptions in by_owner if name in descriptions])
    except FitError as error:
        return ColumnDescription("empty", problem=str(error))


@dataclass(frozen=True)
class _ColumnSummary:
    """The statistics by which one owner's column is compared with that of the others."""

    counts: npt.NDArray[np.int64]  # the patients with each known value
    moments: Exact  # see `exact_moments`


def compare_columns(table: LocalTable, rows: LocalRows) -> Program[dict[str, ColumnFindings]]:
    """Share what each owner notices about codes, units and odd values, and return the findings for each column."""
    notices = [*(yield from _compare_with_others(rows)), *_suspicious_values(rows, table)]
    if table.group is not None:
        notices.append(_HAS_PATIENT_IDS)
    has_over_two_values = [int(find_cells(rows.frame, name).nunique() > 2) for name in rows.columns]
    totals, notices_by_owner = yield from add_and_share(has_over_two_values, notices, list[Notice])
    all_notices = set(chain(*notices_by_owner))
    findings = {}
    for (name, column), owners_with_more_values in zip(rows.columns.items(), totals, strict=True):
        is_binary = owners_with_more_values == 0 and _BINARY_CODES.issuperset(column.values)
        has_conflicting_codes = is_binary and (name, "codes") in all_notices
        problem = _conflicting_codes_message(name, column.values) if has_conflicting_codes else column.problem
        findings[name] = ColumnFindings(_column_notes(name, all_notices), problem)
    return findings


def _conflicting_codes_message(name: str, codes: Sequence[str]) -> str:
    """Explain that the owners code a binary column differently, and how to fix that."""
    return (
        f"column {name!r} has two values at each owner, but the owners code them differently (the codes "
        f"include {format_names(codes, conjunction='and')}). They must use the same codes, for "
        f"example with --recode {shell_quote(f'{name}:1=0,2=1')}."
    )


def _column_notes(name: str, notices: set[Notice]) -> list[str]:
    """Return the notes for the results that use a column, given what all owners have noticed."""
    notes: list[str] = []
    for kind, template in _NOTICES.items():
        if (name, kind) in notices:
            notes.append(Deviation(f"An owner {template.format(name)}, which can bias the result."))
    if _HAS_PATIENT_IDS in notices:
        notes.append(_PATIENT_IDS_NOTE)
    return notes


def _compare_with_others(rows: LocalRows) -> Program[list[Notice]]:
    """Compare the local codes and scales of all columns with those of the other owners together, in one sum."""
    numbers = {name: _comparable_numbers(rows, name) for name in rows.columns}
    own = {name: _summarize_column(rows, name, numbers[name]) for name in rows.columns}
    others = yield from _add_over_other_owners(own)
    notices = []
    for name, column in rows.columns.items():
        other_rows = row_count_of(others[name].moments)
        own_patients = rows.count_patients(rows.has_values([name]))
        if min(own_patients, len(numbers[name]), other_rows) < MIN_ROWS:
            continue
        if _has_different_codes(rows, name, own[name].counts, others[name].counts, other_rows):
            notices.append((name, "codes"))
        if column.kind == "number" and _has_different_scale(numbers[name], others[name].moments):
            notices.append((name, "unit"))
    return notices


def _summarize_column(rows: LocalRows, name: str, numbers: Floats) -> _ColumnSummary:
    """Count the local patients with each known value of a column, and compute the moments of its `numbers`."""
    counts = [rows.count_patients(rows.matches([Variable(name, "==", value)])) for value in rows.columns[name].values]
    return _ColumnSummary(np.array(counts), exact_moments(numbers[:, None]))


def _add_over_other_owners(own: Mapping[str, _ColumnSummary]) -> Program[dict[str, _ColumnSummary]]:
    """Return the summary of each column at all other owners together: the total, minus this owner's part."""
    flattened = [number for summary in own.values() for number in (*summary.counts.tolist(), *summary.moments.flat)]
    totals = yield from add_over_owners(flattened)
    unread = iter(totals)
    others = {}
    for name, summary in own.items():
        counts = np.array([int(count) for count in islice(unread, summary.counts.size)])
        moments = np.array(list(islice(unread, summary.moments.size))).reshape(summary.moments.shape)
        others[name] = _ColumnSummary(counts - summary.counts, moments - summary.moments)
    return others


def _comparable_numbers(rows: LocalRows, name: str) -> Floats:
    """Return the nonempty cells of a column as numbers, or none if they are unusable and could fail the whole plan."""
    numbers = rows.values_or_zeros(Variable(name))[rows.has_values([name])]
    if rows.columns[name].problem or not is_summable(numbers):
        return np.zeros(0)
    return numbers


def _has_different_codes(
    rows: LocalRows, name: str, own_counts: npt.NDArray[np.int64], other_counts: npt.NDArray[np.int64], other_rows: int
) -> bool:
    """Return whether this owner lacks values of a column that are common elsewhere, and has one that the others lack.

    The two arrays have the number of patients with each known value, here and at the other owners.
    """
    if find_cells(rows.frame, name).nunique() <= 1:  # such as the site's name, which is expected to differ
        return False
    patients = rows.count_patients(rows.has_values([name]))
    others_share_of_absent_values = other_counts[own_counts == 0].sum() / other_rows
    chance_of_absence = (1 - others_share_of_absent_values) ** patients
    # Patients that no known value accounts for have a value that is too rare for any owner to name it.
    has_rare_value = rows.columns[name].kind == "binary" and own_counts.sum() < patients
    has_exclusive_value = has_rare_value or own_counts[other_counts == 0].any()
    return bool(has_exclusive_value and chance_of_absence < _MAX_CHANCE)


def _has_different_scale(values: Floats, other_moments: Exact) -> bool:
    """Return whether the local values are much larger or smaller than those of the other owners."""
    [mean], [[scatter]] = mean_and_scatter(other_moments)
    if scatter <= 0:  # the others' values are constant, so they have no scale
        return False
    std = (scatter / row_count_of(other_moments)) ** 0.5
    return scale_mismatch(values, (values.mean(), values.std()), (mean, std))


def _suspicious_values(rows: LocalRows, table: LocalTable) -> Iterator[Notice]:
    """Yield a notice for each column with a likely code for "missing", or with values outside its declared range."""
    frame = pd.DataFrame({name: find_cells(rows.frame, name) for name in rows.columns})
    for name, cells in frame.select_dtypes("number").items():
        if outlying_codes(cells):
            yield str(name), "missing code"
    for name, cells in frame.items():
        bounds = table.declaration(str(name)).range
        if not bounds or is_text(cells):
            continue
        if not cells.dropna().between(*bounds).all():
            yield str(name), "range"


def _normalize(name: str, cells: "pd.Series[Any]") -> "pd.Series[Any]":
    """Convert a column to floats, or else to strings with one spelling per value. A categorical dtype is kept."""
    if isinstance(cells.dtype, pd.CategoricalDtype) or cells.dtype == np.float64:
        return cells
    if pd.api.types.infer_dtype(cells, skipna=True) in _NUMERIC_TYPES or cells.isna().all():
        return pd.Series(cells.to_numpy(object, na_value=np.nan).astype(np.float64), index=cells.index)
    texts = cells.astype(object).map(str, na_action="ignore")
    unified, _ = merge_spellings(name, texts)
    return unified


def _describe_column(rows: LocalRows, name: str, is_factor: bool, unit: str) -> ColumnDescription:
    """Describe a local column for the other owners, naming only the values that are declared or common."""
    cells = find_cells(rows.frame, name)
    counts = _count_patients_by_value(cells, rows)
    if not counts.any():
        return ColumnDescription("empty")
    kind = _column_kind(cells, distinct_values=len(counts))
    if kind == "number" and not is_factor and _is_continuous(counts.index.to_numpy()):
        return ColumnDescription("number", unit=unit)
    if len(counts) > MAX_CATEGORIES:
        problem = (
            f"column {name!r} has more than {MAX_CATEGORIES} different values, so it cannot be used as a category. If "
            "it should be numeric, its owner must remove the text from it."
        )
        return ColumnDescription("empty", problem=problem)
    spell: Callable[[Any], str] = str if is_text(cells) else format_code
    is_declared = isinstance(cells.dtype, pd.CategoricalDtype)
    shareable = counts.index if is_declared else counts.index[counts >= MIN_ROWS]
    values = tuple(sorted(map(spell, shareable)))
    coding = _yes_no_spelling([spell(value) for value in counts.index])
    return ColumnDescription(kind, values, coding, unit, ranks=_declared_ranks(cells, values))


def _count_patients_by_value(cells: "pd.Series[Any]", rows: LocalRows) -> "pd.Series[int]":
    """Count the patients with each value of a column."""
    if rows.patient_of_row is None:  # each row is another patient
        counts = cells.value_counts()
    else:
        counts = cells[~_is_repeat_within_patient(cells, rows.patient_of_row)].value_counts()
    if is_text(cells):  # the placeholder for texts outside the owner's declared categories is not a value
        return counts.drop(UNDECLARED, errors="ignore")
    return counts


def _column_kind(cells: "pd.Series[Any]", distinct_values: int) -> Literal["number", "binary", "category"]:
    """Return the `ColumnDescription.kind` of a column that has values."""
    if is_text(cells):
        return "category"
    return "number" if distinct_values > 2 else "binary"


def _is_continuous(distinct_values: npt.NDArray[Any]) -> bool:
    """Return whether numbers are measurements, rather than a few whole numbers that may be codes of categories."""
    has_fractions = bool((distinct_values % 1).any())
    return has_fractions or len(distinct_values) > _MAX_CODES


def _yes_no_spelling(values: Sequence[str]) -> tuple[str, ...]:
    """Return the pair, such as ("no", "yes"), that covers all values, or () if there is none."""
    keys = set(map(match_key, values))
    return next((pair for pair in YES_NO if keys.issubset(pair)), ())


def _declared_ranks(cells: "pd.Series[Any]", values: Sequence[str]) -> tuple[int, ...]:
    """Return each value's position in the column's declared order, or () if that adds nothing to their own order."""
    if not isinstance(cells.dtype, pd.CategoricalDtype):
        return ()
    declared = [name for name in map(str, cells.cat.categories) if name in values]
    return () if declared == list(values) else tuple(map(declared.index, values))


def _common_yes_no_spelling(descriptions: Sequence[ColumnDescription]) -> tuple[str, ...]:
    """Return "no" and "yes" if all owners spell them alike, or else (). Both are then known, even if one is rare."""
    spellings = {description.coding for description in descriptions}
    return spellings.pop() if len(spellings) == 1 else ()


def _combine_ranks(values: Sequence[str], descriptions: Sequence[ColumnDescription]) -> tuple[int, ...]:
    """Return each value's position in the order that the owners agree on, or () if none has declared an order.

    The longest declared order wins. Ties go to the most common one, and then to the alphabetically first. Values that
    it lacks come last.
    """
    orders = [sorted(each.values, key=each.rank) for each in descriptions if each.ranks]
    if not orders:
        return ()
    order = max(sorted(orders), key=lambda each: (len(each), orders.count(each)))
    ranks = {match_key(value): rank for rank, value in enumerate(order)}
    return tuple(ranks.get(match_key(value), len(order)) for value in values)


def _is_repeat_within_patient(cells: "pd.Series[Any]", patients: Any) -> Any:
    """Return which rows repeat the value of an earlier row of the same patient."""
    return pd.DataFrame({"cell": cells.to_numpy(), "patient": patients}).duplicated().to_numpy()


def _combine_descriptions(name: str, descriptions: Sequence[ColumnDescription]) -> ColumnDescription:
    """Merge all owners' descriptions of a column. Raises `FitError` if it is unusable, or if types or units differ."""
    for description in descriptions:
        if description.problem:
            raise FitError(description.problem)
    kinds = {description.kind for description in descriptions} - {"empty"}
    if not kinds:
        raise FitError(f"column {name!r} is empty at all owners")
    # The first spelling of a category wins, so sorting makes it independent of the order of the owners.
    known = sorted((each for each in descriptions if each.kind != "empty"), key=lambda each: each.values)
    values = _combine_values(name, known)
    kind: Literal["number", "binary", "category"] = "number"
    if "category" in kinds:
        kind = "category"
    elif kinds == {"binary"} and len(values) <= 2:
        kind = "binary"
    joint_hash = combine_content_hashes([each.stamp for each in descriptions])
    return ColumnDescription(kind, values, stamp=joint_hash, ranks=_combine_ranks(values, known))


def _combine_values(name: str, known: Sequence[ColumnDescription]) -> tuple[str, ...]:
    """Return the sorted union of the owners' values of a column. Raises `FitError` if types or units differ.

    These lists lack rare values, so `compare_columns` looks for different codings in the counts instead.
    """
    tables = []
    for each in known:
        kind: Literal["number", "category"] = "category" if each.kind == "category" else "number"
        tables.append([Column(name=name, kind=kind, unit=each.unit, categories=each.values)])
    try:
        merged = merge_column([column for [column] in unify_columns(tables)])
    except ColumnConflict as conflict:
        if conflict.reason == "unit":
            units = {match_key(each.unit): each.unit for each in known if each.unit}
            raise FitError(
                f"the owners declare different units for column {name!r} ({format_names([*units.values()])}). They "
                f"must convert it to one unit, with --factor {shell_quote(f'{name}=NUMBER')}."
            ) from None
        raise FitError(
            f"column {name!r} is numeric at some owners and categorical at others. The owners must code it in the same "
            "way, for example with --recode."
        ) from None
    values = set(merged.categories or ())
    listed = set(map(match_key, values))
    values.update(value for value in _common_yes_no_spelling(known) if value not in listed)
    # Numbers are sorted by value, and texts alphabetically.
    return tuple(sorted(values, key=lambda value: (to_number(value) or 0.0, match_key(value), value)))
