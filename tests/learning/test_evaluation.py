"""Tests the loss, accuracy, perplexity and batch sizes of `Evaluator`."""

import math
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, nll_loss
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.data.examples import Examples
from p2pfl.data.from_python import to_examples
from p2pfl.learning.learner import Evaluation
from p2pfl.learning.step.evaluation import Evaluator
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.learning.training.torch_learner import TorchLearner

CONFIDENT = 20.0 * torch.eye(4)  # logits that confidently predict one of four classes


class Echo(nn.Module):
    """A model that returns its inputs as logits, and records its batch sizes."""

    def __init__(self, vocabulary: int = 9) -> None:
        super().__init__()
        self.words, self.sizes = nn.Embedding(vocabulary, 1), []

    def forward(self, logits: torch.Tensor) -> torch.Tensor:
        self.sizes.append(len(logits))
        return logits


class EchoWithLoss(Echo):
    def __init__(self, loss: Any, vocabulary: int = 9) -> None:
        super().__init__(vocabulary)
        self.loss = loss

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": self.loss(x, labels), "logits": x}


def evaluate(model: nn.Module, data: Any, loss: Any = None, batch_size: int = 3, **metrics: Any) -> Evaluation:
    return Evaluator(BatchLoss(model, loss), to_examples("test", data), batch_size)(metrics)


def token_loss(logits: torch.Tensor, labels: torch.Tensor, **options: int) -> torch.Tensor:
    return cross_entropy(logits.flatten(0, 1), labels.flatten(), **options)


def next_word_loss(logits: torch.Tensor, words: torch.Tensor, **options: int) -> torch.Tensor:
    return token_loss(logits[:, :-1], words[:, 1:], **options)


def test_loss_is_weighted_by_batch_size() -> None:
    model = EchoWithLoss(lambda logits, _: torch.tensor(1.0 if len(logits) == 3 else 5.0))
    evaluation = evaluate(model, (CONFIDENT[[0, 1, 2, 0]], torch.tensor([0, 1, 3, 0])))
    assert evaluation == Evaluation(2.0, 0.75, {})  # (3 · 1 + 1 · 5) / 4


@pytest.mark.parametrize(("owner", "padding"), [("model", -100), ("user", -100), ("user", 0)])
def test_language_model_is_scored_on_next_word(owner: str, padding: int) -> None:
    words, loss = torch.tensor([[0, 1, 2, 3], [3, 2, 1, padding]]), partial(next_word_loss, ignore_index=padding)
    logits = CONFIDENT[torch.tensor([[1, 2, 3, 0], [2, 0, 0, 0]])]  # correct for 4 of the 5 scored positions
    model = EchoWithLoss(loss, 4) if owner == "model" else Echo(4)
    evaluation = evaluate(model, (logits, words), None if owner == "model" else loss)
    assert evaluation.accuracy == 0.8
    assert evaluation.metrics == {"perplexity": pytest.approx(math.exp(float(loss(logits, words))))}


def test_token_classifier_has_no_perplexity() -> None:
    data = CONFIDENT[torch.tensor([[0, 1, 3, 3]])], torch.tensor([[0, 1, 2, -100]])
    evaluation = evaluate(EchoWithLoss(token_loss), data)
    assert evaluation.accuracy == pytest.approx(2 / 3)
    assert evaluation.metrics == {}


def test_custom_metrics_receive_concatenated_outputs() -> None:
    data = CONFIDENT[[0, 1, 2] * 2], torch.tensor([0, 1, 3] * 2)
    assert evaluate(Echo(), data, rows=lambda outputs, _: outputs.shape[0]).metrics == {"rows": 6.0}


def test_custom_metrics_receive_sequences_of_different_lengths_as_list() -> None:
    samples, received = [(CONFIDENT[:length], torch.arange(length)) for length in (2, 3)], []
    evaluate(Echo(), samples, token_loss, batch_size=1, keep=lambda outputs, _: received.extend(outputs))
    assert [tuple(outputs.shape) for outputs in received] == [(2, 4), (3, 4)]


IGNORING_LOSSES = {
    "module": lambda ignored: nn.CrossEntropyLoss(ignore_index=ignored),
    "lambda": lambda ignored: lambda out, y: cross_entropy(out, y, ignore_index=ignored),
    "partial": lambda ignored: partial(cross_entropy, ignore_index=ignored, label_smoothing=0.1),
    "nll": lambda ignored: lambda out, y: nll_loss(out.log_softmax(1), y, ignore_index=ignored),
    "mask": lambda ignored: lambda out, y: cross_entropy(out.movedim(1, -1)[y != ignored], y[y != ignored]),
}


@pytest.mark.parametrize("ignored", [-100, -1, 0, 255])
@pytest.mark.parametrize("spelling", IGNORING_LOSSES)
def test_accuracy_skips_ignored_targets(spelling: str, ignored: int) -> None:
    loss, logits = IGNORING_LOSSES[spelling](ignored), CONFIDENT[[1, 2, 3, 3, 0, 1]]
    labels = torch.tensor([1, 2, 3, 1, ignored, ignored])
    for data in ((logits, labels), (logits.T.reshape(1, 4, 2, 3), labels.view(1, 2, 3))):
        evaluation = evaluate(Echo(), data, loss)
        assert evaluation.accuracy == 0.75
        assert evaluation.loss == pytest.approx(float(loss(*data)))


class CountingLoss:
    """A loss that records for each call whether it computes gradients."""

    def __init__(self, loss: Any) -> None:
        self.loss, self.calls = loss, []

    def __call__(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        self.calls.append(outputs.requires_grad)
        return self.loss(outputs, targets)


def evaluator_of(data: Any, loss: Any, model: nn.Module | None = None) -> Evaluator:
    """Return an evaluator that scores two samples at a time."""
    return Evaluator(BatchLoss(model or Echo(), loss), to_examples("test", data), 2, 2)


@pytest.mark.parametrize(
    ("loss", "predicted", "targets", "accuracy"),
    [
        pytest.param(cross_entropy, [1, 2, 3, 3, 0, 1], [1, 2, 3, 1, 0, 0], 4 / 6, id="plain"),
        pytest.param(
            partial(cross_entropy, ignore_index=0), [1, 2, 3, 3, 0, 1], [1, 2, 3, 1, 0, 2], 3 / 5, id="ignored last"
        ),
        pytest.param(
            partial(next_word_loss, ignore_index=0),
            [[2, 3, 0]] * 6,
            [[1, 2, 3]] * 4 + [[1, 3, 0]] * 2,
            8 / 10,
            id="shifted",
        ),
        pytest.param(lambda out, y: (out.sum(1) - y).square().mean(), [0] * 6, [0, 3] * 3, None, id="no classes"),
    ],
)
def test_loss_is_probed_only_in_first_evaluation(loss: Any, predicted: Any, targets: Any, accuracy: float) -> None:
    counting = CountingLoss(loss)
    evaluator = evaluator_of((CONFIDENT[torch.tensor(predicted)], torch.tensor(targets)), counting)
    first = evaluator({})
    assert (first.accuracy, any(counting.calls)) == (accuracy, True)
    counting.calls.clear()
    assert evaluator({}) == first
    assert not any(counting.calls)


def test_learner_probes_loss_only_in_first_round() -> None:
    loss, data = CountingLoss(cross_entropy), (CONFIDENT, torch.arange(4))
    learner = TorchLearner(nn.Linear(4, 4), data, data, loss=loss, steps=1)
    validation, calls_with_gradients = to_examples("test", (CONFIDENT[:3], torch.arange(3))), []
    for round in range(3):
        learner.train(round, None, lambda: False)
        loss.calls.clear()
        assert learner.evaluate().accuracy == float((learner.model(CONFIDENT).argmax(1) == data[1]).float().mean())
        learner.validate(validation)
        learner.own_loss()
        calls_with_gradients.append(loss.calls.count(True))
    assert calls_with_gradients[0] > 0
    assert calls_with_gradients[1:] == [0, 0]


def test_changed_targets_are_probed_again() -> None:
    step = BatchLoss(Echo(), partial(cross_entropy, ignore_index=0))
    for targets, accuracy in (([1, 3], 0.5), ([1, 0], 1.0)):
        assert Evaluator(step, Examples(CONFIDENT[[1, 2]], torch.tensor(targets)), 2)({}).accuracy == accuracy


def test_accuracy_follows_loss_that_changes_its_ignored_classes() -> None:
    limit, targets = torch.tensor(0), torch.arange(4)
    step = BatchLoss(Echo(), lambda out, y: cross_entropy(out, y.masked_fill(y >= limit, -100)))
    evaluator = Evaluator(step, Examples(CONFIDENT[[0, 1, 0, 0]], targets), 4)
    for classes, accuracy in ((2, 1.0), (4, 0.5), (3, 2 / 3)):
        limit.fill_(classes)
        assert evaluator({}).accuracy == accuracy


def test_loss_that_needs_gradients_keeps_its_ignored_class() -> None:
    def penalized(out: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        loss = cross_entropy(out, y, ignore_index=3)
        return loss + torch.autograd.grad(loss, out, create_graph=True)[0].square().sum()

    class Custom(torch.nn.Linear):
        pass

    model = Custom(4, 4, bias=False)
    torch.nn.init.eye_(model.weight)
    evaluator = Evaluator(BatchLoss(model, penalized), Examples(CONFIDENT[[0, 1, 0, 0]], torch.arange(4)), 4)
    assert [evaluator({}).accuracy for _ in range(2)] == [2 / 3, 2 / 3]


def test_accuracy_appears_once_the_loss_scores_classes() -> None:
    weight = torch.tensor(0.0)
    step = BatchLoss(Echo(), lambda out, y: weight * cross_entropy(out, y) + out.square().mean())
    evaluator = Evaluator(step, Examples(CONFIDENT, torch.tensor([0, 1, 2, 0])), 4)
    assert evaluator({}).accuracy is None
    weight.fill_(1.0)
    assert evaluator({}).accuracy == 0.75


def test_loss_that_skips_positions_keeps_its_accuracy() -> None:
    data = CONFIDENT[torch.tensor([[0, 1, 2]] * 2)], torch.ones(2, 3, dtype=torch.int64)
    evaluator = evaluator_of(data, lambda out, y: token_loss(out[:, 1:], y[:, 1:]))
    assert [evaluator({}).accuracy for _ in range(2)] == [0.5, 0.5]


@pytest.mark.parametrize("first_scale", [0.0, math.nan])
def test_probe_is_repeated_after_loss_with_degenerate_weights(first_scale: float) -> None:
    scale = torch.tensor(first_scale)
    evaluator = evaluator_of((CONFIDENT, torch.tensor([0, 1, 2, 0])), lambda out, y: cross_entropy(scale * out, y))
    evaluator({})
    scale.fill_(1.0)
    assert evaluator({}).accuracy == 0.75


def test_random_loss_is_equal_in_first_and_later_evaluations() -> None:
    evaluator = evaluator_of((CONFIDENT, torch.arange(4)), lambda out, y: cross_entropy(out, y) + torch.rand(()))
    assert evaluator({}) == evaluator({})


@pytest.mark.parametrize(
    ("targets", "loss"),
    [
        pytest.param(torch.eye(4), binary_cross_entropy_with_logits, id="multi-label"),
        pytest.param(torch.eye(4).long(), lambda out, y: (out - y).abs().mean(), id="counts"),
        pytest.param(torch.arange(4), lambda out, y: (out.sum(1) - y).square().mean(), id="ratings"),
        pytest.param(
            torch.arange(4) % 2, lambda out, y: (torch.cdist(out, out) * (y == y[:, None])).mean(), id="pairs"
        ),
    ],
)
def test_accuracy_is_omitted_unless_outputs_are_class_scores(targets: torch.Tensor, loss: Any) -> None:
    evaluation = evaluate(Echo(), (CONFIDENT, targets), loss)
    assert evaluation.loss is not None
    assert (evaluation.accuracy, evaluation.metrics) == (None, {})


@pytest.mark.slow
def test_mae_is_omitted_if_model_predicts_distribution() -> None:
    data = torch.randn(8, 2), torch.randn(8, 1)
    loss = lambda out, y: nn.functional.gaussian_nll_loss(out[:, :1], y, out[:, 1:].exp())  # noqa: E731
    run = p2pfl.simulate(model=nn.Linear(2, 2), train=data, test=data, loss=loss, peers=2, rounds=1, lr=0.001)
    reported = run.metrics.dropna(axis=1).columns
    assert "test_loss" in reported
    assert {"mae", "test_accuracy"}.isdisjoint(reported)


@pytest.mark.parametrize(("loader_size", "expected"), [(None, 8), (2, 2), (64, 8)])
def test_custom_model_is_evaluated_in_batches_no_larger_than_in_training(loader_size: int, expected: int) -> None:
    model, data = Echo(), TensorDataset(torch.zeros(40, 4), torch.zeros(40, dtype=torch.int64))
    evaluate(model, DataLoader(data, loader_size) if loader_size else data, batch_size=8)
    assert max(model.sizes) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("scale", "expected"), [(1, 40), (1 << 18, 7)])
def test_standard_layers_get_larger_batches_only_if_activations_are_small(
    scale: int, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes, forward = [], nn.Upsample.forward
    monkeypatch.setattr(nn.Upsample, "forward", lambda layer, x: sizes.append(len(x)) or forward(layer, x))
    model = nn.Sequential(nn.Upsample(scale_factor=scale), nn.AdaptiveAvgPool1d(1), nn.Flatten())
    evaluate(model, Examples(torch.zeros(40, 4, 1), torch.zeros(40, dtype=torch.int64)), batch_size=2)
    assert max(sizes) == expected  # at the larger scale, a sample takes just over 4 of the 32 MiB
