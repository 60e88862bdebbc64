"""Tests for `TorchLearner`: custom modules, data, losses, optimizers and metrics, and reproducible randomness."""

import subprocess
import sys
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset

from p2pfl.errors import DataError, ModelError, TrainingError
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.vectors.state import State, Stateful
from tests.support.linear_learners import CLASSES, GENERATOR, INPUTS, linear, never_stop, parameter_vector
from tests.support.messages import naming

REGRESSION_TARGETS = torch.randn(50, 2, generator=GENERATOR)


def trained_vector(model: nn.Module, rounds: int = 2, **options: Any) -> torch.Tensor:
    learner = TorchLearner(model, (INPUTS, CLASSES), **options)
    for round in range(rounds):
        learner.train(round, None, never_stop)
    return parameter_vector(learner)


class PairDataset(Dataset[tuple[torch.Tensor, int]]):
    """A typical map-style dataset that draws from the global generator, as augmentations do."""

    def __init__(self, noise: float = 0.0) -> None:
        self.noise = noise

    def __len__(self) -> int:
        return len(INPUTS)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return INPUTS[index] + self.noise * torch.randn(4), int(CLASSES[index])


# Training


@pytest.mark.parametrize("options", [{"epochs": 2}, {"steps": 7}, {"batch_size": 50}, {"batch_size": 64, "steps": 3}])
def test_plain_sgd_is_bit_identical_to_torch_sgd(options: dict[str, Any]) -> None:
    built_in = trained_vector(linear(), rounds=3, lr=0.3, **options)
    reference = trained_vector(linear(), rounds=3, optimizer=lambda p: torch.optim.SGD(p, lr=0.3), **options)
    assert not torch.equal(built_in, parameter_vector(TorchLearner(linear(), None)))
    assert torch.equal(built_in, reference)


def test_step_follows_cross_entropy_gradient() -> None:
    model, reference = linear(), linear()
    TorchLearner(model, (INPUTS, CLASSES), batch_size=50, lr=0.5).train(0, None, never_stop)
    nn.functional.cross_entropy(reference(INPUTS), CLASSES).backward()
    assert reference.weight.grad is not None
    torch.testing.assert_close(model.weight, reference.weight - 0.5 * reference.weight.grad)


def test_optimizer_state_persists_across_rounds() -> None:
    options: dict[str, Any] = {"optimizer": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9)}
    learner = TorchLearner(linear(), (INPUTS, CLASSES), batch_size=50, steps=1, **options)
    learner.train(0, None, never_stop)
    before = parameter_vector(learner)
    learner.train(1, None, never_stop)
    plain = TorchLearner(linear(), (INPUTS, CLASSES), batch_size=50, steps=1)
    plain.load(before)
    plain.train(1, None, never_stop)
    assert not torch.equal(parameter_vector(learner), parameter_vector(plain))  # momentum from round 0


OPTIMIZERS: dict[str, tuple[Callable[..., Any], Callable[..., Any] | None]] = {
    "sgd": (lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True), None),
    "adam": (lambda p: torch.optim.Adam(p, lr=0.01), lambda o: torch.optim.lr_scheduler.StepLR(o, 2)),
    "adamw": (
        lambda p: torch.optim.AdamW(p, lr=0.01, amsgrad=True),
        lambda o: torch.optim.lr_scheduler.MultiStepLR(o, [1, 4], 0.5),
    ),
    "groups": (
        lambda p: torch.optim.RMSprop([{"params": p[:1], "lr": 0.1}, {"params": p[1:]}], lr=0.01, momentum=0.5),
        lambda o: torch.optim.lr_scheduler.LambdaLR(o, lambda round: 0.9**round),
    ),
    "adagrad": (lambda p: torch.optim.Adagrad(p), lambda o: torch.optim.lr_scheduler.CosineAnnealingLR(o, 4)),
    "chained": (
        lambda p: torch.optim.NAdam(p, lr=0.01),
        lambda o: torch.optim.lr_scheduler.SequentialLR(
            o,
            [torch.optim.lr_scheduler.ConstantLR(o), torch.optim.lr_scheduler.ExponentialLR(o, 0.9)],
            [2],
        ),
    ),
}


def dropout_learner(optimizer: str = "adam") -> TorchLearner:
    model = nn.Sequential(linear(6), nn.Dropout(0.5), nn.ReLU(), nn.utils.skip_init(nn.Linear, 6, 3))
    with torch.no_grad():
        model[3].weight.copy_(torch.linspace(-1, 1, 18).view(3, 6))
        model[3].bias.zero_()
    make, schedule = OPTIMIZERS[optimizer]
    return TorchLearner(model, (INPUTS, CLASSES), optimizer=make, schedule=schedule, seat="3")


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_resume_from_state_is_bit_identical(optimizer: str) -> None:
    uninterrupted, original, resumed = (dropout_learner(optimizer) for _ in range(3))
    for round in range(6):
        uninterrupted.train(round, None, never_stop)
    for round in range(3):
        original.train(round, None, never_stop)
    state = original.state()
    original.train(3, None, never_stop)  # must not modify the saved state
    decoded_facts = msgspec.json.decode(msgspec.json.encode(state.facts))
    for round in range(3):
        if round == 0:
            resumed.load(vector_after(optimizer, 3))
            resumed.restore(State(state.tensors, decoded_facts))
        resumed.train(3 + round, None, never_stop)
    assert torch.equal(parameter_vector(resumed), parameter_vector(uninterrupted))


def vector_after(optimizer: str, rounds: int) -> torch.Tensor:
    learner = dropout_learner(optimizer)
    for round in range(rounds):
        learner.train(round, None, never_stop)
    return parameter_vector(learner)


def test_adam_resumed_without_state_gives_different_result() -> None:
    uninterrupted, stateless = dropout_learner(), dropout_learner()
    for round in range(4):
        uninterrupted.train(round, None, never_stop)
    stateless.load(vector_after("adam", 3))
    stateless.train(3, None, never_stop)
    assert not torch.equal(parameter_vector(uninterrupted), parameter_vector(stateless))


def test_plain_sgd_has_empty_state() -> None:
    learner = TorchLearner(linear(), (INPUTS, CLASSES))
    assert isinstance(learner, Stateful)
    assert learner.state() == State()
    learner.restore(State())


def test_integer_buffer_is_restored_from_state() -> None:
    class Counting(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = linear()
            self.register_buffer("calls", torch.zeros((), dtype=torch.int64))

        def forward(self, inputs: torch.Tensor) -> torch.Tensor:
            self.calls += 1
            return self.layer(inputs)

    first, second = (TorchLearner(Counting(), (INPUTS, CLASSES), steps=3) for _ in range(2))
    first.train(0, None, never_stop)
    second.restore(first.state())
    assert second.model.calls == 3


def momentum_learner(model: nn.Module) -> TorchLearner:
    learner = TorchLearner(model, (INPUTS, CLASSES), optimizer=lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9))
    learner.train(0, None, never_stop)
    return learner


@pytest.mark.parametrize(
    ("learner", "facts"),
    [
        (lambda: TorchLearner(linear(), None), ("optimizer", "saved state is SGD", "none")),
        (lambda: TorchLearner(linear(), None, optimizer=torch.optim.Adam), ("optimizer", "saved state is SGD", "Adam")),
        (lambda: momentum_learner(nn.Sequential(linear(), nn.GroupNorm(1, 3))), ("not match", "optimizer")),
        (lambda: momentum_learner(nn.Linear(4, 5)), ("momentum_buffer", "[3, 4]", "[5, 4]")),
    ],
)
def test_mismatched_state_is_rejected(learner: Callable[[], TorchLearner], facts: tuple[str, ...]) -> None:
    state = momentum_learner(linear()).state()
    with pytest.raises(ModelError, match=naming(*facts)):
        learner().restore(state)


def test_unserializable_optimizer_state_is_reported_with_its_path() -> None:
    def optimizer_with_hook(parameters: Any) -> torch.optim.Optimizer:
        optimizer = torch.optim.SGD(parameters, lr=0.1)
        optimizer.param_groups[0]["hook"] = len
        return optimizer

    learner = TorchLearner(linear(), (INPUTS, CLASSES), optimizer=optimizer_with_hook)
    with pytest.raises(ModelError, match="optimizer/1/param_groups/0/hook has type builtin_function_or_method"):
        learner.state()


def test_schedule_steps_once_per_round_and_catches_up_without_warning() -> None:
    optimizers = []

    def optimizer(parameters: Any) -> torch.optim.Optimizer:
        optimizers.append(torch.optim.SGD(parameters, lr=1.0))
        return optimizers[-1]

    def schedule(scheduled: torch.optim.Optimizer) -> torch.optim.lr_scheduler.LRScheduler:
        return torch.optim.lr_scheduler.ExponentialLR(scheduled, 0.5)

    steady, late = (TorchLearner(linear(), (INPUTS, CLASSES), optimizer=optimizer, schedule=schedule) for _ in range(2))
    for round in range(4):
        steady.train(round, None, never_stop)
    late.train(3, None, never_stop)
    assert [optimizer.param_groups[0]["lr"] for optimizer in optimizers] == [0.125, 0.125]
    plain = TorchLearner(linear(), (INPUTS, CLASSES), lr=0.125)
    plain.train(3, None, never_stop)
    assert torch.equal(parameter_vector(late), parameter_vector(plain))  # catching up changes no weights


def test_custom_loss_and_metrics_are_used() -> None:
    shapes = []

    def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        shapes.append(output.shape)
        return (output.sum(1) - target).abs().mean()

    metrics = {"largest": lambda output, target: output.max(), "count": lambda output, target: float(len(target))}
    examples = (INPUTS, CLASSES)
    learner = TorchLearner(linear(), examples, examples, loss=loss, metrics=metrics, batch_size=50, lr=0.01)
    first = learner.evaluate()
    training = learner.train(0, None, never_stop)
    assert training.loss == pytest.approx(first.loss)
    second = learner.evaluate()
    assert set(shapes) == {(50, 3)}
    assert first.loss is not None
    assert second.loss is not None
    assert second.loss < first.loss
    assert dict(second.metrics)["count"] == 50.0
    assert dict(second.metrics)["largest"] == pytest.approx(learner.model(INPUTS).max().item())


def test_custom_accuracy_replaces_built_in_accuracy() -> None:
    learner = TorchLearner(linear(), None, (INPUTS, CLASSES), metrics={"accuracy": lambda output, target: 0.25})
    assert (learner.evaluate().accuracy, dict(learner.evaluate().metrics)) == (0.25, {})


def test_regression_minimizes_squared_error() -> None:
    examples = (INPUTS, REGRESSION_TARGETS)
    learner = TorchLearner(linear(2), examples, examples, epochs=30, lr=0.05)
    before = learner.evaluate()
    assert before.loss == pytest.approx(nn.functional.mse_loss(linear(2)(INPUTS), REGRESSION_TARGETS).item())
    learner.train(0, None, never_stop)
    after = learner.evaluate()
    columns = torch.cat([INPUTS, torch.ones(50, 1)], 1)
    best = columns @ torch.linalg.lstsq(columns, REGRESSION_TARGETS).solution
    assert before.accuracy is None
    assert after.accuracy is None
    assert after.loss == pytest.approx(nn.functional.mse_loss(best, REGRESSION_TARGETS).item(), rel=0.05)


# Randomness


def test_training_is_determined_by_seed_seat_and_round() -> None:
    def one_round(round: int = 0, **keys: Any) -> torch.Tensor:
        learner = TorchLearner(linear(), (INPUTS, CLASSES), batch_size=8, **keys)
        learner.train(round, None, never_stop)
        return parameter_vector(learner)

    first = one_round(seed=1, seat="2")
    assert torch.equal(first, one_round(seed=1, seat="2"))
    for other in (one_round(seed=1, seat="3"), one_round(seed=2, seat="2"), one_round(1, seed=1, seat="2")):
        assert not torch.equal(first, other)


@pytest.mark.parametrize("source", [(INPUTS, CLASSES), PairDataset(0.1)], ids=["tensors", "dataset"])
def test_training_preserves_global_rng_state(source: Any) -> None:
    torch.manual_seed(3)
    before = torch.get_rng_state()
    model = nn.Sequential(linear(), nn.Dropout(0.5))
    torch.set_rng_state(before)
    learner = TorchLearner(model, source, (INPUTS, CLASSES))
    learner.train(0, None, never_stop)
    assert torch.equal(torch.get_rng_state(), before)


def test_evaluation_preserves_global_rng_state() -> None:
    before = torch.get_rng_state()
    TorchLearner(linear(), None, TensorDataset(INPUTS, CLASSES)).evaluate()
    assert torch.equal(torch.get_rng_state(), before)


def test_dropout_and_augmentation_ignore_global_rng_state() -> None:
    def run(draws: int) -> torch.Tensor:
        torch.randn(draws)
        learner = TorchLearner(nn.Sequential(linear(8), nn.Dropout(0.5), nn.ReLU()), PairDataset(0.1), seed=4)
        learner.train(0, None, never_stop)
        return parameter_vector(learner)

    assert torch.equal(run(1), run(1000))


def test_failed_round_restores_global_rng_state() -> None:
    before = torch.get_rng_state()
    with pytest.raises(TrainingError):
        TorchLearner(linear(), (INPUTS, CLASSES), lr=1e38, epochs=3).train(0, None, never_stop)
    assert torch.equal(torch.get_rng_state(), before)


# Time budget


def test_zero_time_budget_still_trains_one_step() -> None:
    training = TorchLearner(linear(), (INPUTS, CLASSES), batch_size=5, epochs=3).train(0, 0.0, never_stop)
    assert (training.steps, training.full_steps) == (1, 30)


def test_large_time_budget_trains_all_steps() -> None:
    training = TorchLearner(linear(), (INPUTS, CLASSES), batch_size=32, epochs=3).train(0, 1e9, never_stop)
    assert (training.steps, training.full_steps) == (6, 6)


def test_stop_request_ends_round_after_current_step() -> None:
    should_stop = iter([False, False, True])
    training = TorchLearner(linear(), (INPUTS, CLASSES), steps=100).train(0, None, lambda: next(should_stop))
    assert (training.steps, training.full_steps) == (3, 100)


def test_learner_without_training_data_takes_no_steps() -> None:
    learner = TorchLearner(linear(), None)
    before = parameter_vector(learner)
    training = learner.train(0, None, never_stop)
    assert (training.steps, training.loss) == (0, None)
    assert torch.equal(parameter_vector(learner), before)


# Errors


def test_nonfinite_loss_is_reported_with_hint() -> None:
    learner = TorchLearner(linear(), (INPUTS, CLASSES), lr=1e38, epochs=3)
    with pytest.raises(TrainingError, match=naming("round 5", "--lr") + r".*\b(nan|inf)\b"):
        learner.train(4, None, never_stop)


class Counting(nn.Module):
    """Has a counter and a float buffer. If `changes` is set, training updates the buffer like a running mean."""

    def __init__(self, changes: bool) -> None:
        super().__init__()
        self.layer = linear()
        self.changes = changes
        self.register_buffer("mean", torch.zeros(4))
        self.register_buffer("seen", torch.tensor(0))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.seen += 1
            if self.changes:
                self.mean += inputs.mean(0)
        output: torch.Tensor = self.layer(inputs)
        return output


def test_changing_float_buffer_is_rejected_with_its_name() -> None:
    with pytest.raises(ModelError, match=naming("buffer 'mean'", "changed")):
        TorchLearner(Counting(True), (INPUTS, CLASSES)).train(0, None, never_stop)


def test_constant_buffer_and_counter_are_accepted() -> None:
    model = Counting(False)
    TorchLearner(model, (INPUTS, CLASSES), steps=2).train(0, None, never_stop)
    assert int(model.get_buffer("seen")) == 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batch_size": 0}, "at least 1"),
        ({"epochs": 0}, "at least 1"),
        ({"steps": 0}, "at least 1"),
        ({"lr": 0.0}, "greater than 0"),
        ({"lr": float("nan")}, "greater than 0"),
    ],
)
def test_out_of_range_settings_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError, match=message):
        TorchLearner(linear(), (INPUTS, CLASSES), **options)


def test_schedule_without_optimizer_is_rejected() -> None:
    with pytest.raises(ModelError, match="Pass optimizer="):
        TorchLearner(linear(), (INPUTS, CLASSES), schedule=lambda _: pytest.fail("not called"))


def test_empty_training_or_test_set_is_rejected() -> None:
    empty = (INPUTS[:0], CLASSES[:0])
    with pytest.raises(DataError, match=naming("training set", "no samples")):
        TorchLearner(linear(), empty)
    with pytest.raises(DataError, match=naming("test set", "no samples")):
        TorchLearner(linear(), None, empty)


# Modules


@pytest.mark.parametrize("optimizer", [None, lambda p: torch.optim.SGD(p, lr=0.1, weight_decay=0.1)])
def test_frozen_parameters_are_not_updated(optimizer: Callable[..., torch.optim.Optimizer] | None) -> None:
    model = nn.Sequential(linear(4), linear(3))
    model[0].requires_grad_(False)
    frozen, free = model[0].weight.clone(), model[1].weight.clone()
    TorchLearner(model, (INPUTS, CLASSES), optimizer=optimizer).train(0, None, never_stop)
    assert torch.equal(model[0].weight, frozen)
    assert not torch.equal(model[1].weight, free)


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encode = nn.Linear(4, 4, bias=False)
        self.decode = nn.Linear(4, 4, bias=False)
        self.decode.weight = self.encode.weight

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.decode(torch.relu(self.encode(inputs)))
        return output


def test_tied_weights_appear_once_in_vector_and_stay_tied() -> None:
    model = Tied()
    learner = TorchLearner(model, (INPUTS, CLASSES))
    assert learner.layout.size == 16
    learner.train(0, None, never_stop)
    learner.load(torch.arange(16.0))
    assert model.decode.weight is model.encode.weight
    assert torch.equal(model.decode.weight, torch.arange(16.0).view(4, 4))


def test_float64_model_keeps_its_dtype() -> None:
    learner = TorchLearner(linear().double(), (INPUTS, CLASSES), (INPUTS, CLASSES))
    learner.train(0, None, never_stop)
    assert learner.layout.dtype == "float64"
    assert parameter_vector(learner).dtype == torch.float64
    assert learner.evaluate().accuracy is not None


def test_load_and_parameters_copy_vector() -> None:
    model = linear()
    learner = TorchLearner(model, None)
    vector = torch.arange(15.0)
    learner.load(vector)
    vector.zero_()
    assert model.weight[0, 1] == 1.0
    out = parameter_vector(learner)
    out.zero_()
    assert torch.equal(parameter_vector(learner), torch.arange(15.0))
    assert model.weight.data_ptr() == learner._flat.vector.data_ptr()


# Data


def test_dataset_and_tensors_give_same_evaluation() -> None:
    by_dataset, by_tensors = (
        TorchLearner(linear(), None, PairDataset()),
        TorchLearner(linear(), None, (INPUTS, CLASSES)),
    )
    assert by_dataset.evaluate() == by_tensors.evaluate()


def test_dataset_is_iterated_once_per_epoch() -> None:
    learner = TorchLearner(linear(), PairDataset(), (INPUTS, CLASSES), batch_size=8, epochs=20)
    before = learner.evaluate()
    training = learner.train(0, None, never_stop)
    after = learner.evaluate()
    assert training.steps == 20 * 7
    assert before.loss is not None
    assert after.loss is not None
    assert after.loss < before.loss
    assert learner.data == ""


def test_identical_samples_have_same_fingerprint() -> None:
    learners = [TorchLearner(linear(), (INPUTS.clone(), CLASSES)), TorchLearner(linear(), (INPUTS, CLASSES))]
    other = TorchLearner(linear(), (INPUTS + 1, CLASSES))
    assert learners[0].data == learners[1].data != other.data


def test_batched_evaluation_matches_full_evaluation() -> None:
    generator = torch.Generator().manual_seed(1)
    inputs, classes = torch.randn(2501, 4, generator=generator), torch.randint(0, 3, (2501,), generator=generator)
    model = linear()
    result = TorchLearner(model, None, (inputs, classes)).evaluate()
    with torch.inference_mode():
        output = model(inputs)
    assert result.loss == pytest.approx(nn.functional.cross_entropy(output, classes).item(), rel=1e-6)
    assert result.accuracy == (output.argmax(1) == classes).double().mean().item()


def test_evaluation_disables_dropout_and_keeps_weights() -> None:
    learner = TorchLearner(nn.Sequential(linear(), nn.Dropout(0.9)), None, (INPUTS, CLASSES))
    before = parameter_vector(learner)
    assert learner.evaluate() == learner.evaluate()
    assert torch.equal(parameter_vector(learner), before)


def test_evaluation_is_empty_without_test_set() -> None:
    result = TorchLearner(linear(), (INPUTS, CLASSES)).evaluate()
    assert (result.loss, result.accuracy, dict(result.metrics)) == (None, None, {})


@pytest.mark.exhaustive
def test_plain_sgd_does_not_import_torch_dynamo() -> None:
    program = """
import sys, torch
from torch import nn
from p2pfl.learning.training.torch_learner import TorchLearner
examples = (torch.zeros(8, 2), torch.zeros(8, dtype=torch.int64))
learner = TorchLearner(nn.Linear(2, 2), examples, examples)
learner.train(0, None, lambda: False)
learner.evaluate()
print("torch._dynamo" in sys.modules)
torch.optim.SGD(learner.model.parameters(), lr=0.1)
print("torch._dynamo" in sys.modules)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (result.stdout, result.stderr) == ("False\nTrue\n", "")
