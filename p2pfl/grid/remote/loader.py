"""Partitions simulated data among workers and loads batches from all workers in parallel or from each in turn."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeAlias, cast

import torch
from torch.utils.data import default_collate

from p2pfl.data.examples import Examples
from p2pfl.data.sources.load import Data, load_data, parts_of, to_data
from p2pfl.errors import DataError, UsageError
from p2pfl.grid.remote.placement import TensorHandle, new_tensor_id
from p2pfl.grid.remote.prepared_operations import tensor_type
from p2pfl.grid.remote.tensors import RemoteTensor, combine_into_group
from p2pfl.grid.remote.workers import RemoteWorker, RemoteWorkerGroup, RemoteWorkers, workers
from p2pfl.seeds import derive_seed

Batch: TypeAlias = tuple[RemoteTensor, RemoteTensor]

# These keywords of `DataLoader` only tune its loading processes and its memory. The samples are already on the workers.
_SPEED_OPTIONS = (
    "num_workers",
    "pin_memory",
    "pin_memory_device",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
    "in_order",
)
_NO_SAMPLER = "Each worker draws batches from its own samples. To select samples, pass a Subset to p2pfl.federate."
_ONE_ITERATOR = (
    "Each step already has a batch from every worker, as one remote tensor. To get the workers' batches one by one, "
    "pass together=False, and read the worker from data.location."
)
# For the other keywords of PyTorch and PySyft: the values that change nothing, and the advice for any other value.
_FIXED_OPTIONS: Mapping[str, tuple[tuple[object, ...], str]] = {
    "sampler": ((None,), _NO_SAMPLER),
    "batch_sampler": ((None,), _NO_SAMPLER),
    "collate_fn": (
        (None, default_collate),
        "The workers stack the samples themselves. Transform the samples before p2pfl.federate, or each batch in the "
        "training loop.",
    ),
    "iter_per_worker": ((False,), _ONE_ITERATOR),
    "num_iterators": ((1,), _ONE_ITERATOR),
}


class FederatedDataset:
    """A dataset whose samples are distributed over several workers. For simulated or mock data only.

    Attributes:
        samples: The number of samples on each worker.
    """

    def __init__(self, pieces: Mapping[RemoteWorker, Any]) -> None:
        """Send each worker its partition of the data.

        Args:
            pieces: A mapping from each worker to a `Dataset` or a pair of tensors (inputs, targets).

        Raises:
            DataError: The samples are not valid training data, or `pieces` is empty.
        """
        if not pieces:
            raise DataError("a FederatedDataset needs at least one worker. Create workers with p2pfl.workers.")
        self.samples: dict[RemoteWorker, int] = {}
        self._remote_data: dict[RemoteWorker, Batch] = {}
        for worker, partition in pieces.items():
            examples = partition if isinstance(partition, Examples) else to_data(partition).train
            self.samples[worker] = len(examples)
            self._remote_data[worker] = (
                _send_to_worker(worker, examples.inputs),
                _send_to_worker(worker, examples.targets),
            )

    def __len__(self) -> int:
        return sum(self.samples.values())

    def __repr__(self) -> str:
        return f"<{', '.join(f'{samples} samples on {worker.name}' for worker, samples in self.samples.items())}>"

    def at(self, worker: RemoteWorker) -> Batch:
        """Return the inputs and targets stored on a worker, as remote tensors."""
        return self._remote_data[worker]


def federate(
    data: Any, workers: Sequence[RemoteWorker], *, alpha: float | None = None, seed: int = 0
) -> FederatedDataset:
    """Partition a simulated dataset among workers.

    Example: `p2pfl.federate(p2pfl.load_data("mnist10k"), (alice, bob))`.

    Args:
        data: A `Dataset`, a pair of tensors, or a result of `load_data`, of which only the training set is used.
        workers: The workers, each of which receives one partition.
        alpha: The Dirichlet concentration of the class distribution. Lower values give more skewed partitions. None
            gives equal partitions.
        seed: Seed for the random split.

    Raises:
        DataError: The data is not valid training data, or there are more workers than samples.
    """
    full_data = to_data(data)
    partitions = parts_of(full_data, len(workers), alpha, seed)
    return FederatedDataset(
        {
            worker: full_data.train.subset(torch.from_numpy(indices))
            for worker, indices in zip(workers, partitions, strict=True)
        }
    )


class FederatedDataLoader:
    """An iterable over (inputs, targets) batches of remote tensors, by default reshuffled in every epoch."""

    def __init__(
        self,
        dataset: FederatedDataset,
        batch_size: int = 64,
        shuffle: bool | None = None,
        *,
        together: bool = True,
        drop_last: bool = False,
        seed: int | None = None,
        generator: torch.Generator | None = None,
        **options: object,
    ) -> None:
        """Create a loader that yields every sample of `dataset` once per epoch.

        Args:
            batch_size: The number of samples per worker in a batch. The last batches may be smaller.
            shuffle: If True, each epoch's order follows `torch.manual_seed`, as in `DataLoader`, unless `seed` or
                `generator` is given. If False, each worker's samples keep their order. By default, the samples are
                shuffled with the seed 0.
            together: If True, each step takes a batch from every worker, and `data.location` is the group of these
                workers. The optimizer then takes one step on their mean gradient, in the time that a single worker
                needs. If False, each step takes a batch from one worker, as in early PySyft, so there are as many steps
                as batches.
            drop_last: If True, skip incomplete batches.
            seed: Seed for shuffling.
            generator: The random generator for shuffling, instead of `seed`.
            options: Other keywords of `DataLoader`. Those that only affect speed, such as `num_workers` and
                `pin_memory`, are ignored.

        Raises:
            DataError: `batch_size` is less than 1.
            UsageError: An option cannot be honored, such as `sampler` or `collate_fn`.
        """
        if not batch_size or batch_size < 1:  # None turns off batching in `DataLoader`
            raise DataError(f"batch_size must be at least 1, but is {batch_size}")
        if seed is not None and generator is not None:
            raise UsageError("both seed and generator were passed to FederatedDataLoader. Remove one of them.")
        _check_options(options)
        if shuffle and seed is None and generator is None:
            generator = torch.default_generator
        self.dataset = dataset
        self.batch_size = batch_size
        self.seed = seed or 0
        self._shuffles = shuffle is None or bool(shuffle)
        self._generator = generator
        self._epoch = 0
        self._steps = plan_epoch(list(dataset.samples.values()), batch_size, together=together, drop_last=drop_last)

    def __len__(self) -> int:
        return len(self._steps)

    def __iter__(self) -> Iterator[Batch]:
        """Yield the inputs and targets of each step of one epoch. Inputs of type uint8 are scaled to [0, 1]."""
        self._epoch += 1
        all_workers = list(self.dataset.samples)
        seed, epoch = self.seed, self._epoch
        if self._shuffles and self._generator is not None:  # the generator's state alone then determines the order
            seed = int(torch.randint(1 << 62, (), generator=self._generator, device=self._generator.device))
            epoch = 0
        batch_indices = [self._batch_indices(index, worker, seed, epoch) for index, worker in enumerate(all_workers)]

        # In each step, the workers with the indices `members` contribute one batch each.
        groups = {
            members: RemoteWorkerGroup(tuple(all_workers[index] for index in members)) for members, _ in self._steps
        }
        for members, _ in self._steps:
            batches = [self._select_batch(all_workers[index], next(batch_indices[index])) for index in members]
            inputs = combine_into_group([inputs for inputs, _ in batches], groups[members])
            targets = combine_into_group([targets for _, targets in batches], groups[members])
            scaled_inputs = inputs.to(torch.float32).div_(255) if inputs.dtype == torch.uint8 else inputs
            yield cast(RemoteTensor, scaled_inputs), targets

    def _batch_indices(self, index: int, worker: RemoteWorker, seed: int, epoch: int) -> Iterator[torch.Tensor]:
        """Return the sample indices of a worker in the order of one epoch, split into that worker's batches."""
        sizes = [size for members, size in self._steps if index in members]
        if not sizes:
            return iter(())
        if self._shuffles:
            generator = torch.Generator().manual_seed(derive_seed(seed, "batches", epoch, worker.name))
            order = torch.randperm(self.dataset.samples[worker], generator=generator)[: sum(sizes)]
        else:
            order = torch.arange(sum(sizes))
        return iter(torch.split(_send_to_worker(worker, order), sizes))

    def _select_batch(self, worker: RemoteWorker, indices: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        inputs, targets = self.dataset.at(worker)
        return inputs.index_select(0, indices), targets.index_select(0, indices)


def _check_options(options: Mapping[str, object]) -> None:
    """Raise an error for a keyword that is unknown, or whose effect the loader cannot provide."""
    for name, value in options.items():
        if name in _FIXED_OPTIONS:
            neutral_values, advice = _FIXED_OPTIONS[name]
            if not any(isinstance(value, type(neutral)) and value == neutral for neutral in neutral_values):
                raise UsageError(f"FederatedDataLoader does not support {name}. {advice}")
        elif name not in _SPEED_OPTIONS:
            raise TypeError(f"FederatedDataLoader got an unexpected keyword argument {name!r}")


def plan_epoch(
    samples: Sequence[int], batch_size: int, *, together: bool, drop_last: bool = False
) -> list[tuple[tuple[int, ...], int]]:
    """Return the indices of the participating workers and the per-worker batch size for each step of an epoch.

    All workers in a step use the same batch size, so the mean of their gradients equals the gradient over all their
    samples.
    """
    remaining = dict(enumerate(samples))
    min_samples = batch_size if drop_last else 1
    steps = []
    while members := tuple(index for index, count in remaining.items() if count >= min_samples):
        for group in [members] if together else [(index,) for index in members]:
            size = min(batch_size, *(remaining[index] for index in group))
            steps.append((group, size))
            for index in group:
                remaining[index] -= size
    return steps


class Sandbox(RemoteWorkers):
    """A tuple of six simulated workers with training and test data.

    Attributes:
        train: The training data on the workers, for use with a `FederatedDataLoader`.
        test: The test samples, which are stored locally.
    """

    train: FederatedDataset
    test: Examples


def sandbox(*, processes: bool = False, alpha: float | None = None, seed: int = 0) -> Sandbox:
    """Create six simulated workers that each hold a partition of MNIST, for experimentation.

    Args:
        processes: If True, run each worker in a separate process.
        alpha: The Dirichlet concentration of the digit distribution. Lower values give more skewed partitions. None
            gives equal partitions.
        seed: Seed for the random split.
    """
    new_workers = workers("alice", "bob", "carol", "dave", "erin", "frank", processes=processes)
    data: Data = load_data("mnist10k")
    box = Sandbox(new_workers)
    box._channels, box._children = new_workers._channels, new_workers._children
    box.train, box.test = federate(data, new_workers, alpha=alpha, seed=seed), data.test
    return box


def _send_to_worker(worker: RemoteWorker, tensor: torch.Tensor) -> RemoteTensor:
    handle = TensorHandle(tensor_type(tensor.contiguous()), worker, new_tensor_id())
    worker.send_tensors([handle.id], [tensor])
    return RemoteTensor(handle)
