"""Makes models and tensors sendable to workers without monkey-patching PyTorch."""

import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Self, overload

import torch
from torch import nn

from p2pfl.errors import UnusedInput
from p2pfl.grid.remote.location_errors import invalid_location_error
from p2pfl.grid.remote.placement import Placement
from p2pfl.grid.remote.tensors import RemoteTensor, make_gradient_hook, wrap_local_tensor
from p2pfl.grid.remote.workers import Location, RemoteWorker, RemoteWorkerGroup
from p2pfl.learning.devices import is_gpu
from p2pfl.learning.modules import module_device

_ONEDNN_LOCK = threading.RLock()  # guards PyTorch's oneDNN setting, which all threads share


class SendableModule(nn.Module):
    """A module that can be moved to workers, along with its gradients and optimizer state."""

    _placement: Placement

    @property
    def location(self) -> Location | None:
        """The worker or worker group that the module is on, or None if the module is local."""
        return self._placement.location

    def send(self, location: Location) -> Self:
        """Move the module to a worker or worker group and return `self`.

        The weights are transferred lazily, when they are next used.

        Raises:
            UsageError: `location` is not a worker. If it is a private dataset, the message shows how to propose the
                training instead.
        """
        if not isinstance(location, RemoteWorker | RemoteWorkerGroup):
            raise invalid_location_error(self, location)
        self._placement.move_to(location)
        return self

    def get(self) -> Self:
        """Move the module back to the local process and return `self`. The weights are transferred on next use."""
        self._placement.move_to(None)
        return self

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """Return the state dict as ordinary local tensors, fetching them from the worker if necessary."""
        state = super().state_dict(*args, **kwargs)
        for name, value in state.items():
            if isinstance(value, RemoteTensor):
                state[name] = value.get()
        return state

    def load_state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """Load a state dict into the module, whether the module is local or on a worker."""
        previous_location = self._placement.location
        self._placement.move_to(None)
        try:
            return super().load_state_dict(*args, **kwargs)
        finally:
            self._placement.move_to(previous_location)

    def _apply(self, fn: Callable[[torch.Tensor], torch.Tensor], recurse: bool = True) -> Any:
        """Convert the tensors, as `to` and `cuda` do, and warn if the target is a GPU."""
        _warn_if_gpu(fn(torch.empty(0)).device)
        return super()._apply(fn, recurse)  # type: ignore[no-untyped-call]  # untyped in torch


def _warn_if_gpu(device: torch.device) -> None:
    if is_gpu(device):
        message = (
            f"a sendable model stays on the CPU, also after get(), and not on {device}. Give it inputs on the CPU, or "
            "load its state_dict() into a model on the GPU."
        )
        warnings.warn(message, UnusedInput, stacklevel=3)


@overload
def sendable(thing: nn.Module) -> SendableModule: ...
@overload
def sendable(thing: torch.Tensor) -> RemoteTensor: ...
def sendable(thing: nn.Module | torch.Tensor) -> SendableModule | RemoteTensor:
    """Add `send`, `get` and `location` to a model or tensor, for use with workers that hold simulated or mock data.

    A model is modified in place and keeps its class and methods. Create its optimizer once, after this call. The
    optimizer state then moves with the model.

    With any optimizer, sending a model from worker to worker gives the same result as training locally on the same
    batches. On a worker group, each worker computes the gradient of its own batch, and the optimizer receives their
    mean. This equals one step on the combined batch, even with momentum or Adam, because all workers have the same
    optimizer state. (Averaging the models after the step would be equivalent only for plain SGD.) Buffers, such as
    batch norm statistics, are taken from the first worker.

    Args:
        thing: The model or tensor to make sendable.
    """
    if isinstance(thing, torch.Tensor):
        return wrap_local_tensor(thing.detach(), None)
    if isinstance(thing, SendableModule):
        return thing
    _warn_if_gpu(module_device(thing))
    placement = Placement()
    hook = make_gradient_hook(placement)
    converted: dict[int, nn.Parameter] = {}  # preserves tied parameters
    for module in thing.modules():
        for name, parameter in list(nn.Module.named_parameters(module, recurse=False, remove_duplicate=False)):
            if id(parameter) not in converted:
                sendable_parameter = nn.Parameter(
                    wrap_local_tensor(parameter.detach(), placement), parameter.requires_grad
                )
                if parameter.requires_grad:
                    sendable_parameter.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]  # untyped in torch
                converted[id(parameter)] = sendable_parameter
            setattr(module, name, converted[id(parameter)])  # a recurrent layer also updates its list of weights
        for name, buffer in list(nn.Module.named_buffers(module, recurse=False, remove_duplicate=False)):
            setattr(module, name, wrap_local_tensor(buffer, placement))
        adapt_recurrent_layer(module)
    original_class = type(thing)
    thing.__class__ = type(
        original_class.__name__, (SendableModule, original_class), {"__module__": original_class.__module__}
    )
    assert isinstance(thing, SendableModule)
    thing._placement = placement
    return thing


class RemoteRecurrent(nn.Module):
    """A mixin for recurrent layers and cells that creates the hidden state on the same worker as the input.

    By default, PyTorch would create the initial state locally and use operations that workers do not support.
    """

    def forward(self, input: Any, hx: Any = None) -> Any:
        """Run the recurrent layer on a local or remote input. The initial hidden state `hx` defaults to zeros."""
        layer_forward: Any = super().forward
        if not isinstance(input, RemoteTensor):
            return layer_forward(input, hx)
        state = initial_hidden_state(self, input) if hx is None else hx
        if not getattr(self, "batch_first", False):
            with _onednn_disabled():
                return layer_forward(input, state)
        is_batched = input.ndim == 3
        # Otherwise PyTorch would reshape the output in place, which remote tensors do not support.
        self.batch_first = False
        try:
            with _onednn_disabled():
                output, state = layer_forward(input.transpose(0, 1) if is_batched else input, state)
        finally:
            self.batch_first = True
        return output.transpose(0, 1) if is_batched else output, state


def initial_hidden_state(layer: nn.Module, input: torch.Tensor) -> Any:
    """Return the all-zero initial hidden state of a recurrent layer, on the same worker as `input`."""
    width: Any = layer.hidden_size
    if isinstance(layer, nn.RNNCellBase):
        state = input.new_zeros(*input.shape[:-1], width)
        return (state, state) if isinstance(layer, nn.LSTMCell) else state
    assert isinstance(layer, nn.RNNBase)
    depth = layer.num_layers * (2 if layer.bidirectional else 1)
    batch_shape = () if input.ndim == 2 else (input.shape[0 if layer.batch_first else 1],)
    state = input.new_zeros(depth, *batch_shape, layer.proj_size or width)
    return (state, input.new_zeros(depth, *batch_shape, width)) if isinstance(layer, nn.LSTM) else state


@contextmanager
def _onednn_disabled() -> Iterator[None]:
    """Temporarily disable oneDNN, whose fused LSTM operation is not supported by workers."""
    onednn: Any = torch.backends.mkldnn
    with _ONEDNN_LOCK:  # otherwise a thread could save and later restore another thread's temporary value
        # Unlike an assignment, this works after `disable_global_flags`. None leaves a flag unchanged.
        was_enabled, *_ = onednn.set_flags(False, None, None, None)
        try:
            yield
        finally:
            onednn.set_flags(was_enabled, None, None, None)


def adapt_recurrent_layer(layer: nn.Module) -> None:
    """Add the `RemoteRecurrent` mixin to a recurrent layer in place. Other layers are left unchanged.

    The layer's parameters must already be sendable.
    """
    if isinstance(layer, nn.RNNBase | nn.RNNCellBase):
        original_class = type(layer)
        layer.__class__ = type(
            original_class.__name__, (RemoteRecurrent, original_class), {"__module__": original_class.__module__}
        )
