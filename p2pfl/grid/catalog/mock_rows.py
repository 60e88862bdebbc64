"""Converts a dataset's mock samples back to table rows, with the original units and class names."""

import math
from typing import TYPE_CHECKING, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.data.scales import scale_from_range
from p2pfl.data.tables.declarations.column import Range
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.schemas import ColumnSchema

if TYPE_CHECKING:
    from p2pfl.data.examples import Examples

Cell: TypeAlias = str | float
_DIGITS = 2  # digits shown of a mock number, relative to the magnitude of the column's range


class MockTable(msgspec.Struct, frozen=True, kw_only=True):
    """The mock rows of a tabular dataset, formatted for display.

    Attributes:
        columns: The column names, with the target last. Text columns are omitted, because they are not used for
            training.
        unscaled: The numeric columns without a declared range. Their mock values are centered on 0, regardless of the
            real values.
    """

    columns: list[str]
    rows: list[list[Cell]]
    unscaled: list[str] = []


def mock_table(entry: DatasetCard, rows: int) -> MockTable:
    """Return the first mock rows of a tabular dataset, raising `DataError` if its mock data is invalid."""
    from p2pfl.grid.catalog.mocks import get_mock_data

    schema = entry.schema
    mock = get_mock_data(entry, rows)
    inputs = mock.inputs[:rows].double().numpy()
    columns = []
    cells = []
    offset = 0
    for column in schema.columns:
        if column.width:
            columns.append(column.name)
            cells.append(_decode_column(column, inputs[:, offset : offset + column.width]))
            offset += column.width
    if schema.target:
        columns.append(schema.target)
        cells.append(_decode_targets(entry, mock, rows))
    return MockTable(
        columns=columns,
        rows=[list(row) for row in zip(*cells, strict=True)],
        unscaled=list(schema.columns_without_range),
    )


def _decode_column(column: ColumnSchema, inputs: npt.NDArray[np.float64]) -> list[Cell]:
    """Decode the model inputs of one column, shape [rows, width], back to table cells."""
    if column.kind == "category":
        return [column.values[int(row.argmax())] if row.any() else "" for row in inputs]
    if column.kind == "bool":
        return [float(value > 0) for value in inputs[:, 0]]
    return _unscale_numbers(inputs[:, 0], column.range)


def _decode_targets(entry: DatasetCard, mock: "Examples", rows: int) -> list[Cell]:
    schema, targets = entry.schema, mock.targets[:rows]
    if schema.labels:
        return [schema.labels[class_index] for class_index in targets.tolist()]
    return _unscale_numbers(targets.double().numpy().reshape(len(targets), -1)[:, 0], schema.target_range)


def _unscale_numbers(scaled: npt.NDArray[np.float64], declared_range: Range | None) -> list[Cell]:
    if declared_range is None:
        return [round(value, _DIGITS) + 0.0 for value in scaled.tolist()]
    low, high = declared_range
    mean, std = scale_from_range(low, high)
    digits = _DIGITS - math.floor(math.log10(high - low))
    return [round(value, digits) + 0.0 for value in np.clip(scaled * std + mean, low, high).tolist()]
