"""Tests that every entry point gives the same result for models and tensors on the emulated GPU as on the CPU."""

import warnings
from functools import partial
from pathlib import Path

import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, SubsetRandomSampler, TensorDataset

import p2pfl
from p2pfl.errors import ModelError, UnusedInput
from p2pfl.learning.models.pretrained import PretrainedModel
from tests.support.emulated_gpu import on_gpu
from tests.support.messages import naming

INPUTS = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
TARGETS = (INPUTS[:, 0] > 0).long()
SETTINGS = {"rounds": 2, "steps": 2, "batch_size": 4, "seed": 1}


class Augmented(Dataset):
    def __init__(self, inputs, targets):
        self.inputs, self.targets = inputs, targets

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return self.inputs[index] + 0.01 * float(torch.rand(())), self.targets[index]


class Stream(Augmented, IterableDataset):
    def __iter__(self):
        return zip(self.inputs, self.targets, strict=True)


class PlainAttribute(nn.Linear):
    def __init__(self, device):
        super().__init__(4, 2)
        self.scale = torch.arange(4.0, device=device)

    def forward(self, inputs):
        return super().forward(inputs * self.scale)


class FixedDevice(nn.Linear):
    def __init__(self, device):
        super().__init__(4, 2)
        self.device = device

    def forward(self, inputs):
        return super().forward(inputs.to(self.device))


def both(data):
    return {"train": data, "test": data}


def weights(x):
    return x.new_tensor([1.0, 3.0])


def partly_frozen():
    return nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 2))


def metrics(x):
    return {"closure": lambda model: model(x).mean(), "given": lambda model, test: model(test[0]).mean()}


# Each function receives the inputs and targets on a device, and returns arguments on that device.
COMMON_CASES = {
    "tensors": lambda x, y: {},
    "named model": lambda x, y: {"model": "mlp:hidden=4"},
    "named model, random dataset": lambda x, y: {"model": "logistic", **both(Augmented(x, y))},
    "regression": lambda x, y: {"model": nn.Linear(4, 1).to(x), **both((x, y.float()))},
    "pixels": lambda x, y: both(((x.abs() * 50).byte(), y)),
    "lists": lambda x, y: both((list(x), list(y))),
    "dict": lambda x, y: both({"x": x, "label": y}),
    "dataset": lambda x, y: both(TensorDataset(x, y)),
    "subset": lambda x, y: both(Subset(TensorDataset(x, y), torch.arange(20).to(y))),
    "random dataset": lambda x, y: both(Augmented(x, y)),
    "stream": lambda x, y: both(Stream(x, y)),
    "loader": lambda x, y: both(DataLoader(TensorDataset(x, y), 4, drop_last=True)),
    "sampler": lambda x, y: both(DataLoader(Augmented(x, y), 4, sampler=SubsetRandomSampler(torch.arange(20).to(y)))),
    "several labels": lambda x, y: {
        **both(TensorDataset(x, (x[:, :2] > 0).long())),
        "loss": lambda outputs, labels: functional.binary_cross_entropy_with_logits(outputs, labels.float()),
    },
    "loss module": lambda x, y: {"loss": nn.CrossEntropyLoss(weights(x))},
    "loss function": lambda x, y: {"loss": partial(functional.cross_entropy, weight=weights(x))},
    "class weights": lambda x, y: {"class_weight": "balanced"},
    "validation": lambda x, y: {"validation": 0.25, "tune": 1, "optimizer": torch.optim.Adam},
    "metrics": lambda x, y: {"metrics": metrics(x)},
    "frozen": lambda x, y: {"model": partly_frozen().to(x), "buffers": "mix"},
    "plain attribute": lambda x, y: {"model": PlainAttribute(x.device).to(x)},
    "fixed device": lambda x, y: {"model": FixedDevice(x.device).to(x), "device": x.device},
    "device cpu": lambda x, y: {"device": "cpu", "loss": nn.CrossEntropyLoss(weights(x))},
    "topology": lambda x, y: {"topology": x.new_full((2, 2), 0.5)},
}
LIVE_CASES = COMMON_CASES | {
    "alone": lambda x, y: {"alone": True, **both(TensorDataset(x, y))},
    "attack": lambda x, y: {"attack_the_network": "label-flip", **both(TensorDataset(x, y))},
}
SIMULATED_CASES = COMMON_CASES | {
    "factory": lambda x, y: {"model": lambda: nn.Linear(4, 2).to(x), "references": ["alone", "pooled"]},
    "event engine": lambda x, y: {"engine": "event", "loss": partial(functional.cross_entropy, weight=weights(x))},
    "privacy": lambda x, y: {"noise": 1.0, **both(Augmented(x, y)), "loss": nn.CrossEntropyLoss(weights(x))},
    "float64": lambda x, y: {"dtype": "float64"},
    "label skew": lambda x, y: {"alpha": 5.0, **both(Augmented(x, y))},
    "client pairs": lambda x, y: {"train": None, "clients": [(x[:9], y[:9]), (x[9:].cpu(), y[9:].cpu())]},
    "client datasets": lambda x, y: {
        "train": None,
        "clients": [p2pfl.Client(n, Augmented(x, y), (x, y)) for n in "ab"],
    },
    "client keys": lambda x, y: {"clients": y},
    "client masks": lambda x, y: {"clients": [y == 0, y == 1]},
    "client indices": lambda x, y: {"clients": [part.split(8) for part in torch.arange(24).to(y).split(12)]},
}


def arguments_on(device, case=COMMON_CASES["tensors"]):
    torch.manual_seed(0)
    data = INPUTS.to(device), TARGETS.to(device)
    return {"model": nn.Linear(4, 2).to(device), **both(data), **SETTINGS, **case(*data)}


def assert_matches_cpu(compute):
    torch.testing.assert_close(compute("gpu"), compute("cpu"), atol=1e-4, rtol=1e-4, check_device=False)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("case", LIVE_CASES)
@on_gpu
def test_live_peers(case: str, tmp_path: Path):
    def train(device):
        network = p2pfl.LocalNetwork()
        for name in ("alice", "bob"):
            options = {"device": "cpu" if device == "cpu" else "auto", **arguments_on(device, LIVE_CASES[case])}
            network.add(name, out=tmp_path / device, **options)
        result = network.run(2)["alice"]
        return result.model.state_dict(), result.loss, dict(result.metrics)

    assert_matches_cpu(train)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("trains_on_gpu", [False, True])
@pytest.mark.parametrize("case", SIMULATED_CASES)
@on_gpu
def test_simulate(case: str, trains_on_gpu: bool, tmp_path: Path):
    def train(device):
        options = arguments_on(device, SIMULATED_CASES[case])
        if trains_on_gpu and device == "gpu":
            options.setdefault("device", "auto")
        run = p2pfl.simulate(peers=2, workers=1, out=tmp_path / device, **options)
        if isinstance(options["model"], nn.Module) and case != "float64":
            assert {next(model.parameters()).device.type for model in (options["model"], run.model())} == {device}
        return run.model().state_dict(), run.summary["metrics"]

    assert_matches_cpu(train)


@pytest.mark.slow
@on_gpu
def test_model_with_fixed_device_names_remedy():
    with pytest.raises(ModelError, match=naming("fixed device", "device=")):
        p2pfl.simulate(model=FixedDevice("gpu").to("gpu"), train=(INPUTS, TARGETS), peers=2)


@pytest.mark.slow
@on_gpu
def test_weights_drawn_on_gpu_follow_seed():
    first, same, other = (p2pfl.build_model(lambda: nn.Linear(4, 2, device="gpu"), [4], 2, seed) for seed in (1, 1, 2))
    assert first.weight.tolist() == same.weight.tolist() != other.weight.tolist()


@pytest.mark.slow
@on_gpu
def test_pretrained_model_uses_channels_last_only_on_cpu():
    backbone = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten())
    backbone.num_features = 3
    backbone.pretrained_cfg = {"mean": [0.0] * 3, "std": [1.0] * 3}
    strides = {}
    backbone.register_forward_pre_hook(lambda _, args: strides.update({args[0].device.type: args[0].stride()}))
    for device in ("cpu", "gpu"):
        images = torch.ones(2, 3, 4, 4, device=device, requires_grad=True)
        PretrainedModel(backbone, 4, 2, "none").to(device)(images)
    assert strides == {"cpu": (48, 1, 12, 3), "gpu": (48, 16, 4, 1)}


def sweep(device, folder):
    table = p2pfl.sweep(grid={"lr": [0.1, 0.2]}, out=folder, workers=1, peers=2, **arguments_on(device))
    return table["accuracy_mean"].tolist()


def recommend(device, folder):
    fixed = {"topology": "ring", "algorithm": "gossip", "compressor": "none"}
    return p2pfl.recommend(peers=3, workers=1, **fixed, **arguments_on(device)).recipe.lr


def resume(device, folder):
    options = {**arguments_on(device, COMMON_CASES["frozen"]), "peers": 2, "workers": 1, "out": folder}
    p2pfl.simulate(**options)
    return p2pfl.simulate(**options | {"rounds": 3}, resume=True).vectors


def audit(device, folder):
    objects = {name: value for name, value in arguments_on(device).items() if name not in SETTINGS}
    problem = p2pfl.audit.resolve(p2pfl.Recipe(peers=2, rounds=1), **objects)
    return p2pfl.audit.audit.audit(problem, problem.examples(0), canaries=1, seconds=2).mean


def predict(device, folder):
    table = pd.DataFrame(INPUTS.numpy(), columns=list("abcd"))
    table.assign(label=TARGETS.numpy()).to_csv(file := folder.with_suffix(".csv"), index=False)
    p2pfl.simulate(model=partly_frozen, data=str(file), target="label", buffers="mix", peers=2, out=folder, **SETTINGS)
    model = p2pfl.load_model(next(folder.glob("models/0.*")), partly_frozen().to(device))
    return model.predict_proba(table), model(INPUTS.to(device))


def initial_weights(device, folder):
    options = arguments_on(device, COMMON_CASES["frozen"])
    with pytest.MonkeyPatch.context() as patch:  # labels the tensors as a machine with CUDA does
        patch.setattr(torch.serialization, "location_tag", lambda storage: "cuda:0")
        torch.save(partly_frozen().state_dict(), file := folder.with_suffix(".pt"))
    network = p2pfl.LocalNetwork()
    network.add("alice", init=file, device=device, **options)
    return network.run(2)["alice"].vector


def learner(device, folder):
    options = arguments_on(device)
    learner = p2pfl.TorchLearner(options["model"], options["train"], device=device)
    learner.train(0, None, lambda: False)
    return learner.evaluate_on(options["test"]).loss


def remote_workers(device, folder):
    options = arguments_on(device)
    workers = p2pfl.workers("alice", "bob")
    with warnings.catch_warnings(record=True, action="always", category=UnusedInput) as shown:
        model = p2pfl.sendable(options["model"]).to(device)
    assert len(shown) == (0 if device == "cpu" else 2), shown
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for inputs, targets in p2pfl.FederatedDataLoader(p2pfl.federate(options["train"], workers), 4):
        functional.cross_entropy(model.send(inputs.location)(inputs), targets).backward()
        optimizer.step()
    return model.get().state_dict(), p2pfl.sendable(INPUTS.to(device)).send(workers[0]).sum().get()


def proposal(device, folder):
    from p2pfl.grid.catalog.schemas import Schema
    from p2pfl.grid.training.proposing import build_proposal

    schema = Schema(task="classification", shape=(4,), dtype="float32", outputs=2, labels=("no", "yes"))
    model = arguments_on(device)["model"]
    proposed, weights = build_proposal(model, None, schema, owners=("ann", "ben"), settings={})
    assert model.weight.device.type == device
    return list(proposed.graph + weights)


def numbers(device, folder):
    from p2pfl.analysis.consensus import consensus_distance
    from p2pfl.fits.queries.secure_statistics import _validate_columns

    values = INPUTS.to(device)
    p2pfl.average(peers=24, rounds=2, values=values[:, 0])
    return consensus_distance(values), _validate_columns({"age": values[:, 0]}, 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "use", [sweep, recommend, resume, audit, predict, initial_weights, learner, remote_workers, proposal, numbers]
)
@on_gpu
def test_other_entry_points(use, tmp_path: Path):
    assert_matches_cpu(lambda device: use(device, tmp_path / device))
