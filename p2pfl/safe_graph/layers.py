"""Finds the calls of a safe graph that can be replaced by standard `torch.nn` layers.

A call qualifies if no other call uses its weights and its input has the batch dimension first. For such calls, fast
per-sample gradient clipping methods that rely on layer hooks give correct results.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from torch import nn

from p2pfl.safe_graph.graph import GraphCall, SafeGraph
from p2pfl.safe_graph.operations import OPERATIONS
from p2pfl.safe_graph.shape_inference import example_inputs, infer_shapes
from p2pfl.safe_graph.shapes.tensor_specs import SampleAxis, TensorSpec


class ReplacementLayer(NamedTuple):
    """A `torch.nn` layer that replaces a call of the graph."""

    path: str  # the module's qualified name in the scientist's model
    module: nn.Module  # its tensors are uninitialized
    input_position: int  # position of the call argument that is the layer's input


def _build_linear(weight_shape: Sequence[int], call_options: Mapping[str, Any], bias: bool) -> nn.Module:
    return _create_uninitialized(nn.Linear, weight_shape[1], weight_shape[0], bias=bias)


def _convolution_builder(layer_class: type[nn.Module]) -> Callable[..., nn.Module]:
    def build(weight_shape: Sequence[int], call_options: Mapping[str, Any], bias: bool) -> nn.Module:
        options = {name: call_options[name] for name in ("stride", "padding", "dilation") if name in call_options}
        groups = call_options.get("groups", 1)
        return _create_uninitialized(
            layer_class,
            weight_shape[1] * groups,
            weight_shape[0],
            tuple(weight_shape[2:]),
            groups=groups,
            bias=bias,
            **options,
        )

    return build


def _build_embedding(weight_shape: Sequence[int], call_options: Mapping[str, Any], bias: bool) -> nn.Module | None:
    if call_options.get("scale_grad_by_freq") or call_options.get("sparse"):
        return None
    padding = call_options.get("padding_idx", -1)
    return _create_uninitialized(
        nn.Embedding, weight_shape[0], weight_shape[1], padding_idx=None if padding == -1 else padding
    )


def _build_layer_norm(weight_shape: Sequence[int], call_options: Mapping[str, Any], bias: bool) -> nn.Module:
    return _create_uninitialized(nn.LayerNorm, tuple(weight_shape), eps=call_options.get("eps", 1e-5), bias=bias)


def _build_group_norm(weight_shape: Sequence[int], call_options: Mapping[str, Any], bias: bool) -> nn.Module | None:
    return (
        _create_uninitialized(
            nn.GroupNorm, call_options["num_groups"], weight_shape[0], eps=call_options.get("eps", 1e-5)
        )
        if bias
        else None
    )


_LAYER_BUILDERS: Mapping[str, Callable[[Sequence[int], Mapping[str, Any], bool], nn.Module | None]] = {
    "linear": _build_linear,
    "conv1d": _convolution_builder(nn.Conv1d),
    "conv2d": _convolution_builder(nn.Conv2d),
    "conv3d": _convolution_builder(nn.Conv3d),
    "embedding": _build_embedding,
    "layer_norm": _build_layer_norm,
    "group_norm": _build_group_norm,
}


def find_layers(graph: SafeGraph) -> dict[int, ReplacementLayer]:
    """Return the `torch.nn` layers that can replace calls of a graph, keyed by call index."""
    if not graph.trained:
        return {}
    use_counts = Counter(part for call in graph.calls for part in _weight_references(call))
    weights_per_module = Counter(name.rpartition(".")[0] for name in graph.weights)
    module_paths = {name[:position] for name in graph.weights for position in range(len(name)) if name[position] == "."}
    parent_paths = {path.rpartition(".")[0] for path in module_paths}
    layers: dict[int, ReplacementLayer] = {}

    def visit(index: int, arguments: Sequence[Any], result: Any) -> None:
        """Add a layer for a call to `layers` if the call can be replaced."""
        call = graph.calls[index]
        if call.operation not in _LAYER_BUILDERS:
            return
        argument_names = [argument.name for argument in OPERATIONS[call.operation].arguments]
        named_arguments = dict(zip(argument_names, call.arguments, strict=False))
        weight = named_arguments.pop("weight", None)
        bias = named_arguments.pop("bias", None)
        if weight is None:
            return

        # The weight and bias must be the only tensors of a module without children, and no other call may use them.
        names = [str(reference)[1:] for reference in (weight, bias) if reference is not None]  # without the "@"
        weight_name = names[0]
        path = weight_name.removesuffix(".weight")
        expected_names = [f"{path}.weight"] if bias is None else [f"{path}.weight", f"{path}.bias"]
        if names != expected_names or weights_per_module[path] != len(names) or path in parent_paths:
            return
        if not all(name in graph.parameters and use_counts[f"@{name}"] == 1 for name in names):
            return

        # The first axis of the input must be the batch.
        input_position = 1 if call.operation == "embedding" else 0
        layer_input = arguments[input_position]
        if not isinstance(layer_input, TensorSpec) or layer_input.samples != SampleAxis(0, 1, layer_input.shape[0]):
            return

        has_bias = bias is not None
        module = _LAYER_BUILDERS[call.operation](graph.weights[weight_name].shape, named_arguments, has_bias)
        if module is not None:
            layers[index] = ReplacementLayer(path, module, input_position)

    infer_shapes(graph, example_inputs(graph), visit)
    return layers


def _weight_references(call: GraphCall) -> list[str]:
    parts = [part for value in call.arguments for part in (value if isinstance(value, tuple) else (value,))]
    return [part for part in parts if isinstance(part, str) and part.startswith("@")]


def _create_uninitialized(layer_class: type[nn.Module], *arguments: Any, **options: Any) -> nn.Module:
    """Create a layer without initializing its weights, which would take time and advance the global RNG."""
    subclass = type(layer_class.__name__, (layer_class,), {"reset_parameters": lambda self: None})
    module: nn.Module = subclass(*arguments, **options)
    module.__class__ = layer_class
    return module
