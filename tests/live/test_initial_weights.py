"""Tests that real peers start from one peer's weights file, and only send it with their owner's permission."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.budget.log import open_release_log
from p2pfl.data.sources.load import to_data
from p2pfl.desk.shared.release_summary import describe_log_entry
from p2pfl.errors import UsageError
from p2pfl.learning.training.learner_builder import LearnerBuilder
from tests.support.messages import naming
from tests.support.nodes import ToyLearner

DATA = torch.linspace(-1, 1, 32).reshape(8, 4), torch.arange(8) % 2
SECURE = {"secure": True, "topology": "complete"}
BASE = {"weight": torch.linspace(-1, 1, 12).view(3, 4), "bias": torch.linspace(0, 1, 3)}


def frozen_base() -> nn.Module:
    model = nn.Sequential(nn.Linear(4, 3).requires_grad_(False), nn.Linear(3, 2))
    model.register_buffer("scale", torch.ones(1))
    return model


@pytest.fixture
def weights(tmp_path: Path) -> Path:
    state = {name: torch.full_like(tensor, 2.0) for name, tensor in frozen_base().state_dict().items()}
    torch.save(state, tmp_path / "weights.pt")
    return tmp_path / "weights.pt"


def pretrained_parameters(network: p2pfl.LocalNetwork, rounds: int = 1) -> list[list[bool]]:
    """Run the network, and return for each peer and parameter whether it still has the file's value."""
    return [
        [bool((parameter - 2).abs().max() < 0.01) for parameter in result.model.parameters()]
        for result in network.run(rounds).values()
    ]


def test_weights_and_frozen_parameters_reach_lower_seat_through_gate(weights: Path) -> None:
    network = p2pfl.LocalNetwork(lr=1e-5)
    first = network.add("a", frozen_base(), DATA)
    network.add("b", frozen_base(), DATA, init=weights, gate=lambda account: account)
    assert pretrained_parameters(network) == [[True] * 4] * 2
    (entry,) = (entry for entry in open_release_log().entries if entry.what == "init")
    assert (entry.recipients, entry.noise, entry.summed) == ((first.id,), 0.0, 0)
    assert "initial" in describe_log_entry(entry)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("owners", "share_init", "settings", "is_used"),
    [
        ("a", False, SECURE, False),
        ("c", True, SECURE, True),
        ("abcd", False, SECURE, True),
        ("a", False, {"noise": 1.0}, False),
        ("abcd", False, {"noise": 1.0}, True),
    ],
)
def test_private_run_needs_permission_or_same_file(
    weights: Path, owners: str, share_init: bool, settings: dict[str, Any], is_used: bool
) -> None:
    network = p2pfl.LocalNetwork(lr=1e-5)
    for name in "abcd":  # the other peers first build their model without the privacy settings
        options = {"init": weights, "share_init": share_init} if name in owners else {}
        model = frozen_base()
        model[0].load_state_dict(BASE)
        network.add(name, model, DATA, **options, **(settings if name == "d" else {}))
    assert pretrained_parameters(network) == [[is_used] * 4] * 4


def classifier(base: float = 0.0, head: float = 0.0) -> nn.Module:
    """Return a model with a frozen base, a head whose weights are far above new ones, and a bias of zeros."""
    model = frozen_base()
    model[0].load_state_dict({name: values + base for name, values in BASE.items()})
    model[1].load_state_dict({"weight": 50 + head + torch.arange(6.0).view(2, 3), "bias": torch.zeros(2)})
    return model


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "share_init", "head"),
    [({}, False, 50), ({"head": 20}, False, 0), ({"head": 20, "base": 1}, True, 70)],
    ids=["same", "other head", "shared"],
)
def test_private_run_uses_a_module_only_if_shared_or_common(changes: dict, share_init: bool, head: float) -> None:
    network = p2pfl.LocalNetwork(lr=1e-5, noise=1.0)
    network.add("a", classifier(), DATA)
    network.add("b", classifier(**changes), DATA, share_init=share_init)
    for result in network.run(1).values():
        assert result.model[1].weight[0, 0].item() == pytest.approx(head, abs=1)
        assert result.model[1].bias.abs().max() < 0.01
        assert torch.equal(result.model[0].bias, BASE["bias"] + changes.get("base", 0))


@pytest.mark.slow
def test_private_run_refuses_to_send_frozen_parameters_and_leaves_the_modules() -> None:
    network, model = p2pfl.LocalNetwork(noise=1.0), classifier()
    network.add("a", model, DATA)
    network.add("b", classifier(base=1), DATA)
    with pytest.raises(UsageError, match=naming("0.weight", "share_init")):
        network.run(1)
    torch.testing.assert_close(model.state_dict(), classifier().state_dict(), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("scale", [1, 10])
def test_only_a_module_that_seems_trained_causes_a_warning(scale: int, caplog: pytest.LogCaptureFixture) -> None:
    network = p2pfl.LocalNetwork(noise=1.0)
    for name in "ab":
        model = nn.Sequential(nn.Linear(4, 100), nn.LayerNorm(100), nn.Linear(100, 2))
        model[0].weight.data *= scale
        network.add(name, model, DATA)
    network.run(1)
    assert ("newly drawn" in caplog.text) == (scale > 1)


@pytest.mark.exhaustive
def test_local_tensors_come_from_own_file_only(weights: Path) -> None:
    network = p2pfl.LocalNetwork(lr=1e-5, share="1.*")
    network.add("a", frozen_base(), DATA)
    network.add("b", frozen_base(), DATA, init=weights)
    assert pretrained_parameters(network) == [[False, False, True, True], [True] * 4]


@pytest.mark.exhaustive
def test_resumed_run_keeps_weights_and_constant_buffers(weights: Path) -> None:
    for rounds in (1, 2):
        network, models = p2pfl.LocalNetwork(lr=1e-5), {name: frozen_base() for name in "ab"}
        for name, model in models.items():
            init = weights if (name, rounds) == ("b", 1) else None
            network.add(name, model, DATA, init=init, out=weights.parent / name, resume=True)
        assert pretrained_parameters(network, rounds) == [[True] * 4] * 2
        assert models["b"].scale.item() == 2.0


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("build", "setting", "fix"),
    [
        (lambda: nn.Linear(4, 1), {"loss": "mse"}, "loss="),
    ],
)
@pytest.mark.parametrize("is_set", [True, False])
def test_model_is_checked_with_settings_of_network(build: Any, setting: dict[str, str], fix: str, is_set: bool) -> None:
    network = p2pfl.LocalNetwork()
    network.add("a", build(), DATA)
    network.add("b", build(), DATA, **(setting if is_set else {}))
    if is_set:
        assert network.run(1)["a"].round == 1
    else:
        with pytest.raises(UsageError, match=naming(fix)):
            network.run(1)


@pytest.mark.exhaustive
def test_file_is_checked_against_model_of_network(tmp_path: Path) -> None:
    torch.save(p2pfl.build_model("logistic", (4,), 2, 0).state_dict(), tmp_path / "w.pt")
    network = p2pfl.LocalNetwork()
    network.add("a", "logistic", DATA)
    network.add("b", LearnerBuilder(data=to_data(DATA, None)), None, init=tmp_path / "w.pt")
    assert network.run(1)["b"].round == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", ["trained", "permitted", "equal", "drawn"])
def test_secure_run_does_not_send_the_trained_weights_of_a_custom_learner(start: str) -> None:
    def build(name: str, recipe) -> ToyLearner:
        learner = ToyLearner(0.0)
        if start == "drawn":
            learner.load(torch.rand(3))
        elif name == "a" or start == "equal":
            learner.load(torch.tensor([8.0, 16.0, 24.0]))
        return learner

    network = p2pfl.LocalNetwork(**SECURE)
    for name in "abcd":
        network.add(name, partial(build, name), None, share_init=start == "permitted" and name == "a")
    if start == "trained":
        with pytest.raises(UsageError, match="share_init"):
            network.run(1)
    else:
        received = network.run(1)["d"].vector
        assert start == "drawn" or received.tolist() == pytest.approx([4, 8, 12])
