"""Adapts the copies of the model that Lightning's callbacks for weight averaging (SWA and EMA) keep.

Such a copy follows the peer's own weights, and replaces them at the end. The last round then averages the peers'
copies. `WeightAveraging` also validates and saves its copy, and gets a second one for that, which follows the shared
model.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from p2pfl.loop.peer import LoopPeer
from p2pfl.loop.wrapping import wrap_method

_CALLBACK_CLASSES = {"StochasticWeightAveraging", "WeightAveraging"}


def averages_weights(callback: object) -> bool:
    """Return whether a callback is one of Lightning's for weight averaging."""
    known = [kind for kind in type(callback).__mro__ if kind.__name__ in _CALLBACK_CLASSES]
    if any(kind.__module__.startswith(("lightning.", "pytorch_lightning.")) for kind in known):
        return True
    return bool(known) and hasattr(callback, "_average_model")  # the user's copy of such a class


class AveragedCopy:
    """The copy of the model in one callback. Create it before the peer starts."""

    def __init__(self, callback: Any, model: nn.Module) -> None:
        self._callback = callback
        self._model = model
        self._own = callback._average_model
        self._shared: AveragedModel | None = None
        self._module: nn.Module = self._own.module if isinstance(self._own, AveragedModel) else self._own
        self._initial = [parameter.detach().to("cpu", copy=True) for parameter in model.parameters()]
        self._start_buffers: dict[str, Tensor] = {}

    def start(self, peer: LoopPeer, stack: ExitStack) -> None:
        """Discard the copy if the run's weights have replaced the model's, and start to follow the shared model."""
        if not all(
            map(torch.equal, self._initial, (parameter.cpu() for parameter in self._model.parameters()), strict=False)
        ):
            self._restart()
        self._initial.clear()
        if not isinstance(self._own, AveragedModel):
            return
        for name, buffer in self._model.named_buffers():
            if buffer.layout == torch.strided:
                self._start_buffers[name] = buffer.clone()
        shared = deepcopy(self._own)
        self._shared = shared

        def update_both(update_own: Callable[[nn.Module], None], model: nn.Module) -> None:
            update_own(model)
            if peer.is_open:
                with peer.shared_weights():
                    shared.update_parameters(model)

        wrap_method(stack, self._own, "update_parameters", update_both)

    @contextmanager
    def shared_weights(self) -> Iterator[None]:
        """Give the callback the copy that follows the shared model, inside the block."""
        if self._shared is not None:
            self._callback._average_model = self._shared
        try:
            yield
        finally:
            self._callback._average_model = self._own

    def restore_constants(self) -> None:
        """Remove the rounding errors of a moving average from frozen parameters and constant buffers."""
        for copied, parameter in zip(self._module.parameters(), self._model.parameters(), strict=False):
            if not parameter.requires_grad:
                copied.detach().copy_(parameter)
        for name, buffer in self._start_buffers.items():
            if torch.equal(buffer, self._model.get_buffer(name)):
                self._module.get_buffer(name).copy_(buffer)

    def load_model(self) -> None:
        """Overwrite the copy with the model's weights."""
        for copied, tensor in zip(_tensors(self._module), _tensors(self._model), strict=False):
            copied.detach().copy_(tensor.detach())

    def _restart(self) -> None:
        self.load_model()
        if isinstance(self._own, AveragedModel):
            self._own.n_averaged.zero_()
        else:
            self._callback._init_n_averaged = 0


def _tensors(module: nn.Module) -> Iterator[Tensor]:
    return chain(module.parameters(), module.buffers())
