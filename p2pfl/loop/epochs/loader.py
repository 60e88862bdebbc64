"""Wraps a data loader so that an epoch has a given number of batches."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, count, islice
from typing import Any

from p2pfl.errors import UsageError

EpochObserver = Callable[[Iterator[Any], int], Iterator[Any]]  # takes an epoch's batches and their number
_EPOCH_STRIDE = 100_003  # between the repetitions of an epoch, so that none has the order of a later epoch
_EPOCH_RANGE = 1 << 31  # NumPy takes only small seeds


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
        position = 0
        for repetition in count():
            start = position
            for batch in _reshuffled(loader, repetition) if repetition else loader:
                position += 1
                if is_accelerated:
                    loader.end_of_dataloader = position == self._length
                yield batch
                if position == self._length:
                    if is_accelerated:
                        loader.end()
                    return
            if position == start:
                raise UsageError("the training loader has yielded no batch. Pass a loader that can be iterated again.")


def _reshuffled(loader: Iterable[Any], repetition: int) -> Iterable[Any]:
    """Start another pass. A distributed sampler shuffles by its epoch, so it draws its order with another one."""
    sampler = _find_distributed_sampler(loader)
    if sampler is None:
        return loader
    epoch = sampler.epoch
    sampler.set_epoch((epoch + repetition * _EPOCH_STRIDE) % _EPOCH_RANGE)
    try:
        batches = iter(loader)
        return chain(list(islice(batches, 1)), batches)
    finally:
        sampler.set_epoch(epoch)


def _find_distributed_sampler(owner: Any) -> Any:
    """Return the `DistributedSampler`, or a sampler like it, that a loader or a batch sampler draws from, or None."""
    for name in ("batch_sampler", "sampler"):
        sampler = getattr(owner, name, None)
        if all(hasattr(sampler, attribute) for attribute in ("rank", "epoch", "set_epoch")):
            return sampler
        if sampler is not None and sampler is not owner and (inner := _find_distributed_sampler(sampler)) is not None:
            return inner
    return None


def count_batches(loader: Any) -> int:
    """Return the length of a loader, or 0 if it has none."""
    try:
        return len(loader)
    except TypeError, NotImplementedError:
        return 0


def count_examples(loader: Any) -> int:
    """Return the number of samples that a loader draws from, at all ranks together, or 0 if that is unknown."""
    sampler = getattr(loader, "sampler", None)
    samples = getattr(sampler, "indices", getattr(loader, "dataset", None))  # `SubsetRandomSampler` has indices
    return count_batches(sampler if isinstance(sampler, list | range) else samples)
