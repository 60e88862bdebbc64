"""Counts a site's classes in the batches that its loop trains on."""

import hashlib
from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor, strided

from p2pfl.limits import MIN_ROWS
from p2pfl.protocol.loop_roster import MAX_COUNTED_CLASSES

TARGET_KEYS = ("labels", "label", "target", "targets", "y", "class")


class ClassCounter:
    """Estimates the rows of each class from the first pass over a loader. Without classes, it counts nothing.

    Attributes:
        rows: The rows of each class at this site.
        disclosed: The part of `rows` that other members may learn.
    """

    def __init__(self, rows: int, batches: int) -> None:
        """Count one pass of `batches`. `rows` is the size of the site's data, or 0 if that is unknown."""
        self._site_rows = rows
        self._batches = batches
        self._targets: list[Any] = []  # read once in a round, because reading waits for a GPU
        self._seen_batches = 0
        self._counted_batches = 0
        self._counts: Counter[int] = Counter()
        self._has_classes = True
        self.rows: dict[int, int] = {}
        self.disclosed: dict[int, int] = {}

    def add(self, batch: Any) -> None:
        """Record the targets of the loop's next batch."""
        if not self._has_classes or self._seen_batches == self._batches:
            return
        targets = _find_targets(batch)
        if _has_one_value_per_sample(targets):
            self._seen_batches += 1
            self._targets.append(targets.detach().clone() if isinstance(targets, Tensor) else targets)
        else:  # tokens or masks
            self._has_classes = False

    def update(self) -> None:
        """Renew the estimate, but only after many more batches, so that no difference describes a few rows."""
        seen = self._seen_batches
        has_doubled = 2 * self._counted_batches <= seen <= self._batches / 2
        if not self._targets or not (has_doubled or seen == self._batches):
            return
        self._counted_batches = seen
        while self._targets:
            classes = _read_classes(self._targets.pop())
            self._has_classes = self._has_classes and bool(classes)
            self._counts.update(classes)
        if not self._has_classes:
            self.rows = {}
            self.disclosed = {}
            return
        factor = self._site_rows / self._counts.total() if self._site_rows else self._batches / seen
        self.rows = _scale(self._counts, factor)
        self.disclosed = _scale(_without_small_counts(self._counts), factor)


def _find_targets(batch: Any) -> Any:
    """Return a batch's entry with a target's name, or the one that follows the inputs. Others may identify people."""
    if isinstance(batch, Mapping):
        return next((batch[key] for key in TARGET_KEYS if key in batch), None)
    if not isinstance(batch, list | tuple):
        return None
    return next((entry for entry in batch[1:] if not _describes_tokens(entry, batch[0])), None)


def _describes_tokens(entry: Any, inputs: Any) -> bool:
    """Return whether an entry has one value for each token of the inputs, as an attention mask does."""
    if not (_is_dense(entry) and _is_dense(inputs)):
        return False
    return bool(inputs.ndim == 2 and not inputs.is_floating_point() and entry.shape == inputs.shape)


def _is_dense(entry: Any) -> bool:
    return isinstance(entry, Tensor) and entry.layout == strided and not entry.is_nested


def _has_one_value_per_sample(entry: Any) -> bool:
    if _is_dense(entry) or (isinstance(entry, np.ndarray) and entry.dtype.kind in "biufU"):
        return bool(entry.ndim == 1 or tuple(entry.shape[1:]) == (1,))
    return isinstance(entry, list | tuple) and all(isinstance(value, str | int) for value in entry)


def _read_classes(targets: Any) -> list[int]:
    """Return a number for each sample's class, or none if the targets are amounts."""
    values = targets if isinstance(targets, list | tuple) else targets.flatten().tolist()
    if any(not isinstance(value, str | int) and value not in (0, 1, -1) for value in values):
        return []
    return [_number_of(value) for value in values]


def _number_of(target: str | float) -> int:
    if isinstance(target, str):
        return int.from_bytes(hashlib.blake2b(target.encode(errors="replace"), digest_size=4).digest())
    return int(target)


def _without_small_counts(counts: Counter[int]) -> dict[int, int]:
    """Leave out the rare classes. If they have few rows together, hide that number in the largest class."""
    if len(counts) > MAX_COUNTED_CLASSES:
        return {}
    common = {number: rows for number, rows in counts.most_common() if rows >= MIN_ROWS}
    rest = counts.total() - sum(common.values())
    if common and rest < MIN_ROWS:
        largest = next(iter(common))
        common[largest] += rest
    return common


def _scale(counts: Mapping[int, int], factor: float) -> dict[int, int]:
    return {number: max(1, round(rows * factor)) for number, rows in sorted(counts.items())}
