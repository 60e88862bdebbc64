"""Draws a model, an optimizer and batches from a seed, and compares every fast path with a plain PyTorch loop.

python -m tests.support.random_models 0 500 # a range of seeds
python -m tests.support.random_models 44    # one seed, with its model
"""

import copy
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from random import Random
from typing import Any
from unittest.mock import patch

import torch
from torch import nn

from p2pfl.data.examples import Data, Examples
from p2pfl.errors import FastPathMismatch
from p2pfl.learning.learner import shuffle_generator
from p2pfl.simulation.event.batched import batching_failure
from p2pfl.simulation.event.engine import EventEngine
from p2pfl.simulation.setup.engine_interface import InitialState
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.trainers import fastest_training_path
from tests.support.matrix_runs import MatrixRecorder, max_difference, problem, run

TOLERANCE = 1e-9
_SAMPLES = 60
_WIDTH = 4
_OUTPUTS = 3
_TOKENS = 7
_ACTIVATIONS = (
    *(nn.ReLU, nn.Tanh, nn.Sigmoid, nn.GELU, nn.SiLU, nn.ELU, nn.Mish, nn.PReLU, nn.Softplus, nn.Hardswish),
    *(partial(nn.ReLU, inplace=True), partial(nn.LeakyReLU, 0.2), partial(nn.Softmax, -1), nn.Hardtanh),
)
_Body = tuple[list[nn.Module], torch.Tensor]  # layers, and the inputs of all samples


class Tokens(nn.Module):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs.long()


class SelfAttention(nn.MultiheadAttention):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:  # type: ignore[override]  # one input, for `Sequential`
        return inputs + super().forward(inputs, inputs, inputs, need_weights=False)[0]


@dataclass(frozen=True)
class RandomCase:
    problem: Problem
    make_optimizer: Callable[..., torch.optim.Optimizer]


def _flags(rng: Random, *names: str) -> dict[str, Any]:
    return {name: rng.random() < 0.6 for name in names}


def _dense_body(rng: Random) -> _Body:
    layers: list[nn.Module] = []
    for _ in range(rng.randrange(3)):
        activation = rng.choice([nn.ReLU, nn.Tanh, nn.Sigmoid, nn.Identity])
        layers += [nn.Linear(_WIDTH, _WIDTH, **_flags(rng, "bias")), activation()]
    return layers, torch.randn(_SAMPLES, _WIDTH)


def _vector_body(rng: Random) -> _Body:
    first = nn.Linear(_WIDTH, _WIDTH, **_flags(rng, "bias"))
    choices = [
        first,  # tied weights
        nn.Linear(_WIDTH, _WIDTH).requires_grad_(False),
        nn.LayerNorm(_WIDTH, **_flags(rng, "elementwise_affine", "bias")),
        nn.RMSNorm(_WIDTH, eps=1e-3, **_flags(rng, "elementwise_affine")),
        nn.BatchNorm1d(_WIDTH, eps=1e-2, **_flags(rng, "affine")),
        nn.Sequential(nn.Linear(_WIDTH, 2 * _WIDTH), nn.GLU()),
        nn.RNNCell(_WIDTH, _WIDTH, **_flags(rng, "bias")),
    ]
    return [first, rng.choice(_ACTIVATIONS)(), *rng.sample(choices, 2)], torch.randn(_SAMPLES, _WIDTH)


def _image_body(rng: Random) -> _Body:
    dimensions = rng.choice([1, 2, 2, 2, 3])

    def layer(name: str, *args: Any, **kwargs: Any) -> Any:
        return getattr(nn, f"{name}{dimensions}d")(*args, **kwargs)

    options = {name: rng.choice([1, 2]) for name in ("stride", "dilation", "groups", "padding")}
    padding_mode = rng.choice(["zeros", "reflect", "replicate", "circular"])
    first = layer("Conv", 2, _WIDTH, 2, padding_mode=padding_mode, **options, **_flags(rng, "bias"))
    choices = [
        layer("BatchNorm", _WIDTH, momentum=rng.choice([0.1, 0.5]), **_flags(rng, "affine", "track_running_stats")),
        layer("InstanceNorm", _WIDTH, eps=1e-2, **_flags(rng, "affine")),
        nn.GroupNorm(rng.choice([1, 2]), _WIDTH, **_flags(rng, "affine")),
        layer("MaxPool", 2, padding=1, **_flags(rng, "ceil_mode")),
        layer("AvgPool", 2, padding=1, **_flags(rng, "ceil_mode", "count_include_pad")),
        layer("AdaptiveAvgPool", 3),
        layer("ConvTranspose", _WIDTH, _WIDTH, 2, groups=rng.choice([1, 2])),
        layer("Conv", _WIDTH, _WIDTH, 3, padding="same", groups=rng.choice([1, _WIDTH])),
        nn.Upsample(scale_factor=1.5),
    ]
    return [first, rng.choice(_ACTIVATIONS)(), *rng.sample(choices, 2)], torch.randn(_SAMPLES, 2, *[5] * dimensions)


def _text_body(rng: Random) -> _Body:
    padding = rng.choice([None, 0, 3, -1])
    embedding = nn.Embedding(_TOKENS, _WIDTH, padding, **_flags(rng, "scale_grad_by_freq"))
    encoder = nn.TransformerEncoderLayer(_WIDTH, 2, 6, 0.0, batch_first=True, **_flags(rng, "norm_first"))
    attention = SelfAttention(_WIDTH, 2, batch_first=True, **_flags(rng, "bias", "add_bias_kv", "add_zero_attn"))
    bag = nn.EmbeddingBag(_TOKENS, _WIDTH, padding_idx=padding, mode=rng.choice(["sum", "mean", "max"]))
    choices: list[list[nn.Module]] = [[embedding], [embedding, encoder], [embedding, attention], [bag]]
    return [Tokens(), *rng.choice(choices)], torch.randint(_TOKENS, (_SAMPLES, 5)).float()


def draw(seed: int, dtype: str = "float64") -> RandomCase:
    rng = Random(seed)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        layers, inputs = (_dense_body, _vector_body, _image_body, _text_body)[seed % 4](rng)
        model = nn.Sequential(*layers, nn.Flatten())
        last = nn.Linear(copy.deepcopy(model)(inputs).shape[1], _OUTPUTS, **_flags(rng, "bias"))
        targets = rng.choice([torch.randint(_OUTPUTS, (_SAMPLES,)), torch.randn(_SAMPLES, _OUTPUTS)])
    if rng.random() < 0.2:
        nn.init.zeros_(last.weight)
    model.append(last)
    optimizers: list[tuple[str, dict[str, Any]]] = [
        ("SGD", {}),
        ("SGD", {"momentum": 0.9, **_flags(rng, "nesterov")}),
        (rng.choice(["Adam", "AdamW"]), {"eps": 1e-5}),  # a smaller value magnifies rounding beyond the tolerance
    ]
    name, options = rng.choice(optimizers)
    options["weight_decay"] = rng.choice([0.0, 0.1])
    smallest = 2 if [*model.buffers()] else 1  # BatchNorm needs two samples
    examples = Examples(inputs, targets)
    task: Any = "regression" if targets.is_floating_point() else "classification"
    labels = () if targets.is_floating_point() else ("a", "b", "c")
    settings: dict[str, Any] = {rng.choice(["steps", "epochs"]): rng.randint(1, 2)}
    case = problem(
        partial(copy.deepcopy, model),
        Data("random", examples, examples.subset(torch.arange(4)), task, tuple(inputs.shape[1:]), _OUTPUTS, labels, {}),
        sizes=(9, 9, *(rng.randint(smallest, 9) for _ in range(rng.randint(1, 3)))),
        batch_size=rng.choice([smallest, 3, 4, 8, 9, 16]),
        optimizer=f"{name}:{','.join(f'{key}={value}' for key, value in options.items())}".lower(),
        lr=0.003,
        rounds=2,
        buffers="mix",
        batched=True,
        seed=seed,
        dtype=dtype,
        **settings,
    )
    return RandomCase(case, partial(getattr(torch.optim, name), lr=case.recipe.lr, **options))


def _batches(case: Problem, peer: int, round: int, min_size: int) -> Iterator[torch.Tensor]:
    part = torch.from_numpy(case.parts[peer])
    for epoch in count():
        order = torch.randperm(len(part), generator=shuffle_generator(case.recipe.seed, str(peer), round, epoch))
        yield from (batch for batch in torch.split(part[order], case.recipe.batch_size) if len(batch) >= min_size)


def plain_loop(random_case: RandomCase) -> torch.Tensor:
    """Train a ring of peers with `torch.optim`, and return their vectors [peers, size]."""
    case = random_case.problem
    train = case.data.train
    models = [case.build() for _ in range(case.peers)]
    optimizers = [random_case.make_optimizer(model.parameters()) for model in models]
    states = [model.state_dict() for model in models]
    layout = case.recipe.model_layout(models[0])
    for round in range(case.recipe.rounds):
        for peer, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            for batch in islice(_batches(case, peer, round, 2 if layout.buffers else 1), case.steps(peer)):
                outputs = model(train.inputs[batch].double())
                optimizer.zero_grad()
                if train.targets.is_floating_point():
                    torch.autograd.backward(nn.functional.mse_loss(outputs, train.targets[batch].double()))
                else:
                    torch.autograd.backward(nn.functional.cross_entropy(outputs, train.targets[batch]))
                optimizer.step()
        for name, _ in layout.tensors:
            values = torch.stack([state[name] for state in states])
            for state, mixed in zip(states, (values + values.roll(1, 0) + values.roll(-1, 0)) / 3, strict=True):
                state[name].copy_(mixed)
    return torch.stack([torch.cat([state[name].flatten() for name, _ in layout.tensors]) for state in states])


def train_on_every_path(case: Problem) -> dict[str, torch.Tensor]:
    """Return the final vectors of each fast path that accepts the model, or else those of the reference path."""
    fastest, _ = fastest_training_path(case, getattr(torch, case.recipe.dtype), torch.device("cpu"))
    paths = ["stacked", "vectorized"] if fastest == "stacked" else [fastest]
    results = {path: run(case, path)[0].vectors for path in paths}
    if "vectorized" in paths and not [*case.build().buffers()]:
        with patch("p2pfl.simulation.training.vectorized._MIN_STEPS_FOR_TRACING", 0):
            results["with tracing"] = run(case, "vectorized")[0].vectors
    if batching_failure(case) is None:
        results["event"] = EventEngine().run(case, MatrixRecorder(), InitialState(0)).vectors
    return results


def differences(seed: int) -> dict[str, float]:
    """Return each path's largest difference from the plain loop."""
    case = draw(seed)
    expected = plain_loop(case)
    return {path: max_difference(vectors, expected) for path, vectors in train_on_every_path(case.problem).items()}


def main(first: int, end: int | None = None) -> int:
    if end is None:
        print(draw(first).problem.build(), draw(first).make_optimizer)
    counts = Counter({"failures": 0})
    for seed in range(first, end or first + 1):
        try:
            by_path = differences(seed)
            counts.update(by_path.keys())
            failure = "" if all(value <= TOLERANCE for value in by_path.values()) else str(by_path)
        except FastPathMismatch as mismatch:
            failure = str(mismatch)
        if failure:
            counts["failures"] += 1
            print(f"seed {seed}: {failure}", flush=True)
    print(dict(counts))
    return 1 if counts["failures"] else 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
