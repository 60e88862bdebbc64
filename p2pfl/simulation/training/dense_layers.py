"""Recognizes dense networks, whose backward pass the `stacked` path computes without autograd."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

import torch
from torch import nn

from p2pfl.learning.learner import default_loss
from p2pfl.optimization.losses import NamedLoss
from p2pfl.simulation.setup.problem import Problem

Activation: TypeAlias = Literal["relu", "tanh", "sigmoid", "none"]

_ACTIVATION_NAMES: dict[type[nn.Module], Activation] = {nn.ReLU: "relu", nn.Tanh: "tanh", nn.Sigmoid: "sigmoid"}
ACTIVATION_FORWARD: dict[Activation, Callable[[torch.Tensor], torch.Tensor]] = {
    "relu": torch.relu_,
    "tanh": torch.tanh_,
    "sigmoid": torch.sigmoid_,
    "none": lambda values: values,
}
_aten: Any = torch.ops.aten  # the kernels that autograd uses, called here with preallocated outputs
ACTIVATION_BACKWARD: dict[Activation, Callable[[torch.Tensor, torch.Tensor], object]] = {
    "relu": lambda gradient, output: _aten.threshold_backward.grad_input(gradient, output, 0, grad_input=gradient),
    "tanh": lambda gradient, output: _aten.tanh_backward.grad_input(gradient, output, grad_input=gradient),
    "sigmoid": lambda gradient, output: _aten.sigmoid_backward.grad_input(gradient, output, grad_input=gradient),
    "none": lambda gradient, output: None,
}


@dataclass(frozen=True)
class DenseLayer:
    """The description of a fully connected layer: outputs = activation(weight · inputs + bias)."""

    inputs: int
    outputs: int
    bias: bool
    activation: Activation


def extract_dense_layers(module: nn.Module, problem: Problem) -> tuple[DenseLayer, ...] | str:
    """Return the module's layers if it is a plain dense network, or else a string that explains why it is not."""
    loss = problem.loss
    if isinstance(loss, NamedLoss):
        loss = loss.plain or loss
    if loss is not None and loss not in (default_loss, nn.functional.cross_entropy, nn.functional.mse_loss):
        return "the model is trained with a custom loss function"
    if not all(parameter.requires_grad for parameter in module.parameters()):
        return "the model has frozen parameters"

    # Collect the Linear layers, each with the activation that follows it.
    inputs = problem.data.train.first_input
    is_flat = inputs.ndim == 2
    layers: list[DenseLayer] = []
    seen_ids: set[int] = set()
    for layer in _flatten_layers(module):
        if isinstance(layer, str):
            return layer
        if isinstance(layer, nn.Flatten):
            is_flat = is_flat or not layers
        elif isinstance(layer, nn.Linear):
            if not is_flat or layer.in_features != (layers[-1].outputs if layers else inputs[0].numel()):
                return "the model has a Linear layer whose input is not a flat vector of the expected size"
            if id(layer.weight) in seen_ids or (layer.bias is not None and id(layer.bias) in seen_ids):
                return "the model has tied weights"
            seen_ids |= {id(layer.weight), id(layer.bias)}
            has_bias = layer.bias is not None
            layers.append(DenseLayer(layer.in_features, layer.out_features, has_bias, activation="none"))
        elif not layers or layers[-1].activation != "none":
            return "the model has an activation that does not directly follow a Linear layer"
        else:
            last = layers[-1]
            layers[-1] = DenseLayer(last.inputs, last.outputs, last.bias, _ACTIVATION_NAMES[type(layer)])
    if not layers or layers[-1].activation != "none":
        return "the model does not end with a Linear layer"

    # Only two losses are supported: the squared error for real targets, and the cross-entropy for class labels.
    targets = problem.data.train.targets
    if targets.is_floating_point() and (loss is nn.functional.cross_entropy or targets.shape[1] != layers[-1].outputs):
        return "the model is trained with a custom loss function"
    if not targets.is_floating_point() and loss is nn.functional.mse_loss:
        return "the model is trained with a custom loss function"
    return tuple(layers)


def _flatten_layers(module: nn.Module) -> list[nn.Module | str]:
    """Return the module's layers in order, with nested `nn.Sequential` containers flattened.

    A layer that has hooks or an unsupported type is replaced by a string that describes the problem.
    """
    has_hooks = any(getattr(module, name) for name in vars(module) if name.endswith("_hooks"))
    if has_hooks:
        return ["the model has hooks"]
    if type(module) is nn.Sequential:
        return [layer for child in module for layer in _flatten_layers(child)]
    if type(module) is nn.Identity or (type(module) is nn.Dropout and module.p == 0):
        return []
    if type(module) is nn.Flatten and (module.start_dim, module.end_dim) != (1, -1):
        return ["the model has a Flatten layer with non-default dimensions"]
    is_supported = type(module) in (nn.Flatten, nn.Linear, *_ACTIVATION_NAMES)
    return [module if is_supported else f"the model contains a module of type {type(module).__name__}"]
