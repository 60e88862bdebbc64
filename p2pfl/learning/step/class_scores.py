"""Counts the correct predictions of a classifier, at exactly the positions that its loss scores."""

import hashlib
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import nn

from p2pfl.data.examples import NO_CLASS
from p2pfl.data.model_call import extract_logits
from p2pfl.data.nested import map_tensors, tensors_in
from p2pfl.learning.learner import as_class_indices
from p2pfl.learning.modules import preserve_rng_state
from p2pfl.learning.step.loss import BatchLoss

_LOSS_TOLERANCE = 0.05  # relative tolerance for recognizing a loss as the cross-entropy
_MIN_AGREEMENT = 0.9  # fraction of the scored positions at which a loss must favor the target class
_MAX_REMEMBERED_BATCHES = 4096  # per loss, since a stream may never repeat a batch

# What probing found for each loss and batch: the alignments that the loss scores, by index, with the classes that it
# ignores. One batch cannot stand for the others, because it may lack the ignored class. A finding holds while the loss
# returns the same value for fixed outputs, which is stored with it.
_FINDINGS: WeakKeyDictionary[BatchLoss, dict[bytes, tuple[float, dict[int, list[int]]]]] = WeakKeyDictionary()


class ClassScores(NamedTuple):
    """The number of correct predictions and of scored positions in a batch."""

    correct: int
    scored: int
    sequence_classes: int = 0  # the number of classes, if the loss is the cross-entropy over a sequence


class _Alignment(NamedTuple):
    """One way to read an output as logits: the dimension of the classes, and the target class at each position."""

    logits: torch.Tensor
    dim: int
    classes: torch.Tensor

    def ignoring(self, ignored: Sequence[int]) -> "_Alignment":
        classes = self.classes
        for index in ignored:
            classes = torch.where(classes == index, NO_CLASS, classes)
        return self._replace(classes=classes)


def score_classes(step: BatchLoss, outputs: Any, targets: Any, loss: float) -> ClassScores | None:
    """Compare a batch's predicted classes with its targets, or return None if the task is not classification.

    Args:
        loss: The loss of the batch, which shows how a model that computes its own loss reads the targets.
    """
    if not isinstance(targets, torch.Tensor) or targets.is_floating_point() or targets.is_complex():
        return None
    alignments = _find_alignments(step, outputs, targets)
    is_default_loss = step.loss is None and not step.passes_targets
    if not alignments:
        return None
    chosen, is_entropy = alignments[0], is_default_loss
    if chosen.classes.ndim > 1 and not is_default_loss:
        distances = [abs(_cross_entropy(alignment) - loss) for alignment in alignments]
        chosen = alignments[distances.index(min(distances))]
        is_entropy = min(distances) <= _LOSS_TOLERANCE * abs(loss) + 1e-6
        if not is_entropy and len(alignments) > 1 and (chosen.classes != NO_CLASS).any():
            return None
    return ClassScores(
        int((chosen.logits.argmax(chosen.dim) == chosen.classes).sum()),
        int((chosen.classes != NO_CLASS).sum()),
        chosen.logits.shape[chosen.dim] if is_entropy and chosen.classes.ndim > 1 else 0,
    )


def _alignments(logits: torch.Tensor, targets: torch.Tensor) -> Iterator[_Alignment]:
    """Yield the readings that the shapes allow. A target that is not a valid class, such as 255, is not scored."""
    candidates, targets = [], as_class_indices(logits, targets)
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
            is_class = (classes >= 0) & (classes < logits.shape[dim])
            yield _Alignment(logits, dim, torch.where(is_class, classes, NO_CLASS))


def _find_alignments(step: BatchLoss, outputs: Any, targets: torch.Tensor) -> list[_Alignment]:
    """Return the ways to read the output that the loss treats as class scores, if there is one."""
    named = extract_logits(outputs)
    if step.loss is not None:
        tensors = [tensor for tensor in tensors_in(outputs) if tensor.is_floating_point()]
        candidates = [
            (output, alignment)
            for output, tensor in sorted(enumerate(tensors), key=lambda item: item[1] is not named)
            for alignment in _alignments(tensor, targets)
        ]
        favored = _recall_or_probe(step, outputs, targets, candidates) if candidates else None
        if favored is not None:
            return favored
        if isinstance(outputs, tuple | list) and len(tensors) > 1:  # any of them may be the logits
            return []
    return [] if named is None else list(_alignments(named, targets))


def _recall_or_probe(
    step: BatchLoss, outputs: Any, targets: torch.Tensor, candidates: Sequence[tuple[int, _Alignment]]
) -> list[_Alignment] | None:
    """Return the candidates that a custom loss scores, or None if the loss cannot be probed.

    Args:
        candidates: The possible alignments, each with the index of its logits among the floating-point outputs.
    """
    findings, key = _FINDINGS.setdefault(step, {}), _batch_key(outputs, targets)
    value = math.nan  # a loss that itself needs gradients has no such value, and is probed every time
    with suppress(Exception), torch.no_grad():
        value = float(step.compute(_noise_like(step, outputs, 0.05, 0.9), None, targets))
    known_value, finding = findings.get(key, (math.nan, {}))
    if value == known_value:
        return [candidates[index][1].ignoring(ignored) for index, ignored in finding.items()]
    try:
        gradients = _gradients_near_chance(step, outputs, targets)
    except Exception:  # a custom loss can raise any exception
        return None
    favored, finding = _favored_by_loss(gradients, candidates), {}
    for index, scored in favored.items():
        candidate = candidates[index][1]
        finding[index] = torch.unique(candidate.classes[scored.classes == NO_CLASS].cpu()).tolist()
        if not torch.equal(candidate.ignoring(finding[index]).classes, scored.classes):
            value = math.nan  # a mask that the classes do not explain is too large to keep
    if key in findings or len(findings) < _MAX_REMEMBERED_BATCHES:
        findings[key] = value, finding
    return list(favored.values())


def _batch_key(outputs: Any, targets: torch.Tensor) -> bytes:
    """Return a digest of a batch without its floating-point values, which the probe replaces."""
    tensors = tensors_in((outputs, targets))
    digest = hashlib.sha256(repr([tensor.shape for tensor in tensors]).encode())
    for tensor in tensors:
        if not tensor.is_floating_point() and tensor.layout == torch.strided:
            digest.update(tensor.cpu().numpy(force=True).tobytes())
    return digest.digest()


def _favored_by_loss(
    gradients: Sequence[torch.Tensor | None], candidates: Sequence[tuple[int, _Alignment]]
) -> dict[int, _Alignment]:
    """Keep the alignments of the first output in which the loss favors the target class, without ignored positions.

    A custom loss function does not declare its `ignore_index`, but its gradient is zero at ignored positions. At the
    other positions, a classification loss has its lowest gradient at the target class.
    """
    favored, chosen_output = {}, None
    for index, (output, (logits, dim, classes)) in enumerate(candidates):
        if (gradient := gradients[output]) is not None and chosen_output in (None, output):
            is_scored = (gradient != 0).any(dim)
            agreements = int(((gradient.argmin(dim) == classes) & is_scored).sum())
            if agreements >= _MIN_AGREEMENT * int(is_scored.sum()):
                favored[index] = _Alignment(logits, dim, torch.where(is_scored, classes, NO_CLASS))
                chosen_output = output
    return favored


def _noise_like(step: BatchLoss, outputs: Any, low: float, width: float) -> Any:
    """Return the outputs with fixed uniform noise instead of their floating-point values."""

    def replace(tensor: torch.Tensor) -> torch.Tensor:
        if not tensor.is_floating_point():
            return tensor
        noise = torch.rand(tensor.shape, generator=torch.Generator().manual_seed(0))
        return (low + width * noise).to(tensor.device, step.dtype)

    return map_tensors(replace, outputs)


def _gradients_near_chance(step: BatchLoss, outputs: Any, targets: Any) -> Sequence[torch.Tensor | None]:
    """Return the loss's gradient for each floating-point output at values that favor no class."""
    neutral = _noise_like(step, outputs, 0.3, 0.01)
    probes = [tensor.requires_grad_() for tensor in tensors_in(neutral) if tensor.is_floating_point()]
    # Later draws must not depend on whether a batch was probed.
    with preserve_rng_state(step.device), torch.enable_grad():
        return torch.autograd.grad(step.compute(neutral, None, targets), probes, allow_unused=True)


def _cross_entropy(alignment: _Alignment) -> float:
    logits, dim, classes = alignment
    entropy = float(nn.functional.cross_entropy(logits.movedim(dim, 1).float(), classes))
    return math.inf if math.isnan(entropy) else entropy
