"""Reads a user's Dataset or IterableDataset on demand, so that it may be random or larger than memory."""

import hashlib
import multiprocessing
import signal
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import cycle, islice
from typing import Any, TypeAlias

import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, TensorDataset, default_collate

from p2pfl.data.examples import Batch, Examples, Reading
from p2pfl.data.loader_workers import PersistentWorkers, WorkerSetup, iterate_loader
from p2pfl.data.model_call import TARGET_NAMES, Fields
from p2pfl.data.nested import map_tensors, tensors_in
from p2pfl.data.source_rows import SourceRows
from p2pfl.data.tokenized import collate_tokenized, drop_text_columns, is_tokenized
from p2pfl.errors import DataError

Collate: TypeAlias = Callable[[list[Any]], Any]


@dataclass(frozen=True)
class LoaderSettings:
    """The settings of the user's DataLoader, or the defaults if there is none.

    Attributes:
        collate: The function that combines samples into a batch, or None for the default.
        batch_size: The loader's batch size, or 0 if there is no loader. Training uses the recipe's batch size.
        is_batched: Whether each item of a stream is already a batch.
        workers: The DataLoader arguments that configure worker processes. Empty if there are no workers.
        persistent_workers: The workers that are kept between passes, if the DataLoader asks for that.
        after_seeding: A function that a worker calls before each pass, with an object that refers to the samples.
    """

    collate: Collate | None = None
    batch_size: int = 0
    drop_last: bool = False
    is_batched: bool = False
    workers: Mapping[str, Any] = field(default_factory=dict)
    persistent_workers: PersistentWorkers | None = field(default=None, compare=False)
    after_seeding: Callable[[object], None] | None = None


class TensorSamples(Dataset[Any]):
    """A dataset of nested tensors [n, …]. Indexing it with a tensor returns a batch."""

    def __init__(self, tensors: Any) -> None:
        self._tensors = tensors

    def __len__(self) -> int:
        return len(tensors_in(self._tensors)[0])

    def __getitem__(self, index: int | torch.Tensor) -> Any:
        return map_tensors(lambda tensor: tensor[index], self._tensors)


@dataclass(eq=False, repr=False)
class LazyExamples(Examples):
    """Samples that are read from a Dataset whenever they are needed.

    A stream (an IterableDataset) has no indices. Its items are numbered cyclically from 0 to `period` - 1 instead, so
    that a subset selects some of the items.

    Attributes:
        samples: The user's dataset.
        indices: The positions in `samples` that belong to this dataset.
        targets: The targets if they were read in advance, as they are for splitting by class. Otherwise, shape [n, 0].
        reason: Why the samples are not in memory, as a clause for messages.
        replaces_targets: Whether batches contain `targets` instead of the targets that the dataset returns.
        shuffles_like_loader: Whether an epoch has the order of a DataLoader, rather than that of in-memory tensors.
        is_standard: Whether batches have the form that built-in models need.
        period: For a stream, the length of the cycle of item numbers. 0 if the stream's length is still unknown.
        is_fixed: Whether the samples are known to fit in memory, and to be the same whenever they are read.
        has_nan_targets: Whether NaN was found in the targets of the training or the test samples.
    """

    samples: Any
    indices: torch.Tensor
    targets: torch.Tensor
    loader: LoaderSettings = LoaderSettings()  # immutable
    reason: str = "the samples are read from a Dataset"
    replaces_targets: bool = False
    shuffles_like_loader: bool = True
    is_standard: bool = False
    period: int = 0
    given: "LazyExamples | None" = None
    origin: str = ""
    held_by: torch.Tensor | None = None
    checksums: torch.Tensor | None = None
    rows: SourceRows | None = None
    reading: Reading | None = None
    is_fixed: bool = False
    has_nan_targets: bool = False

    @classmethod
    def wrap(cls, samples: Any, loader: LoaderSettings = LoaderSettings()) -> "LazyExamples":  # immutable
        """Wrap all samples of a Dataset or an IterableDataset."""
        length = len(samples) if hasattr(samples, "__len__") else 0
        return cls(samples, torch.arange(length), torch.empty(length, 0), loader, period=length)

    def __getitem__(self, index: int) -> Any:
        return self.samples[int(self.indices[index])]

    def __repr__(self) -> str:
        return f"LazyExamples({type(self.samples).__name__}, {len(self)} samples)"

    @property
    def inputs(self) -> torch.Tensor:  # type: ignore[override]  # an attribute of the base class
        raise DataError(f"this operation needs all inputs in memory as one tensor, but {self.reason}")

    @property
    def is_stream(self) -> bool:
        """Whether the samples can only be read in order."""
        return isinstance(self.samples, IterableDataset)

    @property
    def is_tensors(self) -> bool:
        """Whether the samples are the rows of tensors in memory, and a batch is a selection of these rows."""
        return self.loader.collate is None and type(self.samples) in (TensorDataset, TensorSamples)

    def tensors(self) -> tuple[Any, Any]:
        return self.batch(torch.arange(len(self)))

    def with_period(self, period: int) -> "LazyExamples":
        """Return this stream with a length of `period` items."""
        given = None if self.given is None else self.given.with_period(period)
        return replace(self, indices=torch.arange(period), targets=torch.empty(period, 0), period=period, given=given)

    def subset(self, indices: torch.Tensor) -> "LazyExamples":
        given = None if self.given is None else self.given.subset(indices)
        rows = None if self.rows is None else self.rows.subset(indices.numpy())
        checksums = None if self.checksums is None else self.checksums[indices]
        return replace(
            self,
            checksums=checksums,
            indices=self.indices[indices],
            targets=self.targets[indices],
            given=given,
            rows=rows,
        )

    def with_targets(self, targets: torch.Tensor) -> "LazyExamples":
        given = None if self.given is None else self.given.with_targets(targets)
        return replace(self, targets=targets, replaces_targets=True, given=given, reading=None)

    def followed_by(self, other: Examples) -> "LazyExamples":
        if self.is_stream or not isinstance(other, LazyExamples):
            raise DataError(f"the training and test samples cannot be pooled, because {self.reason}")
        return replace(
            self,
            samples=ConcatDataset([self.samples, other.samples]),
            indices=torch.cat([self.indices, len(self.samples) + other.indices]),
            targets=torch.cat([self.targets, other.targets]),
            checksums=self._pooled_checksums(other),
            given=None if self.given is None or other.given is None else self.given.followed_by(other.given),
            rows=None if self.rows is None else self.rows.followed_by(other.rows),
        )

    def fingerprint(self) -> str:
        """Return a hash of the number of samples and any known targets, since the inputs may be random."""
        return hashlib.blake2b(f"{len(self)};".encode() + self.targets.numpy().tobytes(), digest_size=16).hexdigest()

    def batch(self, indices: torch.Tensor) -> tuple[Any, Any]:
        """Read and collate the samples at `indices`. For a stream, read the same number of samples from its start."""
        if self.is_stream:
            count = 1 if self.loader.is_batched else len(indices)
            return self._collate_items(list(islice(self.samples, count)))[:2]
        positions = self.indices[indices]
        if self.is_tensors:
            inputs, targets = split_inputs_and_targets(self.samples[positions])
        else:
            inputs, targets, _ = self._collate_items([self.samples[position] for position in positions.tolist()])
        return inputs, self.targets[indices] if self.replaces_targets else targets

    def shuffle(self, generator: torch.Generator) -> torch.Tensor:
        if self.shuffles_like_loader:
            torch.empty((), dtype=torch.int64).random_(generator=generator)  # a DataLoader first draws a seed
        return super().shuffle(generator)

    def batches(
        self, order: torch.Tensor, batch_size: int, generator: torch.Generator | None = None
    ) -> Iterator[Batch]:
        """Yield batches as `Examples.batches` does. A stream ignores `order`, and yields one pass over its items."""
        if self.is_stream:
            is_selected = torch.zeros(self.period, dtype=torch.bool).index_fill_(0, self.indices, True).tolist()
            size = 1 if self.loader.is_batched else batch_size
            stream = _StreamPart(self.samples, is_selected)
            if self._keeps_workers:
                return self._load_persistently(stream, [], generator, stream_batch_size=size)
            return self._load(stream, generator, self._collate_items, batch_size=size)
        index_batches = torch.split(order, batch_size)
        if not self.loader.workers:
            return map(self._read, index_batches)
        if self._keeps_workers:
            positions = [self.indices[indices].tolist() for indices in index_batches]
            return map(
                self._replace_targets,
                self._load_persistently(self.samples, positions, generator),
                index_batches,
                strict=False,
            )
        return self._load(index_batches, generator, self._read, batch_size=None)

    def limit_to_length(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """Yield a stream's batches until they contain `len(self)` items."""
        remaining = len(self)
        for batch in batches:
            yield batch
            remaining -= 1 if self.loader.is_batched else batch.size
            if remaining <= 0:
                return

    def _load(
        self, items: Any, generator: torch.Generator | None, read: Any, batch_size: int | None
    ) -> Iterator[Batch]:
        """Iterate over a DataLoader with the user's worker processes, which call `read` on each batch of items."""
        workers = self._worker_arguments()
        loader = DataLoader(items, batch_size, collate_fn=read, generator=generator or torch.Generator(), **workers)
        return iterate_loader(loader)

    def _load_persistently(
        self,
        samples: Any,
        positions: list[list[int]],
        generator: torch.Generator | None,
        stream_batch_size: int | None = None,
    ) -> Iterator[Batch]:
        """Read batches with the workers of an earlier pass, if there are any. See `PersistentWorkers.read`."""
        loader = self.loader
        assert loader.persistent_workers is not None
        # Without a reference cycle, the workers stop as soon as these samples are deleted.
        reader = LazyExamples.wrap(self.samples, replace(loader, persistent_workers=None))
        setup = WorkerSetup(
            samples, reader._collate_items, reader._worker_arguments(), stream_batch_size, loader.after_seeding
        )
        stream_part = (stream_batch_size, self.period, self.indices.numpy().tobytes()) if self.is_stream else None
        key = (id(self.samples), id(loader.collate), loader.after_seeding, stream_part)
        return loader.persistent_workers.read(key, setup, positions, generator or torch.Generator())

    @property
    def _keeps_workers(self) -> bool:
        return self.loader.persistent_workers is not None and bool(self._worker_arguments())

    def _worker_arguments(self) -> dict[str, Any]:
        if not self.loader.workers or multiprocessing.current_process().daemon:  # a daemon cannot have children
            return {}
        return {**self.loader.workers, "worker_init_fn": partial(_initialize_worker, self)}

    def _replace_targets(self, batch: Batch, indices: torch.Tensor) -> Batch:
        return batch._replace(targets=self.targets[indices]) if self.replaces_targets else batch

    def _read(self, indices: torch.Tensor) -> Batch:
        return Batch(*self.batch(indices), len(indices))

    def _collate_items(self, items: list[Any]) -> Batch:
        if not items:
            raise DataError(f"the stream {type(self.samples).__name__} yields no samples")
        if not self.loader.is_batched:
            return Batch(*split_inputs_and_targets(collate_samples(items, self.loader.collate)), len(items))
        assert self.loader.collate is not None  # a DataLoader always has one
        inputs, targets = split_inputs_and_targets(self.loader.collate(items[0]))
        return Batch(inputs, targets, next(map(len, tensors_in(inputs)), 1))


class _StreamPart(IterableDataset[Any]):
    """The items of a stream whose position is selected by a mask that repeats."""

    def __init__(self, stream: Iterable[Any], is_selected: Sequence[bool]) -> None:
        self._stream, self._is_selected = stream, is_selected

    def __iter__(self) -> Iterator[Any]:
        return (item for item, is_selected in zip(self._stream, cycle(self._is_selected)) if is_selected)


def _initialize_worker(examples: LazyExamples, worker: int) -> None:
    """Detach a forked worker from its parent's signal handling, which would count one Ctrl-C several times."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if (user_function := examples.loader.workers["worker_init_fn"]) is not None:
        user_function(worker)  # it usually seeds the generators
    if examples.loader.after_seeding is not None:
        examples.loader.after_seeding(examples)


def stop_loader_workers(*datasets: Examples | None) -> None:
    """Stop the persistent workers of the datasets, if they have any."""
    for examples in datasets:
        if isinstance(examples, LazyExamples) and examples.loader.persistent_workers is not None:
            examples.loader.persistent_workers.stop()


def collate_samples(samples: list[Any], collate: Collate | None) -> Any:
    """Combine samples into a batch with a custom function, or as a DataLoader does by default.

    Raises:
        DataError: The default function cannot combine the samples.
    """
    if collate is not None:
        try:
            return collate(samples)
        except ValueError:  # Hugging Face collators reject string columns
            if not all(map(is_tokenized, samples)) or all(len(drop_text_columns(s)) == len(s) for s in samples):
                raise
            return collate([drop_text_columns(sample) for sample in samples])
    if is_tokenized(samples[0]):
        return collate_tokenized(samples)
    try:
        return default_collate(samples)
    except (RuntimeError, TypeError, KeyError) as error:
        raise DataError(
            f"the samples cannot be combined into a batch: {str(error).partition(chr(10))[0]}. If they differ in size, "
            "pass a DataLoader whose collate_fn pads them or returns lists, or set batch_size=1."
        ) from error


def split_inputs_and_targets(sample: Any) -> tuple[Any, Any]:
    """Split a sample or a batch into its inputs and its targets, which are None if it has none.

    A dict stores the targets under one of the keys in `TARGET_NAMES`. The remaining entries are returned as the inputs:
    as a dict, or as a plain value if only one entry remains. See `ModelCaller.regroup` for tuples of three or more.

    Raises:
        DataError: If tokenized samples have no labels.
    """
    if isinstance(sample, Mapping):
        target_key = next((key for key in TARGET_NAMES if key in sample and len(sample) > 1), None)
        if target_key is None and is_tokenized(sample):
            raise DataError(
                "the tokenized samples have no labels. Store the class of each sample under the key 'label' or, for "
                "a language model, pass a DataLoader with collate_fn=DataCollatorForLanguageModeling(tokenizer, "
                "mlm=False)."
            )
        inputs = {key: value for key, value in sample.items() if key != target_key}
        return next(iter(inputs.values())) if len(inputs) == 1 else inputs, sample.get(target_key)
    if not isinstance(sample, tuple | list) or not sample:
        return sample, None
    return sample[0], None if len(sample) == 1 else sample[1] if len(sample) == 2 else Fields(sample[1:])


def batch_size_note(examples: Examples | None, batch_size: int) -> str:
    """Return a note that says which batch size applies if the user's DataLoader has another one, or else ""."""
    source = examples if isinstance(examples, LazyExamples) or examples is None else examples.given
    if not isinstance(source, LazyExamples) or source.loader.batch_size in (0, batch_size):
        return ""
    return (
        f"training uses the recipe's batch size of {batch_size}, not the DataLoader's batch size of "
        f"{source.loader.batch_size}. To change that, set batch_size={source.loader.batch_size} (--batch-size on the "
        "command line)."
    )
