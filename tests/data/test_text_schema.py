import pytest
import torch

from p2pfl.data.examples import assemble
from p2pfl.data.schema.convert import convert_to_schema
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.own_schema import build_peer_schema
from p2pfl.data.schema.schema import PeerSchema, TextSchema, decode_agreed_schema, encode_schema
from p2pfl.data.sources.load import load_data
from p2pfl.data.text.encoding import TextPreprocessing
from p2pfl.data.text.vocabulary import Vocabulary
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming

ENGLISH = Vocabulary.builtin()
GERMAN = Vocabulary.from_words(["haus", "tee"])


def text_schema(*classes, vocabulary=ENGLISH, length=12):
    form = TextPreprocessing.from_vocabulary("class" if classes else "next word", length, vocabulary)
    return PeerSchema("text", "classification", classes, form=form)


def merge(*schemas):
    return merge_schemas(tuple((f"peer-{seat}", encode_schema(schema)) for seat, schema in enumerate(schemas)))


@pytest.fixture
def notes(tmp_path):
    file = tmp_path / "notes.txt"
    file.write_text("I like tea.\nYou like tea.\nDo you like it?\nYes, I do.\nSo do I.\n")
    return file


def test_sequence_length_comes_from_lowest_seat():
    agreement = merge(text_schema(length=8), text_schema(length=12))
    assert decode_agreed_schema(agreement.common) == TextSchema(
        (), TextPreprocessing.from_vocabulary("next word", 8, ENGLISH)
    )
    assert agreement.refused == {}


def test_text_classes_are_merged():
    assert decode_agreed_schema(merge(text_schema("bad", "good"), text_schema("bad", "so-so")).common).labels == (
        "bad",
        "good",
        "so-so",
    )


@pytest.mark.parametrize(
    ("mismatched", "facts"),
    [
        (
            text_schema(vocabulary=GERMAN),
            (f"{GERMAN.fingerprint[:6]}", "peer-0", "vocabulary english"),
        ),
        (
            text_schema("bad", "good"),
            ("class", "peer-0", "next word"),
        ),
        (PeerSchema("image", "classification", ("0", "1"), (1, 28, 28)), ("images", "peer-0", "text data")),
    ],
)
def test_member_with_minority_text_settings_is_rejected(mismatched, facts):
    refused = merge(text_schema(), text_schema(), mismatched).refused
    assert list(refused) == [2]
    assert mentions(refused[2], *facts)


def test_custom_vocabulary_words_are_not_disclosed(notes, tmp_path):
    words = tmp_path / "words.txt"
    words.write_text("i\nlike\ntea\nyou\ndo\nit")
    schema = build_peer_schema(load_data(f"{notes}:vocabulary={words}"))
    assert schema.form.words == ""
    assert len(encode_schema(schema)) < 200


def test_samples_are_truncated_to_agreed_length(notes):
    data = load_data(notes)
    common = TextSchema((), TextPreprocessing.from_vocabulary("next word", 2, ENGLISH))
    converted = convert_to_schema(data, common).data
    assert torch.equal(converted.train.inputs, data.train.inputs[:, :2])
    assert torch.equal(converted.train.targets, data.train.targets[:, :2])
    assert converted.preparation["length"] == 2


@pytest.mark.parametrize(
    ("common", "facts"),
    [
        (
            TextSchema((), TextPreprocessing.from_vocabulary("next word", 12, GERMAN)),
            ("different vocabulary", "same vocabulary file"),
        ),
        (TextSchema(("a", "b"), TextPreprocessing.from_vocabulary("class", 12, ENGLISH)), ("next word", "class")),
    ],
)
def test_texts_that_mismatch_agreed_schema_are_rejected(notes, common, facts):
    with pytest.raises(DataError, match=naming(*facts)):
        convert_to_schema(load_data(notes), common)


def test_non_text_data_is_rejected_by_text_schema():
    images = assemble("own", (torch.zeros(5, 3), torch.arange(5)), (torch.zeros(5, 3), torch.arange(5)))
    with pytest.raises(DataError, match=naming("not text", "folder")):
        convert_to_schema(images, TextSchema((), TextPreprocessing.from_vocabulary("next word", 12, ENGLISH)))
