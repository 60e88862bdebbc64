"""Draws a peer's training batches in an order that depends only on the seed, the seat and the round."""

from collections.abc import Iterator
from itertools import count

import torch

from p2pfl.data.examples import Batch, Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.errors import DataError
from p2pfl.learning.learner import shuffle_generator


class TrainingBatches:
    """The source of a learner's training batches.

    Attributes:
        per_epoch: The number of batches in one pass over the samples.
    """

    def __init__(self, examples: Examples, batch_size: int, seed: int, seat: str) -> None:
        self._examples = examples
        self._seed = seed
        self._seat = seat
        self._is_stream = isinstance(examples, LazyExamples) and examples.is_stream
        self._batch_size = batch_size if self._is_stream else min(batch_size, len(examples))
        self._stream: Iterator[Batch] = iter(())  # the current pass over a stream, which the next round continues
        self.per_epoch = batches_per_epoch(examples, len(examples), batch_size)

    def close(self) -> None:
        """Discard the current pass over a stream, which may have worker processes."""
        self._stream = iter(())

    def of_round(self, round: int, min_size: int, secret_examples: Examples | None = None) -> Iterator[Batch]:
        """Yield the batches of a round without end, skipping a last batch with fewer than `min_size` samples.

        Every round starts a new epoch, except that a stream continues where the previous round stopped.

        Args:
            secret_examples: The same samples, prepared for private training. If given, they are read instead, and their
                order comes from the default generator, whose state the caller has made secret.

        Raises:
            DataError: A whole pass over a stream yields no batch.
        """
        examples = self._examples if secret_examples is None else secret_examples
        drops_last = isinstance(examples, LazyExamples) and examples.loader.drop_last
        min_size = self._batch_size if drops_last else min(min_size, self._batch_size)
        if self._is_stream:
            yield from (batch for batch in self._stream if batch.size >= min_size)
        for epoch in count():
            generator, is_empty = shuffle_generator(self._seed, self._seat, round, epoch), True
            generator = generator if secret_examples is None else torch.default_generator
            batches = examples.batches(examples.shuffle(generator), self._batch_size, generator)
            if self._is_stream:
                self._stream = batches
            for batch in batches:
                if batch.size >= min_size:
                    is_empty = False
                    yield batch
            if is_empty:
                raise DataError(
                    "the IterableDataset yields too few samples for a batch. Make __iter__ start again on every call, "
                    "or use a smaller batch size."
                )


def batches_per_epoch(examples: Examples, samples: int, batch_size: int) -> int:
    """Return the number of batches in one pass over `samples` samples of a dataset."""
    if isinstance(examples, LazyExamples) and examples.loader.is_batched:
        return samples
    if isinstance(examples, LazyExamples) and examples.loader.drop_last:
        return max(1, samples // batch_size)
    return -(-samples // batch_size)
