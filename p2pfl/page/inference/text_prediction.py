"""Runs text classification and next-word prediction on text that the user enters in the web page."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

from p2pfl.data.sources import chats
from p2pfl.data.text.encoding import NEXT_WORD, decode_text_preprocessing
from p2pfl.data.text.vocabulary import split_words
from p2pfl.errors import DataError
from p2pfl.learning.inference import keyboard
from p2pfl.learning.inference.predict import SavedModel
from p2pfl.learning.inference.predict_text import predict_texts
from p2pfl.printable import printable
from p2pfl.specs import is_function_reference, spec_has_name
from p2pfl.storage.models.model_files import ModelMetadata

WordPredictor: TypeAlias = Callable[[Sequence[str], int], list[list[str]]]  # (texts, k) -> top k next words per text

_MAX_CHARACTERS = 20_000  # maximum length of the input text
_NUM_SUGGESTIONS = 3
_HISTORY_WORDS = 8  # number of recent words for which each predictor's suggestions are reported
_MAX_CLASSES = 100
_ONE_LETTER_WORDS = ("a", "i")  # one-letter English words
_WORD_END = re.compile(r"[\s.,;:!?…]$")


def predict_text(models: Mapping[str, SavedModel], files: Mapping[str, str], text: Any) -> dict[str, Any]:
    """Classify a text or predict its next word, depending on the task of the models.

    Args:
        models: One peer's models, keyed by training mode, such as "together".
        files: The paths of the models, with the same keys.

    Returns:
        For classification, the result of `predict.predict` for each model. For next-word prediction, the result of
        `suggest_words`.

    Raises:
        DataError: `text` is not a string, or is too long.
    """
    if not isinstance(text, str) or len(text) > _MAX_CHARACTERS:
        raise DataError(f"the input must be text with at most {_MAX_CHARACTERS:,} characters")
    first = next(iter(models.values()))
    if first.facts.preparation.get("kind") == NEXT_WORD:
        predictors = (
            _keyboard_predictors(files)
            if _is_keyboard_model(first.facts)
            else {name: _model_predictor(next_word_model) for name, next_word_model in models.items()}
        )
        return suggest_words(predictors, first.facts.labels, text)
    if decode_text_preprocessing(first.facts.preparation).predicts != NEXT_WORD:
        return {name: predict_texts(model, [text], _MAX_CLASSES)[0] for name, model in models.items()}
    words = decode_text_preprocessing(first.facts.preparation).load_vocabulary().words
    return suggest_words({name: _model_predictor(model) for name, model in models.items()}, words, text)


def suggest_words(predictors: Mapping[str, WordPredictor], vocabulary: Sequence[str], text: str) -> dict[str, Any]:
    """Suggest the next word of a text, or completions if its last word is incomplete.

    Args:
        predictors: The next-word predictors, keyed by name.
        vocabulary: The words that can be predicted.

    Returns:
        next: The three most likely words from each predictor.
        begun: The incomplete word that the suggestions complete, or an empty string.
        before: [{word, guessed}] for the most recent words. "guessed" contains the three words that each predictor
            suggested at that position.
    """
    tokens = text.split()
    prefix = _incomplete_word(text, vocabulary)
    if prefix:
        del tokens[-1]
    start = max(0, len(tokens) - _HISTORY_WORDS)
    contexts = [" ".join(tokens[:position]) for position in range(start, len(tokens) + 1)]
    predictions = {name: predictor(contexts, _NUM_SUGGESTIONS) for name, predictor in predictors.items()}
    history = []
    for position, token in enumerate(tokens[start:]):
        if words := split_words(token):
            guessed = {name: suggestions[position] for name, suggestions in predictions.items()}
            history.append({"word": printable(words[0]), "guessed": guessed})
    next_words = {}
    for name, predictor in predictors.items():
        if prefix:
            ranked_words = predictor(contexts[-1:], len(vocabulary))[0]
            completions = [word for word in ranked_words if word.startswith(prefix) and word != prefix]
            next_words[name] = completions[:_NUM_SUGGESTIONS]
        else:
            next_words[name] = predictions[name][-1]
    return {"next": next_words, "begun": prefix if any(next_words.values()) else "", "before": history}


def _incomplete_word(text: str, vocabulary: Sequence[str]) -> str:
    """Return the word that the user is still typing at the end of a text, or "" if there is none."""
    tokens = text.split()
    if not tokens or _WORD_END.search(text):
        return ""
    words = split_words(tokens[-1])
    if len(words) != 1 or _is_complete_word(words[0], vocabulary):
        return ""
    return words[0]


def _is_complete_word(word: str, vocabulary: Sequence[str]) -> bool:
    """Return whether a word is in the vocabulary, ignoring single letters other than "a" and "i".

    Lists of frequent words contain every single letter, so a letter alone is usually the start of a word.
    """
    return word in vocabulary and (len(word) > 1 or word in _ONE_LETTER_WORDS)


def _is_keyboard_model(metadata: ModelMetadata) -> bool:
    """Return whether a model has a built-in architecture and was trained on the built-in chat dataset.

    Other dataset and model names could refer to user code, which the page must not run.
    """
    return spec_has_name(metadata.data, chats.NAME) and not is_function_reference(metadata.model)


def _keyboard_predictors(files: Mapping[str, str]) -> dict[str, WordPredictor]:
    """Return a peer's next-word predictors: its word counts alone, and each model combined with those counts."""
    predictors = {name: _file_predictor(keyboard.suggest_words, file) for name, file in files.items()}
    counts = _file_predictor(keyboard.suggest_words_from_counts, files["together"])
    return {"counts": counts, **predictors} if counts([""], 1)[0] else predictors  # no counts without the chat data


def _file_predictor(predict_words: Callable[[str, str, int], list[tuple[str, float]]], file: str) -> WordPredictor:
    return lambda texts, top_k: [[printable(word) for word, _ in predict_words(file, text, top_k)] for text in texts]


def _model_predictor(model: SavedModel) -> WordPredictor:
    def predict_words(texts: Sequence[str], top_k: int) -> list[list[str]]:
        return [
            [printable(candidate["label"]) for candidate in answer["top"]]
            for answer in predict_texts(model, texts, top_k)
        ]

    return predict_words
