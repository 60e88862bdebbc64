"""Compares each member's collaboratively trained model with its local-only model on test data."""

from collections.abc import Callable, Mapping
from typing import Any, Literal, TypeAlias

import msgspec
import numpy as np
import torch

from p2pfl.data.examples import NO_CLASS, Data, Examples
from p2pfl.learning.inference.binary_metrics import compute_binary_metrics
from p2pfl.learning.verdict.difference import sample_groups

Verdict: TypeAlias = Literal["gains", "loses", "no clear difference"]
Outputs: TypeAlias = Callable[[Examples], torch.Tensor]  # maps a batch of samples to a model's outputs


def paired_verdict(together: torch.Tensor, alone: torch.Tensor, groups: torch.Tensor | None = None) -> Verdict:
    """Decide whether training together is better or worse, given the correct predictions.

    The exact test swaps the two models within whole groups, such as messages. Without groups, it is McNemar's test.
    """
    changes = together.double() - alone.double()
    if groups is not None:
        changes = torch.unique(groups, return_inverse=True)[1].bincount(changes)
    gained, lost = int(changes.clamp(min=0).sum()), -int(changes.clamp(max=0).sum())
    chances = np.eye(1, min(gained, lost) + 1)[0]  # of each total up to the observed one, under random swaps
    for size in changes[changes != 0].abs().long().tolist():
        chances[size:] += chances[:-size]
        chances /= 2
    if 2 * chances.sum() >= 0.05:
        return "no clear difference"
    return "gains" if gained > lost else "loses"


def compare_members(
    data: Data,
    holders: Mapping[str, str],
    together: Callable[[str], Outputs],
    alone: Callable[[str], Outputs | None],
    personalized: Callable[[str], Outputs | None] = lambda name: None,
) -> list[dict[str, Any]]:
    """Compare each member's collaboratively trained model with its local-only model on the test set.

    Args:
        data: Dataset of all members. See `Data.holders`.
        holders: Mapping from each member's name to the data holder whose samples the member trained on.
        together: Function that takes a member's name and returns its collaboratively trained model.
        alone: Function that takes a member's name and returns its local-only model, or None if there is none.
        personalized: The same for a member's personalized model, which is only tested on its own samples.

    Returns:
        One dictionary per member, in the format of `summary.json`. It contains the metrics on the member's own test
        samples and, under "everyone", the metrics on the test samples of all members.
    """
    assert data.train.held_by is not None  # a dataset with holders assigns every sample to one
    assert data.test.held_by is not None
    train_counts = data.train.held_by.bincount(minlength=len(data.holders)).tolist()
    results, groups = [], sample_groups(data.test, data.preparation)
    for name, holder in holders.items():
        holder_index = data.holders.index(holder)
        is_local = data.test.held_by == holder_index
        together_outputs, alone_model = together(name)(data.test), alone(name)
        alone_outputs = None if alone_model is None else alone_model(data.test)
        own = None if alone_outputs is None else alone_outputs[is_local], data.test.targets[is_local], groups[is_local]
        result = {"name": name, "holder": holder, "trained_on": train_counts[holder_index]}
        result |= _compare_outputs(together_outputs[is_local], *own)
        if (tuned_model := personalized(name)) is not None:
            tuned = _compare_outputs(tuned_model(data.test)[is_local], *own)
            result |= {"personalized": tuned["together"], "personalized_verdict": tuned.get("verdict", "")}
        everyone = _compare_outputs(together_outputs, alone_outputs, data.test.targets, groups)
        results.append(result | {"everyone": everyone})
    return results


def figures(outputs: torch.Tensor, targets: torch.Tensor) -> dict[str, float | int | None]:
    """Compute a model's accuracy and, for two classes, the metrics of `learning.inference.binary_metrics`.

    Args:
        outputs: Class scores of shape [n, classes], or [n, classes, k] for sequences.
        targets: Class indices (int64) of shape [n], or [n, k] for sequences. Entries equal to `NO_CLASS` are ignored.
    """
    correct = _is_correct(outputs, targets)
    metrics: dict[str, float | int | None] = {"accuracy": float(correct.double().mean()) if len(correct) else None}
    if outputs.ndim == 2 and outputs.shape[1] == 2:
        metrics |= msgspec.to_builtins(compute_binary_metrics(outputs, targets))
    return metrics


def _compare_outputs(
    together_outputs: torch.Tensor, alone_outputs: torch.Tensor | None, targets: torch.Tensor, groups: torch.Tensor
) -> dict[str, Any]:
    result: dict[str, Any] = {"tested_on": len(targets), "together": figures(together_outputs, targets)}
    if alone_outputs is not None:
        result["alone"] = figures(alone_outputs, targets)
        units = groups[(targets != NO_CLASS).nonzero()[:, 0]]
        result["verdict"] = paired_verdict(
            _is_correct(together_outputs, targets), _is_correct(alone_outputs, targets), units
        )
    return result


def _is_correct(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return a boolean tensor that marks the correct predictions, skipping targets equal to `NO_CLASS`."""
    return (outputs.argmax(1) == targets)[targets != NO_CLASS]
