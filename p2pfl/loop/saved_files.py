"""Notices the model files that a script saves inside the block, where the model is not yet the common one.

PyTorch has no hook for saving, and a hook on the module would be pickled into the user's files. `torch.save` is
therefore wrapped while a block is open. The wrapper changes neither the arguments nor the file.
"""

import os
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.loop.optimizers.structure import is_dense_float
from p2pfl.loop.wrapping import wrap_method

_MAX_DEPTH = 4  # of a `state_dict` inside a checkpoint
_Signature = tuple[str, tuple[int, ...]]

_observers: list["SavedFiles"] = []
_wrapper = ExitStack()  # closing it restores `torch.save`
_lock = threading.Lock()


class SavedFiles:
    """The files with a model's weights that one thread has written with `torch.save`."""

    def __init__(self, model: nn.Module, averaged_epoch: Callable[[], int] = lambda: 0) -> None:
        """`averaged_epoch` returns the number of the epoch whose average the model has at the time, or 0."""
        self._averaged_epoch = averaged_epoch
        self._parameters: defaultdict[_Signature, list[Tensor]] = defaultdict(list)
        for name, parameter in model.named_parameters():
            self._parameters[_signature(name, parameter)].append(parameter)
        self._thread: int | None = None
        self.writes: Counter[str] = Counter()  # by path, as the script gave it
        self.epochs: dict[str, int] = {}  # by path: the epoch whose average the file has, or 0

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
        if threading.get_ident() != self._thread:
            return
        if weights := list(self._find_weights(content, _MAX_DEPTH)):
            self.writes[path] += 1
            epoch = self._averaged_epoch()
            self.epochs[path] = epoch if epoch and all(self._is_current(*entry) for entry in weights) else 0

    def _find_weights(self, content: object, depth: int, name: str = "") -> Iterator[tuple[str, Tensor]]:
        if isinstance(content, Tensor) and _signature(name, content) in self._parameters:
            yield name, content
        if depth == 0:
            return
        if isinstance(content, nn.Module):
            content = dict(content.named_parameters())
        if isinstance(content, dict):  # other mappings, such as Hydra's configurations, compute their values
            for key, value in content.items():
                yield from self._find_weights(value, depth - 1, str(key))
        elif isinstance(content, list | tuple):
            for item in content:
                yield from self._find_weights(item, depth - 1)

    def _is_current(self, name: str, saved: Tensor) -> bool:
        """Return whether a saved tensor has the values of a parameter, and not those of a copy such as an EMA."""
        parameters = self._parameters[_signature(name, saved)]
        if not all(map(is_dense_float, (saved, *parameters))):
            return True  # quantized weights are not averaged
        return any(torch.equal(parameter.detach().to(saved.device, saved.dtype), saved) for parameter in parameters)


def _signature(name: str, tensor: Tensor) -> _Signature:
    """Return a tensor's shape, and its name without the prefixes that wrappers add."""
    has_shape = not (tensor.is_nested or nn.parameter.is_lazy(tensor))
    return name.rpartition(".")[2], tuple(tensor.shape) if has_shape else ()


def _save_and_report(save: Callable[..., None], /, obj: object, f: object, *arguments: Any, **keywords: Any) -> None:
    save(obj, f, *arguments, **keywords)
    path = f if isinstance(f, str | os.PathLike) else getattr(f, "name", None)
    if isinstance(path, str | os.PathLike):
        for observer in _observers.copy():
            observer.record(obj, os.fspath(path))
