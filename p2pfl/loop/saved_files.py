"""Notices the model files that a script saves inside the block, where the model is not yet the common one.

PyTorch has no hook for saving, and a hook on the module would be pickled into the user's files. `torch.save` is
therefore wrapped while a block is open. The wrapper changes neither the arguments nor the file.
"""

import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.loop.wrapping import wrap_method

_MAX_DEPTH = 4  # of a `state_dict` inside a checkpoint

_observers: list["SavedFiles"] = []
_wrapper = ExitStack()  # closing it restores `torch.save`
_lock = threading.Lock()


class SavedFiles:
    """The files with a model's weights that one thread has written with `torch.save`."""

    def __init__(self, model: nn.Module) -> None:
        self._signatures = {_signature(name, parameter) for name, parameter in model.named_parameters()}
        self._thread: int | None = None
        self.writes: Counter[str] = Counter()  # by path, as the script gave it

    @property
    def paths(self) -> list[str]:
        """The files that still exist, newest first. Files that were overwritten, such as "best.pt", come before all."""
        existing = [path for path in reversed(self.writes) if Path(path).exists()]
        return sorted(existing, key=lambda path: self.writes[path] == 1)

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Record the files that the current thread saves inside a `with` block."""
        self._thread = threading.get_ident()
        with _lock:
            if not _observers:
                wrap_method(_wrapper, torch, "save", _save_and_report)
                torch.save.__module__ = "torch"  # pickle looks it up there, for scripts that save in another process
            _observers.append(self)
        try:
            yield
        finally:
            with _lock:
                _observers.remove(self)
                if not _observers:
                    _wrapper.close()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore the files that are saved inside a `with` block."""
        thread = self._thread
        self._thread = None
        try:
            yield
        finally:
            self._thread = thread

    def record(self, content: object, path: str) -> None:
        """Record a file if it has tensors with the names and shapes of the model's parameters."""
        if threading.get_ident() == self._thread and self._has_weights(content, _MAX_DEPTH):
            self.writes[path] += 1

    def _has_weights(self, content: object, depth: int, name: str = "") -> bool:
        if isinstance(content, Tensor):
            return _signature(name, content) in self._signatures
        if depth == 0:
            return False
        if isinstance(content, nn.Module):
            content = dict(content.named_parameters())
        if isinstance(content, dict):  # other mappings, such as Hydra's configurations, compute their values
            return any(self._has_weights(value, depth - 1, str(key)) for key, value in content.items())
        return isinstance(content, list | tuple) and any(self._has_weights(item, depth - 1) for item in content)


def _signature(name: str, tensor: Tensor) -> tuple[str, tuple[int, ...]]:
    """Return a tensor's shape, and its name without the prefixes that wrappers add."""
    has_shape = not (tensor.is_nested or nn.parameter.is_lazy(tensor))
    return name.rpartition(".")[2], tuple(tensor.shape) if has_shape else ()


def _save_and_report(save: Callable[..., None], /, obj: object, f: object, *arguments: Any, **keywords: Any) -> None:
    save(obj, f, *arguments, **keywords)
    path = f if isinstance(f, str | os.PathLike) else getattr(f, "name", None)
    if isinstance(path, str | os.PathLike):
        for observer in _observers.copy():
            observer.record(obj, os.fspath(path))
