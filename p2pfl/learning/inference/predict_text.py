"""Runs a saved model on text to predict the next word or the class of the text."""

import math
from collections.abc import Sequence
from typing import Any

import msgspec
import torch

from p2pfl.data.examples import NO_CLASS, Examples
from p2pfl.data.text.encoding import (
    CONTEXT_WORDS,
    NEXT_WORD,
    TextPreprocessing,
    context_windows,
    decode_text_preprocessing,
    pad_or_truncate,
)
from p2pfl.data.text.examples import split_sentences
from p2pfl.data.text.vocabulary import PADDING, UNKNOWN, split_words
from p2pfl.errors import ModelError
from p2pfl.learning.inference.predict import SavedModel, compute_outputs, predict
from p2pfl.learning.models import next_word
from p2pfl.printable import printable
from p2pfl.storage.models.model_files import ModelMetadata

NUM_SUGGESTIONS = 3  # number of words that a keyboard suggests
_BATCH_SIZE = 32
_SENTENCE_ENDINGS = (".", "!", "?", "…")
_MAX_PERPLEXITY_LOSS = 700.0  # the perplexity is reported only below this loss, to avoid overflow


class NextWordMetrics(msgspec.Struct, frozen=True):
    """The test metrics of a next-word model, excluding words that are not in its vocabulary."""

    words: int  # number of words evaluated
    accuracy: float  # top-1 accuracy
    among_three: float  # top-3 accuracy
    loss: float  # mean cross-entropy
    perplexity: float | None  # exp(loss), or None if that is not finite


def predicts_next_word(facts: ModelMetadata) -> bool:
    """Return whether a saved model predicts the next word of a text or chat message."""
    return NEXT_WORD in (facts.preparation.get("kind"), facts.preparation.get("predicts"))


def predict_texts(model: SavedModel, texts: Sequence[str], top: int) -> list[dict[str, Any]]:
    """Predict the class or the next word of each text, as a dict with `label`, `probability` and `top`.

    Raises:
        ModelError: The saved model is not a valid text model.
    """
    if model.facts.preparation.get("kind") == NEXT_WORD:
        return _predict_chat_words(model, texts, top)
    text_format = decode_text_preprocessing(model.facts.preparation)
    vocabulary = text_format.load_vocabulary()
    if text_format.predicts != NEXT_WORD:
        rows = [pad_or_truncate(vocabulary.encode(text, text_format.buckets), text_format.length) for text in texts]
        return predict(model, torch.tensor(rows, dtype=torch.float32), top, "classification")
    module = _build_text_model(model, text_format)
    predictions = []
    for text in texts:
        context = [PADDING, *vocabulary.encode(_unfinished_sentence(text))][-text_format.length :]
        row = torch.tensor([pad_or_truncate(context, text_format.length)], dtype=torch.float32)
        outputs = _next_word_logits(model, module, row, (text_format.length,))
        scores = outputs[0, :, len(context) - 1].double()
        scores[[PADDING, UNKNOWN]] = -math.inf
        predictions.append(_top_word_predictions(scores.softmax(0), vocabulary.words, top))
    return predictions


def _predict_chat_words(model: SavedModel, texts: Sequence[str], top: int) -> list[dict[str, Any]]:
    """Predict the next word of each text with a model trained on `data.sources.chats`.

    Such a model only sees the last few words of a message.
    """
    word_ids = {word: word_id for word_id, word in enumerate(model.facts.labels)}
    rows = [
        context_windows([word_ids.get(word, UNKNOWN) for word in split_words(_unfinished_sentence(text))])[-1]
        for text in texts
    ]
    samples = Examples(torch.tensor(rows, dtype=torch.float32), torch.zeros(len(rows), dtype=torch.int64))
    module = model.build((CONTEXT_WORDS,), len(word_ids))
    outputs = next_word.next_word_probabilities(compute_outputs(model.name, module, samples))
    return [_top_word_predictions(row, model.facts.labels, top) for row in outputs]


def _unfinished_sentence(text: str) -> str:
    """Return the unfinished last sentence of a text, or "" if the text ends with a complete sentence."""
    return "" if text.rstrip().endswith(_SENTENCE_ENDINGS) else ["", *split_sentences(text)][-1]


def _top_word_predictions(probabilities: torch.Tensor, words: Sequence[str], top: int) -> dict[str, Any]:
    top_probabilities, word_ids = probabilities.topk(
        min(top, len(words) - 2)
    )  # excludes the padding and unknown tokens
    top_words = [
        {"label": printable(words[word_id]), "probability": probability}
        for word_id, probability in zip(word_ids.tolist(), top_probabilities.tolist(), strict=True)
    ]
    return {**top_words[0], "top": top_words}


def evaluate_next_word_model(model: SavedModel, test: Examples) -> NextWordMetrics:
    """Compute the accuracy, test loss and perplexity of a next-word model.

    Batches are small because the model returns a score for every position and every word in the vocabulary.

    Raises:
        ModelError: The saved model is not a valid text model.
    """
    is_chat_model = model.facts.preparation.get("kind") == NEXT_WORD
    if is_chat_model:
        module = model.build((CONTEXT_WORDS,), model.facts.outputs)
    else:
        module = _build_text_model(model, decode_text_preprocessing(model.facts.preparation))
    num_words = top1_correct = top3_correct = 0
    loss = 0.0
    for positions in torch.split(torch.arange(len(test)), _BATCH_SIZE):
        inputs, targets = test.batch(positions)
        outputs = _next_word_logits(model, module, inputs, () if is_chat_model else inputs.shape[1:])
        has_target = targets != NO_CLASS
        hits = outputs.topk(NUM_SUGGESTIONS, dim=1).indices == targets[:, None]
        num_words += int(has_target.sum())
        top1_correct += int(hits[:, 0].sum())
        top3_correct += int(hits.any(1).sum())
        loss += float(torch.nn.functional.cross_entropy(outputs.double(), targets, reduction="sum"))
    if not num_words:
        raise ModelError(
            f"{model.name} cannot be evaluated because none of the words in the test data are in its vocabulary"
        )
    mean_loss = loss / num_words
    return NextWordMetrics(
        num_words,
        top1_correct / num_words,
        top3_correct / num_words,
        mean_loss,
        math.exp(mean_loss) if mean_loss < _MAX_PERPLEXITY_LOSS else None,
    )


def _build_text_model(model: SavedModel, text_format: TextPreprocessing) -> torch.nn.Module:
    return model.build((text_format.length,), len(text_format.load_vocabulary().words))


def _next_word_logits(
    model: SavedModel, module: torch.nn.Module, inputs: torch.Tensor, positions: tuple[int, ...]
) -> torch.Tensor:
    """Run a next-word model and check that its logits have shape [n, words, *positions].

    A chat model predicts a single position, so `positions` is empty for it.
    """
    expected_shape = (len(inputs), model.facts.outputs, *positions)
    with torch.inference_mode():
        outputs: torch.Tensor = module(inputs)
    if outputs.shape != expected_shape:
        raise ModelError(
            f"{model.name} produces outputs of shape {list(outputs.shape)} instead of {list(expected_shape)}. Check "
            "the --model option."
        )
    return outputs
