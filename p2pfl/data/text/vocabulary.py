"""Maps words to integer IDs that are identical on all peers, using a built-in or custom word list."""

import functools
import hashlib
import importlib.resources
import math
import re
import unicodedata
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from p2pfl.errors import DataError
from p2pfl.runtime.input_paths import input_path
from p2pfl.text_files import TextDecodeError, read_text

PADDING, UNKNOWN = 0, 1
"""The IDs of the padding token and of the token for out-of-vocabulary words."""

ENGLISH = "english"
MAX_WORDS = 20_000  # limited because a custom vocabulary is stored in the header of the model file
MAX_WORD_LENGTH = 60
_MAX_FILE_BYTES = 8 << 20
_SPECIAL_TOKENS = ("<padding>", "<unknown>")

_APOSTROPHES = re.compile("[\u2018\u2019\u201b\u2032\u02bc\u00b4`\uff07]")
_INVISIBLE = re.compile("[\u00ad\u200b-\u200f\u2060\ufeff]")
# Combining marks, such as the vowel signs of Indic scripts, which are part of words but are not letters.
_COMBINING_MARKS = "".join(
    chr(code) for code in range(0x300, 0x1100) if unicodedata.category(chr(code)).startswith("M")
)
_WORD = re.compile(
    rf"\d+(?:[.,:]\d+)*(?![^\W_])|(?:[^\W_]|[{_COMBINING_MARKS}])+(?:'(?:[^\W_]|[{_COMBINING_MARKS}])+)*"
)


def split_words(text: str) -> list[str]:
    """Split a text into lowercase words without punctuation, keeping contractions such as "don't" as one word.

    Text in languages that use no spaces between words is not segmented.
    """
    normalized = _APOSTROPHES.sub("'", _INVISIBLE.sub("", text))
    return _WORD.findall(unicodedata.normalize("NFKC", normalized).lower())


@dataclass(frozen=True)
class Vocabulary:
    """The words that a model knows, ordered by word ID.

    Attributes:
        name: The name of a built-in vocabulary. Empty for a custom vocabulary.
        words: The words. The first two entries are the padding token and the unknown-word token.
        log_frequency: The natural logarithm of each word's relative frequency in typical text. The two special tokens
            get the very low value of a word that never occurs.
    """

    name: str
    words: tuple[str, ...]
    log_frequency: tuple[float, ...]

    @staticmethod
    @functools.cache
    def builtin(name: str = ENGLISH) -> "Vocabulary":
        """Return the built-in vocabulary of the 6,000 most frequent English words.

        Raises:
            DataError: If `name` is not "english".
        """
        if name != ENGLISH:
            raise DataError(
                f"there is no built-in vocabulary {name!r}. Use {ENGLISH}, or a file with one word per line."
            )
        text = (importlib.resources.files("p2pfl.data.text") / "english.txt").read_text("utf-8")
        return _parse_vocabulary(name, text)

    @staticmethod
    def from_words(counts: Mapping[str, float] | Iterable[str]) -> "Vocabulary":
        """Create a custom vocabulary from lowercase words, or from a mapping of words to their counts.

        Raises:
            DataError: If there are too few or too many words.
        """
        frequency = dict(counts) if isinstance(counts, Mapping) else dict.fromkeys(counts, 1.0)
        return _build_vocabulary("", frequency)

    @staticmethod
    def read(path: str | Path) -> "Vocabulary":
        """Read a vocabulary from a file with one word per line, optionally followed by the word's count.

        Each entry is tokenized like ordinary text, so "e.g" yields two words and a symbol yields none.

        Raises:
            DataError: If the file cannot be read or a line contains several words.
        """
        file = input_path(path)
        try:
            if file.stat().st_size > _MAX_FILE_BYTES:
                raise DataError(
                    f"the vocabulary file {file} is larger than 8 MB. Keep only its {MAX_WORDS:,} most frequent words."
                )
            text = read_text(file)
        except TextDecodeError as error:
            raise DataError(f"cannot read the vocabulary file {file}: {error}") from error
        except OSError as error:
            raise DataError(f"cannot read the vocabulary file {file}: {error.strerror}") from error
        try:
            return _parse_vocabulary("", text)
        except DataError as error:
            raise DataError(f"invalid vocabulary file {file}: {error}") from error

    @cached_property
    def fingerprint(self) -> str:
        """A hash of the ordered word list. Two models are compatible only if their vocabulary hashes are equal."""
        return hashlib.sha256("\n".join(self.words).encode()).hexdigest()[:16]

    def encode(self, text: str, buckets: int = 0) -> list[int]:
        """Tokenize a text and return the ID of each word. Unknown words are hashed to `buckets` further IDs, if any."""
        return [
            self._id_by_word.get(word)
            or (len(self.words) + zlib.crc32(word.encode()) % buckets if buckets else UNKNOWN)
            for word in split_words(text)
        ]

    def decode_ids(self, ids: Iterable[int]) -> list[str]:
        """Return the words that correspond to the given vocabulary IDs."""
        return [self.words[number] for number in ids]

    @cached_property
    def _id_by_word(self) -> dict[str, int]:
        return {word: number for number, word in enumerate(self.words)}


def _parse_vocabulary(name: str, text: str) -> Vocabulary:
    frequency: dict[str, float] = {}
    for number, line in enumerate(text.split("\n"), start=1):
        fields = re.split(r"[\s,;]+", line.strip(" \t,;"))
        if fields == [""]:
            continue
        count = _parse_count(fields[1]) if len(fields) == 2 else 1.0
        if len(fields) > 2 or count is None:
            raise DataError(
                f"line {number} contains {line.strip()[:60]!r}. Write one word per line, optionally followed by its "
                "count."
            )
        for word in split_words(fields[0]):  # frequency lists contain symbols and entries such as "e.g" (two words)
            frequency.setdefault(word, count)
    return _build_vocabulary(name, frequency)


def _parse_count(text: str) -> float | None:
    try:
        count = float(text)
    except ValueError:
        return None
    return count if 0 < count < math.inf else None


def _build_vocabulary(name: str, frequency: Mapping[str, float]) -> Vocabulary:
    words: Sequence[str] = tuple(frequency)
    if len(words) < 2:
        raise DataError("a vocabulary must contain at least 2 words")
    if len(words) > MAX_WORDS:
        raise DataError(f"the vocabulary has {len(words):,} words. Keep at most the {MAX_WORDS:,} most frequent words.")
    for word in words:
        if split_words(word) != [word] or len(word) > MAX_WORD_LENGTH:
            raise DataError(
                f"the vocabulary entry {word[:MAX_WORD_LENGTH]!r} is not a single lowercase word of at most "
                f"{MAX_WORD_LENGTH} characters"
            )
    total = sum(frequency.values())
    unseen_log_frequency = math.log(min(frequency.values()) / total) - 5
    log_frequencies = (math.log(count / total) for count in frequency.values())
    return Vocabulary(name, (*_SPECIAL_TOKENS, *words), (unseen_log_frequency, unseen_log_frequency, *log_frequencies))
