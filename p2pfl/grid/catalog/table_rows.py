"""Reads the rows of a published table as they are in its file, for statistics and fits, and detects amendments."""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pandas as pd

from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.encoding.preprocessing import category_indices, decode_table_preprocessing
from p2pfl.data.tables.interpreting.reading import read_with_schema
from p2pfl.data.tables.interpreting.times import parse_days
from p2pfl.data.tables.loading import select_rows
from p2pfl.errors import DataError
from p2pfl.grid.catalog.published_datasets import PublishedDataset
from p2pfl.migrations.published_rows import answers_cover_all_rows
from p2pfl.specs.matching import find_name, match_key


@dataclass(frozen=True)
class TableRows:
    """All rows of a published table.

    Attributes:
        frame: The columns that can be queried. Dates are days since 1970.
        is_trained: Which rows training uses, including its test rows.
        group: The column that identifies the patient, if there is one.
        declared: The units, ranges and categories that the owner has declared, by column.
        orders: The categories as the owner has listed them, by column. The published schema sorts them.
    """

    frame: pd.DataFrame
    is_trained: "pd.Series[bool]"
    group: "pd.Series[Any] | None"
    declared: dict[str, Column]
    orders: dict[str, tuple[str, ...]]

    def sort_as_declared(self, column: str, categories: Iterable[str]) -> list[str]:
        """Return the published categories of a column in the owner's order."""
        ranks = {match_key(value): rank for rank, value in enumerate(self.orders.get(column, ()))}
        return sorted(categories, key=lambda value: ranks.get(match_key(value), len(ranks)))

    def column_hashes(self) -> dict[str, str]:
        """Return a hash of each column's values, and of which of them are undeclared. Spellings do not affect it."""
        hashes = {}
        for name, cells in self.frame.items():
            numbers = pd.to_numeric(cells.astype(object), errors="coerce").astype(float)
            texts = cells.astype(object).where(numbers.isna()).map(lambda cell: match_key(str(cell)), "ignore")
            categories = self.declared[str(name)].categories
            undeclared: Any = cells.notna() & (category_indices(cells, categories) < 0) if categories else []
            content = msgspec.json.encode([numbers.tolist(), texts.tolist(), np.flatnonzero(undeclared).tolist()])
            hashes[match_key(str(name))] = hashlib.blake2b(content, digest_size=16).hexdigest()
        return hashes


def read_table_rows(published: PublishedDataset) -> TableRows:
    """Read a published table. Raises `DataError` if it is missing or its columns have changed."""
    source = published.source
    schema = published.schema
    version = published.source.reading_version
    encoding = decode_table_preprocessing(source.preparation) if source.preparation else None
    options = source.options | {"task": None}
    table = read_with_schema(Path(source.data), options, encoding, private=True, version=version)
    names = [column.name for column in schema.columns if column.width or column.is_date]
    if schema.target:
        names.append(schema.target)
    if not {*names} <= {*table.frame.columns}:
        raise DataError("the columns of the dataset have changed since it was published")

    # Find the rows that a training can use. Without a target, these are all rows.
    cells = table.frame
    trained = cells.index
    if schema.target:
        usable_rows, _ = select_rows(table, skip_other_classes=version.publishes_as_private)
        trained = usable_rows.index

    # Keep the published rows and columns, and convert dates to days.
    if source.part is not None and (rows := published.load_data().train.rows) is not None:
        cells = cells.loc[rows.frame.index]
    frame = cells[names].copy()
    for column in schema.columns:
        if column.is_date:
            frame[column.name] = parse_days(column.name, cells[column.name], table.schema.date_order)

    group_names = table.schema.names("group")
    return TableRows(
        frame,
        is_trained=pd.Series(frame.index.isin(trained), frame.index),
        group=cells[group_names[0]] if group_names else None,
        declared=_with_public_declarations(table.schema.columns, published),
        orders=_category_orders(table.schema.columns, published, names),
    )


def _with_public_declarations(columns: Sequence[Column], published: PublishedDataset) -> dict[str, Column]:
    """Return a table's columns by name, with the ranges and categories of the published schema."""
    schema = published.schema
    public = {each.name: each.values or each.range for each in schema.columns}
    public[schema.target] = schema.labels or schema.target_range
    declared = {}
    for column in columns:
        declaration = public.get(column.name)
        declared[column.name] = column.declare(declaration) if declaration else column
    return declared


def _category_orders(
    columns: Sequence[Column], published: PublishedDataset, names: Sequence[str]
) -> dict[str, tuple[str, ...]]:
    """Return `TableRows.orders`, given the `names` of the columns that can be queried."""
    source = published.source
    orders = {column.name: column.categories for column in columns if column.categories}
    if source.classes:
        orders[published.schema.target] = tuple(source.classes)
    for name, values in source.values.items():
        orders[find_name(name, names) or name] = tuple(values)
    return orders


def with_row_version(
    dataset: PublishedDataset, previous: PublishedDataset | None, *, has_answered: bool
) -> PublishedDataset:
    """Return a table's new record with the identity of its rows. Only a changed value counts as an amendment.

    Args:
        has_answered: Whether any statistic or fit has been released from the table.
    """
    rows = read_table_rows(dataset)
    hashes = rows.column_hashes()
    amendments = 0
    content_id = hashlib.blake2b(msgspec.json.encode(hashes), digest_size=16).hexdigest()
    # A record without an ID is known by its `source_id`, which may stay if its answers covered the same rows.
    rows_id = dataset.source_id if rows.is_trained.all() else content_id
    if previous is not None and has_answered:
        earlier = previous.column_hashes
        earlier_id = previous.rows_id or previous.source_id
        has_same_files = previous.fingerprint == dataset.fingerprint
        if not answers_cover_all_rows(previous.rows_id) and has_same_files and rows.is_trained.all():
            earlier_rows = read_table_rows(previous)
            earlier = earlier_rows.column_hashes() if earlier_rows.is_trained.all() else {}
        is_same = bool(earlier) and all(earlier.get(name, value) == value for name, value in hashes.items())
        if is_same:
            hashes = earlier | hashes
            rows_id = earlier_id
            amendments = previous.amendments
        else:
            rows_id = content_id
            amendments = previous.amendments + 1
    return msgspec.structs.replace(dataset, rows_id=rows_id, column_hashes=hashes, amendments=amendments)
