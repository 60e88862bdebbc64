"""Wraps a data loader so that an epoch has a given number of batches."""

from collections.abc import Callable, Iterator
from typing import Any

from p2pfl.errors import UsageError

EpochObserver = Callable[[Iterator[Any], int], Iterator[Any]]  # takes an epoch's batches and their number


class RepeatedLoader:
    """A loader that passes over another one again and again until its epoch is full, and shares its attributes."""

    def __init__(self, loader: Any, length: int, observe: EpochObserver | None = None) -> None:
        self._length = length
        self._is_repeated = length != len(loader)
        self._observe = observe
        self.__wrapped__ = loader  # last, because later attributes are set on the loader

    def __len__(self) -> int:
        return self._length if self._is_repeated else len(self.__wrapped__)

    def __iter__(self) -> Iterator[Any]:
        batches = self._repeat() if self._is_repeated else iter(self.__wrapped__)
        return batches if self._observe is None else self._observe(batches, len(self))

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # `copy` looks these up before the object has a loader
            raise AttributeError(name)
        return getattr(self.__wrapped__, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if "__wrapped__" in vars(self):
            setattr(self.__wrapped__, name, value)
        else:
            super().__setattr__(name, value)

    def _repeat(self) -> Iterator[Any]:
        loader = self.__wrapped__
        is_accelerated = hasattr(loader, "gradient_state")  # Accelerate steps the optimizer at the end of its loader
        count = 0
        while True:
            count_before = count
            for batch in loader:
                count += 1
                if is_accelerated:
                    loader.end_of_dataloader = count == self._length
                yield batch
                if count == self._length:
                    if is_accelerated:
                        loader.end()
                    return
            if count == count_before:
                raise UsageError("the training loader has yielded no batch. Pass a loader that can be iterated again.")


def count_batches(loader: Any) -> int:
    """Return the length of a loader, or 0 if it has none."""
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return 0


def count_examples(loader: Any) -> int:
    """Return the number of samples that a loader draws from, at all ranks together, or 0 if that is unknown."""
    sampler = getattr(loader, "sampler", None)
    samples = getattr(sampler, "indices", getattr(loader, "dataset", None))  # `SubsetRandomSampler` has indices
    return count_batches(sampler if isinstance(sampler, list | range) else samples)
