"""Infers the shape of every result in a graph without running it, and finds calls that mix samples of a batch.

A graph must not mix samples at any batch size, but only two sizes are tested. This is sufficient because sizes may only
be read from the input and multiplied, so each shape is constant except for one factor, the batch size.
"""

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from p2pfl.errors import ProtocolError
from p2pfl.safe_graph.graph import GraphCall, SafeGraph, Value
from p2pfl.safe_graph.operations import OPERATIONS
from p2pfl.safe_graph.shapes.rules import RULES
from p2pfl.safe_graph.shapes.tensor_specs import SampleAxis, TensorSpec

CallVisitor: TypeAlias = Callable[[int, Sequence[Any], Any], None]  # receives each call's index, arguments and result

MAX_SPLIT_PARTS = 1 << 16  # total number of tensors that split operations may produce
_TEST_BATCH_SIZES = (1009, 1013)  # test batch sizes; no constant in a graph can equal both
_RESHAPE_OPS = ("view", "reshape", "unflatten.int")
_SIZE_ARGUMENT_POSITION = {
    "zeros": 0,
    "ones": 0,
    "full": 0,
    "expand": 1,
    "repeat": 1,
}  # argument that may hold the batch size


def infer_shapes(graph: SafeGraph, inputs: Sequence[TensorSpec], visit: CallVisitor) -> TensorSpec:
    """Infer the shape and dtype of every call's result, pass each to `visit`, and return the output's spec.

    Raises:
        ProtocolError: The shapes or dtypes are incompatible.
    """
    values: dict[str, Any] = {f"#{index}": spec for index, spec in enumerate(inputs)}
    values |= {f"@{name}": TensorSpec(weight.shape, weight.dtype) for name, weight in graph.weights.items()}
    batch_size = inputs[0].shape[0] if inputs[0].shape else 1
    num_parts = 0
    for index, call in enumerate(graph.calls):
        try:
            arguments = [
                _resolve_argument(value, argument.kind, values)
                for value, argument in zip(call.arguments, OPERATIONS[call.operation].arguments, strict=False)
            ]
            result = _correct_sample_axis(call, arguments, RULES[call.operation](*arguments), batch_size)
        except (ValueError, LookupError, TypeError, ArithmeticError) as error:
            raise ProtocolError("shapes do not fit", f"call %{index} ({call.operation}): {str(error)[:160]}") from None
        num_parts += len(result) if isinstance(result, tuple) else 0
        if num_parts > MAX_SPLIT_PARTS:
            raise ProtocolError(
                "too many operations", f"the graph splits tensors into more than {MAX_SPLIT_PARTS} parts"
            )
        values[f"%{index}"] = result
        visit(index, arguments, result)
    try:
        output = _resolve_argument(graph.output, "tensor", values)
    except LookupError:
        raise ProtocolError(
            "unknown value", f"the output {graph.output} refers to an element that the result does not have"
        ) from None
    assert isinstance(output, TensorSpec)
    return output


def example_inputs(graph: SafeGraph, batch_size: int = _TEST_BATCH_SIZES[0]) -> list[TensorSpec]:
    """Return tensor specs for the graph's declared inputs, with a batch size of `batch_size`."""
    shapes = [
        (batch_size, *(1 if size is None else size for size in graph_input.shape[1:])) for graph_input in graph.inputs
    ]
    return [
        TensorSpec(shape, graph_input.dtype, SampleAxis(0, 1, batch_size))
        for graph_input, shape in zip(graph.inputs, shapes, strict=True)
    ]


def describe_cross_sample_call(graph: SafeGraph) -> str | None:
    """Describe the first call that may mix samples of a batch, or return None if samples are independent.

    Raises:
        ProtocolError: The shapes or dtypes are incompatible.
    """
    index = find_cross_sample_call(graph)
    if index is None:
        return None
    return (
        f"call %{index} ({graph.calls[index].operation})"
        if index < len(graph.calls)
        else "the output, which does not have one row per sample"
    )


def find_cross_sample_call(graph: SafeGraph) -> int | None:
    """Return the index of the first call that may mix samples of a batch, or None if samples are independent.

    The number of calls is returned if the output does not have one row per sample, or if an input has a variable size
    along an axis other than the batch axis.

    Raises:
        ProtocolError: The shapes or dtypes are incompatible.
    """
    if any(size is None for item in graph.inputs for size in item.shape[1:]):
        return len(graph.calls)
    for index, call in enumerate(graph.calls):
        is_size_arithmetic = call.operation in ("size.add", "size.sub", "size.floordiv")
        if is_size_arithmetic or (call.operation == "sym_size.int" and call.arguments[0] != "#0"):
            return index
    layouts_per_size: list[list[Any]] = []
    for batch_size in _TEST_BATCH_SIZES:
        layouts: list[Any] = []

        def visit(index: int, arguments: Sequence[Any], result: Any, layouts: list[Any] = layouts) -> None:
            layouts.append([_sample_layout(spec) for spec in (result if isinstance(result, tuple) else (result,))])

        output = infer_shapes(graph, example_inputs(graph, batch_size), visit)
        layouts.append([_sample_layout(output)])
        for index, call_layouts in enumerate(layouts):
            if "mixed" in call_layouts:
                return index
        if output.samples != SampleAxis(0, 1, batch_size):
            return len(graph.calls)
        layouts_per_size.append(layouts)
    return next(
        (index for index, (item, other) in enumerate(zip(*layouts_per_size, strict=True)) if item != other), None
    )


def _sample_layout(spec: Any) -> Any:
    """Return where the samples lie in a tensor spec, in a form that does not depend on the batch size."""
    samples = spec.samples if isinstance(spec, TensorSpec) else "none"
    return samples[:2] if isinstance(samples, SampleAxis) else samples


def _resolve_argument(value: Value, kind: str, values: dict[str, Any]) -> Any:
    """Resolve a call argument to a tensor spec, a literal, or a tuple of these."""
    if isinstance(value, tuple):
        return tuple(_resolve_argument(part, kind, values) for part in value)
    if not isinstance(value, str) or kind not in ("tensor", "tensors", "size", "sizes"):
        return value
    if value in values:
        return values[value]
    reference, _, part = value.partition(".")
    return values[reference][int(part)]


def _correct_sample_axis(call: GraphCall, arguments: Sequence[Any], result: Any, batch_size: int) -> Any:
    """Correct the sample axis of a call's result if one of the call's size arguments depends on the batch size."""
    # For each size argument, find the axes whose size is a reference to a computed value rather than a constant.
    dynamic_axes: list[list[int]] = []
    for value, argument in zip(call.arguments, OPERATIONS[call.operation].arguments, strict=False):
        if argument.kind in ("size", "sizes"):
            sizes = value if isinstance(value, tuple) else (value,)
            dynamic_axes.append([axis for axis, size in enumerate(sizes) if isinstance(size, str)])
    if not isinstance(result, TensorSpec) or not any(dynamic_axes):
        return result

    samples = result.samples
    if call.operation in _SIZE_ARGUMENT_POSITION:
        axes = dynamic_axes[0]
        if samples == "none" and len(axes) == 1 and result.shape[axes[0]] == batch_size:
            samples = SampleAxis(axes[0], 1, batch_size)
        elif not isinstance(samples, SampleAxis) or axes != [samples.axis]:
            samples = "mixed"
    elif call.operation.startswith("arange") or (
        call.operation not in _RESHAPE_OPS and result.shape != arguments[0].shape
    ):
        samples = "mixed"
    return TensorSpec(result.shape, result.dtype, samples if samples != "none" else "mixed")
