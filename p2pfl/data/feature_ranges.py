"""Gives datasets from LIBSVM files the same features. Equal indices always mean the same feature.

A file omits zeros, so it shows neither how many features there are, nor whether their indices start at 0 or at 1.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from torch.nn import functional

from p2pfl.data.examples import JSON, Data, Examples
from p2pfl.data.sparse_examples import SparseExamples, require_dense_memory

FIRST_INDEX = "first_index"  # key in `Data.preparation`: the index that the first input has in a LIBSVM file
_MAX_BATCH_SAMPLES = 1024  # that an evaluation makes dense at once


def feature_indices(preparation: Mapping[str, JSON], input_shape: Sequence[int]) -> range:
    """Return the indices that the inputs have in their LIBSVM file, or an empty range for any other data."""
    first = preparation.get(FIRST_INDEX)
    if not isinstance(first, int) or first not in (0, 1) or len(input_shape) != 1:
        return range(0)
    return range(first, first + input_shape[0])


def common_indices(ranges: Sequence[range]) -> range:
    """Return the smallest range that contains all others, or an empty range if any of them is empty."""
    if not all(ranges):
        return range(0)
    return range(min(each.start for each in ranges), max(each.stop for each in ranges))


def with_common_features(train: Data, test: Data) -> tuple[Data, Data]:
    """Give both datasets the features of both, if they come from LIBSVM files. The first gets any notes."""
    ranges = [feature_indices(data.preparation, data.input_shape) for data in (train, test)]
    train, test = (with_features(data, common_indices(ranges))[0] for data in (train, test))
    return replace(train, notes=(*train.notes, *alignment_notes(ranges))), test


def with_features(data: Data, indices: range) -> tuple[Data, tuple[str, ...]]:
    """Return a dataset from a LIBSVM file with the features of a model, and a note if that removes some of its own.

    Other data is returned unchanged, and so is all data if `indices` is empty.

    Raises:
        DataError: The dataset with these features does not fit in memory.
    """
    own = feature_indices(data.preparation, data.input_shape)
    if not (own and indices) or own == indices:
        return data, ()
    is_sparse = isinstance(data.train, SparseExamples)
    require_input_memory(data.name, len(data.train) + len(data.test), indices, is_sparse)
    padding = (own.start - indices.start, indices.stop - own.stop)  # a negative value removes features
    train, test = (_pad(part, padding) for part in (data.train, data.test))
    preparation: dict[str, JSON] = {**data.preparation, "shape": [len(indices)], FIRST_INDEX: indices.start}
    converted = replace(data, train=train, test=test, input_shape=(len(indices),), preparation=preparation)
    note = (
        f"the file has the features {own[0]} to {own[-1]}, but the model has only {indices[0]} to {indices[-1]}, so "
        "the others are ignored"
    )
    return converted, (note,) if min(padding) < 0 else ()


def _pad(examples: Examples, padding: tuple[int, int]) -> Examples:
    if isinstance(examples, SparseExamples):
        return examples.padded(*padding)
    return examples.with_tensors(functional.pad(examples.inputs, padding), examples.targets)


def require_input_memory(name: str, samples: int, indices: range, is_sparse: bool) -> None:
    """Raise `DataError` if the samples of a file do not fit in memory, or one batch of them if they stay sparse."""
    require_dense_memory(name, min(samples, _MAX_BATCH_SAMPLES) if is_sparse else samples, len(indices))


def alignment_notes(ranges: Sequence[range]) -> Iterator[str]:
    """Yield a note if datasets with these ranges may give one input of the model different meanings."""
    distinct = [each for each in dict.fromkeys(ranges) if each]
    if len(distinct) > 1 and not all(ranges):
        common = common_indices(distinct)
        yield (
            "the LIBSVM files have different features, but other data is used too, so all inputs are matched by "
            f"position. Append :features={'' if common.start else '0-'}{common[-1]} to each LIBSVM file."
        )
        return
    for own in distinct:
        if own.start == 0 and range(1, own.stop + 1) in distinct:
            yield (
                f"one file has the features 0 to {own[-1]}, and another has 1 to {own.stop}. Equal indices are read as "
                "the same feature, so check that all files count from the same number."
            )
