"""Tests that step correction matches a reference loop, in a learner and in every training path of the simulators."""

from collections.abc import Callable, Mapping
from typing import Any

import pytest
import torch
from torch import nn

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.learning.learner import shuffle_generator
from p2pfl.learning.step_correction import (
    StepCorrector,
    SupportsStepCorrection,
    split_step_correction,
    stack_step_corrections,
    trainable_slices,
)
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.privacy.differential import PrivacySettings
from p2pfl.simulation.event.batched import BatchedTrainer
from p2pfl.simulation.event.deferred import PeerTrainer
from p2pfl.simulation.event.sequential import SequentialTrainer
from p2pfl.simulation.event.tasks import TrainingTask
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.trainers import make_trainer
from p2pfl.simulation.training.vectorized import VectorizedTrainer
from tests.support.linear_learners import CLASSES, INPUTS, linear, never_stop, parameter_vector
from tests.support.matrix_runs import PATHS, max_difference, mlp, partly_frozen_mlp, problem

PEERS = (3, 0, 5, 1)  # these peers have 2, 4, 4 and 3 batches, some of them incomplete
CORRECTIONS: Mapping[str, Callable[[torch.Tensor, torch.Tensor], StepCorrection]] = {
    "pull": lambda pull, velocity: StepCorrection(pull),
    "keep": lambda pull, velocity: StepCorrection(keep=0.9),
    "pull and keep": lambda pull, velocity: StepCorrection(pull, 0.9),
    "momentum": lambda pull, velocity: StepCorrection(momentum=0.8, velocity=velocity),
    "all": lambda pull, velocity: StepCorrection(pull, 0.9, 0.8, velocity),
}


def double_tensor(*values: float) -> torch.Tensor:
    return torch.tensor(values, dtype=torch.float64)


# A single step


def test_step_corrector_applies_pull_keep_and_momentum() -> None:
    x, velocity = double_tensor(1, 2), double_tensor(10, 20)
    correct_step = StepCorrector(
        StepCorrection(double_tensor(1, 3), keep=0.5, momentum=0.5, velocity=velocity), [x], lambda values: [values]
    )
    x += double_tensor(2, 4)
    correct_step()
    assert (x.tolist(), velocity.tolist()) == ([5, 11], [7, 14])  # 0.5 * (1 + 7) + 1 and 0.5 * (2 + 14) + 3
    correct_step()  # a step of length zero
    assert (x.tolist(), velocity.tolist()) == ([5.25, 12], [3.5, 7])


def test_peers_without_step_keep_parameters_and_velocity() -> None:
    x, velocity = torch.zeros(5, 1), torch.ones(5, 1)
    correct_step = StepCorrector(
        StepCorrection(torch.ones(5, 1), momentum=1, velocity=velocity), [x], lambda values: [values]
    )
    x[[0, 2, 3]] += 1
    correct_step([0, 2, 3])
    assert (x.flatten().tolist(), velocity.flatten().tolist()) == ([3, 0, 3, 3, 0], [2, 1, 2, 2, 1])


def test_stacked_velocities_are_written_back() -> None:
    rows = torch.arange(6.0).view(3, 2)
    corrections = split_step_correction(StepCorrection(keep=0.5, velocity=rows), 3)
    with stack_step_corrections([corrections[2], corrections[0]]) as stacked:
        assert stacked is not None
        assert (stacked.keep, stacked.pull) == (0.5, None)
        assert stacked.velocity is not None
        assert stacked.velocity.tolist() == [[4, 5], [0, 1]]
        stacked.velocity.add_(10)
    assert rows.tolist() == [[10, 11], [2, 3], [14, 15]]


def test_trainable_slices_merge_adjacent_parameters() -> None:
    model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))  # 6 weights and 3 biases, then 3 weights and 1 bias
    assert trainable_slices(model) == [slice(0, 13)]
    model[0].bias.requires_grad_(False)
    assert trainable_slices(model) == [slice(0, 6), slice(9, 13)]


# Full rounds, in every training path


def reference_loop(setup: Problem, peer: int, x: torch.Tensor, steering: StepCorrection, rounds: int) -> torch.Tensor:
    model, part, recipe = setup.build(), setup.examples(peer), setup.recipe
    velocity = torch.zeros_like(x) if steering.velocity is None else steering.velocity
    for round in range(rounds):
        for epoch in range(recipe.epochs):
            order = torch.randperm(len(part), generator=shuffle_generator(recipe.seed, str(peer), round, epoch))
            for batch in torch.split(order, recipe.batch_size):
                gradient, trainable = gradient_at(x, model, *part.batch(batch))
                velocity = steering.momentum * velocity - recipe.lr * gradient
                corrected = steering.keep * (x + velocity) + (0 if steering.pull is None else steering.pull)
                x = torch.where(trainable, corrected, x)
    return x


def gradient_at(
    x: torch.Tensor, model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the cross-entropy gradient at `x` and the mask of trainable entries."""
    nn.utils.vector_to_parameters(x.clone(), model.parameters())
    model.zero_grad()
    nn.functional.cross_entropy(model(inputs.double()), targets).backward()  # type: ignore[no-untyped-call]
    gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in model.parameters()]
    trainable = [torch.full_like(p, p.requires_grad, dtype=torch.bool) for p in model.parameters()]
    return torch.cat([g.flatten() for g in gradients]), torch.cat([t.flatten() for t in trainable])


def train(path: str, setup: Problem, rows: torch.Tensor, steering: StepCorrection, rounds: int) -> None:
    """Train the parameter rows of `PEERS` in place."""
    if path in PATHS:
        matrix_trainer = make_trainer(path, setup, torch.float64, torch.device("cpu"))
        for round in range(rounds):
            matrix_trainer.train(round, PEERS, list(rows.unbind()), steering)
        if isinstance(matrix_trainer, VectorizedTrainer):
            assert any(matrix_trainer._traces.values())  # the correction must also cover traced steps
        return
    trainer: PeerTrainer = BatchedTrainer(setup) if path == "batched" else SequentialTrainer(setup)
    steps = [setup.recipe.epochs * -(-len(setup.parts[peer]) // setup.recipe.batch_size) for peer in PEERS]
    for round in range(rounds):
        task_arguments = zip(PEERS, rows, steps, rows, split_step_correction(steering, len(PEERS)), strict=True)
        trainer.train(round, [TrainingTask(*arguments) for arguments in task_arguments])


def train_with_reference(
    path: str, model: Callable[[], nn.Module], name: str
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Train two corrected rounds, and return the initial, actual and reference parameters, each [peers, size]."""
    # The run is long enough to be traced, and share="*" includes frozen parameters in the vectors.
    setup = problem(model, epochs=3, rounds=400, share="*")
    initial = torch.cat([p.detach().reshape(-1) for p in setup.build().parameters()])
    generator = torch.Generator().manual_seed(4)
    noise = torch.randn(3, len(PEERS), len(initial), generator=generator, dtype=torch.float64)
    start, steering = initial + 0.1 * noise[0], CORRECTIONS[name](0.01 * noise[1], 0.01 * noise[2])
    per_peer = zip(PEERS, start, split_step_correction(steering, len(PEERS)), strict=True)
    expected = torch.stack(
        [
            reference_loop(setup, peer, x, correction, rounds=2)
            for peer, x, correction in per_peer
            if correction is not None
        ]
    )
    rows = start.clone()
    train(path, setup, rows, steering, rounds=2)
    return start, rows, expected


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", CORRECTIONS)
@pytest.mark.parametrize("path", [*PATHS, "batched", "sequential"])
def test_corrected_rounds_match_reference_loop(path: str, name: str) -> None:
    _, rows, expected = train_with_reference(path, mlp, name)
    assert max_difference(rows, expected) < 1e-10


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", ["vectorized", "learners", "batched"])
def test_frozen_parameters_stay_bit_identical(path: str) -> None:
    start, rows, expected = train_with_reference(path, partly_frozen_mlp, "all")
    assert torch.equal(rows[:, :84], start[:, :84])  # the first weight matrix, 7 x 12
    assert max_difference(rows, expected) < 1e-10


# Learners


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"optimizer": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9)},
        {"optimizer": lambda p: torch.optim.Adam(p, lr=0.01)},
        {
            "privacy": PrivacySettings(epsilon=0, delta=1e-4, clip=1, noise=1, unit="sample"),
            "noise_seed": 3,
            "rounds": 2,
        },
    ],
    ids=["plain", "momentum", "adam", "private"],
)
def test_correction_applies_to_any_optimizer_and_dp_sgd(options: dict[str, Any]) -> None:
    plain, corrected = (TorchLearner(linear().double(), (INPUTS, CLASSES), steps=1, **options) for _ in range(2))
    pull, velocity = torch.linspace(-1, 1, 15, dtype=torch.float64), torch.ones(15, dtype=torch.float64)
    corrected.steer(StepCorrection(pull, 0.9, 0.8, velocity))
    u = velocity.clone()
    for round in range(2):
        x = parameter_vector(corrected)
        plain.load(x)
        plain.train(round, None, never_stop)
        corrected.train(round, None, never_stop)
        u = 0.8 * u + parameter_vector(plain) - x
        torch.testing.assert_close(parameter_vector(corrected), 0.9 * (x + u) + pull)
        torch.testing.assert_close(velocity, u)


def test_correction_skips_masked_out_parameters() -> None:
    plain, corrected = (TorchLearner(linear().double(), (INPUTS, CLASSES), steps=1) for _ in range(2))
    only = torch.arange(15) < 12  # the weights, not the biases
    pull, velocity = torch.full((15,), 0.1, dtype=torch.float64), torch.zeros(15, dtype=torch.float64)
    corrected.steer(StepCorrection(pull, 0.9, 0.8, velocity, only))
    for learner in (plain, corrected):
        learner.train(0, None, never_stop)
    torch.testing.assert_close(parameter_vector(corrected)[:12], 0.9 * parameter_vector(plain)[:12] + 0.1)
    assert torch.equal(parameter_vector(corrected)[12:], parameter_vector(plain)[12:])
    assert velocity[12:].tolist() == [0, 0, 0]


def test_cleared_correction_matches_plain_training_exactly() -> None:
    plain, cleared = (TorchLearner(linear(), (INPUTS, CLASSES)) for _ in range(2))
    assert isinstance(cleared, SupportsStepCorrection)
    cleared.steer(StepCorrection(torch.ones(15)))
    cleared.steer(None)
    for learner in (plain, cleared):
        learner.train(0, None, never_stop)
    assert torch.equal(parameter_vector(plain), parameter_vector(cleared))


@pytest.mark.skipif(not torch.cuda.is_available(), reason="this machine has no CUDA device")
def test_gpu_learner_accepts_correction_stored_on_cpu() -> None:
    velocity = {device: torch.ones(15) for device in ("cpu", "cuda")}
    models = []
    for device in velocity:
        learner = TorchLearner(linear(), (INPUTS, CLASSES), device=device)
        learner.steer(StepCorrection(torch.ones(15), 0.9, 0.8, velocity[device]))
        learner.train(0, None, never_stop)
        models.append(parameter_vector(learner))
    torch.testing.assert_close(*models)
    torch.testing.assert_close(velocity["cpu"], velocity["cuda"])
