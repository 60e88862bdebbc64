"""Chooses how much of a large tensor one operation processes."""

from p2pfl.lazy_torch import torch

_GPU_FACTOR = 128  # a larger value saves calls, and needs more memory for temporary tensors


def chunk_size_on(device: "torch.device", cpu_size: int) -> int:
    """Enlarge a size that suits a CPU's cache for a GPU, on which the number of calls matters instead."""
    return cpu_size if device.type == "cpu" else cpu_size * _GPU_FACTOR
