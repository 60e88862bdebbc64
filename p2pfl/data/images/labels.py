"""Reads the labels of images from a table that has a column of file names."""

import os
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import compress, islice
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from p2pfl.data.images.folders import (
    IMAGE_EXTENSION,
    IMAGES_NAME,
    MASKS_NAME,
    MAX_DEPTH,
    MAX_FILES_LISTED,
    TEST_NAME,
    TRAIN_NAME,
    LabeledImages,
    list_children,
    list_class_folders,
    list_images,
    path_order,
)
from p2pfl.data.source_rows import SourceRows
from p2pfl.data.tables.declarations.column import Column
from p2pfl.data.tables.interpreting.personal import find_group_column
from p2pfl.data.tables.interpreting.reading import Table, read_with_schema
from p2pfl.data.tables.parsing.decoding import is_table
from p2pfl.data.tables.parsing.files import is_string_column
from p2pfl.data.tables.splitting.split import group_keys, is_test_group
from p2pfl.errors import DataError
from p2pfl.migrations.table_reading import CURRENT_READING, ReadingVersion
from p2pfl.printable import format_names, pluralize, printable, shell_quote
from p2pfl.recipe.read_options import ReadOptions
from p2pfl.runtime.input_paths import find_copy
from p2pfl.specs.matching import find_name, match_key
from p2pfl.storage.files.memory_files import read_content

_EXTENSION_BYTES = re.compile(IMAGE_EXTENSION.pattern.encode(), re.IGNORECASE)
_IMAGE_FOLDER_NAME = re.compile(r"image|img|photo|pic|scan|jpe?g|png|train|test|val", re.IGNORECASE)
_MIN_IMAGES = 5
_PROBED_ROWS = 1000  # a column is not about images if none of this many cells names one


@dataclass(frozen=True)
class LabelTable:
    """A table in which one column names image files.

    Attributes:
        column: The column of file names.
        matches: For each row, its file name and the files that the name may refer to.
    """

    path: Path
    table: Table
    column: str
    matches: list[tuple[str, list[Path]]]


def find_images(
    path: Path, options: ReadOptions, private: bool = False, version: ReadingVersion = CURRENT_READING
) -> LabeledImages | None:
    """List the images of a folder or a label table, without opening them. Return None for any other file.

    The subfolders of a folder are its classes, unless a target is named or they cannot be classes.

    Raises:
        DataError: If the images have no usable labels.
    """
    if not path.is_dir():
        if not (is_table(path) and (table := read_label_table(path, options, private, version))):
            return None
        folder, tables = path.parent, [table]
    else:
        images = None
        with suppress(DataError):  # raised again below unless a table has the labels
            images = None if "target" in options else list_class_folders(path, version)
        if images and not all(IMAGES_NAME.fullmatch(name) or TRAIN_NAME.fullmatch(name) for name in images.classes):
            return images
        folder = path
        tables = _find_label_tables(path, options, private, version, is_required=not images or len(images.classes) < 2)
        if not tables:
            return list_class_folders(path, version)
    labeled, target = _with_target(tables)
    if "target" not in options and not tables[0].table.schema.target:  # the target has its own rules for missing cells
        return find_images(path, {**options, "target": target}, private, version)
    return _label_images(folder, labeled, target, private, drops_missing=options.get("missing") == "drop")


def read_label_table(
    path: Path, options: ReadOptions, private: bool = False, version: ReadingVersion = CURRENT_READING
) -> LabelTable | None:
    """Read a table as the labels of images, or return None if its rows are the samples themselves."""
    try:
        has_file_names = _EXTENSION_BYTES.search(read_content(path, 1 << 16).replace(b"\0", b""))
        folders = filter(lambda child: _IMAGE_FOLDER_NAME.search(child.name), list_children(path.parent, True))
        nearby = (file for folder in (path.parent, *folders) for file in list_images(folder, 0))
        if not has_file_names and next(islice(nearby, _MIN_IMAGES - 1, None), None) is None:
            return None  # most tables are ruled out without parsing them
        return _match_files(path, options, private, version, is_expected=False)
    except OSError, DataError:  # reported when the file is loaded as a table
        return None


def _find_label_tables(
    folder: Path, options: ReadOptions, private: bool, version: ReadingVersion, *, is_required: bool
) -> list[LabelTable]:
    """Return the tables in a folder or its subfolders that name images, with those of test images last."""
    paths = [path for part in (folder, *list_children(folder, True)) for path in list_children(part, False)]
    paths = [path for path in paths if is_table(path) and "submission" not in path.name.lower()]
    tables: list[LabelTable] = []
    errors = []
    for path in sorted(paths, key=lambda path: _is_test(path, folder)):
        try:
            own: ReadOptions = {**options, "if_present": True} if tables else options
            tables += filter(None, [_match_files(path, own, private, version, is_expected=True)])
        except DataError as error:  # matters only if this may be the table of the training images
            errors.append(error)
    if errors and is_required and all(_is_test(table.path, folder) for table in tables):
        raise errors[0]
    return tables


def _label_images(
    folder: Path, tables: Sequence[LabelTable], target: str, private: bool, *, drops_missing: bool
) -> LabeledImages:
    """List the images that tables label, with the test images last."""
    import pandas as pd

    first = tables[0]
    schema = first.table.schema
    if schema.split_column("time"):
        raise DataError("--time does not apply to images. Move the latest images into a folder test/ instead.")
    labels, test = _read_labels(folder, tables, target, drops_missing)
    notes = []
    for source in tables:
        notes.append(f"the images in column {source.column!r} of {source.path.name} are labeled by column {target!r}")
        notes += source.table.notes
    unlabeled = sum(file not in labels for file in list_images(folder, MAX_DEPTH))
    if unlabeled:
        notes.append(f"skipped {pluralize(unlabeled, 'image')} without a label")

    # The images of a group, such as a patient, should all be on the same side of the split.
    group = schema.split_column("group")
    groups = _read_groups(tables)
    if group and not test:
        is_test = is_test_group(group, np.array([groups[file] for file in labels]))
        test = set(compress(labels, is_test))
    elif group and not private:
        test = _with_whole_groups(test, labels.keys() - test, group, groups, notes)
    elif private and not group and (name := find_group_column(first.table.frame, schema.names("input"))):
        notes.append(
            f"column {name!r} is an ID with repeated values. For a fair test, add --group {shell_quote(name)}."
        )

    files = sorted(labels, key=lambda file: (file in test, path_order(file)))
    targets = _convert_labels(target, [labels[file] for file in files], schema.task)
    rows = None
    if group:  # later splits find the groups in a table with one row per image
        keys = np.array([groups.get(file, 0) for file in files])
        frame = pd.DataFrame({first.column: [file.name for file in files], target: targets, group: keys})
        columns = Column(name=first.column), Column(name=target, role="target"), Column(name=group, role="group")
        rows = SourceRows(frame, replace(schema, columns=columns), np.arange(len(files)), keys)
    return LabeledImages(files, targets, (), len(test), tuple(notes), rows)


def _with_whole_groups(
    test: set[Path], train: set[Path], column: str, groups: Mapping[Path, int], notes: list[str]
) -> set[Path]:
    """Return the test images together with the training images that share a group with one of them."""
    shared = {groups.get(file) for file in test} & {groups.get(file) for file in train}
    if shared:
        count = pluralize(len(shared), "test group")
        notes.append(f"moved the training images of {count} in {column!r} to the test set")
    return test | {file for file in train if groups.get(file) in shared}


def _read_labels(
    folder: Path, tables: Sequence[LabelTable], target: str, drops_missing: bool
) -> tuple[dict[Path, str], set[Path]]:
    """Return the label of each image, and the images that a folder or a table named like test/ makes the test set.

    Raises:
        DataError: If a file is missing or ambiguous, or its labels conflict.
    """
    labels: dict[Path, str] = {}
    spellings: dict[str, str] = {}
    test, faults = set(), []
    for source in tables:
        cells = source.table.frame[find_name(target, source.table.frame.columns)]
        for (name, files), cell, is_labeled in zip(source.matches, cells, cells.notna(), strict=True):
            label = str(cell).strip().removesuffix(".0")
            if not is_labeled or (not files and drops_missing):
                continue
            label = spellings.setdefault(match_key(label), label)
            if len(files) != 1:
                faults.append(f"{name!r} matches {pluralize(len(files), 'file')}")
            elif labels.setdefault(files[0], label) != label:
                faults.append(f"{name!r} has several labels")
            elif _is_test(source.path, folder) or _is_test(files[0], folder):
                test.add(files[0])
        if faults or not labels:
            listing = format_names(faults, MAX_FILES_LISTED) or "no image has a label"
            raise DataError(
                f"{source.path}, column {source.column!r}: {listing}. Give each image one label and its path relative "
                "to the table. To skip rows whose file is missing, add --missing drop."
            )
    return labels, test if len(test) < len(labels) else set()


def _read_groups(tables: Sequence[LabelTable]) -> dict[Path, int]:
    groups: dict[Path, int] = {}
    for source in tables:
        if group := source.table.schema.split_column("group"):
            keys = group_keys(source.table.frame[group], (name.encode() for name, _ in source.matches)).tolist()
            groups |= {files[0]: key for (_, files), key in zip(source.matches, keys, strict=True) if files}
    return groups


def _with_target(tables: Sequence[LabelTable]) -> tuple[list[LabelTable], str]:
    """Return the tables that have the target column, and its name: by default, the only unused column."""
    first = tables[0]
    others = [name for name in first.table.schema.names("input") if name != first.column]
    target = first.table.schema.target or (others[0] if len(others) == 1 else "")
    labeled = [source for source in tables if find_name(target, source.table.frame.columns)]
    if not labeled:
        problem = f"has no column {target!r}" if target else "the label column is unknown"
        raise DataError(
            f"{first.path} names image files, but {problem}. Choose the label with --target from its other columns: "
            f"{printable(format_names(others)) or 'none'}."
        )
    return labeled, target


def _convert_labels(column: str, labels: Sequence[str], task: str | None) -> npt.NDArray[Any]:
    try:
        numbers = np.array(labels, dtype=np.float64)
    except ValueError as error:
        if task == "regression":
            raise DataError(f"column {column!r} has labels that are not numbers. Remove --task regression.") from error
        return np.array(labels)
    if task is None and (numbers % 1).any():
        raise DataError(f"column {column!r} has fractions as labels. Add --task regression or --task classification.")
    return numbers if task == "regression" else np.array(labels)


def _match_files(
    path: Path, options: ReadOptions, private: bool, version: ReadingVersion, *, is_expected: bool
) -> LabelTable | None:
    """Find the column that names the most images, with or without their folders and extensions.

    Args:
        is_expected: Whether the table is known to be about images. If not, a match must not be a coincidence.
    """
    table = read_with_schema(path, options, detect_group=not private, private=private, version=version.for_new_files)
    text = next(table.file.chunks(max(1, len(table.frame)))).fillna("")  # keeps the zeros of "007"
    images_by_name = defaultdict(list)
    for file in list_images(path.parent, MAX_DEPTH):
        for key in {match_key(file.name), match_key(file.stem)}:
            images_by_name[key].append(file)

    def find(cell: str) -> list[Path]:
        """Return the file at the cell's path, or else the most likely images of that name."""
        cell = cell.replace("\\", "/")
        if IMAGE_EXTENSION.search(cell):
            named = find_copy(path.parent / cell)
            if os.path.isfile(named):  # noqa: PTH113  # false if too long
                return [Path(os.path.normpath(named))]
        *folders, name = match_key(cell).split("/")
        files = images_by_name.get(name, [])
        ranks = []
        for file in files:
            is_in_named_folder = match_key(file.parent.name) in folders
            is_on_side_of_table = _is_test(file, path.parent) == _is_test(path, path.parent)
            is_mask = MASKS_NAME.fullmatch(file.parent.name)
            ranks.append((is_in_named_folder, is_on_side_of_table, not is_mask))
        return [file for file, rank in zip(files, ranks, strict=True) if rank == max(ranks)]

    # A column's score is its number of distinct cells that name an image. Text columns come first and win ties.
    best = None
    best_score = 0 if is_expected else len(text) // 2
    inputs = [column for column in table.schema.columns if column.role == "input"]
    for column in sorted(inputs, key=lambda column: not is_string_column(table.frame[column.name])):
        cells = text[column.file_name].str.strip().tolist()
        is_plausible = is_expected or is_string_column(table.frame[column.name]) or len(inputs) == 1
        probed_cells = cells[:: len(cells) // _PROBED_ROWS + 1]
        if not is_plausible or not any(map(find, probed_cells)):
            continue
        matches = {cell: find(cell) for cell in set(cells)}
        score = sum(bool(files or IMAGE_EXTENSION.search(cell)) for cell, files in matches.items())
        if score > best_score:
            best = LabelTable(path, table, column.name, [(cell, matches[cell]) for cell in cells])
            best_score = score
    return best


def _is_test(path: Path, folder: Path) -> bool:
    """Return whether a table's name, or a subfolder of `folder` that contains a file, marks it as test data."""
    names = [*path.parent.parts[len(folder.parts) :], *([path.stem] if is_table(path) else [])]
    return any(map(TEST_NAME.fullmatch, names))
