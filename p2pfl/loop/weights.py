"""Copies weights out of and into the model of a user's loop, and leaves its tensors and devices as they are."""

from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import deepcopy
from dataclasses import replace
from functools import partial
from itertools import chain
from threading import RLock
from typing import Any
from weakref import WeakSet

import torch
from torch import nn

from p2pfl.averaging.shares.frozen_weights import frozen_parameters_digest
from p2pfl.errors import ModelError
from p2pfl.learning.devices import is_thread_safe
from p2pfl.learning.modules import lazy_tensor_names
from p2pfl.learning.step.flat_module import UnsharedTensorSnapshot
from p2pfl.torch_fallbacks import is_batch_norm, is_loss_module
from p2pfl.types import Buffers
from p2pfl.vectors.borrowed import BorrowedVector, Loan, can_borrow
from p2pfl.vectors.gpu_copies import copy_tensors
from p2pfl.vectors.layout import (
    ModelLayout,
    Vector,
    dtype_name,
    find_tensor,
    load_vector_into_module,
    module_layout,
    module_tensors,
    submodule,
)
from p2pfl.vectors.quantized import is_quantized, quantized_state
from p2pfl.vectors.wrappers import find_wrapped, plain_name, wrapped_paths

SHARDED_REASON = "No process has the whole model, so none can average it. Use DistributedDataParallel."
_SHARDED_CLASSES = {"FullyShardedDataParallel", "FSDPModule", "DeepSpeedEngine"}
_MASK_VALUE = -1e4  # attention masks hold this value or a lower one, which an average could overflow


def as_module(model: nn.Module | Iterable[nn.Module]) -> nn.Module:
    """Return the one module whose weights are averaged, without the wrappers that would rename its tensors.

    Raises:
        ModelError: If `model` is not a module or a list of modules, is sharded, or has no weights yet.
    """
    if isinstance(model, list | tuple):
        return nn.ModuleList(map(as_module, model))
    if not isinstance(model, nn.Module):
        raise ModelError(f"the model must be a torch.nn.Module or a list of them, but got {type(model).__name__}.")
    kinds = {kind.__name__ for layer in model.modules() for kind in type(layer).__mro__} & _SHARDED_CLASSES
    kinds |= {type(parameter).__name__ for parameter in model.parameters()} & {"DTensor"}
    if kinds:
        raise ModelError(f"the model uses {min(kinds)}, which p2pfl.gossip does not support. {SHARDED_REASON}")
    if lazy := lazy_tensor_names(model):
        raise ModelError(f"the lazy tensor {lazy[0]!r} has no shape yet. Run one batch through the model first.")
    if child := find_wrapped(model):
        return as_module(getattr(model, child))
    inner = getattr(model, "_orig_mod", None)  # Accelerate compiles the layers of a copy, which refers to the model
    return model if inner is None else as_module(inner)


def _named_tensors(model: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    return chain(model.named_buffers(), model.named_parameters())


def find_uncounted_statistics(model: nn.Module) -> str:
    """Return the name of a BatchNorm layer that has a cumulative average without its count, or an empty string."""
    for name, layer in model.named_modules():
        is_cumulative = is_batch_norm(layer) and layer.momentum is None
        if is_cumulative and layer.num_batches_tracked == 0 and layer.get_buffer("running_mean").any():
            return str(name)
    return ""


class LoopWeights:
    """The weights of a loop's model, as a flat vector. Only the loop's thread may call the methods.

    Attributes:
        layout: The layout of the vector. It starts as `trained`, and may be set to `complete` before training.
        trained: The layout without the frozen parameters.
        complete: The layout with them.
        quantized_digest: The hash of the quantized weights, which are in neither layout. Empty if there are none.
    """

    def __init__(self, model: nn.Module, buffers: Buffers) -> None:
        self._model = model
        local = [name for name, buffer in model.named_buffers() if _is_mask(buffer) or _belongs_to_loss(model, name)]
        layout = module_layout(model, buffers, include_frozen=False, any_dtype=True)
        local += [name for name in layout.frozen if is_replaced_head(model, name)]
        self.complete = _without(layout.whole or layout, local)
        # The peer's threads read these tensors to send them to a joining peer, which some devices do not allow.
        frozen = {name: value if is_thread_safe(value.device) else value.cpu() for name, value in layout.frozen.items()}
        self.trained = replace(_without(layout, local), rest=frozen, whole=layout.whole and self.complete)
        self.layout = self.trained
        sent_name = partial(plain_name, paths=wrapped_paths(model))  # other peers see no wrappers
        self._sent_complete = self.complete.renamed(sent_name)
        self._sent_trained = self.trained.renamed(sent_name)
        quantized = {sent_name(name): tensor for name, tensor in quantized_state(model).items()}
        self.quantized_digest = frozen_parameters_digest(quantized)
        self._snapshot: UnsharedTensorSnapshot | None = None
        self._loans: WeakSet[Loan] = WeakSet()

    @property
    def sent_layout(self) -> ModelLayout:
        """`layout` with the names that other peers see."""
        return self._sent_complete if self.layout is self.complete else self._sent_trained

    def read(self, out: Vector) -> None:
        """Copy the model's weights into a vector."""
        views = self.layout.views(out)
        tensors = module_tensors(self._model, self.layout)
        copy_tensors((views[name], tensor.detach()) for name, tensor in tensors.items())

    def lend(self) -> BorrowedVector | None:
        """Return the weights without copying them, if possible. Call `end_loans` before the model changes."""
        tensors = module_tensors(self._model, self.layout).values()
        if not all(map(can_borrow, tensors)):
            return None
        loan = Loan(tensors, self.layout.torch_dtype, RLock())
        self._loans.add(loan)
        return BorrowedVector.from_loan(loan)

    def end_loans(self) -> None:
        """Give the borrowed vectors that are still in use their own memory."""
        for loan in self._loans:
            loan.end()

    def write(self, vector: Vector) -> None:
        """Copy a vector into the model's own tensors, which the optimizer and compiled code refer to."""
        with self._writing():
            load_vector_into_module(self._model, self.layout, vector)
        if self._snapshot is None:  # the network's frozen parameters arrive with its first model
            for name, values in self.layout.frozen.items():
                find_tensor(self._model, name).detach().copy_(values)

    @contextmanager
    def replaced_by(self, vector: Vector) -> Iterator[None]:
        """Give the model other weights inside a `with` block."""
        self._check_structure()
        tensors = module_tensors(self._model, self.layout)
        own = {name: tensor.detach().to("cpu", copy=True) for name, tensor in tensors.items()}
        try:
            with self._writing():
                load_vector_into_module(self._model, self.layout, vector)
            yield
        finally:
            with self._writing():
                for name, tensor in module_tensors(self._model, self.layout).items():
                    tensor.detach().copy_(own[name])

    def _writing(self) -> AbstractContextManager[object]:
        """Return the mode that allows writing. A conversion in inference mode leaves tensors that need that mode."""
        self.end_loans()
        self._check_structure()
        tensors = chain(self._model.parameters(), self._model.buffers())
        return torch.inference_mode() if any(tensor.is_inference() for tensor in tensors) else nullcontext()

    def _find_restructured(self) -> str:
        """Return the name of an averaged tensor that is gone or has another shape, or an empty string."""
        shapes = {name: tuple(tensor.shape) for name, tensor in _named_tensors(self._model)}
        return next((name for name, shape in self.layout.tensors if shapes.get(name) != shape), "")

    def _check_structure(self) -> None:
        if name := self._find_restructured():
            raise ModelError(
                f"the tensor {name!r} was removed or has changed its shape since the run started. Replace, fuse or "
                "prune layers before or after the block, or in a copy of the model."
            )

    def _check_dtypes(self) -> None:
        for name, dtype in self.layout.narrow:
            current = dtype_name(find_tensor(self._model, name))
            if current != dtype:
                raise ModelError(
                    f"the tensor {name!r} is now {current}, but every average would round it to {dtype}, which it was "
                    "at the start of the run. Convert the model before the block."
                )

    def state_dict_with(self, vector: Vector) -> dict[str, Any]:
        """Return a copy of the model's `state_dict` with other weights."""
        with self.replaced_by(vector):
            return deepcopy(self._model.state_dict())

    def differs_from(self, vector: Vector) -> bool:
        """Return whether the model has other weights than a vector."""
        if self._find_restructured():
            return True
        views = self.layout.views(vector)
        for name in views:
            if name.endswith("running_var"):
                views[name] = views[name].clamp(min=0)  # as `write` does
        tensors = module_tensors(self._model, self.layout).items()
        return not all(torch.equal(tensor.detach().cpu(), views[name].to(tensor.dtype)) for name, tensor in tensors)

    def check_unshared(self) -> None:
        """Raise `ModelError` if the model's structure, or a tensor that is not averaged, has changed."""
        self._check_structure()
        self._check_dtypes()
        self._snapshot = self._snapshot or UnsharedTensorSnapshot(self._model, self.layout)
        self._snapshot.check()


def is_replaced_head(model: nn.Module, parameter: str) -> bool:
    """Return whether a frozen parameter is one that peft has replaced by a trained copy. Nothing uses or saves it."""
    wrapper, found, _ = parameter.rpartition(".original_module.")
    return bool(found) and hasattr(submodule(model, wrapper), "modules_to_save")


def _belongs_to_loss(model: nn.Module, buffer: str) -> bool:
    """Return whether a buffer configures a loss, as class weights do, which each site derives from its own data."""
    return is_loss_module(submodule(model, buffer.rpartition(".")[0]))


def _is_mask(buffer: torch.Tensor) -> bool:
    if is_quantized(buffer):
        return False
    is_dense_matrix = buffer.layout == torch.strided and buffer.ndim > 1 and buffer.numel() > 0
    return is_dense_matrix and buffer.is_floating_point() and bool(buffer.min() <= _MASK_VALUE and buffer.max() == 0)


def _without(layout: ModelLayout, names: Collection[str]) -> ModelLayout:
    """Return a layout without the named tensors, and without references to the module's tensors."""
    return layout.select(layout.dtypes.keys() - names)
