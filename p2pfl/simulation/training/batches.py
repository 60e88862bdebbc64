"""Counts the steps of simulated peers, and gathers the samples of their batches."""

from collections.abc import Sequence, Sized

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import Examples
from p2pfl.recipe.recipe import Recipe


def steps_per_round(recipe: Recipe, num_samples: int) -> int:
    """Return the number of gradient steps per round for a peer with the given number of samples."""
    return recipe.steps or recipe.epochs * -(-num_samples // recipe.batch_size)


class BlockBatchLoader:
    """A loader that gathers equally large batches of several peers into buffers that it reuses."""

    def __init__(self, examples: Examples, max_samples: int, dtype: torch.dtype, device: torch.device) -> None:
        inputs, targets = examples.inputs, examples.targets
        self._examples = examples
        target_dtype = dtype if targets.is_floating_point() else targets.dtype
        self._inputs = torch.empty(max_samples, *inputs.shape[1:], dtype=dtype, device=device)
        self._targets = torch.empty(max_samples, *targets.shape[1:], dtype=target_dtype, device=device)
        self._array_pairs = []  # (source, buffer), because NumPy copies a few samples faster than PyTorch
        if device.type == "cpu" and {inputs.dtype, targets.dtype} <= {torch.float32, torch.float64, torch.int64}:
            self._array_pairs.append((inputs.numpy(force=True), self._inputs.numpy()))
            self._array_pairs.append((targets.numpy(force=True), self._targets.numpy()))

    def load(self, indices: npt.NDArray[np.int64]) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the inputs and targets of the samples [peers, batch size], which the next call overwrites."""
        inputs, targets = self._inputs[: indices.size], self._targets[: indices.size]
        if self._array_pairs:
            for source, buffer in self._array_pairs:
                buffer[: indices.size] = source.take(indices.ravel(), axis=0)
        else:
            batch_inputs, batch_targets = self._examples.batch(torch.from_numpy(indices.ravel()))
            inputs.copy_(batch_inputs)
            targets.copy_(batch_targets)
        return torch.unflatten(inputs, 0, indices.shape), torch.unflatten(targets, 0, indices.shape)


def max_batch_size(recipe: Recipe, parts: Sequence[Sized]) -> int:
    """Return the size of the largest batch, which is the batch size unless every peer has fewer samples."""
    return min(recipe.batch_size, max(len(part) for part in parts))
