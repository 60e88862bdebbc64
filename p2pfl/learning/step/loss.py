"""Computes the outputs and the loss of any PyTorch module on a batch, as a plain PyTorch loop does.

Live peers, simulation engines and evaluation all use `BatchLoss`. Faster training paths are compared with it.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, TypeAlias

import torch
from torch import nn

from p2pfl.data.model_call import TARGET_NAMES, ModelCaller, extract_logits, extract_loss
from p2pfl.data.nested import describe_tensors, map_tensors, tensors_in
from p2pfl.errors import DataError, ModelError, suppress_warnings
from p2pfl.learning.devices import to_device
from p2pfl.learning.learner import Loss, default_loss
from p2pfl.learning.modules import loss_on_device, preserve_rng_state
from p2pfl.specs.signatures import read_signature
from p2pfl.vectors.layout import is_half

InputConversion: TypeAlias = Callable[[torch.Tensor], Any]
MIXED_PRECISION_DTYPES: Mapping[str, torch.dtype] = {"bfloat16": torch.bfloat16, "float16": torch.float16}
# cuDNN copies recurrent weights that are views of a flat vector, and advises a call that would not prevent that.
_CUDNN_COPY_WARNING = "RNN module weights are not part of single contiguous chunk"


class BatchLoss:
    """A wrapper that runs a module on batches and computes the loss against their targets.

    Attributes:
        loss: The loss function from the user or the recipe. If None, the loss returned by the module is used, or the
            default loss if the module returns none.
        device: The device that the module is on.
        dtype: The floating-point dtype of the module's trainable parameters.
        conversion: A function that converts inputs to the form that the module accepts, or None if none is needed.
    """

    def __init__(self, model: nn.Module, loss: Loss | None, mixed_precision: str = "") -> None:
        """Wrap a module and its loss function. `mixed_precision` is a key of `MIXED_PRECISION_DTYPES`, or empty."""
        parameters = list(model.parameters())
        dtypes = {parameter.dtype for parameter in parameters}
        self.model, self.mixed_precision = model, mixed_precision
        self.device = parameters[0].device if parameters else torch.device("cpu")
        self.dtype = torch.float64 if torch.float64 in dtypes else torch.float32
        self.loss: Any = loss_on_device(loss, self.device, self.dtype)
        self.conversion: InputConversion | None = None
        self._input_dtypes = set(filter(is_half, dtypes))  # a frozen half-precision base takes such inputs as they are
        self._takes_targets = loss is None or _accepts_two_arguments(loss)
        self._call = ModelCaller(model)
        self._may_compute_loss = loss is None and bool(self._call.targets_name)  # until the first call has decided
        self._uses_cudnn_rnn = self.device.type == "cuda" and any(isinstance(m, nn.RNNBase) for m in model.modules())

    def for_model(self, model: nn.Module) -> "BatchLoss":
        """Return a wrapper with the same settings for a copy of the module."""
        duplicate = BatchLoss(model, self.loss, self.mixed_precision)
        duplicate.conversion = self.conversion
        return duplicate

    @property
    def passes_targets(self) -> bool:
        """Whether the module receives the targets. This is only known after the first call of `forward`."""
        return self._call.passes_targets

    def prepare(self, inputs: Any, targets: Any) -> tuple[Any, Any]:
        """Return the inputs and targets of a batch on the module's device, in the form that it and the loss take."""
        inputs, targets = self._call.regroup(inputs, targets)
        return self.prepare_inputs(inputs), map_tensors(self._place_target, targets, self._place_object)

    def prepare_inputs(self, inputs: Any) -> Any:
        """Move inputs to the module's device, cast floats to its dtype, and apply the input conversion, if any."""
        moved = map_tensors(self._place_input, inputs, self._place_object)
        return moved if self.conversion is None else self.conversion(moved)

    def __call__(self, inputs: Any, targets: Any) -> torch.Tensor:
        """Return the loss of a prepared batch as a scalar tensor."""
        return self.compute(self.forward(inputs, targets), inputs, targets)

    def forward(self, inputs: Any, targets: Any) -> Any:
        """Run the module on a prepared batch and return its outputs. The targets are passed only if it needs them."""
        with self._autocast(), suppress_warnings(_CUDNN_COPY_WARNING) if self._uses_cudnn_rnn else nullcontext():
            if self._may_compute_loss and self._call.targets_name and targets is not None:
                self._may_compute_loss = False
                with preserve_rng_state(self.device):
                    self._call.detect_own_loss(inputs, targets)
            return self._call(inputs, targets)

    def compute(self, outputs: Any, inputs: Any, targets: Any) -> torch.Tensor:
        """Return the loss of the module's outputs. Without targets, a loss function receives the inputs instead.

        Raises:
            ModelError, DataError: There is no loss function, and the default loss does not apply.
        """
        with self._autocast():
            if self.loss is not None:
                arguments = (inputs if targets is None else targets,) if self._takes_targets else ()
                return self.loss(outputs, *arguments)  # type: ignore[no-any-return]  # a user's loss is untyped
            own_loss = self.own_loss(outputs, targets)
            return default_loss(*_default_loss_arguments(outputs, inputs, targets)) if own_loss is None else own_loss

    def own_loss(self, outputs: Any, targets: Any) -> torch.Tensor | None:
        """Return the loss that the module computed, or None if the loss is computed from its outputs.

        A scalar from a module that has not seen the targets is only a part of the loss, such as a penalty.
        """
        return extract_loss(outputs) if self.loss is None and (targets is None or self.passes_targets) else None

    def _autocast(self) -> AbstractContextManager[Any]:
        if not self.mixed_precision:
            return nullcontext()
        return torch.autocast(self.device.type, MIXED_PRECISION_DTYPES[self.mixed_precision])

    def _place_input(self, tensor: torch.Tensor) -> torch.Tensor:
        if tensor.dtype == self.dtype and tensor.device == self.device:
            return tensor
        is_cast = tensor.is_floating_point() and tensor.dtype not in self._input_dtypes
        return tensor.to(self.device, self.dtype if is_cast else tensor.dtype)

    def _place_target(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.to(self.device, self.dtype) if tensor.dtype == torch.float32 else to_device(tensor, self.device)

    def _place_object(self, value: Any) -> Any:
        """Move an object such as a PackedSequence or a batch of graphs, if it can be moved."""
        return value.to(self.device) if callable(getattr(value, "to", None)) else value


@dataclass(frozen=True)
class FixedDeviceLoss:
    """A wrapper for a loss function that refers to tensors on one device, and is called with outputs on any device."""

    loss: Callable[..., torch.Tensor]
    device: torch.device

    def __call__(self, outputs: Any, targets: Any) -> torch.Tensor:
        arguments = (outputs, targets) if _accepts_two_arguments(self.loss) else (outputs,)
        moved = map_tensors(lambda tensor: to_device(tensor, self.device), arguments)
        return self.loss(*moved).to(tensors_in(outputs)[0].device)


def check_mixed_precision(mixed_precision: str, dtype: torch.dtype) -> None:
    """Raise `ModelError` unless `mixed_precision` is empty or can be used for a model with the given dtype."""
    if mixed_precision and mixed_precision not in MIXED_PRECISION_DTYPES:
        raise ModelError(f"unknown mixed precision {mixed_precision!r}. Use {' or '.join(MIXED_PRECISION_DTYPES)}.")
    if mixed_precision and dtype != torch.float32:
        raise ModelError("mixed precision needs a float32 model, but the model uses float64. Remove one of the two.")


def _accepts_two_arguments(loss: Any) -> bool:
    try:
        read_signature(loss.forward if isinstance(loss, nn.Module) else loss).bind_partial(None, None)
    except TypeError:
        return False
    except ValueError:  # a function written in C may have no signature
        pass
    return True


def _default_loss_arguments(outputs: Any, inputs: Any, targets: Any) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the output tensor and the target tensor, or raise an error that explains why a loss function is needed."""
    if targets is None:
        raise DataError(
            f"the samples {describe_tensors(inputs)} have no targets, and the model returns no loss. Provide (input, "
            f"target) pairs or dicts with one of the keys {', '.join(TARGET_NAMES[:-1])}, or pass a loss function with "
            "loss=."
        )
    if not isinstance(targets, torch.Tensor):
        raise DataError(
            f"the targets of a batch are {describe_tensors(targets)}, but the default loss needs a single tensor of "
            "class indices or numeric values. Pass a loss function with loss=."
        )
    is_single = isinstance(outputs, torch.Tensor) or (isinstance(outputs, Mapping | tuple) and len(outputs) == 1)
    logits = extract_logits(outputs) if is_single else None
    if logits is None:
        raise ModelError(
            f"the model returns a {type(outputs).__name__} that contains no loss, but the default loss needs a tensor "
            "with one row per sample. Make forward() return such a tensor, or pass a loss function with loss=."
        )
    return logits, targets
