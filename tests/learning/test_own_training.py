"""Tests `Peer` and `simulate` with modules that plain PyTorch trains, or that bring their own training."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import p2pfl
from p2pfl.errors import ModelError, UsageError
from tests.support.messages import naming

INPUTS = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
DATA = (INPUTS, (INPUTS[:, 0] > 0).long())


class Graph(nn.Module):
    def __init__(self, convert=torch.Tensor.to_sparse):
        super().__init__()
        self.layer = nn.Linear(4, 2)
        self.register_buffer("edges", convert(torch.eye(4) + torch.eye(4).roll(1, 0)))

    def forward(self, inputs):
        return self.layer(torch.sparse.mm(self.edges, inputs.T).T)


class Checkpointed(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.block = nn.Linear(4, 4), nn.Sequential(nn.Tanh(), nn.Linear(4, 2))

    def forward(self, inputs):
        hidden = self.first(inputs)
        return checkpoint(self.block, hidden, use_reentrant=True) if self.training else self.block(hidden)


class LateAverage(nn.Module):
    """A module whose frozen copy starts to follow the trained layer after some steps."""

    def __init__(self):
        super().__init__()
        self.layer, self.calls = nn.Linear(4, 2), 0
        self.average = copy.deepcopy(self.layer).requires_grad_(False)

    def forward(self, inputs):
        self.calls += self.training
        if self.calls > 3:
            self.average.weight.data.lerp_(self.layer.weight.data, 0.5)
        return self.layer(inputs)


class OwnStep(nn.Linear):
    def training_step(self, batch, index):
        return self(batch[0]).square().mean()


def with_peer(model, **settings):
    network = p2pfl.LocalNetwork(batch_size=16)
    network.add("alice", model, DATA, **settings)
    return network.run(5)["alice"].vector


def with_simulation(model, **settings):
    run = p2pfl.simulate(model=model, train=DATA, test=DATA, peers=2, batch_size=8, rounds=5, **settings)
    return run.vectors[0]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("buffers", ["refuse", "mix"])
@pytest.mark.parametrize("train", [with_peer, with_simulation])
@pytest.mark.parametrize("build", [Graph, lambda: Graph(torch.Tensor.to_sparse_csr), Checkpointed])
@pytest.mark.filterwarnings("ignore:Sparse CSR")
def test_module_trains_as_in_a_plain_loop(build, train, buffers, tmp_path):
    model, reference = build(), build()
    reference.load_state_dict(model.state_dict())
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.1)
    for _ in range(5):
        optimizer.zero_grad()
        nn.functional.cross_entropy(reference(INPUTS), DATA[1]).backward()
        optimizer.step()
    trained = train(model, buffers=buffers, out=tmp_path)
    torch.testing.assert_close(trained, nn.utils.parameters_to_vector(reference.parameters()))


@pytest.mark.slow
@pytest.mark.parametrize("train", [with_peer, with_simulation])
def test_frozen_copy_that_changes_in_a_later_round_is_refused(train):
    with pytest.raises(ModelError, match=naming("average.weight", "share")):
        train(LateAverage())


@pytest.mark.parametrize("train", [with_peer, with_simulation])
def test_several_optimizers_are_refused(train):
    model = nn.Linear(4, 2)

    def two(parameters, lr=0.1):
        return [torch.optim.SGD([parameter], lr=lr) for parameter in parameters]

    for optimizer in (two, two(model.parameters())):
        with pytest.raises(UsageError, match=naming("one optimizer", "p2pfl.gossip")):
            train(model, optimizer=optimizer)


@pytest.mark.slow
@pytest.mark.parametrize("train", [with_peer, with_simulation])
def test_own_training_step_is_refused_unless_a_loss_replaces_it(train):
    with pytest.raises(ModelError, match=naming("training_step", "loss", "p2pfl.gossip")):
        train(OwnStep(4, 2))
    plain, own = nn.Linear(4, 2), OwnStep(4, 2)
    own.load_state_dict(plain.state_dict())
    torch.testing.assert_close(train(own, loss=nn.CrossEntropyLoss()), train(plain, loss=nn.CrossEntropyLoss()))


@pytest.mark.slow
def test_stored_recipe_repeats_without_calling_training_step():
    plain, own = nn.Linear(4, 2), OwnStep(4, 2)
    own.load_state_dict(plain.state_dict())
    torch.testing.assert_close(with_simulation(own, reading_version=4), with_simulation(plain))


@pytest.mark.exhaustive
def test_private_training_refuses_reentrant_checkpointing():
    with pytest.raises(ModelError, match="use_reentrant=False"):
        with_peer(Checkpointed(), epsilon=4.0)
