"""Reads a Dataset once, to find its classes and to decide whether a copy in memory can replace it."""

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
_IRREGULAR = "the inputs are not one array of the same shape for every sample"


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
    count, collate = len(examples), examples.loader.collate
    constant = replace(examples, shuffles_like_loader=False)  # the order must not depend on whether a copy is used
    reason = "the DataLoader has a collate_fn" if collate else ""
    reason = "the DataLoader drops the last batch" if examples.loader.drop_last else reason
    if not reason and type(examples.samples) in (TensorDataset, TensorSamples):
        x, y = (part if isinstance(part, torch.Tensor) else None for part in examples.batch(torch.arange(count)))
        return Scan(constant, x, y, _IRREGULAR if x is None else _missing_targets_reason(y))
    states = global_rng_states()
    first_input, first_target = first = read_arrays([examples[0]], collate)
    if count * sum(array.nbytes for array in first if array is not None) > MAX_CACHED_BYTES:
        reason = f"the Dataset is larger than {MAX_CACHED_BYTES >> 20} MiB"
        has_classes = Scan(None, None, first_target).has_classes
        if not has_classes or not needs_classes:
            given = constant if states == global_rng_states() else examples
            return Scan(given, None if has_classes else first_input, None if has_classes else first_target, reason)
    inputs = (
        None if first_input is None else np.empty((1 if reason else count, *first_input.shape[1:]), first_input.dtype)
    )
    targets = []
    for index in range(count):
        sample_input, sample_target = read_arrays([examples[index]], collate) if index else first
        targets.append(sample_target)
        if inputs is not None and (sample_input is None or sample_input.shape[1:] != inputs.shape[1:]):
            inputs = None if collate is None else inputs  # a collate function may pad the samples
        elif inputs is not None and index < len(inputs):
            inputs = inputs.astype(np.result_type(inputs, sample_input), copy=False)
            inputs[index] = sample_input[0]
    all_targets: Any = _try_concatenate(targets)
    is_random = states != global_rng_states()
    if not is_random and not reason and inputs is not None and all_targets is not None:
        for index in range(0, count, -(-count // _REREAD_SAMPLES)):
            again = read_arrays([examples[index]], collate)
            is_random |= not all(map(_are_equal, again, (inputs[index : index + 1], targets[index])))
    reason = "the Dataset returns different samples in each epoch" if is_random else reason
    reason = _IRREGULAR if inputs is None else _missing_targets_reason(all_targets) or reason
    if all_targets is not None and all_targets.dtype.kind == "f":
        all_targets = torch.from_numpy(all_targets)
    return Scan(examples if is_random else constant, inputs, all_targets, reason)


def _missing_targets_reason(targets: Any) -> str:
    return "the targets are not one array of the same shape for every sample" if targets is None else ""


def _are_equal(a: npt.NDArray[Any] | None, b: npt.NDArray[Any]) -> bool:
    return a is not None and np.array_equal(a, b, equal_nan=b.dtype.kind == "f")


def read_arrays(samples: list[Any], collate: Collate | None) -> tuple[Any, Any]:
    """Return the inputs and the targets of samples as arrays [n, …], with None for a part that is not one array."""
    if collate is not None:
        inputs, targets = (_try_array(part) for part in split_inputs_and_targets(collate_samples(samples, collate)))
    else:
        parts = zip(*map(split_inputs_and_targets, samples), strict=True)
        arrays = ([_try_array(value) for value in values] for values in parts)
        inputs, targets = (_try_concatenate([a if a is None else a[None] for a in values]) for values in arrays)
    return None if inputs is None or inputs.dtype.kind in "US" else inputs, targets


def _try_concatenate(arrays: list[Any]) -> npt.NDArray[Any] | None:
    is_regular = all(array is not None and array.ndim and array.shape[1:] == arrays[0].shape[1:] for array in arrays)
    return np.concatenate(arrays) if is_regular else None


def _try_array(value: Any) -> npt.NDArray[Any] | None:
    """Convert a tensor, a number, a string, an image or a list of numbers to an array, and anything else to None."""
    if isinstance(value, tuple | list) and any(isinstance(item, torch.Tensor | np.ndarray) for item in value):
        return None
    try:
        array = _to_array(value)
    except (ValueError, TypeError, RuntimeError):
        return None
    return None if array.dtype == object or hasattr(value, "keys") else array


def _to_array(value: Any) -> npt.NDArray[Any]:
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu()
        value = (value.float() if value.dtype == torch.bfloat16 else value).numpy()
    return np.asarray(value)
