"""Tests for `p2pfl predict` and `p2pfl evaluate` with text models trained on a small vocabulary."""

import json

import pytest
import torch

from p2pfl.cli import app
from p2pfl.data.sources.load import load_data
from p2pfl.data.text.vocabulary import Vocabulary
from p2pfl.learning.models.named import adapt_model_spec, build_model
from p2pfl.live.local import LocalNetwork
from p2pfl.storage.models.model_files import ModelMetadata, save_model
from p2pfl.vectors.layout import module_layout
from tests.support.messages import mentions

pytestmark = pytest.mark.slow

WORDS = ["i", "you", "like", "drink", "tea", "coffee", "good", "bad", "is", "not"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("texts")
    (folder / "words.txt").write_text("\n".join(WORDS))
    (folder / "notes.txt").write_text("I like tea.\nYou drink coffee.\n" * 40)
    rows = ["text,kind", ",good", *(f"Tea is {kind},{kind}" for kind in ("good", "bad") * 40)]
    (folder / "reviews.csv").write_text("\n".join(rows))
    return folder


def train_model(folder, data, rounds):
    network = LocalNetwork(seed=1)
    spec = adapt_model_spec(data, "gru:hidden=8")
    model = build_model(spec, data.input_shape, data.outputs, 1)
    peer = network.add(
        "alice", model, data.train, data.test, out=folder / data.name, facts=lambda: data.model_metadata(spec)
    )
    network.run(rounds)
    return str(peer.model_path)


@pytest.fixture(scope="module")
def next_word_model(folder):
    return train_model(folder, load_data(f"{folder}/notes.txt:vocabulary={folder}/words.txt"), 15)


@pytest.fixture(scope="module")
def classifier(folder):
    name = f"{folder}/reviews.csv:text=text,vocabulary={folder}/words.txt,length=5"
    return train_model(folder, load_data(name, target="kind"), 15)


@pytest.fixture
def run(monkeypatch, capsys):
    """Return a function that runs `p2pfl` in-process and returns (status, stdout, stderr)."""

    def command(*words):
        monkeypatch.setattr("sys.argv", ["p2pfl", *words])
        with pytest.raises(SystemExit) as exit_info:
            app.main()
        printed = capsys.readouterr()
        return exit_info.value.code or 0, printed.out, printed.err

    return command


def run_json(run, *words):
    code, out, err = run(*words, "--json")
    assert code == 0, err
    return json.loads(out)


@pytest.mark.exhaustive
def test_predict_returns_next_words(run, next_word_model):
    predictions = run_json(run, "predict", next_word_model, "I like", "You DRINK", "")["predictions"]
    assert [entry["label"] for entry in predictions[:2]] == ["tea", "coffee"]
    assert {entry["label"] for entry in predictions[2]["top"][:2]} == {"i", "you"}
    assert len(predictions[0]["top"]) == 3


def test_predict_accepts_text_that_is_not_valid_path(run, next_word_model):
    predictions = run_json(run, "predict", next_word_model, f"{'You drink coffee, ' * 50} I like", "~ I like")[
        "predictions"
    ]
    assert [entry["label"] for entry in predictions] == ["tea", "tea"]


def test_predict_continues_text_from_end_of_file(run, next_word_model, folder):
    (folder / "begun.txt").write_bytes("Not tea.\r\nI like\r\n".encode("utf-16"))
    (prediction,) = run_json(run, "predict", next_word_model, str(folder / "begun.txt"), "--top", "1")["predictions"]
    assert prediction["label"] == "tea"


@pytest.mark.exhaustive
def test_predict_classifies_strings_and_table_rows(run, classifier, folder):
    predictions = run_json(run, "predict", classifier, "tea is BAD", f"{folder}/reviews.csv:text=text")["predictions"]
    assert [entry["label"] for entry in predictions[:3]] == ["bad", "good", "bad"]
    assert (predictions[0]["input"], predictions[1]["row"], len(predictions)) == ("tea is BAD", 2, 81)


def test_evaluate_reports_next_word_accuracy(run, next_word_model, folder):
    result = run_json(run, "evaluate", next_word_model, "--data", f"{folder}/notes.txt")
    assert result["task"] == "next word"
    assert result["words"] == 3 * result["examples"]
    assert 0.6 < result["accuracy"] < 1  # the first word, "I" or "you", is unpredictable
    assert result["among_three"] == 1
    assert 1 < result["perplexity"] < 2
    _, out, _ = run("evaluate", next_word_model, "--data", f"{folder}/notes.txt")
    assert "top-3 accuracy 100.0 %" in " ".join(out.split())


def test_evaluate_scores_text_classifier(run, classifier, folder):
    result = run_json(run, "evaluate", classifier, "--data", f"{folder}/reviews.csv:text=text", "--target", "kind")
    assert (result["accuracy"], result["labels"]) == (1, ["bad", "good"])


@pytest.mark.parametrize(
    ("words", "facts"),
    [
        (("predict", "gone.txt"), ("no text", "gone.txt")),
        (("evaluate", "--data", "mnist10k"), ("expects text", "mnist10k")),
    ],
)
def test_non_text_input_is_rejected(run, next_word_model, words, facts):
    code, _, err = run(words[0], next_word_model, *words[1:])
    assert (code, mentions(err, *facts)) == (2, True)


def test_predict_supports_chat_models(run, tmp_path):
    words = Vocabulary.builtin().words[:100]
    model = build_model("log-bilinear", (4,), len(words))
    with torch.no_grad():
        model.bias[words.index("you")] = 100.0
    metadata = ModelMetadata(
        model="log-bilinear",
        input_shape=(4,),
        outputs=len(words),
        task="classification",
        labels=words,
        preparation={"kind": "next word", "length": 4},
    )
    vector = torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])
    save_model(tmp_path / "chats.safetensors", vector, module_layout(model), metadata)
    (prediction,) = run_json(run, "predict", str(tmp_path / "chats.safetensors"), "how are")["predictions"]
    assert (prediction["label"], len(prediction["top"])) == ("you", 3)


@pytest.mark.exhaustive
def test_evaluate_reports_top_3_accuracy_of_chat_models(run, tmp_path):
    data = load_data("chats:writers=2")
    model = build_model("log-bilinear", data.input_shape, data.outputs)
    vector = torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])
    save_model(tmp_path / "chats.safetensors", vector, module_layout(model), data.model_metadata("log-bilinear"))
    result = run_json(run, "evaluate", str(tmp_path / "chats.safetensors"), "--data", "chats:writers=2")
    assert result["words"] == len(data.test)
    assert 0 < result["accuracy"] < result["among_three"] < 0.5
