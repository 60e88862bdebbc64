"""Implements a small next-word model that sums the embeddings of the preceding words and trains fast with SGD."""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import nn

from p2pfl.data.text.vocabulary import PADDING, UNKNOWN, Vocabulary
from p2pfl.errors import ModelError

# Scale factors that set the effective learning rates. Storing a parameter divided by a factor multiplies its effective
# SGD step by the square of that factor.
_CONTEXT_SCALE = 2.0
_OUTPUT_SCALE = 1.5
_BIAS_SCALE = 2.0
_SHARED_SCALE = 0.1
_REFERENCE_FREQUENCY = 1e-3  # reference word frequency (rarer words get fewer updates, so they take larger steps)
_MAX_CONTEXT_NORM = 3.0  # maximum norm of the context vector
_INIT_STD = 0.3


class LogBilinear(nn.Module):
    """A log-bilinear language model that scores every word in the vocabulary as the next word.

    The embeddings of the preceding words are summed, with the largest weight on the last word. Each score is the dot
    product of this sum with a word's output embedding. The bias is initialized from English word frequencies.

    Source: Mnih and Hinton, "Three new graphical models for statistical language modelling", 2007, section 4, with
    a weight for each feature and position instead of a matrix.
    """

    step: torch.Tensor  # [words, 1], scale factor of each word's embeddings
    nearness: torch.Tensor  # [context, 1], initial weight of each context position

    def __init__(self, words: int, context: int, width: int) -> None:
        """Initialize the model for the first `words` entries of the built-in vocabulary."""
        super().__init__()
        log_frequency = torch.tensor(Vocabulary.builtin().log_frequency[:words])
        word_scale = ((log_frequency.exp() / _REFERENCE_FREQUENCY).clamp(1e-3, 1e3) ** -0.25)[:, None]
        position_weights = 0.5 ** torch.arange(context - 1, -1, -1, dtype=torch.float32)[:, None]
        self.register_buffer("step", word_scale, persistent=False)
        self.register_buffer("nearness", position_weights, persistent=False)
        self.seen = nn.Parameter(torch.randn(words, width) * _INIT_STD / _CONTEXT_SCALE / word_scale)
        self.next = nn.Parameter(torch.randn(words, width) * _INIT_STD / _OUTPUT_SCALE / word_scale)
        self.bias = nn.Parameter(log_frequency / _BIAS_SCALE)
        self.weight = nn.Parameter(torch.zeros(context, width))
        self.shift = nn.Parameter(torch.zeros(width))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Map token ids of shape [n, context] to next-word logits of shape [n, words]."""
        ids = inputs.long()
        embeddings = nn.functional.embedding(ids, self.seen) * nn.functional.embedding(ids, self.step) * _CONTEXT_SCALE
        context_vector = (embeddings * (self.nearness + _SHARED_SCALE * self.weight)).sum(
            1
        ) + _SHARED_SCALE * self.shift
        context_vector = _MAX_CONTEXT_NORM * context_vector * (context_vector.square().sum(1, keepdim=True) + 1).rsqrt()
        return torch.addmm(_BIAS_SCALE * self.bias, context_vector, (self.next * (_OUTPUT_SCALE * self.step)).T)


def next_word_probabilities(outputs: torch.Tensor) -> torch.Tensor:
    """Convert logits of shape [n, words] to probabilities, assigning zero to the padding and unknown tokens."""
    scores = outputs.clone()
    scores[:, [PADDING, UNKNOWN]] = -math.inf
    return scores.softmax(1)


def top3_accuracy(outputs: torch.Tensor, targets: torch.Tensor) -> float:
    """Return the fraction of samples whose target is among the three most likely words, as shown on a keyboard."""
    return float(is_in_top3(next_word_probabilities(outputs), targets).cpu().double().mean())


def is_in_top3(probabilities: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return a boolean tensor of shape [n] that marks the targets that are among the three most likely words.

    `probabilities` has shape [n, words].
    """
    return (probabilities.topk(3, 1).indices == targets[:, None]).any(1)


def build_log_bilinear(shape: Sequence[int], outputs: int, options: Mapping[str, str]) -> nn.Module:
    """Build a log-bilinear next-word model, or raise `ModelError` if the shape or an option is invalid."""
    vocabulary_size = len(Vocabulary.builtin().words)
    if len(shape) != 1 or not 2 < outputs <= vocabulary_size:
        raise ModelError(
            f"model log-bilinear predicts the next word and does not support inputs of shape {list(shape)} with "
            f"{outputs} classes. Use it with --data chats."
        )
    text = options.get("width", "32")
    if not (text.isascii() and text.isdigit() and 1 <= int(text) <= 4096):
        raise ModelError(f"invalid width {text!r}. Use an integer from 1 to 4096, such as width=32.")
    return LogBilinear(outputs, shape[0], int(text))
