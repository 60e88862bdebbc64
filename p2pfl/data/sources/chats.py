"""Loads the chat messages of 60 people as a next-word prediction dataset."""

import functools
import importlib.util
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from p2pfl.data.examples import Data, Examples, hold_back
from p2pfl.data.sources.heart_and_voices import parse_int_option
from p2pfl.data.text.encoding import CONTEXT_WORDS, NEXT_WORD, NEXT_WORD_VOCABULARY_SIZE, context_windows
from p2pfl.data.text.vocabulary import UNKNOWN, Vocabulary, split_words
from p2pfl.errors import DataError
from p2pfl.specs import ParsedSpec
from p2pfl.specs.dataset_names import CHATS

NAME = CHATS

_PACKAGE = "chitchat-dataset"
_MAX_WRITERS = 60
_MIN_WORDS_PER_WRITER = (
    1300  # minimum words per writer; most people in the corpus wrote fewer, and a few wrote far more
)
_MAX_FOLD = 1000
# Matches addresses, numbers, links, and capital letters in mid-sentence, which usually indicate names.
_PERSONAL_DATA_PATTERN = re.compile(r"[0-9@/\\_<>]|www|\.[a-z]|[a-z,;]\s+(?!I\b)[A-Z]")


def load_chats(spec: ParsedSpec) -> Data:
    """Load a next-word prediction dataset of chat messages by 60 people, with 1,300 to about 2,500 words each.

    About 20% of each person's messages are held out for testing. A sample consists of a target word and the words that
    precede it in the message. Target words outside the vocabulary are skipped. Messages are excluded if they contain an
    address, a number, a link, or a capital letter in mid-sentence, which usually indicates a name.

    Options:
        writers: The number of people, from 2 to 60.
        fold: Selects the held-out messages, starting at 0. Each value holds out different messages.

    Raises:
        DataError: If the chitchat-dataset package is not installed, or an option is unknown or out of range.
    """
    for option in spec.options:
        if option not in ("writers", "fold"):
            raise DataError(f"the dataset {NAME} has no option {option!r}. Valid options: writers, fold.")
    writers = parse_int_option(spec, "writers", _MAX_WRITERS, 2, _MAX_WRITERS)
    return _build_dataset(str(spec), writers, parse_int_option(spec, "fold", 0, 0, _MAX_FOLD))


@functools.lru_cache(maxsize=2)  # peers in the same process reuse the loaded dataset
def _build_dataset(name: str, writers: int, fold: int) -> Data:
    """Build a next-word dataset with one sample per known word, holding out some messages of every writer."""
    words = Vocabulary.builtin().words[:NEXT_WORD_VOCABULARY_SIZE]
    word_ids = {word: number for number, word in enumerate(words)}

    # The inputs, targets and writers of the training set, and those of the test set.
    splits: list[tuple[list[list[int]], list[int], list[int]]] = [([], [], []), ([], [], [])]
    for writer, messages in enumerate(_messages_by_writer(_find_dataset_file())[:writers]):
        train_and_test_indices = hold_back(map(str.encode, messages), fold)
        for (inputs, targets, held_by), indices in zip(splits, train_and_test_indices, strict=True):
            for index in sorted(indices.tolist()):
                ids = [word_ids.get(word, UNKNOWN) for word in split_words(messages[index])]
                for context, word in zip(context_windows(ids), ids, strict=False):
                    if word != UNKNOWN:
                        inputs.append(context)
                        targets.append(word)
                        held_by.append(writer)
    train, test = (
        Examples(torch.tensor(inputs, dtype=torch.float32), torch.tensor(targets), held_by=torch.tensor(held_by))
        for inputs, targets, held_by in splits
    )
    return Data(
        name,
        train,
        test,
        task="classification",
        input_shape=(CONTEXT_WORDS,),
        outputs=len(words),
        labels=words,
        preparation={"kind": NEXT_WORD, "length": CONTEXT_WORDS},
        holders=tuple(f"writer {number + 1}" for number in range(writers)),
        personal=True,
    )


def _find_dataset_file() -> Path:
    """Return the path of the JSON file in the chitchat-dataset package.

    The file is read directly, because the package's own loader does not close it.
    """
    module_spec = importlib.util.find_spec("chitchat_dataset")
    if module_spec is None or module_spec.origin is None:
        raise DataError(
            f"the dataset {NAME} requires the package chitchat-dataset, which is not installed. Install it with: pip "
            f"install {_PACKAGE}"
        )
    return Path(module_spec.origin).with_name("dataset.json")


@functools.lru_cache(maxsize=1)
def _messages_by_writer(file: Path) -> tuple[tuple[str, ...], ...]:
    """Return the chat messages of each selected writer, or raise `DataError` if the file cannot be read."""
    try:
        chats = json.loads(file.read_bytes())
        texts_by_sender: dict[str, list[str]] = {}
        for sender, text in _iter_messages(chats):
            texts_by_sender.setdefault(sender, []).append(text)
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise DataError(
            f"cannot read {file}. Reinstall the package with: pip install --force-reinstall {_PACKAGE}"
        ) from error
    usable: dict[str, list[str]] = {}
    eligible = []  # pairs of a word count and a sender
    for sender, texts in texts_by_sender.items():
        approximate_words = sum(text.count(" ") + 1 for text in texts)
        if not _MIN_WORDS_PER_WRITER <= approximate_words <= 10 * _MIN_WORDS_PER_WRITER:
            continue  # the writer would not be selected anyway
        usable[sender], word_count = _usable_messages(texts)
        if word_count >= _MIN_WORDS_PER_WRITER:
            eligible.append((word_count, sender))
    chosen = {sender for _, sender in sorted(eligible)[:_MAX_WRITERS]}
    return tuple(tuple(texts) for sender, texts in usable.items() if sender in chosen)


def _usable_messages(texts: list[str]) -> tuple[list[str], int]:
    """Return the messages that have words and no personal data, and their total number of words."""
    usable = []
    total = 0
    for text in texts:
        if _PERSONAL_DATA_PATTERN.search(text):
            continue
        word_count = len(split_words(text))
        if word_count:
            usable.append(text)
            total += word_count
    return usable, total


def _iter_messages(chats: dict[str, Any]) -> Iterator[tuple[str, str]]:
    for chat in chats.values():
        for turn in chat["messages"]:
            for message in turn:
                yield message["sender"], message["text"]
