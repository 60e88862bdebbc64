"""Tests that `prox` with `reset_optimizer` is FedProx's term in the loss."""

from functools import partial
from typing import Any

import pytest
import torch
from torch import nn, optim

import p2pfl
from p2pfl.errors import ModelError, RecipeError
from p2pfl.learning.step.proximal_term import ProximalTerm
from p2pfl.learning.training.fine_tuning import fine_tune
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.recipe.from_settings import build_network_recipe
from tests.support.messages import naming

_DRAWS = torch.Generator().manual_seed(0)
CLIENTS = {f"c{size}": (torch.randn(size, 2, generator=_DRAWS), torch.arange(size) % 2) for size in (3, 5, 8, 13)}
MU = 0.7
TRAINING = {"batch_size": 16, "lr": 0.1, "steps": 3, "rounds": 3, "prox": MU, "reset_optimizer": True}
MOMENTUM = partial(optim.SGD, momentum=0.9)
OPTIMIZERS = {"sgd": optim.SGD, "sgd:momentum=0.9": MOMENTUM, "adam": optim.Adam}
SAMPLED = {"algorithm": "fedavg", "participation": 0.5, "weighting": "examples"}
RING = (torch.eye(4) + torch.eye(4).roll(1, 0) + torch.eye(4).roll(-1, 0)).double() / 3


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 2)).double()


def train_locally(model: nn.Module, client: str, create: Any, shared: list[str], max_norm: float) -> None:
    x, y = CLIENTS[client]
    start = {name: model.get_parameter(name).detach().clone() for name in shared}
    optimizer = create(model.parameters(), lr=TRAINING["lr"])

    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        distance = sum(((model.get_parameter(name) - start[name]) ** 2).sum() for name in shared)
        loss = nn.functional.cross_entropy(model(x.double()), y) + MU / 2 * distance
        loss.backward()
        if max_norm:
            nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        return loss.detach()

    for _ in range(TRAINING["steps"]):
        optimizer.step(closure)


def plain_fedprox(rounds: list[list[str]], mixing: Any, settings: dict[str, Any]) -> dict[str, nn.Module]:
    """Return the clients' models, given those that train in each round. Without `mixing`, a server averages."""
    models = {client: network() for client in CLIENTS}
    shared = [name for name in network().state_dict() if name.endswith(settings.get("share", "").lstrip("*"))]
    create = OPTIMIZERS.get(settings["optimizer"], settings["optimizer"])
    for clients in rounds:
        for client in clients:
            train_locally(models[client], client, create, shared, settings.get("max_grad_norm", 0))
        sizes = torch.tensor([len(y) if name in clients else 0 for name, (_, y) in CLIENTS.items()]).double()
        weights = (sizes / sizes.sum()).expand(4, 4) if mixing is None else mixing
        for name in shared:
            values = torch.stack([model.state_dict()[name] for model in models.values()])
            for model, mixed in zip(models.values(), torch.tensordot(weights, values, 1), strict=True):
                model.state_dict()[name].copy_(mixed)
    return models


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("method", [SAMPLED, {}, {"engine": "event"}])
@pytest.mark.parametrize(
    "settings",
    [
        {"optimizer": "sgd:momentum=0.9"},
        {"optimizer": "sgd"},
        {"optimizer": "adam", "share": "*weight", "max_grad_norm": 0.2},
        {"optimizer": partial(optim.LBFGS, max_iter=2, line_search_fn="strong_wolfe")},
    ],
)
def test_simulation_equals_a_plain_loop(method: dict[str, Any], settings: dict[str, Any]) -> None:
    problem = {"clients": CLIENTS, "test": CLIENTS["c13"], "model": network(), "dtype": "float64"}
    run = p2pfl.simulate(**problem, **TRAINING, **method, **settings, workers=1, diagnostics=False)
    rounds = [rows.loc[rows["steps"] > 0, "peer"].tolist() for _, rows in run.metrics.groupby("round")]
    for client, model in plain_fedprox(rounds, None if method is SAMPLED else RING, settings).items():
        torch.testing.assert_close(run.model(client).state_dict(), model.state_dict(), rtol=0, atol=1e-12)
    assert not run.summary.get("unused_settings")
    assert not any("FedProx" in warning for warning in run.summary["warnings"])


@pytest.mark.exhaustive
def test_peers_with_their_own_optimizer_equal_a_plain_loop() -> None:
    peers = p2pfl.LocalNetwork()
    for client, samples in CLIENTS.items():
        peers.add(client, network(), samples, **TRAINING, optimizer=partial(MOMENTUM, lr=0.1), topology="complete")
    results = peers.run()
    expected = plain_fedprox([list(CLIENTS)] * 3, torch.full((4, 4), 0.25).double(), {"optimizer": MOMENTUM})
    for client, model in expected.items():
        torch.testing.assert_close(results[client].model.state_dict(), model.state_dict(), rtol=0, atol=1e-12)


def test_reported_loss_and_fine_tuning_exclude_the_term() -> None:
    plain, proximal = (TorchLearner(network(), CLIENTS["c8"], steps=2) for _ in range(2))
    proximal.proximal_term = ProximalTerm(MU)
    for learner in (plain, proximal):
        fine_tune(learner, 0, 4)
    torch.testing.assert_close(proximal.model.state_dict(), plain.model.state_dict(), rtol=0, atol=0)
    # The term has no gradient in the first step, so both learners compute their two losses at the same weights.
    assert proximal.train(0, None, lambda: False).loss == plain.train(0, None, lambda: False).loss
    assert not torch.equal(proximal.model[0].weight, plain.model[0].weight)


def test_dp_sgd_is_refused() -> None:
    with pytest.raises(RecipeError, match=naming("prox", "reset_optimizer", "DP-SGD")):
        build_network_recipe({**TRAINING, "noise": 1.0})


@pytest.mark.exhaustive
def test_sparse_adam_is_refused() -> None:
    tokens = (torch.tensor([[0], [1]]), torch.tensor([0, 1]))
    learner = TorchLearner(nn.EmbeddingBag(2, 2, sparse=True), tokens, optimizer=optim.SparseAdam)
    learner.proximal_term = ProximalTerm(MU)
    with pytest.raises(ModelError, match=naming("SparseAdam", "prox")):
        learner.train(0, None, lambda: False)
