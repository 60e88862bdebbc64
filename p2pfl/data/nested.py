"""Operates on the tensors in a batch, which may be a tensor or nested dicts, tuples and lists of tensors."""

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import is_dataclass
from types import SimpleNamespace
from typing import Any

import torch
from torch.nn.utils.rnn import PackedSequence

_MAX_LISTED_ITEMS = 4  # maximum number of list items shown in a message


def map_tensors(function: Callable[[torch.Tensor], Any], value: Any, other: Callable[[Any], Any] | None = None) -> Any:
    """Return a copy of a nested value with `function` applied to each tensor, and `other` to any other object."""
    if isinstance(value, torch.Tensor):
        return function(value)
    if isinstance(value, Mapping):
        entries = {name: map_tensors(function, item, other) for name, item in value.items()}
        is_model_output = hasattr(value, "__dataclass_fields__")  # as returned by Hugging Face models
        return type(value)(**entries) if is_model_output else entries
    if isinstance(value, tuple | list) and not isinstance(value, PackedSequence):
        items = [map_tensors(function, item, other) for item in value]
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)  # named or plain sequence
    if (
        (is_dataclass(value) or isinstance(value, SimpleNamespace))
        and hasattr(value, "__dict__")
        and not hasattr(value, "to")
    ):
        duplicate = copy.copy(value)
        vars(duplicate).update(map_tensors(function, vars(value), other))
        return duplicate
    return value if other is None else other(value)


def tensors_in(value: Any) -> list[torch.Tensor]:
    """Return the tensors in a nested value."""
    found: list[torch.Tensor] = []
    map_tensors(found.append, value)
    return found


def concatenate(batches: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Join batches of the given sizes into one batch of the same structure.

    Tensors whose shapes differ between batches, and lists with one item per sample, become one list of samples.
    """
    first = batches[0]
    if isinstance(first, Mapping):
        return {name: concatenate([batch[name] for batch in batches], sizes) for name in first}
    if isinstance(first, torch.Tensor):
        if not first.ndim:
            return torch.stack(list(batches))
        sample_shapes = {batch.shape[1:] for batch in batches}
        if len(sample_shapes) == 1:
            return first if len(batches) == 1 else torch.cat(list(batches))
    elif first is None:
        return None
    elif not isinstance(first, tuple | list):  # any other object cannot be split into samples
        return list(batches)
    elif all(_has_batched_fields(batch, len(first), size) for batch, size in zip(batches, sizes, strict=True)):
        fields = [concatenate(field, sizes) for field in zip(*batches, strict=True)]
        is_named_tuple = hasattr(first, "_fields")
        return type(first)(*fields) if is_named_tuple else tuple(fields)
    return [sample for batch in batches for sample in batch]


def _has_batched_fields(batch: Sequence[Any], fields: int, size: int) -> bool:
    """Return whether a tuple consists of fields that each cover the whole batch, rather than of samples."""
    return len(batch) == fields and (fields != size or all(tensor.shape[:1] == (size,) for tensor in tensors_in(batch)))


def describe_tensors(value: Any) -> str:
    """Format the dtype and shape of a tensor, or of each tensor in a dict or list, for an error message."""
    if isinstance(value, torch.Tensor):
        return f"{str(value.dtype).removeprefix('torch.')} {list(value.shape)}"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{name}: {describe_tensors(item)}" for name, item in value.items()) + "}"
    if isinstance(value, tuple | list):
        ellipsis = ", …" if len(value) > _MAX_LISTED_ITEMS else ""
        return f"({', '.join(map(describe_tensors, value[:_MAX_LISTED_ITEMS]))}{ellipsis})"
    return type(value).__name__
