"""Tests that optimizing a traced graph removes operations without changing the result."""

from collections.abc import Callable

import torch
from torch.fx import GraphModule
from torch.fx.experimental.proxy_tensor import make_fx

from p2pfl.simulation.training.graph_optimization import remove_redundant_nodes


def optimize(function: Callable[..., object], *inputs: torch.Tensor) -> tuple[GraphModule, list[str]]:
    """Trace and optimize a function, check its result, and return the graph and the names of its operations."""
    module = make_fx(function)(*inputs)
    remove_redundant_nodes(module)
    module.graph.eliminate_dead_code()
    module.recompile()
    before = [tensor.clone() for tensor in inputs]
    torch.testing.assert_close(module(*inputs), function(*before))
    torch.testing.assert_close(list(inputs), before)  # the inputs must not be modified
    return module, [node.target.__name__ for node in module.graph.nodes if node.op == "call_function"]


def test_duplicate_operations_and_no_op_reshapes_are_removed() -> None:
    x = torch.arange(6.0).view(2, 3)
    _, names = optimize(lambda x: (x.view(2, 3).exp() - x.permute(0, 1).exp().sum(), x.exp()), x)
    assert names == ["exp.default", "sum.default", "sub.Tensor"]


def test_identical_tensors_are_not_merged_if_one_is_mutated() -> None:
    def function(x: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        mutated, other = torch.zeros_like(x), torch.zeros_like(x)
        mutated[0].add_(x[0])
        return mutated, other

    _, names = optimize(function, torch.arange(6.0).view(2, 3))
    assert names.count("zeros_like.default") == 2
