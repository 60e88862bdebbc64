"""Records where an owner's data is stored and how to load it. This record is never sent to other nodes."""

import hashlib
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import msgspec

from p2pfl.data.tables.declarations.column import Range
from p2pfl.errors import DataError
from p2pfl.grid.catalog.schemas import sort_labels
from p2pfl.migrations.table_reading import ReadingVersion, published_reading_version
from p2pfl.recipe.read_options import ReadOptions, option_entries, read_options
from p2pfl.specs import is_file_function_reference, is_function_reference
from p2pfl.specs.matching import respell
from p2pfl.types import Missing

if TYPE_CHECKING:
    from p2pfl.data.examples import JSON, Data

FileStats: TypeAlias = tuple[int, int, int]  # file count, total size in bytes, and latest modification time


class DatasetSource(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The location of a dataset, its `load_data` options, and the owner's declarations about its contents.

    Attributes:
        data: The dataset name or function, or an absolute path.
        folder: The folder in which to look for data functions and torchvision files.
        reading: The other `ReadOptions`, with the content of the preparation file. A table's group and the start of its
            test period are fixed here at publication. See `reading_version` for None.
        detected: The `time` and `missing_code` that were found at publication, and the `missing` that they need.
        part: The partition of a random split to use, for experiments. `alpha` and `seed` control the split.
        ranges: The declared ranges of numeric columns.
        values: The declared categories of text columns.
        classes: All classes that may occur at any owner.
        preparation: The preprocessing of table rows. It may contain statistics of the private data.
        declared_shape: The (channels, height, width) that the owner declared for a folder of images.
        image_shape: The shape at which the images are loaded. None uses the shape of the first image.
    """

    data: str
    folder: str
    target: str | None = None
    missing: Missing = "refuse"
    task: Literal["classification", "regression"] | None = None
    ignore: tuple[str, ...] = ()
    reading: dict[str, Any] | None = None
    detected: dict[str, Any] | None = None
    part: tuple[int, int] | None = None
    alpha: float | None = None
    seed: int = 0
    ranges: dict[str, Range] = {}
    values: dict[str, tuple[str, ...]] = {}
    classes: tuple[str, ...] = ()
    preparation: dict[str, Any] | None = None
    declared_shape: tuple[int, int, int] | None = None
    image_shape: tuple[int, int, int] | None = None

    @property
    def options(self) -> ReadOptions:
        """All options with which the data is read."""
        chosen = self.chosen_options
        detected = read_options(self.detected or {})
        codes = (*option_entries(chosen.get("missing_code", ())), *option_entries(detected.get("missing_code", ())))
        return read_options({**detected, **chosen, "missing_code": codes})

    @property
    def chosen_options(self) -> ReadOptions:
        """The options without `detected`."""
        fields = {"target": self.target, "task": self.task, "missing": self.missing, "ignore": self.ignore}
        return read_options({**fields, **(self.reading or {})})

    @property
    def reading_version(self) -> ReadingVersion:
        """The rules by which the data was read and split when it was published."""
        return published_reading_version(self.reading, self.detected)

    @property
    def image_preprocessing(self) -> "Mapping[str, JSON] | None":
        """The preprocessing specification for a folder of images, or None for other data."""
        from p2pfl.data.images.loading import image_preprocessing

        if self.image_shape is None:
            return None
        declared = (self.reading or {}).get("preparation", {})
        levels = declared if declared.get("kind") == "image" else {}  # the range of images with more than 8 bits
        return {**levels, **image_preprocessing(self.image_shape, "image_size" in self.options)}

    @property
    def path(self) -> Path | None:
        """The path of the data file or folder, or None for a built-in dataset or a function."""
        return Path(self.data) if Path(self.data).is_absolute() and not is_function_reference(self.data) else None

    def load(self, preparation: "Mapping[str, JSON] | None" = None, *, all_partitions: bool = False) -> "Data":
        """Load the dataset from its recorded location.

        Args:
            preparation: The table preprocessing agreed on for a training run. Defaults to the dataset's own.
            all_partitions: Whether to load all samples instead of only the selected partition.

        Raises:
            DataError: If the data is missing or no longer matches the declarations.
        """
        from p2pfl.data.sources.load import load_data

        if is_function_reference(self.data) and self.folder not in sys.path:
            sys.path.append(self.folder)
        data = load_data(
            str(Path(self.folder, self.data)) if is_file_function_reference(self.data) else self.data,
            part=None if all_partitions else self.part,
            alpha=None if all_partitions else self.alpha,
            seed=self.seed,
            encoding=preparation or self.preparation or self.image_preprocessing,
            root=Path(self.folder) / "data",
            private=self.reading_version.publishes_as_private,
            reading_version=self.reading_version,
            **(self.options | {"task": None} if self.preparation else self.options),  # the encoding defines the task
        )
        return relabel(data, sort_labels(self.classes)) if self.classes and self.preparation is None else data

    def file_stats(self) -> FileStats | None:
        """Return the count, total size and latest modification time of the data files, for change detection.

        Returns None if the data is not stored in files, and raises `DataError` if a file is inaccessible.
        """
        if self.path is None:
            return None
        try:
            stats = [file.stat() for file in _list_files(self.path)]
        except OSError as error:
            raise _read_error(self.path, error) from error
        return (
            len(stats),
            sum(file_stat.st_size for file_stat in stats),
            max((file_stat.st_mtime_ns for file_stat in stats), default=0),
        )

    def fingerprint(self) -> str:
        """Return a hash of the contents of all data files, or "" if the data is not stored in files.

        Raises:
            DataError: If a file cannot be read.
        """
        if self.path is None:
            return ""
        digest = hashlib.blake2b(digest_size=16)
        try:
            for file in _list_files(self.path):
                digest.update(
                    f"{file.relative_to(self.path)}\0{file.stat().st_size}\0".encode(errors="surrogateescape")
                )
                with file.open("rb") as stream:
                    while chunk := stream.read(1 << 20):
                        digest.update(chunk)
        except OSError as error:
            raise _read_error(self.path, error) from error
        return digest.hexdigest()


def _list_files(path: Path) -> Iterator[Path]:
    if not path.is_dir():
        yield path
        return
    yield from (file for file in sorted(path.rglob("*")) if file.is_file())


def _read_error(path: Path, error: OSError) -> DataError:
    return DataError(
        f"cannot read {error.filename or path} ({error.strerror}). Restore the file, or publish the dataset again."
    )


def relabel(data: "Data", labels: tuple[str, ...]) -> "Data":
    """Renumber a dataset's classes to match a declared class list, which may contain additional classes.

    Raises:
        DataError: If the dataset has no classes, or has a class that is not in the list.
    """
    import torch

    local_labels = respell(data.labels, labels)
    undeclared = [label for label in local_labels if label not in labels]
    if data.task != "classification" or undeclared:
        problem = (
            f"contains the undeclared class {undeclared[0]!r}" if undeclared else "is not a classification dataset"
        )
        raise DataError(f"{data.name} {problem}. List all possible classes with --classes, or omit that flag.")
    new_indices = torch.tensor([labels.index(label) for label in local_labels])
    train, test = (part.with_targets(new_indices[part.targets]) for part in (data.train, data.test))
    return replace(data, train=train, test=test, labels=labels, outputs=len(labels))
