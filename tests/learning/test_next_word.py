"""Tests for the log-bilinear next-word model."""

import pytest
import torch

from p2pfl.data.examples import Examples
from p2pfl.data.text.encoding import context_windows
from p2pfl.errors import ModelError
from p2pfl.learning.models.named import build_model
from p2pfl.learning.models.next_word import next_word_probabilities, top3_accuracy
from p2pfl.learning.training.torch_learner import TorchLearner
from tests.support.messages import naming


def test_context_windows_precede_each_word_and_follow_last():
    assert context_windows([7, 8]) == [[0, 0, 0, 0], [0, 0, 0, 7], [0, 0, 7, 8]]


def test_padding_and_unknown_tokens_are_never_predicted():
    probabilities = next_word_probabilities(torch.tensor([[9.0, 9.0, 0.0, 0.0]]))
    assert probabilities.tolist() == [[0.0, 0.0, 0.5, 0.5]]


def test_top3_accuracy_counts_three_most_likely_words():
    outputs = torch.tensor([[0.0, 0.0, 5.0, 4.0, 3.0, 2.0]] * 4)
    assert top3_accuracy(outputs, torch.tensor([2, 3, 4, 5])) == 0.75


def test_untrained_model_favors_frequent_words():
    model = build_model("log-bilinear", (4,), 1000)
    probabilities = next_word_probabilities(model(torch.zeros(1, 4)))
    assert probabilities[0, 2:22].sum() > 5 * probabilities[0, -20:].sum()


@pytest.mark.slow
def test_model_learns_next_word_with_plain_sgd():
    contexts = torch.tensor([[0, 0, 0, 10], [0, 0, 0, 11], [0, 0, 10, 12], [0, 0, 11, 12]] * 8, dtype=torch.float32)
    data = Examples(contexts, torch.tensor([500, 501, 502, 503] * 8))
    learner = TorchLearner(build_model("log-bilinear", (4,), 1000), data, data, lr=1.0, batch_size=8)
    for round in range(30):
        learner.train(round, None, lambda: False)
    assert learner.evaluate().accuracy == 1.0  # the last two targets depend on the second-to-last word


@pytest.mark.parametrize(("shape", "outputs"), [((1, 28, 28), 10), ((4,), 60_000)])
def test_non_text_data_is_rejected(shape, outputs):
    with pytest.raises(ModelError, match=naming("log-bilinear", "next word")):
        build_model("log-bilinear", shape, outputs)


def test_invalid_width_is_rejected():
    with pytest.raises(ModelError, match=(naming("invalid width", "'0'"))):
        build_model("log-bilinear:width=0", (4,), 1000)
