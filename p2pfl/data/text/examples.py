"""Builds datasets for next-word prediction and text classification."""

import re
from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import NO_CLASS, Data, Examples, hold_back
from p2pfl.data.text.encoding import CLASS, NEXT_WORD, WORD_BUCKETS, TextPreprocessing, pad_or_truncate
from p2pfl.data.text.reading import TextCorpus, TextSource, read_texts
from p2pfl.data.text.vocabulary import PADDING, UNKNOWN, Vocabulary
from p2pfl.errors import DataError

DEFAULT_NEXT_WORD_LENGTH = 12  # words per sample; earlier context has little effect on the next word
DEFAULT_CLASSIFICATION_LENGTH = 100
MAX_CLASSES = 50
_MAX_CHARS_PER_WORD = 20  # upper bound on the mean number of characters per word
_MIN_WRAPPED_LINE_CHARS = 50  # a line with at least this many characters is assumed to be wrapped in mid-sentence
_SENTENCE_BOUNDARY = re.compile(r"(?<=[.!?…])[\"'”’»)\]]*\s+|\n\s*\n")
_MIN_COVERAGE, _TYPICAL_COVERAGE = 0.3, 0.75  # vocabulary coverage below which an error or a note is issued


def load_texts(
    source: TextSource, form: TextPreprocessing | None = None, whole: bool = False, *, hashes_words: bool = False
) -> Data:
    """Load texts as a dataset for next-word prediction or classification.

    About 20% of the samples are held out, unless the source has a test set. For next-word prediction, each sentence
    becomes one sample, or several if it is long. Words outside the vocabulary are encoded as unknown and are never used
    as targets.

    Args:
        source: The location of the texts and the loading options.
        form: The text preprocessing of an existing model. It overrides the options in `source`.
        whole: See `load_data`.
        hashes_words: Whether a classifier without a `form` tells unknown words apart by their hashes.

    Raises:
        DataError: If the texts or the vocabulary cannot be used for training.
    """
    if form is not None:
        source = replace(source, predict="words" if form.predicts == NEXT_WORD else "classes", length=form.length)
    texts = read_texts(source)
    if form is not None:
        vocabulary = form.load_vocabulary()
    else:
        vocabulary = Vocabulary.read(source.vocabulary) if source.vocabulary else Vocabulary.builtin()
    if texts.classes:
        buckets = WORD_BUCKETS * hashes_words if form is None else form.buckets
        data = _build_classification_dataset(source, texts, vocabulary, whole, buckets)
        return replace(data, measured=frozenset(["classes"]), public_classes=texts.class_folders)
    data = _build_next_word_dataset(source, texts, vocabulary, whole)
    return replace(data, measured=frozenset(["task"])) if texts.is_task_guessed else data


def split_sentences(text: str) -> Iterator[str]:
    """Split a text into sentences, also breaking after lines that are too short to have been wrapped."""
    for part in _SENTENCE_BOUNDARY.split(text):
        sentence = ""
        for line in part.split("\n"):
            sentence = f"{sentence} {line}".strip()
            if sentence and len(line) < _MIN_WRAPPED_LINE_CHARS:
                yield sentence
                sentence = ""
        if sentence:
            yield sentence


def next_word_samples(ids: Sequence[int], length: int) -> Iterator[tuple[list[int], list[int]]]:
    """Yield `(inputs, targets)` rows for next-word prediction from the word IDs of one sentence.

    At each position, the target is a word and the input is the preceding word. The first input is the padding token.
    """
    inputs = [PADDING, *ids[:-1]]
    targets = [NO_CLASS if word == UNKNOWN else word for word in ids]
    for start in range(0, len(ids), length):
        yield pad_or_truncate(inputs[start:], length), pad_or_truncate(targets[start:], length, NO_CLASS)


def _build_next_word_dataset(source: TextSource, texts: TextCorpus, vocabulary: Vocabulary, whole: bool) -> Data:
    length = source.length or DEFAULT_NEXT_WORD_LENGTH
    inputs, targets = array("i"), array("i")  # flat arrays, because nested lists would take gigabytes
    samples: list[bytes] = []
    writers: list[str] = []
    words = unknown = 0
    for text_index, text in enumerate(texts.texts):
        for sentence in split_sentences(text):
            ids = vocabulary.encode(sentence)
            words, unknown = words + len(ids), unknown + ids.count(UNKNOWN)
            for chunk_index, (input_row, target_row) in enumerate(next_word_samples(ids, length)):
                inputs.extend(input_row)
                targets.extend(target_row)
                samples.append(f"{chunk_index} {sentence}".encode())
                writers += texts.writers[text_index : text_index + 1]
    notes = (*texts.notes, *_check_vocabulary_coverage(source, vocabulary, words, unknown))
    form = TextPreprocessing.from_vocabulary(NEXT_WORD, length, vocabulary)
    input_rows, target_rows = (
        np.frombuffer(numbers, dtype=np.int32).reshape(-1, length) for numbers in (inputs, targets)
    )
    return _build_data(
        source,
        form,
        input_rows,
        target_rows,
        writers,
        hold_back(samples, whole=whole),
        len(vocabulary.words),
        (),
        notes,
    )


def _build_classification_dataset(
    source: TextSource, texts: TextCorpus, vocabulary: Vocabulary, whole: bool, buckets: int
) -> Data:
    """Encode each text as a fixed number of word indices with its class, and hold out a test set."""
    length = source.length or DEFAULT_CLASSIFICATION_LENGTH
    labels = tuple(sorted(set(texts.classes)))
    if len(labels) > MAX_CLASSES:
        raise DataError(
            f"{source.target or source.path.name} has {len(labels)} distinct classes, such as {labels[0][:40]!r}, but "
            f"at most {MAX_CLASSES} are supported. Merge them into fewer classes."
        )

    rows = [vocabulary.encode(text[: _MAX_CHARS_PER_WORD * length], buckets)[:length] for text in texts.texts]
    word_count = sum(map(len, rows))
    unknown_count = sum(row.count(UNKNOWN) for row in rows)
    notes = (*texts.notes, *_check_vocabulary_coverage(source, vocabulary, word_count, unknown_count))

    if texts.test_count:  # the source has its own test set, which comes last
        order = np.arange(len(rows))
        split_indices = order[: -texts.test_count], order[-texts.test_count :]
    else:
        contents = (f"{label} {text}".encode() for label, text in zip(texts.classes, texts.texts, strict=True))
        split_indices = hold_back(contents, whole=whole)

    index_by_label = {label: index for index, label in enumerate(labels)}
    form = msgspec.structs.replace(TextPreprocessing.from_vocabulary(CLASS, length, vocabulary), buckets=buckets)
    inputs = np.array([pad_or_truncate(row, length) for row in rows], dtype=np.int32)
    targets = np.array([index_by_label[label] for label in texts.classes], dtype=np.int32)
    return _build_data(source, form, inputs, targets, texts.writers, split_indices, len(labels), labels, notes)


def _build_data(
    source: TextSource,
    form: TextPreprocessing,
    inputs: npt.NDArray[np.int32],
    targets: npt.NDArray[np.int32],
    writers: Sequence[str],
    split_indices: Iterable[npt.NDArray[np.int64]],
    outputs: int,
    labels: tuple[str, ...],
    notes: tuple[str, ...],
) -> Data:
    holders, held_by = np.unique(np.array(writers, dtype=np.str_), return_inverse=True)
    parts = [
        Examples(
            torch.from_numpy(inputs[rows].astype(np.float32)),
            torch.from_numpy(targets[rows].astype(np.int64)),
            held_by=torch.from_numpy(held_by[rows].astype(np.int64)) if len(writers) else None,
        )
        for rows in split_indices
    ]
    return Data(
        source.path.name.partition(".")[0] or source.path.name,
        parts[0],
        parts[1],
        "classification",
        (form.length,),
        outputs,
        labels,
        msgspec.to_builtins(form),
        notes=notes,
        holders=tuple(holders.tolist()),
    )


def _check_vocabulary_coverage(source: TextSource, vocabulary: Vocabulary, words: int, unknown: int) -> tuple[str, ...]:
    """Check what fraction of the words is in the vocabulary, and return a note if the coverage is low.

    Raises:
        DataError: If the texts contain no words, or the coverage is too low for training.
    """
    if not words:
        raise DataError(f"{source.path} contains no words")
    coverage = 1 - unknown / words
    if coverage >= _TYPICAL_COVERAGE:
        return ()
    description = "the vocabulary file" if source.vocabulary else f"the built-in vocabulary ({vocabulary.name})"
    problem = f"{description} covers only {coverage:.0%} of the words in {source.path.name}"
    name = f"{source.path}:" + (f"text={source.text}," if source.text else "")
    fix = (
        "For another language, give all peers the same vocabulary file with one word per line, as in "
        f"{name}vocabulary=words.txt. The PyPI package wordfreq provides lists of frequent words."
    )
    if coverage < _MIN_COVERAGE:
        raise DataError(f"{problem}. {fix}")
    return (f"{problem}, and the remaining words are treated as unknown. {fix}",)
