from pathlib import Path

import pytest
import torch
from torch.func import functional_call, grad, vmap

from p2pfl.data.examples import NO_CLASS
from p2pfl.data.sources.load import load_data
from p2pfl.errors import ModelError
from p2pfl.learning.learner import default_loss
from p2pfl.learning.models.named import adapt_model_spec, build_model
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.simulation.simulate import simulate
from tests.support.messages import naming

TEXT_MODELS = "gru:hidden=8,words=20", "transformer:hidden=8,heads=2,words=20"


@pytest.mark.parametrize("spec", TEXT_MODELS)
def test_next_word_depends_only_on_preceding_words(spec):
    model = build_model(spec, (5,), 20)
    inputs = torch.tensor([[0.0, 3, 4, 5, 6], [0, 3, 4, 9, 2]])
    outputs = model(inputs)
    assert outputs.shape == (2, 20, 5)
    torch.testing.assert_close(outputs[0, :, :3], outputs[1, :, :3])
    assert not torch.allclose(outputs[0, :, 3], outputs[1, :, 3])


@pytest.mark.parametrize("spec", TEXT_MODELS)
def test_padding_does_not_change_classification(spec):
    model = build_model(spec, (5,), 3)
    torch.nn.init.normal_(model.answer.weight)
    short = build_model(spec, (3,), 3)
    short.load_state_dict(
        {name: values[:3] if name == "places" else values for name, values in model.state_dict().items()}
    )
    torch.testing.assert_close(model(torch.tensor([[4, 5, 6, 0, 0]])), short(torch.tensor([[4, 5, 6]])))


@pytest.mark.parametrize("spec", TEXT_MODELS)
def test_per_sample_gradients_can_be_vectorized(spec):
    model = build_model(spec, (5,), 20)
    weights = {name: parameter.detach() for name, parameter in model.named_parameters()}
    inputs, targets = torch.randint(20, (3, 1, 5)).float(), torch.randint(20, (3, 1, 5))

    def loss(weights, sample, target):
        return default_loss(functional_call(model, weights, (sample,)), target)

    vectorized = vmap(grad(loss), in_dims=(None, 0, 0))(weights, inputs, targets)
    for index in range(3):
        single = grad(loss)(weights, inputs[index], targets[index])
        for name, gradient in single.items():
            torch.testing.assert_close(vectorized[name][index], gradient)


def test_text_without_known_words_adds_no_loss_or_gradient():
    outputs = torch.randn(2, 6, 3, requires_grad=True)
    targets = torch.tensor([[2, NO_CLASS, 4], [NO_CLASS] * 3])
    empty_loss = default_loss(outputs[1:], targets[1:])
    empty_loss.backward()
    assert empty_loss == 0
    assert not outputs.grad.any()
    torch.testing.assert_close(default_loss(outputs, targets), default_loss(outputs[:1], targets[:1]))


@pytest.mark.slow
def test_trained_bias_leaks_used_words_as_documented():
    data = load_data(Path(__file__).parents[2] / "examples/own_model/notes/ann.txt")
    model = build_model("gru", data.input_shape, data.outputs)
    before = model.bias.detach().clone()
    TorchLearner(model, data.train).train(0, None, lambda: False)
    raised = set((model.bias > before).nonzero()[:, 0].tolist())
    used = set(data.train.targets.flatten().tolist()) - {NO_CLASS}
    assert raised < used
    assert len(raised) > 0.8 * len(used)


def test_initial_logits_follow_english_word_frequencies():
    logits = build_model("gru", (12,), 6002)(torch.zeros(1, 12))[0, :, 0]
    assert logits[2] > logits[100] + 2 > logits[5000] + 4


def test_custom_vocabulary_starts_with_probabilities_falling_by_rank():
    model = build_model("gru:words=5000", (12,), 5000)
    probabilities = (3 * model.bias.detach()).exp()
    assert float(probabilities.sum()) == pytest.approx(1.0, abs=1e-3)
    assert float(probabilities[0] / probabilities[3]) == pytest.approx(2.0)


@pytest.fixture
def notes(tmp_path):
    (tmp_path / "words.txt").write_text("i\nyou\nlike\ndrink\ntea\ncoffee\n")
    (tmp_path / "notes.txt").write_text("I like tea.\nYou drink coffee.\n" * 20)
    (tmp_path / "good.csv").write_text("text,good\n" + "I like tea,yes\nI drink coffee,no\n" * 20)
    return tmp_path


def test_default_model_for_text_data_is_gru(notes):
    data = load_data(f"{notes}/notes.txt:vocabulary={notes}/words.txt")
    assert adapt_model_spec(data, "mlp") == adapt_model_spec(data, "scattering") == "gru:words=8"
    assert adapt_model_spec(data, "transformer:layers=1") == "transformer:layers=1,words=8"
    assert adapt_model_spec(load_data("digits"), "mlp") == "mlp"


@pytest.mark.parametrize(
    ("data", "model", "facts"),
    [
        ("notes", "cnn", ("cnn", "notes", "text", "gru")),
        ("heart", "gru", ("gru", "text model", "heart")),
        ("notes", "distilbert-base-uncased", ("distilbert-base-uncased", "GossipCallback", "Trainer")),
        ("heart", "sentence-transformers/all-MiniLM-L6-v2", ("GossipCallback", "Trainer")),
    ],
)
def test_model_for_wrong_data_type_is_rejected(notes, data, model, facts):
    with pytest.raises(ModelError, match=naming(*facts)):
        adapt_model_spec(load_data(notes / "notes.txt" if data == "notes" else data), model)


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", ["event", "matrix"])
@pytest.mark.parametrize("model", ["gru:hidden=8", "transformer:hidden=8,heads=2"])
@pytest.mark.parametrize(("file", "target"), [("notes.txt:", ""), ("good.csv:text=text,length=4,", "good")])
def test_peers_learn_from_text_in_both_engines(notes, engine, model, file, target):
    data = f"{notes}/{file}vocabulary={notes}/words.txt"
    run = simulate(data=data, target=target, model=model, engine=engine, peers=2, rounds=12, seed=1)
    assert run.summary["accuracy"]["mean"] > 0.6
