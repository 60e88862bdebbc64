"""Counts the correct predictions of a classifier, at exactly the positions that its loss scores."""

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from p2pfl.data.examples import NO_CLASS
from p2pfl.data.model_call import extract_logits
from p2pfl.data.nested import map_tensors, tensors_in
from p2pfl.learning.learner import as_class_indices
from p2pfl.learning.step.loss import BatchLoss

_LOSS_TOLERANCE = 0.05  # relative tolerance for recognizing a loss as the cross-entropy
_MIN_AGREEMENT = 0.9  # fraction of the scored positions at which a loss must favor the target class


class ClassScores(NamedTuple):
    """The number of correct predictions and of scored positions in a batch."""

    correct: int
    scored: int
    sequence_classes: int = 0  # the number of classes, if the loss is the cross-entropy over a sequence


class _Alignment(NamedTuple):
    """One way to read logits: the dimension of the classes, and the target class for each remaining position."""

    dim: int
    classes: torch.Tensor


def score_classes(step: BatchLoss, outputs: Any, targets: Any, loss: float) -> ClassScores | None:
    """Compare a batch's predicted classes with its targets, or return None if the task is not classification.

    Args:
        loss: The loss of the batch, which shows how a model that computes its own loss reads the targets.
    """
    if not isinstance(targets, torch.Tensor) or targets.is_floating_point() or targets.is_complex():
        return None
    logits, alignments = _find_logits(step, outputs, targets)
    is_default_loss = step.loss is None and not step.passes_targets
    if logits is None or not alignments:
        return None
    chosen, is_entropy = alignments[0], is_default_loss
    if chosen.classes.ndim > 1 and not is_default_loss:
        distances = [abs(_cross_entropy(logits, alignment) - loss) for alignment in alignments]
        chosen = alignments[distances.index(min(distances))]
        is_entropy = min(distances) <= _LOSS_TOLERANCE * abs(loss) + 1e-6
        if not is_entropy and len(alignments) > 1 and (chosen.classes != NO_CLASS).any():
            return None
    return ClassScores(
        int((logits.argmax(chosen.dim) == chosen.classes).sum()),
        int((chosen.classes != NO_CLASS).sum()),
        logits.shape[chosen.dim] if is_entropy and chosen.classes.ndim > 1 else 0,
    )


def _alignments(logits: torch.Tensor, targets: torch.Tensor) -> Iterator[_Alignment]:
    """Yield the readings that the shapes allow. A target that is not a valid class, such as 255, is not scored."""
    candidates = []
    if logits.ndim > 1 and logits.shape[:1] + logits.shape[2:] == targets.shape:
        candidates.append((1, targets))
    if logits.ndim == 3 and targets.ndim == 2 and len(logits) == len(targets) and logits.shape[1] >= targets.shape[1]:
        # Prompt tuning adds positions before the text. A language model predicts the target of the next position.
        padded = nn.functional.pad(targets, (logits.shape[1] - targets.shape[1], 1), value=NO_CLASS)
        candidates += [(2, padded[:, :-1]), (2, padded[:, 1:])]
    elif logits.ndim > 3 and logits.shape[:-1] == targets.shape:
        candidates.append((logits.ndim - 1, targets))
    for dim, classes in candidates:
        if logits.shape[dim] > 1:
            yield _Alignment(dim, torch.where((classes >= 0) & (classes < logits.shape[dim]), classes, NO_CLASS))


def _find_logits(step: BatchLoss, outputs: Any, targets: torch.Tensor) -> tuple[torch.Tensor | None, list[_Alignment]]:
    """Return the output that the loss treats as class scores, and the ways in which it may be read."""
    named = extract_logits(outputs)
    tensors = [tensor for tensor in tensors_in(outputs) if tensor.is_floating_point()]
    readings = [list(_alignments(tensor, as_class_indices(tensor, targets))) for tensor in tensors]
    gradients = _gradients_near_chance(step, outputs, targets) if step.loss is not None and any(readings) else None
    if gradients is None:
        is_ambiguous = step.loss is not None and isinstance(outputs, tuple | list) and len(tensors) > 1
        return named, [] if named is None or is_ambiguous else list(
            _alignments(named, as_class_indices(named, targets))
        )
    candidates = sorted(zip(tensors, readings, gradients, strict=True), key=lambda item: item[0] is not named)
    for tensor, alignments, gradient in candidates:
        if gradient is not None and (favored := _favored_by_loss(gradient, alignments)):
            return tensor, favored
    return None, []


def _favored_by_loss(gradient: torch.Tensor, alignments: list[_Alignment]) -> list[_Alignment]:
    """Keep the readings in which the loss favors the target class, without the positions that it ignores.

    A custom loss function does not declare its `ignore_index`, but its gradient is zero at ignored positions. At the
    other positions, a classification loss has its lowest gradient at the target class.
    """
    favored = []
    for dim, classes in alignments:
        is_scored = (gradient != 0).any(dim)
        agreements = int(((gradient.argmin(dim) == classes) & is_scored).sum())
        if agreements >= _MIN_AGREEMENT * int(is_scored.sum()):
            favored.append(_Alignment(dim, torch.where(is_scored, classes, NO_CLASS)))
    return favored


def _gradients_near_chance(step: BatchLoss, outputs: Any, targets: Any) -> Sequence[torch.Tensor | None] | None:
    """Return the loss's gradient for each floating-point output at values that favor no class, or None on failure."""
    probes = []

    def neutral(tensor: torch.Tensor) -> torch.Tensor:
        if not tensor.is_floating_point():
            return tensor
        noise = torch.rand(tensor.shape, generator=torch.Generator().manual_seed(0))  # so that samples differ
        probes.append((0.3 + 0.01 * noise).to(tensor.device, step.dtype).requires_grad_())
        return probes[-1]

    try:
        with torch.enable_grad():
            loss = step.compute(map_tensors(neutral, outputs), None, targets)
            return torch.autograd.grad(loss, probes, allow_unused=True)
    except Exception:  # a custom loss can raise any exception
        return None


def _cross_entropy(logits: torch.Tensor, alignment: _Alignment) -> float:
    entropy = float(nn.functional.cross_entropy(logits.movedim(alignment.dim, 1).float(), alignment.classes))
    return math.inf if math.isnan(entropy) else entropy
