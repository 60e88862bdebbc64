"""Tests that malicious graphs are rejected quickly, with a fixed reason and without large allocations."""

import time
import tracemalloc
from typing import Any

import msgspec
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from p2pfl.errors import ProtocolError
from p2pfl.safe_graph.cost import GraphLimits, check_cost, estimate_cost
from p2pfl.safe_graph.graph import GraphCall, GraphInput, SafeGraph
from p2pfl.safe_graph.module import SafeModule
from p2pfl.safe_graph.operations import OPERATIONS
from p2pfl.safe_graph.shapes.tensor_specs import TensorSpec
from tests.fuzz.graph_targets import CNN, RECURRENT
from tests.support.slack import SLACK

W = ["w", "float32", [8, 8]]
LINEAR = ["linear", ["#0", "@w"]]
BIG = 1 << 40
LOSS = GraphCall("cross_entropy_loss", ("#0", "#1"))


def graph(*calls: Any, trained: Any = (W,), constants: Any = (), output: str | None = None, shape: Any = (8,)) -> bytes:
    """Return a serialized graph of the given calls, which by default has a weight `w` and samples of 8 values."""
    return msgspec.json.encode(
        {
            "inputs": [["float32", [None, *shape]]],
            "trained": trained,
            "constants": constants,
            "calls": calls,
            "output": output or f"%{len(calls) - 1}",
        }
    )


def check_graph(text: bytes, shape: tuple[int, ...] = (8,), batch: int = 32) -> None:
    check_cost(SafeGraph.of_json(text), shape, batch)


MALICIOUS_GRAPHS: dict[str, tuple[bytes, str]] = {
    "copies data into parameters": (graph(["copy_", ["@w", "#0"]], LINEAR), "operation not allowed"),
    "adds data to parameters": (graph(["add_.Tensor", ["@w", "#0"]], LINEAR), "operation not allowed"),
    "extracts a Python scalar": (graph(["item", ["#0"]], LINEAR), "operation not allowed"),
    "indexes rows by data": (graph(["index.Tensor", ["@w", ["#0"]]], LINEAR), "operation not allowed"),
    "has a data-dependent shape": (graph(["nonzero", ["#0"]], LINEAR), "operation not allowed"),
    "loads a library": (graph(["__import__", ["os"]], LINEAR), "operation not allowed"),
    "has a hundred thousand calls": (graph(LINEAR, *[["relu", ["%0"]]] * 10**5), "graph too large"),
    "has a few more calls than allowed": (graph(LINEAR, *[["relu", ["%0"]]] * 10_001), "malformed graph"),
    "nests lists": (b'{"inputs":' + b"[" * 10**5, "malformed graph"),
    "nests lists in an argument": (graph(["view", ["#0", [[[[[8]]]]]]]), "malformed graph"),
    "is not valid UTF-8": (b"\xff\xfe{", "malformed graph"),
    "is a list": (b"[]", "malformed graph"),
    "has an unknown key": (graph(LINEAR)[:-1] + b',"run":"rm"}', "malformed graph"),
    "uses NaN": (
        graph(LINEAR, ["mul.Scalar", ["%0", 0]]).replace(b",0]", b",NaN]"),
        "malformed graph",
    ),
    "uses infinity": (graph(LINEAR, ["mul.Scalar", ["%0", 0]]).replace(b",0]", b",1e999]"), "malformed graph"),
    "uses an out-of-range integer": (graph(LINEAR, ["mul.Scalar", ["%0", 10**18]]), "wrong arguments"),
    "has duplicate tensor names": (graph(LINEAR, trained=(W, W)), "duplicate name"),
    "declares a name as trained and constant": (graph(LINEAR, constants=(W,)), "duplicate name"),
    "declares an unused tensor": (graph(LINEAR, trained=(W, ["x", "float32", [8]])), "unused tensor"),
    "uses an undeclared tensor": (graph(["linear", ["#0", "@x"]]), "unknown value"),
    "has a forward reference": (graph(["linear", ["%1", "@w"]], ["relu", ["%0"]]), "unknown value"),
    "has a cycle": (graph(["linear", ["%0", "@w"]]), "unknown value"),
    "uses a nonexistent input": (graph(["linear", ["#1", "@w"]]), "unknown value"),
    "has a non-canonical reference": (graph(LINEAR, ["relu", ["%00"]]), "unknown value"),
    "indexes a non-tuple value": (graph(LINEAR, ["relu", ["%0.0"]]), "unknown value"),
    "indexes a tuple out of range": (graph(LINEAR, ["chunk", ["%0", 2, 1]], ["relu", ["%1.7"]]), "shapes do not fit"),
    "returns a scalar": (graph(LINEAR, ["sym_size.int", ["%0", 0]]), "unknown value"),
    "has an unused operation": (graph(LINEAR, ["relu", ["#0"]], output="%0"), "unused operation"),
    "passes too few arguments": (graph(["linear", ["@w"]]), "wrong arguments"),
    "passes too many arguments": (graph(["linear", ["#0", "@w", None, 1]]), "wrong arguments"),
    "passes an integer as a tensor": (graph(["linear", ["#0", "@w", 3]]), "wrong arguments"),
    "passes a boolean as a number": (graph(LINEAR, ["mul.Scalar", ["%0", True]]), "wrong arguments"),
    "passes an unknown option": (graph(LINEAR, ["gelu", ["%0", "fast"]]), "wrong arguments"),
    "trains an integer tensor": (graph(LINEAR, trained=(["w", "int64", [8, 8]],)), "malformed graph"),
    "has a name with a line break": (
        graph(["linear", ["#0", "@a\nb"]], trained=(["a\nb", "float32", [8, 8]],)),
        "malformed graph",
    ),
    "has huge weights": (graph(LINEAR, trained=(["w", "float32", [BIG, 8]],)), "too many parameters"),
    "has constants of 100 GB": (
        graph(["linear", ["#0", "@w", "@b"]], constants=(["b", "float32", [25 * 10**9]],)),
        "too much memory",
    ),
    "allocates 100 GB": (
        graph(["zeros", [[25 * 10**9]]], ["sum", ["%0"]], ["linear", ["#0", "@w", "%1"]]),
        "too much memory",
    ),
    "has a huge repeat": (graph(LINEAR, ["repeat", ["%0", [1, BIG]]]), "too much memory"),
    "sums a huge expansion": (
        graph(LINEAR, ["unsqueeze", ["%0", 2]], ["expand", ["%1", [-1, -1, BIG]]], ["sum.dim_IntList", ["%2", [2]]]),
        "too much work",
    ),
    "has huge padding": (graph(LINEAR, ["constant_pad_nd", ["%0", [BIG, BIG]]]), "too much memory"),
    "multiplies sizes repeatedly": (
        graph(
            ["sym_size.int", ["#0", 0]],
            *[["size.mul", [f"%{i}", f"%{i}"]] for i in range(9)],
            ["zeros", [["%9"]]],
            ["sum", ["%10"]],
            ["linear", ["#0", "@w", "%11"]],
        ),
        "shapes do not fit",
    ),
    "unbinds into a million tensors": (
        graph(["zeros", [[10**6]]], ["unbind.int", ["%0"]], ["linear", ["#0", "@w", "%1.0"]]),
        "shapes do not fit",
    ),
    "has a long sequence": (
        graph(
            ["zeros", [[10**7, 1, 1]]],
            ["zeros", [[1, 1, 1]]],
            ["rnn_tanh.input", ["%0", "%1", ["@w", "@w"], False, 1, 0, False, False, False]],
            ["sum", ["%2.0"]],
            trained=(["w", "float32", [1, 1]],),
        ),
        "too much work",
    ),
    "multiplies mismatched shapes": (
        graph(["linear", ["#0", "@w"]], trained=(["w", "float32", [8, 9]],)),
        "shapes do not fit",
    ),
    "averages over samples": (
        graph(LINEAR, ["mean.dim", ["%0", [0], True]], ["sub.Tensor", ["%0", "%1"]]),
        "mixes samples",
    ),
    "sums over samples": (graph(LINEAR, ["sum", ["%0"]], ["add.Tensor", ["%0", "%1"]]), "mixes samples"),
    "uses the batch position of samples": (
        graph(
            ["sym_size.int", ["#0", 0]],
            ["arange", ["%0"]],
            ["unsqueeze", ["%1", 1]],
            LINEAR,
            ["mul.Tensor", ["%3", "%2"]],
        ),
        "mixes samples",
    ),
    "treats large batches differently": (graph(LINEAR, ["slice.Tensor", ["%0", 0, 0, 5000]]), "mixes samples"),
    "returns one output per batch": (graph(LINEAR, ["sum", ["%0"]]), "shapes do not fit"),
    "expects a different sample shape": (graph(LINEAR, shape=(9,)), "shapes do not fit"),
}


@pytest.mark.slow
@pytest.mark.parametrize("attack", MALICIOUS_GRAPHS)
def test_malicious_graph_is_rejected_quickly_with_little_memory(attack: str) -> None:
    text, reason = MALICIOUS_GRAPHS[attack]
    SafeGraph.of_json(CNN)  # warm up, so that imports are not measured
    tracemalloc.start()
    start_time = time.process_time()
    try:
        with pytest.raises(ProtocolError) as raised:
            check_graph(text)
        elapsed_s, (_, peak) = time.process_time() - start_time, tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert raised.value.reason == reason
    assert len(str(raised.value)) < 400
    assert "\n" not in str(raised.value)
    assert peak < 16 << 20
    assert elapsed_s < 0.25 * SLACK  # memory tracing slows down the check


def test_valid_models_pass_with_correct_cost() -> None:
    cost = check_cost(SafeGraph.of_json(CNN), (1, 8, 8), 32)
    assert cost.parameters == 4 * 9 + 4 + 640 + 10
    assert cost.output_shape == (32, 10)
    assert cost.operations == 5
    assert cost.multiplications > 3 * 32 * (4 * 64 * 9 + 640)
    assert check_cost(SafeGraph.of_json(RECURRENT), (12,), 5).output_shape == (5, 12, 8)


@pytest.mark.exhaustive
def test_longest_allowed_graph_is_checked_in_bounded_time() -> None:
    text = graph(LINEAR, *[["relu", [f"%{index}"]] for index in range(9_999)])
    start_time = time.process_time()
    check_graph(text)
    assert time.process_time() - start_time < 2 * SLACK


def test_owner_can_set_limits() -> None:
    with pytest.raises(ProtocolError, match="too many parameters"):
        check_cost(SafeGraph.of_json(CNN), (1, 8, 8), 32, limits=GraphLimits(parameters=100))


def test_loss_cost_is_estimated() -> None:
    loss = SafeGraph((GraphInput("float32", (None, None)), GraphInput("int64", (None,))), (), (), (LOSS,), "%0")
    assert estimate_cost(loss, (TensorSpec((4, 10), "float32"), TensorSpec((4,), "int64"))).output_shape == ()


@st.composite
def mutated_graphs(draw: st.DrawFn) -> bytes:
    """Generate a valid graph with some calls, arguments or shapes replaced."""
    document = msgspec.json.decode(draw(st.sampled_from((CNN, RECURRENT))))
    numbers = st.sampled_from((-1, 0, 1, 2, 3, 7, 8, 64, 1 << 20, 0.5, -1.5))
    for _ in range(draw(st.integers(1, 3))):
        call = draw(st.sampled_from(document["calls"]))
        match draw(st.integers(0, 4)):
            case 0:
                call[0] = draw(st.sampled_from(sorted(OPERATIONS)))
            case 1 if call[1]:
                index = draw(st.integers(0, len(call[1]) - 1))
                call[1][index] = draw(
                    st.one_of(numbers, st.lists(numbers, max_size=4), st.sampled_from(("%0", "%1", "#0")))
                )
            case 2:
                call[1].append(draw(st.one_of(numbers, st.none(), st.booleans())))
            case 3:
                weight = draw(st.sampled_from(document["trained"]))
                weight[2] = draw(st.lists(st.sampled_from((0, 1, 2, 3, 8, 64)), max_size=4))
            case 4:
                document["calls"].append(
                    [draw(st.sampled_from(sorted(OPERATIONS))), [document["output"], draw(numbers)]]
                )
                document["output"] = f"%{len(document['calls']) - 1}"
    return msgspec.json.encode(document)


@pytest.mark.exhaustive
@settings(max_examples=200, deadline=None, suppress_health_check=list(HealthCheck))
@given(mutated_graphs())
def test_accepted_graphs_run_with_inferred_shapes(text: bytes) -> None:
    try:
        graph = SafeGraph.of_json(text)
        cost = check_cost(graph, graph.inputs[0].shape[1:], 3, limits=GraphLimits(10**6, 10**7, 10**8))  # type: ignore[arg-type]
    except ProtocolError:
        return
    shape, dtype = (3, *graph.inputs[0].shape[1:]), graph.inputs[0].dtype
    # only the batch size is unspecified
    inputs = torch.zeros(shape, dtype=getattr(torch, dtype))  # type: ignore[arg-type]
    assert tuple(SafeModule(graph)(inputs).shape) == cost.output_shape
