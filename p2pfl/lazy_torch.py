"""Provides `torch` and `Tensor` without importing PyTorch until they are used, because that import takes seconds.

The modules that validating a recipe needs import both names from here. Commands that train nothing then start quickly.
"""

import gc
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch
    from torch import Tensor
else:

    class _LazyTorch:
        def __getattr__(self, name: str) -> Any:
            import torch

            return getattr(torch, name)

    class _TensorType(type):
        def __instancecheck__(cls, value: object) -> bool:
            return isinstance(value, torch.Tensor)

        def __subclasscheck__(cls, subclass: type) -> bool:
            return issubclass(subclass, torch.Tensor)

        def __call__(cls, *args: Any, **kwargs: Any) -> Any:
            return torch.Tensor(*args, **kwargs)

        def __getattr__(cls, name: str) -> Any:
            if name.startswith("_"):  # `typing` looks for such names
                raise AttributeError(name)
            return getattr(torch.Tensor, name)

    class Tensor(metaclass=_TensorType):
        """A stand-in for `torch.Tensor`, which annotations can use without importing PyTorch."""

    torch = _LazyTorch()

__all__ = ["Tensor", "import_for_command", "import_with_torch", "on_cpu", "torch"]


def on_cpu(values: Any) -> Any:
    """Detach a tensor, or those in nested lists, and move it to the CPU for NumPy. Other values stay as they are."""
    if type(values) in (list, tuple):
        if set(map(type, values)) <= {bool, int, float, str}:  # avoids a call for each number
            return values
        return type(values)(map(on_cpu, values))
    return values.detach().cpu() if hasattr(type(values), "detach") else values


def import_with_torch(*modules: str) -> None:
    """Import PyTorch and some modules with `import_for_command`."""
    import_for_command("torch", *modules)


def import_for_command(library: str, *modules: str) -> None:
    """Import a large library and some modules for the rest of a command, without garbage collection in between."""
    is_slow = library not in sys.modules and gc.isenabled()
    if is_slow:
        gc.disable()
    try:
        for name in (library, *modules):
            import_module(name)
    finally:
        if is_slow:
            gc.freeze()
            gc.enable()
