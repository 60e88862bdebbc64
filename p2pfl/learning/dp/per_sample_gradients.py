"""Computes and clips per-sample gradients of any module for DP-SGD.

Unlike methods that are implemented per layer type, this one works regardless of how a module uses its parameters.
`torch.func.vmap` computes many gradients in one call, and each gradient needs as much memory as the model. Modules that
cannot be vectorized, such as those with data-dependent control flow, use one backward pass per sample.

Non-finite gradients are dropped. They cannot be clipped, and a model corrupted by one would reveal the sample.
"""

from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

import torch
from torch import nn
from torch.func import functional_call, grad, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.overrides import TorchFunctionMode

PerSampleLoss: TypeAlias = Callable[
    [torch.Tensor, torch.Tensor], torch.Tensor
]  # (outputs, targets) -> per-sample losses
_MAX_GRADIENT_ELEMENTS = 1 << 27  # about 0.5 GB of gradients at a time (a larger value is slightly faster)


class _RejectDataAssignment(TorchFunctionMode):
    """Raises `RuntimeError` on `tensor.data = value`. Under `vmap`, PyTorch accepts that, but corrupts the tensor."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func == torch.Tensor.data.__set__:  # type: ignore[attr-defined]  # the stubs omit the descriptor
            raise RuntimeError("an assignment to .data cannot be vectorized")
        return func(*args, **kwargs or {})


class PerSampleClipping:
    """A DP-SGD clipping method that computes the full gradient of every sample."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        per_sample_loss: PerSampleLoss,
        options: dict[str, Any],
        add_noise: Callable[[Any], None],
    ) -> None:
        """Set up per-sample clipping from Opacus-style optimizer `options`, as built by `DPSGDTrainer`."""
        self._model = model
        self._optimizer = optimizer
        self._per_sample_loss = per_sample_loss
        self._max_grad_norm, self._expected_batch_size = options["max_grad_norm"], options["expected_batch_size"]
        self._add_noise = add_noise
        self._trainable = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
        self.params = list(self._trainable.values())
        self._use_vmap = True  # set to False when vmap fails
        self._chunk_size = max(1, _MAX_GRADIENT_ELEMENTS // max(1, sum(parameter.numel() for parameter in self.params)))

    def backward(self, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        """Compute the gradient of each sample, clip it, and accumulate the result in the parameters' `grad`."""
        if self._use_vmap:
            self.fill_zero_gradients()
            try:
                for input_chunk, target_chunk in zip(
                    torch.split(inputs, self._chunk_size), torch.split(targets, self._chunk_size), strict=True
                ):
                    self._clip_and_accumulate(self._vmap_gradients(input_chunk, target_chunk))
                return
            except RuntimeError:  # an error of the module itself, not of vmap, is raised again below
                self._use_vmap = False
        samples = zip(torch.split(inputs, 1), torch.split(targets, 1), strict=True)
        self.backward_each(self._per_sample_loss(self._model(sample), target).sum() for sample, target in samples)

    def backward_each(self, losses: Iterable[torch.Tensor]) -> None:
        """Clip the gradient of each sample's loss, and set the parameters' `grad` to the sum."""
        self.fill_zero_gradients()
        for loss in losses:
            gradients = torch.autograd.grad(loss, self.params, allow_unused=True, materialize_grads=True)
            self._clip_and_accumulate([gradient.to_dense()[None] for gradient in gradients])

    def _vmap_gradients(self, inputs: torch.Tensor, targets: torch.Tensor) -> list[torch.Tensor]:
        """Compute per-sample gradients with vmap, and return one tensor of shape [samples, …] per parameter."""
        weights = {name: parameter.detach() for name, parameter in self._trainable.items()}
        per_sample_grad = vmap(grad(self._sample_loss), in_dims=(None, 0, 0), randomness="different")
        with _RejectDataAssignment(), sdpa_kernel(SDPBackend.MATH):  # the faster attention kernels cannot be vectorized
            gradients = per_sample_grad(weights, inputs, targets)
        return [gradients[name] for name in self._trainable]

    def _clip_and_accumulate(self, gradients: list[torch.Tensor]) -> None:
        """Clip per-sample gradients and add them to the accumulated gradients of the current step."""
        norms = torch.stack([gradient.reshape(len(gradient), -1).norm(dim=1) for gradient in gradients]).norm(dim=0)
        finite = norms.isfinite()
        factors = (
            torch.where(finite, (self._max_grad_norm / (norms + 1e-6)).clamp(max=1.0), 0.0) / self._expected_batch_size
        )
        for parameter, gradient in zip(self.params, gradients, strict=True):
            assert parameter.grad is not None
            usable = gradient if bool(finite.all()) else gradient.nan_to_num(0.0, 0.0, 0.0)
            parameter.grad += torch.einsum("n,n...->...", factors, usable)

    def fill_zero_gradients(self) -> None:
        """Set all gradients to zero, which is the result for an empty batch."""
        for parameter in self.params:
            parameter.grad = torch.zeros_like(parameter)

    def step(self) -> None:
        """Add noise to the accumulated gradients and update the parameters."""
        self._add_noise(self)
        self._optimizer.step()
        self.close()

    def close(self) -> None:
        """Clear all gradients."""
        self._optimizer.zero_grad(set_to_none=True)

    def _sample_loss(
        self, weights: dict[str, torch.Tensor], sample: torch.Tensor, target: torch.Tensor
    ) -> torch.Tensor:
        return self._per_sample_loss(functional_call(self._model, weights, (sample[None],)), target[None]).sum()
