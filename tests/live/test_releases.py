"""Tests that a peer's run counts against the files that its samples come from, and that its draws are secret."""

from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset

import p2pfl
from p2pfl.budget.ledger import Ledger, Limit, set_limit
from p2pfl.budget.module_origin import check_may_leave, module_provenance
from p2pfl.errors import RecipeError, UsageError
from p2pfl.live.access.discovery import no_discovery
from p2pfl.live.driver.learner_setup import LearnerSetup
from tests.support.entry_points import PREPARATION, draw_patients
from tests.support.messages import naming

SAMPLES = torch.linspace(-1, 1, 160).view(32, 5), torch.arange(32) % 2


@pytest.fixture
def file(tmp_path, monkeypatch):
    p2pfl.create_network("lab")
    monkeypatch.chdir(tmp_path)
    Path("columns.toml").write_text(PREPARATION, encoding="utf-8")
    return write_table("patients.csv", seed=0)


def write_table(name, seed):
    draw_patients(100, 0.5, seed)[["age", "bmi", "ward", "ill"]].to_csv(name, index=False)
    return str(Path(name).resolve())


def load(file):
    return p2pfl.load_data(file, target="ill", preparation="columns.toml").train


def train(samples, model=None, **options):
    alone = {"interface": "127.0.0.1", "discovery": no_discovery, "min_peers": 1, "progress": False}
    model = model or nn.Linear(load("patients.csv").inputs.shape[1], 2)
    return p2pfl.Peer("a", model, samples, steps=1, **alone, **options).run_sync(1)


def tensors(file):
    samples = load(file)
    return TensorDataset(samples.inputs, samples.targets)


WAYS = {
    "file name": lambda file, **options: train(file, "logistic", target="ill", preparation="columns.toml", **options),
    "subset": lambda file, **options: train(Subset(load(file), range(50)), **options),
    "relative name": lambda file, **options: train(tensors(file), dataset="patients.csv", **options),
    "other name": lambda file, **options: train(load(file), dataset="study", **options),
    "two files": lambda file, **options: train(ConcatDataset([load(file), load(write_table("b.csv", 1))]), **options),
}


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", WAYS)
def test_later_budget_applies_to_a_model_without_noise(file, way):
    model = WAYS[way](file).model
    set_limit(file, Limit(4.0))
    with pytest.raises(UsageError, match=naming("patients.csv", "without noise")):
        check_may_leave(module_provenance(model))


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["subset", "relative name", "two files"])
def test_budget_refuses_a_run_without_noise(file, way):
    set_limit(file, Limit(4.0))
    with pytest.raises(UsageError, match=naming("patients.csv", "privacy budget")):
        WAYS[way](file)


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", ["subset", "relative name"])
def test_private_run_spends_the_budget_of_its_file(file, way):
    WAYS[way](file, noise=4)
    assert Ledger().releases_for(file)


@pytest.mark.exhaustive
def test_private_run_on_two_files_cannot_bypass_the_budget_of_one(file):
    set_limit(file, Limit(4.0))
    with pytest.raises(UsageError, match=naming("patients.csv", "dataset")):
        WAYS["two files"](file, noise=4)


@pytest.mark.exhaustive
def test_relative_name_in_the_ledger_keeps_its_budget(file):
    set_limit("patients.csv", Limit(4.0))
    with pytest.raises(UsageError, match="privacy budget"):
        WAYS["relative name"](file)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("wrap", [lambda data: data, lambda data: Subset(data.train, range(50))])
def test_private_module_refuses_scales_that_were_measured_on_its_rows(file, wrap):
    data = p2pfl.load_data(file, target="ill")
    with pytest.raises(RecipeError, match="preparation"):
        train(wrap(data), nn.Linear(data.input_shape[0], 2), noise=4)


@pytest.mark.exhaustive
def test_private_module_refuses_classes_that_are_numbered_by_its_rows(file):
    with pytest.raises(RecipeError, match="class indices"):
        train((SAMPLES[0].numpy(), ["no", "yes"] * 16), nn.Linear(5, 2), noise=4)


def test_seed_does_not_repeat_the_batches_of_a_secure_run():
    def train_one_step(**settings):
        module = nn.Linear(5, 2)
        module.load_state_dict({"weight": torch.zeros(2, 5), "bias": torch.zeros(2)})
        setup = LearnerSetup(module, (SAMPLES, None), has_real_data=True)
        _, learner = setup.build({"seed": 1, "steps": 1, "batch_size": 16, "topology": "complete", **settings})
        learner.train(0, None, lambda: False)
        return module.weight.detach()

    assert torch.equal(train_one_step(), train_one_step())
    first, *others = (train_one_step(secure=True) for _ in range(4))
    assert not all(torch.equal(first, other) for other in others)
