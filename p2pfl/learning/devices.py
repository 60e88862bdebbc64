"""Selects the compute device and handles device differences in dtypes and random number generators."""

import math
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeAlias

import torch

from p2pfl.errors import ModelError, UsageError

_DEVICES_WITHOUT_FLOAT64 = frozenset({"mps"})  # Apple's GPUs
_SINGLE_THREADED_DEVICES = frozenset({"mps"})  # these crash if two threads of a process use them at once

# The (get_state, set_state, manual_seed) functions of a default random number generator.
GeneratorFunctions: TypeAlias = tuple[
    Callable[[], torch.Tensor], Callable[[torch.Tensor], object], Callable[[int], object]
]


def choose_device(device: str) -> str:
    """Return the requested device after checking that it is available, or the best available device for `auto`.

    Args:
        device: A PyTorch device name such as `cpu`, `cuda:1` or `mps`. `auto` prefers CUDA, then MPS, then the CPU.

    Raises:
        UsageError: The device is not available on this machine.
    """
    gpus = {kind: count for kind, count in _gpu_counts().items() if count}
    if device == "auto":
        return next(iter(gpus), "cpu")
    kind, separator, index = device.partition(":")
    count = math.inf if kind == "cpu" else gpus.get(kind, 0)
    if not count or (separator and not (re.fullmatch(r"0|[1-9][0-9]{0,2}", index) and int(index) < count)):
        names = [name if number == 1 else f"{name}:0 to {name}:{number - 1}" for name, number in gpus.items()]
        raise UsageError(
            f"device {device!r} is not available on this machine. Available devices: {', '.join(['cpu', *names])}."
        )
    return device


def choose_device_for_dtype(device: str, dtype_name: str) -> torch.device:
    """Choose a device like `choose_device`, but use the CPU for `auto` if the GPU does not support the dtype.

    Raises:
        UsageError: The requested device is not available or does not support the dtype.
    """
    chosen = torch.device(choose_device(device))
    if dtype_name != "float64" or widest_float_dtype(chosen) == torch.float64:
        return chosen
    if device != "auto":
        raise UsageError(
            f"dtype is float64, which device {device} does not support. Use --dtype float32 or --device cpu."
        )
    return torch.device("cpu")


def _gpu_counts() -> dict[str, int]:
    """Return the number of usable GPUs of each device type, with the preferred type first."""
    return {
        "cuda": torch.cuda.device_count() if torch.cuda.is_available() else 0,
        "mps": int(torch.backends.mps.is_available()),
    }


def widest_float_dtype(device: torch.device) -> torch.dtype:
    """Return the most precise floating-point dtype that the device supports."""
    return torch.float32 if device.type in _DEVICES_WITHOUT_FLOAT64 else torch.float64


def is_thread_safe(device: torch.device) -> bool:
    """Return whether several threads may use the device at the same time."""
    return device.type not in _SINGLE_THREADED_DEVICES


def check_dtype_supported(dtype: torch.dtype, device: torch.device) -> None:
    """Raise `ModelError` if the device does not support the model's dtype."""
    if dtype == torch.float64 != widest_float_dtype(device):
        raise ModelError(
            f"the model uses float64, which the {device.type} device does not support. Use the cpu device, or convert "
            "the model with model.float()."
        )


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Move a tensor to a device, casting float64 to float32 if the device does not support float64."""
    return tensor.to(device, widest_float_dtype(device) if tensor.dtype == torch.float64 else tensor.dtype)


@contextmanager
def fork_default_rng(device: torch.device, seed: int | None = None) -> Iterator[None]:
    """Save the default random number generator states of the CPU and the device, and restore them on exit.

    If `seed` is provided, the generators are seeded with it on entry.
    """
    generators = default_generators(device)
    states = [get_state() for get_state, _, _ in generators]
    try:
        if seed is not None:
            for _, _, manual_seed in generators:
                manual_seed(seed)
        yield
    finally:
        for (_, set_state, _), state in zip(generators, states, strict=True):
            set_state(state)


def default_generators(device: torch.device) -> list[GeneratorFunctions]:
    """Return the default random number generators of the CPU and the device."""
    generator = torch.default_generator
    return [(generator.get_state, generator.set_state, generator.manual_seed), *_device_generators(device)]


def _device_generators(device: torch.device) -> list[GeneratorFunctions]:
    if device.type == "cpu":
        return []
    module = torch.get_device_module(device)
    if device.type == "cuda":  # `torch.cuda.manual_seed` seeds the current GPU, which may be another one
        current_index = module.current_device()  # also initializes CUDA, which creates the generators
        generator = module.default_generators[current_index if device.index is None else device.index]
        return [(generator.get_state, generator.set_state, generator.manual_seed)]
    return [(module.get_rng_state, module.set_rng_state, module.manual_seed)]
