"""Tests for keyboard suggestions based on a writer's word counts and on a model."""

import msgspec
import pytest
import torch

from p2pfl.data.examples import Examples
from p2pfl.data.sources.load import load_data
from p2pfl.data.text.encoding import context_windows
from p2pfl.data.text.vocabulary import Vocabulary
from p2pfl.demo.keyboards import compare_keyboards
from p2pfl.errors import DataError, ModelError
from p2pfl.learning.inference import keyboard
from p2pfl.learning.inference.keyboard import WordCounts, suggest_words, suggest_words_from_counts
from p2pfl.learning.models.named import build_model
from p2pfl.storage.models.model_files import ModelMetadata, read_model_metadata, save_model
from p2pfl.vectors.layout import module_layout
from tests.support.messages import naming

VOCABULARY_SIZE = 3000
WORDS = Vocabulary.builtin().words[:VOCABULARY_SIZE]


def samples_from(*sentences):
    """Return next-word samples for the given sentences."""
    rows = [(WORDS.index(word), context) for text in sentences for word, context in words_with_contexts(text)]
    return Examples(torch.tensor([context for _, context in rows]).float(), torch.tensor([word for word, _ in rows]))


def words_with_contexts(text):
    ids = [WORDS.index(word) for word in text.split()]
    return zip(text.split(), context_windows(ids), strict=False)


def context_after(text):
    return torch.tensor(context_windows([WORDS.index(word) for word in text.split()])[-1:]).float()


def test_counts_rank_words_by_frequency_in_context():
    counts = WordCounts(samples_from("see you later", "see you later", "see you soon", "thank you"), VOCABULARY_SIZE)
    likeliest = counts.count_probabilities(context_after("see you"))[0].topk(2).indices.tolist()
    assert [WORDS[index] for index in likeliest] == ["later", "soon"]


def test_model_weight_decreases_as_counts_grow():
    prior = torch.zeros(1, VOCABULARY_SIZE)
    prior[0, WORDS.index("later")] = 1.0
    weights = []
    for uses in (0, 5, 90):
        counts = WordCounts(samples_from(*["good night"] * uses, "hello"), VOCABULARY_SIZE)
        weights.append(float(counts.combine_with_prior(prior, context_after("good"))[0, WORDS.index("later")]))
    assert weights[0] == 1.0
    # The prior counts as 10 words against 5 uses, applied once for "good" and once for "good" as the first word.
    assert weights[1] == pytest.approx((10 / 15) ** 2)
    assert weights[2] == pytest.approx((10 / 100) ** 2)


def test_probabilities_sum_to_one():
    counts = WordCounts(samples_from("see you later", "see you soon"), VOCABULARY_SIZE)
    assert float(counts.count_probabilities(context_after("see you")).sum()) == pytest.approx(1.0, abs=1e-5)


@pytest.fixture(scope="module")
def model_file(tmp_path_factory):
    data = load_data("chats:writers=2")
    model = build_model("log-bilinear", data.input_shape, data.outputs)
    layout = module_layout(model)
    vector = torch.cat([dict(model.named_parameters())[name].detach().flatten() for name, _ in layout.tensors])
    path = tmp_path_factory.mktemp("models") / "writer-2.safetensors"
    save_model(path, vector, layout, msgspec.structs.replace(data.model_metadata("log-bilinear"), peer="writer-2"))
    return path


@pytest.mark.exhaustive
def test_suggestions_use_word_counts_of_writer(model_file):
    assert keyboard.load_keyboard(model_file).counts is not None
    suggestions = suggest_words(model_file, "How are", top=4)
    assert len(suggestions) == 4
    assert suggestions[0][0] == "you"
    assert [probability for _, probability in suggestions] == sorted(
        (probability for _, probability in suggestions), reverse=True
    )
    assert suggest_words_from_counts(model_file, "how are")[0][0] == "you"
    assert len(suggest_words(model_file, "")) == 3


@pytest.mark.slow
def test_suggestions_use_only_model_if_chats_are_missing(model_file, monkeypatch):
    def missing(name):
        raise DataError("not installed")

    monkeypatch.setattr(keyboard, "load_data", missing)
    keyboard._load_cached.cache_clear()
    keyboard._load_word_counts.cache_clear()
    assert len(suggest_words(model_file, "how are")) == 3
    assert suggest_words_from_counts(model_file, "how are") == []
    keyboard._load_cached.cache_clear()
    keyboard._load_word_counts.cache_clear()


def test_unrelated_or_missing_model_file_is_rejected(tmp_path):
    model = build_model("logistic", (4,), 3)
    layout = module_layout(model)
    save_model(tmp_path / "a.safetensors", torch.zeros(layout.size), layout, ModelMetadata())
    with pytest.raises(ModelError, match=naming("not a model", "next word")):
        suggest_words(tmp_path / "a.safetensors", "hello")
    with pytest.raises(ModelError, match="cannot read"):
        suggest_words(tmp_path / "b.safetensors", "hello")


@pytest.mark.slow
def test_keyboards_are_compared_on_held_out_words_of_writer(model_file):
    comparison = compare_keyboards("chats:writers=2", "writer 2", model_file, model_file)
    writer_data = load_data("chats:writers=2").for_owner("writer 2")
    assert (comparison["trained_on"], comparison["tested_on"]) == (len(writer_data.train), len(writer_data.test))
    assert comparison["alone"] == comparison["together"]
    assert comparison["verdict"] == "no clear difference"
    assert 0.1 < comparison["counts"]["accuracy"] < 0.4


@pytest.mark.slow
@pytest.mark.parametrize("name", ["{folder}/chats.py:examples", "chats:examples"])
def test_code_named_as_dataset_in_model_file_is_not_executed(model_file, tmp_path, monkeypatch, name):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "chats.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()\ndef examples(): return None\n")
    metadata = msgspec.structs.replace(read_model_metadata(model_file), data=name.format(folder=tmp_path))
    model = build_model("log-bilinear", metadata.input_shape, metadata.outputs)
    vector = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    save_model(tmp_path / "foreign.safetensors", vector, module_layout(model), metadata)
    assert len(suggest_words(tmp_path / "foreign.safetensors", "see you")) == 3
    assert not (tmp_path / "ran").exists()
