"""Runs statistics queries for the console, choosing the histogram bins and labeling the bars of the result."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from p2pfl.grid.catalog.schemas import Schema
from p2pfl.printable import bin_labels

if TYPE_CHECKING:
    from p2pfl.grid.messages.questions import ColumnStatistics
    from p2pfl.grid.questions.found_datasets import BinSpec, FoundDatasets

_MAX_BINS = 12
_BOOLEAN_BINS = (-0.5, 1.5, 2)


def query_statistics(
    datasets: "FoundDatasets", columns: Sequence[str], ranges: Mapping[str, tuple[float, float]]
) -> dict[str, Any]:
    """Query the owners of some datasets for column statistics. Without columns, only the rows are counted.

    Args:
        ranges: The (low, high) histogram range of each column that has no declared range.

    Returns:
        A dict with these keys:

        - "rows", "owners": The total number of rows, and the owners who answered.
        - "without": The owners who did not take part, as a list of {name, why}.
        - "columns": A list of {name, rows, mean, std, bars}, where each bar is {label, rows}. Categorical columns have
          no "mean" and "std". Numeric columns without a range have no bars.

    Raises:
        UsageError, NetworkError: See `FoundDatasets.ask`.
    """
    schema = datasets[0].schema
    answer = datasets.ask(
        *columns, bins={name: bins for name in columns if (bins := _column_bins(schema, name, ranges))}
    )
    return {
        "rows": answer.count,
        "owners": list(answer.owners),
        "without": [{"name": name, "why": reason} for name, reason in answer.without.items()],
        "columns": [
            _column_result(name, statistics, _is_boolean(schema, name)) for name, statistics in answer.columns.items()
        ],
    }


def histogram_bins(low: float, high: float) -> "BinSpec":
    """Return (low, high, count) for at most 12 histogram bins that cover a range and have round edges."""
    min_step = (high - low) / _MAX_BINS
    power = 10.0 ** math.floor(math.log10(min_step))
    for factor in (1, 2, 2.5, 5, 10, 20):
        step = factor * power
        first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
        if last - first <= _MAX_BINS:
            break
    return first * step, last * step, last - first


def _column_bins(schema: Schema, name: str, ranges: Mapping[str, tuple[float, float]]) -> "BinSpec | None":
    if _is_boolean(schema, name):
        return _BOOLEAN_BINS
    declared = {column.name: column.range for column in schema.columns} | {schema.target: schema.target_range}
    bounds = ranges.get(name) or declared.get(name)
    return histogram_bins(*bounds) if bounds else None


def _is_boolean(schema: Schema, name: str) -> bool:
    return any(column.name == name and column.kind == "bool" for column in schema.columns)


def _column_result(name: str, statistics: "ColumnStatistics", is_boolean: bool) -> dict[str, Any]:
    result: dict[str, Any] = {"name": name, "rows": statistics.count}
    if statistics.values:
        return {**result, "bars": [{"label": value, "rows": rows} for value, rows in statistics.values.items()]}
    labels = bin_labels(statistics.edges)
    if is_boolean and len(labels) == 2:
        labels = ["no", "yes"]
    bars = [{"label": label, "rows": rows} for label, rows in zip(labels, statistics.histogram, strict=True)]
    return {**result, "mean": statistics.mean, "std": statistics.std, "bars": bars}
