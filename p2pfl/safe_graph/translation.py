"""Translates a `torch.export` program into the calls of a safe graph."""

import math
import operator
import sys
from collections.abc import Mapping
from typing import Any

import torch
from torch import fx, nn
from torch.export import ExportedProgram
from torch.export.graph_signature import InputKind

from p2pfl.errors import ModelError
from p2pfl.safe_graph.graph import GraphCall, GraphInput, GraphWeight, SafeGraph, Value
from p2pfl.safe_graph.operations import OPERATIONS

_SIZE_OP_NAMES: Mapping[Any, str] = {
    operator.add: "size.add",
    operator.sub: "size.sub",
    operator.mul: "size.mul",
    operator.floordiv: "size.floordiv",
}
_IDENTITY_OPS = {
    "alias",
    "clone",
    "detach_",
    "lift_fresh_copy",
    "lift_fresh",
    "to.device",
}  # operations that leave values unchanged
_OP_ALIASES: Mapping[str, str] = {
    "_unsafe_view": "reshape",
    "_to_copy": "to.dtype",
    "to.dtype_layout": "to.dtype",
    "native_dropout": "dropout",
    "pow.Scalar": "pow.Scalar",
}


def operation_name(node: fx.Node) -> str:
    """Return the name of an FX node's operation as it would appear in the allowlist."""
    if node.target in _SIZE_OP_NAMES:
        return _SIZE_OP_NAMES[node.target]
    if not isinstance(node.target, torch._ops.OpOverload):
        return getattr(node.target, "__name__", str(node.target))
    name = str(node.target).removeprefix("aten.").removesuffix(".default")
    if name == "clone" and node.kwargs.get("memory_format") == torch.contiguous_format:
        return "contiguous"
    if node.target._schema.is_mutable and name not in _IDENTITY_OPS and _can_be_out_of_place(node):
        packet, dot, overload = name.partition(".")
        name = packet.removesuffix("_") + dot + overload
    name = _OP_ALIASES.get(name, name)
    packet, _, overload = name.partition(".")
    has_scalar_operand = overload == "Tensor" and len(node.args) > 1 and isinstance(node.args[1], int | float)
    return f"{packet}.Scalar" if has_scalar_operand and f"{packet}.Scalar" in OPERATIONS else name


def _can_be_out_of_place(node: fx.Node) -> bool:
    """Return whether an in-place operation can be made out-of-place because nothing else uses its target."""
    target_node = node.args[0]
    if not isinstance(target_node, fx.Node) or len(target_node.users) > 1 or target_node.op != "call_function":
        return False
    if not isinstance(target_node.target, torch._ops.OpOverload):
        return False
    return all(returned.alias_info is None for returned in target_node.target._schema.returns)


def live_calls(program: ExportedProgram) -> list[fx.Node]:
    """Return the call nodes that affect the output or modify a tensor in place, in execution order."""
    required: set[fx.Node] = set()
    calls = []
    for node in reversed(program.graph.nodes):
        if node.op == "output" or node in required or is_in_place(node):
            required.update(node.all_input_nodes)
            if node.op == "call_function":
                calls.append(node)
    return calls[::-1]


def is_in_place(node: fx.Node) -> bool:
    """Return whether an FX node is a call that modifies its arguments in place."""
    if node.op != "call_function" or not isinstance(node.target, torch._ops.OpOverload):
        return False
    return node.target._schema.is_mutable


def unsupported_calls(program: ExportedProgram) -> list[fx.Node]:
    """Return the call nodes of an exported program whose operations are not on the allowlist."""
    return [
        node
        for node in live_calls(program)
        if node.target is not operator.getitem
        and operation_name(node) not in OPERATIONS
        and operation_name(node) not in _IDENTITY_OPS
    ]


class GraphTranslator:
    """A converter from an exported program that uses only allowed operations to a safe graph."""

    def __init__(self, program: ExportedProgram, parameters: Mapping[str, nn.Parameter]) -> None:
        """Create a converter for an exported program.

        Args:
            parameters: The module's parameters under all their names. A tied parameter is exported under its first
                name.
        """
        self._program = program
        self._parameters = parameters
        first_names: dict[int, str] = {}
        for name, parameter in parameters.items():
            first_names.setdefault(id(parameter), name)
        self._canonical_names = {name: first_names[id(parameter)] for name, parameter in parameters.items()}
        self._references: dict[fx.Node, Value] = {}
        self.nodes: list[fx.Node] = []  # the FX node of each call
        self.weights: dict[str, torch.Tensor] = {}

    def build_graph(self) -> SafeGraph:
        """Build the safe graph, and store the tensors that it uses in `weights`."""
        self._register_inputs()
        calls = self._convert_calls()
        output = self._output_reference()
        self._keep_used_weights(calls, output)
        trained = []
        constants = []
        for name, tensor in self.weights.items():
            dtype = str(tensor.dtype).removeprefix("torch.")
            weight = GraphWeight(name, dtype, tuple(tensor.shape))  # type: ignore[arg-type]  # validated with the graph
            if name in self._parameters and self._parameters[name].requires_grad:
                trained.append(weight)
            else:
                constants.append(weight)
        return SafeGraph(
            inputs=tuple(self._inputs),
            trained=tuple(trained),
            constants=tuple(constants),
            calls=tuple(calls),
            output=str(output),
        )

    def _convert_calls(self) -> list[GraphCall]:
        """Convert the calls that affect the result, and record how later calls refer to each value."""
        calls: list[GraphCall] = []
        for node in live_calls(self._program):
            name = operation_name(node)
            if node.target is operator.getitem:
                reference = self._references[node.args[0]]  # type: ignore[index]  # always a node
                is_dropout = operation_name(node.args[0]) == "dropout"  # type: ignore[arg-type]  # always a node
                self._references[node] = reference if is_dropout else f"{reference}.{node.args[1]}"
            elif name in _IDENTITY_OPS:
                self._references[node] = self._references[node.args[0]]  # type: ignore[index]  # always a node
            else:
                calls.append(GraphCall(name, self._convert_arguments(node, name)))
                self._references[node] = f"%{len(calls) - 1}"
                self.nodes.append(node)
        return calls

    def _output_reference(self) -> Value:
        """Return the reference to the program's only output, or raise `ModelError`."""
        results = next(node for node in self._program.graph.nodes if node.op == "output").args[0]
        if len(results) != 1 or not isinstance(results[0], fx.Node):
            raise ModelError(
                f"the model returns {len(results)} values, but a safe graph has one output. Make forward() return a "
                "single tensor."
            )
        return self._references[results[0]]

    def _keep_used_weights(self, calls: list[GraphCall], output: Value) -> None:
        """Reduce `weights` to copies of those that the graph refers to, in the order of the module's parameters."""
        used = {output}
        for call in calls:
            used.update(_string_arguments(call.arguments))
        order = {name: index for index, name in enumerate(self._parameters)}
        names = sorted(self.weights, key=lambda name: order.get(name, len(order)))
        self.weights = {name: _finite_copy(name, self.weights[name]) for name in names if f"@{name}" in used}

    def _register_inputs(self) -> None:
        self._inputs: list[GraphInput] = []
        nodes = [node for node in self._program.graph.nodes if node.op == "placeholder"]
        for node, spec in zip(nodes, self._program.graph_signature.input_specs, strict=True):
            if spec.kind is InputKind.USER_INPUT:
                shape = tuple(_static_size(size) for size in node.meta["val"].shape)
                if shape[:1] != (None,):
                    raise ModelError(
                        "the model would work for only one batch size. In forward(), use x.shape[0], or -1 in a "
                        "shape, instead of len(x), which PyTorch traces as a constant."
                    )
                dtype = str(node.meta["val"].dtype).removeprefix("torch.")
                self._references[node] = f"#{len(self._inputs)}"
                self._inputs.append(GraphInput(dtype, shape))  # type: ignore[arg-type]  # validated with the graph
            else:
                target = str(spec.target)
                name = self._canonical_names.get(target, target)
                tensor = self._program.state_dict.get(target, self._program.constants.get(target))
                if not isinstance(tensor, torch.Tensor):
                    raise ModelError(f"the model's attribute {target!r} is not a tensor, so it cannot be exported")
                self.weights.setdefault(name, tensor.detach())
                self._references[node] = f"@{name}"

    def _convert_arguments(self, node: fx.Node, name: str) -> tuple[Value, ...]:
        """Convert a node's arguments to the positional arguments of operation `name`, without trailing defaults."""
        argument_specs = OPERATIONS[name].arguments
        if name.startswith("size."):
            return tuple(self._convert_value(value) for value in node.args)

        schema = node.target._schema.arguments  # type: ignore[union-attr]  # always an overload
        passed = dict(zip((argument.name for argument in schema), node.args, strict=False)) | dict(node.kwargs)
        if name == "to.dtype" and passed.get("dtype") is None:
            passed["dtype"] = node.meta["val"].dtype
        defaults = {argument.name: argument.default_value for argument in schema if argument.has_default_value()}
        schema_names = [argument.name for argument in schema]

        # Keep the required arguments, and all others up to the last one that differs from its default.
        values: list[Any] = []
        num_kept = OPERATIONS[name].num_required
        for position, argument in enumerate(argument_specs):
            schema_name = argument.name if argument.name in schema_names else schema_names[position]
            values.append(passed.get(schema_name, defaults.get(schema_name)))
            if schema_name in passed and passed[schema_name] != defaults.get(schema_name, _NO_DEFAULT):
                num_kept = max(num_kept, position + 1)

        converted: list[Value] = []
        for value, argument in zip(values[:num_kept], argument_specs, strict=False):
            needs_list = argument.kind == "wholes" and isinstance(value, int)  # "wholes" is a list of integers
            converted.append(self._convert_value([value] if needs_list else value))
        return tuple(converted)

    def _convert_value(self, value: Any) -> Value:
        if isinstance(value, fx.Node):
            return self._references[value]
        if isinstance(value, torch.dtype):
            return str(value).removeprefix("torch.")
        if isinstance(value, list | tuple):
            return tuple(self._convert_value(part) for part in value)  # type: ignore[misc]  # nested lists are rejected later
        if type(value) is int and value >= sys.maxsize:  # PyTorch's value for an open-ended slice, as in x[1:]
            return None
        if isinstance(value, float) and math.isinf(value):  # mostly in masks, where softmax gives 0 either way
            return math.copysign(torch.finfo(torch.float32).max, value)
        return value  # type: ignore[no-any-return]  # validated with the graph


_NO_DEFAULT = object()


def _static_size(size: Any) -> int | None:
    """Return a dimension's size as an int if it is static, or None if it is dynamic."""
    return size if isinstance(size, int) else size.node.maybe_as_int()


def _string_arguments(values: tuple[Any, ...]) -> set[str]:
    parts = [part for value in values for part in (value if isinstance(value, tuple) else (value,))]
    return {part for part in parts if isinstance(part, str)}


def _finite_copy(name: str, tensor: torch.Tensor) -> torch.Tensor:
    if tensor.is_floating_point() and bool(tensor.isnan().any()):
        raise ModelError(f"the model's tensor {name!r} contains NaN. Check how it is initialized or loaded.")
    return torch.nan_to_num(tensor) if tensor.is_floating_point() else tensor.clone()
