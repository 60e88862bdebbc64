"""Detects model architectures that can leak individual samples, to warn data owners before they approve.

The gradient of a layer is computed from the layer's input. If trainable weights are applied directly to raw samples,
the sum of a few gradients contains the samples themselves, and `p2pfl audit` can recover them without any optimization.
"""

from collections.abc import Sequence
from math import prod
from typing import Any

from p2pfl.safe_graph.graph import GraphCall, SafeGraph
from p2pfl.safe_graph.operations import OPERATIONS
from p2pfl.safe_graph.shape_inference import infer_shapes
from p2pfl.safe_graph.shapes.tensor_specs import SampleAxis, TensorSpec

_MAX_TYPICAL_SCALAR = 1e4  # largest scalar in typical models; a larger one lets a single sample dominate an update
_PROBE_BATCH_SIZE = 7


def memorization_warnings(graph: SafeGraph, input_shape: Sequence[int]) -> list[str]:
    """Return warnings about ways in which a model's updates could reveal individual training samples.

    Args:
        input_shape: The shape of one sample, without the batch dimension.

    Raises:
        ProtocolError: The graph does not accept samples of this shape.
    """
    raw_values = {"#0"}  # references to the input, and to results computed from it without trainable weights
    warnings: list[str] = []

    def visit(index: int, arguments: Sequence[Any], result: Any) -> None:
        """Add the warnings about one call, and record whether its result still holds raw samples."""
        call = graph.calls[index]
        operation = OPERATIONS[call.operation]
        uses_raw_input = False
        trained_weights: list[str] = []
        for reference in _tensor_references(call):
            if reference.startswith("@"):
                weight_name = reference.removeprefix("@")
                if weight_name in graph.parameters:
                    trained_weights.append(weight_name)
            elif reference.partition(".")[0] in raw_values:  # "%3.1" is an element of the result "%3"
                uses_raw_input = True

        if uses_raw_input and trained_weights:
            warning = _first_layer_warning(call.operation, trained_weights[0], arguments, result, prod(input_shape))
            if warning:
                warnings.append(warning)
        elif uses_raw_input and operation.returns != "size":
            raw_values.add(f"%{index}")

        extreme = _extreme_scalars(call)
        if extreme and call.operation in ("mul.Scalar", "add.Scalar", "sub.Scalar", "div.Scalar", "pow.Tensor_Scalar"):
            warnings.append(
                f"call %{index} uses the constant {extreme[0]:g}, which is far outside the range of typical models. "
                "Such a constant can make a single sample dominate a model update."
            )

    input_spec = TensorSpec(
        (_PROBE_BATCH_SIZE, *input_shape), graph.inputs[0].dtype, SampleAxis(0, 1, _PROBE_BATCH_SIZE)
    )
    infer_shapes(graph, [input_spec], visit)
    return warnings


def _tensor_references(call: GraphCall) -> list[str]:
    """Return the references to all tensors that a call receives, including those in lists."""
    references: list[str] = []
    for value, argument in zip(call.arguments, OPERATIONS[call.operation].arguments, strict=False):
        if argument.kind in ("tensor", "tensors") and value is not None:
            parts = value if isinstance(value, tuple) else (value,)
            references.extend(str(part) for part in parts)
    return references


def _extreme_scalars(call: GraphCall) -> list[float]:
    """Return the nonzero numeric arguments of a call that are far larger or smaller than in typical models."""
    scalars = [value for value in call.arguments if isinstance(value, float | int) and not isinstance(value, bool)]
    min_typical = 1 / _MAX_TYPICAL_SCALAR**2
    return [scalar for scalar in scalars if abs(scalar) > _MAX_TYPICAL_SCALAR or 0 < abs(scalar) < min_typical]


def _first_layer_warning(
    operation: str, name: str, arguments: Sequence[Any], result: Any, sample_size: int
) -> str | None:
    """Return a warning about what the gradient of a layer applied to raw samples reveals, or None if little."""
    if operation == "embedding":
        return (
            f"{name} has one row per word, and a model update changes only the rows of the words that occur, so it "
            "reveals which words are in the data. Differential privacy noise (an epsilon) hides this."
        )
    if operation.startswith("conv"):
        layer_input, weight = arguments[0], arguments[1]
        if layer_input.shape[2:] != weight.shape[2:]:
            return None  # the kernel sees many small patches of a sample, and their gradients are summed
    if operation in ("group_norm", "layer_norm", "rms_norm"):
        return None
    units = prod(result.shape[1:]) if isinstance(result, TensorSpec) else 0
    width_note = f", and with {units} units the layer can separate many samples" if units >= 64 else ""
    return (
        f"{name} is a dense layer applied directly to raw samples of {sample_size} values. The update from a step on "
        f"one sample contains that sample{width_note}. Ask for differential privacy noise (an epsilon), secure "
        "aggregation, or a model that starts with convolutions."
    )
