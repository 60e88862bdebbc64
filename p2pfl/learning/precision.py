"""Turns off TF32 and the other settings with which PyTorch rounds float32 operands to fewer bits."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any

import torch

from p2pfl.errors import suppress_warnings
from p2pfl.learning.devices import is_gpu
from p2pfl.runtime.random_state import DEFAULT_RNG_LOCK

_REDUCED_PRECISIONS = ("tf32", "bf16")


@contextmanager
def full_float32_precision() -> Iterator[None]:
    """Compute with all bits of float32 in the `with` block, and restore the user's settings on exit.

    PyTorch has older flags and a newer setting per operation. Reading an older flag, as `torch.compile` does, raises an
    error if the two disagree. Both are therefore changed, unless the user has already made them disagree.
    """
    backends: Any = torch.backends
    cudnn, mkldnn = backends.cudnn, backends.mkldnn
    operations = (backends.cuda.matmul, cudnn.conv, cudnn.rnn, mkldnn.matmul, mkldnn.conv, mkldnn.rnn)
    # The settings apply to the whole process, so no other peer may train in the meantime.
    with DEFAULT_RNG_LOCK, suppress_warnings(".*TF32"), ExitStack() as on_exit:
        # These are restored last, because the older flags overwrite them.
        try:  # only this keeps cuDNN's default, which a parent overrides
            on_exit.callback(backends._set_fp32_precision_state, backends._get_fp32_precision_state())
        except AttributeError:
            for operation in operations:
                on_exit.callback(_restore, operation, operation.fp32_precision)
        with suppress(RuntimeError):
            if (precision := torch.get_float32_matmul_precision()) != "highest":
                torch.set_float32_matmul_precision("highest")
                on_exit.callback(torch.set_float32_matmul_precision, precision)
        with suppress(RuntimeError):
            if cudnn.allow_tf32:
                cudnn.allow_tf32 = False
                on_exit.callback(setattr, cudnn, "allow_tf32", True)
        for operation in operations:
            if operation.fp32_precision in _REDUCED_PRECISIONS:
                operation.fp32_precision = "ieee"
        yield


def full_precision_on_gpu(device: torch.device) -> AbstractContextManager[None]:
    """Return `full_float32_precision` for a GPU, which uses TF32 unasked, and leave the settings alone for the CPU."""
    return full_float32_precision() if is_gpu(device) else nullcontext()


def _restore(operation: Any, precision: str) -> None:
    if operation.fp32_precision == precision and precision not in _REDUCED_PRECISIONS:
        return
    operation.fp32_precision = "none"  # inherits from the backend, which may be where the user has set it
    if operation.fp32_precision != precision:
        operation.fp32_precision = precision
