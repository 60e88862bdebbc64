"""Lists the ATen operations that workers support. Both the sender and the worker reject all others.

The result shapes of these operations depend only on the shapes of their arguments, and they access nothing but their
arguments.
"""

import functools
from typing import TypeAlias

import torch

from p2pfl.errors import ProtocolError, UsageError

OpOverload: TypeAlias = "torch._ops.OpOverload"

_NAMES = """
_adaptive_avg_pool2d _adaptive_avg_pool2d_backward _log_softmax _log_softmax_backward_data _safe_softmax
_scaled_dot_product_flash_attention_for_cpu _scaled_dot_product_flash_attention_for_cpu_backward _softmax
_softmax_backward_data _to_copy _unsafe_view abs abs_ acos add.Scalar add.Tensor add_.Scalar add_.Tensor addcdiv
addcdiv_ addcmul addcmul_ addmm alias all all.dim amax amin any any.dim argmax argmin asin atan atan2 avg_pool2d
avg_pool2d_backward baddbmm bernoulli_.float binary_cross_entropy binary_cross_entropy_backward
binary_cross_entropy_with_logits bitwise_and.Tensor bitwise_not bitwise_or.Tensor bmm cat ceil clamp clamp_ clamp_max
clamp_min clone constant_pad_nd convolution convolution_backward copy_ cos cosh cumsum div.Scalar div.Tensor
div.Tensor_mode div_.Scalar div_.Tensor dot elu elu_backward embedding embedding_dense_backward empty_like eq.Scalar
eq.Tensor erf exp exp_ expand expm1 fill_.Scalar flip floor fmod.Scalar fmod.Tensor full_like gather ge.Scalar
ge.Tensor gelu gelu_backward glu glu_backward gt.Scalar gt.Tensor hardsigmoid hardsigmoid_backward hardswish
hardswish_backward hardtanh hardtanh_backward huber_loss huber_loss_backward index.Tensor index_put index_select
isfinite isinf isnan le.Scalar le.Tensor leaky_relu leaky_relu_backward lerp.Scalar lerp.Tensor lerp_.Scalar
lerp_.Tensor linalg_vector_norm log log1p log2 log_sigmoid_backward log_sigmoid_forward logical_and logical_not
logical_or logsumexp lt.Scalar lt.Tensor masked_fill.Scalar masked_fill_.Scalar max max.dim max_pool2d_with_indices
max_pool2d_with_indices_backward maximum mean mean.dim min min.dim minimum mish mish_backward mm mse_loss
mse_loss_backward mul.Scalar mul.Tensor mul_.Scalar mul_.Tensor mv native_batch_norm native_batch_norm_backward
native_group_norm native_group_norm_backward native_layer_norm native_layer_norm_backward ne.Scalar ne.Tensor neg neg_
new_empty new_empty_strided new_full new_ones new_zeros nll_loss2d_backward nll_loss2d_forward nll_loss_backward
nll_loss_forward norm.ScalarOpt_dim ones_like permute pow.Scalar pow.Tensor_Scalar pow.Tensor_Tensor prod rand_like
randn_like reciprocal relu relu_ remainder.Scalar repeat roll round rsqrt rsub.Scalar scatter.src scatter.value
scatter_add select.int select_backward sigmoid sigmoid_ sigmoid_backward sign silu silu_backward sin sinh slice.Tensor
slice_backward smooth_l1_loss smooth_l1_loss_backward softplus softplus_backward sort split.Tensor split_with_sizes
sqrt sqrt_ squeeze squeeze.dim squeeze.dims stack std.correction sub.Scalar sub.Tensor sub_.Scalar sub_.Tensor sum
sum.dim_IntList t tan tanh tanh_ tanh_backward threshold_backward topk transpose.int tril triu unbind.int
unsafe_split.Tensor unsqueeze upsample_nearest2d upsample_nearest2d_backward var.correction var_mean.correction view
where.self xlogy.Tensor zero_ zeros_like
"""
_SUPPORTED = frozenset(_NAMES.split())
_DATA_DEPENDENT_SHAPE_OPS = {"nonzero", "masked_select", "_unique2", "unique_dim", "unique_consecutive"}
_VALUE_READING_OPS = {"_local_scalar_dense", "equal", "is_nonzero"}  # dispatched by item(), float(), bool() and `if`
UNINITIALIZED_OPS = {"empty_like", "new_empty", "new_empty_strided"}  # their results would expose uninitialized memory


@functools.cache
def find_operation(name: str) -> OpOverload:
    """Return the ATen overload with the given name, such as `add.Tensor`.

    Raises:
        ProtocolError: Workers do not support the operation.
    """
    if name not in _SUPPORTED:
        raise ProtocolError("operation not on the list", name)
    packet, _, overload = name.partition(".")
    operation: OpOverload = getattr(getattr(torch.ops.aten, packet), overload or "default")
    return operation


@functools.cache
def operation_name(overload: OpOverload) -> str:
    """Return the name of an ATen overload, such as `add.Tensor`.

    Raises:
        UsageError: Workers do not support the operation. The message suggests an alternative.
    """
    packet = overload.overloadpacket.__name__
    name: str = overload.__name__.removesuffix(".default")
    if overload.namespace == "aten" and name in _SUPPORTED:
        return name
    if packet in _VALUE_READING_OPS:
        raise UsageError(
            "cannot use a remote tensor in item(), float(), bool() or an if condition. Call .get() first to fetch "
            "its value."
        )
    if packet in _DATA_DEPENDENT_SHAPE_OPS:
        raise data_dependent_shape_error(packet)
    if packet == "_pack_padded_sequence":
        raise UsageError(
            "workers do not support packed sequences. Pass the padded sequences to the layer, and select the last "
            "output of each with gather."
        )
    raise UsageError(
        f"workers do not support the operation {name}. Call .get() first to run it locally, or express it with other "
        "operations."
    )


def data_dependent_shape_error(name: str) -> UsageError:
    """Return the error for an operation whose output shape depends on the values of a remote tensor."""
    return UsageError(
        f"cannot run {name} on a worker, because its output shape depends on the tensor's values. Call .get() first, "
        "or keep the shape fixed by using torch.where or multiplying by the mask."
    )
