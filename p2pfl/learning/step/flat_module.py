"""Stores a module's shared tensors in one flat vector, and checks that training does not modify other tensors."""

from collections.abc import Iterator
from typing import cast

import torch
from torch import nn

from p2pfl.errors import ModelError
from p2pfl.learning.devices import check_dtype_supported
from p2pfl.types import Buffers
from p2pfl.vectors.layout import (
    ModelLayout,
    Vector,
    clamp_running_variances,
    dense_state_names,
    find_tensor,
    is_half,
    module_layout,
    submodule,
)
from p2pfl.vectors.quantized import is_quantized


class FlatModule:
    """A wrapper that turns a module's parameters and shared buffers into views of one flat vector.

    Attributes:
        module: The user's module, moved to the device.
        layout: The layout of the module's tensors in the vector.
        vector: The flat vector on the device. Training modifies it in place, and `sync` adds any other changes.
        buffers: The names of the module's buffers that are stored in the vector.
    """

    def __init__(self, module: nn.Module, device: torch.device, buffers: Buffers) -> None:
        """Move a module to the device and store its tensors in a flat vector.

        Raises:
            ModelError: `module_layout` rejects the module, or the device does not support its dtype.
        """
        self._buffer_mode = buffers
        has_half_precision = any(is_half(parameter.dtype) for parameter in module.parameters())
        check_dtype_supported(module_layout(module, buffers).torch_dtype, device)
        for tensor in (*module.parameters(), *module.buffers()):  # also those outside the vector
            check_dtype_supported(tensor.dtype, device)
        self.module = module.to(device)
        self._set_layout(module_layout(module, buffers, include_frozen=not has_half_precision), device)
        self.buffers = [name for name, _ in self.layout.tensors[len(self.layout.tensors) - self.layout.buffers :]]

    def load(self, vector: Vector) -> None:
        """Load the module's parameters and shared buffers from a flat vector."""
        self.vector.copy_(vector)
        for view, tensor in self._detached_tensors():
            _attach(tensor, view)
        if self.buffers:
            clamp_running_variances(self.module)

    def sync(self) -> None:
        """Update the vector from the tensors that the module has replaced, for example by assigning to `.data`."""
        for view, tensor in self._detached_tensors():
            view.copy_(tensor.detach().clone())  # the tensor may be another view of the same memory
            _attach(tensor, view)
        for name, (owner, attribute) in self._constants.items():
            self._rest[name] = getattr(owner, attribute).detach()

    def leave_out_frozen(self, leave: bool) -> bool:
        """Exclude frozen parameters from the flat vector, or include them, and return whether the layout changed."""
        layout = module_layout(self.module, self._buffer_mode, include_frozen=not leave)
        if layout == self.layout:
            return False
        self._set_layout(layout, self.vector.device)
        return True

    def move_into(self, vector: Vector) -> None:
        """Use the given vector [size] from now on, after copying the module's tensors into it."""
        self.vector = vector
        self._views = [(name, view, *self._locate(name)) for name, view in self.layout.views(vector).items()]
        self.sync()

    def release(self) -> None:
        """Give each of the module's tensors its own storage again. `load` and `sync` reverse this."""
        for tensor in (*self.module.parameters(), *self.module.buffers()):
            if tensor.layout == torch.strided and tensor.untyped_storage().nbytes() > tensor.nbytes:
                tensor.data = tensor.detach().clone()

    def _set_layout(self, layout: ModelLayout, device: torch.device) -> None:
        """Allocate a new flat vector, copy the module's tensors into it, and make the tensors views of it."""
        self.layout = layout
        self._rest = cast(dict[str, torch.Tensor | str], (layout.whole or layout).rest)  # what is saved with the vector
        self._constants = {
            name: self._locate(name)
            for name, buffer in self.module.named_buffers()
            if isinstance(self._rest.get(name), torch.Tensor)
        }
        self.move_into(torch.empty(layout.size, dtype=layout.torch_dtype, device=device))

    def _locate(self, name: str) -> tuple[nn.Module, str]:
        owner, _, attribute = name.rpartition(".")
        return submodule(self.module, owner), attribute

    def _detached_tensors(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield the view and the module's tensor wherever they do not share their memory."""
        for name, view, owner, attribute in self._views:
            tensor = getattr(owner, attribute)
            if tensor.shape != view.shape:
                raise ModelError(
                    f"the model changed the shape of {name!r} from {list(view.shape)} to {list(tensor.shape)}, so it "
                    "cannot be averaged. If the tensor is a cache, register it as a buffer with persistent=False."
                )
            if tensor.data_ptr() != view.data_ptr() or tensor.stride() != view.stride():
                yield view, tensor


def _attach(tensor: torch.Tensor, view: torch.Tensor) -> None:
    """Make a module's tensor a view of the flat vector, or a copy of that view if it has half precision."""
    tensor.data = view.to(tensor.dtype)


class UnsharedTensorSnapshot:
    """A snapshot of a module's unshared tensors, used to detect whether a training round modified them."""

    def __init__(self, model: nn.Module, layout: ModelLayout) -> None:
        """Record the persistent non-integer buffers and the frozen parameters that are not in the flat vector.

        Buffers that are not persistent are caches, which are neither shared nor saved.
        """
        self._model = model
        self._layout = layout
        buffers = dict(model.named_buffers())
        unshared = dense_state_names(model) - {name for name, _ in layout.tensors} if buffers else ()
        self._buffers = {
            name: buffer.detach().clone()
            for name, buffer in buffers.items()
            if (buffer.is_floating_point() or buffer.is_complex()) and name in unshared
        }
        self._checksums = _frozen_checksums(model, layout)

    def check(self) -> None:
        """Raise `ModelError` if an unshared buffer or a frozen parameter has changed since the snapshot."""
        for name, buffer in self._model.named_buffers():
            if name in self._buffers and not torch.equal(buffer, self._buffers[name].to(buffer)):
                raise ModelError(
                    f"the model's buffer {name!r} changed during training. Set buffers = mix to average buffers "
                    "between peers, or buffers = local to keep a separate copy on each peer. Both settings need real "
                    "numbers. If the buffer is a cache, register it with persistent=False."
                ).fixed_by("buffers")
        for name, checksum in _frozen_checksums(self._model, self._layout).items():
            if name not in self._layout.frozen and checksum != self._checksums.get(name):
                raise ModelError(
                    f"the integer or quantized parameter {name!r} changed during training, but it cannot be averaged. "
                    "Keep it constant, or register it as a buffer if each peer may have its own values."
                )
            if checksum != self._checksums[name] and not self._is_only_converted(name):
                raise ModelError(
                    f"parameter {name!r} changed during training, but it is not shared with other peers because it "
                    "had requires_grad=False at the start. Set share = * to share all parameters."
                )

    def _is_only_converted(self, name: str) -> bool:
        """Return whether a frozen parameter has its first values in another dtype. bitsandbytes converts its biases."""
        current, first = find_tensor(self._model, name), self._layout.frozen[name]
        return current.dtype != first.dtype and torch.equal(current, first.to(current))


def check_no_unfrozen_parameters(
    model: nn.Module, layout: ModelLayout, optimizer: torch.optim.Optimizer | None
) -> None:
    """Raise `ModelError` if the optimizer would train a parameter that was excluded from sharing as frozen."""
    if layout.whole is None or optimizer is None:  # built-in optimizers only train the initially trainable parameters
        return
    optimized_ids = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and name in layout.frozen and id(parameter) in optimized_ids:
            raise ModelError(
                f"parameter {name!r} now has requires_grad=True, but it is not shared with other peers because it was "
                "frozen when the run started. Set share = * to share all parameters, and restart the run. The module "
                "keeps the weights that it has learned so far."
            )


def _frozen_checksums(model: nn.Module, layout: ModelLayout) -> dict[str, int]:
    """Return a checksum of each unshared frozen parameter, which avoids the memory cost of a copy."""
    int_dtypes = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
    frozen = {name: find_tensor(model, name).detach() for name in layout.frozen}  # `.data` may have been replaced
    for name, parameter in model.named_parameters():
        if type(parameter) is nn.Parameter and is_quantized(parameter):  # a library may repack its own subclass
            frozen[name] = parameter.detach()
    words = {name: parameter.view(int_dtypes[parameter.itemsize]) for name, parameter in frozen.items()}
    return {name: int(values.sum(dtype=values.dtype)) for name, values in words.items()}
