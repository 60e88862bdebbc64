"""Checks that a custom model and loss are suitable for DP-SGD, which treats every sample on its own."""

import copy
import math
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import nn

from p2pfl.data.examples import Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.nested import concatenate, map_tensors, tensors_in
from p2pfl.data.scanning import read_arrays
from p2pfl.errors import DataError, ModelError
from p2pfl.learning.learner import Loss
from p2pfl.learning.modules import copy_module, preserve_rng_state
from p2pfl.learning.step.class_scores import score_classes
from p2pfl.learning.step.dry_run import trial_batch
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.runtime.random_state import global_rng_states

_CHECKED_SAMPLES = 128  # enough to include rare targets, such as the events of a survival study
_MIN_GROUP_SIZE = 8
_RELATIVE_TOLERANCE = 1e-3


def keeping_class_weights(loss: Any) -> Loss | None:
    """Return a loss in which class weights also apply to a single sample.

    PyTorch divides a weighted mean by the sum of the weights, which would cancel the weight of a single sample.
    """
    if not isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss) or loss.weight is None or loss.reduction != "mean":
        return loss  # type: ignore[no-any-return]  # a user's loss is untyped
    unreduced = copy.deepcopy(loss)
    unreduced.reduction, unreduced.weight = "none", loss.weight / loss.weight.mean()
    return lambda outputs, targets: unreduced(outputs, targets).mean()


def check_loss_decomposes(step: BatchLoss, examples: Examples, batch_size: int) -> None:
    """Raise `ModelError` unless the loss of a batch is the mean or the sum of the losses of its samples.

    For sequences and masks, the mean may be weighted by each sample's number of scored positions.
    """
    spread = torch.linspace(0, len(examples) - 1, min(len(examples), _CHECKED_SAMPLES), dtype=torch.float64).long()
    group_count = math.ceil(len(spread) / max(batch_size, _MIN_GROUP_SIZE))
    for group in range(group_count):
        # Compute the loss of each sample alone, and then of the same outputs joined into one batch.
        indices = spread[group::group_count]
        with torch.no_grad():
            samples = [step.prepare(*examples.batch(index[None])) for index in indices]
            parts = [(step.forward(*sample), *sample) for sample in samples]
            states = global_rng_states()
            losses, counts = torch.tensor([_loss_and_count(step, *part) for part in parts], dtype=torch.float64).T
            try:
                batch = [concatenate(values, [1] * len(parts)) for values in zip(*parts, strict=True)]
                whole = float(step.compute(*batch).mean())
            except Exception:  # samples of different sizes do not form a batch
                continue
        if states != global_rng_states() or math.isnan(whole):  # a random loss cannot be compared
            continue

        mean = float(losses.nanmean())
        total = float(losses.nansum())
        weighted_mean = float((losses * counts).nansum() / counts.sum())
        candidates = (mean, total, weighted_mean)
        if not any(math.isclose(whole, candidate, rel_tol=_RELATIVE_TOLERANCE) for candidate in candidates):
            raise ModelError(
                "sample-level differential privacy computes the loss of each sample on its own, but this loss combines "
                f"the samples of a batch: it is {whole:.4g} for a batch, and {mean:.4g} on average for the "
                "same samples alone. Use a loss that is a mean over samples, or set dp_unit = peer. For class weights, "
                "pass nn.CrossEntropyLoss(weight=…) itself as the loss."
            )


def _loss_and_count(step: BatchLoss, outputs: Any, inputs: Any, targets: Any) -> tuple[float, int]:
    """Return the loss of one sample, and its number of scored positions."""
    try:
        loss = float(step.compute(outputs, inputs, targets))
    except Exception as error:  # a custom loss can raise any exception
        raise ModelError(
            "sample-level differential privacy computes the loss of each sample on its own, but the loss failed on a "
            f"single sample: {error}"
        ) from error
    classes = score_classes(step, outputs, targets, loss)
    return loss, sum(int((t == t).sum()) for t in tensors_in(targets)) if classes is None else classes.scored


def check_stored_targets(examples: Examples) -> None:
    """Raise `DataError` if training would use random targets that were read in advance, under a public seed."""
    if not isinstance(examples, LazyExamples) or not examples.replaces_targets or examples.given is None:
        return
    for index in range(0, len(examples), -(-len(examples) // _CHECKED_SAMPLES)):
        first, second = (read_arrays([examples[index]], examples.given.loader.collate)[1] for _ in range(2))
        if first is not None and second is not None and first.tobytes() != second.tobytes():
            raise DataError(
                "the Dataset draws its classes at random, but they are read only once, so differential privacy cannot "
                "keep these draws secret. Return fixed classes, or pass a module as the model."
            )


def join_samples(samples: list[tuple[Any, Any]]) -> tuple[torch.Tensor, torch.Tensor] | None:
    """Join batches of one sample into one batch, or return None unless they are tensors of equal shapes."""
    are_tensors = all(isinstance(part, torch.Tensor) and part.shape[:1] == (1,) for pair in samples for part in pair)
    if not are_tensors or len({(inputs.shape, targets.shape) for inputs, targets in samples}) != 1:
        return None
    return torch.cat([inputs for inputs, _ in samples]), torch.cat([targets for _, targets in samples])


class StateGuard:
    """A guard against a forward pass that writes values from the samples into the model, where no noise covers them.

    A write that does not depend on the samples, such as a max-norm constraint, is allowed.
    """

    def __init__(self, step: BatchLoss) -> None:
        self._step = step
        self._saved: dict[str, torch.Tensor] = {}
        self._blank: tuple[Any, Any] | None = None

    def watch(self, inputs: Any, targets: Any) -> None:
        """Record the model's tensors before it runs on a prepared batch."""
        self._saved = {name: tensor.detach().clone() for name, tensor in self._tensors().items()}
        self._blank = map_tensors(torch.zeros_like, (inputs, targets))

    def check(self) -> None:
        """Raise `ModelError`, and undo the changes, unless a batch of zeros changes the model in the same way."""
        blank, self._blank = self._blank, None
        changed = (
            {} if blank is None else {name: tensor.detach().clone() for name, tensor in self._differences(self._saved)}
        )
        if blank is None or not changed:
            return
        self._restore(changed)
        with torch.no_grad():
            self._step.forward(*blank)
        for name, _ in self._differences(changed):
            self._restore(changed)
            raise ModelError(
                f"the model's forward pass stores values from the samples in {name!r}, which sample-level differential "
                "privacy cannot protect. Remove this update, or set dp_unit = peer."
            )

    def _tensors(self) -> dict[str, torch.Tensor]:
        return {**dict(self._step.model.named_parameters()), **dict(self._step.model.named_buffers())}

    def _differences(self, expected: Mapping[str, torch.Tensor]) -> list[tuple[str, torch.Tensor]]:
        """Return the model's tensors that differ from the expected values. A tensor with a new shape is a cache."""
        return [
            (name, tensor)
            for name, tensor in self._tensors().items()
            if name in expected and tensor.shape == expected[name].shape and not torch.equal(tensor, expected[name])
        ]

    def _restore(self, names: Iterable[str]) -> None:
        tensors = self._tensors()
        for name in names:
            tensors[name].data.copy_(self._saved[name])


def check_state_ignores_data(step: BatchLoss, examples: Examples) -> None:
    """Apply `StateGuard` to a copy of the model before the first round. May raise `ModelError`."""
    trial = step.for_model(copy_module(step.model).train())
    guard = StateGuard(trial)
    for name, layer in trial.model.named_modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None:
            raise ModelError(
                f"the embedding {name!r} has max_norm, so its weights reveal which tokens occur in the samples, "
                "despite differential privacy. Remove max_norm, or set dp_unit = peer."
            )
    with preserve_rng_state(step.device, seed=0), torch.no_grad():
        for index in (0, len(examples) - 1):
            sample = trial.prepare(*trial_batch(examples.subset(torch.tensor([index])), 1))
            guard.watch(*sample)
            with torch.enable_grad():
                trial.forward(*sample)
            guard.check()
