"""Checks that a custom model and loss are suitable for DP-SGD, which treats every sample on its own."""

import copy
import math
from contextlib import suppress
from typing import Any

import torch
from torch import nn

from p2pfl.data.examples import Examples
from p2pfl.data.nested import tensors_in
from p2pfl.errors import DataError, ModelError
from p2pfl.learning.learner import Loss
from p2pfl.learning.modules import copy_module, preserve_rng_state
from p2pfl.learning.step.dry_run import trial_batch
from p2pfl.learning.step.loss import BatchLoss

_CHECKED_SAMPLES = 128  # enough to include rare targets, such as the events of a survival study
_MIN_GROUP_SIZE = 8
_RELATIVE_TOLERANCE = 1e-3


def keeping_class_weights(loss: Any) -> Loss | None:
    """Return a loss in which class weights also apply to a single sample.

    PyTorch divides a weighted mean by the sum of the weights, which would cancel the weight of a single sample.
    """
    if not isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss) or loss.weight is None or loss.reduction != "mean":
        return loss  # type: ignore[no-any-return]
    unreduced = copy.deepcopy(loss)
    unreduced.reduction, unreduced.weight = "none", loss.weight / loss.weight.mean()
    return lambda outputs, targets: unreduced(outputs, targets).mean()


def check_loss_decomposes(step: BatchLoss, examples: Examples, batch_size: int) -> None:
    """Raise `ModelError` unless the loss of a batch is the mean or the sum of the losses of its samples.

    For sequences and masks, a weighted mean is enough, because samples differ in their number of scored positions.
    """
    spread = torch.linspace(0, len(examples) - 1, min(len(examples), _CHECKED_SAMPLES), dtype=torch.float64).long()
    groups = -(-len(spread) // max(batch_size, _MIN_GROUP_SIZE))
    for indices in (spread[start::groups] for start in range(groups)):
        with suppress(DataError), torch.no_grad():  # samples that cannot form a batch are always taken on their own
            whole, targets = _loss_at(step, examples, indices)
            losses = [loss for index in indices if not math.isnan(loss := _loss_at(step, examples, index[None])[0])]
            candidates = (sum(losses), sum(losses) / max(1, len(losses)))
            is_masked = any(t.ndim > 1 and (not t.is_floating_point() or t.isnan().any()) for t in tensors_in(targets))
            if math.isnan(whole) or any(math.isclose(whole, c, rel_tol=_RELATIVE_TOLERANCE) for c in candidates):
                continue
            if not (is_masked and losses and min(losses) <= whole <= max(losses)):
                raise ModelError(
                    "sample-level differential privacy computes the loss of each sample on its own, but this loss "
                    f"combines the samples of a batch: it is {whole:.4g} for a batch, and {candidates[1]:.4g} on "
                    "average for the same samples alone. Use a loss that is a mean over samples, or set dp_unit = peer."
                )


def _loss_at(step: BatchLoss, examples: Examples, indices: torch.Tensor) -> tuple[float, Any]:
    """Return the loss and the targets of a batch. Each sample is read in the same way, alone or in a batch."""
    samples = []
    for index in indices:
        with preserve_rng_state(step.device, seed=int(index)):
            samples.append(examples.batch(index[None]))
    inputs, targets = step.prepare(*(join_samples(samples) or examples.batch(indices)))
    try:
        return float(step(inputs, targets)), targets
    except Exception as error:  # a custom loss can raise any exception
        raise ModelError(
            "sample-level differential privacy computes the loss of each sample on its own, but the loss failed on a "
            f"batch of size {len(indices)}: {error}"
        ) from error


def join_samples(samples: list[tuple[Any, Any]]) -> tuple[torch.Tensor, torch.Tensor] | None:
    """Join batches of one sample into one batch, or return None unless they are tensors of equal shapes."""
    are_tensors = all(isinstance(part, torch.Tensor) and part.shape[:1] == (1,) for pair in samples for part in pair)
    if not are_tensors or len({(inputs.shape, targets.shape) for inputs, targets in samples}) != 1:
        return None
    return torch.cat([inputs for inputs, _ in samples]), torch.cat([targets for _, targets in samples])


def check_state_ignores_data(step: BatchLoss, examples: Examples) -> None:
    """Raise `ModelError` if the forward pass writes values that depend on the samples into the model.

    Such values would be sent to other peers without noise.
    """
    states = []
    for index in (0, len(examples) - 1):
        trial = step.for_model(copy_module(step.model).train())
        with preserve_rng_state(step.device, seed=0):
            trial.forward(*trial.prepare(*trial_batch(examples.subset(torch.tensor([index])), 1)))
        states.append(trial.model.state_dict())
    for name, values in states[0].items():
        if isinstance(values, torch.Tensor) and not torch.equal(values, states[1][name]):
            raise ModelError(
                f"the model's forward pass stores values from the samples in {name!r}, which sample-level differential "
                "privacy cannot protect. Remove this update, or set dp_unit = peer."
            )
