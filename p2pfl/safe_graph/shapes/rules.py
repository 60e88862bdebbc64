"""Maps each supported operation to a rule that infers the shape, dtype and sample axis of its result.

A rule takes the arguments of the call, with a `TensorSpec` in place of each tensor, and raises `ValueError` if PyTorch
would fail. If an operation might mix the samples of a batch, its result is marked as `mixed`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

from p2pfl.safe_graph.shapes import axes, layers
from p2pfl.safe_graph.shapes.tensor_specs import (
    TensorSpec,
    broadcast_samples,
    broadcast_shapes,
    promoted_dtype,
    require,
)

ShapeRule: TypeAlias = Callable[..., Any]
_MAX_SIZE = 1 << 48  # upper bound on the result of size arithmetic


def _identity(tensor: TensorSpec, *rest: Any) -> TensorSpec:
    return tensor


def _signed_unary(tensor: TensorSpec) -> TensorSpec:
    require(tensor.dtype != "bool", "the operation does not support boolean tensors")
    return tensor


def _subtract(*operands: Any) -> TensorSpec:
    require(
        not any(isinstance(operand, TensorSpec) and operand.dtype == "bool" for operand in operands),
        "subtraction does not support boolean tensors",
    )
    return _elementwise(*operands)


def _float_unary(tensor: TensorSpec, *rest: Any) -> TensorSpec:
    return TensorSpec(tensor.shape, tensor.dtype if tensor.is_floating_point else "float32", tensor.samples)


def _activation(tensor: TensorSpec, *rest: Any) -> TensorSpec:
    require(
        tensor.is_floating_point and rest[:1] != (0,),
        f"the activation requires a floating-point input (got {tensor.dtype}), and its first parameter must not be 0",
    )
    return tensor


def _dropout(tensor: TensorSpec, probability: float, train: bool) -> TensorSpec:
    require(
        0 <= probability <= 1 and tensor.is_floating_point,
        f"dropout requires a floating-point input and a probability between 0 and 1 (got {probability})",
    )
    return tensor


def _clamp(tensor: TensorSpec, low: float | None = None, high: float | None = None) -> TensorSpec:
    require((low, high) != (None, None), "clamp requires a minimum or a maximum")
    return _elementwise(tensor, low, high)


def _bitwise(*operands: TensorSpec) -> TensorSpec:
    require(
        not any(tensor.is_floating_point for tensor in operands),
        "bitwise operations do not support floating-point tensors",
    )
    return _elementwise(*operands)


def _elementwise(*operands: Any) -> TensorSpec:
    """Infer the result spec of an elementwise operation on tensors and scalars, with broadcasting."""
    tensors = [operand for operand in operands if isinstance(operand, TensorSpec)]
    shape = broadcast_shapes(*(tensor.shape for tensor in tensors))
    has_float_scalar = any(type(operand) is float for operand in operands)
    dtype = promoted_dtype(*tensors)
    return TensorSpec(
        shape,
        "float32" if has_float_scalar and not dtype.startswith("float") else dtype,
        broadcast_samples(tensors, len(shape)),
    )


def _divide(*operands: Any) -> TensorSpec:
    return _float_unary(_elementwise(*operands))


def _compare(*operands: Any) -> TensorSpec:
    result = _elementwise(*operands)
    return TensorSpec(result.shape, "bool", result.samples)


def _where(condition: TensorSpec, if_true: Any, if_false: Any) -> TensorSpec:
    require(condition.dtype == "bool", "the condition must be a boolean tensor")
    result = _elementwise(condition, if_true, if_false)
    values = [operand for operand in (if_true, if_false) if isinstance(operand, TensorSpec)]
    return TensorSpec(result.shape, promoted_dtype(*values), result.samples)


def _masked_fill(tensor: TensorSpec, mask: TensorSpec, value: float) -> TensorSpec:
    result = _elementwise(tensor, mask)
    require(
        result.shape == tensor.shape and mask.dtype == "bool",
        "the mask must be a boolean tensor that can be broadcast to the input shape",
    )
    return TensorSpec(tensor.shape, tensor.dtype, result.samples)


def _cast(tensor: TensorSpec, dtype: str) -> TensorSpec:
    return TensorSpec(tensor.shape, dtype, tensor.samples)


def _full_like(tensor: TensorSpec, *rest: Any) -> TensorSpec:
    return TensorSpec(
        tensor.shape, next((text for text in rest if isinstance(text, str)), tensor.dtype), tensor.samples
    )


def _full(sizes: Sequence[int], *rest: Any) -> TensorSpec:
    require(min(sizes, default=0) >= 0, f"shape {list(sizes)} contains a negative size")
    return TensorSpec(tuple(sizes), next((text for text in rest if isinstance(text, str)), "float32"))


def _arange(*operands: Any) -> TensorSpec:
    numbers = [operand for operand in operands if isinstance(operand, int)]
    start, end, step = (0, numbers[0], 1) if len(numbers) == 1 else (*numbers, 1)[:3]
    require(
        step != 0 and (end - start) * step >= 0,
        "the step of the range must be nonzero and lead from the start toward the end",
    )
    dtype = next((text for text in operands if isinstance(text, str)), "int64")
    return TensorSpec((-(-(end - start) // step),), dtype)


def _elementwise_loss(tensor: TensorSpec, target: TensorSpec, *rest: Any) -> TensorSpec:
    reduction = next((value for value in rest if isinstance(value, int)), 1)
    require(
        reduction in (0, 1, 2) and tensor.is_floating_point,
        "the loss requires a floating-point input and a reduction of none, mean or sum",
    )
    shape = broadcast_shapes(tensor.shape, target.shape)
    return TensorSpec(shape if reduction == 0 else (), tensor.dtype, "mixed")


def _classification_loss(
    tensor: TensorSpec, target: TensorSpec, weight: TensorSpec | None = None, reduction: int = 1, *rest: Any
) -> TensorSpec:
    require(
        len(tensor.shape) > 0 and reduction in (0, 1, 2) and tensor.is_floating_point,
        "the loss requires floating-point class scores and a reduction of none, mean or sum",
    )
    class_axis = 0 if len(tensor.shape) == 1 else 1
    unreduced_shape = (*tensor.shape[:class_axis], *tensor.shape[class_axis + 1 :])
    require(
        target.shape in (unreduced_shape, tensor.shape),
        f"input shape {list(tensor.shape)} does not match target shape {list(target.shape)}",
    )
    return TensorSpec(unreduced_shape if reduction == 0 else (), tensor.dtype, "mixed")


def _axis_size(tensor: TensorSpec, dim: int) -> int:
    return tensor.shape[tensor.normalize_axis(dim)]


def _make_size_arithmetic_rule(compute: Callable[[int, int], int]) -> ShapeRule:
    def rule(left: int, right: int) -> int:
        result = compute(left, right)
        require(abs(result) <= _MAX_SIZE, "the computed size exceeds the maximum allowed size")
        return result

    return rule


_OPERATIONS_BY_RULE: Mapping[ShapeRule, str] = {
    _identity: "contiguous detach",
    _signed_unary: "abs neg relu sign square",
    _float_unary: "cos erf exp expm1 log log1p reciprocal rsqrt sigmoid sin sqrt tanh",
    _activation: "celu elu gelu hardsigmoid hardswish hardtanh leaky_relu log_sigmoid mish relu6 selu silu softplus",
    _dropout: "dropout feature_dropout",
    _clamp: "clamp clamp_min clamp_max",
    _bitwise: "bitwise_and.Tensor bitwise_not bitwise_or.Tensor",
    _elementwise: "add.Tensor add.Scalar mul.Tensor mul.Scalar maximum minimum pow.Tensor_Scalar",
    _subtract: "sub.Tensor sub.Scalar rsub.Scalar",
    _divide: "div.Tensor div.Scalar",
    _compare: (
        "eq.Tensor ne.Tensor lt.Tensor le.Tensor gt.Tensor ge.Tensor eq.Scalar ne.Scalar lt.Scalar le.Scalar gt.Scalar "
        "ge.Scalar logical_and logical_or logical_not"
    ),
    _where: "where.self where.ScalarOther where.ScalarSelf",
    _masked_fill: "masked_fill.Scalar",
    _cast: "to.dtype",
    _full_like: "zeros_like ones_like full_like",
    layers.linear: "linear",
    layers.embedding: "embedding",
    layers.make_convolution_rule(1): "conv1d conv1d.padding",
    layers.make_convolution_rule(2): "conv2d conv2d.padding",
    layers.make_convolution_rule(3): "conv3d conv3d.padding",
    layers.make_transposed_convolution_rule(1): "conv_transpose1d",
    layers.make_transposed_convolution_rule(2): "conv_transpose2d.input",
    layers.make_pooling_rule(1, dilated=True): "max_pool1d",
    layers.make_pooling_rule(2, dilated=True): "max_pool2d",
    layers.make_pooling_rule(3, dilated=True): "max_pool3d",
    layers.make_pooling_rule(1, dilated=False): "avg_pool1d",
    layers.make_pooling_rule(2, dilated=False): "avg_pool2d",
    layers.make_adaptive_pooling_rule(1): "adaptive_avg_pool1d",
    layers.make_adaptive_pooling_rule(2): "adaptive_avg_pool2d",
    layers.upsample: "upsample_nearest2d.vec",
    layers.layer_norm: "layer_norm rms_norm",
    layers.group_norm: "group_norm",
    layers.prelu: "prelu",
    layers.attention: "scaled_dot_product_attention",
    layers.make_recurrent_rule(3): "gru.input",
    layers.make_recurrent_rule(4): "lstm.input",
    layers.make_recurrent_rule(1): "rnn_tanh.input rnn_relu.input",
    layers.matmul: "matmul",
    layers.make_matrix_product_rule(2): "mm",
    layers.make_matrix_product_rule(3): "bmm",
    layers.addmm: "addmm",
    axes.cumsum: "cumsum",
    axes.softmax: "softmax.int log_softmax.int",
    axes.reduce: "sum sum.dim_IntList amax amin logsumexp",
    axes.mean: "mean mean.dim",
    axes.variance: "var.correction std.correction",
    axes.norm: "linalg_vector_norm",
    axes.view: "view reshape",
    axes.flatten: "flatten.using_ints",
    axes.unflatten: "unflatten.int",
    axes.permute: "permute",
    axes.transpose: "transpose.int",
    axes.transpose_matrix: "t",
    axes.squeeze: "squeeze.dim squeeze.dims",
    axes.unsqueeze: "unsqueeze",
    axes.expand: "expand",
    axes.expand_as: "expand_as",
    axes.repeat: "repeat",
    axes.cat: "cat",
    axes.stack: "stack",
    axes.select: "select.int",
    axes.slice_axis: "slice.Tensor",
    axes.narrow: "narrow",
    axes.flip: "flip",
    axes.roll: "roll",
    axes.pad: "pad constant_pad_nd",
    axes.pixel_shuffle: "pixel_shuffle",
    axes.triangular: "tril triu",
    axes.one_hot: "one_hot",
    axes.split: "split.Tensor",
    axes.split_with_sizes: "split_with_sizes",
    axes.chunk: "chunk",
    axes.unbind: "unbind.int",
    _full: "zeros ones full",
    _arange: "arange arange.start arange.start_step",
    _elementwise_loss: (
        "binary_cross_entropy_with_logits mse_loss l1_loss soft_margin_loss huber_loss smooth_l1_loss kl_div"
    ),
    _classification_loss: "cross_entropy_loss nll_loss_nd",
    _axis_size: "sym_size.int",
    _make_size_arithmetic_rule(lambda a, b: a + b): "size.add",
    _make_size_arithmetic_rule(lambda a, b: a - b): "size.sub",
    _make_size_arithmetic_rule(lambda a, b: a * b): "size.mul",
    _make_size_arithmetic_rule(lambda a, b: a // b): "size.floordiv",
}
RULES: Mapping[str, ShapeRule] = {name: rule for rule, names in _OPERATIONS_BY_RULE.items() for name in names.split()}
