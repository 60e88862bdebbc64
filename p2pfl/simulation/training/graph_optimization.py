"""Optimizes a traced graph of tensor operations by removing operations and calling the rest with less overhead.

On small tensors, the call overhead of an operation is as large as its computation.
"""

from typing import Any

import torch
from torch.fx import GraphModule, Node, map_arg

_aten: Any = torch.ops.aten
_RESHAPES = {
    _aten.view.default,
    _aten.expand.default,
    _aten.permute.default,
    _aten.transpose.int,
    _aten.slice.Tensor,
}
_ALIASES = {_aten.alias.default, _aten.detach.default}
_SHAPE_ONLY = {_aten.ones_like.default, _aten.zeros_like.default}  # these do not read the values of their argument
_MAX_CONSTANT_ELEMENTS = 1 << 12
_METHODS = {  # the operations whose tensor method takes the same arguments
    getattr(_aten, name): name
    for names in (
        ("add", "add_", "sub", "sub_", "mul", "mul_", "div", "div_", "neg", "exp", "log", "bmm", "mm"),
        ("relu", "relu_", "tanh", "tanh_", "sigmoid", "sigmoid_", "sum", "mean", "gather"),
        ("view", "expand", "permute", "transpose", "unsqueeze"),
    )
    for name in names
}


def remove_redundant_nodes(module: GraphModule) -> None:
    """Remove no-op reshapes and common subexpressions from a traced graph."""
    for node in list(module.graph.nodes):
        if node.op == "call_function" and (node.target in _RESHAPES or is_unsafe_view(node)):
            source = node.args[0]
            if _tensor_signature(source) == _tensor_signature(node):
                node.replace_all_uses_with(source)
                module.graph.erase_node(node)
    storages = _find_storages(module)
    mutated = {storages[source] for node in module.graph.nodes if _is_mutating(node) for source in node.all_input_nodes}
    seen: dict[Any, Node] = {}
    for node in list(module.graph.nodes):
        if node.op != "call_function" or _is_random(node) or storages[node] in mutated:
            continue
        if any(storages[source] in mutated for source in node.all_input_nodes):
            continue
        key = (node.target, repr(node.args), repr(node.kwargs))
        if node.target in _ALIASES:
            seen[key] = node.args[0]
        if key in seen:
            node.replace_all_uses_with(seen[key])
            module.graph.erase_node(node)
        else:
            seen[key] = node


def fold_constants(module: GraphModule) -> None:
    """Compute small tensors once if they depend on no input values, such as the gradient of a mean."""
    storages = _find_storages(module)
    writers = [node for node in module.graph.nodes if _is_mutating(node) or node.op == "output"]  # or the caller
    mutable = {storages[source] for node in writers for source in node.all_input_nodes}
    constants: dict[Node, Any] = {}
    for node in list(module.graph.nodes):
        example = node.meta.get("val")
        if node.op != "call_function" or _is_random(node) or storages[node] in mutable:
            continue
        if not isinstance(example, torch.Tensor) or example.numel() > _MAX_CONSTANT_ELEMENTS:
            continue
        if node.target in _SHAPE_ONLY:
            like = torch.empty_strided(example.shape, example.stride(), dtype=example.dtype, device=example.device)
            value = node.target(like)
        elif all(source in constants for source in node.all_input_nodes):
            value = node.target(*map_arg(node.args, constants.get), **map_arg(node.kwargs, constants.get))
        else:
            continue
        name = f"folded_{node.name}"
        setattr(module, name, value)
        with module.graph.inserting_before(node):
            constant = module.graph.create_node("get_attr", name)
        constants[constant] = value
        node.replace_all_uses_with(constant)
        module.graph.erase_node(node)


def convert_to_methods(module: GraphModule) -> None:
    """Call tensor methods, which have less overhead than `torch.ops`. No other optimization can follow this one."""
    for node in module.graph.nodes:
        name = _METHODS.get(getattr(node.target, "overloadpacket", None))
        if name is not None and isinstance(node.args[0], Node):
            node.op = "call_method"
            node.target = name
    module.recompile()


def _find_storages(module: GraphModule) -> dict[Node, Node]:
    """Map each graph node to the node that allocated its storage."""
    storages: dict[Node, Node] = {}
    for node in module.graph.nodes:
        storages[node] = storages[node.args[0]] if _is_view(node) else node
    return storages


def is_unsafe_view(node: Node) -> bool:
    """Return whether a node is the private operation whose schema hides that it is a view.

    If PyTorch renames that operation, this raises `AttributeError`, so that the step runs without a trace.
    """
    return node.target is _aten._unsafe_view.default


def _is_view(node: Node) -> bool:
    """Return whether a graph node's output may share memory with its first argument."""
    if node.op != "call_function" or not node.args or not isinstance(node.args[0], Node):
        return False
    if not isinstance(node.target, torch._ops.OpOverload):
        return True  # an element of a tuple
    if is_unsafe_view(node):
        return True
    return any(result.alias_info is not None for result in node.target._schema.returns)


def _is_mutating(node: Node) -> bool:
    return isinstance(node.target, torch._ops.OpOverload) and node.target._schema.is_mutable


def _is_random(node: Node) -> bool:
    return isinstance(node.target, torch._ops.OpOverload) and torch.Tag.nondeterministic_seeded in node.target.tags


def _tensor_signature(node: Any) -> object:
    """Return the shape, strides and dtype of a graph node's tensor, or a unique object if it has no tensor."""
    value = node.meta.get("val") if isinstance(node, Node) else None
    if not isinstance(value, torch.Tensor):
        return object()
    strides = [stride for size, stride in zip(value.shape, value.stride(), strict=True) if size > 1]
    return tuple(value.shape), tuple(strides), value.dtype
