"""Compares `p2pfl.simulate` on a researcher's own models with the loops that the researcher would write.

    python -m tests.benchmarks.own_models cpu [MODEL ...]     # CPU time on one thread
    python -m tests.benchmarks.own_models wall [MODEL ...]    # wall time on all cores
    python -m tests.benchmarks.own_models ray [MODEL ...]     # time per peer of the Ray engine, with 16 and 160 peers
    python -m tests.benchmarks.own_models flower PYTHON       # the LeNet against Flower, which PYTHON has installed

The first three train a ring on the bundled digits, and evaluate every peer twice. They alternate in one process.
"""

import argparse
import copy
import statistics
import time
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from torch import nn
from torch.func import functional_call, grad, vmap
from torch.nn.functional import cross_entropy

import p2pfl
from p2pfl.bench.beside import comparison
from p2pfl.errors import suppress_warnings

ROUNDS, STEPS, BATCH_SIZE, LR, EVALUATE_EVERY = 8, 10, 32, 0.05, 4


def mlp():
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))


def lenet():
    stages = [(nn.Conv2d(*channels, 5), nn.ReLU(), nn.MaxPool2d(2)) for channels in ((1, 8), (8, 16))]
    return nn.Sequential(*stages[0], *stages[1], nn.Flatten(), nn.Linear(256, 64), nn.ReLU(), nn.Linear(64, 10))


class Residual(nn.Module):
    def __init__(self, norm):
        super().__init__()
        layers = [(1, 8, 2), (8, 8, 1), (8, 16, 2)]
        self.stem, self.branch, self.top = (
            nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), norm(outputs))
            for inputs, outputs, stride in layers
        )
        self.head = nn.Linear(784, 10)

    def forward(self, images):
        hidden = self.stem(images).relu()
        return self.head(self.top((hidden + self.branch(hidden)).relu()).relu().flatten(1))


class Transformer(nn.Module):
    """Two encoder layers over 14 tokens, each of which has two rows of pixels."""

    def __init__(self):
        super().__init__()
        self.embedding, self.positions = nn.Linear(56, 32), nn.Parameter(0.02 * torch.randn(14, 32))
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(32, 4, 64, dropout=0.0, batch_first=True), 2)
        self.head = nn.Linear(32, 10)

    def forward(self, images):
        return self.head(self.encoder(self.embedding(images.reshape(-1, 14, 56)) + self.positions).mean(1))


class Lstm(nn.Module):
    """One layer that reads an image row by row."""

    def __init__(self):
        super().__init__()
        self.lstm, self.head = nn.LSTM(28, 64, batch_first=True), nn.Linear(64, 10)

    def forward(self, images):
        return self.head(self.lstm(images[:, 0])[0].mean(1))


MODELS = {  # the function that builds the model, the number of peers, and whether a plain `vmap` supports the model
    "mlp": (mlp, 64, True),
    "lenet": (lenet, 16, True),
    "residual": (lambda: Residual(partial(nn.GroupNorm, 2)), 16, True),
    "batchnorm": (lambda: Residual(nn.BatchNorm2d), 16, False),
    "transformer": (Transformer, 16, True),
    "lstm": (Lstm, 16, False),
}


@cache
def digits():
    data = p2pfl.load_data("mnist10k")
    parts = data.train.batch(torch.arange(8000)), data.test.batch(torch.arange(1000))
    return [(inputs.view(-1, 1, 28, 28), labels) for inputs, labels in parts]


def simulate(build, peers, rounds, **settings):
    train, test = digits()
    settings |= {"steps": STEPS, "lr": LR, "batch_size": BATCH_SIZE, "evaluate_every": EVALUATE_EVERY}
    settings |= {"buffers": "mix"} if [*build().buffers()] else {}
    return p2pfl.simulate(model=build, train=train, test=test, peers=peers, topology="ring", rounds=rounds, **settings)


def simulated_accuracy(build, peers, rounds, **settings):
    return simulate(build, peers, rounds, progress=False, **settings).summary["accuracy"]["mean"]


def average_on_ring(values):
    averaged = (values.roll(1, 0) + values + values.roll(-1, 0)) / 3
    (averaged - averaged.mean(0)).square().sum()  # the consensus distance, which p2pfl measures too
    return averaged


@torch.no_grad()
def mean_accuracy(models):
    inputs, labels = digits()[1]
    predictions = [torch.cat([model(batch).argmax(1) for batch in inputs.split(250)]) for model in models]
    return float((torch.stack(predictions) == labels).float().mean())


def plain_loop(build, peers, rounds):
    (inputs, labels), initial = digits()[0], build()
    models, parts = [copy.deepcopy(initial) for _ in range(peers)], torch.randperm(len(inputs)).view(peers, -1)
    optimizers = [torch.optim.SGD(model.parameters(), LR) for model in models]
    for round in range(1, rounds + 1):
        for model, optimizer, part in zip(models, optimizers, parts, strict=True):
            model.train()
            for batch in part[torch.randint(len(part), (STEPS, BATCH_SIZE))]:
                optimizer.zero_grad()
                cross_entropy(model(inputs[batch]), labels[batch]).backward()
                optimizer.step()
        for tensors in zip(*(model.state_dict().values() for model in models), strict=True):
            if tensors[0].is_floating_point():
                torch._foreach_copy_(tensors, average_on_ring(torch.stack(tensors)).unbind())
        if round % EVALUATE_EVERY == 0 or round == rounds:
            accuracy = mean_accuracy(model.eval() for model in models)
    return accuracy


def vmap_loop(build, peers, rounds):
    (inputs, labels), model = digits()[0], build()
    parts = torch.randperm(len(inputs)).view(peers, -1)
    stacks = {name: torch.stack([tensor.detach()] * peers) for name, tensor in model.named_parameters()}
    gradients = vmap(grad(lambda weights, x, y: cross_entropy(functional_call(model, weights, x), y)))
    for round in range(1, rounds + 1):
        model.train()
        for _ in range(STEPS):
            batch = parts.gather(1, torch.randint(parts.shape[1], (peers, BATCH_SIZE)))
            with suppress_warnings("There is a performance drop"):
                for name, gradient in gradients(stacks, inputs[batch], labels[batch]).items():
                    stacks[name].sub_(gradient, alpha=LR)
        stacks = {name: average_on_ring(stack) for name, stack in stacks.items()}
        if round % EVALUATE_EVERY == 0 or round == rounds:
            weights = ({name: stack[peer] for name, stack in stacks.items()} for peer in range(peers))
            accuracy = mean_accuracy(partial(functional_call, model.eval(), each) for each in weights)
    return accuracy


def compare(name, clock, variants, turns):
    """Print the median time of each variant, and the ratios of p2pfl's times to that of the faster loop."""
    build, peers, _ = MODELS[name]
    seconds, accuracies = {label: [] for label in variants}, {}
    for variant in variants.values():
        variant(build, 4, 1)
    for _ in range(turns):
        for label, variant in variants.items():
            torch.manual_seed(0)
            start_time = clock()
            accuracies[label] = variant(build, peers, ROUNDS)
            seconds[label].append(clock() - start_time)
    medians = {label: statistics.median(times) for label, times in seconds.items()}
    fastest = min(median for label, median in medians.items() if label.endswith("loop"))
    cells = (f"{label} {s:.2f} s = {s / fastest:.2f} ({accuracies[label]:.0%})" for label, s in medians.items())
    print(f"{name}: {', '.join(cells)}", flush=True)


def ray_growth(name, turns):
    """Print the time per peer and round after the first round, which includes the start of the actors."""
    seconds = {16: [], 160: []}
    for _ in range(turns):
        for peers, times in seconds.items():
            run = simulate(MODELS[name][0], peers, 4, engine="ray", samples=500, diagnostics=False, progress=False)
            times.append(run.rounds["wall_time_s"][1:].mean() / peers)
    few, many = map(statistics.median, seconds.values())
    print(
        f"{name} ({run.summary['facts']['path']}): {1e3 * few:.1f} and {1e3 * many:.1f} ms per peer = {many / few:.2f}"
    )


def compare_with_flower(python, turns):
    """Print the steps per second of p2pfl and Flower on the workload of `p2pfl bench simulate`, but with the LeNet."""
    workload, script, ratios = comparison.Workload(), Path(__file__).with_name("flower_lenet.py"), []
    settings = {name: getattr(workload, name) for name in ("peers", "samples", "rounds", "batch_size", "lr")}
    for _ in range(turns):
        run = p2pfl.simulate(model=lenet, train=digits()[0], topology="ring", progress=False, **settings)
        rate = run.rounds["steps"][1:].sum() / run.rounds["wall_time_s"][1:].sum()
        with TemporaryDirectory() as folder:
            comparison._write_workload(Path(folder, "work.npz"), run, workload)
            result = comparison._run_script("flower", script, python, Path(folder, "work.npz"))
        ratios.append(rate / result.steps_per_s)
        print(
            f"steps per second: p2pfl {rate:.0f}, Flower {result.steps_per_s:.0f} ({result.accuracy:.0%})", flush=True
        )
    print(f"median ratio: {statistics.median(ratios):.2f}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measure", choices=("cpu", "wall", "ray", "flower"))
    parser.add_argument("models", nargs="*", default=list(MODELS), help=", ".join(MODELS))
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args()
    if options.measure == "flower":
        compare_with_flower(options.models[0], options.turns)
        return
    for name in options.models:
        if options.measure == "ray":
            ray_growth(name, options.turns)
        elif options.measure == "wall":
            compare(name, time.perf_counter, {"p2pfl": simulated_accuracy, "plain loop": plain_loop}, options.turns)
        else:
            torch.set_num_threads(1)
            serial = partial(simulated_accuracy, workers=1)
            variants = {"p2pfl": serial, "no diagnostics": partial(serial, diagnostics=False), "plain loop": plain_loop}
            compare(
                name, time.process_time, variants | ({"vmap loop": vmap_loop} if MODELS[name][2] else {}), options.turns
            )


if __name__ == "__main__":
    main()
