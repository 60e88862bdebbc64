"""Copies, converts and inspects a user's module without changing how it trains."""

import copy
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from p2pfl.errors import ModelError
from p2pfl.learning.devices import fork_default_rng, is_gpu
from p2pfl.runtime.random_state import fork_global_rngs
from p2pfl.torch_fallbacks import convert_tensors, forward_hooks, forward_pre_hooks, tensor_hooks
from p2pfl.vectors.layout import is_half

OWN_LOOP_ADVICE = 'To keep your own training, use p2pfl.gossip or its callbacks. See the guide "Keep your own loop".'


def check_is_model(model: object) -> None:
    """Raise `ModelError` unless `model` is a module, a name, or a function that may build a module."""
    if not callable(model) and not isinstance(model, str):
        raise ModelError(
            f"the model is a {type(model).__name__}, but p2pfl trains PyTorch models. Pass a torch.nn.Module, or the "
            'name of a built-in model such as "logistic".'
        )


def check_own_training(model: nn.Module, loss: object) -> None:
    """Raise `ModelError` if a module defines its own training, as a Lightning module does, and no loss replaces it."""
    if loss is None and callable(getattr(model, "training_step", None)):
        raise ModelError(
            f"{type(model).__name__} has its own training_step, which p2pfl would not call. To train the output of "
            f"forward() against the targets instead, set --loss. {OWN_LOOP_ADVICE}"
        )


def check_single_optimizer(optimizer: object) -> None:
    """Raise `ModelError` if several optimizers were passed, or were returned by an optimizer function."""
    if isinstance(optimizer, list | tuple | dict):
        raise ModelError(f"p2pfl trains with one optimizer, but got a {type(optimizer).__name__}. {OWN_LOOP_ADVICE}")


def copy_module(module: nn.Module) -> nn.Module:
    """Return a deep copy of a module, including what `copy.deepcopy` rejects or drops.

    `deepcopy` rejects attributes that were computed from parameters, as in `weight_norm`, and some sparse buffers. It
    also drops gradient hooks.
    """
    attributes = (value for layer in module.modules() for value in (*vars(layer).values(), *layer.buffers(False)))
    computed = [value for value in attributes if isinstance(value, torch.Tensor) and not value.is_leaf]
    computed += [buffer for buffer in module.buffers() if buffer.layout != torch.strided]
    with torch.no_grad():  # TorchScript clones its parameters, whose gradients would flow back to the originals
        duplicate = copy.deepcopy(module, {id(value): value.detach().clone() for value in computed})
    for original, parameter in zip(module.parameters(), duplicate.parameters(), strict=True):
        parameter.requires_grad = original.requires_grad
        for register, hook in gradient_hooks(original):
            register(parameter, hook)
    return duplicate


def module_device(module: nn.Module) -> torch.device:
    """Return the first GPU that one of a module's parameters or buffers is on, or else the CPU."""
    devices = (tensor.device for tensor in (*module.parameters(), *module.buffers()))
    return next(filter(is_gpu, devices), torch.device("cpu"))


def module_on_cpu(module: nn.Module) -> nn.Module:
    """Return a module itself if it is on the CPU, and otherwise a copy on the CPU.

    GPU tensors in plain attributes become unsaved buffers of the copy, so that they follow it to any device.
    """
    if not is_gpu(module_device(module)):
        return module
    duplicate = copy_module(module)
    for layer in duplicate.modules():
        for name, value in list(vars(layer).items()):
            if isinstance(value, torch.Tensor) and is_gpu(value.device):
                delattr(layer, name)
                layer.register_buffer(name, value, persistent=False)
    return duplicate.cpu()


def eval_with_gradients(module: nn.Module) -> nn.Module:
    """Put a copy of the user's module into evaluation mode, in a way that still allows gradients on every device."""
    module.eval()
    for layer in module.modules():
        if isinstance(layer, nn.RNNBase):  # cuDNN computes their gradients only in training mode
            layer.train().dropout = 0.0
    return module


def graph_nodes(loss: torch.Tensor) -> set[Any]:
    """Return the nodes of the autograd graph that computed a loss."""
    nodes, pending = set(), [loss.grad_fn]
    while pending:
        if (node := pending.pop()) is not None and node not in nodes:
            nodes.add(node)
            pending += [parent for parent, _ in node.next_functions]
    return nodes


def is_reentrant(loss: torch.Tensor) -> bool:
    """Return whether a loss uses reentrant checkpointing, whose gradients only `backward` can compute."""
    return any(node.name() == "CheckpointFunctionBackward" for node in graph_nodes(loss))


def try_gradient(loss: torch.Tensor, trial_model: nn.Module) -> None:
    """Compute the gradient of a copied model's loss, if possible without storing it in a tensor outside the copy."""
    if is_reentrant(loss):
        loss.backward()  # type: ignore[no-untyped-call]  # not annotated in torch
    else:
        torch.autograd.grad(loss, [p for p in trial_model.parameters() if p.requires_grad], allow_unused=True)


def gradient_hooks(parameter: torch.Tensor) -> list[tuple[Any, Any]]:
    """Return each gradient hook of a parameter, after the method that registers it."""
    if nn.parameter.is_lazy(parameter) or not (parameter.requires_grad and parameter.is_leaf):
        return []
    return tensor_hooks(parameter)


def cast_module(module: nn.Module, dtype: torch.dtype) -> nn.Module:
    """Cast a module's real floating-point tensors in place, except for a frozen half-precision base."""
    keeps_half = not any(p.requires_grad and is_half(p.dtype) for p in module.parameters())

    def cast(tensor: torch.Tensor) -> torch.Tensor:
        is_kept = not tensor.is_floating_point() or (keeps_half and is_half(tensor.dtype))
        return tensor if is_kept else tensor.to(dtype)

    convert_tensors(module, cast)  # `to` would make complex tensors real
    return module


def has_only_known_layers(module: nn.Module) -> bool:
    """Return whether a module runs no user code, so that it is known to have no side effects and to scale linearly."""
    return all(
        type(layer).__module__.startswith(("torch.nn.", "p2pfl."))
        and not (forward_hooks(layer) or forward_pre_hooks(layer) or "forward" in vars(layer))
        and getattr(layer, "max_norm", None) is None  # such an embedding modifies the rows that it looks up
        for layer in module.modules()
    )


def runs_user_code(module: nn.Module, loss: object) -> bool:
    """Return whether a training step may run user code, in a layer or in the loss."""
    return loss is not None or not has_only_known_layers(module)


def lazy_tensor_names(module: nn.Module) -> list[str]:
    """Return the names of the parameters and buffers that lazy layers have not created yet."""
    return [
        name for name, tensor in (*module.named_parameters(), *module.named_buffers()) if nn.parameter.is_lazy(tensor)
    ]


def loss_on_device(loss: Any, device: torch.device, dtype: torch.dtype) -> Any:
    """Return a loss whose tensors, such as class weights, match the model. A function is returned unchanged."""
    if not isinstance(loss, nn.Module) or not loss.state_dict():
        return loss
    is_trained = any(True for _ in loss.parameters())  # the user's optimizer may refer to these parameters
    return cast_module(loss if is_trained else copy_module(loss), dtype).to(device)


@contextmanager
def preserve_rng_state(device: torch.device, seed: int | None = None) -> Iterator[None]:
    """Save the global generators of Python, NumPy, PyTorch and the device, seed them if asked, and restore them."""
    with fork_global_rngs(seed), fork_default_rng(device, seed):
        yield


@contextmanager
def perturbed_weights(model: nn.Module) -> Iterator[None]:
    """Temporarily add a fixed random perturbation to the trainable weights, and restore them on exit."""
    generator = torch.Generator().manual_seed(0)  # leaves the default generator unchanged
    # Frozen parameters stay unchanged, because a joining peer may be downloading them at the same time.
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    originals = [parameter.detach().clone() for parameter in parameters]
    try:
        with torch.no_grad():
            for parameter in parameters:
                scale = min(0.1, math.prod(parameter.shape[1:]) ** -0.5)  # preserves the scale of activations
                parameter.add_((scale * torch.randn(parameter.shape, generator=generator)).to(parameter))
        yield
    finally:
        with torch.no_grad():
            for parameter, original in zip(parameters, originals, strict=True):
                parameter.copy_(original)
