"""Converts column queries into secure sums, and the totals into statistics that hide small groups of rows."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain

import numpy as np
from msgspec.structs import replace

from p2pfl.errors import UsageError
from p2pfl.grid.catalog.schemas import Schema, sort_labels
from p2pfl.grid.messages.questions import ColumnQuery, ColumnStatistics
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.totals import Bins, ColumnStatisticsQuery, ExactColumnTotals, Values, merge_small_bins
from p2pfl.specs.matching import find_name, unify_spellings

CLASS_COLUMN = "class"  # column name that selects the class labels of an image dataset
OTHERS = "others"
_MAX_LISTED = 40  # columns in a message
_ROW_COUNT_KEY = "rows"  # name of the sum when no column is requested
HISTOGRAM_SUFFIX = "\0bins"  # suffix for a column's histogram, which cannot occur in a CSV header


def queryable_columns(schema: Schema) -> Mapping[str, tuple[str, ...]]:
    """Map each queryable column of a schema to its categories or classes, or to () if the column is numeric."""
    columns = {column.name: column.values for column in schema.columns if column.width}
    if schema.target or schema.labels:
        columns[schema.target or CLASS_COLUMN] = schema.labels
    return columns


def local_column_name(schema: Schema, name: str) -> str:
    """Return the name of a queryable column as a schema spells it, or `name` if the schema has no such column."""
    return find_name(name, queryable_columns(schema)) or name


def build_column_query(
    schemas: Sequence[Schema], column: str, bins: tuple[float, float, int] | None = None
) -> ColumnQuery:
    """Build the statistics query for a column, using the union of all owners' categories or classes.

    Raises:
        UsageError: If no owner has the column, or the bins are not valid for the column.
    """
    spellings = Counter[str]()
    categories: list[str] = []
    for schema in schemas:
        columns = queryable_columns(schema)
        if name := find_name(column, columns):
            spellings[name] += 1
            categories += columns[name]
    if not spellings:
        raise UsageError(_unknown_column_message(schemas, column))
    values = sort_labels(categories)
    if bins is not None:
        if values:
            raise UsageError(
                f"column {column!r} is categorical ({format_names(values)}) and is counted per category. Remove the "
                "bins for this column."
            )
        Bins(*bins).check_releasable()
    if column not in spellings:  # the owners' logs and messages show this name
        column, _ = spellings.most_common(1)[0]
    return ColumnQuery(column=column, bins=bins, values=values)


def _unknown_column_message(schemas: Sequence[Schema], column: str) -> str:
    """Explain why no owner can answer a query about a column, and list the available ones."""
    from p2pfl.specs import did_you_mean_suffix

    names_by_owner = unify_spellings([list(queryable_columns(schema)) for schema in schemas])
    names = list(dict.fromkeys(chain(*names_by_owner)))
    for schema in schemas:
        if find_name(column, [item.name for item in schema.columns]):
            return (
                f"column {column!r} contains text, and no owner has declared its values. Available columns: "
                f"{format_names(names)}."
            )
    return (
        f"unknown column {column!r}{did_you_mean_suffix(column, names) or '.'} Available columns: "
        f"{format_names(names, _MAX_LISTED) or 'none'}."
    )


def missing_column_reason(schema: Schema, names: Sequence[str]) -> str:
    """Return why a dataset with the given schema is not a table with all of the columns, or "" if it is."""
    columns = queryable_columns(schema) if schema.columns else {}
    missing = next((name for name in names if find_name(name, columns) is None), None)
    return "" if missing is None else f"the dataset has no column {missing!r} that can be queried"


def schema_mismatch_reason(schema: Schema, queries: Sequence[ColumnQuery]) -> str:
    """Return why a dataset with the given schema cannot answer the column queries, or "" if it can."""
    columns = queryable_columns(schema)
    names = [local_column_name(schema, query.column) for query in queries]
    for name, query in zip(names, queries, strict=True):
        if name not in columns:
            return f"the dataset has no column {name!r} that can be queried"
        if bool(columns[name]) != bool(query.values):
            return (
                f"column {name!r} is {'categorical' if columns[name] else 'numeric'} in this dataset, "
                "which does not match the query"
            )
    return "the query contains the same column twice" if len(set(names)) < len(names) else ""


def merge_spelled_counts(statistics: ColumnStatistics, schemas: Sequence[Schema], column: str) -> ColumnStatistics:
    """Add up the counts of the categories that owners spell differently."""
    declared = [queryable_columns(schema).get(local_column_name(schema, column), ()) for schema in schemas]
    spellings = dict(zip(chain(*declared), chain(*unify_spellings(declared)), strict=True))
    counts = Counter[str]()
    for value, count in statistics.values.items():
        counts[spellings.get(value, value)] += count
    return replace(statistics, values=dict(counts))


def build_sum_spec(queries: Sequence[ColumnQuery]) -> ColumnStatisticsQuery:
    """Return the secure sums to compute for the column queries. All owners derive the same sums."""
    sums: dict[str, Bins | None] = {}
    for query in queries:
        if query.values:
            sums[query.column] = Bins(-0.5, len(query.values) + 0.5, len(query.values) + 1)
        else:
            sums[query.column] = None
        if query.bins is not None:
            sums[query.column + HISTOGRAM_SUFFIX] = Bins(*query.bins)
    return ColumnStatisticsQuery(sums or {_ROW_COUNT_KEY: None})


def local_contributions(queries: Sequence[ColumnQuery], columns: Mapping[str, Values], rows: int) -> dict[str, Values]:
    """Return the local values that an owner contributes to each secure sum.

    Args:
        columns: The values of each column. A categorical column contains indices into the query's categories, with one
            extra index for all other values.
    """
    contributions = dict(columns)
    for query in queries:
        if query.bins is not None:
            contributions[query.column + HISTOGRAM_SUFFIX] = columns[query.column]
    return contributions or {_ROW_COUNT_KEY: np.zeros(rows)}


def totals_to_statistics(
    queries: Sequence[ColumnQuery], totals: Mapping[str, ExactColumnTotals]
) -> tuple[ColumnStatistics, ...]:
    """Convert the totals of a secure sum to per-column statistics, merging small bins and rare categories."""
    if not queries:
        return (ColumnStatistics(count=totals[_ROW_COUNT_KEY].rows),)
    return tuple(_column_statistics(query, totals) for query in queries)


def _column_statistics(query: ColumnQuery, totals: Mapping[str, ExactColumnTotals]) -> ColumnStatistics:
    total = totals[query.column]
    if query.values:
        return ColumnStatistics(count=total.rows, values=merge_rare_values((*query.values, OTHERS), total.histogram))
    histogram: tuple[int, ...] = ()
    edges: tuple[float, ...] = ()
    if query.bins is not None:
        binned = totals[query.column + HISTOGRAM_SUFFIX]
        histogram, edges = merge_small_bins(binned.histogram, Bins(*query.bins).edges, binned.withheld_edges)
    return ColumnStatistics(
        count=total.rows,
        sum=float(total.sum),
        mean=float(total.mean),
        std=math.sqrt(total.variance),
        histogram=histogram,
        edges=edges,
    )


def merge_rare_values(values: Sequence[str], counts: Sequence[int]) -> dict[str, int]:
    """Return the count of each category, merging rare categories into `OTHERS`, the last of `values`."""
    category_counts = dict(zip(values, counts, strict=True))
    others = category_counts.pop(OTHERS)
    for value, count in sorted(category_counts.items(), key=lambda item: item[1]):
        # otherwise the total would reveal a small `others`
        if 0 < count < MIN_ROWS or (count and 0 < others < MIN_ROWS):
            others += category_counts.pop(value)
    return {**category_counts, OTHERS: others} if others else category_counts
