"""Runs a safe graph as a PyTorch module that trains like the original model and has the same parameter names.

Where possible, calls run as standard `torch.nn` layers, so that code that inspects layers can find them. Examples are
fast per-sample gradient clipping and the attacks of an audit.
"""

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from p2pfl.errors import ModelError
from p2pfl.safe_graph.graph import GraphWeight, SafeGraph
from p2pfl.safe_graph.interpreter import GraphInterpreter
from p2pfl.safe_graph.layers import find_layers
from p2pfl.safe_graph.shape_inference import describe_cross_sample_call


class SafeModule(nn.Module):
    """A PyTorch module that executes a safe graph.

    To copy the trained weights into the original `model`, call `model.load_state_dict(safe.state_dict(),
    strict=False)`.

    Attributes:
        mixes: A description of the call that may mix samples of a batch, in which case clipping cannot protect
            individual samples. None if there is no such call.
        bare_parameters: Always True, which makes DP-SGD compute full per-sample gradients instead of using layer hooks.
    """

    def __init__(self, graph: SafeGraph, weights: Mapping[str, torch.Tensor] | None = None) -> None:
        """Build the module from a graph and its weights.

        Args:
            graph: A graph that was validated by `SafeGraph.of_json` or has just been exported.
            weights: The graph's tensors, which are copied. If None, random weights are used, for inspecting a model.

        Raises:
            ModelError: The weights do not match the graph.
        """
        super().__init__()
        self.graph = graph
        self.mixes = describe_cross_sample_call(graph)
        tensors = validate_and_copy_weights(graph, weights) if weights is not None else random_weights(graph)
        layers = find_layers(graph)
        modules = {layer.path: layer.module for layer in layers.values()}
        # (module, name, is trainable) of each tensor, in graph order
        self._held: list[tuple[nn.Module, str, bool]] = []
        for name in graph.weights:
            path, _, attribute = name.rpartition(".")
            submodule, is_trainable = _get_or_create_submodule(self, path, modules), name in graph.parameters
            if is_trainable:
                submodule._parameters[attribute] = nn.Parameter(tensors[name])
            else:
                submodule._buffers[attribute] = tensors[name]
            self._held.append((submodule, attribute, is_trainable))
        # Layer-wise gradient norms are computed as sums, and a crafted graph can make them too small, so that a sample
        # escapes clipping. The full gradient of each sample is therefore always computed, regardless of the layers.
        self.bare_parameters = True
        self._interpreter = GraphInterpreter(
            graph, {index: (layer.module, layer.input_position) for index, layer in layers.items()}
        )

    def forward(self, *inputs: torch.Tensor) -> torch.Tensor:
        """Execute the graph on the input tensors and return its output."""
        weights: list[Any] = [
            (holder._parameters if trained else holder._buffers)[name] for holder, name, trained in self._held
        ]
        return self._interpreter.run(inputs, weights, self.training)


def _get_or_create_submodule(root: nn.Module, path: str, modules: Mapping[str, nn.Module]) -> nn.Module:
    """Return the submodule at a dotted path, adding missing ones from `modules` or as empty modules."""
    parts = path.split(".") if path else []
    for depth, part in enumerate(parts, 1):
        if part not in root._modules:
            root._modules[part] = modules.get(".".join(parts[:depth])) or nn.Module()
        root = root._modules[part]  # type: ignore[assignment]  # never None here
    return root


def validate_and_copy_weights(graph: SafeGraph, weights: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Validate and copy a graph's weights. Raise `ModelError` if they do not match it or are not finite."""
    if weights.keys() != graph.weights.keys():
        mismatched_name = sorted(weights.keys() ^ graph.weights.keys())[0]
        raise ModelError(f"the weights do not match the graph: {mismatched_name!r} is in only one of them")
    for name, weight in graph.weights.items():
        tensor = weights[name]
        if (tuple(tensor.shape), tensor.dtype) != (weight.shape, getattr(torch, weight.dtype)):
            raise ModelError(
                f"the weights do not match the graph: {name!r} has dtype {tensor.dtype} and shape "
                f"{list(tensor.shape)}, but the graph expects {weight.dtype} and {list(weight.shape)}"
            )
        if not bool(tensor.isfinite().all()):
            raise ModelError(f"the tensor {name!r} contains NaN or infinite values")
    return {name: weights[name].detach().clone() for name in graph.weights}


def random_weights(graph: SafeGraph) -> dict[str, torch.Tensor]:
    """Return random weights for a graph, generated from a fixed seed."""
    if graph.constants:
        raise ModelError(
            f"cannot use random weights, because the graph contains the constant tensor {graph.constants[0].name!r}. "
            "Pass the model's weights."
        )
    generator = torch.Generator().manual_seed(0)
    return {name: _random_tensor(weight, generator) for name, weight in graph.weights.items()}


def _random_tensor(weight: GraphWeight, generator: torch.Generator) -> torch.Tensor:
    fan_in = max(1, torch.Size(weight.shape[1:]).numel())
    tensor = torch.randn(weight.shape, generator=generator, dtype=getattr(torch, weight.dtype))
    return tensor.div_(math.sqrt(fan_in))
