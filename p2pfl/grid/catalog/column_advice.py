"""Analyzes the columns of a table and recommends to its owner which ones to publish for training.

Columns that could identify a person, such as names, IDs, dates and free text, are never recommended. For the other
columns, the suggested categories and ranges do not reveal individual rows. The web page and the command line show the
same advice.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.command_lines import command_line
from p2pfl.data.tables.declarations.column import Range
from p2pfl.data.tables.encoding.preprocessing import is_continuous
from p2pfl.data.tables.interpreting.column_types import column_kind
from p2pfl.data.tables.interpreting.personal import detect_personal_data, split_column_name
from p2pfl.data.tables.interpreting.reading import read_with_schema
from p2pfl.data.tables.parsing.cleaning import MAX_CATEGORIES
from p2pfl.data.tables.parsing.decoding import CELL_SEPARATOR
from p2pfl.errors import DataError
from p2pfl.grid.catalog.schemas import MAX_LABEL_LENGTH, MAX_VALUES, sort_labels
from p2pfl.limits import MIN_ROWS
from p2pfl.migrations.table_reading import CURRENT_READING, ReadingVersion
from p2pfl.printable import pluralize
from p2pfl.recipe.read_options import ReadOptions
from p2pfl.specs import join_names

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.grid.catalog.published_datasets import PublishedDataset

DetectedKind: TypeAlias = Literal["number", "category", "yes-no", "date", "id", "name", "text", "constant", "empty"]

_PREVIEW_ROWS = 5  # number of rows shown to the owner as a preview
_MAX_EMPTY_FRACTION = 0.5  # a column with a larger fraction of empty cells carries little information
_MIN_COVERAGE = 0.9  # fraction of rows that the suggested categories must cover; other rows get no category
_PERSONAL_KINDS = ("date", "id", "name", "text")
_YES_NO_PAIRS = tuple(
    frozenset(pair.split())
    for pair in ("yes no", "y n", "true false", "t f", "ja nein", "j n", "oui non", "si no", "sí no", "1 0")
)
_MIN_IN_RANGE_FRACTION = 0.98  # fraction of cells that must lie in a known range; fewer suggest another unit
# Half-width of a suggested range, as a multiple of the distance from the median that covers 90% of the cells. A wider
# range compresses the scaled values, which makes them harder to learn from.
_RANGE_MARGIN = 2.5
_MIN_PROPORTION_QUANTILE = 0.2  # a column counts as proportions only if its 95th percentile exceeds this value
_ROUND_STEPS = (1.0, 2.0, 5.0, 10.0)

# Typical ranges of common quantities, by keyword in the column name. Multiple ranges correspond to different units.
_KNOWN_RANGES: tuple[tuple[frozenset[str], tuple[Range, ...]], ...] = (
    (frozenset(("age", "alter", "edad")), ((0, 120),)),
    (frozenset(("bmi",)), ((10, 60),)),
    (frozenset(("score", "mark", "points", "punkte")), ((0, 10), (0, 100))),
    (frozenset(("percent", "percentage", "prozent")), ((0, 100),)),
    (frozenset(("temperature", "temperatur", "temp")), ((30, 45), (85, 115))),  # body temperature in °C and °F
    (frozenset(("month", "monat")), ((1, 12),)),
    (frozenset(("hour", "stunde")), ((0, 24),)),
)


class ColumnAdvice(msgspec.Struct, frozen=True, kw_only=True):
    """The detected type of a table column, with a recommendation on whether and how to publish the column.

    Attributes:
        proposed: Whether the column is recommended as a training input.
        why: A short description of the column's contents, such as "yes or no".
        values: The categories to declare. Rare categories are omitted.
        low: The rounded lower bound of the range to declare.
        high: The rounded upper bound of the range to declare.
        amount: Whether the numbers are a continuous quantity rather than class codes, such as disease stages.
        empty: The number of empty cells.
    """

    name: str
    kind: DetectedKind
    proposed: bool
    why: str
    values: tuple[str, ...] = ()
    low: float | None = None
    high: float | None = None
    amount: bool = False
    empty: int = 0

    @property
    def declaration(self) -> Range | tuple[str, ...] | None:
        """The range or categories to declare for the column (see `make_dataset_source`), or None if none are needed."""
        if self.low is not None and self.high is not None:
            return self.low, self.high
        return self.values or None

    @property
    def arguments(self) -> tuple[str, ...]:
        """The flag --column with the value that declares this column, or nothing if it needs no declaration."""
        if self.declaration is None:
            return ()
        if self.values:
            return "--column", f"{self.name}={_format_categories(self.values)}"
        return "--column", f"{self.name}={self.low:.12g}:{self.high:.12g}"


class TableAdvice(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of a table file, with advice on each column and a preview of the rows.

    Attributes:
        head: The raw cells of the first rows, in column order.
        notes: Sentences that point out anything unexpected about how the file was parsed.
    """

    columns: list[ColumnAdvice]
    rows: int
    head: list[list[str]]
    notes: list[str]


def analyze_table(
    path: Path, options: ReadOptions | None = None, *, version: ReadingVersion = CURRENT_READING
) -> TableAdvice:
    """Read a table file and return advice on each column that `options` do not exclude.

    Raises:
        DataError: If the file or an option is invalid.
    """
    table = read_with_schema(path, options or {}, version=version)
    file, frame = table.file, table.frame
    if not len(frame):
        raise DataError(f"{path.name} has a header but no data rows. Choose a table that contains data.")
    used = {index: column for index, column in enumerate(table.schema.columns) if column.role in ("input", "target")}
    columns = [
        analyze_column(column.name, frame[column.name], file.column_errors.get(column.file_name, ""))
        for column in used.values()
    ]
    rows = (file.rows[row].decode().split(CELL_SEPARATOR) for row in frame.index[:_PREVIEW_ROWS])
    head = [[cells[index] for index in used] for cells in rows]
    return TableAdvice(columns=columns, rows=len(frame), head=head, notes=list(table.notes))


def analyze_column(name: str, column: "pd.Series[Any]", parse_problem: str = "") -> ColumnAdvice:
    """Detect the type of a table column and recommend whether and how to publish it.

    Args:
        parse_problem: The reason why the column cannot be parsed unambiguously, if any.
    """
    cells = column.dropna().infer_objects()
    empty_count = len(column) - len(cells)

    def make_advice(kind: DetectedKind, why: str, proposed: bool = False, **fields: Any) -> ColumnAdvice:
        return ColumnAdvice(name=name, kind=kind, proposed=proposed, why=why, empty=empty_count, **fields)

    if parse_problem:
        return make_advice("text", parse_problem)
    if len(name) > MAX_LABEL_LENGTH:
        return make_advice(
            "text", f"column name is longer than {MAX_LABEL_LENGTH} characters; shorten it with --rename"
        )

    if not len(cells):
        return make_advice("empty", "all cells are empty")
    if cells.nunique() == 1:
        return make_advice("constant", "same value in every row, so it is useless for training")

    is_sparse = empty_count > _MAX_EMPTY_FRACTION * len(column)
    if yes_no := _yes_no_values(cells):
        why = _add_sparsity_note("yes or no", is_sparse)
        if column_kind(cells) == "number":
            return make_advice("yes-no", why, proposed=not is_sparse, low=0.0, high=1.0)
        values = () if column_kind(cells) == "bool" else yes_no  # boolean columns need no declaration
        return make_advice("yes-no", why, proposed=not is_sparse, values=values)

    if column_kind(cells) == "number":
        numbers = cells.to_numpy(dtype=np.float64)
        typical_range = known_range(name, numbers)
        if typical_range is None and (personal_data := detect_personal_data(name, cells)):
            return make_advice(personal_data.kind, personal_data.why)
        low, high = typical_range or suggest_range(numbers)
        why = _add_sparsity_note("numbers", is_sparse)
        return make_advice("number", why, proposed=not is_sparse, low=low, high=high, amount=is_continuous(cells))

    # Any other column is usable only as categories: a few frequent values that cover most of the rows.
    if personal_data := detect_personal_data(name, cells):
        return make_advice(personal_data.kind, personal_data.why)
    counts = cells.astype(str).value_counts()
    if len(counts) > MAX_CATEGORIES:
        return make_advice(
            "text", f"too many distinct values for training ({len(counts)}); merge them into fewer categories"
        )
    common = counts[counts >= MIN_ROWS].head(MAX_VALUES - 1)  # reserve one category for empty cells
    if len(common) < 2 or common.sum() < _MIN_COVERAGE * len(cells):
        return make_advice("text", "many rare values, which could identify a person; merge them into fewer categories")
    if too_long := next((value for value in common.index if len(value) > MAX_LABEL_LENGTH), ""):
        return make_advice(
            "text", f"the value {too_long[:20]!r}… is longer than {MAX_LABEL_LENGTH} characters; shorten it"
        )

    rare_count = len(counts) - len(common)
    why = f"{len(common)} categories"
    if rare_count:
        why += f", plus {pluralize(rare_count, 'rare value')} (not published)"
    why = _add_sparsity_note(why, is_sparse)
    return make_advice("category", why, proposed=not is_sparse, values=sort_labels(common.index))


def publication_hints(published: "PublishedDataset", columns: Iterable[ColumnAdvice]) -> Iterator[str]:
    """Yield advice for the owner of a published table about its columns, ending with the command to apply it."""
    schema, source = published.schema, published.source
    advice_by_name = {column.name: column for column in columns}
    identifying = _find_identifying_inputs(published, advice_by_name)
    identifying_names = [column.name for column in identifying]
    without_range = [name for name in schema.columns_without_range if name not in identifying_names]
    with_values, with_gaps, withheld = _group_unused_columns(published, advice_by_name)
    if identifying:
        yield f"Used for training, but could identify a person: {_join_with_reasons(identifying)}"
    if with_values:
        yield f"Not used for training, because their categories are not declared: {_join_column_names(with_values)}"
    if with_gaps:
        yield f"Not used for training, because some cells are empty: {_join_column_names(with_gaps)}"
    if withheld:
        yield f"Not used for training, and their contents are not published: {_join_with_reasons(withheld)}"
    if without_range:
        yield (
            f"No range is declared for {', '.join(without_range)}. For training with differential privacy, the "
            "scientist must then specify the ranges. Training without it requests the exact mean and standard "
            "deviation over all owners."
        )
    to_declare = [*with_values, *(advice_by_name[name] for name in without_range if name in advice_by_name)]
    flags = [word for column in to_declare for word in column.arguments]
    if with_gaps or (source.missing in ("refuse", "mean") and any(column.empty for column in with_values)):
        flags += ["--missing", "category"]
    if identifying:
        flags += ["--ignore", join_names([*source.ignore, *identifying_names])]
    if flags:
        yield (
            "To change this, check that the following categories and ranges may be made public, then run: "
            + command_line("dataset update", published.name, *flags)
        )


def _find_identifying_inputs(
    published: "PublishedDataset", advice_by_name: Mapping[str, ColumnAdvice]
) -> list[ColumnAdvice]:
    """Return the inputs without a declared range or categories that could identify a person."""
    identifying = []
    for column in published.schema.columns:
        advice = advice_by_name.get(column.name)
        is_declared = column.low is not None or column.values
        if advice is None or is_declared or not column.width:
            continue
        if advice.kind in _PERSONAL_KINDS:
            identifying.append(advice)
    return identifying


def _group_unused_columns(
    published: "PublishedDataset", advice_by_name: Mapping[str, ColumnAdvice]
) -> tuple[list[ColumnAdvice], list[ColumnAdvice], list[ColumnAdvice]]:
    """Split the text columns into those with categories to declare, yes/no columns with empty cells, and the rest."""
    with_values = []
    with_gaps = []
    withheld = []
    for column in published.schema.columns:
        advice = advice_by_name.get(column.name)
        if advice is None or column.kind != "text":
            continue
        if not advice.proposed:
            withheld.append(advice)
        elif advice.values:
            with_values.append(advice)
        else:
            with_gaps.append(advice)
    return with_values, with_gaps, withheld


def _join_column_names(columns: Iterable[ColumnAdvice]) -> str:
    return ", ".join(column.name for column in columns)


def _join_with_reasons(columns: Iterable[ColumnAdvice]) -> str:
    return "; ".join(f"{column.name} ({column.why})" for column in columns)


def _yes_no_values(cells: "pd.Series[Any]") -> tuple[str, ...]:
    """Return the two values of a yes/no column, or an empty tuple if the column contains anything else."""
    if cells.nunique() != 2:
        return ()
    kind = column_kind(cells)
    words = [str(int(cell)) if kind == "number" and cell in (0, 1) else str(cell) for cell in cells.unique()]
    return sort_labels(words) if {word.casefold() for word in words} in _YES_NO_PAIRS else ()


def _add_sparsity_note(description: str, is_sparse: bool) -> str:
    return f"{description}, but most cells are empty" if is_sparse else description


def _format_categories(values: tuple[str, ...]) -> str:
    """Format category values for the --column flag, quoting them if any contains a special character."""
    if not any(set(value) & set(',"=:') for value in values):
        return ",".join(values)
    return ",".join('"' + value.replace('"', '""') + '"' for value in values)


def known_range(name: str, numbers: npt.NDArray[np.float64]) -> Range | None:
    """Return the typical range of the quantity that a column name refers to, such as 0 to 120 for "age".

    Returns None if the name is not recognized or the values do not fit the range.
    """
    words = split_column_name(name)
    for keywords, ranges in _KNOWN_RANGES:
        if keywords & words:
            matching = (
                bounds
                for bounds in ranges
                if ((numbers >= bounds[0]) & (numbers <= bounds[1])).mean() >= _MIN_IN_RANGE_FRACTION
            )
            return next(matching, None)
    return None


def suggest_range(numbers: npt.NDArray[np.float64]) -> Range:
    """Return a range with rounded bounds that covers most values of a numeric column with a wide margin.

    The bounds are never derived from the minimum or maximum, because those would reveal individual rows. Adding or
    removing one row rarely changes them.

    Args:
        numbers: The non-empty cells of the column. They must not all be equal.
    """
    low, median, high = np.quantile(numbers, (0.05, 0.5, 0.95)).tolist()
    if high > _MIN_PROPORTION_QUANTILE and ((numbers >= 0) & (numbers <= 1)).mean() >= _MIN_IN_RANGE_FRACTION:
        return 0.0, 1.0
    spread = max(median - low, high - median) or 2 * float(numbers.std())
    step, margin = _round_up_to_step(spread), _RANGE_MARGIN * spread
    lowest, highest = math.floor((median - margin) / step), math.ceil((median + margin) / step)
    if low >= 0:
        lowest = max(0, lowest)
    return float(f"{lowest * step:.6g}"), float(f"{highest * step:.6g}")


def _round_up_to_step(value: float) -> float:
    """Round a value up to the next number in the series …, 0.1, 0.2, 0.5, 1, 2, 5, 10, …."""
    unit = 10.0 ** math.floor(math.log10(value))
    return next(step * unit for step in _ROUND_STEPS if step * unit >= value * (1 - 1e-9))
