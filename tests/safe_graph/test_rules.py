"""Tests that static inference of shapes and sample axes agrees with PyTorch for every allowed operation."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.safe_graph.graph import GraphCall, GraphInput, SafeGraph
from p2pfl.safe_graph.interpreter import GraphInterpreter, aten_overload
from p2pfl.safe_graph.operations import OPERATIONS
from p2pfl.safe_graph.shape_inference import infer_shapes
from p2pfl.safe_graph.shapes.tensor_specs import SampleAxis, TensorSpec

BATCH = 3


@dataclass(frozen=True)
class TensorArgument:
    """A tensor argument, with the index of its sample axis if it has one."""

    shape: tuple[int, ...]
    samples: int | None = None
    dtype: str = "float32"

    def random(self, seed: int) -> torch.Tensor:
        generator = torch.Generator().manual_seed(seed)
        values = torch.rand(self.shape, generator=generator) * 0.8 + 0.1  # inside the domain of every function
        return values if self.dtype == "float32" else (values * 2).round().to(getattr(torch, self.dtype))

    @property
    def spec(self) -> TensorSpec:
        return TensorSpec(
            self.shape, self.dtype, "none" if self.samples is None else SampleAxis(self.samples, 1, BATCH)
        )


def x(*shape: int, axis: int = 0, dtype: str = "float32") -> TensorArgument:
    assert shape[axis] == BATCH
    return TensorArgument(shape, axis, dtype)


def w(*shape: int, dtype: str = "float32") -> TensorArgument:
    return TensorArgument(shape, None, dtype)


X, IMAGES, TOKENS = x(3, 4), x(3, 4, 6, 6), x(3, 5, dtype="int64")
GRU = (w(6, 4), w(6, 2), w(6), w(6))
LSTM, RNN = (w(8, 4), w(8, 2)), (w(2, 4), w(2, 2))
UNARY_OPERATIONS = (
    "abs bitwise_not celu contiguous cos detach elu erf exp expm1 gelu hardsigmoid hardswish hardtanh leaky_relu log "
    "log1p log_sigmoid logical_not mean mish neg ones_like reciprocal relu relu6 rsqrt selu sigmoid sign silu sin "
    "softplus sqrt square sum t tanh zeros_like"
)
SCALAR_OPERATIONS = "add sub rsub mul div eq ne lt le gt ge"
EXAMPLES: list[tuple[Any, ...]] = [
    *((name, x(3, 4, dtype="bool") if name == "bitwise_not" else X) for name in UNARY_OPERATIONS.split()),
    *((f"{name}.Scalar", X, 2) for name in SCALAR_OPERATIONS.split()),
    *((f"{name}.Tensor", X, w(4)) for name in ["add", "sub", "mul", "div", "eq", "ne", "lt", "le", "gt", "ge"]),
    *((f"{name}.Tensor", x(3, 1, 4), x(3, 2, 1)) for name in ["add", "mul"]),
    *(
        (name, X, w(1, 4))
        for name in ["logical_and", "logical_or", "maximum", "minimum", "expand_as"]
        if name != "expand_as"
    ),
    *((f"{name}.Tensor", x(3, 4, dtype="bool"), w(4, dtype="bool")) for name in ("bitwise_and", "bitwise_or")),
    ("mul.Scalar", TOKENS, 0.5),
    ("div.Scalar", TOKENS, 2),
    ("linear", X, w(2, 4), w(2)),
    ("linear", x(2, 3, 4, axis=1), w(5, 4)),
    ("conv1d", x(3, 4, 9), w(6, 2, 3), w(6), (2,), (1,), (2,), 2),
    ("conv2d", IMAGES, w(2, 4, 3, 3), None, (2, 1), (1, 0)),
    ("conv3d", x(3, 2, 4, 4, 4), w(2, 2, 3, 3, 3)),
    ("conv1d.padding", x(3, 4, 9), w(6, 4, 3), None, (1,), "same"),
    ("conv2d.padding", IMAGES, w(2, 4, 3, 3), None, (1, 1), "valid"),
    ("conv3d.padding", x(3, 2, 4, 4, 4), w(2, 2, 3, 3, 3), None, (1, 1, 1), "same"),
    ("conv_transpose1d", x(3, 4, 5), w(4, 2, 3), w(4), (2,), (1,), (1,), 2),
    ("conv_transpose2d.input", IMAGES, w(4, 2, 3, 3), None, (2, 2), (1, 0)),
    ("embedding", w(9, 4), TOKENS),
    ("layer_norm", X, (4,), w(4), w(4)),
    ("group_norm", IMAGES, 2, w(4), w(4)),
    ("rms_norm", X, (4,), w(4)),
    ("dropout", X, 0.0, True),
    ("feature_dropout", IMAGES, 0.0, True),
    ("scaled_dot_product_attention", x(3, 2, 5, 4), x(3, 2, 6, 4), x(3, 2, 6, 7), w(5, 6)),
    ("max_pool1d", x(3, 4, 9), (3,), (2,), (1,), (2,), True),
    ("max_pool2d", IMAGES, (3, 3), (2, 2), (1, 1), (1, 1), True),
    ("max_pool2d", IMAGES, (2,)),
    ("max_pool3d", x(3, 2, 4, 4, 4), (2, 2, 2)),
    ("avg_pool1d", x(3, 4, 9), (2,), (2,), (0,), True),
    ("avg_pool2d", IMAGES, (4, 4), (3, 3), (2, 2), True),
    ("adaptive_avg_pool1d", x(3, 4, 9), (2,)),
    ("adaptive_avg_pool2d", IMAGES, (1, 1)),
    ("upsample_nearest2d.vec", IMAGES, None, (2.0, 1.5)),
    ("prelu", IMAGES, w(4)),
    ("clamp", X, 0.2, None),
    ("clamp_min", X, 0.2),
    ("clamp_max", X, 0.2),
    ("to.dtype", X, "int64"),
    ("pow.Tensor_Scalar", X, 2),
    ("where.self", x(3, 1, dtype="bool"), X, w(4)),
    ("where.ScalarOther", x(3, 1, dtype="bool"), X, 0.0),
    ("where.ScalarSelf", x(3, 1, dtype="bool"), 0.0, X),
    ("masked_fill.Scalar", X, w(4, dtype="bool"), -1.0),
    ("matmul", X, w(4, 2)),
    ("matmul", w(2, 4), x(4, 3, axis=1)),
    ("matmul", x(3, 2, 4), x(3, 4, 5)),
    ("matmul", X, w(4)),
    ("matmul", w(4), x(3, 4, 2)),
    ("mm", X, w(4, 2)),
    ("addmm", w(2), X, w(4, 2)),
    ("bmm", x(3, 2, 4), x(3, 4, 5)),
    ("softmax.int", X, -1),
    ("log_softmax.int", X, 1),
    ("cumsum", X, 1),
    ("sum.dim_IntList", x(3, 4, 5), (1,), True),
    ("mean.dim", x(3, 4, 5), (-1, 1)),
    ("amax", X, (1,)),
    ("amin", X, (1,), True),
    ("logsumexp", X, (1,)),
    ("var.correction", X, (1,), 1),
    ("std.correction", X, (1,), 0, True),
    ("linalg_vector_norm", X, 2, (1,)),
    ("view", x(3, 4, 5), (3, -1)),
    ("reshape", x(4, 3, 5, axis=1), (12, 5)),
    ("flatten.using_ints", x(3, 4, 5), 1),
    ("unflatten.int", X, 1, (2, 2)),
    ("permute", x(3, 4, 5), (2, 0, 1)),
    ("transpose.int", x(3, 4, 5), 0, -1),
    ("squeeze.dim", x(3, 1, 5), 1),
    ("squeeze.dims", x(1, 3, 1, axis=1), (0, 2)),
    ("unsqueeze", X, 0),
    ("unsqueeze", X, -1),
    ("expand", x(3, 1), (2, -1, 4)),
    ("expand_as", w(1, 4), X),
    ("repeat", X, (2, 1, 3)),
    ("cat", (X, x(3, 2)), 1),
    ("stack", (X, X), 0),
    ("select.int", x(3, 4, 5), 1, -1),
    ("slice.Tensor", x(3, 9), 1, 1, 8, 3),
    ("narrow", x(3, 9), 1, 2, 4),
    ("flip", x(3, 4, 5), (1, 2)),
    ("roll", X, (1,), (1,)),
    ("pad", IMAGES, (1, 2, 0, 1), "reflect"),
    ("constant_pad_nd", X, (1, -1), 2.0),
    ("pixel_shuffle", IMAGES, 2),
    ("tril", x(3, 4, 4)),
    ("triu", x(3, 4, 4), 1),
    ("one_hot", TOKENS, 9),
    ("zeros", (3, 2)),
    ("ones", (3, 2), "int64"),
    ("full", (3, 2), 2.5),
    ("full_like", X, 2.5),
    ("arange", 5),
    ("arange.start", 2, 5),
    ("arange.start_step", 2, 9, 3, "float32"),
    ("cross_entropy_loss", X, x(3, dtype="int64")),
    ("nll_loss_nd", X, x(3, dtype="int64"), None, 0),
    ("binary_cross_entropy_with_logits", X, X, None, None, 2),
    *(
        (name, X, X, 0)
        for name in ["mse_loss", "l1_loss", "soft_margin_loss", "huber_loss", "smooth_l1_loss", "kl_div"]
    ),
    ("gru.input", x(3, 5, 4), x(1, 3, 2, axis=1), GRU, True, 1, 0.0, True, False, True),
    ("lstm.input", x(5, 3, 4, axis=1), (x(1, 3, 2, axis=1),) * 2, LSTM, False, 1, 0.0, True, False, False),
    ("rnn_tanh.input", x(3, 5, 4), x(2, 3, 2, axis=1), RNN * 2, False, 1, 0.0, True, True, True),
    ("rnn_relu.input", x(3, 5, 4), x(1, 3, 2, axis=1), RNN, False, 1, 0.0, True, False, True),
    ("chunk", x(3, 5), 2, 1),
    ("split.Tensor", x(3, 5), 2, 1),
    ("split_with_sizes", x(3, 5), (1, 4), 1),
    ("unbind.int", x(3, 5), 1),
]
MIXING_EXAMPLES: list[tuple[Any, ...]] = [
    ("sum", X),
    ("softmax.int", X, 0),
    ("mean.dim", x(3, 4, 5), (0,), True),
    ("cumsum", X, 0),
    ("flip", X, (0,)),
    ("roll", X, (1,)),
    ("select.int", X, 0, 1),
    ("matmul", w(3, 3), X),
    ("matmul", x(4, 3, axis=1), X),
    ("bmm", x(4, 2, 3, axis=2), w(4, 3, 2)),
    ("linear", x(4, 3, axis=1), w(2, 3)),
    ("linear", w(2, 4), X),
    ("add.Tensor", x(3, 1), x(1, 3, axis=1)),
    ("add.Tensor", X, w(3, 1)),
    ("conv2d", x(2, 3, 4, 4, axis=1), w(2, 3, 1, 1)),
    ("layer_norm", X, (3, 4)),
    ("group_norm", x(2, 3, 4, axis=1), 1),
    ("cat", (X, X), 0),
    ("repeat", X, (2, 1)),
    ("slice.Tensor", X, 0, 0, 2),
    ("slice.Tensor", X, 0, 0, 5),
    ("constant_pad_nd", X, (0, 0, 1, 0)),
    ("tril", X),
    ("unbind.int", X, 0),
    ("split.Tensor", X, 9, 0),
    ("scaled_dot_product_attention", X, X, X),
    ("gru.input", x(3, 5, 4), x(1, 5, 2, axis=1) if BATCH == 5 else w(1, 5, 2), GRU, True, 1, 0.0, True, False, False),
]


def single_call_graph(operation: str, *arguments: Any) -> tuple[SafeGraph, list[TensorArgument]]:
    """Build a graph with a single call, in which every tensor argument is a graph input."""
    tensors: list[TensorArgument] = []

    def to_reference(value: Any) -> Any:
        if isinstance(value, tuple):
            return tuple(to_reference(part) for part in value)
        if not isinstance(value, TensorArgument):
            return value
        tensors.append(value)
        return f"#{len(tensors) - 1}"

    call = GraphCall(operation, tuple(to_reference(value) for value in arguments))
    tensors = tensors or [w(1)]  # factory operations create their tensor on the device of the input
    inputs = tuple(GraphInput(tensor.dtype, tensor.shape) for tensor in tensors)  # type: ignore[arg-type]
    output = "%0.0" if OPERATIONS[operation].returns == "tensors" else "%0"
    return SafeGraph(inputs, (), (), (call,), output), tensors


def perturb_other_samples(tensors: list[TensorArgument], fixed_sample: int) -> Iterator[torch.Tensor]:
    """Yield the tensors with new values for all samples except `fixed_sample`."""
    for index, tensor in enumerate(tensors):
        values, other = tensor.random(index), tensor.random(100 + index)
        if tensor.samples is not None:
            keep = (
                torch.arange(BATCH).view([-1 if a == tensor.samples else 1 for a in range(values.ndim)]) == fixed_sample
            )
            values = torch.where(keep, values, other)
        yield values


def sample_indices(sample_axis: SampleAxis, shape: tuple[int, ...]) -> torch.Tensor:
    """Return the index of the sample that each element of a tensor belongs to."""
    indices = torch.arange(shape[sample_axis.axis]) // sample_axis.inner % sample_axis.batch_size
    return indices.view([-1 if axis == sample_axis.axis else 1 for axis in range(len(shape))]).expand(shape)


def test_every_operation_has_example() -> None:
    assert {example[0] for example in EXAMPLES} == {
        name for name in OPERATIONS if not name.startswith(("size.", "sym"))
    }


@pytest.mark.slow
@pytest.mark.sampled(77)
@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example[0])
def test_inferred_shapes_dtypes_and_samples_match_pytorch(example: tuple[Any, ...]) -> None:
    graph, tensors = single_call_graph(*example)
    spec = infer_shapes(graph, [tensor.spec for tensor in tensors], lambda *_: None)
    run = GraphInterpreter(graph, {}).run
    output = run([tensor.random(index) for index, tensor in enumerate(tensors)], [], True)
    assert (spec.shape, spec.dtype) == (tuple(output.shape), str(output.dtype).removeprefix("torch."))
    if spec.samples == "none":
        assert all(tensor.samples is None for tensor in tensors)
    if isinstance(spec.samples, SampleAxis):
        for sample in range(BATCH):
            sample_mask = sample_indices(spec.samples, spec.shape) == sample
            assert torch.equal(
                run(list(perturb_other_samples(tensors, sample)), [], True)[sample_mask], output[sample_mask]
            )
    elif spec.samples == "mixed":
        assert "loss" in example[0] or "entropy" in example[0] or example[0] in ("sum", "mean", "kl_div")


@pytest.mark.slow
@pytest.mark.parametrize("example", MIXING_EXAMPLES, ids=lambda example: example[0])
def test_mixing_operations_are_detected(example: tuple[Any, ...]) -> None:
    graph, tensors = single_call_graph(*example)
    try:
        spec = infer_shapes(graph, [tensor.spec for tensor in tensors], lambda *_: None)
    except Exception as error:
        pytest.fail(str(error))
    assert spec.samples == "mixed"


def test_signatures_match_pytorch() -> None:
    for name, operation in OPERATIONS.items():
        if not name.startswith("size."):
            aten_arguments = aten_overload(name)._schema.arguments
            assert [a.name for a in operation.arguments] == [
                a.name for a in aten_arguments[: len(operation.arguments)]
            ], name
            assert all(a.has_default_value() for a in aten_arguments[operation.num_required :]), name
            assert not aten_overload(name)._schema.is_mutable, name


@st.composite
def layout_operations(draw: st.DrawFn) -> list[tuple[Any, ...]]:
    """Generate a sequence of operations that only change the layout of a tensor."""
    shape = list(draw(st.permutations([BATCH, 4, 6])))
    calls: list[tuple[Any, ...]] = [("permute", tuple(draw(st.permutations(range(3)))))]
    for _ in range(draw(st.integers(1, 4))):
        sizes = draw(
            st.sampled_from([(12, 6), (18, 4), (3, 24), (2, 9, 4), (6, 3, 4), (2, 2, 3, 6), (72,), (24, 3), (4, 18)])
        )
        calls.append(("reshape", sizes))
        calls.append(("permute", tuple(draw(st.permutations(range(len(sizes)))))))
    return [("shape", tuple(shape)), *calls]


@pytest.mark.exhaustive
@settings(max_examples=200, deadline=None)
@given(layout_operations())
def test_sample_axis_is_tracked_through_any_layout(calls: list[tuple[Any, ...]]) -> None:
    shape = calls[0][1]
    axis = shape.index(BATCH)
    spec = TensorSpec(shape, "int64", SampleAxis(axis, 1, BATCH))
    indices = sample_indices(SampleAxis(axis, 1, BATCH), shape)
    steps = tuple(
        GraphCall(name, (f"%{index - 1}" if index else "#0", sizes)) for index, (name, sizes) in enumerate(calls[1:])
    )
    graph = SafeGraph((GraphInput("int64", shape),), (), (), steps, f"%{len(steps) - 1}")
    inferred = infer_shapes(graph, [spec], lambda *_: None)
    output = GraphInterpreter(graph, {}).run([indices], [], False)
    if isinstance(inferred.samples, SampleAxis):
        assert torch.equal(sample_indices(inferred.samples, inferred.shape), output)
    else:
        assert inferred.samples == "mixed"
