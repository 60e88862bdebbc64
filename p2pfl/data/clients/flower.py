"""Reads the partitions of a `Partitioner` or a `FederatedDataset` of the library Flower Datasets."""

import copy
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from p2pfl.data.examples import Data


class FlowerPartitions(NamedTuple):
    """The partitions by client name, which are Hugging Face datasets or, if `are_indices` is set, lists of indices."""

    partitions: dict[Any, Any]
    are_indices: bool
    key: str  # the column that defines the clients, if any
    test: Any  # the test split of a `FederatedDataset`, or None


def read_partitions(partitioner: Any, train: Any, load_data: Callable[[], Data]) -> FlowerPartitions:
    """Return the partitions. A partitioner without a dataset divides `train` or, if it cannot, the data's labels."""
    test = None
    if hasattr(partitioner, "partitioners"):
        federated, by_split = partitioner, partitioner.partitioners
        partitioner = by_split.get("train") or next(iter(by_split.values()))
        with suppress(ValueError):  # there is no such split
            test = federated.load_split("test") if "train" in by_split else None
    partitioner = copy.deepcopy(partitioner)  # it accepts a dataset only once
    are_indices = not partitioner.is_dataset_assigned() and not hasattr(train, "column_names")
    if are_indices:
        import datasets  # a dependency of Flower Datasets

        targets = load_data().train.targets.squeeze(-1).numpy()
        partitioner.dataset = datasets.Dataset.from_dict({"index": range(len(targets)), "label": targets})
    elif not partitioner.is_dataset_assigned():
        partitioner.dataset = train
    parts = [partitioner.load_partition(index) for index in range(partitioner.num_partitions)]
    names = getattr(partitioner, "partition_id_to_natural_id", {})
    partitions = {
        names.get(index, index): list(part["index"]) if are_indices else part for index, part in enumerate(parts)
    }
    key = partitioner._partition_by if "NaturalId" in type(partitioner).__name__ else ""  # it has no public name
    return FlowerPartitions(partitions, are_indices, key, test)
