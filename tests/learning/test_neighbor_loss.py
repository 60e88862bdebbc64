"""Tests for robust rules that evaluate neighbors' models on local samples, in live peers and in both engines."""

from typing import Any

import pytest
import torch
from torch.utils.data import TensorDataset

from p2pfl.errors import RecipeError
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.local import LocalNetwork
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.setup.engine_interface import InitialState
from tests.support.event_runs import EventRecorder, module, problem, run, run_live
from tests.support.messages import mentions

UBAR: dict[str, Any] = {"robust": "ubar:attackers=2", "topology": "random-regular:k=5,seed=1", "peers": 8, "rounds": 6}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "extra", [{}, {"share": "0.*"}, {"share": "0.weight,3.*"}], ids=["full model", "first layer", "separate layers"]
)
def test_ubar_agrees_across_engines_and_live_peers(extra: dict[str, Any]) -> None:
    final, _ = run(problem(**UBAR, **extra))
    assert torch.equal(final.vectors, run_live(problem(**UBAR, **extra)))
    plain_mean, _ = run(problem(**{**UBAR, "robust": "mean"}, **extra))
    assert not torch.allclose(final.vectors, plain_mean.vectors, atol=1e-3)
    exact = problem(**UBAR, **extra, dtype="float64", workers=1)
    matrix = MatrixEngine().run(exact, EventRecorder(), InitialState(0))
    assert (run(exact)[0].vectors - matrix.vectors).abs().max() < 1e-10
    batched = problem(**UBAR, **extra, dtype="float64", batched=True)
    assert (run(batched)[0].vectors - matrix.vectors).abs().max() < 1e-10


class MinimalLearner:
    """A learner that implements only the required methods, and therefore has no `own_loss`."""

    def __init__(self) -> None:
        self._learner = TorchLearner(module(), (torch.zeros(4, 4), torch.zeros(4, dtype=torch.int64)))
        self.layout, self.data = self._learner.layout, ""
        self.parameters, self.load = self._learner.parameters, self._learner.load
        self.train, self.evaluate = self._learner.train, self._learner.evaluate


def test_ubar_without_own_loss_or_data_is_rejected_with_fix() -> None:
    for model, facts in (
        (lambda recipe: MinimalLearner(), ("`own_loss`", "TorchLearner", "rule")),
        (lambda recipe: TorchLearner(module(), None), ("no training data", "data", "rule")),
    ):
        network = LocalNetwork(robust="ubar", rounds=1, min_peers=1)
        network.add("ann", model, None)  # type: ignore[arg-type]  # the peer has no data
        with pytest.raises(RecipeError) as caught:
            network.run()
        assert mentions(caught.value, *facts)
        assert "\n" not in str(caught.value)


def test_own_loss_cycles_through_first_samples_in_eval_mode() -> None:
    inputs, targets = torch.arange(12.0).view(3, 4) / 12, torch.tensor([0, 1, 1])
    learner = TorchLearner(module(0.5), (inputs, targets))
    loss = learner.own_loss()
    sample_losses = torch.nn.functional.cross_entropy(learner.model(inputs), targets, reduction="none").detach()
    assert loss == pytest.approx(
        float((22 * sample_losses[0] + 21 * sample_losses[1] + 21 * sample_losses[2]) / 64)
    )  # 64 = 22 + 21 + 21
    dataset_learner = TorchLearner(module(0.5), TensorDataset(inputs, targets))
    assert dataset_learner.own_loss() == loss


@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"robust": "median", "mixing": "finite-time"}, ("mixing finite-time", "negative")),
        ({"robust": "clip", "mixing": "best-constant"}, ("mixing = metropolis", "robust = mean")),
        ({"robust": "ubar", "epsilon": 8.0}, ("differential privacy", "rule")),
    ],
)
def test_recipe_rejects_settings_incompatible_with_robust_rule(
    settings: dict[str, Any], facts: tuple[str, ...]
) -> None:
    with pytest.raises(RecipeError) as caught:
        build_network_recipe(settings)
    assert mentions(caught.value, *facts)
    assert "\n" not in str(caught.value)


@pytest.mark.slow
def test_live_run_rejects_settings_that_do_not_fit_peer_count() -> None:
    for settings, expected in (
        ({"robust": "median", "topology": "ring"}, "median"),
        ({"algorithm": "d2", "topology": "ring", "mixing": "lazy:keep=0"}, "d2 diverges on topology ring"),
    ):
        network = LocalNetwork(rounds=1, **settings)
        for name in "abcd":
            network.add(name, module(), (torch.zeros(4, 4), torch.zeros(4, dtype=torch.int64)), device="cpu")
        with pytest.raises(RecipeError, match=f"cannot start with 4 peers: {expected}"):
            network.run()
