"""Defines the weight of each training sample in the peers' joint objective."""

import numpy as np
import torch

from p2pfl.simulation.setup.problem import Problem


def group_samples_by_weight(problem: Problem) -> list[tuple[torch.Tensor, float]]:
    """Return the indices and the total weight of each group of training samples that count equally.

    The objective is the mean over peers of their mean losses, or the mean over samples if peers are weighted by size.
    """
    parts = [part for part in problem.parts if len(part)]
    if problem.recipe.sample_weight_fn is not None:
        return [(torch.from_numpy(np.concatenate(parts)), 1.0)]
    parts_by_size: dict[int, list[np.ndarray]] = {}
    for part in sorted(parts, key=len):
        parts_by_size.setdefault(len(part), []).append(part)
    return [(torch.from_numpy(np.concatenate(group)), len(group) / len(parts)) for group in parts_by_size.values()]


def sample_weights(problem: Problem) -> torch.Tensor:
    """Return the float64 weight of every sample in the training set, which is 0 if no peer trains on it."""
    weights = torch.zeros(len(problem.data.train), dtype=torch.float64)
    for indices, weight in group_samples_by_weight(problem):
        np.add.at(weights.numpy(), indices.numpy(), weight / len(indices))
    return weights
