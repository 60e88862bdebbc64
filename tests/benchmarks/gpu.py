"""Measures simulations on a GPU, against the loop that a researcher would write.

    python -m tests.benchmarks.gpu rounds [MODEL ...]              # milliseconds per round, without evaluations
    python -m tests.benchmarks.gpu recipe FOLDER [NAME=VALUE ...]  # the time of examples/papers/cifar10_resnet20.toml
    python -m tests.benchmarks.gpu curve FOLDER                    # a short run of that recipe, beside the plain loop

FOLDER has the files of Fashion-MNIST, from which the benchmark makes images of CIFAR-10's number and size.
"""

import copy
import statistics
import sys
import tempfile
import time
import tomllib
from itertools import islice
from typing import NamedTuple

import numpy as np
import torch
import torchvision
from torch import nn
from torch.nn import functional

import p2pfl
from p2pfl.learning.models.named import build_model
from tests.benchmarks.resnet import SETTINGS, read_fashion
from tests.support.hand_resnet import float_state, normalize, plain_copy

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"  # the CPU only shows that the script works
BATCH_SIZE = 32
ROUNDS, PLAIN_ROUNDS, WARM_UP_ROUNDS = 40, 8, 3
CURVE_ROUNDS, CURVE_POINTS = 500, 5


class TextModel(nn.Module):
    def __init__(self, make_encoder):
        super().__init__()
        self.embed = nn.Embedding(100, 128)
        self.encoder = make_encoder()
        self.head = nn.Linear(128, 10)

    def forward(self, tokens):
        states = self.encoder(self.embed(tokens))
        return self.head((states[0] if isinstance(states, tuple) else states).mean(dim=1))


def transformer():
    return TextModel(lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(128, 4, 256, batch_first=True), 2))


class Workload(NamedTuple):
    build: object
    shape: tuple
    peers: int


WORKLOADS = {
    "resnet20": Workload(lambda: build_model("resnet20:augment=crop-flip", (3, 32, 32), 10, 0), (3, 32, 32), 16),
    "mobilenet": Workload(lambda: torchvision.models.mobilenet_v3_small(num_classes=10), (3, 64, 64), 16),
    "gru": Workload(lambda: TextModel(lambda: nn.GRU(128, 128, batch_first=True)), (64,), 64),
    "transformer": Workload(transformer, (64,), 32),
    "mlp": Workload(lambda: build_model("mlp", (784,), 10, 0), (784,), 500),
}


def plain_rounds(first, parts, make_optimizer, prepare=lambda inputs: inputs):
    """Train copies of a model on a ring, with one step per round. Yield the models, optimizers and mean loss."""
    models = [copy.deepcopy(first).to(DEVICE) for _ in parts]
    optimizers = [make_optimizer(model.parameters()) for model in models]
    parts = [(inputs.to(DEVICE), labels.to(DEVICE)) for inputs, labels in parts]
    states = [float_state(model) for model in models]
    while True:
        losses = []
        for model, optimizer, (inputs, labels) in zip(models, optimizers, parts, strict=True):
            batch = torch.randperm(len(labels), device=DEVICE)[:BATCH_SIZE]
            optimizer.zero_grad()
            loss = functional.cross_entropy(model(prepare(inputs[batch])), labels[batch])
            loss.backward()
            optimizer.step()
            losses.append(loss.detach())
        for tensors in zip(*states, strict=True):
            rows = torch.stack(tensors)
            torch._foreach_copy_(tensors, ((rows + rows.roll(1, 0) + rows.roll(-1, 0)) / 3).unbind())
        yield models, optimizers, float(torch.stack(losses).mean())


def median_ms(times):
    return 1000 * statistics.median(np.diff(times[WARM_UP_ROUNDS:]))


def time_rounds(name):
    build, shape, peers = WORKLOADS[name]
    count = 200 * peers
    inputs = torch.randint(100, (count, *shape)) if shape == (64,) else torch.rand(count, *shape)
    labels = torch.arange(count) % 10
    times = []
    run = p2pfl.simulate(
        model=build,
        train=(inputs, labels),
        test=(inputs[:BATCH_SIZE], labels[:BATCH_SIZE]),
        peers=peers,
        topology="ring",
        rounds=ROUNDS,
        evaluate_every=ROUNDS,
        steps=1,
        lr=0.01,
        optimizer="sgd:momentum=0.9",
        device=DEVICE,
        diagnostics=False,
        progress=lambda _: times.append(time.perf_counter()),
        say=lambda _: None,
    )
    ours = median_ms(times[:-1])
    parts = list(zip(inputs.chunk(peers), labels.chunk(peers), strict=True))
    loop = plain_rounds(build(), parts, lambda parameters: torch.optim.SGD(parameters, 0.01, momentum=0.9))
    plain = median_ms([time.perf_counter() for _ in islice(loop, PLAIN_ROUNDS)])
    path = run.summary["facts"]["path"]
    print(f"{name}, {peers} peers: {ours:.1f} ms ({path}), plain loop {plain:.1f} ms, {plain / ours:.1f} times as fast")


def rounds(*names):
    for name in names or WORKLOADS:
        time_rounds(name)


def read_images(folder, prefix, count):
    images, labels = (torch.tensor(array[:count]) for array in read_fashion(folder, prefix))
    return functional.pad(images, [2] * 4).repeat(1, 3, 1, 1), labels.long()


def recipe(folder, *pairs):
    settings = tomllib.loads("\n".join(pairs))
    start = time.perf_counter()
    with tempfile.TemporaryDirectory() as out:
        run = p2pfl.simulate(
            SETTINGS | {"peers": 16, "device": DEVICE} | settings,
            train=read_images(folder, "train", 50_000),
            test=read_images(folder, "t10k", 10_000),
            out=out,
        )
        seconds = time.perf_counter() - start
        print(f"{settings}: {len(run.rounds)} rounds in {seconds:.0f} s, accuracy {run.summary['accuracy']}")
        print(run.summary["facts"], run.summary.get("warnings"))


def crop_and_flip(images):
    """Augment uint8 images, with other random numbers and other code than p2pfl."""
    windows = functional.pad(images, [4] * 4).unfold(2, 32, 1).unfold(3, 32, 1)
    tops, lefts, flips = torch.randint(18, (3, len(images)), device=images.device)
    crops = windows[torch.arange(len(images), device=images.device), :, tops % 9, lefts % 9]
    return normalize(torch.where(flips.view(-1, 1, 1, 1) % 2 == 0, crops, crops.flip(3)) / 255)


@torch.no_grad()
def mean_accuracy(models, images, labels):
    inputs = normalize(images.to(DEVICE) / 255)
    predictions = torch.stack([copy.deepcopy(model).eval()(inputs).argmax(dim=1).cpu() for model in models])
    return float((predictions == labels).double().mean())


def curve(folder):
    images, labels = read_images(folder, "train", 50_000)
    parts = list(zip(images.chunk(16), labels.chunk(16), strict=True))
    test = read_images(folder, "t10k", 2000)
    interval = CURVE_ROUNDS // CURVE_POINTS
    settings = SETTINGS | {"device": DEVICE, "rounds": CURVE_ROUNDS, "evaluate_every": interval, "diagnostics": False}
    settings["lr_schedule"] = f"milestones:at=0.5-0.75,warmup={interval},first=0.125"
    runs = [p2pfl.simulate(settings, clients=parts, test=test, seed=seed, say=lambda _: None) for seed in range(3)]

    print("paths:", *(run.summary["facts"]["path"] for run in runs))

    def make_optimizer(parameters):
        return torch.optim.SGD(parameters, 0.1, momentum=0.9, nesterov=True, weight_decay=1e-4)

    first = plain_copy(build_model(settings["model"], (3, 32, 32), 10, 0))
    losses = []
    loop = islice(plain_rounds(first, parts, make_optimizer, crop_and_flip), CURVE_ROUNDS)
    for done, (models, optimizers, loss) in enumerate(loop, start=1):
        losses.append(loss)
        decays = (done >= 0.5 * CURVE_ROUNDS) + (done >= 0.75 * CURVE_ROUNDS)
        for optimizer in optimizers:
            optimizer.param_groups[0]["lr"] = (0.1 + 0.7 * min(1, done / interval)) * 0.1**decays
        if done % interval == 0:
            spans = [run.rounds.iloc[done - interval : done] for run in runs]
            ours = [f"{span['train_loss'].mean():.3f} and {span['test_accuracy'].iloc[-1]:.1%}" for span in spans]
            plain = f"{np.mean(losses[-interval:]):.3f} and {mean_accuracy(models, *test):.1%}"
            print(f"round {done}, loss and accuracy: plain loop {plain}; three seeds of p2pfl {', '.join(ours)}")


if __name__ == "__main__":
    {"rounds": rounds, "recipe": recipe, "curve": curve}[sys.argv[1]](*sys.argv[2:])
