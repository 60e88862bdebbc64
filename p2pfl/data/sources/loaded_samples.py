"""Recovers the dataset behind samples from `load_data`, so that they can be converted to an agreed schema."""

from dataclasses import dataclass, replace
from functools import reduce
from typing import Any

import msgspec
import torch
from torch.utils.data import ConcatDataset, DataLoader, Subset

from p2pfl.data.examples import Data, Examples, Reading
from p2pfl.data.from_python import to_data, unwrap_dataloader
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.schema.convert import renumber_classes
from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
from p2pfl.errors import DataError
from p2pfl.specs.matching import respell


@dataclass(frozen=True, eq=False)
class LoadedSamples:
    """Training and test samples that `load_data` has read from files.

    Attributes:
        data: Both in one encoding. Without test samples, its test set is empty.
        train: The training samples as the user has passed them, for example in a DataLoader.
        test: The test samples in the same way, or None.
        has_own_test_encoding: Whether `test` is encoded differently from `data.test`.
        is_partition: Whether the samples are a partition of a file that all peers have.
    """

    data: Data
    train: Any
    test: Any
    has_own_test_encoding: bool
    is_partition: bool

    def as_given(self, converted: Data) -> tuple[Any, Any]:
        """Return the training and test samples of a conversion of `data`, with the settings of the user's loaders."""
        train, test = self.train, self.test
        if converted.train is not self.data.train:
            train = with_loader_of(train, converted.train)
        if test is not None and (converted.test is not self.data.test or self.has_own_test_encoding):
            test = with_loader_of(test, converted.test)
        return train, test


def find_loaded_samples(train: Any, test: Any = None) -> LoadedSamples | None:
    """Return the dataset behind unmodified samples from `load_data`, also in a Subset or a DataLoader, or else None.

    Raises:
        DataError: If the test samples were read from a table that lacks the target or the classes' task.
    """
    if isinstance(train, Data):
        test = train.test if test is None and len(train.test) else test
        train = train.train
    test = test.test if isinstance(test, Data) else test
    samples = _flatten(train)
    if samples is None or samples.reading is None:
        return None
    data = replace(samples.reading.description, train=samples, test=samples.subset(torch.arange(0)))
    joined = data if test is None else with_test_samples(data, test)
    if joined is None:
        return None
    test_reading = joined.test.reading
    return LoadedSamples(joined, train, test, test_reading is None, samples.reading.is_partition)


def with_test_samples(data: Data, test: Any) -> Data | None:
    """Return a dataset with other test samples in its encoding, or None if their own encoding is unknown.

    Tensors are taken to have the encoding of a table already. Classes that only the test samples have are appended.
    """
    samples = _flatten(test)
    is_table = data.preparation.get("kind") == "table"
    if samples is None or samples.reading is None:
        tensors = to_data(data.train, test) if is_table else None
        is_plain = tensors is not None and type(tensors.test) is Examples and tensors.task == data.task
        if tensors is None or not is_plain or tensors.outputs > data.outputs:
            return None
        tensors.test.rows = None
        return replace(data, test=tensors.test)
    own = replace(samples.reading.description, train=samples, test=samples)
    if have_same_encoding(own, data):
        return replace(data, test=samples)
    if (own.task, own.preparation.get("kind")) != (data.task, data.preparation.get("kind")):
        return None
    own_labels = respell(own.labels, data.labels)
    labels = tuple(dict.fromkeys((*data.labels, *own_labels)))
    data = replace(data, labels=labels, outputs=len(labels) or data.outputs)
    if not is_table:
        return replace(data, test=renumber_classes(replace(own, labels=own_labels), labels)[0].test)
    from p2pfl.data.tables.encoding.samples import encode_samples

    table = msgspec.structs.replace(decode_table_preprocessing(data.preparation), labels=labels)
    encoded = encode_samples(samples, decode_table_preprocessing(own.preparation), table)
    return replace(data, test=encoded, preparation=msgspec.to_builtins(table))


def have_same_encoding(first: Data, second: Data) -> bool:
    """Return whether equal inputs and targets mean the same in two datasets."""
    return (first.labels, first.preparation) == (second.labels, second.preparation)


def with_loader_of(source: Any, samples: Examples) -> Examples:
    """Return the samples with the settings of `source`, if that is a DataLoader."""
    return LazyExamples.wrap(samples, unwrap_dataloader(source)[1]) if isinstance(source, DataLoader) else samples


def _flatten(source: Any) -> Examples | None:
    """Return the samples that a source selects from one result of `load_data`. A subclass may transform them."""
    if isinstance(source, Examples):
        return source if source.reading is not None and _is_as_read(source, source.reading) else None
    if isinstance(source, DataLoader):
        try:
            return _flatten(unwrap_dataloader(source)[0])
        except DataError:  # the learner reports it
            return None
    if type(source) is Subset and (whole := _flatten(source.dataset)) is not None:
        return whole.subset(torch.as_tensor(source.indices, dtype=torch.int64))
    if type(source) is ConcatDataset:
        parts = [part for part in map(_flatten, source.datasets) if part is not None]
        if len(parts) == len(source.datasets) and all(part.reading is parts[0].reading for part in parts):
            joined = reduce(lambda first, second: first.followed_by(second), parts)
            joined.reading = parts[0].reading
            return joined
    return None


def _is_as_read(samples: Examples, reading: Reading) -> bool:
    """Return whether a table's tensors still follow from its cells. Encoding them anew would undo a user's change."""
    if reading.description.preparation.get("kind") != "table" or samples.rows is None:
        return True
    from p2pfl.data.tables.encoding.samples import encode_samples

    table = decode_table_preprocessing(reading.description.preparation)
    encoded = encode_samples(samples, table, table)
    return torch.equal(encoded.inputs, samples.inputs) and torch.equal(encoded.targets, samples.targets)
