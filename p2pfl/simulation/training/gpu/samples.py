"""Keeps the training samples on a GPU, so that drawing a batch copies nothing from main memory."""

from functools import partial
from typing import Any

import torch

from p2pfl.data.examples import Examples, scale_pixels
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.nested import map_tensors, tensors_in
from p2pfl.data.sparse_examples import SparseExamples
from p2pfl.learning.devices import free_memory_bytes, is_gpu, to_device

_USABLE_MEMORY = 0.25  # of the free memory; the rest is for the models


class DeviceSamples:
    """Samples that are tensors in memory. They stay in main memory if they would take too much of the GPU's.

    Attributes:
        device: The device that stores the samples.
    """

    def __init__(self, examples: Examples, device: torch.device) -> None:
        self._has_pixels = not isinstance(examples, LazyExamples)
        self._sparse = examples if isinstance(examples, SparseExamples) else None
        tensors = examples.tensors() if self._sparse is None else (None, examples.targets)
        sample_bytes = sum(tensor.nbytes for tensor in tensors_in(tensors))
        fits = is_gpu(device) and sample_bytes <= _USABLE_MEMORY * free_memory_bytes(device)
        self.device = device if fits and self._sparse is None else torch.device("cpu")
        self._inputs, self._targets = map_tensors(partial(to_device, device=self.device), tensors)

    def inputs(self, indices: torch.Tensor) -> Any:
        """Return the inputs of `Examples.batch`. `indices` must be on `device`."""
        if self._sparse is not None:
            return self._sparse.select_inputs(indices)
        inputs = map_tensors(lambda tensor: tensor.index_select(0, indices), self._inputs)
        return scale_pixels(inputs) if self._has_pixels else inputs

    def batch(self, indices: torch.Tensor) -> tuple[Any, Any]:
        """Return the result of `Examples.batch`. `indices` must be on `device`."""
        return self.inputs(indices), map_tensors(lambda tensor: tensor.index_select(0, indices), self._targets)
