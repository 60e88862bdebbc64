"""Chooses the training and test rows of a table, according to its group, its time column or a fold."""

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
from msgspec import structs

from p2pfl.data.examples import hold_back
from p2pfl.data.folds import Fold
from p2pfl.data.partition import Indices
from p2pfl.data.source_rows import SourceRows
from p2pfl.data.tables.declarations.schema_file import NO_GROUP, NO_TIME, TableSchema
from p2pfl.data.tables.interpreting.missing_codes import has_inferred_codes
from p2pfl.data.tables.interpreting.personal import find_group_column
from p2pfl.data.tables.interpreting.reading import Table
from p2pfl.data.tables.interpreting.times import parse_start, parse_times
from p2pfl.data.tables.parsing.notes import OptionHint
from p2pfl.data.tables.splitting import split
from p2pfl.data.tables.splitting.detection import DetectedSplit, detect_split, has_class_target
from p2pfl.errors import DataError
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
    ReadingVersion,
)
from p2pfl.printable import pluralize, shell_quote
from p2pfl.specs import did_you_mean_suffix
from p2pfl.specs.matching import find_name

if TYPE_CHECKING:
    import pandas as pd


def split_rows(
    table: Table,
    frame: "pd.DataFrame",
    notes: list[str],
    *,
    fold: Fold | None = None,
    private: bool = False,
    version: ReadingVersion = CURRENT_READING,
    whole: bool = False,
) -> tuple[SourceRows, SourceRows]:
    """Return the training rows and the test rows of `frame`, a subset of the table's rows, and append to `notes`.

    Args:
        fold: The cross-validation fold to hold out instead of the default test set.
        private: Whether the side of a row must not depend on other rows, as differential privacy requires.
        version: The rules that a stored run, model or dataset was split by.
    """
    cells = table.frame.loc[frame.index]
    index = frame.index.tolist()

    # By default, a hash of each row's contents decides its side.
    used = version.split_columns([*cells.columns], table.ignored)
    train, test = hold_back(split.row_contents(table.file, index, used), whole=whole)
    order = np.concatenate([test, train])

    # Repeated subjects and rows in time order need another split. The rows for a saved model are only scored.
    schema = table.schema
    found = DetectedSplit() if whole and table.encoding else detect_split(table, cells, order)
    if version.applies_corrections and not private:
        schema, found = _apply_detected_split(schema, found, cells, fold, notes, whole=whole)
    group = schema.split_column("group")
    time = schema.split_column("time")
    groups = split.group_keys(cells[group], split.row_contents(table.file, index, used)) if group else None
    has_detected_split = schema != table.schema or (group == table.noted_id and group not in schema.names("group"))
    rows = SourceRows(
        cells,
        schema,
        order,
        groups,
        rules=table.rules,
        has_detected_rules=has_detected_split or has_inferred_codes(table.missing_codes, schema, table.encoding),
        is_corrected=has_detected_split or bool(table.missing_codes),
        numeral_codes=table.numeral_codes,
        spare_texts=table.spare_texts,
    )
    if whole:
        return replace(rows, positions=test), replace(rows, positions=test)

    # A time column, a fold or groups replace the default split.
    if time and fold is not None:
        raise DataError("--time and --fold both choose the test rows. Remove one of them.")
    if time:
        rows, (train, test) = _split_by_time(table, rows, notes, private)
    elif fold is not None:
        train, test = _split_fold(table.file.name, rows, fold, group)
    elif groups is not None and (private or group in schema.names("group")):  # these keep their side in any export
        train, test = split.split_by_mask(order, split.is_test_group(group, groups))
    elif groups is not None:
        classes = cells[schema.target] if has_class_target(schema, cells) else None
        train, test = split.split_by_mask(order, split.is_stratified_test_group(group, groups, classes))
        rows = replace(rows, table_always_trained=split.in_large_group(groups))

    may_have_group = (private or not version.detects_groups) and not group and schema.detect_group
    if may_have_group and (name := find_group_column(cells, cells.columns)):
        found = replace(found, group=name)
    if private and fold is None:
        rows = replace(rows, undeclared_group=found.group, undeclared_time=found.time)
    notes += _unapplied_split_warnings(found)
    notes += version.split_warnings(table.ignored)
    return replace(rows, positions=train), replace(rows, positions=test)


def _apply_detected_split(
    schema: TableSchema,
    found: DetectedSplit,
    cells: "pd.DataFrame",
    fold: Fold | None,
    notes: list[str],
    *,
    whole: bool,
) -> tuple[TableSchema, DetectedSplit]:
    """Return the schema with the detected split, and the part of that split which a fold has overruled."""
    group_count = cells[found.group].nunique() if found.group else 0
    if found.group and (fold is None or (not fold.column and fold.count <= group_count)):
        schema = schema.with_split("group", found.group)
        notes.append(
            OptionHint(
                f"column {found.group!r} behaves like an ID ({group_count:,} values in {len(cells):,} rows), so rows "
                "with the same value stay together in the training or the test set. To split single rows instead, add "
                f"--group {NO_GROUP}."
            )
        )
        found = replace(found, group="")
    if found.time and fold is None and not whole:
        schema = schema.with_split("time", found.time)
        schema = structs.replace(schema, date_order=schema.date_order or found.date_order)
        found = replace(found, time="")
    return schema, found


def _unapplied_split_warnings(found: DetectedSplit) -> Iterator[str]:
    """Yield warnings for a private run, a fold, or a run of an earlier release, whose split must not change."""
    if found.group:
        yield OptionHint(
            f"column {found.group!r} is an ID with repeated values, so the test score may be too high. To keep the "
            f"rows of each ID together, start a new run with --group {shell_quote(found.group)}."
        )
    if found.time:
        yield OptionHint(
            f"the rows are sorted by {found.time!r}, so the score on random test rows may be too high. To test on the "
            f"latest rows, start a new run with --time {shell_quote(found.time)}."
        )


def _split_by_time(
    table: Table, rows: SourceRows, notes: list[str], private: bool
) -> tuple[SourceRows, tuple[Indices, Indices]]:
    """Hold out the latest rows or, if the rows are grouped, the groups that begin last."""
    name = rows.schema.split_column("time")
    cells = table.time_cells(name).loc[rows.table.index]
    test_from = str(rows.schema.test_from)  # the start of the test period, or "" to compute it from the rows
    if private and not test_from:
        raise DataError(
            "with differential privacy, the start of the test period must not be computed from the rows. Name it, for "
            f"example with --time {shell_quote(f'{name}:from=2025-01-01')}."
        )

    # A row without a time has -inf. Each row of a group counts with the group's earliest time.
    row_times = parse_times(name, cells, rows.schema.date_order, exact=bool(test_from), per_row=private)
    start = parse_start(test_from, cells) if test_from else None
    times = row_times
    if rows.table_groups is not None:
        times = split.earliest_in_group(times, rows.table_groups)
    is_test = split.is_test_time(times, start)
    subject = "rows" if rows.table_groups is None else "groups that begin"
    if is_test.all() or not is_test.any():
        problem = f"no time before {test_from}, or none from then on" if test_from else f"one time for all {subject}"
        fix = "Change --time" if rows.table_groups is None else "Change --time or remove --group"
        raise DataError(f"column {name!r} has {problem}. {fix}.")

    times_with_undated_last = np.where(np.isinf(row_times), np.inf, row_times)
    earliest = cells[is_test].iloc[int(times_with_undated_last[is_test].argmin())]
    note = f"the test set consists of the {subject} from {name} {earliest} on"
    if not table.schema.split_column("time"):
        note = OptionHint(f"the rows are in time order, so {note}. To test on random rows, add --time {NO_TIME}.")
    notes.append(note)
    train, test = split.split_by_mask(rows.positions, is_test)
    if private and start is not None and rows.table_groups is not None:
        # Otherwise, one early row would move its whole group into the training set.
        is_early = np.isfinite(row_times[train]) & (row_times[train] < start)
        notes.append(f"left out {pluralize(int((~is_early).sum()), 'later or undated row')} of the training groups")
        train = train[is_early]
    elif unknown := int(np.isinf(times).sum()):
        notes.append(f"{pluralize(unknown, 'row')} without a value in {name!r} went to the training set")
    # Validation on the latest training rows would make the side of a row depend on other rows.
    return replace(rows, table_times=None if private else times), (train, test)


def _split_fold(file_name: str, rows: SourceRows, fold: Fold, group: str) -> tuple[Indices, Indices]:
    if group:
        return replace(fold, column=group, whole=True).split(file_name, rows.positions, rows.table_groups)
    if not fold.column:
        return fold.split(file_name, rows.positions)
    name = find_name(fold.column, rows.table.columns)
    if name is None:
        suggestion = did_you_mean_suffix(fold.column, rows.table.columns)
        raise DataError(
            f"{file_name} has no column {fold.column!r} to group the folds by{suggestion or '.'} Available columns: "
            f"{', '.join(rows.table.columns)}."
        )
    return fold.split(file_name, rows.positions, rows.table[name].astype(str).to_numpy(dtype=np.str_))
