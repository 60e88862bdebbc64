"""Finds a published table that resembles a local one, so that both can use a compatible schema and one model."""

from collections.abc import Container, Iterable, Sequence
from typing import Any

from msgspec.structs import replace

from p2pfl.data.tables.encoding.preprocessing import MISSING
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.column_advice import ColumnAdvice
from p2pfl.grid.catalog.schemas import MAX_VALUES, Schema, sort_labels
from p2pfl.printable import printable
from p2pfl.specs.matching import respell

_MIN_FEATURE_OVERLAP = 0.5  # fraction of the remote table's features that the local table must have


def find_similar_table(columns: Iterable[ColumnAdvice], cards: Iterable[DatasetCard]) -> dict[str, Any] | None:
    """Return the schema settings of the remote table that is most similar to a local table, or None.

    Value ranges may differ between owners (see `common_schema`), but the features and the target must match. Any member
    can publish a schema, so the result never includes a column that is not already suggested for the local table.

    Args:
        columns: The columns of the local table.
        cards: The datasets that other owners publish.

    Returns:
        A dict with these keys:

        - "owner", "name": The owner and the name of the remote table.
        - "target", "amount": The target column, and whether the task is regression.
        - "columns": The feature columns.
        - "values": The categories of each categorical column. They include categories that only other owners have,
          so that the lists are equal.
        - "missing": The strategy for empty cells.
    """
    suggested = {column.name: column for column in columns if column.proposed}
    candidates = []
    for card in cards:
        respelled = _respell_columns(card.schema, list(suggested))
        if respelled.target in suggested:
            candidates.append(replace(card, schema=respelled))
    best = _most_similar(candidates, suggested)
    if best is None:
        return None
    schema = best.schema
    features = _feature_names(schema)
    matching_schemas = [card.schema for card in candidates if set(_feature_names(card.schema)) == set(features)]
    values = {}
    for name, column in suggested.items():
        if column.values:
            values[name] = _merge_categories(column, matching_schemas)
    return {
        "owner": printable(best.owner_name),
        "name": best.name,
        "target": schema.target,
        "amount": schema.task == "regression",
        "columns": [name for name in features if name in suggested],
        "values": values,
        "missing": _missing_strategy(schema),
    }


def _most_similar(cards: Iterable[DatasetCard], local_names: Container[str]) -> DatasetCard | None:
    """Return the table of whose features the local one has the largest fraction, or None if it has too few of all."""
    best = None
    best_overlap = 0.0
    for card in cards:
        names = _feature_names(card.schema)
        overlap = sum(name in local_names for name in names) / max(1, len(names))
        if overlap >= _MIN_FEATURE_OVERLAP and overlap > best_overlap:
            best = card
            best_overlap = overlap
    return best


def _missing_strategy(schema: Schema) -> str:
    """Infer how a remote table treats empty cells: it drops them if no categorical column has a category for them."""
    category_lists = [column.values for column in schema.columns if column.kind == "category"]
    if category_lists and not any(MISSING in values for values in category_lists):
        return "drop"
    return "category"


def _respell_columns(schema: Schema, local_names: Sequence[str]) -> Schema:
    *names, target = respell([*(column.name for column in schema.columns), schema.target], local_names)
    columns = (replace(column, name=name) for column, name in zip(schema.columns, names, strict=True))
    return replace(schema, columns=tuple(columns), target=target)


def _feature_names(schema: Schema) -> list[str]:
    return [column.name for column in schema.columns if column.width]


def _merge_categories(column: ColumnAdvice, remote_schemas: Sequence[Schema]) -> tuple[str, ...]:
    """Return the union of a column's local and remote categories, or only the local ones if there are too many."""
    remote_values = (
        value
        for schema in remote_schemas
        for remote_column in schema.columns
        if remote_column.name == column.name
        for value in respell(remote_column.values, column.values)
    )
    merged = sort_labels(
        {*column.values, *(value for value in remote_values if value != MISSING and value.isprintable())}
    )
    return merged if len(merged) < MAX_VALUES else column.values
