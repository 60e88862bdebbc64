"""Defines how text is encoded as model inputs, in a form that peers agree on and model files store."""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from p2pfl.data.examples import JSON
from p2pfl.data.text.vocabulary import PADDING, Vocabulary
from p2pfl.errors import DataError

TextTask: TypeAlias = Literal["next word", "class"]
NEXT_WORD: Final = "next word"
CLASS: Final = "class"
MAX_LENGTH: Final = 1000
WORD_BUCKETS: Final = 1 << 15
CONTEXT_WORDS = 4  # next-word prediction: number of preceding words in the input
NEXT_WORD_VOCABULARY_SIZE = 3000  # next-word prediction: vocabulary size, including the padding and unknown tokens


class TextPreprocessing(msgspec.Struct, frozen=True, omit_defaults=True, tag_field="kind", tag="text"):
    """The preprocessing specification for text data, which `Data.preparation` stores as JSON.

    Attributes:
        predicts: The prediction task, either the next word or the class of a text.
        length: The input length in words.
        fingerprint: The hash of the vocabulary.
        vocabulary: The name of the vocabulary, if it is built in.
        words: The space-separated words of a custom vocabulary.
        buckets: The number of IDs, after those of the vocabulary, that other words are hashed to. With 0, they are
            unknown.
    """

    predicts: TextTask
    length: Annotated[int, msgspec.Meta(ge=1, le=MAX_LENGTH)]
    fingerprint: str
    vocabulary: str = ""
    words: str = ""
    buckets: Annotated[int, msgspec.Meta(ge=0, le=WORD_BUCKETS)] = 0

    @staticmethod
    def from_vocabulary(predicts: TextTask, length: int, vocabulary: Vocabulary) -> "TextPreprocessing":
        """Create the text preprocessing specification for a vocabulary, embedding its words if it is not built in."""
        words = "" if vocabulary.name else " ".join(vocabulary.words[2:])
        return TextPreprocessing(predicts, length, vocabulary.fingerprint, vocabulary.name, words)

    def load_vocabulary(self) -> Vocabulary:
        """Return the vocabulary of this specification, or raise `DataError` if it does not match the stored hash."""
        return _load_vocabulary(self)


def is_text_preprocessing(preprocessing: Mapping[str, JSON]) -> bool:
    return preprocessing.get("kind") == "text"


def decode_text_preprocessing(preprocessing: Mapping[str, JSON]) -> TextPreprocessing:
    """Validate and decode a text preprocessing specification, or raise `DataError` if it is invalid."""
    try:
        return msgspec.convert(preprocessing, TextPreprocessing, strict=True)
    except msgspec.ValidationError as error:
        raise DataError(f"invalid text preprocessing settings ({error}). Use settings that p2pfl generated.") from error


def pad_or_truncate(ids: Sequence[int], length: int, pad_value: int = PADDING) -> list[int]:
    """Truncate or pad a sequence of word IDs to exactly `length` entries."""
    return [*ids[:length], *[pad_value] * (length - len(ids))]


@lru_cache(maxsize=8)
def _load_vocabulary(form: TextPreprocessing) -> Vocabulary:
    vocabulary = (
        Vocabulary.builtin(form.vocabulary) if form.vocabulary else Vocabulary.from_words(form.words.split(" "))
    )
    if vocabulary.fingerprint != form.fingerprint:
        description = f"the vocabulary {form.vocabulary!r}" if form.vocabulary else "the custom vocabulary"
        raise DataError(
            f"{description} does not match the vocabulary that this model or run was created with. Update the older "
            "p2pfl installation."
        )
    return vocabulary


def context_windows(ids: Sequence[int]) -> list[list[int]]:
    """Return the left-padded context of preceding word IDs for each position in a message, including its end."""
    padded = [PADDING] * CONTEXT_WORDS + list(ids)
    return [padded[position : position + CONTEXT_WORDS] for position in range(len(ids) + 1)]
