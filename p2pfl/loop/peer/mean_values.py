"""Turns the arguments of `LoopPeer.mean` into one array of sums, and the sites' totals back into such a value."""

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import inf, prod
from numbers import Real
from typing import Any, SupportsFloat

import numpy as np
import torch
from torch import Tensor

from p2pfl.errors import UsageError
from p2pfl.limits import MAX_MEAN_NUMBERS
from p2pfl.protocol.mean_request import MeanLayout, Sums

_MAX_DESCRIPTION_CHARS = 200


@dataclass(frozen=True)
class _Leaf:
    """A number, tensor or array, and the keys that lead to it."""

    keys: tuple[Any, ...]
    value: Any

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(getattr(self.value, "shape", ()))

    @property
    def dtype(self) -> Any:
        """The dtype of the mean, which is that of a division in the value's library."""
        if isinstance(self.value, Tensor):
            return self.value.dtype if self.value.is_floating_point() else torch.get_default_dtype()
        dtype = np.asarray(self.value).dtype
        return dtype if dtype.kind == "f" else np.dtype(np.float64)

    def describe(self) -> str:
        """Return a text such as "'mean': float32[13]"."""
        keys = "".join(f"{str(key)!r}: " for key in self.keys)
        return f"{keys}{str(self.dtype).removeprefix('torch.')}{list(self.shape) or ''}"

    def read(self) -> Sums:
        value = self.value.detach().cpu().double().numpy() if isinstance(self.value, Tensor) else self.value
        return np.asarray(value, dtype=np.float64).ravel()

    def with_numbers(self, numbers: Sums) -> Any:
        """Return a value of the same kind that has other numbers."""
        array = numbers.reshape(self.shape)
        if isinstance(self.value, Tensor):
            return torch.from_numpy(array.copy()).to(self.dtype).to(self.value.device)
        if isinstance(self.value, np.ndarray):
            return array.astype(self.dtype)
        return self.dtype.type(array) if isinstance(self.value, np.generic) else float(array)


class WeightedValue:
    """One site's part of a mean.

    Attributes:
        layout: What all sites' values must have in common.
        sums: What the sites add up. The order of a dictionary's keys does not matter.
    """

    def __init__(self, value: Any, weight: SupportsFloat) -> None:
        """Raise `UsageError` if the value or the weight cannot be averaged."""
        self._value = value
        self._leaves = sorted(_find_leaves(value), key=_Leaf.describe)
        count = sum(prod(leaf.shape) for leaf in self._leaves)
        if not 0 < count <= MAX_MEAN_NUMBERS:
            raise UsageError(
                f"mean() takes 1 to {MAX_MEAN_NUMBERS:,} numbers, but the value has {count:,}. Split a larger value "
                "over several calls, or reduce it first, for example to one number per channel."
            )
        description = ", ".join(map(_Leaf.describe, self._leaves))
        self.layout = MeanLayout(description[:_MAX_DESCRIPTION_CHARS], hashlib.sha256(description.encode()).digest())
        factor = _read_weight(weight)
        self.sums = np.zeros(count + 1)
        if factor:  # the mean of an empty set is NaN, which must not spread
            with np.errstate(over="ignore"):
                self.sums = factor * np.concatenate([*map(_Leaf.read, self._leaves), [1.0]])

    def mean_from(self, totals: Sums) -> Any:
        """Return the mean in the form of the value, or raise `UsageError` if no site has a weight."""
        if not totals[-1]:
            raise UsageError("mean() has no result, because every site has passed the weight 0.")
        ends = np.cumsum([prod(leaf.shape) for leaf in self._leaves])
        with np.errstate(all="ignore"):
            parts = np.split(totals[:-1] / totals[-1], ends[:-1])
            means = {leaf.keys: leaf.with_numbers(part) for leaf, part in zip(self._leaves, parts, strict=True)}
        return _replace_leaves(self._value, means)


def _find_leaves(value: Any, keys: tuple[Any, ...] = ()) -> Iterator[_Leaf]:
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from _find_leaves(item, (*keys, key))
    elif _is_real(value):
        yield _Leaf(keys, value)
    else:
        kind = f"{type(value).__name__} of {value.dtype}" if hasattr(value, "dtype") else type(value).__name__
        place = f"the entry {keys[-1]!r}" if keys else "the value"
        raise UsageError(
            f"mean() cannot average {place}, whose type is {kind}. Pass a real number, a dense tensor, a NumPy array, "
            "or a dictionary of them."
        )


def _is_real(value: Any) -> bool:
    if isinstance(value, Tensor):
        return value.layout == torch.strided and not value.is_complex()
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind in "biuf"
    return isinstance(value, Real)


def _replace_leaves(value: Any, means: Mapping[tuple[Any, ...], Any], keys: tuple[Any, ...] = ()) -> Any:
    if isinstance(value, Mapping):
        return {key: _replace_leaves(item, means, (*keys, key)) for key, item in value.items()}
    return means[keys]


def _read_weight(weight: SupportsFloat) -> float:
    numbers = _Leaf((), weight).read() if _is_real(weight) else np.empty(0)
    if len(numbers) != 1 or not 0 <= numbers[0] < inf:
        raise UsageError(f"the weight of mean() must be one finite number of at least 0, but it is {weight!r}.")
    return float(numbers[0])
