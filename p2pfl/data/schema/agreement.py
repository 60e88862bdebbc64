"""Agrees on the columns of several tables. Peers, the grid and fits convert their wire formats to and from `Column`."""

from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from p2pfl.data.scales import scale_from_range, units_may_differ
from p2pfl.data.tables.declarations.column import Column
from p2pfl.specs.matching import unify_spellings


class ColumnConflict(Exception):
    """The error raised if the descriptions of a column differ in type, or have ranges that suggest different units."""


def unify_columns(tables: Sequence[Sequence[Column]]) -> list[list[Column]]:
    """Return the tables with each column name and category in the spelling of the first table that has it."""
    headers = unify_spellings([[column.name for column in table] for table in tables])
    named = [[*zip(header, table, strict=True)] for header, table in zip(headers, tables, strict=True)]
    lists: dict[str, list[tuple[str, ...]]] = defaultdict(list)
    for table in named:
        for name, column in table:
            lists[name].append(column.categories or ())
    spelled = {name: iter(unify_spellings(categories)) for name, categories in lists.items()}
    return [
        [replace(column, name=name, categories=next(spelled[name]) or column.categories) for name, column in table]
        for table in named
    ]


def merge_column(columns: Sequence[Column]) -> Column:
    """Return the column that covers the categories and ranges of several descriptions that are spelled alike.

    Raises:
        ColumnConflict: If no column covers them.
    """
    ranges = [column.range for column in columns if column.range and column.kind != "bool"]
    scales = [scale_from_range(*declared) for declared in ranges]
    if len({column.kind for column in columns}) > 1 or any(units_may_differ(a, b) for a in scales for b in scales):
        raise ColumnConflict
    return replace(
        columns[0],
        categories=tuple(sorted({name for column in columns for name in column.categories or ()})) or None,
        low=min((low for low, _ in ranges), default=None),
        high=max((high for _, high in ranges), default=None),
    )
