"""Reads a Dataset once, to find its classes and to decide whether a copy in memory can replace it."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch.utils.data import TensorDataset

from p2pfl.data.lazy_examples import Collate, LazyExamples, TensorSamples, collate_samples, split_inputs_and_targets
from p2pfl.errors import DataError, P2pflError
from p2pfl.runtime.random_state import fork_global_rngs, global_rng_states

MAX_CACHED_BYTES = 1 << 29  # the largest dataset that is copied into memory
_REREAD_SAMPLES = 1000  # the number of samples that are read twice, to detect a dataset's private random generator
_STREAM_ITEMS = 4096  # the number of items of a stream that are read to find its classes


@dataclass(frozen=True)
class Scan:
    """What is known about a dataset after reading it.

    Attributes:
        given: The samples as the user provided them, or None if a model cannot use them without conversion.
        inputs: All inputs, or only the first if `reason` is set. None if they do not form one array.
        targets: All targets, or only the first if they were not needed. None if they do not form one array.
        reason: Why a copy in memory cannot replace the dataset, as a clause for messages. Empty if it can.
    """

    given: LazyExamples | None
    inputs: Any
    targets: Any
    reason: str = ""

    @property
    def is_complete(self) -> bool:
        """Whether `inputs` and `targets` can replace the dataset."""
        return not self.reason

    @property
    def has_classes(self) -> bool:
        """Whether every target is one class name or one class index."""
        if self.targets is None or tuple(self.targets.shape[1:]) not in ((), (1,)):
            return False
        kind = _to_array(self.targets[:0]).dtype.kind
        return kind in "US" or (kind in "biu" and not (self.targets < 0).any())


def scan_samples(role: str, examples: LazyExamples, *, needs_classes: bool) -> Scan:
    """Read a dataset's samples one by one, keeping as much as fits in memory.

    Args:
        role: The name of the dataset in error messages.
        needs_classes: Whether to read all samples of a large dataset for their classes.

    Raises:
        DataError: If the dataset raises an exception.
    """
    if not len(examples) and not examples.is_stream:
        raise DataError(f"the {role} set contains no samples")
    try:
        with fork_global_rngs(seed=0):
            return _scan_stream(examples) if examples.is_stream else _scan(examples, needs_classes)
    except P2pflError:
        raise
    except Exception as error:  # a custom dataset can raise any exception
        raise DataError(f"reading a sample of the {role} set failed: {type(error).__name__}: {error}") from error


def _scan_stream(examples: LazyExamples) -> Scan:
    """Return the first input and the first targets of a stream, which determine the size of a model."""
    first_input = _try_array(examples.batch(torch.arange(1))[0])
    items = replace(examples.with_period(1), loader=replace(examples.loader, workers={}, drop_last=False))
    targets = [_try_array(batch.targets) for batch in islice(items.batches(items.indices, 1), _STREAM_ITEMS)]
    inputs = None if first_input is None else first_input[:1]
    return Scan(examples, inputs, _try_concatenate(targets), "the samples come from an IterableDataset")


def _scan(examples: LazyExamples, needs_classes: bool) -> Scan:
    """Read a dataset that has indices, and find out whether a copy in memory can replace it."""
    count = len(examples)
    collate = examples.loader.collate
    # The order of samples that never change must not depend on whether a copy is used.
    constant = replace(examples, shuffles_like_loader=False)
    reason = "the DataLoader drops the last batch" if examples.loader.drop_last else ""

    # Tensors are already in memory, and can be read as one batch.
    if collate is None and type(examples.samples) in (TensorDataset, TensorSamples):
        x, y = (part.cpu() if isinstance(part, torch.Tensor) else None for part in examples.batch(torch.arange(count)))
        return Scan(constant, x, y, _irregularity(x, y) or reason)

    # The first sample shows whether the dataset fits in memory. If not, at most its classes are read.
    rng_states = global_rng_states()
    inputs, targets = read_arrays([examples[0]], collate)
    has_classes = Scan(given=None, inputs=None, targets=targets).has_classes
    sample_bytes = sum(array.nbytes for array in (inputs, targets) if array is not None)
    if count * sample_bytes > MAX_CACHED_BYTES:
        reason = f"the Dataset is larger than {MAX_CACHED_BYTES >> 20} MiB"
        if has_classes and needs_classes:
            _, targets = _read_all(examples, first_input=None)
        elif has_classes:
            inputs = targets = None
        is_random = rng_states != global_rng_states()
        return Scan(examples if is_random else constant, inputs, targets, reason)

    if inputs is not None and collate is not None:  # a collate function may pad the samples to each other
        inputs, targets = read_arrays([examples[index] for index in range(count)], collate)
    elif inputs is not None or has_classes:
        inputs, targets = _read_all(examples, inputs)

    is_random = rng_states != global_rng_states() or _changes_between_reads(examples)
    if is_random:
        reason = "the Dataset returns different samples in each epoch"
    if targets is not None and targets.dtype.kind == "f":
        targets = torch.from_numpy(targets)
    return Scan(examples if is_random else constant, inputs, targets, _irregularity(inputs, targets) or reason)


def _read_all(examples: LazyExamples, first_input: npt.NDArray[Any] | None) -> tuple[Any, Any]:
    """Return the inputs, if they all have the shape of `first_input`, and the targets, with one sample in transit."""
    inputs = None if first_input is None else np.empty((len(examples), *first_input.shape[1:]), first_input.dtype)
    targets = []
    for index in range(len(examples)):
        sample_input, sample_target = read_arrays([examples[index]], examples.loader.collate)
        targets.append(sample_target)
        if inputs is None or sample_input is None or sample_input.shape[1:] != inputs.shape[1:]:
            inputs = None
        else:
            inputs = inputs.astype(np.result_type(inputs, sample_input), copy=False)
            inputs[index] = sample_input[0]
    return inputs, _try_concatenate(targets)


def _changes_between_reads(examples: LazyExamples) -> bool:
    """Return whether a sample differs when it is read twice, as it does if the dataset has its own generator."""
    for index in range(0, len(examples), -(-len(examples) // _REREAD_SAMPLES)):
        first, second = (read_arrays([examples[index]], examples.loader.collate) for _ in range(2))
        if any(a is not None and (b is None or a.tobytes() != b.tobytes()) for a, b in zip(first, second, strict=True)):
            return True
    return False


def _irregularity(inputs: Any, targets: Any) -> str:
    """Return a clause that names the part of the samples that is not one array, or "" if both parts are."""
    if inputs is not None and targets is not None:
        return ""
    part = "inputs" if inputs is None else "targets"
    return f"the {part} are not one array of the same shape for every sample"


def read_arrays(samples: list[Any], collate: Collate | None) -> tuple[Any, Any]:
    """Return the inputs and the targets of samples as arrays [n, …], with None for a part that is not one array."""
    inputs: Any
    targets: Any
    if collate is not None:
        inputs, targets = split_inputs_and_targets(collate_samples(samples, collate))
        inputs, targets = _batch_as_array(inputs, len(samples)), _batch_as_array(targets, len(samples))
    else:
        inputs, targets = zip(*map(split_inputs_and_targets, samples), strict=True)
        inputs, targets = _try_stack(inputs), _try_stack(targets)
    if inputs is not None and inputs.dtype.kind in "US":
        inputs = None
    return inputs, targets


def _batch_as_array(part: Any, sample_count: int) -> npt.NDArray[Any] | None:
    """Return the collated inputs or targets as an array, or None unless they have one row for each sample."""
    if not isinstance(part, torch.Tensor | np.ndarray):
        return None
    array = _try_array(part)
    if array is None or array.shape[:1] != (sample_count,):
        return None
    return array


def _try_stack(values: Iterable[Any]) -> npt.NDArray[Any] | None:
    """Stack values along a new first axis, or return None unless all are arrays of one shape."""
    rows = []
    for value in values:
        array = _try_array(value)
        if array is None:
            return None
        rows.append(array[None])
    return _try_concatenate(rows)


def _try_concatenate(arrays: list[Any]) -> npt.NDArray[Any] | None:
    is_regular = all(array is not None and array.ndim and array.shape[1:] == arrays[0].shape[1:] for array in arrays)
    return np.concatenate(arrays) if is_regular else None


def _try_array(value: Any) -> npt.NDArray[Any] | None:
    """Convert a tensor, a number, a string, an image or a list of such values of one shape to an array."""
    if isinstance(value, tuple | list) and any(isinstance(item, torch.Tensor | np.ndarray) for item in value):
        return _try_stack(value)
    try:
        array = _to_array(value)
    except ValueError, TypeError, RuntimeError:
        return None
    return None if array.dtype == object or hasattr(value, "keys") else array


def _to_array(value: Any) -> npt.NDArray[Any]:
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu()
        value = (value.float() if value.dtype == torch.bfloat16 else value).numpy()
    return np.asarray(value)
