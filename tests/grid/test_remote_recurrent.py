"""Tests for recurrent layers on workers: hidden states stay remote, and results match local training."""

import copy
import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.nn.functional as F  # noqa: N812
from torch import nn

import p2pfl
from p2pfl.errors import UsageError
from p2pfl.grid.remote.models import _onednn_disabled
from p2pfl.grid.remote.tensors import RemoteTensor
from tests.support.messages import naming

X = torch.randn(5, 3, 4, generator=torch.Generator().manual_seed(1))  # 5 time steps, 3 samples

LAYERS: dict[str, Callable[[], nn.Module]] = {
    "RNN": lambda: nn.RNN(4, 6, nonlinearity="relu"),
    "GRU": lambda: nn.GRU(4, 6, num_layers=2, bidirectional=True),
    "GRU, batch first": lambda: nn.GRU(4, 6, batch_first=True),
    "LSTM": lambda: nn.LSTM(4, 6, num_layers=2, bias=False),
    "LSTM, batch first": lambda: nn.LSTM(4, 6, bidirectional=True, batch_first=True),
}
CELLS: dict[str, type[nn.RNNCellBase]] = {"RNN": nn.RNNCell, "GRU": nn.GRUCell, "LSTM": nn.LSTMCell}


def tensors_in(value: Any) -> list[torch.Tensor]:
    return [value] if isinstance(value, torch.Tensor) else [tensor for part in value for tensor in tensors_in(part)]


def remote_and_local_results(layer: nn.Module, inputs: torch.Tensor) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    """Return all outputs, states and gradients of a layer, computed first on a worker and then locally."""
    (alice,) = p2pfl.workers("alice")
    results = []
    for model, model_inputs in (
        (p2pfl.sendable(copy.deepcopy(layer)).send(alice), p2pfl.sendable(inputs).send(alice)),
        (layer, inputs),
    ):
        outputs = tensors_in(model(model_inputs))
        torch.stack([output.square().sum() for output in outputs]).sum().backward()
        gradients = [parameter.grad for parameter in model.parameters()]
        results.append(
            [tensor.get() if isinstance(tensor, RemoteTensor) else tensor.detach() for tensor in (*outputs, *gradients)]
        )
    return results[0], results[1]


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", LAYERS)
def test_remote_layer_matches_local_outputs_and_gradients(name: str) -> None:
    torch.manual_seed(0)
    for inputs in (X, X[:, 0]):  # batched and unbatched
        remote, local = remote_and_local_results(LAYERS[name](), inputs)
        assert [result.shape for result in remote] == [result.shape for result in local]
        assert all(torch.allclose(result, expected, atol=1e-5) for result, expected in zip(remote, local, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("name", CELLS)
def test_remote_cell_matches_local_outputs_and_gradients(name: str) -> None:
    torch.manual_seed(0)
    for inputs in (X[0], X[0, 0]):
        remote, local = remote_and_local_results(CELLS[name](4, 6), inputs)
        assert all(torch.allclose(result, expected, atol=1e-5) for result, expected in zip(remote, local, strict=True))


class NextWordModel(nn.Module):
    """A next-word model that continues from the hidden state of the previous words."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.memory, self.out = nn.Embedding(9, 8), nn.LSTM(8, 12, batch_first=True), nn.Linear(12, 9)

    def forward(self, ids: torch.Tensor, state: Any = None) -> tuple[torch.Tensor, Any]:
        outputs, state = self.memory(self.words(ids), state)
        return self.out(outputs), state


@pytest.mark.slow
def test_hidden_state_stays_on_worker_between_batches() -> None:
    text = torch.randint(9, (2, 25), generator=torch.Generator().manual_seed(2))
    (alice,) = p2pfl.workers("alice")
    torch.manual_seed(0)
    trained = []
    for model in (NextWordModel(), p2pfl.sendable(NextWordModel())):
        torch.manual_seed(0)
        for parameter in model.parameters():
            nn.init.uniform_(parameter, -0.3, 0.3)
        is_local = isinstance(model, NextWordModel) and not hasattr(model, "send")
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        state: Any = None
        for start in range(0, 24, 6):
            words = text[:, start : start + 7]
            if not is_local:
                model, words = model.send(alice), p2pfl.sendable(words).send(alice)
            optimizer.zero_grad()
            outputs, state = model(words[:, :-1], state)
            F.cross_entropy(outputs.flatten(0, 1), words[:, 1:].flatten()).backward()
            state = tuple(part.detach() for part in state)
            assert is_local or state[0].location is alice
            optimizer.step()
        trained.append(model if is_local else model.get())
    local_state, remote_state = (model.state_dict() for model in trained)
    assert all(torch.allclose(remote_state[name], value, atol=1e-5) for name, value in local_state.items())
    assert trained[1](text)[0].shape == (2, 25, 9)


@pytest.mark.slow
def test_group_gradients_match_those_of_combined_batch() -> None:
    torch.manual_seed(0)
    layer = nn.GRU(4, 2)
    group = p2pfl.workers("alice", "bob", "carol")
    partitions = {worker: (X[:, index], torch.zeros(5)) for index, worker in enumerate(group)}
    ((data, _),) = p2pfl.FederatedDataLoader(p2pfl.grid.remote.loader.FederatedDataset(partitions), batch_size=5)
    model = p2pfl.sendable(copy.deepcopy(layer)).send(data.location)
    model(data)[0].square().mean().backward()
    samples = [data.get_per_worker()[worker.name] for worker in group]
    layer(torch.stack(samples, 1))[0].square().mean().backward()
    for remote, local in zip(model.get().parameters(), layer.parameters(), strict=True):
        assert isinstance(remote.grad, RemoteTensor)
        assert torch.allclose(remote.grad.get(), local.grad, atol=1e-6)


def test_packed_sequences_are_rejected_with_hint() -> None:
    (alice,) = p2pfl.workers("alice")
    with pytest.raises(UsageError, match=naming("padded")):
        nn.utils.rnn.pack_padded_sequence(p2pfl.sendable(X).send(alice), torch.tensor([5, 4, 2]))


def test_remote_layer_keeps_its_class_and_restores_onednn_setting() -> None:
    before = torch.backends.mkldnn.enabled
    (alice,) = p2pfl.workers("alice")
    layer = p2pfl.sendable(nn.LSTM(4, 6, batch_first=True)).send(alice)
    layer(p2pfl.sendable(X).send(alice))
    assert isinstance(layer, nn.LSTM)
    assert layer.batch_first
    assert torch.backends.mkldnn.enabled == before


@pytest.mark.slow
def test_overlapping_threads_restore_onednn_setting() -> None:
    """The thread that enters the context first also leaves it first."""
    started, ended = threading.Event(), threading.Event()

    def second() -> None:
        started.wait()
        with _onednn_disabled():
            ended.wait()

    other = threading.Thread(target=second)
    other.start()
    before = torch._C._get_mkldnn_enabled()
    with _onednn_disabled():
        started.set()
        other.join(timeout=0.1)
    ended.set()
    other.join()
    assert torch._C._get_mkldnn_enabled() == before
