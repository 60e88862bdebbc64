"""Tests for remote tensors: results match local training, steps do not block, and errors name a fix."""

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.nn.functional as F  # noqa: N812
from torch import nn

import p2pfl
from p2pfl.errors import TrainingError, UsageError
from p2pfl.grid.remote.channels import LocalChannel
from p2pfl.grid.remote.messages import Buffer, decode_request
from p2pfl.grid.remote.store import MAX_TEMPLATES, TensorStore
from p2pfl.grid.remote.tensors import RemoteTensor
from p2pfl.grid.remote.workers import RemoteWorker, RemoteWorkerGroup
from tests.support.messages import naming

Optimizer = Callable[[Any], torch.optim.Optimizer]
OPTIMIZERS: dict[str, Optimizer] = {
    "sgd": lambda parameters: torch.optim.SGD(parameters, lr=0.1),
    "momentum": lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.01),
    "adam": lambda parameters: torch.optim.Adam(parameters, lr=0.01),
    "adamw": lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
}


class CountingChannel(LocalChannel):
    """A channel to an in-process worker that counts messages and bytes."""

    def __init__(self, store: TensorStore) -> None:
        super().__init__(store)
        self.sent = self.round_trips = self.bytes = 0

    def send(self, message: bytes) -> None:
        self.sent += 1
        self.bytes += len(message)
        super().send(message)

    def request(self, message: bytes) -> Callable[[], Buffer]:
        self.round_trips += 1
        self.bytes += len(message)
        return super().request(message)


def remote(values: Any, worker: Any) -> RemoteTensor:
    return p2pfl.sendable(torch.as_tensor(values)).send(worker)


def net(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Conv2d(1, 3, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(27, 8), nn.Tanh(), nn.Linear(8, 4)
    )


def batches(count: int, size: int = 6) -> list[tuple[torch.Tensor, torch.Tensor]]:
    generator = torch.Generator().manual_seed(1)
    return [
        (torch.randn(size, 1, 8, 8, generator=generator), torch.randint(4, (size,), generator=generator))
        for _ in range(count)
    ]


def step(model: nn.Module, optimizer: torch.optim.Optimizer, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    optimizer.zero_grad()
    loss = F.cross_entropy(model(x), y)
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    return loss


def max_weight_difference(model: nn.Module, other: nn.Module) -> float:
    """Return the largest absolute difference between the weights of two models."""
    pairs = zip(model.state_dict().values(), other.state_dict().values(), strict=True)
    return max(float((a - b).abs().max()) for a, b in pairs)


def test_operations_run_on_worker() -> None:
    alice, bob = p2pfl.workers("alice", "bob")
    x = remote([[1.0, 2.0], [3.0, 4.0]], alice)
    y = (x * 2 + 1).sum(0)
    assert y.location is alice
    assert y.shape == (2,)
    assert y.get().tolist() == [10.0, 14.0]
    assert y.send(bob).location is bob
    assert repr(y) == "<float32[2] on alice: call .get() to fetch it>"
    assert torch.cat([x, x[:1]]).get().tolist() == [[1.0, 2.0], [3.0, 4.0], [1.0, 2.0]]
    low, high = x.split(1)
    assert (low - high).get().tolist() == [[-2.0, -2.0]]


def test_gradients_reach_remote_leaves() -> None:
    (alice,) = p2pfl.workers("alice")
    x = remote([1.0, 2.0, 3.0], alice).requires_grad_()
    (x**2).sum().backward()
    assert x.grad.get().tolist() == [2.0, 4.0, 6.0]


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_training_across_workers_matches_local_training(name: str) -> None:
    workers = p2pfl.workers("alice", "bob")
    local = net()
    model = p2pfl.sendable(copy.deepcopy(local))
    optimizer, local_optimizer = OPTIMIZERS[name](model.parameters()), OPTIMIZERS[name](local.parameters())
    for turn, (x, y) in enumerate(batches(6)):
        worker = workers[turn // 2 % 2]
        model = model.send(worker)
        loss = step(model, optimizer, remote(x, worker), remote(y, worker))
        model = model.get()
        assert loss.get().item() == pytest.approx(step(local, local_optimizer, x, y).item(), abs=1e-6)
    assert max_weight_difference(model, local) < 1e-6


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_group_step_matches_local_step_on_combined_batch(name: str) -> None:
    workers = p2pfl.workers("alice", "bob", "carol")
    local = net()
    model = p2pfl.sendable(copy.deepcopy(local))
    optimizer, local_optimizer = OPTIMIZERS[name](model.parameters()), OPTIMIZERS[name](local.parameters())
    pieces = batches(9)
    dataset = p2pfl.FederatedDataset(
        {
            worker: tuple(torch.cat(parts) for parts in zip(*pieces[i:8:3], strict=True))
            for i, worker in enumerate(workers)  # carol has one batch fewer
        }
    )
    locations = []
    for data, target in [*p2pfl.FederatedDataLoader(dataset, 6), *p2pfl.FederatedDataLoader(dataset, 6, seed=1)]:
        model = model.send(data.location)
        locations.append(data.location)
        loss = step(model, optimizer, data, target)
        model = model.get()
        x, y = torch.cat(list(data.get_per_worker().values())), torch.cat(list(target.get_per_worker().values()))
        assert loss.get().item() == pytest.approx(step(local, local_optimizer, x, y).item(), abs=1e-6)
    assert locations == 2 * [RemoteWorkerGroup(workers), RemoteWorkerGroup(workers), RemoteWorkerGroup(workers[:2])]
    assert max_weight_difference(model, local) < 1e-6


def test_group_accumulates_gradients_over_batches() -> None:
    workers = p2pfl.workers("alice", "bob")
    weight = p2pfl.sendable(nn.Linear(1, 1, bias=False))
    data = p2pfl.FederatedDataset(
        {
            workers[0]: (torch.tensor([[1.0], [2.0]]), torch.zeros(2, 1)),
            workers[1]: (torch.tensor([[10.0], [20.0]]), torch.zeros(2, 1)),
        }
    )
    for x, _ in p2pfl.FederatedDataLoader(data, batch_size=1):
        weight.send(x.location)(x).sum().backward()
    assert weight.weight.grad.get().item() == pytest.approx(16.5)


@pytest.mark.slow
def test_training_step_awaits_no_response_and_transfers_no_weights() -> None:
    channel = CountingChannel(TensorStore("alice"))
    alice = RemoteWorker("alice", channel)
    model = p2pfl.sendable(nn.Linear(1000, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    x, y = remote(torch.zeros(4, 1000), alice), remote([1, 2, 3, 4], alice)
    for _ in range(2):
        step(model.send(alice), optimizer, x, y)
        model = model.get()
    channel.sent = channel.round_trips = channel.bytes = 0
    for _ in range(10):
        loss = step(model.send(alice), optimizer, x, y)
        model = model.get()
    assert channel.round_trips == 0
    assert channel.sent <= 50
    assert channel.bytes < 20_000  # the model takes 40,000 bytes
    assert loss.get().item() > 0
    assert channel.round_trips == 1
    assert isinstance(model.weight.get(), torch.Tensor)
    assert channel.round_trips == 2  # the weights are fetched only now


def test_unused_tensors_are_freed() -> None:
    store = TensorStore("alice")
    alice = RemoteWorker("alice", LocalChannel(store))
    x = remote(torch.ones(100), alice)
    for _ in range(50):
        y = (x * 2).relu() + 1
    assert y.sum().get().item() == 300
    alice.flush()
    assert len(store) == 2
    assert store.used_bytes == 800
    del x, y
    alice.flush()
    assert (len(store), store.used_bytes) == (0, 0)


@pytest.mark.slow
def test_group_loss_is_fetched_together_with_gradients() -> None:
    channels = [CountingChannel(TensorStore(name)) for name in ("alice", "bob")]
    workers = [RemoteWorker(name, channel) for name, channel in zip(("alice", "bob"), channels, strict=True)]
    data = p2pfl.federate((torch.rand(8, 3), torch.arange(8) % 2), workers)
    model = p2pfl.sendable(nn.Linear(3, 2))
    optimizer = torch.optim.Adam(model.parameters())
    ((x, y),) = p2pfl.FederatedDataLoader(data, batch_size=4)
    model.send(x.location)
    loss = F.cross_entropy(model(x), y)
    loss.backward()
    optimizer.step()
    assert loss.get().item() == pytest.approx(sum(value.item() for value in loss.get_per_worker().values()) / 2)
    assert [channel.round_trips for channel in channels] == [2, 2]  # one for the gradients, one for `each`


@pytest.mark.slow
def test_common_layers_train_remotely_and_evaluate_locally() -> None:
    (alice,) = p2pfl.workers("alice")
    torch.manual_seed(0)
    local = nn.Sequential(
        nn.Conv2d(1, 4, 3, stride=2), nn.BatchNorm2d(4), nn.GELU(), nn.AdaptiveAvgPool2d(2), nn.Flatten(),
        nn.LayerNorm(16), nn.Linear(16, 8), nn.SiLU(), nn.Dropout(0.0), nn.Linear(8, 4),
    )  # fmt: skip
    model = p2pfl.sendable(copy.deepcopy(local))
    optimizer, local_optimizer = torch.optim.Adam(model.parameters()), torch.optim.Adam(local.parameters())
    ((x, y),) = batches(1)
    for _ in range(3):
        step(model.send(alice), optimizer, remote(x, alice), remote(y, alice))
        step(local, local_optimizer, x, y)
    outputs = model.get().eval()(x)
    assert type(outputs) is torch.Tensor
    assert torch.allclose(outputs, local.eval()(x), atol=1e-6)
    assert all(type(value) is torch.Tensor for value in model.state_dict().values())
    assert max_weight_difference(model, local) < 1e-6


@pytest.mark.slow
def test_transformer_trains_remotely() -> None:
    (alice,) = p2pfl.workers("alice")
    torch.manual_seed(0)
    local = nn.Sequential(nn.Embedding(9, 8), nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True), nn.Flatten())
    model = p2pfl.sendable(copy.deepcopy(local)).send(alice)
    optimizer, local_optimizer = torch.optim.Adam(model.parameters()), torch.optim.Adam(local.parameters())
    x, y = torch.arange(8).reshape(2, 4), torch.tensor([3, 30])
    for _ in range(2):
        step(model, optimizer, remote(x, alice), remote(y, alice))
        step(local, local_optimizer, x, y)
    assert max_weight_difference(model, local) < 1e-6


@pytest.mark.slow
def test_model_alternates_local_and_remote_steps_with_one_optimizer() -> None:
    (alice,) = p2pfl.workers("alice")
    local = net()
    model = p2pfl.sendable(copy.deepcopy(local))
    optimizer, local_optimizer = OPTIMIZERS["adam"](model.parameters()), OPTIMIZERS["adam"](local.parameters())
    for turn, (x, y) in enumerate(batches(4)):
        if turn % 2:
            step(model.get(), optimizer, x, y)
        else:
            step(model.send(alice), optimizer, remote(x, alice), remote(y, alice))
        step(local, local_optimizer, x, y)
    assert max_weight_difference(model, local) < 1e-6


def test_sendable_model_keeps_its_class_and_tied_weights() -> None:
    class Tied(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.one = nn.Linear(2, 2)
            self.two = nn.Linear(2, 2)
            self.two.weight = self.one.weight

    model = p2pfl.sendable(Tied())
    assert isinstance(model, Tied)
    assert type(model).__name__ == "Tied"
    assert model.two.weight is model.one.weight
    assert len(list(model.parameters())) == 3
    assert p2pfl.sendable(model) is model


@pytest.mark.slow
def test_failed_operation_is_reported_later_and_keeps_weights() -> None:
    (alice,) = p2pfl.workers("alice")
    model = p2pfl.sendable(nn.Linear(2, 3)).send(alice)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    x = remote(torch.ones(1, 2), alice)
    before = model.weight.get()
    model.send(alice)
    loss = step(model, optimizer, x, remote([7], alice))
    with pytest.raises(TrainingError, match=naming("nll_loss_forward", "alice", "Target 7")):
        loss.get()
    with pytest.raises(TrainingError, match=naming("alice", "tensor", "earlier operation failed")):
        loss.get()
    assert torch.equal(model.weight.get(), before)
    optimizer.zero_grad()
    assert step(model, optimizer, x, remote([2], alice)).get().item() > 0


UNSUPPORTED_OPERATIONS: dict[str, tuple[Callable[[Any, Any], object], str]] = {
    "item": (lambda x, y: x.sum().item(), r"Call \.get\(\) first"),
    "float": (lambda x, y: float(x[0]), r"Call \.get\(\) first"),
    "if": (lambda x, y: 1 if x[0] > 0 else 0, r"Call \.get\(\) first"),
    "mask": (lambda x, y: x[x > 0], "shape depends on the tensor's values"),
    "nonzero": (lambda x, y: x.nonzero(), "shape depends on the tensor's values"),
    "local": (lambda x, y: x + torch.ones(2), (naming("add", "tensor on alice", "local tensor", "Send"))),
    "model": (lambda x, y: nn.Linear(2, 2)(x), (naming("tensor on alice", "local tensor", "Send"))),
    "unsent model": (
        lambda x, y: p2pfl.sendable(nn.Linear(2, 2))(x),
        (naming("on alice and on the local process", "model.send(data.location)")),
    ),
    "elsewhere": (lambda x, y: x + y, (naming("same location", "on alice and on bob"))),
    "numpy": (lambda x, y: x.numpy(), (naming("stored on alice", "Call .get() first"))),
    "unlisted": (lambda x, y: x.cumprod(0), (naming("not support", "cumprod"))),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", UNSUPPORTED_OPERATIONS)
def test_unsupported_operation_is_rejected_with_hint(name: str) -> None:
    operation, pattern = UNSUPPORTED_OPERATIONS[name]
    alice, bob = p2pfl.workers("alice", "bob")
    with pytest.raises(UsageError, match=pattern):
        operation(remote([1.0, 2.0], alice), remote([1.0, 2.0], bob))


def test_shape_mismatch_raises_immediately() -> None:
    (alice,) = p2pfl.workers("alice")
    with pytest.raises(RuntimeError, match="same reduction dim"):
        remote(torch.ones(2, 3), alice) @ remote(torch.ones(2, 3), alice)


def test_group_cannot_average_integer_tensor() -> None:
    workers = p2pfl.workers("alice", "bob")
    data = p2pfl.federate((torch.rand(4, 3), torch.arange(4)), workers)
    ((_, y),) = p2pfl.FederatedDataLoader(data, batch_size=2)
    total = y.sum()
    with pytest.raises(UsageError, match=naming("alice and bob", "integer", ".get_per_worker()")):
        total.get()
    assert sum(value.item() for value in total.get_per_worker().values()) == 6


def test_changing_learning_rate_needs_no_new_template() -> None:
    templates = []

    class RecordingChannel(LocalChannel):
        def send(self, message: bytes) -> None:
            templates.extend(decode_request(message).templates)
            super().send(message)

    alice = RemoteWorker("alice", RecordingChannel(TensorStore("alice")))
    x = remote([1.0, 2.0], alice)
    for factor in range(30):
        x = x.mul(factor / 7).add(1.0)
    alice.flush()
    assert sorted(template.operation for template in templates) == ["add.Tensor", "mul.Tensor"]


@pytest.mark.exhaustive
def test_full_template_cache_is_reset() -> None:
    (alice,) = p2pfl.workers("alice")
    x = remote([0], alice)
    for number in range(MAX_TEMPLATES + 20):
        x = x * 0 + number
    assert x.get().tolist() == [MAX_TEMPLATES + 19]
