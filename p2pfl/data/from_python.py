"""Converts user-supplied arrays, DataFrames, Datasets and DataLoaders into training data.

Data has the standard form if each sample has one numeric array as its input, and a class or a row of numbers as its
target. Built-in models need this form, and only data of this form is copied into memory. All other data is read lazily.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    default_collate,
)

from p2pfl.data.examples import Array, Data, Examples, Pair, assemble, convert_batch
from p2pfl.data.lazy_examples import Collate, LazyExamples, LoaderSettings, TensorSamples
from p2pfl.data.loader_workers import PersistentWorkers
from p2pfl.data.nested import map_tensors, tensors_in
from p2pfl.data.scanning import Scan, read_arrays, scan_samples
from p2pfl.data.sparse_examples import SparseExamples, assemble_sparse
from p2pfl.data.tokenized import wrap_tokenizer_output
from p2pfl.errors import DataError, RecipeError
from p2pfl.lazy_torch import on_cpu
from p2pfl.types import JSON

_MAX_TEST_STREAM_ITEMS = 100_000  # a test stream with more items is assumed to be endless
_MAX_EXACT_FLOAT32_INT = 1 << 24  # float32 represents all integers up to this value exactly
_UNLABELED = 255  # the usual value of a pixel without a label in a segmentation mask
_WORKER_ARGUMENTS = ("num_workers", "worker_init_fn", "prefetch_factor", "timeout", "multiprocessing_context")


@dataclass(frozen=True)
class LearnerDatasets:
    """A peer's local training and test datasets, ready to be passed to a learner."""

    train: Examples | None
    test: Examples | None
    labels: tuple[str, ...] = ()  # class names, if the targets were strings


def to_data(train: Data | Any, test: Any = None, name: str = "own", *, needs_classes: bool = True) -> Data:
    """Convert user-supplied samples into a `Data` object.

    Samples are copied into memory if they have one numeric input and a class or numbers as their target. A Dataset is
    read lazily instead if it is random or large.

    Args:
        train: The training samples: an `(inputs, targets)` pair of arrays, tensors, DataFrames or Series, a Dataset, a
            DataLoader, or a `Data` object.
        test: The test samples, in the same formats. If omitted, the test set is empty, unless `train` is a `Data`
            object that has one.
        name: The name of the dataset, also used in error messages.
        needs_classes: Whether to find the class of every sample, even if that takes a pass over a large Dataset.

    Raises:
        DataError: If the samples have an unsupported format or invalid values.
    """
    if isinstance(train, Data):
        if test is None:
            return train
        return replace(train, test=to_data(train.train, test, train.name).test)

    # Without test samples, the training samples take their place until the form of the data is known.
    test = _with_columns_ordered_like(train, test)
    data = _sparse_data(name, train, train if test is None else test)
    if data is None:
        train_scan = _scan("train", train, needs_classes)
        test_scan = train_scan if test is None else _scan("test", test, needs_classes)
        data = _standard_data(name, train_scan, test_scan) or _lazy_data(name, train_scan, test_scan)

    # Samples from a table keep their source rows, so that validation can keep their groups together.
    data.train.rows = train.rows if isinstance(train, Examples) else None
    if test is None:
        return replace(data, test=data.train.subset(torch.arange(0)))
    data.test.rows = test.rows if isinstance(test, Examples) else None
    return data


def _sparse_data(name: str, train: Any, test: Any) -> Data | None:
    """Return the dataset of two sets of sparse samples with the same features, or None for any other samples."""
    are_sparse = isinstance(train, SparseExamples) and isinstance(test, SparseExamples)
    if not are_sparse or train.matrix.shape[1] != test.matrix.shape[1]:
        return None
    return assemble_sparse(name, (train.matrix, train.targets), (test.matrix, test.targets))


def _with_columns_ordered_like(train: Any, test: Any) -> Any:
    """Return `test` with its input columns in the order of `train`, if both are DataFrames with the same columns."""
    if not is_array_pair(train) or not is_array_pair(test):
        return test
    train_inputs, _ = train
    test_inputs, test_targets = test
    if not hasattr(train_inputs, "columns") or not hasattr(test_inputs, "columns"):
        return test
    if set(train_inputs.columns) == set(test_inputs.columns) and train_inputs.columns.is_unique:
        return test_inputs[train_inputs.columns], test_targets
    return test


def loaded_paths(*sources: object) -> frozenset[str]:
    """Return the files and folders that `load_data` has read samples from. See `loaded_examples`."""
    return frozenset(examples.origin for examples in loaded_examples(*sources))


def check_independent_rows(*sources: object) -> None:
    """Raise `RecipeError` if one private row could have changed how `load_data` has read or split the others."""
    parts = loaded_examples(*sources)
    if any(part.rows is not None and part.rows.has_detected_rules for part in parts):
        raise RecipeError(
            "this run uses differential privacy, but load_data has chosen the test rows or the missing-value codes "
            "from the rows of the table, which epsilon does not cover. Load it with load_data(…, private=True)."
        )


def loaded_examples(*sources: object) -> list[Examples]:
    """Return the samples that `load_data` has read from files and folders, also inside a Subset or a DataLoader."""
    found: list[Examples] = []
    for source in sources:
        if isinstance(source, Data):
            found += loaded_examples(source.train)
        elif isinstance(source, Examples) and source.origin:
            found.append(source)
        elif isinstance(source, LazyExamples):
            found += loaded_examples(source.samples)
        elif isinstance(source, Subset | DataLoader):
            found += loaded_examples(source.dataset)
        elif isinstance(source, ConcatDataset):
            found += loaded_examples(*source.datasets)
    return found


def to_zero_based_classes(data: Data) -> Data | None:
    """Shift 1-based class indices so that they start at 0.

    Returns None if class 0 already occurs or the task is not classification.
    """
    parts = (data.train, data.test)
    if data.train.targets.is_floating_point() or any(len(part) and not int(part.targets.min()) for part in parts):
        return None
    train, test = (part.with_targets(part.targets - 1) for part in parts)
    return replace(data, train=train, test=test, outputs=data.outputs - 1, labels=data.labels[1:])


def to_learner_datasets(train: Any, test: Any) -> LearnerDatasets:
    """Convert user-supplied training and test data into the datasets that a learner uses. Datasets are not read.

    See `to_data` for the accepted formats. An argument that is None remains None in the result.

    Raises:
        DataError: If the samples have an unsupported format or invalid values.
    """
    if isinstance(train, Data):
        if test is None and len(train.test):
            test = train.test
        train = train.train
    if isinstance(test, Data):
        test = test.test

    # Pairs of arrays are converted together, so that they number their classes alike.
    pairs = [part for part in (train, test) if is_array_pair(part)]
    labels: tuple[str, ...] = ()
    if all(_is_valid_tensor_pair(pair) for pair in pairs):
        converted = [Examples(*pair) for pair in pairs]
        for part, pair in zip(converted, pairs, strict=True):
            part.given = _tensor_examples(pair) if part.inputs.dtype == torch.uint8 else None
    else:
        data = to_data(pairs[0], pairs[1] if len(pairs) > 1 else None, "your data")
        converted = [data.train, data.test]
        if _is_string_array(_to_target_array("the targets", pairs[0][1])):
            labels = data.labels

    def as_examples(role: str, source: Any) -> Examples | None:
        if is_array_pair(source):
            return converted.pop(0)
        return None if source is None else to_examples(role, source)

    return LearnerDatasets(as_examples("train", train), as_examples("test", test), labels)


def to_examples(role: str, source: Any) -> Examples:
    """Wrap a Dataset, a DataLoader or nested tensors without converting them. `role` is "train" or "test".

    Raises:
        DataError: If the format is unsupported.
    """
    if isinstance(source, Examples):
        return source
    settings = LoaderSettings()
    if isinstance(source, DataLoader):
        source, settings = unwrap_dataloader(source)
    source = wrap_tokenizer_output(source)
    if _are_nested_arrays(source):
        return _tensor_examples(source)

    has_indices = hasattr(source, "__getitem__") and hasattr(source, "__len__")
    if not isinstance(source, IterableDataset) and (not has_indices or _is_array(source) or isinstance(source, str)):
        raise DataError(
            f"{role}: cannot read samples from an object of type {type(source).__name__}. Provide a Dataset that "
            "defines __len__, an IterableDataset, or an (inputs, targets) pair."
        )
    if _is_collection_of_datasets(source):
        raise DataError(f"{role} is a collection of datasets. To simulate one peer per dataset, pass it as clients=.")

    examples = LazyExamples.wrap(source, settings)
    if role == "test" and examples.is_stream and not examples.period:  # an evaluation must know where to stop
        length = sum(1 for _ in islice(source, _MAX_TEST_STREAM_ITEMS + 1))
        if length > _MAX_TEST_STREAM_ITEMS:
            raise DataError(
                f"the test stream {type(source).__name__} does not end within {_MAX_TEST_STREAM_ITEMS:,} samples. End "
                "it earlier, or define __len__ as the number of samples to evaluate."
            )
        examples = examples.with_period(length)
    return examples


def _is_collection_of_datasets(source: Any) -> bool:
    """Return whether `source` is a list or dict whose first item is a Dataset or a DataLoader."""
    if not isinstance(source, dict | list):
        return False
    items = source.values() if isinstance(source, dict) else source
    return isinstance(next(iter(items), None), Dataset | DataLoader)


def with_stream_length(examples: Examples, samples_per_round: int) -> Examples:
    """Give a training stream of unknown length the number of samples that one round reads.

    Raises:
        DataError: If `samples_per_round` is 0, because the number of steps is not set.
    """
    if not isinstance(examples, LazyExamples) or not examples.is_stream or examples.period:
        return examples
    if not samples_per_round:
        raise DataError(
            f"the IterableDataset {type(examples.samples).__name__} has no length, so epochs are undefined. Set the "
            "number of steps per round, for example steps=100."
        )
    return examples.with_period(samples_per_round)


def _scan(role: str, source: Any, needs_classes: bool) -> Scan:
    """Read the inputs and targets of samples in any supported format. `role` is "train" or "test"."""
    if is_array_pair(source):
        inputs = _to_array(f"the inputs of {role}", source[0])
        targets = _to_target_array(f"the targets of {role}", source[1])
        is_numeric = not _is_string_array(inputs) and not _is_string_array(targets) and len(inputs) == len(targets)
        return Scan(_tensor_examples((inputs, targets)) if is_numeric else None, inputs, targets)
    examples = to_examples(role, source)
    if isinstance(examples, LazyExamples):
        return scan_samples(role, examples, needs_classes=needs_classes)
    return Scan(None, examples.inputs, examples.targets)


def _standard_data(name: str, train: Scan, test: Scan) -> Data | None:
    """Return the samples in the standard form, or None if they have another form that a custom model may accept."""
    if any(scan.given is not None and _nonstandard_reason(scan) for scan in (train, test)):
        return None
    if train.is_complete and test.is_complete:
        data = assemble(name, (train.inputs, train.targets), (test.inputs, test.targets))
        data.train.given, data.test.given = train.given, test.given
        return data

    # The samples cannot be copied into memory. The first input, with a placeholder target, shows their shape.
    inputs_only = assemble(name, (train.inputs[:1], np.zeros(1)), (test.inputs[:1], np.zeros(1)))
    data = _assemble_targets(name, train, test)
    reason = train.reason or test.reason
    train_part = _converted_on_demand(name, train, data.train.targets, reason)
    test_part = _converted_on_demand(name, test, data.test.targets, reason)
    return replace(
        data, train=train_part, test=test_part, input_shape=inputs_only.input_shape, preparation=inputs_only.preparation
    )


def _assemble_targets(name: str, train: Scan, test: Scan) -> Data:
    """Return a dataset with the scanned targets and placeholder inputs, which describes the task and its classes."""
    train_pair, test_pair = ((np.zeros(len(scan.targets)), scan.targets) for scan in (train, test))
    return assemble(name, train_pair, test_pair)


def _converted_on_demand(name: str, scan: Scan, targets: torch.Tensor, reason: str) -> LazyExamples:
    """Return samples that are converted to the standard form one batch at a time."""
    given = LazyExamples.wrap(list(zip(scan.inputs, scan.targets, strict=True))) if scan.given is None else scan.given
    loader = replace(given.loader, collate=partial(_collate_standard, name, given.loader.collate))
    are_known = len(targets) == len(given) and not given.is_stream
    given = replace(given, targets=targets if are_known else given.targets, reason=reason)
    has_class_indices = not given.targets.is_floating_point()
    return replace(given, loader=loader, replaces_targets=has_class_indices, is_standard=True, given=given)


def _collate_standard(name: str, collate: Collate | None, samples: Any) -> tuple[torch.Tensor, torch.Tensor | None]:
    return convert_batch(name, *read_arrays(samples, collate))


def _lazy_data(name: str, train: Scan, test: Scan) -> Data:
    """Describe samples that do not have the standard form, and keep them as they are."""
    reason = _nonstandard_reason(train) or _nonstandard_reason(test)
    if train.given is None or test.given is None:
        raise DataError(f"{name}: the training and test samples have different forms, because {reason}")
    has_nan_targets = _has_nan_targets(train) or _has_nan_targets(test)
    train_part = replace(train.given, reason=reason, has_nan_targets=has_nan_targets)
    test_part = replace(test.given, reason=reason, has_nan_targets=has_nan_targets)
    shape = (1,) if train.inputs is None else tuple(train.inputs.shape[1:]) or (1,)
    preparation: dict[str, JSON] = {"kind": "array", "shape": list(shape)}
    data = Data(name, train_part, test_part, "regression", shape, outputs=1, labels=(), preparation=preparation)
    if train.targets is None or test.targets is None:
        return data

    # The task is classification only if the class of every sample is known, which rules out streams.
    if train.has_classes and test.has_classes and not (train_part.is_stream or test_part.is_stream):
        classes = _assemble_targets(name, train, test)
        has_class_names = _is_string_array(train.targets)
        train_part = replace(train_part, targets=classes.train.targets, replaces_targets=has_class_names)
        test_part = replace(test_part, targets=classes.test.targets, replaces_targets=has_class_names)
        return replace(classes, train=train_part, test=test_part, input_shape=shape, preparation=preparation)
    if _is_string_array(train.targets):
        raise DataError(f"{name}: the targets are text, but {reason}. Use class indices as the targets.")
    return replace(data, outputs=max(1, _count_outputs(_to_tensor(train.targets))))


def _count_outputs(targets: torch.Tensor) -> int:
    """Return the number of model outputs for targets such as masks, several labels or several time steps."""
    if targets.is_floating_point() or targets.is_complex():
        return targets[:1].numel()
    classes = np.unique(targets.numpy()).tolist()
    if targets.ndim == 2 and set(classes) <= {0, 1}:  # one output per label
        return targets.shape[1]
    is_unlabeled = classes[-1] == _UNLABELED and _UNLABELED - 1 not in classes and len(classes) > 1
    return 1 + int(classes[-2 if is_unlabeled else -1])


def _nonstandard_reason(scan: Scan) -> str:
    """Return why scanned samples cannot be converted to the standard form, or an empty string if they can."""
    if scan.inputs is None or scan.targets is None:
        return scan.reason
    inputs = _to_tensor(scan.inputs) if scan.given is not None and not _is_string_array(scan.inputs) else None
    if inputs is not None and inputs.is_complex():
        return "the inputs are complex numbers"
    if inputs is not None and inputs.dtype in (torch.int32, torch.int64) and (inputs > _MAX_EXACT_FLOAT32_INT).any():
        return f"the inputs contain integers above {_MAX_EXACT_FLOAT32_INT}"
    if scan.has_classes or not len(scan.targets):
        return ""
    targets = _to_tensor(scan.targets)
    if not targets.is_floating_point() or targets.ndim > 2:
        return f"the targets have shape {list(targets.shape)}, and are neither one class nor one row of numbers each"
    return "some targets are NaN" if _has_nan_targets(scan) else ""


def _has_nan_targets(scan: Scan) -> bool:
    # NaN marks a missing label in a tensor, and the loss may mask it. In a table, it is more likely a mistake.
    return isinstance(scan.targets, torch.Tensor) and bool(scan.targets.isnan().any())


def _tensor_examples(arrays: Any) -> LazyExamples:
    """Wrap nested arrays [n, …], or raise `DataError` if their lengths differ."""
    tensors = map_tensors(on_cpu, arrays, lambda values: _to_tensor(_to_array("the samples", values)))
    lengths = [len(tensor) for tensor in tensors_in(tensors)]
    if len(set(lengths)) > 1:
        raise DataError(
            f"the arrays of inputs and targets have different lengths, {lengths}. Give each the same length."
        )
    return replace(LazyExamples.wrap(TensorSamples(tensors)), shuffles_like_loader=False, is_fixed=True)


def _to_tensor(array: Array) -> torch.Tensor:
    if isinstance(array, torch.Tensor):
        return array
    if _is_string_array(array):
        raise DataError("text is only supported as the targets of an (inputs, targets) pair. Encode it as numbers.")
    native = np.require(array, array.dtype.newbyteorder("="), requirements=["C", "W"])
    return torch.from_numpy(native)


def unwrap_dataloader(loader: "DataLoader[Any]") -> tuple[Any, LoaderSettings]:
    """Return the dataset of a DataLoader, restricted to any subset that it samples from, and its settings."""
    samples, sampler = loader.dataset, loader.sampler
    settings = LoaderSettings(
        None if loader.collate_fn is default_collate else loader.collate_fn,
        loader.batch_size or 0,
        loader.drop_last,
        loader.batch_size is None,
        {name: getattr(loader, name) for name in _WORKER_ARGUMENTS if loader.num_workers},
        PersistentWorkers() if loader.persistent_workers else None,
    )
    if isinstance(samples, IterableDataset):
        return samples, settings
    if loader.batch_size is None or type(loader.batch_sampler) is not BatchSampler:
        raise DataError(
            "the DataLoader uses custom batching, but p2pfl builds batches from the training settings. Pass the "
            "DataLoader's dataset instead."
        )
    if isinstance(sampler, SubsetRandomSampler):
        samples = Subset(samples, list(sampler.indices))
    elif not (type(sampler) is SequentialSampler or (type(sampler) is RandomSampler and not sampler.replacement)):
        raise DataError(
            f"the DataLoader uses a {type(sampler).__name__}, but p2pfl visits every sample once per epoch. Pass the "
            "DataLoader's dataset instead, and apply any weights in the loss function."
        )
    return samples, settings


def _are_nested_arrays(source: Any) -> bool:
    """Return whether `source` is a tensor, or a tuple or dict of arrays that each contain all samples."""
    if isinstance(source, tuple | Mapping):
        items = list(source.values() if isinstance(source, Mapping) else source)
        is_tuple_of_samples = len(items) > 1 and all(isinstance(item, tuple) for item in items) and len(items) != 2
        return bool(items) and not is_tuple_of_samples and all(_is_array(x) or _are_nested_arrays(x) for x in items)
    return isinstance(source, torch.Tensor)


def is_array_pair(source: Any) -> bool:
    """Return whether `source` is an `(inputs, targets)` pair of arrays rather than a sequence of two samples."""
    if not isinstance(source, tuple | list) or len(source) != 2:
        return False
    may_be_lists = isinstance(source, tuple)  # a list of two lists is more likely to be two samples
    return all(hasattr(element, "shape") or (may_be_lists and isinstance(element, list)) for element in source)


def _is_array(source: Any) -> bool:
    """Return whether `source` is a single array or DataFrame without separate targets.

    Hugging Face datasets also have a `shape` attribute, but do not count as arrays.
    """
    return hasattr(source, "shape") and not hasattr(source, "column_names")


def _is_valid_tensor_pair(pair: Pair) -> bool:
    """Return whether the inputs and targets are tensors that `Examples` accepts without conversion."""
    inputs, targets = pair
    return (
        isinstance(inputs, torch.Tensor)
        and isinstance(targets, torch.Tensor)
        and inputs.dtype in (torch.uint8, torch.float32)
        and inputs.ndim > 1
        and (targets.dtype, targets.ndim) in ((torch.int64, 1), (torch.float32, 2))
    )


def _to_array(description: str, values: Any) -> Array:
    """Convert a DataFrame, Series, list or array to an array of numbers or strings."""
    values = on_cpu(values)
    if isinstance(values, torch.Tensor):
        return values
    if hasattr(values, "toarray"):
        raise DataError(f"{description} are a sparse matrix. Convert them to a dense array with toarray().")
    array: npt.NDArray[Any] = (
        values.to_numpy() if hasattr(values, "to_numpy") else np.asarray(values, _conversion_dtype(values))
    )
    if array.dtype == object and len({isinstance(cell, str) for cell in array.flat}) == 1:
        with suppress(ValueError):  # raised if the rows differ in length
            array = np.array(array.tolist())
    if array.dtype == object:
        dtypes: Any = getattr(values, "dtypes", {})  # the column dtypes of a DataFrame
        object_columns = (
            [str(name) for name, kind in dtypes.items() if kind.kind == "O"] if hasattr(dtypes, "items") else []
        )
        where = f" (columns: {', '.join(object_columns)})" if object_columns else ""
        raise DataError(
            f"{description} contain text, missing values or rows of different lengths{where}. Convert them to a "
            "numeric array."
        )
    return array


def _conversion_dtype(values: Any) -> type[object] | None:
    """Return the NumPy dtype for converting `values`: `object` for a list, otherwise None.

    By default, NumPy converts numbers to strings when a list contains both.
    """
    return object if isinstance(values, list) else None


def _to_target_array(description: str, values: Any) -> Array:
    array = _to_array(description, values)
    return array[:, 0] if array.ndim == 2 and array.shape[1] == 1 and _is_string_array(array) else array


def _is_string_array(array: Array) -> bool:
    return not isinstance(array, torch.Tensor) and array.dtype.kind in "US"
