"""Tests which models, losses, optimizers and datasets sample-level differential privacy accepts."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.errors import DataError, ModelError, RecipeError
from p2pfl.events import RoundFinished
from p2pfl.live.peer import no_discovery
from p2pfl.privacy.differential import PrivacySettings
from tests.support import conformance_cases as cases
from tests.support.conformance_cases import CASES, arguments, as_given
from tests.support.messages import naming
from tests.support.plain_loop import Case

PRIVATE = {"noise": 1.0, "clip": 1.0, "rounds": 1, "steps": 2}
CLIPPING_ONLY = PrivacySettings(epsilon=0.0, delta=1e-5, noise=0.0, clip=1e6, unit="sample")


def dice_loss(logits: torch.Tensor, masks: torch.Tensor) -> torch.Tensor:
    predicted, actual = logits[:, 0].sigmoid(), (masks == 0) & (masks[:, :1, :1] == 0)
    return 1 - (2 * (predicted * actual).sum() + 1) / (predicted.sum() + actual.sum() + 1)


def contrastive_loss(embeddings: torch.Tensor, views: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(embeddings @ views.T, torch.arange(len(views)))


class StoresSamples(cases.Net):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.spare.data = x[0, :3].clone()
        return self.logits(x)


REFUSED = {
    "stream": (CASES["stream"], "IterableDataset"),
    "closure": (CASES["lbfgs"], "closure"),
    "sam": (CASES["sam"], "closure"),
    "plateau": (CASES["plateau"], "ReduceLROnPlateau"),
    "cox": (CASES["time_and_event"], "combines the samples"),
    "dice": (replace(CASES["masks"], loss=dice_loss), "combines the samples"),
    "contrastive": (replace(CASES["regression"], loss=contrastive_loss), "combines the samples"),
    "own_loss": (CASES["own_loss"], "its loss"),
    "mixed_precision": (CASES["bfloat16"], "mixed precision"),
    "stored_samples": (cases.classifier(StoresSamples), "spare"),
}
ACCEPTED = [
    "eval_mode",
    "dict_output",
    "flat_inputs",
    "keyword_inputs",
    "padded",
    "masks",
    "class_weights",
    "autoencoder",
]


def private_arguments(case: Case, **more: Any) -> dict[str, Any]:
    return {"model": case.build(), "train": as_given(case, case.data(24)), **arguments(case), **PRIVATE, **more}


def run_peer(case: Case, **more: Any) -> p2pfl.Result:
    network = p2pfl.LocalNetwork()
    network.add("ann", **private_arguments(case, **more))
    return network.run()["ann"]


def ledger_files(home: Path) -> list[Path]:
    return [path for path in home.rglob("*") if "ledger" in str(path.relative_to(home)) and path.is_file()]


def run_counted_peer(case: Case, **more: Any) -> p2pfl.Result:
    connection = {"insecure": True, "interface": "127.0.0.1", "port": 0, "discovery": no_discovery, "min_peers": 1}
    return p2pfl.Peer("ann", **private_arguments(case, **more), **connection).run_sync()


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", REFUSED)
def test_peer_refuses_before_spending_budget(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path))
    (case, cause), events = REFUSED[name], []
    with pytest.raises((ModelError, DataError), match=naming("differential privacy", cause)):
        run_counted_peer(case, sinks=(events.append,))
    assert not any(isinstance(event, RoundFinished) for event in events)
    assert ledger_files(tmp_path) == []


@pytest.mark.exhaustive
def test_accepted_run_is_recorded_in_ledger(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFL_HOME", str(tmp_path))
    run_counted_peer(CASES["dict_output"])
    assert ledger_files(tmp_path)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", REFUSED)
def test_simulation_refuses_before_first_round(name: str) -> None:
    (case, cause), rounds = REFUSED[name], []
    with pytest.raises((ModelError, DataError), match=naming("differential privacy", cause)):
        p2pfl.simulate(**private_arguments(case), peers=2, progress=rounds.append)
    assert rounds == []


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ACCEPTED)
def test_accepted_form_trains_and_reports_epsilon(name: str) -> None:
    result = run_peer(CASES[name])
    assert result.metrics["epsilon"] > 0
    run = p2pfl.simulate(**private_arguments(CASES[name]), peers=2, dtype="float64")
    assert (run.metrics["epsilon"] > 0).all()
    for model in (result.model, run.model()):
        assert not any(map(torch.equal, model.parameters(), CASES[name].build().parameters(), strict=False))


@pytest.mark.exhaustive
@pytest.mark.parametrize("unit", ["sample", "peer"])
def test_private_training_resets_a_custom_optimizer_like_a_built_in_one(unit: str) -> None:
    def train(optimizer: Any, *, resets: bool) -> torch.Tensor:
        settings = {"optimizer": optimizer, "reset_optimizer": resets, "dp_unit": unit, "rounds": 3}
        return p2pfl.simulate(**private_arguments(CASES["mlp"], **settings), peers=2, dtype="float64").vectors

    expected = train("sgd:momentum=0.9", resets=True)
    torch.testing.assert_close(train(partial(torch.optim.SGD, momentum=0.9), resets=True), expected)
    assert not torch.allclose(train("sgd:momentum=0.9", resets=False), expected)


@pytest.mark.exhaustive
def test_peer_level_privacy_accepts_sam_and_clipping() -> None:
    assert run_peer(CASES["sam_reset_clipped"], dp_unit="peer").metrics["epsilon"] > 0
    with pytest.raises(RecipeError, match=naming("max_grad_norm", "clip")):
        run_peer(CASES["clipped"])


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ACCEPTED[1:])
def test_step_without_noise_follows_mean_gradient_of_single_samples(name: str) -> None:
    case = CASES[name]
    samples, expected, model = case.data(4), case.build(), case.build()
    weights = case.loss.weight / case.loss.weight.mean() if name == "class_weights" else None
    for batch in DataLoader(samples, 1, collate_fn=case.loader.get("collate_fn")):
        (case.batch_loss(expected, batch) * (1 if weights is None else weights[batch[1]]) / 4).sum().backward()
    torch.optim.SGD(expected.parameters(), 0.1).step()
    privacy = CLIPPING_ONLY  # with a batch size of 4, every sample is drawn
    learner = p2pfl.TorchLearner(model, as_given(case, samples), loss=case.loss, batch_size=4, steps=1, privacy=privacy)
    learner.train(0, None, lambda: False)
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=1e-6)


@pytest.mark.slow
def test_each_sample_is_collated_alone() -> None:
    def collate(samples: list[Any]) -> Any:
        sizes.append(len(samples))
        return cases.mix_up(samples)

    sizes: list[int] = []
    loader, privacy = DataLoader(cases.classes(24), 8, collate_fn=collate), replace(CLIPPING_ONLY, noise=1.0)
    learner = p2pfl.TorchLearner(nn.Linear(6, 3).double(), loader, batch_size=8, steps=10, privacy=privacy)
    sizes.clear()
    learner.train(0, None, lambda: False)
    assert set(sizes) == {1}
