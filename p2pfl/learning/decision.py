"""Turns class probabilities into a predicted class, so that a rare class is not ignored.

Training with an unweighted loss keeps the probabilities calibrated, but a rare class is then almost never the most
likely one. Decision weights correct the prediction and leave the probabilities unchanged.
"""

import re
from collections.abc import Sequence

import torch
from msgspec import UNSET, UnsetType

from p2pfl.data.examples import Data, Examples
from p2pfl.data.schema.common_schema import MAX_COUNTED_CLASSES
from p2pfl.errors import ModelError
from p2pfl.recipe.auto import is_auto
from p2pfl.recipe.recipe import NetworkRecipe

Weights = Sequence[float] | UnsetType  # one factor per class, see `ModelMetadata.decision_weights`

_RARE_FRACTION = 0.2  # a class is rare below this fraction of an equal share, which is 10 % for two classes
_MIN_COUNT = 5  # smaller counts are mostly chance, and would give extreme weights
_NUMBER = re.compile(r"((?:(?<!\w)-)?\d+(?:\.\d+)?)")
_WORD = re.compile(r"\d+|[A-Z]+(?![a-z])|[^\W\d_][^\W\dA-Z_]*|[+-]$")  # also splits camelCase and snake_case
_NEGATIONS = re.compile("no[nt]?|none|never|without|free|absent|neg(ative)?|false|nein|nicht|keine?|ohne|sans|sin|-")
_NEGATIVE_WORDS = re.compile(
    "n|healthy|well|normal|benign|na?ev(us|i)|controls?|alive|living|surviv.*|censored|uninfected|unaffected|stable|"
    "ham|ok|good|legit.*|genuine|valid|safe|clean|pass(ed)?|(re)?paid|stay(ed|s)?|retained|gesund|sain|sano"
)
_POSITIVE_WORDS = re.compile(
    r"\+|y|yes|ja|oui|true|pos(itive)?|present|cases?|ill|sick|diseased?|abnormal|malignant|cancer(ous)?|tumou?r|"
    "melanoma|pneumonia|covid|sepsis|stroke|diabet.*|infected|affected|relapsed?|recurrence|readmitted|dead|died|death|"
    "deceased|krank|spam|fraud.*|phishing|malicious|attack|anomal.*|churn.*|default.*|fail.*|defect.*|fault.*|bad|high"
)


def class_counts(examples: Examples) -> list[int]:
    """Return the number of samples of each class up to the highest one, or [] unless each sample has one class."""
    targets = examples.targets
    is_classes = getattr(examples, "is_standard", True) and targets.ndim == 1 and targets.dtype == torch.int64
    return targets[targets >= 0].bincount().tolist() if is_classes else []


def rare_classes(counts: Sequence[int]) -> list[int]:
    """Return the indices of the classes that occur, but far less often than if all classes were equally frequent."""
    limit = _RARE_FRACTION * sum(counts) / max(1, sum(count > 0 for count in counts))
    return [index for index, count in enumerate(counts) if 0 < count < limit and len(counts) <= MAX_COUNTED_CLASSES]


def positive_class(labels: Sequence[str]) -> tuple[int, str]:
    """Return the index of the positive class among two, and what it was chosen by: "name", or else "order"."""
    one, other = (_NUMBER.split(label.lower()) for label in labels)  # text and numbers alternate
    if one[::2] == other[::2]:
        first, second = ([*map(float, parts[1::2])] for parts in (one, other))
    elif {*map(str.lower, labels)} in ({"b", "m"}, {"f", "t"}):  # benign and malignant, or false and true
        first, second = ([float(label.lower() in "mt")] for label in labels)
    else:
        first, second = [_polarity(labels[0], labels[1])], [_polarity(labels[1], labels[0])]
    return int(second >= first), "order" if first == second else "name"


def _polarity(label: str, other: str) -> int:
    """Return 1 if a class name denotes a finding, -1 if it denotes its absence, and 0 if it is neutral."""
    words, other_words = ([word.lower() for word in _WORD.findall(name)] for name in (label, other))
    prefix = "".join(words).removesuffix("".join(other_words))
    if prefix != "".join(words) and _NEGATIONS.fullmatch(prefix):  # as in nonsmoker beside smoker
        words = [prefix, *other_words]
    sign = -1 if any(map(_NEGATIVE_WORDS.fullmatch, words)) else int(any(map(_POSITIVE_WORDS.fullmatch, words)))
    return -(sign or 1) if any(map(_NEGATIONS.fullmatch, words)) else sign


def uses_decision_weights(recipe: NetworkRecipe) -> bool:
    """Return whether a run stops on convergence, does not weight its loss, and has no privacy noise.

    With differential privacy, the weights would reveal the class counts.
    """
    return (recipe.stops_early or is_auto(recipe.model)) and not recipe.class_weight and recipe.privacy is None


def counts_by_label(data: Data, labels: Sequence[str]) -> list[int]:
    """Return the number of training samples of each of `labels`."""
    by_label = dict(zip(data.labels, class_counts(data.train), strict=False))
    return [by_label.get(label, 0) for label in labels]


def compute_decision_weights(
    counts: Sequence[int], labels: Sequence[str], recipe: NetworkRecipe
) -> tuple[float, ...] | UnsetType:
    """Return a weight for each of `labels` from its number of training samples, or UNSET if none is needed or known.

    One of two classes is weighted up to an equal share, unless it is negative by name. One of more classes is only
    weighted up to the limit of rarity.
    """
    if not uses_decision_weights(recipe) or len(counts) != len(labels):
        return UNSET
    rare = rare_classes(counts)
    if not rare or (len(labels) == 2 and positive_class(labels) == (1 - rare[0], "name")):
        return UNSET
    share, weights = sum(counts) / len(counts), [1.0] * len(counts)
    for index in rare:
        factor = _RARE_FRACTION * share / max(counts[index], _MIN_COUNT)
        if len(counts) == 2:  # fades in between 10 % and 5 %, so that similar sites get similar thresholds
            factor = 1 + (factor / _RARE_FRACTION - 1) * min(1, 2 - 2 * counts[index] / (_RARE_FRACTION * share))
        weights[index] = round(max(1.0, factor), 2)
    return tuple(weights)


def decide(probabilities: torch.Tensor, weights: Weights) -> torch.Tensor:
    """Return the predicted class of each row of `probabilities` [n, classes]: the largest probability times weight.

    Raises:
        ModelError: There is not one weight per class.
    """
    if weights is UNSET or not weights:
        return probabilities.argmax(1)
    if len(weights) != probabilities.shape[1]:
        raise ModelError("the model file does not have one decision weight per class. Use a file written by p2pfl.")
    return (probabilities * probabilities.new_tensor(weights)).argmax(1)


def describe_decision(labels: Sequence[str], weights: Weights) -> str:
    """Return a sentence that explains a model's decision weights, or an empty string if they have no effect."""
    weighted = [] if weights is UNSET else [pair for pair in zip(labels, weights, strict=False) if pair[1] > 1]
    if len(labels) == 2 and weighted:
        label, weight = weighted[0]
        return f"Because {label!r} is rare, it is predicted at a probability threshold of {100 / (1 + weight):.1f} %."
    factors = ", ".join(f"{label!r} by {weight:g}" for label, weight in weighted)
    return factors and f"Before a class is predicted, the probabilities of rare classes are multiplied: {factors}."
