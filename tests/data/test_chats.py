"""Tests for the chats dataset, which holds next-word prediction samples from 60 writers."""

import importlib.util
import json
from importlib.machinery import ModuleSpec

import pytest
import torch

import p2pfl
from p2pfl.data.schema.own_schema import build_peer_schema
from p2pfl.data.sources import chats
from p2pfl.data.text.vocabulary import Vocabulary
from p2pfl.errors import DataError
from tests.support.messages import naming


@pytest.fixture(scope="module")
def chats_data():
    return p2pfl.load_data("chats")


@pytest.mark.exhaustive
def test_schema_keeps_rare_words_because_inputs_use_the_same_numbers(chats_data):
    assert chats_data.train.targets.bincount().min() == 0
    assert build_peer_schema(chats_data).classes == chats_data.labels


@pytest.mark.slow
def test_each_of_60_writers_has_about_20_percent_held_out(chats_data):
    assert len(chats_data.holders) == 60
    assert chats_data.holders[::59] == ("writer 1", "writer 60")
    train, test = chats_data.train.held_by.bincount(), chats_data.test.held_by.bincount()
    assert train.min() > 800
    assert train.max() < 2500
    test_fraction = test / (train + test)
    assert test_fraction.min() > 0.08
    assert test_fraction.max() < 0.35
    assert abs(test_fraction.mean() - 0.2) < 0.02


@pytest.mark.slow
def test_fold_option_changes_test_split(chats_data):
    other = p2pfl.load_data("chats:fold=1,writers=2")
    assert other.holders == ("writer 1", "writer 2")
    assert not torch.equal(other.test.inputs[:50], chats_data.test.inputs[:50])


@pytest.mark.slow
def test_partition_uses_train_and_test_samples_of_its_writer(chats_data):
    part = p2pfl.load_data("chats", part=(3, 60))
    writer_data = chats_data.for_owner("writer 3")
    assert torch.equal(part.train.inputs, writer_data.train.inputs)
    assert torch.equal(part.test.inputs, writer_data.test.inputs)


def test_messages_are_filtered_and_split_into_next_word_samples(monkeypatch, tmp_path):
    messages = ["the cat and the dog", "i saw 3 of them", "we met Anna there", "see www.example.org"]
    monkeypatch.setattr(chats, "_MIN_WORDS_PER_WRITER", 5)
    file = tmp_path / "dataset.json"
    turns = [[{"sender": "a", "text": text}] for text in messages]
    turns += [[{"sender": "b", "text": f"{text} it is"}] for text in ("yes", "no", "so", "now", "here")]
    file.write_text(json.dumps({"1": {"messages": turns}}), encoding="utf-8")
    assert chats._messages_by_writer(file) == (
        ("the cat and the dog",),
        ("yes it is", "no it is", "so it is", "now it is", "here it is"),
    )
    monkeypatch.setattr(chats, "_messages_by_writer", lambda _: (("the cat and the dog",) * 5,))
    data = chats._build_dataset.__wrapped__("chats", 1, 0)
    words = Vocabulary.builtin().words
    rows = [(*(words[int(number)] for number in row), words[target]) for row, target in data.test]
    padding = "<padding>"
    assert rows[:3] == [
        (padding, padding, padding, padding, "the"),
        (padding, padding, padding, "the", "cat"),
        (padding, padding, "the", "cat", "and"),
    ]


def test_missing_package_error_gives_install_command(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(DataError, match="pip install chitchat-dataset"):
        chats._find_dataset_file()


def test_corrupt_package_error_names_file(monkeypatch, tmp_path):
    (tmp_path / "dataset.json").write_text('{"1": {"messages"', encoding="utf-8")
    spec = ModuleSpec("chitchat_dataset", None, origin=str(tmp_path / "__init__.py"))
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: spec)
    with pytest.raises(DataError, match=naming("dataset.json", "install")):
        chats._messages_by_writer(chats._find_dataset_file())


@pytest.mark.parametrize(
    ("name", "facts"),
    [
        ("chats:writers=61", ("writers", "'61'", "2 to 60", "chats:writers=3")),
        ("chats:people=5", ("option", "'people'", "writers, fold")),
    ],
)
def test_invalid_options_are_rejected(name, facts):
    with pytest.raises(DataError, match=naming(*facts)):
        p2pfl.load_data(name)
