"""Tests for reading text files in the encodings and line endings that editors and Windows produce."""

from pathlib import Path

import pytest

from p2pfl.text_files import TextDecodeError, decode, read_text
from tests.support.messages import naming

TEXT = "a = 1\n# Zürich, 東京\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_text_is_identical_in_every_unicode_encoding(tmp_path: Path, encoding: str, end: str) -> None:
    file = tmp_path / "a.toml"
    file.write_bytes(TEXT.replace("\n", end).encode(encoding))
    assert read_text(file) == TEXT


@pytest.mark.parametrize("repeats", [1, 500])
def test_text_that_is_unlike_prose_is_decoded_exactly(repeats: int) -> None:
    """With its default sample and threshold, charset-normalizer misreads or rejects each of these texts."""
    western = ["München\n", "décédé\r\n13\r\n", "€,½,±2\n‰,€,m²\n×,€,§\n"]
    for line in [*western, "✓ b\nb c\n", "id\nf\n0.497\n30\nعمر\nyes\n"]:
        encodings = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"]
        if line in western:
            encodings.append("cp1252")
        for encoding in encodings:
            assert decode((line * repeats).encode(encoding)).text == line * repeats, encoding


def test_byte_order_marks_in_concatenated_file_are_removed(tmp_path: Path) -> None:
    file = tmp_path / "a.edgelist"
    file.write_bytes("a b\n".encode("utf-8-sig") + "b c\n".encode("utf-8-sig"))
    assert read_text(file) == "a b\nb c\n"


@pytest.mark.parametrize(
    ("raw", "facts"),
    [
        (b"a = 1\n# Z\x81rich", ("UTF-8", "encoding")),
        (b"\xff\xfea\x00\x00", ("corrupt", "UTF-8")),
        # charset-normalizer alone would garble these three, as UTF-16 or as Windows-1252.
        (b"0\t0\t1\t1\t1\t0\r\n0\t0\x000\t1\t1\t1\r\n", ("null byte", "line 2")),
        ("a,b\nKöln,München\nZürich,".encode() + b"K\xf6ln\n", ("UTF-8", "line 3", "encoding")),
        (b"\xef\xbb\xbfa,b\nK\xf6ln,1\n", ("UTF-8", "line 2", "encoding")),
    ],
)
def test_undecodable_file_error_names_encoding(tmp_path: Path, raw: bytes, facts: tuple[str, ...]) -> None:
    file = tmp_path / "a.toml"
    file.write_bytes(raw)
    with pytest.raises(TextDecodeError, match=naming(*facts)):
        read_text(file)


def test_short_or_empty_file_is_read_as_text(tmp_path: Path) -> None:
    for raw, text in ((b"", ""), (b"a", "a"), (b"\xef\xbb\xbf", ""), (b"\xff\xfe", "")):
        (tmp_path / "a").write_bytes(raw)
        assert read_text(tmp_path / "a") == text
