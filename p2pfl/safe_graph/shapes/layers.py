"""Defines the shape inference rules for neural network layers and matrix products (see `rules`)."""

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from p2pfl.safe_graph.shapes.axes import remove_axes
from p2pfl.safe_graph.shapes.tensor_specs import (
    SampleAxis,
    Shape,
    TensorSpec,
    broadcast_samples,
    broadcast_shapes,
    move_sample_axis,
    require,
    samples_mixed_along,
    shift_sample_axis,
)

ShapeRule: TypeAlias = Callable[..., Any]
Sizes: TypeAlias = Sequence[int] | int


def mark_mixed_by_weights(result: TensorSpec, *weights: TensorSpec | None) -> TensorSpec:
    """Return the result spec, with its samples marked as `mixed` if any weight depends on the samples."""
    if any(weight is not None and weight.samples != "none" for weight in weights):
        return TensorSpec(result.shape, result.dtype, "mixed")
    return result


def linear(tensor: TensorSpec, weight: TensorSpec, bias: TensorSpec | None = None) -> TensorSpec:
    require(
        len(weight.shape) == 2 and tensor.shape[-1:] == weight.shape[1:],
        f"input shape {tensor.shape} does not match weight shape {weight.shape}",
    )
    require(
        bias is None or bias.shape in (weight.shape[:1], ()),
        "the bias size does not match the number of output features",
    )
    require(
        tensor.dtype == weight.dtype and tensor.is_floating_point,
        f"the input and weight must have the same floating-point dtype, but got {tensor.dtype} and {weight.dtype}",
    )
    shape = (*tensor.shape[:-1], weight.shape[0])
    return mark_mixed_by_weights(
        TensorSpec(shape, tensor.dtype, samples_mixed_along(tensor, (len(shape) - 1,))), weight, bias
    )


def embedding(weight: TensorSpec, indices: TensorSpec, padding: int = -1, *rest: Any) -> TensorSpec:
    require(
        min(weight.shape, default=0) > 0 and -1 <= padding < weight.shape[0],
        f"the embedding table is empty, or padding index {padding} is out of range",
    )
    require(weight.samples == "none", "the embedding table must not depend on the input samples")
    require(
        len(weight.shape) == 2 and indices.dtype in ("int64", "int32"),
        "the embedding table must have two axes, and the indices must be int32 or int64",
    )
    return mark_mixed_by_weights(TensorSpec((*indices.shape, weight.shape[1]), weight.dtype, indices.samples), weight)


def expand_per_axis(sizes: Sizes, num_axes: int) -> Shape:
    values = (sizes,) if isinstance(sizes, int) else tuple(sizes)
    require(
        len(values) in (1, num_axes),
        f"expected one size or one size for each of {num_axes} axes, but got {len(values)}",
    )
    return values * num_axes if len(values) == 1 else values


def make_convolution_rule(num_axes: int) -> ShapeRule:
    """Return a function that checks the arguments of a convolution over `num_axes` axes and infers its output."""

    def rule(
        tensor: TensorSpec,
        weight: TensorSpec,
        bias: TensorSpec | None = None,
        stride: Sizes = 1,
        padding: Sizes | str = 0,
        dilation: Sizes = 1,
        groups: int = 1,
    ) -> TensorSpec:
        require(
            len(tensor.shape) == len(weight.shape) == num_axes + 2,
            f"the input and weight must have {num_axes + 2} axes, but got shapes {tensor.shape} and {weight.shape}",
        )
        require(
            groups > 0 and tensor.shape[1] == weight.shape[1] * groups and weight.shape[0] % groups == 0,
            "the channel counts of the input and weight do not match the number of groups",
        )
        require(
            bias is None or bias.shape == weight.shape[:1], "the bias size does not match the number of output channels"
        )
        require(
            tensor.dtype == weight.dtype and tensor.is_floating_point,
            f"the input and weight must have the same floating-point dtype, but got {tensor.dtype} and {weight.dtype}",
        )
        strides, dilations = expand_per_axis(stride, num_axes), expand_per_axis(dilation, num_axes)
        require(
            min(strides) > 0 and min(dilations) > 0 and min(weight.shape) > 0,
            "the stride, dilation and weight dimensions must be positive",
        )
        require(padding != "same" or set(strides) == {1}, "padding='same' requires a stride of 1")

        # Compute the output size of each axis. A span is the distance between the first and last input of the kernel.
        spans = [
            axis_dilation * (kernel - 1) for axis_dilation, kernel in zip(dilations, weight.shape[2:], strict=True)
        ]
        if isinstance(padding, str):
            total_padding = [span if padding == "same" else 0 for span in spans]
        else:
            total_padding = [2 * axis_padding for axis_padding in expand_per_axis(padding, num_axes)]
        require(min(total_padding) >= 0, "the padding must not be negative")
        sizes = [
            (size + added - span - 1) // axis_stride + 1
            for size, added, span, axis_stride in zip(tensor.shape[2:], total_padding, spans, strides, strict=True)
        ]
        require(min(sizes) > 0, f"the output would be empty for input shape {tensor.shape}")

        shape = (tensor.shape[0], weight.shape[0], *sizes)  # batch, output channels, spatial axes
        samples = samples_mixed_along(tensor, range(1, num_axes + 2))  # only the batch axis keeps samples apart
        return mark_mixed_by_weights(TensorSpec(shape, tensor.dtype, samples), weight, bias)

    return rule


def make_transposed_convolution_rule(num_axes: int) -> ShapeRule:
    def rule(
        tensor: TensorSpec,
        weight: TensorSpec,
        bias: TensorSpec | None = None,
        stride: Sizes = 1,
        padding: Sizes = 0,
        output_padding: Sizes = 0,
        groups: int = 1,
        dilation: Sizes = 1,
    ) -> TensorSpec:
        require(
            len(tensor.shape) == len(weight.shape) == num_axes + 2,
            f"the input and weight must have {num_axes + 2} axes, but got shapes {tensor.shape} and {weight.shape}",
        )
        require(
            groups > 0 and tensor.shape[1] == weight.shape[0] and weight.shape[0] % groups == 0,
            "the input channels must match the weight and be divisible by the number of groups",
        )
        require(
            bias is None or bias.shape == (weight.shape[1] * groups,),
            "the bias size does not match the number of output channels",
        )
        require(
            tensor.dtype == weight.dtype and tensor.is_floating_point,
            f"the input and weight must have the same floating-point dtype, but got {tensor.dtype} and {weight.dtype}",
        )
        strides = expand_per_axis(stride, num_axes)
        paddings = expand_per_axis(padding, num_axes)
        dilations = expand_per_axis(dilation, num_axes)
        output_paddings = expand_per_axis(output_padding, num_axes)
        require(
            min(strides) > 0 and min(dilations) > 0 and min(paddings) >= 0 and min(output_paddings) >= 0,
            "the stride and dilation must be positive, and the padding must not be negative",
        )
        require(
            all(
                output_pad < max(axis_stride, axis_dilation)
                for output_pad, axis_stride, axis_dilation in zip(output_paddings, strides, dilations, strict=True)
            ),
            "the output padding must be smaller than the stride or the dilation",
        )
        sizes = [
            (size - 1) * axis_stride - 2 * axis_padding + axis_dilation * (kernel - 1) + output_pad + 1
            for size, axis_stride, axis_padding, axis_dilation, kernel, output_pad in zip(
                tensor.shape[2:], strides, paddings, dilations, weight.shape[2:], output_paddings, strict=True
            )
        ]
        require(min(sizes) > 0, f"the output would be empty for input shape {tensor.shape}")
        shape = (tensor.shape[0], weight.shape[1] * groups, *sizes)
        return mark_mixed_by_weights(
            TensorSpec(shape, tensor.dtype, samples_mixed_along(tensor, range(1, num_axes + 2))), weight, bias
        )

    return rule


def make_pooling_rule(num_axes: int, dilated: bool) -> ShapeRule:
    """Return a function that checks the arguments of pooling over `num_axes` axes and infers its output.

    Args:
        dilated: Whether the operation takes a dilation after the padding, as max pooling does.
    """

    def rule(operand: TensorSpec, kernel: Sizes, stride: Sizes = (), padding: Sizes = 0, *rest: Any) -> TensorSpec:
        require(
            len(operand.shape) in (num_axes + 1, num_axes + 2) and operand.is_floating_point,
            f"pooling requires a floating-point input with {num_axes + 1} or {num_axes + 2} axes, but got "
            f"{operand.dtype} {operand.shape}",
        )
        kernels = expand_per_axis(kernel, num_axes)
        strides = kernels if stride == () else expand_per_axis(stride, num_axes)
        paddings = expand_per_axis(padding, num_axes)
        dilations = expand_per_axis(rest[0], num_axes) if dilated and rest else (1,) * num_axes
        ceil_mode_arguments = rest[1:] if dilated else rest[:1]  # `ceil_mode` follows the dilation, if there is one
        ceil_mode = any(argument is True for argument in ceil_mode_arguments)
        require(min(*kernels, *strides, *dilations) > 0, "the kernel size, stride and dilation must be positive")
        require(
            all(0 <= 2 * axis_padding <= size for axis_padding, size in zip(paddings, kernels, strict=True)),
            "the padding must be between 0 and half of the kernel size",
        )

        sizes = []
        for size, window, axis_stride, axis_padding, axis_dilation in zip(
            operand.shape[-num_axes:], kernels, strides, paddings, dilations, strict=True
        ):
            slack = size + 2 * axis_padding - axis_dilation * (window - 1) - 1
            output_size = (slack + (axis_stride - 1 if ceil_mode else 0)) // axis_stride + 1
            if ceil_mode and (output_size - 1) * axis_stride >= size + axis_padding:
                output_size -= 1  # the last window would start beyond the input
            sizes.append(output_size)
        require(min(sizes) > 0, f"the output would be empty for input shape {operand.shape}")
        return TensorSpec(
            (*operand.shape[:-num_axes], *sizes),
            operand.dtype,
            samples_mixed_along(operand, range(len(operand.shape) - num_axes, len(operand.shape))),
        )

    return rule


def make_adaptive_pooling_rule(num_axes: int) -> ShapeRule:
    def rule(tensor: TensorSpec, output_size: Sizes) -> TensorSpec:
        sizes = tuple(output_size) if not isinstance(output_size, int) else ()
        require(
            len(sizes) == num_axes
            and len(tensor.shape) in (num_axes + 1, num_axes + 2)
            and min(sizes) > 0
            and tensor.is_floating_point,
            f"adaptive pooling requires {num_axes} positive output sizes and a floating-point input with "
            f"{num_axes + 1} or {num_axes + 2} axes, but the input is {tensor.dtype} {tensor.shape}",
        )
        return TensorSpec(
            (*tensor.shape[:-num_axes], *sizes),
            tensor.dtype,
            samples_mixed_along(tensor, range(len(tensor.shape) - num_axes, len(tensor.shape))),
        )

    return rule


def upsample(tensor: TensorSpec, sizes: Sequence[int] | None, factors: Sequence[float] | None) -> TensorSpec:
    require(
        len(tensor.shape) == 4 and (sizes is None) != (factors is None),
        "upsampling requires an input with four axes and either output sizes or scale factors",
    )
    output_sizes = sizes or [int(size * factor) for size, factor in zip(tensor.shape[2:], factors or (), strict=True)]
    require(len(output_sizes) == 2 and min(output_sizes) > 0, "upsampling requires two positive output sizes")
    return TensorSpec((*tensor.shape[:2], *output_sizes), tensor.dtype, samples_mixed_along(tensor, (2, 3)))


def layer_norm(tensor: TensorSpec, normalized_shape: Sizes, *weights: Any) -> TensorSpec:
    sizes = (normalized_shape,) if isinstance(normalized_shape, int) else tuple(normalized_shape)
    require(
        bool(sizes) and tensor.shape[-len(sizes) :] == sizes and tensor.is_floating_point,
        f"expected a floating-point input whose shape ends in {sizes}, but got {tensor.dtype} {tensor.shape}",
    )
    affine_weights = [weight for weight in weights if isinstance(weight, TensorSpec)]
    require(
        all(weight.shape == sizes for weight in affine_weights), "the weight and bias must have the normalized shape"
    )
    return mark_mixed_by_weights(
        TensorSpec(
            tensor.shape,
            tensor.dtype,
            samples_mixed_along(tensor, range(len(tensor.shape) - len(sizes), len(tensor.shape))),
        ),
        *affine_weights,
    )


def group_norm(tensor: TensorSpec, groups: int, *weights: Any) -> TensorSpec:
    require(
        len(tensor.shape) > 1 and groups > 0 and tensor.shape[1] % groups == 0 and tensor.is_floating_point,
        "group normalization requires a floating-point input whose channel count is divisible by the number of groups",
    )
    affine_weights = [weight for weight in weights if isinstance(weight, TensorSpec)]
    require(
        all(weight.shape == tensor.shape[1:2] for weight in affine_weights),
        "the weight and bias must have one element per channel",
    )
    return mark_mixed_by_weights(
        TensorSpec(tensor.shape, tensor.dtype, samples_mixed_along(tensor, range(1, len(tensor.shape)))),
        *affine_weights,
    )


def prelu(tensor: TensorSpec, weight: TensorSpec) -> TensorSpec:
    require(
        weight.num_elements == 1 or weight.shape == tensor.shape[1:2],
        "the weight must have a single element or one element per channel",
    )
    return mark_mixed_by_weights(tensor, weight)


def attention(
    query: TensorSpec,
    key: TensorSpec,
    value: TensorSpec,
    mask: TensorSpec | None = None,
    dropout: float = 0.0,
    *rest: Any,
) -> TensorSpec:
    require(
        0 <= dropout <= 1 and query.dtype == key.dtype == value.dtype,
        "the query, key and value must have the same dtype, and dropout must be between 0 and 1",
    )
    require(
        min(len(tensor.shape) for tensor in (query, key, value)) > 1 and query.is_floating_point,
        "the query, key and value must be floating-point tensors with at least two axes",
    )
    require(
        query.shape[-1] == key.shape[-1] and key.shape[-2] == value.shape[-2],
        "the query and key must have the same feature size, and the key and value must have the same length",
    )
    require(
        query.shape[:-2] == key.shape[:-2] == value.shape[:-2],
        "the query, key and value must have the same batch dimensions",
    )
    shape = (*query.shape[:-1], value.shape[-1])
    operands = [query, key, value]
    if mask is not None:
        require(
            broadcast_shapes(mask.shape, (*query.shape[:-1], key.shape[-2])) == (*query.shape[:-1], key.shape[-2]),
            "the mask cannot be broadcast to the shape of the attention scores",
        )
        operands.append(mask)
    samples = broadcast_samples(operands, len(shape))
    mixes_samples = isinstance(samples, SampleAxis) and samples.axis >= len(shape) - 2
    return TensorSpec(shape, query.dtype, "mixed" if mixes_samples else samples)


def make_recurrent_rule(gates: int) -> ShapeRule:
    """Return a function that checks the arguments of a recurrent layer and infers its output and final states.

    Args:
        gates: The number of gates: 1 for a plain RNN, 3 for a GRU and 4 for an LSTM.
    """

    def rule(
        tensor: TensorSpec,
        state: Any,
        weights: Sequence[TensorSpec],
        has_biases: bool,
        layers: int,
        dropout: float,
        train: bool,
        bidirectional: bool,
        batch_first: bool,
    ) -> tuple[TensorSpec, ...]:
        states = [state] if isinstance(state, TensorSpec) else list(state)
        directions = 2 if bidirectional else 1
        weights_per_layer = 4 if has_biases else 2
        require(
            len(tensor.shape) == 3 and len(states) == (2 if gates == 4 else 1),
            "a recurrent layer requires an input with three axes and one initial state (two for an LSTM)",
        )
        batch_axis = 0 if batch_first else 1
        hidden = states[0].shape[-1] if states[0].shape else 0
        require(
            all(s.shape == (layers * directions, tensor.shape[batch_axis], hidden) for s in states),
            "the initial state must have shape [layers * directions, batch, hidden]",
        )
        require(
            len(weights) == layers * directions * weights_per_layer and layers > 0,
            "the number of weight tensors does not match the number of layers and directions",
        )
        require(
            tensor.is_floating_point and {state.dtype for state in states} == {tensor.dtype} and 0 <= dropout <= 1,
            "the input and states must have the same floating-point dtype, and dropout must be between 0 and 1",
        )

        # Each layer and direction has an input weight, a hidden weight and optionally two biases, in this order.
        for index, weight in enumerate(weights):
            is_first_layer = index // weights_per_layer < directions
            input_width = directions * hidden  # the output of the previous layer
            if is_first_layer:
                input_width = tensor.shape[2]
            rows = gates * hidden
            layer_shapes = ((rows, input_width), (rows, hidden), (rows,), (rows,))
            expected_shape = layer_shapes[index % weights_per_layer]
            require(
                weight.shape == expected_shape and weight.dtype == tensor.dtype,
                "a weight of the recurrent layer has the wrong shape or dtype",
            )

        # The layer mixes values along time and features. The states have their batch on axis 1, so the input's samples
        # move there to be compared with them, and then back. The two specs below only carry the sample axis.
        time_axis = 1 - batch_axis
        input_samples = samples_mixed_along(tensor, (time_axis, 2))
        input_as_state = TensorSpec((1, tensor.shape[batch_axis], 1), "bool", move_sample_axis(input_samples, 1))
        combined = TensorSpec((), "bool", broadcast_samples([input_as_state, *states], 3))
        samples = move_sample_axis(samples_mixed_along(combined, (0, 2)), batch_axis)

        output = mark_mixed_by_weights(
            TensorSpec((*tensor.shape[:2], directions * hidden), tensor.dtype, samples), *weights
        )
        return output, *(
            TensorSpec(initial_state.shape, initial_state.dtype, move_sample_axis(output.samples, 1))
            for initial_state in states
        )

    return rule


def matmul(tensor: TensorSpec, other: TensorSpec) -> TensorSpec:
    """Infer the shape and the sample axis of the result of `torch.matmul`."""
    require(
        len(tensor.shape) > 0 and len(other.shape) > 0, "both operands of a matrix product must have at least one axis"
    )
    require(
        tensor.dtype == other.dtype, f"cannot multiply matrices with different dtypes {tensor.dtype} and {other.dtype}"
    )

    # As in PyTorch, a vector becomes a row on the left or a column on the right. The added axis is removed at the end.
    left = (
        tensor if len(tensor.shape) > 1 else TensorSpec((1, *tensor.shape), tensor.dtype, shift_sample_axis(tensor, 1))
    )
    right = other if len(other.shape) > 1 else TensorSpec((*other.shape, 1), other.dtype, other.samples)
    require(left.shape[-1] == right.shape[-2], f"cannot multiply matrices with shapes {tensor.shape} and {other.shape}")
    batch_shape = broadcast_shapes(left.shape[:-2], right.shape[:-2])
    shape = (*batch_shape, left.shape[-2], right.shape[-1])
    num_axes = len(shape)

    # Rows of the left matrix are not combined with each other, and neither are columns of the right matrix. Either can
    # be the sample axis if the other matrix does not depend on the samples.
    if isinstance(left.samples, SampleAxis) and left.samples.axis == len(left.shape) - 2 and right.samples == "none":
        samples = move_sample_axis(left.samples, num_axes - 2)
    elif (
        isinstance(right.samples, SampleAxis) and right.samples.axis == len(right.shape) - 1 and left.samples == "none"
    ):
        samples = move_sample_axis(right.samples, num_axes - 1)
    else:
        samples = broadcast_samples([left, right], num_axes)
        if isinstance(samples, SampleAxis) and samples.axis >= num_axes - 2:
            samples = "mixed"
    result = TensorSpec(shape, tensor.dtype, samples)

    added_axes: list[int] = []
    if len(tensor.shape) == 1:
        added_axes.append(num_axes - 2)
    if len(other.shape) == 1:
        added_axes.append(num_axes - 1)
    return remove_axes(result, added_axes)


def make_matrix_product_rule(num_axes: int) -> ShapeRule:
    def rule(tensor: TensorSpec, other: TensorSpec) -> TensorSpec:
        require(len(tensor.shape) == len(other.shape) == num_axes, f"both operands must have {num_axes} axes")
        require(tensor.shape[:-2] == other.shape[:-2], "both operands must have the same batch size")
        return matmul(tensor, other)

    return rule


def addmm(addend: TensorSpec, left: TensorSpec, right: TensorSpec) -> TensorSpec:
    """Infer the result spec of `torch.addmm`, which adds a tensor to a matrix product."""
    product = make_matrix_product_rule(2)(left, right)
    require(
        broadcast_shapes(addend.shape, product.shape) == product.shape,
        "the added tensor cannot be broadcast to the shape of the matrix product",
    )
    return TensorSpec(product.shape, product.dtype, broadcast_samples([addend, product], 2))
