"""Defines in-memory labeled samples (`Examples`) and datasets with a training and a test set (`Data`)."""

import copy
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
import torch
from torch.utils.data import Dataset

from p2pfl.data.sample_counts import sample_counts_html
from p2pfl.data.source_rows import SourceRows
from p2pfl.errors import DataError
from p2pfl.printable import pluralize
from p2pfl.specs import strip_function_directory
from p2pfl.storage.models.model_files import ModelMetadata
from p2pfl.types import JSON as JSON
from p2pfl.types import Task as Task

Measured: TypeAlias = Literal[
    "columns", "classes", "image shape", "task", "features"
]  # schema properties that can be inferred from samples, see `schema.public_schema`
Array: TypeAlias = torch.Tensor | npt.NDArray[Any]  # [n, …] inputs or targets that have not been validated yet
Pair: TypeAlias = tuple[Array, Array]  # inputs and targets of equal length

NO_CLASS = -100  # target value to ignore, the default `ignore_index` of PyTorch's cross-entropy loss

UINT8_SHAPE = "uint8_shape"  # key in `Data.preparation`: the input shape of a model that scales its own pixels
_TARGET_DIMENSIONS = {torch.int64: (1, 2), torch.float32: (2,), torch.float64: (2,)}
_GATHERED_BYTES = 1 << 17  # batches copied at once: a small copy has overhead, and a round may not use a large one
_CHUNK_BYTES = 1 << 22
_TEST_KEY_THRESHOLD = (1 << 63) // 5  # one fifth of the value range of `derive_seed`


class Batch(NamedTuple):
    """The inputs, the targets and the number of samples of a batch. The targets are None if the data has none."""

    inputs: Any
    targets: Any
    size: int


class Reading(NamedTuple):
    """How `load_data` has read samples from a file or folder.

    Attributes:
        description: The dataset without its samples. It has the classes and the preprocessing.
        is_partition: Whether the training samples are a partition of a file that all peers have.
    """

    description: "Data"
    is_partition: bool


class Examples(Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """An in-memory dataset of input and target tensors.

    uint8 inputs are converted to float32 one batch at a time.

    Attributes:
        given: The same samples as the user provided them, if they were converted. See `learning.step.model_data`.
        rows: The table rows that the samples were encoded from, if there are any.
        reading: What the tensors mean, as long as they have the encoding that `load_data` gave them.
        checksums: A checksum of each sample's image file (int64, [n]), or None if the samples are not files.
        has_measured_columns: Whether the samples are encoded with scales and categories computed from their table.
    """

    given: "Examples | None" = None
    rows: SourceRows | None = None
    reading: Reading | None = None
    checksums: torch.Tensor | None = None
    has_measured_columns: bool = False

    def __init__(
        self, inputs: torch.Tensor, targets: torch.Tensor, origin: str = "", held_by: torch.Tensor | None = None
    ) -> None:
        """Wrap an input tensor and a target tensor without copying them, except from a GPU to the CPU.

        Args:
            inputs: Tensor of shape [n, …] and dtype uint8, float32 or float64. uint8 values are scaled to [0, 1] in
                batches.
            targets: Class indices (int64, [n]), regression targets (floats, [n, k]), or one class index for each of
                the k positions of a sequence (int64, [n, k]). `NO_CLASS` marks sequence positions without a target.
            origin: The file or folder that the samples were loaded from, if known.
            held_by: The data owner of each sample (int64, [n]) as an index into `Data.holders`, or None if the samples
                have no owners.

        Raises:
            DataError: If a dtype or shape is unsupported, or the two tensors differ in length.
        """
        if inputs.dtype not in (torch.uint8, torch.float32, torch.float64) or inputs.ndim < 2:
            raise DataError(
                f"the inputs have dtype {inputs.dtype} and shape {list(inputs.shape)}. Convert them to uint8 or "
                "float32 with shape [n, …]."
            )
        if targets.ndim not in _TARGET_DIMENSIONS.get(targets.dtype, ()):
            raise DataError(
                f"the targets have dtype {targets.dtype} and shape {list(targets.shape)}. Convert them to int64 with "
                "shape [n], or to float32 with shape [n, k]."
            )
        if len(inputs) != len(targets):
            raise DataError(
                f"got {pluralize(len(inputs), 'input')} but {pluralize(len(targets), 'target')}. Provide one target "
                "per input."
            )
        self.inputs = inputs.cpu()
        self.targets = targets.cpu()
        self.origin = origin
        self.held_by = held_by

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        return scale_pixels(self.inputs[index]), self.targets[index]

    def __repr__(self) -> str:
        return f"Examples(inputs {list(self.inputs.shape)}, targets {list(self.targets.shape)})"

    @property
    def classes(self) -> int:
        """The number of classes, computed as the highest class index plus one, or 0 for regression targets."""
        return 0 if self.targets.is_floating_point() or not len(self) else 1 + int(self.targets.max())

    @property
    def first_input(self) -> torch.Tensor:
        """The stored input [1, …] of the first sample, which shows the shape and the dtype of all."""
        return self.inputs[:1]

    def select_inputs(self, indices: torch.Tensor) -> torch.Tensor:
        """Return a copy of the stored inputs at the given indices."""
        return self.inputs.index_select(0, indices)  # copies whole rows, and is several times faster than indexing

    def input_chunks(self) -> Iterator[torch.Tensor]:
        """Yield the stored inputs of all samples in order, a few megabytes at a time."""
        rows = max(1, _CHUNK_BYTES // max(1, self.first_input.nbytes))
        return map(self.select_inputs, torch.split(torch.arange(len(self)), rows))

    def batch(self, indices: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return copies of the inputs (float32, [k, …]) and the targets at the given indices."""
        return scale_pixels(self.select_inputs(indices)), self.targets[indices]

    def tensors(self) -> tuple[Any, Any]:
        """Return the inputs and the targets of all samples, as they are stored."""
        return self.inputs, self.targets

    def subset(self, indices: torch.Tensor) -> "Examples":
        """Return a new dataset with copies of the samples at `indices`, in that order."""
        held_by = None if self.held_by is None else self.held_by[indices]
        part = Examples(self.inputs[indices], self.targets[indices], self.origin, held_by)
        part.given = None if self.given is None else self.given.subset(indices)
        part.rows = None if self.rows is None else self.rows.subset(indices.numpy())
        part.checksums = None if self.checksums is None else self.checksums[indices]
        part.has_measured_columns = self.has_measured_columns
        part.reading = self.reading
        return part

    def with_tensors(self, inputs: torch.Tensor, targets: torch.Tensor) -> "Examples":
        """Return the same samples in another encoding."""
        encoded = Examples(inputs, targets, self.origin, self.held_by)
        encoded.rows, encoded.checksums = self.rows, self.checksums
        encoded.has_measured_columns = self.has_measured_columns
        return encoded

    def without_rows(self) -> "Examples":
        """Return the samples without their source table, which has columns that must stay on this machine."""
        samples = copy.copy(self)
        samples.rows = samples.reading = None
        return samples

    def with_targets(self, targets: torch.Tensor) -> "Examples":
        """Return the same inputs with other targets."""
        relabeled = self.with_tensors(self.inputs, targets)
        relabeled.given = None if self.given is None else self.given.with_targets(targets)
        return relabeled

    def followed_by(self, other: "Examples") -> "Examples":
        """Return a new dataset with these samples and then those of `other`."""
        held_by = None if self.held_by is None or other.held_by is None else torch.cat([self.held_by, other.held_by])
        inputs, targets = torch.cat([self.inputs, other.inputs]), torch.cat([self.targets, other.targets])
        pooled = Examples(inputs, targets, self.origin, held_by)
        pooled.rows = None if self.rows is None else self.rows.followed_by(other.rows)
        pooled.checksums = self._pooled_checksums(other)
        pooled.has_measured_columns = self.has_measured_columns or other.has_measured_columns
        return pooled

    def _pooled_checksums(self, other: "Examples") -> torch.Tensor | None:
        return (
            None if self.checksums is None or other.checksums is None else torch.cat([self.checksums, other.checksums])
        )

    def shuffle(self, generator: torch.Generator) -> torch.Tensor:
        """Return the indices of all samples in the random order of one epoch."""
        return torch.randperm(len(self), generator=generator)

    def batches(
        self, order: torch.Tensor, batch_size: int, generator: torch.Generator | None = None
    ) -> Iterator[Batch]:
        """Yield the samples at the indices `order` in batches. `generator` seeds any worker processes."""
        batches_per_copy = max(1, _GATHERED_BYTES // (batch_size * max(1, self.first_input.nbytes)))
        for indices in torch.split(order, batches_per_copy * batch_size):
            inputs, targets = (torch.split(values, batch_size) for values in self.batch(indices))
            yield from map(Batch, inputs, targets, map(len, targets), strict=False)

    def fingerprint(self) -> str:
        """Return a platform-independent hash (32 hex digits) of the shapes, dtypes and values of the samples."""
        digest = hashlib.blake2b(digest_size=16)
        for first, chunks in ((self.first_input, self.input_chunks()), (self.targets[:1], [self.targets])):
            digest.update(f"{first.dtype}{[len(self), *first.shape[1:]]};".encode())
            for chunk in chunks:
                values = chunk.contiguous().numpy()
                little_endian = values.astype(values.dtype.newbyteorder("<"), copy=False)
                digest.update(little_endian.reshape(-1).view(np.uint8).data)
        return digest.hexdigest()


@dataclass(frozen=True)
class Data:
    """A dataset that is ready for training: one peer's training set, and a test set common to all peers.

    Attributes:
        name: The name of the dataset, as shown in messages.
        train: The training samples.
        test: The test samples.
        task: "classification" or "regression".
        input_shape: The shape of one input, such as (channels, height, width).
        outputs: The number of classes, or number of values in a regression target.
        labels: The class names; empty for regression.
        preparation: The preprocessing for new inputs; its "kind" determines the other keys.
        groups: The number of equal-sized blocks in the training set, one per peer; 0 if it is not grouped.
        notes: The messages about loading decisions that the user may not expect.
        holders: The names of the natural data owners, such as hospitals.
        personal: Whether each data owner's model is personalized and tested on that owner's samples.
        fold: The cross-validation fold used as the test set, such as "2/5"; empty for the default split.
        measured: The schema properties that were inferred from the samples.
        public_classes: The class folder names or declared classes, if `labels` were inferred.
        left_out: The samples of classes that the network does not use. Its labels continue those of this dataset.
        option_hints: The notes about a table that suggest a command-line option.
        encoding_version: For a table, the version of the encoding of `auto` that it was read with, or else 0.
        details: The notes about a table that need no check, such as that spaces around values were removed.
    """

    name: str
    train: Examples
    test: Examples
    task: Task
    input_shape: tuple[int, ...]
    outputs: int
    labels: tuple[str, ...]
    preparation: Mapping[str, JSON]
    groups: int = 0
    notes: tuple[str, ...] = ()
    holders: tuple[str, ...] = ()
    personal: bool = False
    fold: str = ""
    measured: frozenset[Measured] = frozenset()
    public_classes: tuple[str, ...] = ()
    left_out: "Data | None" = None
    option_hints: tuple[str, ...] = ()
    encoding_version: int = 0
    details: tuple[str, ...] = ()

    def for_owner(self, name: str) -> "Data":
        """Return the training and test samples that belong to the data owner `name`."""
        owner_index = self.holders.index(name)
        parts = []
        for part in (self.train, self.test):
            assert part.held_by is not None  # if a dataset has data owners, every sample has an owner
            parts.append(part.subset(torch.nonzero(part.held_by == owner_index)[:, 0]))
        return replace(self, train=parts[0], test=parts[1], holders=())

    @property
    def main_notes(self) -> tuple[str, ...]:
        """The notes that are not mere details."""
        return tuple(note for note in self.notes if note not in self.details)

    def __repr__(self) -> str:
        """Summarize the sample counts and classes of the dataset, omitting its preprocessing."""
        is_text = self.preparation.get("kind") == "text"
        task_summary = (
            "regression" if self.task == "regression" else f"{self.outputs:,} {'words' if is_text else 'classes'}"
        )
        if 0 < len(self.labels) <= 10:
            task_summary = f"classes {', '.join(self.labels)}"
        owner_summary = f", {len(self.holders)} data owners" if self.holders else ""
        return (
            f"Data({self.name}: {pluralize(len(self.train), 'training sample')}, "
            f"{pluralize(len(self.test), 'test sample')}, {task_summary}{owner_summary})"
        )

    def _repr_html_(self) -> str:
        """Return an HTML table of sample counts per class and data owner, for display in notebooks."""
        unit = {"text": "words", "image": "pixels"}.get(str(self.preparation.get("kind")), "numbers")
        title = f"{self.name}: each input has {' × '.join(map(str, self.input_shape))} {unit}"
        parts = [("training set", self.train), ("test set", self.test)]
        splits = [(name, part.targets, part.held_by) for name, part in parts]
        return sample_counts_html(title, splits, self.labels, self.holders)

    def model_metadata(self, model: str = "", round: int = 0) -> ModelMetadata:
        """Return the metadata to store in the file of a model trained on this dataset.

        Folder paths are removed from the model and dataset names, because the model file may be sent to other people.

        Args:
            model: The name of the model.
            round: The training round that produced the model.
        """
        rows, reading = self.train.rows, {}
        if "columns" in self.measured and rows is not None and rows.rules is not None:  # never in private training
            reading = msgspec.json.decode(msgspec.json.encode(rows.rules.for_model_file()))
        return ModelMetadata(
            model=strip_function_directory(model),
            input_shape=self.input_shape,
            outputs=self.outputs,
            task=self.task,
            labels=self.labels,
            preparation=dict(self.preparation),
            reading=reading or msgspec.UNSET,
            data=strip_function_directory(self.name),
            round=round,
            fold=self.fold or msgspec.UNSET,
            encoding_version=self.encoding_version if self.encoding_version > 1 else msgspec.UNSET,
        )


def is_sequences(targets: torch.Tensor) -> bool:
    """Return whether the targets contain one class index per sequence position."""
    return targets.ndim == 2 and targets.dtype == torch.int64


def scale_pixels(values: torch.Tensor) -> torch.Tensor:
    """Convert uint8 values to float32 values from 0 to 1, and return any others unchanged."""
    if values.dtype != torch.uint8:
        return values
    # CUDA would multiply by the reciprocal of a number, which gives other bits than the CPU's division.
    divisor = 255 if values.is_cpu else torch.full((), 255.0, dtype=torch.float32, device=values.device)
    return values.to(torch.float32).div_(divisor)


def hold_back(
    samples: Iterable[bytes], fold: int = 0, *, whole: bool = False
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return shuffled training and test indices, holding out about 20% of the samples by content hash.

    Both sets contain at least one sample. Duplicate samples are distinguished by their occurrence number. Adding or
    removing one sample therefore changes the training set by at most one sample, as differential privacy requires.
    Peers with the same file get the same test set.

    Args:
        samples: The content of each sample.
        fold: A seed for the hash. Each value holds out different samples.
        whole: Whether to hold out all samples, however few. The training set then repeats the first sample.

    Raises:
        DataError: If there are fewer than 5 samples.
    """
    if whole and (count := sum(1 for _ in samples)):
        return np.arange(1), np.arange(count)
    digests = bytearray()
    for sample in samples:
        digests += sample_digest(sample)
    return hold_back_digests(bytes(digests), fold)


def sample_digest(content: bytes) -> bytes:
    """Return the 16 bytes that stand for a sample in `hold_back_digests`."""
    return hashlib.blake2b(content, digest_size=16).digest()


def hold_back_digests(digests: bytes, fold: int = 0) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return the result of `hold_back`, given the concatenated `sample_digest` of each sample."""
    if len(digests) < 5 * 16:
        raise DataError(
            f"cannot hold out 20% of only {pluralize(len(digests) // 16, 'sample')} for testing. Provide at least 5 "
            "samples."
        )
    keys = _sort_keys(digests, fold)
    order = np.argsort(keys)
    test_size = min(max(1, int((keys < _TEST_KEY_THRESHOLD).sum())), len(keys) - 1)
    return order[test_size:], order[:test_size]


def _sort_keys(digests: bytes, fold: int) -> npt.NDArray[np.int64]:
    """Return a pseudorandom sort key for each 16-byte sample digest.

    The key equals `derive_seed(fold, "test part", digest, copy)`, where `copy` numbers identical digests from 1.
    """
    halves = np.frombuffer(digests, dtype="<u8").reshape(-1, 2)
    order = np.lexsort(halves.T)  # a stable sort, so duplicates keep their order
    is_copy = (np.diff(halves[order], axis=0) == 0).all(axis=1)
    copies = np.ones(len(order), dtype=np.int64)
    for index in np.flatnonzero(is_copy).tolist():
        copies[order[index + 1]] = copies[order[index]] + 1
    # Hashing the common prefix only once is four times faster than calling `derive_seed` for each digest.
    prefix_hash = hashlib.blake2b(f"{fold}\x1ftest part\x1f".encode(), digest_size=8)
    keys = bytearray()
    for index, number in enumerate(copies.tolist()):
        key = prefix_hash.copy()
        key.update(b"%s\x1f%d" % (digests[16 * index : 16 * index + 16].hex().encode(), number))
        keys += key.digest()
    sort_keys: npt.NDArray[np.int64] = (np.frombuffer(bytes(keys), dtype=">u8") >> np.uint64(1)).astype(np.int64)
    return sort_keys


def assemble(name: str, train: Pair, test: Pair, labels: Sequence[str] = ()) -> Data:
    """Validate training and test arrays and combine them into a `Data` object.

    The dtype of the targets determines whether the task is classification or regression. uint8 inputs of shape [n,
    height, width] or [n, height, width, 1 or 3] are treated as images and converted to [n, channels, height, width].

    Args:
        name: The name of the dataset, also used in error messages.
        train: The training inputs and targets. Classification targets are strings or integers starting at 0. Regression
            targets are floats of shape [n] or [n, k].
        test: The test inputs and targets, in the same format.
        labels: The class names, ordered by class index. By default, the target values are used as names.

    Raises:
        DataError: If the shapes, dtypes, values or lengths are invalid or inconsistent.
    """
    x_train, x_test = _convert_inputs(name, train[0]), _convert_inputs(name, test[0])
    y_train, y_test = _to_numpy(train[1]), _to_numpy(test[1])
    if x_train.shape[1:] != x_test.shape[1:]:
        shapes = f"{list(x_train.shape[1:])} and {list(x_test.shape[1:])}"
        raise DataError(
            f"{name}: the training and test inputs have different shapes, {shapes}. Use the same shape for both."
        )
    if not len(x_train) or not len(x_test):
        raise DataError(
            f"{name} has {len(x_train)} training and {pluralize(len(x_test), 'test sample')}. Provide at least 1 of "
            "each."
        )

    has_named_classes = bool(labels)
    if y_train.dtype.kind in "US" and y_test.dtype.kind in "US":  # strings become indices into their sorted values
        has_named_classes = False
        names, inverse = np.unique(np.concatenate([y_train, y_test]), return_inverse=True)
        labels = [str(label) for label in names]
        y_train, y_test = inverse[: len(y_train)], inverse[len(y_train) :]

    has_classes = y_train.dtype.kind in "biu"  # booleans or integers
    if has_classes != (y_test.dtype.kind in "biu"):
        raise DataError(
            f"{name}: the training and test targets have different types. Use integers for both or floats for both."
        )
    task: Task = "classification" if has_classes else "regression"
    convert_targets = _convert_class_targets if has_classes else _convert_regression_targets
    train_set = Examples(torch.from_numpy(x_train), torch.from_numpy(convert_targets(name, y_train)))
    test_set = Examples(torch.from_numpy(x_test), torch.from_numpy(convert_targets(name, y_test)))

    # A model has one output per class, or per column of the regression targets.
    if task == "classification":
        outputs = 1 + max(int(train_set.targets.max()), int(test_set.targets.max()))
        if labels and len(labels) < outputs:
            raise DataError(
                f"{name} has class indices up to {outputs - 1} but only {pluralize(len(labels), 'class name')}. "
                "Provide a name for every class."
            )
        labels = tuple(labels) or tuple(str(index) for index in range(outputs))
        outputs = len(labels)
    else:
        outputs, labels = train_set.targets.shape[1], ()
        if test_set.targets.shape[1] != outputs:
            raise DataError(
                f"{name}: the training and test targets have different numbers of columns. Use the same number for "
                "both."
            )

    shape = tuple(x_train.shape[1:])
    preparation: dict[str, JSON] = {"kind": "array", "shape": list(shape)}
    if x_train.dtype == np.uint8 and len(shape) == 3:
        preparation = {"kind": "image", "channels": shape[0], "height": shape[1], "width": shape[2]}
    measured: frozenset[Measured] = frozenset(["classes"] if labels and not has_named_classes else [])
    return Data(name, train_set, test_set, task, shape, outputs, tuple(labels), preparation, measured=measured)


def convert_batch(name: str, inputs: Array, targets: Array) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Convert a batch in the same way as `assemble`. Class names become None, since a batch may lack some classes."""
    converted, targets = scale_pixels(torch.from_numpy(_convert_inputs(name, inputs))), _to_numpy(targets)
    if targets.dtype.kind in "US":
        return converted, None
    convert_targets = _convert_regression_targets if targets.dtype.kind == "f" else _convert_class_targets
    return converted, torch.from_numpy(convert_targets(name, targets))


def _to_numpy(values: Array) -> npt.NDArray[Any]:
    if isinstance(values, torch.Tensor):
        values = values.detach().cpu()
        return (values.float() if values.is_floating_point() else values).numpy()
    return np.asarray(values)


def _convert_inputs(name: str, values: Array) -> npt.NDArray[Any]:
    """Convert inputs to a contiguous, writable uint8 or float32 array of shape [n, …]."""
    array = _to_numpy(values)
    if array.dtype.kind not in "biuf" or array.ndim < 1:
        raise DataError(f"{name}: inputs with dtype {array.dtype} are not supported. Convert them to a numeric array.")
    if array.ndim == 1:
        array = array[:, None]
    if array.dtype == np.uint8:
        if array.ndim == 3:
            array = array[:, None]
        elif array.ndim == 4 and array.shape[3] in (1, 3) and array.shape[1] not in (1, 3):
            array = np.moveaxis(array, 3, 1)
    else:
        array = _to_finite_float32(name, "inputs", array)
    # torch warns about arrays that are not writable.
    return np.require(array, requirements=["C", "W"])


def _convert_class_targets(name: str, values: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
    if values.ndim == 2 and values.shape[1] == 1:
        values = values[:, 0]
    if values.ndim != 1:
        raise DataError(
            f"{name}: the integer targets have shape {list(values.shape)}. Provide one class index per sample."
        )
    if values.size and values.min() < 0:
        raise DataError(f"{name}: class index {values.min()} is negative. Number the classes starting at 0.")
    return np.require(values.astype(np.int64), requirements=["C", "W"])


def _convert_regression_targets(name: str, values: npt.NDArray[Any]) -> npt.NDArray[np.float32]:
    if values.dtype.kind != "f" or values.ndim not in (1, 2):
        raise DataError(
            f"{name}: targets with dtype {values.dtype} and shape {list(values.shape)} are not supported. Use "
            "integers or strings for classification, or floats of shape [n] or [n, k] for regression."
        )
    numbers = _to_finite_float32(name, "targets", values[:, None] if values.ndim == 1 else values)
    return np.require(numbers, requirements=["C", "W"])


def _to_finite_float32(name: str, role: str, values: npt.NDArray[Any]) -> npt.NDArray[np.float32]:
    with np.errstate(over="ignore"):
        array = values.astype(np.float32, copy=False)
    nonfinite_count = int(array.size - np.count_nonzero(np.isfinite(array)))
    if nonfinite_count:
        raise DataError(
            f"{name}: {nonfinite_count} values in the {role} are NaN or infinite as float32. Fill in, rescale or "
            "remove these values."
        )
    return array
