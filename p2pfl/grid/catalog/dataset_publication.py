"""Publishes a dataset by reading it once, checking its mock data and saving its description."""

import re
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Unpack

import msgspec
import torch

from p2pfl.budget.log import open_release_log
from p2pfl.budget.row_hashes import store_row_hashes
from p2pfl.command_lines import command_line
from p2pfl.data.examples import Data, Examples
from p2pfl.data.sources.builtin import NAMES
from p2pfl.data.sources.load import load_data
from p2pfl.data.tables.declarations.column import ColumnDeclaration
from p2pfl.data.tables.declarations.schema_file import NO_GROUP, NO_TIME
from p2pfl.data.tables.encoding.preprocessing import decode_table_preprocessing, encode_inputs
from p2pfl.data.tables.parsing.decoding import is_table
from p2pfl.errors import DataError, UsageError
from p2pfl.grid.catalog.cards import MAX_DATASETS, MAX_NAME_LENGTH, MAX_TAG_LENGTH, MAX_TAGS, DatasetCard
from p2pfl.grid.catalog.mocks import count_copied_rows, encode_mock, encode_mock_sample
from p2pfl.grid.catalog.published_datasets import (
    DATASET_RECORD_FILE,
    MOCK_FILE,
    PublishedDataset,
    catalog_lock,
    get_published_dataset,
    read_published_datasets,
    withdraw_dataset,
)
from p2pfl.grid.catalog.published_models import check_catalog_size, read_published_models
from p2pfl.grid.catalog.schema_inference import infer_schema, infer_schema_without_target
from p2pfl.grid.catalog.source import DatasetSource
from p2pfl.grid.catalog.source_options import keep_columns_private, stop_ignoring, with_options
from p2pfl.grid.catalog.table_rows import with_row_version
from p2pfl.grid.policy.policy import DatasetPolicy, parse_policy, policy_text
from p2pfl.printable import pluralize
from p2pfl.recipe.read_options import ReadOptions
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.home import explain_write_errors, make_private_folder
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.files.permissions import PRIVATE_FILE_MODE

NAME_PATTERN = re.compile(rf"[a-z0-9][a-z0-9._-]{{0,{MAX_NAME_LENGTH - 1}}}")


def make_dataset_source(
    data: str,
    *,
    part: tuple[int, int] | None = None,
    alpha: float | None = None,
    seed: int = 0,
    columns: Mapping[str, ColumnDeclaration] | None = None,
    classes: tuple[str, ...] = (),
    image_shape: tuple[int, int, int] | None = None,
    **options: Unpack[ReadOptions],
) -> DatasetSource:
    """Build a record of a dataset's location and loading options that is valid from any working directory.

    `data`, `part`, `alpha`, `seed` and the reading `options`, such as `target` and `group`, are as in `load_data`.

    Args:
        columns: The declared (low, high) range of numeric table columns, or the categories of text columns.
        classes: All classes that may occur, if they are known in advance.
        image_shape: The (channels, height, width) for a folder of images. Defaults to the most common shape.
    """
    path = Path(data).expanduser()
    is_path = path.exists() and (len(path.parts) > 1 or path.suffix or data.partition(":")[0] not in NAMES)
    location = str(path.resolve()) if is_path else data
    source = DatasetSource(
        data=location, folder=str(Path.cwd()), reading={}, detected={}, part=part, alpha=alpha, seed=seed
    )
    return with_options(source, options, columns or {}, classes or None, image_shape)


def publish_dataset(
    name: str,
    source: DatasetSource,
    *,
    tags: Iterable[str] | None = None,
    description: str = "",
    policy: str = "locked",
    mock: str = "auto",
    on_note: Callable[[str], None] | None = None,
    dry_run: bool = False,
) -> PublishedDataset:
    """Read a dataset and publish its description. The data itself is neither copied nor sent.

    Args:
        name: The dataset name, made of lowercase letters, digits, `.`, `_` and `-`.
        source: The location and loading options of the data, see `make_dataset_source`.
        tags: The search tags. Defaults to the words of the name.
        policy: The name of an access policy preset, or the path of a TOML policy file, which is copied.
        mock: "auto" to generate mock data from the schema, or public data in the same format as the dataset.
        on_note: Callback that receives notes about anything unexpected in how a table was parsed.
        dry_run: Whether to only validate the dataset and return its description, without saving anything.

    Raises:
        UsageError: If the name is already in use or an argument is invalid.
    """
    _check_name_is_free(name)
    return _validate_and_save(name, source, normalize_tags(tags, name), description, policy, mock, on_note, dry_run)


def update_dataset(
    name: str,
    *,
    columns: Mapping[str, ColumnDeclaration] | None = None,
    classes: tuple[str, ...] | None = None,
    image_shape: tuple[int, int, int] | None = None,
    tags: Iterable[str] | None = None,
    description: str | None = None,
    policy: str | None = None,
    mock: str | None = None,
    on_note: Callable[[str], None] | None = None,
    **options: Unpack[ReadOptions],
) -> PublishedDataset:
    """Reload a published dataset and update its description with the arguments that are not None.

    A column that is not published yet stays private, unless the arguments declare it or make it the target.

    Args:
        options: The reading options to replace, see `load_data`.

    Raises:
        UsageError: If the data or an argument is invalid. The published dataset is then unchanged.
    """
    previous = get_published_dataset(name)
    chosen = [*(columns or {}), *filter(None, [options.get("target")])]
    # Only inherited entries are lifted, so a column that this call both names and ignores is rejected.
    source = with_options(stop_ignoring(previous.source, chosen), options, columns or {}, classes, image_shape)
    if previous.schema.columns:
        source = keep_columns_private(source, previous, chosen, on_note)
    return _validate_and_save(
        name,
        source,
        previous.tags if tags is None else normalize_tags(tags, name),
        previous.description if description is None else description,
        policy,
        mock,
        on_note,
    )


def replace_dataset(
    old_name: str,
    name: str,
    source: DatasetSource,
    *,
    description: str,
    policy: str,
    on_note: Callable[[str], None] | None = None,
    dry_run: bool = False,
) -> PublishedDataset:
    """Publish a dataset in place of another one, with the same tags. The arguments are those of `publish_dataset`.

    The old dataset is only withdrawn, which closes its requests, if the name or the file changes.
    """
    previous = get_published_dataset(old_name)
    has_default_tags = previous.tags == normalize_tags(None, old_name)
    tags = normalize_tags(None, name) if has_default_tags else previous.tags
    if name != old_name:
        _check_name_is_free(name)
    save = partial(_validate_and_save, name, source, tags, description, policy, "auto", on_note)
    if not dry_run and (name, source.data) != (old_name, previous.source.data):
        save(dry_run=True)  # an invalid replacement leaves the old dataset published
        withdraw_dataset(old_name)
    return save(dry_run=dry_run)


def _check_name_is_free(name: str) -> None:
    if name in read_published_datasets():
        raise UsageError(
            f"a dataset named {name!r} is already published. Change it with '{command_line('dataset update', name)}', "
            "or choose another name."
        )


def _validate_and_save(
    name: str,
    source: DatasetSource,
    tags: tuple[str, ...],
    description: str,
    policy: str | None,
    mock: str | None,
    on_note: Callable[[str], None] | None = None,
    dry_run: bool = False,
) -> PublishedDataset:
    """Read and validate a dataset and save its description, keeping the current `policy` or `mock` if None."""
    if not NAME_PATTERN.fullmatch(name):
        raise UsageError(f"{name!r} is not a valid dataset name. Use lowercase letters, digits, '.', '_' and '-'.")
    policy_toml = None if policy is None else policy_text(policy)
    previous = read_published_datasets().get(name)
    source = msgspec.structs.replace(source, preparation=None)
    rules = None if policy_toml is None or policy is None else parse_policy(policy_toml, policy)

    # Read the data and infer its schema.
    examples: tuple[Examples, ...] = ()
    if _needs_no_target(source, rules, previous) and mock in (None, "auto"):
        source, schema, table = infer_schema_without_target(source)
        notes = table.notes
        samples = len(table.frame)
        mock_samples = None
    else:
        source, schema, data = infer_schema(source)
        notes = data.notes
        examples = (data.train, data.test)
        samples = len(data.train) if source.part is None else len(source.load().train)
        mock_samples = _choose_mock(mock, source, data, previous)
    if on_note is not None:
        for note in notes:
            on_note(f"{Path(source.data).name}: {note}")

    dataset = PublishedDataset(
        name=name,
        source=source,
        schema=schema,
        samples=samples,
        tags=tags,
        description=description,
        fingerprint=source.fingerprint(),
        stamp=source.file_stats(),
        mocked=mock_samples is not None,
        sample=None if mock_samples is None else encode_mock_sample(mock_samples),
    )
    if dry_run:
        _validate_card(dataset)
        return dataset

    # Record which rows are published, so that changes and overlaps with other datasets can be detected.
    requested = [entry for entry in open_release_log().entries if entry.request]
    if schema.columns:
        has_answered = any((entry.what, entry.data) == ("totals", source.data) for entry in requested)
        dataset = with_row_version(dataset, previous, has_answered=has_answered)
    if on_note is not None and previous is not None and dataset.amendments > previous.amendments:
        on_note(
            f"the rows have changed since an earlier answer, which makes this amendment {dataset.amendments}. The "
            "owners must approve each study plan again, and analyses of the changed columns will withhold some rows."
        )
    store_row_hashes(source.data, examples, others={entry.data for entry in requested})

    _save_dataset(dataset, policy_toml, mock_samples)
    return dataset


def _save_dataset(dataset: PublishedDataset, policy_toml: str | None, mock_samples: Examples | None) -> None:
    """Write a dataset's files. If `policy_toml` is None, keep the policy; if `mock_samples` is, delete the mock."""
    with catalog_lock():
        _validate_card(dataset)
        make_private_folder(dataset.folder)
        with explain_write_errors(dataset.folder):
            if policy_toml is not None:
                atomic_files.write(dataset.policy_path, policy_toml.encode(), mode=PRIVATE_FILE_MODE)
            if mock_samples is not None:
                atomic_files.write(dataset.folder / MOCK_FILE, encode_mock(mock_samples), mode=PRIVATE_FILE_MODE)
            # Writing this file publishes the dataset. It is written last, so a dataset is never published without its
            # policy.
            JsonFile(dataset.folder / DATASET_RECORD_FILE, PublishedDataset, layout="indented").write(dataset)
            if mock_samples is None:
                (dataset.folder / MOCK_FILE).unlink(missing_ok=True)


def _needs_no_target(source: DatasetSource, policy: DatasetPolicy | None, previous: PublishedDataset | None) -> bool:
    """Return whether a table without a target is only meant for statistics and fits. `policy` is the new one."""
    if source.target or source.part or not is_table(source.data, None):
        return False
    if policy is None:
        return previous is not None
    return "train" not in policy.kinds and not policy.graphs and bool(policy.kinds or previous)


def _choose_mock(
    mock: str | None, source: DatasetSource, data: Data, previous: PublishedDataset | None
) -> Examples | None:
    """Return the owner's mock samples, which are the previous ones if `mock` is None."""
    if mock is not None:
        return None if mock == "auto" else _load_mock(mock, source, data)
    if previous is None or not previous.mocked:
        return None
    samples = previous.load_mock()
    _reject_private_rows(samples, data, source, "the mock data")  # check again, because the data may have changed
    return samples


def _load_mock(mock_name: str, source: DatasetSource, data: Data) -> Examples:
    """Load mock data with the dataset's preprocessing, and check that it matches but contains no real rows."""
    encoding = source.preparation or (source.image_preprocessing if Path(mock_name).expanduser().is_dir() else None)
    unsplit: ReadOptions = {"group": NO_GROUP, "time": NO_TIME, "task": None, "if_present": True}  # a mock needs no IDs
    options = source.options | unsplit if source.preparation else ReadOptions()
    mock = load_data(mock_name, encoding=encoding, reading_version=source.reading_version, **options)
    examples = _all_samples(mock)
    _reject_private_rows(examples, data, source, mock_name)
    mock_format, data_format = _describe_format(mock), _describe_format(data)
    if mock_format != data_format:
        raise DataError(
            f"the mock data {mock_name} has {mock_format}, but the dataset has {data_format}. Provide mock data in "
            "the same format as the dataset."
        )
    return examples


def _describe_format(data: Data) -> str:
    """Describe a dataset's input dtype and shape, task and number of outputs, for an error message."""
    dtype = str(data.train.inputs.dtype).removeprefix("torch.")
    shape = "×".join(map(str, data.input_shape))
    return f"{dtype} inputs of shape {shape} for {data.task} with {pluralize(data.outputs, 'output')}"


def _reject_private_rows(mock: Examples, data: Data, source: DatasetSource, mock_name: str) -> None:
    """Raise `DataError` if mock data contains rows of the private dataset.

    Rows are also detected if their channel dimension was moved or dropped.
    """
    table = None if source.preparation is None else decode_table_preprocessing(source.preparation)
    rows, private = mock.inputs, _all_samples(data).inputs
    if table is not None and data.train.rows is not None:  # a split by group and time leaves out some rows
        private = torch.from_numpy(encode_inputs(data.train.rows.table, table))
    if rows.ndim == 4 and rows.shape[1:] == (*private.shape[2:], *private.shape[1:2]):
        rows = rows.movedim(3, 1)
    if rows[:1].numel() != private[:1].numel():
        return
    copied_rows = count_copied_rows(rows.reshape(len(rows), *private.shape[1:]), private, table)
    if copied_rows:
        raise DataError(
            f"{copied_rows} of the {len(mock)} rows in {mock_name} are exact or rescaled copies of private rows, but "
            "mock data is public. Remove these rows, or use --mock auto."
        )


def _all_samples(data: Data) -> Examples:
    """Concatenate the training and test samples of a dataset."""
    train, test = data.train, data.test
    return Examples(torch.cat([train.inputs, test.inputs]), torch.cat([train.targets, test.targets]))


def normalize_tags(raw_tags: Iterable[str] | None, name: str) -> tuple[str, ...]:
    """Split tags into unique lowercase words, or derive valid tags from `name` if `raw_tags` is None."""
    if raw_tags is None:
        raw_tags = [word for word in re.split(r"[._-]+", name) if len(word) <= MAX_TAG_LENGTH][:MAX_TAGS]
    tags = tuple(dict.fromkeys(word.lstrip("#").casefold() for text in raw_tags for word in re.split(r"[\s,]+", text)))
    return tuple(tag for tag in tags if tag)


def _validate_card(dataset: PublishedDataset) -> None:
    """Raise `UsageError` if a dataset's card is invalid or would make the catalog exceed its size limits."""
    entry = dataset.to_card("a" * 52, mock_bytes=0)
    try:
        msgspec.convert(msgspec.to_builtins(entry), DatasetCard)
    except msgspec.ValidationError as error:
        problem, _, field = str(error).partition(" - at `$.")
        raise DataError(
            f"cannot publish {dataset.name!r}, because other nodes would reject the field {field.rstrip('`')} of its "
            f"description: {problem}"
        ) from error
    others = [other for name, other in read_published_datasets().items() if name != dataset.name]
    if len(others) >= MAX_DATASETS:
        raise UsageError(
            f"{len(others)} datasets are already published, and the limit is {MAX_DATASETS}. Withdraw one with 'p2pfl "
            "dataset remove NAME'."
        )
    check_catalog_size((dataset, *others), (other.card for other in read_published_models().values()))
