"""Loads a dataset by its name or path, with the reader for its kind of data, and divides it into partitions.

A reader is imported when its kind of data is chosen, so that a peer does not keep the other readers in memory.
"""

import difflib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, cast, get_args

import numpy as np
import torch

from p2pfl.data.examples import JSON, Data, Examples, Reading, Task
from p2pfl.data.folds import Fold, with_fold
from p2pfl.data.from_python import to_data
from p2pfl.data.images.specification import DEFAULT_SHAPE, declared_shape, has_shape, image_preprocessing
from p2pfl.data.load_request import LoadRequest
from p2pfl.data.partition import Indices, split_samples
from p2pfl.data.sources.builtin import NAMES, find_builtin_data, is_builtin_name, is_shadowed
from p2pfl.data.sources.data_functions import load_from_function
from p2pfl.data.sources.frames import frame_as_file
from p2pfl.data.sources.npz_files import load_npz
from p2pfl.data.tables.declarations.declared_preprocessing import declared_classes, resolve_preparation
from p2pfl.data.text.encoding import decode_text_preprocessing, is_text_preprocessing
from p2pfl.errors import DataError
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
    ReadingVersion,
)
from p2pfl.printable import format_names
from p2pfl.recipe.auto import is_auto
from p2pfl.recipe.from_settings import dependent_defaults
from p2pfl.recipe.read_options import AUTO_OPTIONS, Entries, ReadOptions, read_options
from p2pfl.recipe.size_limits import parse_image_size, peek_settings
from p2pfl.recipe.user_code.loading import unload_modified_files
from p2pfl.runtime.input_paths import input_path
from p2pfl.seeds import derive_seed
from p2pfl.setting_references import PYTHON
from p2pfl.specs import is_function_reference, split_path
from p2pfl.types import Missing

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.data.images.folders import LabeledImages
    from p2pfl.data.text.reading import TextSource

__all__ = ["Data", "Examples", "load_data", "parts_of", "to_data"]

_Declared: TypeAlias = Mapping[str, JSON] | None  # a preprocessing specification
_TENSOR_KINDS = ("image", "array")


@PYTHON.entry_point
def load_data(
    name: "str | Path | pd.DataFrame",
    *,
    part: tuple[int, int] | None = None,
    alpha: float | None = None,
    seed: int = 0,
    target: str | None = None,
    task: Task | None = None,
    missing: Missing = "refuse",
    ignore: Sequence[str] = (),
    group: str = "",
    time: str = "",
    sheet: str = "",
    header_row: int = -1,
    missing_code: Entries = (),
    rename: Entries = (),
    recode: Entries = (),
    factor: Entries = (),
    if_present: bool = False,
    image_size: int | str = "",
    preparation: Mapping[str, JSON] | Path | str | None = None,
    encoding: Mapping[str, JSON] | None = None,
    one_class: bool = False,
    all_columns: bool = False,
    root: Path | None = None,
    fold: Fold | None = None,
    private: bool = False,
    whole: bool = False,
    auto_encoding: bool = False,
    other_classes: bool = False,
    encoding_version: int = 0,
    reading_version: int = CURRENT_READING.value,
) -> Data:
    """Load a dataset, optionally keeping only one peer's partition of the training samples.

    If the source has no separate test set, about 20% of the samples are held out. Every peer holds out the same
    samples.

    Args:
        name: The dataset to load. The built-in names are `mnist10k`, `heart` (patients of four hospitals),
            `spoken-digits` (six speakers), `chats` (messages of 60 people), scikit-learn's `digits`,
            `quadratic:dim=10,groups=16` (see the manual page "Components"), and torchvision datasets such as
            `fashion-mnist` or `emnist:split=letters`. A function is specified as `package.module:function` or
            `folder/data.py:function`. It is called without arguments and returns `Data` or (train, test), each a
            Dataset, a DataLoader or a pair of arrays. A path may point to images (class folders or a label table),
            a table (.csv, .tsv, .xlsx or .parquet), an .npz file (arrays x and y, or x_train, y_train, x_test and
            y_test), a LIBSVM file such as `a9a:test=a9a.t`, a .txt file, or a folder of text files. A text column of a
            table is specified as `reviews.csv:text=review` (see the manual page "Data formats"). A pandas DataFrame is
            stored as a table in the home folder, and read from there.
        part: A pair (I, N) that selects the I-th of N partitions, starting at 1. None keeps all training samples.
        alpha: The Dirichlet concentration of the classes in the partitions. Smaller values increase the label skew.
            None gives equal partitions.
        seed: The seed of the recipe. It is used only for partitioning.
        target: The column to predict, for tables and text columns.
        task: For tables and LIBSVM files, "classification" or "regression". None infers the task from the targets.
        missing: For tables, how to handle empty cells: "refuse", "drop", "mean" or "category". See the manual page
            "Data formats".
        ignore: For tables, the columns to exclude.
        group: For tables, the column whose rows with equal values stay on one side of the split. By default, repeated
            subjects are detected. "none" splits single rows.
        time: For tables, the column by which the latest rows become the test set, such as "date" or
            "date:from=2025-01-01". By default, a sorted one is detected. "none" prevents that.
        sheet: For Excel workbooks, the name or number of the sheet.
        header_row: For tables, the row of the column names, 0 if there is none, or -1 to detect it.
        missing_code: For tables, the values that stand for an empty cell, such as [-999] or {"weight": 0}.
        rename: For tables, the new names of columns, such as {"Alter": "age"}.
        recode: For tables, the replacements for values, such as {"diagnosis": {"B": "benign"}}.
        factor: For tables, the factors that convert columns to another unit, such as {"weight": 0.4536}.
        if_present: For tables, whether to skip an option that names a column which the file lacks.
        image_size: For a folder of images, the size in pixels that they are reduced to, such as 64 or "128x96".
        encoding: The preprocessing stored in a model file. It replaces the scales, categories or image shape of
            `preparation`, which then only describes the file.
        preparation: A TOML file, or a mapping with the same keys (see the manual page "Preparation file"). For a
            table, it describes the columns. For tables and text, it can also be the `Data.preparation` of another
            dataset, which is then used instead of inferring one from the data.
            For a folder of images, it declares the image shape, such
            as `{"kind": "image", "channels": 1, "height": 28, "width": 28}`. For arrays, it declares the classes for
            training with differential privacy, such as `{"kind": "array", "labels": [0, 1]}`.
        one_class: For tables, whether to accept a file that has a single class or entirely empty columns.
        all_columns: For tables, whether to reject a file that lacks a column of `preparation`, regardless of `missing`.
        root: The folder for torchvision's files. None uses `data` in the current directory.
        fold: The cross-validation fold to hold out instead of the default test set. None uses the default.
        private: Whether the data is loaded for training with differential privacy. If so, a folder of images without
            `preparation` gets a fixed shape, and table rows are dropped if `preparation` does not list their class. No
            split or missing-value code is inferred from the rows.
        whole: Whether to return all samples as the test set, unless the source has its own test set.
        auto_encoding: For tables and texts, whether to use the encoding of `model="auto"`. See the manual page "Data
            formats".
        other_classes: For tables, whether to append the classes that `encoding` lacks, instead of rejecting them.
        encoding_version: The version of the encoding of `auto`, which is 2 today. `auto_encoding` alone selects 1.
        reading_version: The version of the rules for reading and splitting a table, from 1 to 5. A stored run or model
            keeps its version.

    Raises:
        DataError: If the dataset does not exist, or the data, partition or options are invalid.
    """
    request = LoadRequest(
        options=read_options(locals()),
        encoding=encoding,
        one_class=one_class,
        all_columns=all_columns,
        other_classes=other_classes,
        root=Path("data") if root is None else root.expanduser(),
        fold=fold,
        private=private,
        whole=whole,
        reading_version=ReadingVersion(reading_version),
    )
    name = cast("str | Path", frame_as_file(name))
    unload_modified_files()  # loading the data marks the start of a run
    _check_arguments(missing, task, part, alpha)
    data = _load(name, request)
    if data.train.origin:
        none = Examples(torch.empty(0, 1), torch.empty(0, 1))
        data.train.reading = data.test.reading = Reading(replace(data, train=none, test=none), part is not None)
    return data if part is None else part_of(data, part, alpha, seed)


def _load(name: str | Path, request: LoadRequest) -> Data:
    """Find out what kind of data a name refers to, and load all of it with the reader for that kind."""
    options, encoding = request.options, request.encoding
    is_tabular = is_table_source(name, {**options, "preparation": encoding} if encoding else options)
    texts = None
    if not is_tabular and str(name).partition(":")[0] not in NAMES:
        texts = _text_source(name, options.get("target"))
    images = None
    if not texts and not (is_tabular and _excludes_label_tables(request)):
        by_group: ReadOptions = {"group": request.fold_group} if request.fold_group else {}
        images = image_source(name, by_group | options, request.private, request.reading_version)
    if options.get("image_size") and images is None:
        raise DataError(f"{name} is not a folder of images, so its inputs cannot be resized. Remove --image-size.")

    if is_tabular and images is None:
        from p2pfl.data.tables.loading import load_table

        path = _resolve_existing_path(name)
        return _with_origin(path, load_table(path, request))
    declared = encoding or resolve_preparation(options.get("preparation"))
    if texts is not None:
        data = _load_texts(name, texts, request, declared)
    elif images is not None:
        data = _load_images(name, images, request, declared)
    else:
        data = _load_arrays(name, request, declared)
    return data if request.fold is None else with_fold(data, request.fold)


def _excludes_label_tables(request: LoadRequest) -> bool:
    """Return whether the rows of a table are the samples, even if one of its columns names image files."""
    if request.encoding:
        return request.encoding.get("kind") == "table"
    return not request.reading_version.cleans_cells


def _check_arguments(missing: Missing, task: Task | None, part: tuple[int, int] | None, alpha: float | None) -> None:
    if missing not in get_args(Missing) or task not in (None, "classification", "regression"):
        raise DataError(
            f"invalid option value in missing={missing!r}, task={task!r}. Set missing to refuse, drop, mean or "
            "category, and task to classification or regression."
        )
    if alpha is not None and part is None:
        raise DataError(
            "alpha controls the label skew of partitions, but no partition was requested. Pass part=(I, N), or omit "
            "alpha."
        )
    if part is not None and not 1 <= part[0] <= part[1]:
        raise DataError(f"part {part[0]}/{part[1]} is not a valid partition. Use I/N with I from 1 to N.")


def _reject_table_options(name: str | Path, options: ReadOptions, *allowed: str) -> None:
    allowed += ("image_size", "if_present", *AUTO_OPTIONS)
    if names := [key for key, value in options.items() if value is not None and key not in allowed]:
        raise DataError(
            f"options such as {format_names(names)} apply only to tables such as .csv files. Omit them for {name}."
        )


def _load_texts(name: str | Path, texts: "TextSource", request: LoadRequest, declared: _Declared) -> Data:
    from p2pfl.data.text.examples import load_texts

    options = request.options
    form = None if declared is None else decode_text_preprocessing(declared)
    _reject_table_options(name, options, "preparation", "target" if options.get("target") == texts.target else "")
    data = load_texts(texts, form, request.whole, hashes_words=options.get("auto_encoding", False))
    return _with_origin(texts.path, data)


def _load_images(name: str | Path, images: "LabeledImages", request: LoadRequest, declared: _Declared) -> Data:
    """Load labeled images with the size and the classes that the options or the `declared` preprocessing request."""
    from p2pfl.data.images.loading import load_images

    options = request.options
    kind, path = (declared or {}).get("kind"), input_path(name)
    if images.classes:
        _reject_table_options(name, {**options, "preparation": None if kind in _TENSOR_KINDS else declared})
    settings = declared if declared and kind == "image" else {}
    size = parse_image_size(str(options["image_size"])) if options.get("image_size") else None
    if size and request.encoding is None and has_shape(settings) and size != declared_shape(settings)[1:]:
        raise DataError("--image-size and --image-shape (or --preparation) name different sizes. Remove one.")
    if request.private and not has_shape(settings):
        settings = {**settings, **image_preprocessing((DEFAULT_SHAPE[0], *(size or DEFAULT_SHAPE[1:])))}
    data = load_images(path.name, images, settings, size, request.whole, request.reading_version)
    return _with_classes(_with_origin(path, data), declared)


def _load_arrays(name: str | Path, request: LoadRequest, declared: _Declared) -> Data:
    kind = (declared or {}).get("kind")
    options: ReadOptions = {**request.options, "preparation": None if kind in _TENSOR_KINDS else declared}
    if found := _libsvm_file(name):
        from p2pfl.data.libsvm.loading import load_libsvm

        _reject_table_options(name, options, "task")
        path, file_options = found
        data = _with_origin(path, load_libsvm(path, file_options, options.get("task"), request.whole))
    else:
        if str(name).partition(":")[0] not in NAMES and not is_function_reference(str(name)):
            _resolve_existing_path(name)  # a mistyped name is the more likely cause than an option that does not apply
        _reject_table_options(name, options)
        data = _load_by_name_or_path(name, request)
    if declared and kind == "image" and data.input_shape != declared_shape(declared):
        raise DataError(f"{name} is not a folder of images, so its inputs cannot be resized. Remove --image-shape.")
    return _with_classes(data, declared)


def _with_classes(data: Data, declared: _Declared) -> Data:
    classes = declared_classes(declared) if declared and declared.get("kind") == "array" else ()
    return replace(data, public_classes=classes) if classes else data


def is_table_source(name: str | Path, options: ReadOptions) -> bool:
    """Return whether a dataset is read as a table. A built-in name is answered without importing the table readers."""
    if name in NAMES:
        return False
    from p2pfl.data.tables.interpreting.reading import reads_as_table

    return reads_as_table(name, options)


def _text_source(name: str | Path, target: str | None = None) -> "TextSource | None":
    from p2pfl.data.text.reading import parse_text_source

    return parse_text_source(name, target)


def _libsvm_file(name: str | Path) -> tuple[Path, str] | None:
    if isinstance(name, str) and is_builtin_name(name.partition(":")[0]):
        return None
    from p2pfl.data.libsvm.files import find_libsvm_file

    return find_libsvm_file(name)


def image_source(
    name: str | Path, options: ReadOptions, private: bool = False, version: ReadingVersion = CURRENT_READING
) -> "LabeledImages | None":
    """List the images of a dataset without opening them, or return None if it does not consist of image files."""
    if isinstance(name, str) and (is_builtin_name(name) or is_function_reference(name)):
        return None
    if not (path := input_path(name)).exists():
        return None
    from p2pfl.data.images.labels import find_images

    if (resolve_preparation(options.get("preparation")) or {}).get("kind", "table") != "table":
        options = {**options, "preparation": None}  # it describes the images, not their table
    return None if _text_source(name) else find_images(path, options, private, version)


def check_default_model(settings: Mapping[str, Any], recipe: Path | None = None) -> None:
    """Raise `DataError` if a new run names no model and no image size, and its images make the default model huge.

    With the model `auto`, raise it only for photos that are too large to train on.

    Args:
        settings: The settings that the user has passed. They override those in the file `recipe`.
    """
    settings = peek_settings(recipe, settings) if recipe else settings
    name, options = settings.get("data"), read_options(settings)
    has_model = settings.get("model") or "model" in dependent_defaults(settings)  # the default of DP-SGD stays small
    is_automatic = is_auto(settings.get("model")) and "model" not in dependent_defaults(settings)
    if isinstance(name, str | Path) and (is_automatic or not has_model) and "image_size" not in options:
        is_declared = has_shape(resolve_preparation(options.get("preparation")) or {})
        if not is_declared and (images := image_source(name, options)):
            from p2pfl.data.images.loading import check_default_model_size, check_photo_size

            (check_photo_size if is_automatic else check_default_model_size)(str(name), images.files)


def part_of(data: Data, part: tuple[int, int], alpha: float | None, seed: int) -> Data:
    """Return the dataset restricted to one peer's partition of the training samples.

    All test samples are retained, except that a personalized dataset retains only the test samples of that peer.

    Args:
        data: The full dataset.
        part: A pair (I, N) that selects the I-th of N partitions, starting at 1.
        alpha: The Dirichlet concentration of the classes in the partitions, or None for equal partitions.
        seed: The random seed for partitioning.
    """
    index, parts = part
    notes = list(data.notes)
    chosen = torch.from_numpy(parts_of(data, parts, alpha, seed, notes)[index - 1])
    test = data.test
    if data.personal and test.held_by is not None and alpha is None:
        test = test.subset(torch.nonzero(test.held_by % parts == index - 1)[:, 0])
    return replace(data, train=data.train.subset(chosen), test=test, notes=tuple(notes))


def parts_of(
    data: Data, parts: int, alpha: float | None, seed: int, notes: list[str] | None = None
) -> tuple[Indices, ...]:
    """Return the training sample indices of each peer's partition, as `load_data` assigns them.

    Unless `alpha` is set, a dataset with one group per peer is split by group, and a dataset with data owners is split
    by owner. With fewer partitions than owners, the I-th of N partitions also gets the samples of the owners I+N, I+2N,
    and so on. With more partitions than owners, text datasets are split randomly.

    Args:
        data: The full dataset.
        parts: The number of partitions.
        alpha: The Dirichlet concentration of the classes in the partitions, or None for no label skew.
        seed: The random seed for partitioning.
        notes: A list that receives a message for the user if partitions would have been empty.

    Raises:
        DataError: If there are more partitions than samples or data owners, or `alpha` is set for regression.
    """
    if data.groups and alpha is None:
        if data.groups != parts:
            raise DataError(
                f"{data.name} has {data.groups} groups, but {parts} partitions were requested. Set groups={parts} in "
                "the dataset name."
            )
        return tuple(np.split(np.arange(len(data.train)), parts))
    by_holder = data.holders and data.train.held_by is not None and alpha is None
    if by_holder and not (is_text_preprocessing(data.preparation) and parts > len(data.holders)):
        assert data.train.held_by is not None
        if parts > len(data.holders):
            raise DataError(
                f"{data.name} has only {len(data.holders)} data owners for {parts} partitions. Use at most "
                f"{len(data.holders)} partitions, or set alpha to split the data by class."
            )
        assignments = (data.train.held_by % parts).numpy()
        return tuple(np.flatnonzero(assignments == part) for part in range(parts))
    labels = data.train.targets.numpy() if data.labels else None
    return split_samples(len(data.train), labels, parts, alpha, derive_seed(seed, "partition"), notes)


def mixed_writers(data: Data, parts: int, alpha: float | None) -> str:
    """Return a note if a text dataset is split randomly because it has fewer writers than partitions.

    Otherwise, an empty string is returned.
    """
    writers = len(data.holders)
    if not writers or alpha is not None or parts <= writers or not is_text_preprocessing(data.preparation):
        return ""
    return (
        f"{data.name} has only {writers} writers, so it is split randomly among the {parts} peers. To assign one "
        f"writer to each peer, use --peers {writers}."
    )


def _load_by_name_or_path(name: str | Path, request: LoadRequest) -> Data:
    if isinstance(name, str):
        if not is_shadowed(name) and (data := find_builtin_data(name, request.root)) is not None:
            return data
        if is_function_reference(name):
            return load_from_function(name)
    path = _resolve_existing_path(name)
    if path.suffix.lower() == ".npz":
        return _with_origin(path, load_npz(path, request.whole))
    from p2pfl.data.tables.parsing.decoding import check_format

    check_format(path)
    raise DataError(
        f"{path} has an unsupported file type. Use a folder of images or text files, a .csv file, an .npz file, or a "
        "LIBSVM file in UTF-8 with lines such as '+1 3:1 11:0.5'."
    )


def _with_origin(path: Path, data: Data) -> Data:
    """Record `path` as the origin of the training and test samples, and return the dataset."""
    for part in (data.train, data.test):
        part.origin = str(path.resolve())
        part.has_measured_columns = "columns" in data.measured
    return data


def _resolve_existing_path(name: str | Path) -> Path:
    path = input_path(name)
    if path.exists():
        return path
    if isinstance(name, Path) or len(path.parts) > 1 or path.suffix:
        without_options = input_path(split_path(str(name))[0])
        missing = path if without_options.exists() else without_options
        raise DataError(f"the file or folder {missing.absolute()} does not exist. Check the path.")
    matches = difflib.get_close_matches(str(name).partition(":")[0].lower().replace("_", "-"), NAMES, n=1)
    hint = f"Did you mean {matches[0]}? " if matches else ""
    raise DataError(
        f"unknown dataset {str(name)!r}. {hint}Use a built-in dataset ({', '.join(NAMES)}), a folder of images or "
        "text files, a .csv, .npz or LIBSVM file, or package.module:function."
    )
