"""Tests the training of many peers at once on a GPU. They use CUDA graphs with CUDA, and else the emulated GPU."""

import random
from contextlib import nullcontext
from functools import partial
from itertools import count

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from p2pfl.learning.precision import full_float32_precision
from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.simulate import simulate
from p2pfl.simulation.training import captured
from p2pfl.simulation.training.gpu.replica import seeded_dropout
from tests.support import emulated_gpu
from tests.support.emulated_gpu import on_any_gpu

SMALL = {"topology": "ring", "rounds": 3, "batch_size": 4, "lr": 0.05, "diagnostics": False, "device": "auto"}
SIZES = (6, 13, 9)  # the peers take different numbers of steps, and their last batches have 2, 1 and 1 samples


@pytest.fixture(autouse=True)
def exact_convolutions(request):
    """TF32 would hide a small fault behind its rounding."""
    with nullcontext() if "default_precision" in request.node.name else full_float32_precision():
        yield


def make_clients(kind="images", sizes=SIZES):
    generator = torch.Generator().manual_seed(0)
    if kind == "tokens":
        inputs = [torch.randint(7, (size, 5), generator=generator) for size in sizes]
    else:
        inputs = [torch.randn(size, 1, 8, 8, generator=generator) for size in sizes]
    return [(values, torch.arange(len(values)) % 3) for values in inputs]


def small_cnn(dropout=0.0):
    layers = nn.Conv2d(1, 2, 3, bias=False), nn.BatchNorm2d(2), nn.Tanh(), nn.Dropout(dropout)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(72, 3))


class Recurrent(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.embed = nn.Embedding(7, 4)
        self.lstm = nn.LSTM(4, 4, 2, batch_first=True, dropout=dropout)
        self.head = nn.Linear(4, 3)

    def forward(self, tokens):
        return self.head(self.lstm(self.embed(tokens))[0][:, -1])


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(7, 8)
        self.layer = nn.TransformerEncoderLayer(8, 1, 8, 0.2, batch_first=True)
        self.head = nn.Linear(8, 3)

    def forward(self, tokens):
        return self.head(self.layer(self.embed(tokens)).mean(1))


class Irregular(nn.Module):
    """Has a frozen layer, an unused layer, and two buffers that it replaces."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(64, 5)
        self.unused = nn.Linear(2, 2)
        self.frozen = nn.Linear(5, 5).requires_grad_(False)
        self.head = nn.Linear(5, 3)
        self.register_buffer("steps", torch.tensor(0))
        self.register_buffer("center", torch.zeros(5))

    def forward(self, images):
        features = self.frozen(self.first(images.flatten(1)))
        if self.training:
            self.steps.data = self.steps + 1
            self.center.data = 0.5 * self.center + 0.5 * features.detach().mean(0)
        return self.head(features - self.center) / (1 + self.steps)


class Uncapturable(nn.Linear):
    def __init__(self, kind):
        super().__init__(64, 3)
        self.kind = kind
        self.calls = 0

    def forward(self, images):
        outputs = super().forward(images.flatten(1))
        if self.kind == "counter":
            self.calls += self.training
            return outputs / (1 + self.calls)
        if self.kind == "cpu":
            return outputs * torch.rand(())
        if self.kind == "python":
            return outputs * random.random()
        return outputs / outputs.abs().max().item()


MODELS = {
    "dropout": (partial(small_cnn, 0.3), "images"),
    "augmentation": ("resnet20:augment=crop-flip,norm=group", "images"),
    "lstm": (Recurrent, "tokens"),
    "lstm with dropout": (partial(Recurrent, 0.3), "tokens"),
    "attention": (Attention, "tokens"),
    "irregular": (Irregular, "images"),
}
SETTINGS = {
    "adam with sampled peers": {"optimizer": "adamw", "lr": 0.003, "participation": 0.7, "rounds": 4},
    "gradient tracking": {"algorithm": "gradient-tracking", "lr_schedule": "cosine"},
    "momentum in the correction": {"algorithm": "quasi-global-momentum", "prox": 0.1},
    "private tensors": {"share": "5.*", "prox": 0.1, "buffers": "local"},
    "robust rule": {
        "robust": "median",
        "attack": "label-flip",
        "topology": "complete",
        "clients": make_clients(sizes=(*SIZES, 8)),
    },
    "clipping": {"max_grad_norm": 0.1, "drop_last": True, "optimizer": "sgd:momentum=0.9", "reset_optimizer": True},
    "bfloat16": {"mixed_precision": "bfloat16"},
}


def run_on(path, **settings):
    engine = {"engine": MatrixEngine(path)} if path == "learners" else {}
    run = simulate(**{**SMALL, "buffers": "mix", **settings, **engine})
    assert run.summary["facts"]["path"] == path, run.summary["facts"]
    assert run.summary["facts"]["device"] != "cpu"
    return run


def assert_same_training(actual, expected, tolerance=1e-4):
    torch.testing.assert_close(actual.vectors, expected.vectors, atol=tolerance, rtol=tolerance)
    for name in expected.memory.keys() - {"learners/remembered/skipped"}:
        torch.testing.assert_close(actual.memory[name], expected.memory[name], atol=tolerance, rtol=tolerance)
    np.testing.assert_allclose(actual.metrics["train_loss"], expected.metrics["train_loss"], rtol=10 * tolerance)


@on_any_gpu
def test_peers_that_take_turns_in_lanes_equal_a_plain_loop():
    torch.manual_seed(0)
    models = [small_cnn() for _ in range(5)]
    for model in models:
        model.load_state_dict(models[0].state_dict())
    clients = make_clients(sizes=(4, 3, 4, 2, 4))  # every step uses all of a peer's samples
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(captured, "_MAX_LANES", 2)
        optimizer = "sgd:momentum=0.9,weight_decay=0.1"
        run = run_on("captured", model=models[0], clients=clients, steps=2, optimizer=optimizer)

    optimizers = [torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=0.1) for model in models]
    for _ in range(3):
        for model, optimizer, (images, labels) in zip(models, optimizers, clients, strict=True):
            for _ in range(2):
                optimizer.zero_grad()
                functional.cross_entropy(model(images), labels).backward()
                optimizer.step()
        for tensors in zip(*(model.state_dict().values() for model in models), strict=True):
            if tensors[0].is_floating_point():
                rows = torch.stack(tensors)
                for tensor, mixed in zip(tensors, (rows + rows.roll(1, 0) + rows.roll(-1, 0)) / 3, strict=True):
                    tensor.copy_(mixed)
    for peer, model in enumerate(models):
        torch.testing.assert_close(run.model(peer).state_dict(), model.state_dict(), atol=1e-5, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", MODELS)
@on_any_gpu
def test_model_trains_with_the_random_numbers_and_the_result_of_the_reference_step(name):
    model, kind = MODELS[name]
    settings = {"model": model, "clients": make_clients(kind), "optimizer": "sgd:momentum=0.5,weight_decay=0.1"}
    if name == "augmentation":
        settings |= {"lr": 0.001, "steps": 1, "rounds": 2}
    with seeded_dropout(nn.Module() if isinstance(model, str) else model()):
        expected = run_on("learners", **settings)
    assert_same_training(run_on("captured", **settings), expected)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", SETTINGS)
@on_any_gpu
def test_setting_gives_the_result_of_the_reference_step(name):
    settings = {"model": partial(small_cnn, 0.3), "clients": make_clients(), **SETTINGS[name]}
    tolerance = 2e-3 if name == "bfloat16" else 1e-4
    assert_same_training(run_on("captured", **settings), run_on("learners", **settings), tolerance)


@pytest.mark.exhaustive
@pytest.mark.parametrize("mixed_precision", ["", "bfloat16"])
@on_any_gpu
def test_resnet_on_pixels_passes_its_checks_with_the_default_precision(mixed_precision):
    images = torch.randint(256, (40, 3, 32, 32), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    settings = {"model": "resnet20:augment=crop-flip,mean=0.5,std=0.25", "peers": 2, "rounds": 2, "steps": 2}
    run_on("captured", **settings, train=(images, torch.arange(40) % 10), mixed_precision=mixed_precision)


@pytest.mark.exhaustive
@on_any_gpu
def test_dataset_of_tokens_has_the_order_of_a_data_loader():
    [(tokens, labels)] = make_clients("tokens", sizes=(30,))
    settings = {"model": Recurrent, "train": TensorDataset(tokens, labels), "peers": 3}
    assert_same_training(run_on("captured", **settings), run_on("learners", **settings))


@pytest.mark.exhaustive
@on_any_gpu
def test_float16_skips_the_steps_that_overflow_as_grad_scaler_does():
    if not torch.cuda.is_available():
        emulated_gpu.install(like_mps=False)  # GradScaler avoids float64 only on a device named "mps"
    settings = {"model": small_cnn, "clients": make_clients(), "mixed_precision": "float16", "optimizer": "adam"}
    settings |= {
        "lr": 0.003,
        "rounds": 4,
        "loss": lambda outputs, labels: 20 * functional.cross_entropy(outputs, labels),
    }
    run = run_on("captured", **settings)
    steps_taken = run.memory["learners/remembered/steps"].flatten()
    assert (steps_taken > 0).all()
    assert (steps_taken < torch.tensor([8, 16, 12])).all()
    assert_same_training(run, run_on("learners", **settings), 2e-3)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("kind", "reason"),
    [("cpu", "random numbers on the CPU"), ("python", "Python's"), ("counter", "model.calls"), ("item", "waits")],
)
@on_any_gpu
def test_step_that_a_graph_would_freeze_uses_the_reference_step(kind, reason):
    if kind == "item" and not torch.cuda.is_available():
        return  # only a graph forbids that
    run = simulate(model=Uncapturable(kind), clients=make_clients(), **SMALL)
    assert run.summary["facts"]["path"] == "learners"
    assert reason in run.summary["facts"]["why"]
    run_on("captured", model=small_cnn, clients=make_clients(), rounds=1)


@pytest.mark.exhaustive
@on_any_gpu
def test_fault_in_a_later_round_restarts_the_run_with_the_reference_step():
    update = captured.CapturedTrainer._update

    def skip_late_updates(self, round, *others):
        if round < 2:
            update(self, round, *others)

    settings = {"model": partial(small_cnn, 0.3), "clients": make_clients()}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(captured.CapturedTrainer, "_update", skip_late_updates)
        run = simulate(**SMALL, **settings, buffers="mix")
    assert "restarted" in run.summary["facts"]["why"]
    assert_same_training(run, run_on("learners", **settings))


# The rest of a round

COMPRESSED = [
    {"compressor": "top-k"},
    {"compressor": "top-k:fraction=0.9"},  # the unused layer has many equal changes
    {"compressor": "top-k:bits=8", "algorithm": "choco"},
    {"compressor": "top-k", "robust": "median", "topology": "complete"},
    {"compressor": "top-k", "topology": "star"},
    {"compressor": "random-k"},
    {"compressor": "quantize"},
    {"compressor": "low-rank", "algorithm": "choco"},
]
TIMED = [
    {"bandwidth": 1e6},
    {"bandwidth": 1e6, "topology": "complete"},
    {"latency": 0.01, "loss_rate": 0.3},
    {"latency": 0.01, "algorithm": "push-sum"},
    {"latency": 0.01, "algorithm": "choco", "compressor": "top-k"},
    {"latency": 0.01, "robust": "ubar", "topology": "complete"},
    {"latency": 0.01, "batched": False},
    {"step_s": "1", "churn": "leave@3=1"},
    {"algorithm": "pairwise"},
    {"algorithm": "all-reduce", "topology": "complete"},
    {"algorithm": "fedavg", "latency": 0.01, "prox": 0.1, "topology": "complete"},
    {"secure": True, "topology": "complete"},
]


def assert_matches_cpu(on_device, on_cpu):
    assert on_device.summary["facts"]["device"] != "cpu"
    assert on_device.summary["engine"] == on_cpu.summary["engine"]
    assert not [warning for warning in on_device.summary.get("warnings", ()) if "restarted" in warning]
    torch.testing.assert_close(on_device.vectors, on_cpu.vectors, atol=1e-4, rtol=1e-4)
    columns = ["train_loss", "test_loss", "neighbor_distance"]
    pd.testing.assert_frame_equal(on_device.metrics[columns], on_cpu.metrics[columns], rtol=0.02, atol=1e-6)
    # One value that is rounded the other way changes the code of a short share by several bytes.
    assert on_device.metrics["bytes_sent"].sum() == pytest.approx(on_cpu.metrics["bytes_sent"].sum(), rel=0.01)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("case", COMPRESSED + TIMED, ids=lambda case: " ".join(map(str, case.values())))
@on_any_gpu
def test_compression_and_simulated_time_stay_on_the_gpu_and_match_the_cpu(case):
    if not torch.cuda.is_available():
        emulated_gpu.install(like_mps=False)
    clients = make_clients(sizes=(*SIZES, 8))
    torch.manual_seed(0)
    settings = {**SMALL, "model": Irregular(), "clients": clients, "test": clients[0], "buffers": "mix", **case}
    assert_matches_cpu(simulate(**settings), simulate(**{**settings, "device": "cpu"}))


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", [{"compressor": "top-k"}, {"latency": "uniform:low=0.001,high=0.5"}, {}], ids=str)
@on_any_gpu
def test_resumed_run_equals_uninterrupted_run(case, tmp_path):
    if not torch.cuda.is_available():
        emulated_gpu.install(like_mps=False)
    torch.manual_seed(0)
    settings = {**SMALL, "model": small_cnn(0.3), "clients": make_clients(), "buffers": "mix", **case}
    settings |= {"optimizer": "adam", "lr": 0.003, "rounds": 5}
    checks = count()
    stopped = simulate(**settings, out=tmp_path, stopped=lambda: next(checks) >= 2)
    assert 0 < len(stopped.rounds) < 5
    resumed = simulate(**settings, out=tmp_path, resume=True)
    torch.testing.assert_close(resumed.vectors, simulate(**settings).vectors, atol=1e-4, rtol=1e-4)


@pytest.mark.exhaustive
@on_any_gpu
def test_private_training_stays_on_the_gpu():
    settings = {"data": "digits", "model": "logistic", "peers": 3, "rounds": 2, "epsilon": 3.0, "seed": 0}
    on_device = simulate(**settings, device="auto")
    on_cpu = simulate(**settings)
    assert on_device.summary["facts"]["device"] != "cpu"
    assert on_device.metrics["epsilon"].max() == on_cpu.metrics["epsilon"].max()
    assert on_device.rounds["test_accuracy"].iloc[-1] == pytest.approx(on_cpu.rounds["test_accuracy"].iloc[-1], abs=0.2)
