"""Stores the descriptions of the datasets that this machine publishes.

    catalog/NAME/dataset.json        the data's location, loading options and description
    catalog/NAME/policy.toml         the access policy, which the owner may edit
    catalog/NAME/mock.safetensors    public mock data, if the owner provided any

The files exist independently of a node, and a running node detects changes to them. Only the owner can read them. The
data itself is not copied, and is read when it is needed.
"""

import shutil
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from p2pfl.command_lines import command_line
from p2pfl.data.tables.declarations.schema_file import NO_TIME
from p2pfl.errors import DataError, UsageError
from p2pfl.grid.catalog.cards import MAX_MOCK_BYTES, MAX_NAME_LENGTH, MAX_TOTAL_MOCK_BYTES, DatasetCard, MockSample
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.catalog.source import DatasetSource, FileStats
from p2pfl.storage.files.home import create_and_lock_folder, explain_write_errors, home, read_text
from p2pfl.storage.files.json_file import JsonFile
from p2pfl.storage.files.sharing import replace_path
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.data.examples import JSON, Data, Examples

DATASET_RECORD_FILE = "dataset.json"
POLICY_FILE = "policy.toml"
MOCK_FILE = "mock.safetensors"
MODEL_RECORD_FILE = "model.json"


def catalog_folder() -> Path:
    """Return the folder for published datasets, which may not exist yet."""
    return home() / "catalog"


def models_folder() -> Path:
    """Return the folder for published models, which may not exist yet."""
    return home() / "models"


class PublishedDataset(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The local record of one dataset that this machine publishes.

    Attributes:
        samples: The exact number of training samples. Other nodes only see a rounded number.
        fingerprint: The content hash of the data files at publication time.
        stamp: The number, total size and modification time of the data files at publication time.
        mocked: Whether the owner provided mock data. Otherwise, mock data is generated from the schema.
        sample: The mock rows to include in the dataset card, or None if not even one row fits.
        rows_id: An identifier that changes only with the rows of a table. If it is empty, `source_id` counts.
        column_hashes: A hash of each column that has been published since the rows last changed.
        amendments: How often the rows have changed since the first answer.
    """

    name: str
    source: DatasetSource
    schema: Schema
    samples: int
    tags: tuple[str, ...] = ()
    description: str = ""
    fingerprint: str = ""
    stamp: FileStats | None = None
    mocked: bool = False
    sample: MockSample | None = None
    rows_id: str = ""
    column_hashes: dict[str, str] = {}
    amendments: int = 0

    @property
    def source_id(self) -> str:
        """A description of the files and of the options that can affect their rows. The split does not."""
        source = self.source
        options = sorted(item for item in (source.reading or {}).items() if item[0] not in ("group", "time"))
        values = source.data, source.part, source.alpha, source.seed, source.missing, self.fingerprint, *options
        return msgspec.json.encode(values).decode()

    @property
    def folder(self) -> Path:
        """The folder that contains the dataset's description, policy and mock data."""
        return catalog_folder() / self.name

    @property
    def policy_path(self) -> Path:
        """The path of the dataset's access policy file, which the owner may edit."""
        return self.folder / POLICY_FILE

    @property
    def policy(self) -> str:
        """The current TOML text of the dataset's access policy, or the "locked" preset if there is no file.

        Raises:
            UsageError: If the file cannot be read.
        """
        from p2pfl.grid.policy.presets import PRESETS

        return read_text(self.policy_path) or PRESETS["locked"]

    @property
    def policy_name(self) -> str:
        """The name of the preset that matches the dataset's access policy, or "custom"."""
        from p2pfl.grid.policy.presets import preset_name

        return preset_name(self.policy) or "custom"

    @property
    def rounded_samples(self) -> int:
        """The sample count rounded to one significant digit to hide individual samples, or 0 if below 10."""
        return 0 if self.samples < 10 else round(self.samples, 1 - len(str(self.samples)))

    @property
    def ledger_name(self) -> str:
        """The name of the data in the privacy ledger, which does not depend on the published name."""
        return self.source.data

    def change_warning(self) -> str:
        """Return a warning if the data files have changed since publication, or an empty string otherwise."""
        try:
            if self.source.file_stats() == self.stamp or self.source.fingerprint() == self.fingerprint:
                return ""
        except DataError as error:
            return str(error)
        return (
            f"{self.source.data} has changed since it was published. Run '{command_line('dataset update', self.name)}'."
        )

    def load_data(self, preparation: "Mapping[str, JSON] | None" = None) -> "Data":
        """Load the private data of the published dataset.

        Args:
            preparation: The table preprocessing agreed on for a training run. Defaults to the dataset's own.

        Raises:
            DataError: If the data is missing or no longer matches the published schema.
        """
        data = self.source.load(preparation)
        shape_matches = tuple(data.input_shape) == self.schema.shape
        if preparation is None and not (shape_matches and data.outputs == self.schema.outputs):
            raise DataError(
                f"the columns, shape or classes of {self.source.data} have changed since it was published. Run "
                f"'{command_line('dataset update', self.name)}'."
            )
        return data

    def without_detected_rules(self) -> "PublishedDataset":
        """Return the dataset for differential privacy, without the time split and the codes that its rows suggested."""
        if self.source.detected in (None, {}, {"time": NO_TIME}):
            return self
        source = msgspec.structs.replace(self.source, detected={"time": NO_TIME})
        return msgspec.structs.replace(self, source=source, samples=len(source.load().train))

    def load_mock(self) -> "Examples":
        """Return the owner's mock samples, or generate some from the schema if the owner provided none.

        Raises:
            UsageError: If the mock data file cannot be read.
        """
        from p2pfl.grid.catalog.mocks import generate_mock, read_mock

        return read_mock(self.folder / MOCK_FILE) if self.mocked else generate_mock(self.schema)

    def to_card(self, owner: PeerId, owner_name: str = "", mock_bytes: int = MAX_MOCK_BYTES) -> DatasetCard:
        return DatasetCard(
            owner=owner,
            owner_name=owner_name[:MAX_NAME_LENGTH],
            name=self.name,
            tags=self.tags,
            description=self.description,
            schema=self.schema,
            samples=self.rounded_samples,
            policy=self.policy_name,
            mock=None if self.sample is None else self.sample.truncate(mock_bytes),
            amendments=self.amendments,
        )


def read_published_datasets() -> dict[str, PublishedDataset]:
    """Return all datasets that this machine publishes, by name. Raises `UsageError` if a file is corrupt."""
    try:
        names = sorted(
            item.name for item in catalog_folder().iterdir() if item.is_dir() and not item.name.startswith(".")
        )
    except OSError:
        return {}
    records = {name: JsonFile(catalog_folder() / name / DATASET_RECORD_FILE, PublishedDataset).read() for name in names}
    return {name: item for name, item in records.items() if item is not None}


def get_published_dataset(name: str) -> PublishedDataset:
    """Return the locally published dataset with the given name, or raise `UsageError` if there is none."""
    datasets = read_published_datasets()
    if name not in datasets:
        from p2pfl.specs import did_you_mean_suffix

        hint = did_you_mean_suffix(name, datasets) or (
            f". The published datasets are: {', '.join(datasets)}."
            if datasets
            else ". Publish one with 'p2pfl dataset add'."
        )
        raise UsageError(f"this machine publishes no dataset named {name!r}{hint}")
    return datasets[name]


def dataset_cards(owner: PeerId, owner_name: str = "") -> tuple[DatasetCard, ...]:
    """Return the cards of all locally published datasets, with as many mock rows as fit into the catalog.

    Raises:
        UsageError: If a dataset's record is corrupt.
    """
    datasets = read_published_datasets().values()
    mock_count = sum(dataset.sample is not None for dataset in datasets)
    return tuple(dataset.to_card(owner, owner_name, MAX_TOTAL_MOCK_BYTES // max(1, mock_count)) for dataset in datasets)


def withdraw_dataset(name: str) -> None:
    """Stop publishing a dataset and close its requests, without deleting the data.

    Raises:
        UsageError: If the dataset is not published.
    """
    from p2pfl.grid.policy.queue import DATASET_REMOVED, RequestQueue
    from p2pfl.grid.policy.study_queue import close_study, read_study_requests

    folder = get_published_dataset(name).folder
    with catalog_lock():
        trash = folder.with_name(f".{name}.gone")
        with explain_write_errors(folder):
            shutil.rmtree(trash, ignore_errors=True)
            replace_path(folder, trash)  # atomic, so that no reader sees a partially deleted folder
            shutil.rmtree(trash)
    queue = RequestQueue()
    for request in queue.all():
        if request.dataset == name:
            queue.close(request.id, DATASET_REMOVED)
    for study in read_study_requests():
        if study.dataset == name:
            close_study(study, DATASET_REMOVED)


class CatalogWatcher:
    """A change detector for the published datasets, models and policies, which other processes may modify."""

    def __init__(self) -> None:
        self._last_state: object = None

    def has_changed(self) -> bool:
        """Return whether any catalog file has changed since the last call. The first call returns True.

        Each call checks the metadata of two files per dataset.
        """
        state = []
        datasets = sorted(catalog_folder().glob(f"[!.]*/{DATASET_RECORD_FILE}"))
        policies = (path.with_name(POLICY_FILE) for path in datasets)
        for file in (*datasets, *policies, *sorted(models_folder().glob(f"[!.]*/{MODEL_RECORD_FILE}"))):
            try:
                file_stat = file.stat()
            except OSError:
                continue
            state.append((str(file), file_stat.st_ino, file_stat.st_mtime_ns, file_stat.st_size))
        previous, self._last_state = self._last_state, state
        return state != previous


def catalog_lock() -> AbstractContextManager[None]:
    """Return an inter-process lock for modifying the catalog. Raises `UsageError` if locking fails."""
    return create_and_lock_folder(catalog_folder())
