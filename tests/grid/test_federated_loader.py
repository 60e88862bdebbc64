"""Tests for `FederatedDataLoader`: which workers take part in each step, and how samples are shuffled."""

import inspect

import pytest
import torch
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.data.examples import Examples
from p2pfl.errors import DataError, UsageError
from p2pfl.grid.remote.loader import plan_epoch
from tests.support.messages import naming


@pytest.mark.parametrize(
    ("samples", "together", "drop_last", "steps"),
    [
        ([5, 5], True, False, [((0, 1), 2), ((0, 1), 2), ((0, 1), 1)]),
        ([5, 5], True, True, [((0, 1), 2), ((0, 1), 2)]),
        ([2, 5, 3], True, False, [((0, 1, 2), 2), ((1, 2), 1), ((1,), 2)]),
        ([2, 5], False, False, [((0,), 2), ((1,), 2), ((1,), 2), ((1,), 1)]),
        ([3, 3], False, False, [((0,), 2), ((1,), 2), ((0,), 1), ((1,), 1)]),
        ([1, 1], True, True, []),
    ],
)
def test_plan_epoch_lists_workers_and_batch_size_per_step(
    samples: list[int], together: bool, drop_last: bool, steps: list[tuple[tuple[int, ...], int]]
) -> None:
    assert plan_epoch(samples, 2, together=together, drop_last=drop_last) == steps


@pytest.mark.parametrize("together", [True, False])
def test_each_epoch_yields_every_sample_once_in_new_order(together: bool) -> None:
    workers = p2pfl.workers("alice", "bob", "carol")
    targets = torch.arange(20)
    data = p2pfl.federate((targets.reshape(20, 1).float(), targets), workers)
    assert repr(data) == "<7 samples on alice, 7 samples on bob, 6 samples on carol>"
    loader = p2pfl.FederatedDataLoader(data, batch_size=3, together=together)
    epochs = []
    for _ in range(2):
        seen = []
        for x, y in loader:
            for name, numbers in y.get_per_worker().items():
                assert x.get_per_worker()[name].flatten().tolist() == numbers.tolist()
                seen += numbers.tolist()
        assert sorted(seen) == targets.tolist()
        epochs.append(seen)
    assert epochs[0] != epochs[1]
    assert len(loader) == (3 if together else 8)


@pytest.mark.exhaustive
def test_sandbox_has_six_workers_with_mnist() -> None:
    with p2pfl.sandbox() as box:
        assert [worker.name for worker in box] == ["alice", "bob", "carol", "dave", "erin", "frank"]
        assert (len(box.train), len(box.test)) == (8000, 2000)
        x, y = next(iter(p2pfl.FederatedDataLoader(box.train, batch_size=2)))
        assert (x.shape, y.shape) == ((2, 1, 28, 28), (2,))
        assert x.location.name == "alice and bob and carol and dave and erin and frank"
        assert 0 < x.get().max() <= 1


def test_zero_batch_size_and_empty_dataset_are_rejected_with_hint() -> None:
    (alice,) = p2pfl.workers("alice")
    data = p2pfl.federate((torch.rand(4, 1), torch.arange(4)), (alice,))
    with pytest.raises(DataError, match="batch_size must be at least 1, but is 0"):
        p2pfl.FederatedDataLoader(data, batch_size=0)
    with pytest.raises(DataError, match=r"at least one worker.*p2pfl\.workers"):
        p2pfl.FederatedDataset({})


def numbers() -> p2pfl.FederatedDataset:
    (alice,) = p2pfl.workers("alice")
    return p2pfl.FederatedDataset({alice: Examples(torch.zeros(12, 1), torch.arange(12))})


def two_epochs(**options: object) -> list[list[int]]:
    loader = p2pfl.FederatedDataLoader(numbers(), 5, **options)
    return [[number for _, targets in loader for number in targets.get().tolist()] for _ in range(2)]


def test_shuffle_follows_manual_seed_and_changes_every_epoch() -> None:
    orders = []
    for seed in (1, 1, 2):
        torch.manual_seed(seed)
        orders.append(two_epochs(shuffle=True))
    assert orders[0] == orders[1] != orders[2]
    assert orders[0][0] != orders[0][1]
    assert sorted(orders[0][0]) == list(range(12))


def test_generator_seed_and_default_leave_global_generator_alone() -> None:
    state = torch.get_rng_state()
    orders = [two_epochs(shuffle=True, generator=torch.Generator().manual_seed(seed)) for seed in (1, 1, 2)]
    assert orders[0] == orders[1] != orders[2]
    released_order = [[5, 0, 4, 6, 1, 3, 8, 9, 7, 2, 10, 11], [6, 9, 1, 8, 2, 4, 3, 10, 7, 5, 0, 11]]
    assert two_epochs() == two_epochs(shuffle=True, seed=0) == released_order
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize("drop_last", [False, True])
def test_unshuffled_order_equals_that_of_pytorch(drop_last: bool) -> None:
    expected = torch.cat([*DataLoader(range(12), 5, shuffle=False, drop_last=drop_last)]).tolist()
    assert two_epochs(shuffle=False, drop_last=drop_last, num_workers=4, pin_memory=True) == [expected] * 2


def test_every_keyword_of_pytorch_is_accepted_with_its_default() -> None:
    _, _, *parameters = inspect.signature(DataLoader).parameters.values()
    assert two_epochs(**{parameter.name: parameter.default for parameter in parameters}) == two_epochs()


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"sampler": [0, 1]}, UsageError),
        ({"batch_sampler": torch.ones(2, 2)}, UsageError),
        ({"collate_fn": list}, UsageError),
        ({"iter_per_worker": True}, UsageError),
        ({"seed": 1, "generator": torch.Generator()}, UsageError),
        ({"shufle": True}, TypeError),
    ],
)
def test_options_that_cannot_be_honored_are_named(options: dict[str, object], error: type[Exception]) -> None:
    with pytest.raises(error, match=naming(*options)):
        p2pfl.FederatedDataLoader(numbers(), **options)
