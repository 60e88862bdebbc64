"""Implements DP-SGD (training with sample-level differential privacy) on top of Opacus.

Each step selects every sample independently with the same probability (Poisson sampling). It clips each per-sample
gradient, adds noise to the sum, and divides by the expected batch size. A step with an empty batch applies only the
noise, because skipping the step would reveal that the batch was empty.

There are two clipping methods. Ghost clipping is preferred because it needs much less memory: it computes only the
norms of the per-sample gradients and then runs a second backward pass (Li et al., "Large language models can be strong
differentially private learners", ICLR 2022, section 4). Its norms are wrong if a parameter is used twice or outside of
its layer, so the first step compares them with norms from plain autograd. If they differ, full per-sample gradients are
computed (`per_sample_gradients`), which is correct for any module. A module can request this method by setting
`bare_parameters` to true.

These checks run with randomly perturbed weights, because a zero-initialized last layer would hide all earlier layers.
"""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol, TypeAlias

import torch
from torch import nn

from p2pfl.errors import MissingExtra, ModelError, quiet_import, suppress_warnings
from p2pfl.learning.dp.per_sample_gradients import PerSampleClipping
from p2pfl.learning.learner import Loss, as_class_indices, is_classification
from p2pfl.learning.modules import perturbed_weights
from p2pfl.learning.precision import full_float32_precision
from p2pfl.privacy.differential import PrivacyPlan
from p2pfl.privacy.secure_random import SecureGenerator
from p2pfl.torch_fallbacks import is_batch_norm

NUM_CHECK_SAMPLES = 4  # number of samples used to check a module
_RELATIVE_TOLERANCE = 1e-3  # relative tolerance for comparing norms and outputs

PerSampleLoss: TypeAlias = Callable[
    [torch.Tensor, torch.Tensor], torch.Tensor
]  # (outputs, targets) -> per-sample losses
_NoiseHook: TypeAlias = Callable[[Any], None]  # adds noise to the gradients of an Opacus optimizer


class _Clipping(Protocol):
    """The interface shared by the two gradient clipping methods."""

    def backward(self, inputs: torch.Tensor, targets: torch.Tensor) -> None: ...

    def fill_zero_gradients(self) -> None: ...

    def step(self) -> None: ...

    def close(self) -> None: ...


class DPSGDTrainer:
    """A DP-SGD trainer that samples batches and takes private optimizer steps for one module."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        plan: PrivacyPlan,
        expected_batch_size: int,
        rng: SecureGenerator,
        loss: Loss | None = None,
    ) -> None:
        """Validate the module and set up DP-SGD.

        Args:
            model: The module to train. Its parameters are not moved in memory.
            optimizer: The optimizer that updates the parameters.
            plan: The noise multiplier, sampling rate and clipping norm.
            expected_batch_size: The expected batch size.
            rng: The source of randomness for sampling and noise.
            loss: A function that maps (outputs, targets) to the mean loss of a batch. None selects the default loss.

        Raises:
            ModelError: A layer mixes the samples of a batch or is not supported by Opacus.
            MissingExtra: Opacus is not installed.
        """
        if not getattr(model, "bare_parameters", False):  # modules with bare parameters do not need Opacus
            _validate_with_opacus(model)
        self._model = model
        self._plan = plan
        self._rng = rng
        self._per_sample_loss = make_per_sample_loss(loss)
        self._optimizer = optimizer
        self._noise_std = plan.noise * plan.wanted.clip / expected_batch_size
        self._options = {
            "noise_multiplier": 0.0,  # Opacus would use PyTorch's generator, so `_add_noise` adds the noise
            "max_grad_norm": plan.wanted.clip,
            "expected_batch_size": expected_batch_size,
            "loss_reduction": "mean",
        }
        self.before_update: Callable[[], None] = lambda: None  # called between the backward pass and the update
        self.isolates_samples = bool(getattr(model, "bare_parameters", False))  # rules out ghost clipping
        self._clipping: _Clipping | None = None  # selected on the first non-empty batch

    def check_sample_independence(self, inputs: torch.Tensor) -> None:
        """Raise `ModelError` if the model's output for one sample depends on other samples in the batch.

        A module can declare the answer in its `mixing_operation` attribute. None means that samples are independent,
        and a string names the operation that mixes them.
        """
        mixing_operation: Any = getattr(self._model, "mixes", "")
        if mixing_operation:
            raise ModelError(
                f"sample-level differential privacy is not possible because part of the model ({mixing_operation}) "
                "may mix the samples of a batch"
            )
        if mixing_operation is None:
            return  # do not run the module, because an error could leak information about the samples
        was_training = self._model.training
        self._model.eval()  # dropout would also change the outputs
        # A GPU chooses its kernels by batch size, and with TF32 they can differ by more than the tolerance.
        with full_float32_precision(), perturbed_weights(self._model), torch.no_grad():
            batched_output, single_output = self._model(inputs)[:1].clone(), self._model(inputs[:1]).clone()
        self._model.train(was_training)
        if not torch.allclose(
            batched_output,
            single_output,
            rtol=_RELATIVE_TOLERANCE,
            atol=_RELATIVE_TOLERANCE * float(single_output.abs().max()),
        ):
            raise ModelError(
                "the model's output for one sample depends on other samples in the batch or on random numbers, so "
                "sample-level differential privacy cannot be guaranteed. Make forward() process each sample "
                "independently, and draw random numbers only if self.training is true."
            )

    def poisson_sample(self, num_samples: int) -> torch.Tensor:
        """Return the indices of one batch drawn by Poisson sampling, which may be empty."""
        return (self._rng.uniform(num_samples) <= self._plan.rate).nonzero().flatten()

    def step_on_losses(self, losses: Iterable[torch.Tensor]) -> None:
        """Take one DP-SGD step from the losses of single samples, which works for any form of input and output."""
        if not isinstance(self._clipping, PerSampleClipping):
            self.close()
            self._clipping = self._create_clipping(PerSampleClipping)
        self._clipping.backward_each(losses)
        self._clipping.step()

    def close(self) -> None:
        """Remove any hooks from the module. The next step adds them again."""
        if self._clipping is not None:
            self._clipping.close()
            self._clipping = None

    def step(
        self, inputs: torch.Tensor, targets: torch.Tensor, context: AbstractContextManager[object] | None = None
    ) -> None:
        """Take one DP-SGD step on a batch, which may be empty. The gradients are computed inside `context`."""
        # The inputs do not require gradients. A GPU's autograd thread would not suppress the warning about that.
        with suppress_warnings("Full backward hook is firing"), torch.autograd.set_multithreading_enabled(False):
            if self._clipping is None and len(inputs):
                with perturbed_weights(self._model):
                    self._clipping = self._select_clipping(inputs, targets)
            # The clipping method is selected on the first non-empty batch. On an empty batch, both only add noise.
            clipping = self._clipping or self._create_clipping(PerSampleClipping)
            if len(inputs):
                with context or nullcontext():
                    clipping.backward(inputs, targets)
            else:
                clipping.fill_zero_gradients()
        clipping.step()
        if self._clipping is None:
            clipping.close()

    def _select_clipping(self, inputs: torch.Tensor, targets: torch.Tensor) -> _Clipping:
        """Return the fastest gradient clipping method that is correct for the module."""
        if self.isolates_samples:
            return self._create_clipping(PerSampleClipping)
        exact_norms = [
            self._gradient_norm(inputs[i : i + 1], targets[i : i + 1])
            for i in range(min(NUM_CHECK_SAMPLES, len(inputs)))
        ]
        try:
            ghost = self._create_clipping(_GhostClipping)
        except NotImplementedError:  # a trainable layer has buffers
            return self._create_clipping(PerSampleClipping)
        try:
            ghost_norms = ghost.gradient_norms(inputs[:NUM_CHECK_SAMPLES], targets[:NUM_CHECK_SAMPLES])
            if torch.allclose(ghost_norms, torch.stack(exact_norms), rtol=_RELATIVE_TOLERANCE, atol=1e-6):
                return ghost
        except RuntimeError, NotImplementedError, ValueError, AttributeError:
            pass  # ghost clipping does not support one of the layers
        ghost.close()
        return self._create_clipping(PerSampleClipping)

    def _create_clipping[ClippingT: (_GhostClipping, PerSampleClipping)](
        self, clipping_class: "type[ClippingT]"
    ) -> "ClippingT":
        return clipping_class(self._model, self._optimizer, self._per_sample_loss, self._options, self._add_noise)

    def _add_noise(self, optimizer: Any) -> None:
        """Add Gaussian noise to the gradients after they have been clipped, summed and divided by the batch size."""
        self.before_update()
        if not self._noise_std:
            return
        for parameter in optimizer.params:
            noise = self._rng.normal(parameter.shape) * self._noise_std
            parameter.grad += noise.to(parameter.device, parameter.dtype)

    def _gradient_norm(self, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Compute the L2 norm of the loss gradient with plain autograd."""
        trainable = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        loss = self._per_sample_loss(self._model(inputs), targets).sum()
        gradients = torch.autograd.grad(loss, trainable, allow_unused=True)
        norm: torch.Tensor = torch.stack([g.norm() for g in gradients if g is not None]).norm()
        return norm


def _validate_with_opacus(model: nn.Module) -> None:
    """Check with Opacus that the model's layers support DP-SGD.

    Raises:
        ModelError: A layer mixes the samples of a batch.
        MissingExtra: Opacus is not installed.
    """
    try:
        with quiet_import():
            from opacus.validators import ModuleValidator
    except ImportError as error:
        raise MissingExtra("privacy", "the packages for differentially private training") from error
    problems = ModuleValidator.validate(model.train(), strict=False)
    if problems:
        raise ModelError(
            "the model cannot be trained with sample-level differential privacy because "
            f"{_describe_mixing_layers(model)}. Replace the unsupported layers with "
            f"opacus.validators.ModuleValidator.fix(model). Opacus reports: {problems[0]}"
        )


def make_per_sample_loss(loss: Loss | None) -> PerSampleLoss:
    """Convert a function that returns the mean loss of a batch into one that returns per-sample losses."""
    if loss is None:
        return _default_per_sample_loss

    def per_sample_loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        # Loop over the samples, because a custom loss may not be vectorizable and the outputs are small.
        return torch.stack([loss(output[i : i + 1], target[i : i + 1]) for i in range(len(output))])

    return per_sample_loss


def _default_per_sample_loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    target = as_class_indices(output, target)
    if is_classification(output, target):
        element_losses = nn.functional.cross_entropy(output, target, reduction="none")
    else:
        element_losses = nn.functional.mse_loss(output, target.to(output.dtype).view_as(output), reduction="none")
    means: torch.Tensor = element_losses.reshape(len(output), -1).mean(1)
    return means


class _GhostClipping:
    """Ghost clipping, which computes only the per-sample gradient norms and then runs a second backward pass."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        per_sample_loss: PerSampleLoss,
        options: dict[str, Any],
        add_noise: _NoiseHook,
    ) -> None:
        from opacus.grad_sample.grad_sample_module_fast_gradient_clipping import GradSampleModuleFastGradientClipping
        from opacus.optimizers.optimizer_fast_gradient_clipping import DPOptimizerFastGradientClipping
        from opacus.utils.fast_gradient_clipping_utils import DPTensorFastGradientClipping

        self._clipped_loss_class = DPTensorFastGradientClipping
        self._per_sample_loss = per_sample_loss
        self._module = GradSampleModuleFastGradientClipping(
            model, loss_reduction="mean", max_grad_norm=options["max_grad_norm"], use_ghost_clipping=True
        )
        self._optimizer = DPOptimizerFastGradientClipping(optimizer, **options)
        self._optimizer.attach_step_hook(add_noise)

    def gradient_norms(self, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the per-sample gradient norms, of shape [samples], and clear all gradients."""
        self._per_sample_loss(self._module(inputs), targets).mean().backward()  # type: ignore[no-untyped-call]  # untyped in torch
        sample_norms: torch.Tensor = self._module.get_norm_sample()
        self._optimizer.zero_grad(set_to_none=True)
        return sample_norms

    def backward(self, inputs: torch.Tensor, targets: torch.Tensor) -> None:
        losses = self._per_sample_loss(self._module(inputs), targets)
        self._clipped_loss_class(self._module, self._optimizer, losses, "mean").backward()
        self.fill_zero_gradients()

    def fill_zero_gradients(self) -> None:
        """Set the gradient of every parameter that has none to zero, as required for an empty batch."""
        for parameter in self._optimizer.params:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)

    def step(self) -> None:
        self._optimizer.step()
        self._optimizer.zero_grad(set_to_none=True)

    def close(self) -> None:
        self._optimizer.zero_grad(set_to_none=True)
        self._module.to_standard_module()  # removes the hooks


def _describe_mixing_layers(model: nn.Module) -> str:
    """Return an error message clause that names the layer types that mix the samples of a batch."""
    layer_types = (nn.LSTM, nn.GRU, nn.RNN, nn.MultiheadAttention)
    layers = [layer for layer in model.modules() if is_batch_norm(layer) or isinstance(layer, layer_types)]
    layer_names = sorted({type(layer).__name__ for layer in layers})
    return (
        f"its {' and '.join(layer_names)} layers would mix the samples of a batch"
        if layer_names
        else "it would mix the samples of a batch"
    )
