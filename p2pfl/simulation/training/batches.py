"""Counts the steps of simulated peers, and gathers the samples of their batches."""

from collections.abc import Sequence, Sized

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import Examples
from p2pfl.recipe.recipe import Recipe

_MAX_PRECONVERTED_BYTES = 64 << 20  # size limit for a preconverted copy of all inputs


def steps_per_round(recipe: Recipe, num_samples: int) -> int:
    """Return the number of gradient steps per round for a peer with the given number of samples."""
    return recipe.steps or recipe.epochs * -(-num_samples // recipe.batch_size)


class InputGatherer:
    """A helper that copies input samples into a caller's buffer without allocating, scaled as a learner scales them."""

    def __init__(self, examples: Examples, max_samples: int, dtype: torch.dtype, device: torch.device) -> None:
        """Allocate a staging buffer for up to `max_samples` samples, which will be converted to `dtype` on `device`."""
        self.max_samples = max_samples
        self._inputs = examples.inputs.reshape(len(examples), -1)
        self._staging = torch.empty(max_samples, self._inputs.shape[1], dtype=self._inputs.dtype)
        self._dtype, self._device = dtype, device
        self._is_cpu_float32 = dtype == torch.float32 and device.type == "cpu"

    def gather(self, indices: torch.Tensor, out: torch.Tensor) -> None:
        """Copy the selected inputs, flattened, into `out` [samples, features], scaling uint8 values to [0, 1]."""
        raw = torch.index_select(self._inputs, 0, indices, out=self._staging[: len(indices)])
        if raw.dtype != torch.uint8:
            out.copy_(raw)
        elif self._is_cpu_float32:
            torch.div(raw, 255, out=out)
        else:  # divide in float32, as a learner does
            out.copy_(raw.float().div_(255))

    def preconvert_inputs(self, width: int) -> torch.Tensor | None:
        """Return all inputs as one zero-padded float tensor [samples, width], so that gathering takes a single copy.

        Returns None if the tensor would be too large or the device is not the CPU.
        """
        count, features = self._inputs.shape
        if self._device.type != "cpu" or count * width * self._dtype.itemsize > _MAX_PRECONVERTED_BYTES:
            return None
        converted = torch.zeros(count, width, dtype=self._dtype)
        for indices in torch.split(torch.arange(count), self.max_samples):
            self.gather(indices, converted[int(indices[0]) : int(indices[-1]) + 1, :features])
        return converted


class BlockBatchLoader:
    """A loader that gathers equally large batches of several peers into buffers that it reuses."""

    def __init__(self, examples: Examples, max_samples: int, dtype: torch.dtype, device: torch.device) -> None:
        inputs, targets = examples.inputs, examples.targets
        self._all_targets = targets
        self._gatherer = InputGatherer(examples, max_samples, dtype, device)
        target_dtype = dtype if targets.is_floating_point() else targets.dtype
        self._inputs = torch.empty(max_samples, *inputs.shape[1:], dtype=dtype, device=device)
        self._targets = torch.empty(max_samples, *targets.shape[1:], dtype=target_dtype, device=device)
        self._views: dict[tuple[int, int], tuple[torch.Tensor, torch.Tensor]] = {}
        self._array_pairs = []  # (source, buffer), because NumPy copies a few samples faster than PyTorch
        if device.type == "cpu" and {inputs.dtype, targets.dtype} <= {torch.float32, torch.float64, torch.int64}:
            self._array_pairs.append((inputs.numpy(force=True), self._inputs.numpy()))
            self._array_pairs.append((targets.numpy(force=True), self._targets.numpy()))

    def load(self, indices: npt.NDArray[np.int64], peers: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the inputs and the targets [peers, batch size, …], which the next call overwrites."""
        count = len(indices)
        if self._array_pairs:
            for source, buffer in self._array_pairs:
                buffer[:count] = source.take(indices, axis=0)
        else:
            index = torch.from_numpy(indices)
            self._gatherer.gather(index, self._inputs[:count].view(count, -1))
            self._targets[:count].copy_(self._all_targets[index])
        shape = (peers, count // peers)
        if shape not in self._views:
            inputs = torch.unflatten(self._inputs[:count], 0, shape)
            self._views[shape] = inputs, torch.unflatten(self._targets[:count], 0, shape)
        return self._views[shape]


def max_batch_size(recipe: Recipe, parts: Sequence[Sized]) -> int:
    """Return the size of the largest batch, which is the batch size unless every peer has fewer samples."""
    return min(recipe.batch_size, max(len(part) for part in parts))
