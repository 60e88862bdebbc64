import pytest
from PIL import Image

from p2pfl.data.examples import NO_CLASS
from p2pfl.data.sources.load import load_data, mixed_writers, parts_of
from p2pfl.data.text.examples import next_word_samples, split_sentences
from p2pfl.data.text.vocabulary import Vocabulary
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming

ENGLISH = Vocabulary.builtin()


def decoded_texts(data, part):
    return sorted(" ".join(ENGLISH.decode_ids(int(word) for word in row if word)) for row in part.inputs)


def write_files(folder, files):
    for name, text in files.items():
        file = folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(text if isinstance(text, bytes) else text.encode())
    return folder


def test_text_is_split_at_sentence_ends_and_short_lines():
    wrapped = "this line is long enough to be one that a page has wrapped\nin the middle."
    text = f"How are you? Fine… thanks\nsee you\n\n{wrapped} The end"
    assert [sentence.split()[0] for sentence in split_sentences(text) if sentence.strip()] == [
        "How",
        "Fine…",
        "thanks",
        "see",
        "this",
        "The",
    ]


def test_next_word_targets_exclude_unknown_words():
    assert [*next_word_samples([5, 1, 7], 4)] == [([0, 5, 1, 0], [5, NO_CLASS, 7, NO_CLASS])]


def test_long_sentence_continues_in_next_sample():
    assert [*next_word_samples([5, 6, 7, 8, 9], 3)] == [([0, 5, 6], [5, 6, 7]), ([7, 8, 0], [8, 9, NO_CLASS])]


def test_text_folder_has_one_writer_per_file(tmp_path):
    lines = "I like tea.\r\nDo you like tea?\r\nYes, I do.\r\n"
    folder = write_files(tmp_path / "notes", {"ann.txt": lines.encode("utf-16"), "ben.txt": lines, ".hidden.txt": "no"})
    data = load_data(folder)
    assert (data.holders, data.outputs, data.input_shape, data.labels) == (("ann", "ben"), 6002, (12,), ())
    assert len(data.train) + len(data.test) == 6
    assert len(data.for_owner("ann").train) + len(data.for_owner("ann").test) == 3


def test_subfolders_are_classes_unless_predicting_words(tmp_path):
    files = {f"{kind}/{n}.txt": f"This is {kind} number {n}" for kind in ("good", "bad") for n in range(5)}
    folder = write_files(tmp_path / "reviews", {**files, "README.md": "What this is"})
    data = load_data(str(folder))
    assert (data.labels, data.holders, len(data.train) + len(data.test)) == (("bad", "good"), (), 10)
    assert load_data(f"{folder}:predict=words").holders == ("bad", "good")


def test_text_folder_may_provide_test_split(tmp_path):
    files = {f"{part}/{kind}/1.txt": f"{kind} {part}" for part in ("train", "test") for kind in ("good", "bad")}
    data = load_data(write_files(tmp_path, files))
    assert decoded_texts(data, data.train) == ["bad train", "good train"]
    assert decoded_texts(data, data.test) == ["bad test", "good test"]


def test_table_column_provides_texts_with_classes_and_writers(tmp_path):
    rows = [f'{n};"Well, it is {"good" if n % 2 else "bad"}";{n % 2};{"ann" if n < 4 else "ben"}' for n in range(8)]
    file = tmp_path / "reviews.csv"
    file.write_text("\n".join(["nr;review;stars;who", *rows, "9;;1;ann"]))
    data = load_data(f"{file}:text=review,writer=who", target="stars")
    assert (data.labels, data.holders, len(data.train) + len(data.test)) == (("0", "1"), ("ann", "ben"), 8)
    (note,) = data.notes
    assert mentions(note, "1 row", "empty", "review, stars, who")
    assert load_data(f"{file}:text=review").outputs == 6002


def test_repeated_file_note_is_reported_once(tmp_path):
    files = {f"{kind}/{n}.txt": f"the café is {kind}".encode("cp1252") for kind in ("good", "bad") for n in range(3)}
    (note,) = load_data(write_files(tmp_path, files)).notes
    assert mentions(note, "0.txt", "5 more", "Windows-1252", "UTF-8")


def test_custom_vocabulary_supports_other_languages(tmp_path):
    text = "Ich trinke gern Tee.\n" * 5
    write_files(tmp_path, {"tee.txt": text, "words.txt": "ich\ntrinke\ngern\ntee\n"})
    with pytest.raises(DataError, match=naming("0%", "tee.txt", "vocabulary=words.txt")):
        load_data(tmp_path / "tee.txt")
    data = load_data(f"{tmp_path}/tee.txt:vocabulary={tmp_path}/words.txt")
    assert data.outputs == 6
    assert data.preparation["words"] == "ich trinke gern tee"


@pytest.mark.parametrize(
    ("name", "facts"),
    [
        ("tea.txt:colour=red", ("option 'colour'",)),
        ("tea.txt:writer=who", ("option writer", "column", "not a table")),
        ("tea.txt:length=many", ("length", "'many'")),
        ("tea.txt:predict=classes", ("no classes", "subfolder")),
        ("tea.csv:target=a", ("no text column", "tea.csv")),
        ("tea.csv:text=c", ("column 'c'", "a, b")),
        ("empty.txt", ("no words",)),
    ],
)
def test_invalid_text_source_error_suggests_fix(tmp_path, name, facts):
    write_files(tmp_path, {"tea.txt": "I like tea", "tea.csv": "a,b\n1,2\n3,4\n", "empty.txt": " \n"})
    with pytest.raises(DataError, match=naming(*facts)):
        load_data(f"{tmp_path}/{name}")


def test_texts_are_split_randomly_with_fewer_writers_than_peers(tmp_path):
    folder = write_files(tmp_path / "notes", {f"{name}.txt": "I like tea.\n" * 10 for name in ("ann", "ben")})
    data = load_data(folder)
    assert [len(part) for part in parts_of(data, 4, None, 0)] == [len(data.train) // 4] * 4
    assert set(data.train.held_by[parts_of(data, 2, None, 0)[0]].tolist()) == {0}
    assert mentions(mixed_writers(data, 4, None), "notes", "2 writers", "4 peers")
    assert mixed_writers(data, 2, None) == ""


def test_free_text_column_error_suggests_text_option(tmp_path):
    file = tmp_path / "reviews.csv"
    file.write_text("\n".join(["review,stars", *(f"I gave it {n} of hundred,{n % 2}" for n in range(60))]))
    with pytest.raises(DataError, match=naming("free text", "'I gave it 0 of hundred'", 'data="FILE.csv:text=review"')):
        load_data(file, target="stars")


@pytest.mark.parametrize("ending", [".ppm", "", ".scan"])
def test_image_folder_with_text_file_is_loaded_as_images(tmp_path, ending):
    for kind in ("cat", "dog"):
        for number in range(3):
            (tmp_path / kind).mkdir(exist_ok=True)
            Image.new("L", (8, 8), 40 * number + len(kind)).save(tmp_path / kind / f"{number}{ending}", "PPM")
    (tmp_path / "labels.txt").write_text("cats and dogs")
    assert load_data(tmp_path).preparation["kind"] == "image"
