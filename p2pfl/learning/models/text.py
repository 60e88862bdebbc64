"""Implements a GRU and a small transformer for next-word prediction and text classification, and a bag of words.

The models use only basic operations, so that `torch.func` can train many peers in one batch and compute per-sample
gradients. The output layer for next-word prediction is tied to the word embeddings, which keeps the models small.
"""

import math

import torch
from torch import nn
from torch.nn import functional

from p2pfl.data.text.vocabulary import PADDING, Vocabulary

# With plain SGD, these constants let rare words and the last layer learn about as fast as the rest of the model.
_EMBEDDING_STD = 0.03  # embeddings are normalized, so smaller ones change more per step
_BIAS_SCALE = 3.0  # multiplies the effective learning rate of the bias by its square
_OUTPUT_NORM = 16.0  # norm of the vector that is compared with the embeddings
_SMALL_VOCABULARY_SIZE = 1000  # in smaller vocabularies, words recur more often and their updates would overshoot
_RAREST_RANK = 1000  # later words, and hashed ones, are weighted equally
_BAG_BIAS_SCALE = 0.2  # every text has a gradient for the bias, but few have one for a given word


class Reader(nn.Module):
    """The base class of text models that embed words and process them from left to right.

    Subclasses implement `encode`. The output has shape [n, words, length] when predicting the next word at each
    position, and [n, classes] when classifying the full text.
    """

    bare_parameters = True  # see `learning.dp.dp_sgd`
    mixes = None

    def __init__(self, words: int, hidden: int, classes: int) -> None:
        """Initialize the embeddings and the output layer.

        Args:
            words: The vocabulary size.
            hidden: The size of the embeddings and hidden states.
            classes: The number of classes, or 0 for next-word prediction.
        """
        super().__init__()
        self.hidden = hidden
        self.embedding = nn.Embedding(words, hidden)
        nn.init.normal_(self.embedding.weight, std=_EMBEDDING_STD)
        self.answer = nn.Linear(hidden, classes or hidden)
        self.length = _OUTPUT_NORM * min(1.0, words / _SMALL_VOCABULARY_SIZE) ** 0.25
        self.bias = None if classes else nn.Parameter(_log_word_frequencies(words) / _BIAS_SCALE)
        if classes:
            nn.init.zeros_(self.answer.weight)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the logits for token ids of shape [n, length], which may be floats or integers."""
        token_ids = inputs.long()
        states = self.encode(self._normalize(self.embedding(token_ids)))
        if self.bias is not None:
            projected = self._normalize(self.answer(states)) * (self.length / math.sqrt(self.hidden))
            return (functional.linear(projected, self.embedding.weight) + _BIAS_SCALE * self.bias).transpose(1, 2)
        mask = (token_ids != PADDING).to(states.dtype)[..., None]
        mean = (states * mask).sum(1) / mask.sum(1).clamp(min=1)
        logits: torch.Tensor = self.answer(self._normalize(mean))
        return logits

    def _normalize(self, values: torch.Tensor) -> torch.Tensor:
        return functional.layer_norm(values, (self.hidden,))

    def encode(self, embedded: torch.Tensor) -> torch.Tensor:
        """Map embeddings [n, length, hidden] to hidden states of the same shape, without looking at later positions."""
        raise NotImplementedError


class GRU(Reader):
    """A text model based on a gated recurrent unit (GRU).

    Source: Cho et al., "Learning phrase representations using RNN encoder-decoder for statistical machine
    translation", EMNLP 2014, with the reset gate applied after the matrix product, as in PyTorch.
    """

    def __init__(self, words: int, hidden: int, classes: int) -> None:
        super().__init__(words, hidden, classes)
        self.of_word = nn.Linear(hidden, 3 * hidden)
        self.of_state = nn.Linear(hidden, 3 * hidden)

    def encode(self, embedded: torch.Tensor) -> torch.Tensor:
        state = torch.zeros_like(embedded[:, 0])
        states = []
        for word in self.of_word(embedded).unbind(1):
            reset, update, new = word.chunk(3, -1)
            state_reset, state_update, state_new = self.of_state(state).chunk(3, -1)
            candidate = torch.tanh(new + torch.sigmoid(reset + state_reset) * state_new)
            state = candidate + torch.sigmoid(update + state_update) * (state - candidate)
            states.append(state)
        return torch.stack(states, 1)


class Transformer(Reader):
    """A causal transformer with layer normalization before each sublayer (pre-norm).

    Source: Radford et al., "Language models are unsupervised multitask learners", 2019.
    """

    def __init__(self, words: int, hidden: int, classes: int, layers: int, heads: int, length: int) -> None:
        super().__init__(words, hidden, classes)
        self.places = nn.Parameter(torch.randn(length, hidden) * 0.1)
        self.layers = nn.ModuleList(_Layer(hidden, heads) for _ in range(layers))

    def encode(self, embedded: torch.Tensor) -> torch.Tensor:
        states = embedded + self.places
        for layer in self.layers:
            states = layer(states)
        return functional.layer_norm(states, (self.hidden,))


class _Layer(nn.Module):
    """A transformer block with causal self-attention and a two-layer MLP, each with a residual connection."""

    def __init__(self, hidden: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.attention_norm, self.dense_norm = nn.LayerNorm(hidden), nn.LayerNorm(hidden)
        self.asked = nn.Linear(hidden, 3 * hidden)
        self.mixed = nn.Linear(hidden, hidden)
        self.dense = nn.Sequential(nn.Linear(hidden, 4 * hidden), nn.GELU(), nn.Linear(4 * hidden, hidden))

    def forward(self, states: torch.Tensor) -> torch.Tensor:
        attention_output: torch.Tensor = self.mixed(self._self_attention(self.attention_norm(states)))
        mlp_output: torch.Tensor = self.dense(self.dense_norm(states + attention_output))
        return states + attention_output + mlp_output

    def _self_attention(self, states: torch.Tensor) -> torch.Tensor:
        n, length, hidden = states.shape
        projections = self.asked(states).view(n, length, 3, self.heads, hidden // self.heads)
        query, key, value = projections.permute(2, 0, 3, 1, 4).unbind(0)  # [n, heads, length, …]
        # Use basic operations, because `torch.func` cannot vectorize the fast attention kernels.
        scores = query @ key.transpose(-1, -2) / math.sqrt(hidden // self.heads)
        future_mask = torch.ones(length, length, dtype=torch.bool, device=states.device).triu(1)
        weights = scores.masked_fill(future_mask, -math.inf).softmax(-1)
        attended: torch.Tensor = (weights @ value).transpose(1, 2).reshape(n, length, hidden)
        return attended


def _log_word_frequencies(vocabulary_size: int) -> torch.Tensor:
    """Return the log frequency of each vocabulary word in typical text.

    A declared vocabulary is assumed to list frequent words first, so its frequencies follow Zipf's law.
    """
    log_frequency = Vocabulary.builtin().log_frequency
    return (
        torch.tensor(log_frequency)
        if len(log_frequency) == vocabulary_size
        else (-torch.arange(3.0, vocabulary_size + 3.0).log()).log_softmax(0)
    )


class BagOfWords(nn.Module):
    """A linear classifier on TF-IDF features. The weight of a word comes from typical text, not from any peer's data.

    Source: Wang and Manning, "Baselines and bigrams: simple, good sentiment and topic classification", 2012.
    """

    bare_parameters = True  # see `learning.dp.dp_sgd`

    def __init__(self, words: int, classes: int) -> None:
        super().__init__()
        self.scores = nn.Parameter(torch.zeros(words, classes))
        self.bias = nn.Parameter(torch.zeros(classes))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the logits for token ids of shape [n, length], which may be floats or integers."""
        token_ids = inputs.long()
        # By Zipf's law, the inverse document frequency grows with the logarithm of a word's rank.
        weights = (token_ids.clamp(max=_RAREST_RANK) + 1).log().to(self.bias.dtype)  # 0 for padding
        weights = functional.normalize(weights, dim=1).unsqueeze(1)
        return (weights @ functional.embedding(token_ids, self.scores)).squeeze(1) + _BAG_BIAS_SCALE * self.bias
