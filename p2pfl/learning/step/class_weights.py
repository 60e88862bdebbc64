"""Weights each sample's training loss by its class."""

from collections.abc import Sequence
from functools import cache
from typing import Any

import torch

from p2pfl.data.examples import Examples
from p2pfl.data.model_call import extract_logits
from p2pfl.errors import RecipeError
from p2pfl.learning.learner import Loss, as_class_indices, default_loss, is_classification
from p2pfl.optimization.losses import BALANCED, LOSSES, NamedLoss, parse_class_weights
from p2pfl.printable import printable
from p2pfl.specs import parse_name
from p2pfl.specs.matching import find_name

_MAX_LISTED_CLASSES = 20
_NEEDS_CLASSES = "class_weight needs one class label per sample and one model output per class. Remove --class-weight."


def class_weighted_loss(
    loss: Loss | None, spec: str, examples: Examples, names: Sequence[str], *, is_private: bool
) -> Loss:
    """Return the mean of the samples' losses, each multiplied by the weight of its class, as in scikit-learn.

    Args:
        spec: The `class_weight` setting. With `balanced`, all classes in `examples` have the same total weight.
        names: The class names. Without names, `spec` refers to classes by their indices.

    Raises:
        RecipeError: The setting does not suit the loss or the data. An unknown class is reported on first use.
    """
    named_weights = parse_class_weights(spec, is_private=is_private)
    if loss is not None and not (isinstance(loss, NamedLoss) and parse_name(loss.spec) in LOSSES):
        raise RecipeError("class_weight does not apply to a custom loss. Weight the classes in that function instead.")
    if spec == BALANCED and (examples.targets.is_floating_point() or examples.targets.numel() != len(examples)):
        raise RecipeError(_NEEDS_CLASSES)

    @cache  # on first use, because a peer may lack a class until the network has agreed on the schema
    def class_weights(classes: int) -> torch.Tensor:
        if spec == BALANCED:
            counts = examples.targets.flatten().long().bincount(minlength=classes)
            return len(examples) / (counts.count_nonzero() * counts.clamp(min=1))
        known = names or [str(index) for index in range(classes)]
        if unknown := [name for name in named_weights if find_name(name, known) is None]:
            listed = printable(", ".join(known[:_MAX_LISTED_CLASSES]))
            raise RecipeError(f"class_weight names the unknown class {unknown[0]!r}. Use one of {listed}.")
        weights = {find_name(name, known): weight for name, weight in named_weights.items()}
        return torch.tensor([weights.get(name, 1.0) for name in known] + [1.0] * (classes - len(known)))

    def weighted_loss(outputs: Any, targets: torch.Tensor) -> torch.Tensor:
        logits = extract_logits(outputs)
        if logits is None or logits.ndim != 2 or not is_classification(logits, as_class_indices(logits, targets)):
            raise RecipeError(_NEEDS_CLASSES)
        labels = as_class_indices(logits, targets)
        losses: torch.Tensor = torch.vmap(loss or default_loss)(logits[:, None], labels[:, None])
        return (losses * class_weights(logits.shape[1]).to(losses)[labels]).mean()

    return weighted_loss
