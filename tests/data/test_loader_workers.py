"""Tests that persistent DataLoader workers start once, draw what new workers would, and end with the run."""

import multiprocessing
import os
import random
from contextlib import nullcontext
from functools import partial
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

import p2pfl
from p2pfl.data.from_python import to_examples
from p2pfl.data.lazy_examples import stop_loader_workers
from p2pfl.errors import DataError, TrainingError
from p2pfl.learning.dp.secret_draws import with_secret_workers
from tests.support.platforms import needs_loader_workers

pytestmark = [needs_loader_workers, pytest.mark.filterwarnings("ignore:This DataLoader will create")]
# Any other start method takes seconds per worker.
START_METHOD = "fork" if "fork" in multiprocessing.get_all_start_methods() else "spawn"


class Augmented(Dataset):
    def __len__(self):
        return 12

    def __getitem__(self, index):
        return torch.tensor([index, random.random(), np.random.rand(), torch.rand(())]), index % 2


class Stream(IterableDataset):
    def __len__(self):
        return 12

    def __iter__(self):
        seed = getattr(get_worker_info(), "seed", 0)
        return (Augmented()[index] for index in np.random.default_rng(seed).permutation(12).tolist())


def loader(samples, **options):
    defaults = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": START_METHOD}
    return DataLoader(samples, 2, **defaults | options)


def first_inputs(batches):
    return torch.cat([batch[0] for batch in islice(batches, 3)])


def read(examples, seed):
    return first_inputs(examples.batches(torch.arange(12), 2, torch.Generator().manual_seed(seed)))


def record_start(folder: Path, worker: int) -> None:
    (folder / str(os.getpid())).touch()


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", sorted({START_METHOD, "spawn"}))
@pytest.mark.parametrize("samples", [Augmented, Stream])
def test_every_pass_matches_new_dataloader(samples, method):
    examples = to_examples("train", loader(samples(), num_workers=2, multiprocessing_context=method))
    for seed in (1, 2, 1):
        generator = torch.Generator().manual_seed(seed)
        plain = loader(samples(), num_workers=2, persistent_workers=False, generator=generator)
        assert torch.equal(read(examples, seed), first_inputs(plain))
    stop_loader_workers(examples)


def test_one_worker_repeats_draws_only_for_same_seed(tmp_path):
    examples = to_examples("train", loader(Augmented(), worker_init_fn=partial(record_start, tmp_path)))
    first, other, repeated = (read(examples, seed)[:, 1:] for seed in (1, 2, 1))
    stop_loader_workers(examples)
    assert torch.equal(first, repeated)
    assert (first != other).all()
    assert len(list(tmp_path.iterdir())) == 1


@pytest.mark.exhaustive
def test_pass_continues_after_another_run_has_stopped_its_workers():
    examples = to_examples("train", loader(Augmented()))
    batches = examples.batches(torch.arange(12), 2, torch.Generator().manual_seed(1))
    plain = iter(loader(Augmented(), persistent_workers=False, generator=torch.Generator().manual_seed(1)))
    for _ in range(2):
        assert torch.equal(first_inputs(batches), first_inputs(plain))
        stop_loader_workers(examples)


@pytest.mark.exhaustive
def test_error_in_worker_is_raised_and_stops_workers():
    earlier = multiprocessing.active_children()
    with pytest.raises(TypeError, match="worker"):
        read(to_examples("train", loader(Augmented(), collate_fn=abs)), 1)
    assert set(multiprocessing.active_children()) <= set(earlier)


@pytest.mark.system
def test_private_draws_do_not_follow_from_seed(tmp_path):
    examples = to_examples("train", loader(Augmented(), worker_init_fn=partial(record_start, tmp_path)))
    draws = [read(examples, 1), read(with_secret_workers(examples), 1), read(with_secret_workers(examples), 1)]
    stop_loader_workers(examples)
    assert len(torch.cat(draws)[:, 1:].T.reshape(9, 6).unique(dim=0)) == 9  # 3 generators in 3 passes
    assert len(list(tmp_path.iterdir())) == 2


class EndsWorkerAtStart(Augmented):
    """A dataset whose worker exits while it starts, as it does in a script without a main guard."""

    def __reduce__(self):
        return os._exit, (1,)


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize(
    ("samples", "options"), [(EndsWorkerAtStart, {}), (Augmented, {"worker_init_fn": lambda _: None})]
)
@pytest.mark.filterwarnings("ignore:Got pickle error")
def test_workers_that_cannot_start_are_explained(samples, options, is_persistent):
    batches = loader(samples(), multiprocessing_context="spawn", persistent_workers=is_persistent, **options)
    with pytest.raises(DataError, match=r"__main__.*num_workers=0"):
        read(to_examples("train", batches), 1)


def run_peer(train, test, **settings):
    network = p2pfl.LocalNetwork(**settings)
    network.add("alice", nn.Linear(4, 2), train, test)
    network.run(6)
    return network


def run_simulation(train, test, **settings):
    return p2pfl.simulate(model=nn.Linear(4, 2), train=train, test=test, peers=2, rounds=6, workers=1, **settings)


@pytest.mark.exhaustive
@pytest.mark.parametrize("diverges", [False, True])
@pytest.mark.parametrize("samples", [Augmented, Stream])
@pytest.mark.parametrize("run", [run_peer, run_simulation])
def test_workers_start_once_and_end_with_run(run, samples, diverges, tmp_path):
    train, test = (loader(samples(), worker_init_fn=partial(record_start, tmp_path)) for _ in range(2))
    options = {"loss": lambda outputs, targets: outputs.sum() * torch.inf} if diverges else {}
    kept = []  # the workers must end even though the user keeps the result or the error
    with pytest.raises(TrainingError) if diverges else nullcontext() as error:
        kept += [error]
        kept += [run(train, test, batch_size=2, steps=4, **options)]
    started = {int(path.name) for path in tmp_path.iterdir()}
    assert started.isdisjoint(child.pid for child in multiprocessing.active_children())
    # With a stream, each simulated peer has a worker, and so does the pass over all samples for the training objective.
    # A live peer builds its learner again without the defaults that need its loss, which restarts the test worker.
    expected = {run_simulation: 4, run_peer: 3}[run] if samples is Stream else 2
    assert diverges or len(started) == expected
