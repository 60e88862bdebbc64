"""Reads the partitions of a `Partitioner` or a `FederatedDataset` of the library Flower Datasets."""

import copy
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from p2pfl.data.examples import Data


@dataclass(frozen=True)
class FlowerPartitions:
    """The partitions by client name, which are Hugging Face datasets or, if `are_indices` is set, lists of indices."""

    partitions: dict[Any, Any]
    are_indices: bool
    key: str  # the column that defines the clients, if any
    test: Any  # the test split of a `FederatedDataset`, or None


def read_partitions(source: Any, train: Any, load_data: Callable[[], Data]) -> FlowerPartitions:
    """Return the partitions of `source`, which is a `Partitioner` or a `FederatedDataset`.

    A partitioner without a dataset divides `train` if that is a Hugging Face dataset. Otherwise it divides the training
    labels of `load_data()`, and the partitions are sample indices.
    """
    partitioner = source
    test = None
    if hasattr(source, "partitioners"):  # a `FederatedDataset`, which has a partitioner per split
        by_split = source.partitioners
        partitioner = by_split.get("train") or next(iter(by_split.values()))
        if "train" in by_split:
            with suppress(ValueError):  # there is no such split
                test = source.load_split("test")

    partitioner = copy.deepcopy(partitioner)  # it accepts a dataset only once
    are_indices = False
    if not partitioner.is_dataset_assigned():
        is_hugging_face_dataset = hasattr(train, "column_names")
        are_indices = not is_hugging_face_dataset
        partitioner.dataset = _indexed_labels(load_data()) if are_indices else train

    parts = [partitioner.load_partition(index) for index in range(partitioner.num_partitions)]
    if are_indices:
        parts = [list(part["index"]) for part in parts]
    names = getattr(partitioner, "partition_id_to_natural_id", {})
    partitions = {names.get(index, index): part for index, part in enumerate(parts)}
    divides_by_column = "NaturalId" in type(partitioner).__name__
    key = partitioner._partition_by if divides_by_column else ""
    return FlowerPartitions(partitions, are_indices, key, test)


def _indexed_labels(data: Data) -> Any:
    """Return a Hugging Face dataset with the index and the label of every training sample."""
    import datasets  # a dependency of Flower Datasets

    targets = data.train.targets.squeeze(-1).numpy()
    return datasets.Dataset.from_dict({"index": range(len(targets)), "label": targets})
