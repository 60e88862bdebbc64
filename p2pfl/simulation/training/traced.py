"""Traces a vectorized training step into basic tensor operations, to avoid the per-call overhead of `torch.func`.

The weight gradient of a dense layer is the product of two much smaller matrices. Where the trace contains such a
product, a single operation adds it to the weights, and the gradient is never materialized.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.fx import GraphModule, Node

from p2pfl.simulation.training.graph_optimization import (
    convert_to_methods,
    fold_constants,
    is_unsafe_view,
    remove_redundant_nodes,
)

_aten: Any = torch.ops.aten
_VIEWS = {
    _aten.view.default,
    _aten.transpose.int,
    _aten.t.default,
    _aten.permute.default,
    _aten.reshape.default,
}
_RELATIVE_TOLERANCE = 1e-3  # largest relative difference between gradients that is attributed to rounding

# Maps (*parameters, *others) to one gradient per parameter, followed by the losses.
GradientFunction = Callable[..., tuple[torch.Tensor, ...]]


@dataclass(frozen=True)
class TracedStep:
    """A traced SGD step for stacked parameters of fixed shapes."""

    _run: Callable[..., tuple[torch.Tensor, ...]]
    # For each parameter, whether the two factors of its gradient are swapped, or None if the gradient is not factored.
    _factors_swapped: tuple[bool | None, ...]

    def step(
        self,
        parameters: Sequence[torch.Tensor],
        other_inputs: Sequence[torch.Tensor],
        lr: float,
        decay_factor: float = 1.0,
    ) -> torch.Tensor:
        """Apply one SGD step to the stacked parameters [k, …] in place, and return the losses [k].

        `decay_factor` is the weight decay factor by which the parameters are multiplied.
        """
        gradient_terms, losses = self._gradient_terms(parameters, other_inputs)
        for parameter, terms, swapped in zip(parameters, gradient_terms, self._factors_swapped, strict=True):
            if swapped is None:
                if decay_factor != 1:
                    parameter.mul_(decay_factor)
                parameter.add_(terms[0], alpha=-lr)
            else:
                parameter.baddbmm_(*_orient_factors(terms, swapped), beta=decay_factor, alpha=-lr)
        return losses

    def gradients(
        self, parameters: Sequence[torch.Tensor], other_inputs: Sequence[torch.Tensor]
    ) -> tuple[list[torch.Tensor], torch.Tensor]:
        """Return the materialized gradients [k, …] and the losses [k], for optimizers other than plain SGD."""
        gradient_terms, losses = self._gradient_terms(parameters, other_inputs)
        gradients: list[torch.Tensor] = []
        for terms, swapped in zip(gradient_terms, self._factors_swapped, strict=True):
            if swapped is None:  # not factored, so the only term is the gradient itself
                gradients.append(terms[0])
            else:
                left, right = _orient_factors(terms, swapped)
                gradients.append(torch.bmm(left, right))
        return gradients, losses

    def _gradient_terms(
        self, parameters: Sequence[torch.Tensor], other_inputs: Sequence[torch.Tensor]
    ) -> tuple[list[tuple[torch.Tensor, ...]], torch.Tensor]:
        """Run the traced graph, and return each parameter's gradient (or its two matrix factors) and the losses."""
        outputs = iter(self._run(*parameters, *other_inputs))
        counts = (1 if swapped is None else 2 for swapped in self._factors_swapped)
        gradient_terms = [tuple(next(outputs) for _ in range(count)) for count in counts]
        return gradient_terms, next(outputs)


def trace_step(
    gradients: GradientFunction, parameters: Sequence[torch.Tensor], other_inputs: Sequence[torch.Tensor]
) -> TracedStep:
    """Trace a gradient function on example inputs, and return a step that is valid only for the same shapes.

    Raises:
        ValueError: The traced step gives different results than the function.
        Exception: Any error that PyTorch raises for a function that cannot be traced.
    """
    from torch.fx.experimental.proxy_tensor import make_fx

    example_inputs = (*parameters, *other_inputs)
    module: GraphModule = make_fx(gradients)(*example_inputs)
    remove_redundant_nodes(module)
    output = next(node for node in module.graph.nodes if node.op == "output")
    output_nodes: list[Node] = list(output.args[0])
    gradient_nodes = output_nodes[: len(parameters)]
    loss_node = output_nodes[-1]
    factors = [_bmm_operands(node) for node in gradient_nodes]

    # Run the graph once with the factors as extra outputs, to check which products really equal their gradients.
    factor_nodes = [node for pair in factors if pair is not None for node in pair]
    output.args = ((*factor_nodes, *output_nodes),)
    module.recompile()
    outputs = list(module(*example_inputs))
    values = iter(outputs[: len(factor_nodes)])
    gradient_values = outputs[len(factor_nodes) :]  # followed by the losses

    # Output the two factors in place of each gradient that passes the check.
    parameter_storages = {tensor.untyped_storage().data_ptr() for tensor in parameters}
    results: list[Node] = []
    factors_swapped: list[bool | None] = []
    for node, pair, gradient in zip(output_nodes, factors, gradient_values, strict=False):
        swapped = None
        if pair is not None:
            factor_values = (next(values), next(values))
            # A factor that is a view of the parameters would be modified before it is used.
            if not any(factor.untyped_storage().data_ptr() in parameter_storages for factor in factor_values):
                swapped = _are_factors_swapped(factor_values, gradient)
        factors_swapped.append(swapped)
        results += [node] if swapped is None or pair is None else pair
    output.args = ((*results, loss_node),)

    fold_constants(module)
    module.graph.eliminate_dead_code()
    convert_to_methods(module)
    step = TracedStep(module.forward, tuple(factors_swapped))

    # Run twice to detect whether a step modifies data that the next step reads.
    step.gradients(parameters, other_inputs)
    second_gradients, losses = step.gradients(parameters, other_inputs)
    if not all(map(_is_close, (*second_gradients, losses), gradient_values, strict=False)):
        raise ValueError("the traced training step gives different results than the original function")
    return step


def _bmm_operands(node: Node) -> tuple[Node, Node] | None:
    """Return the two operands if a graph node is a batched matrix product, or a view of one. Otherwise return None."""
    while node.op == "call_function" and (node.target in _VIEWS or is_unsafe_view(node)):
        assert isinstance(node.args[0], Node)
        node = node.args[0]
    if node.op != "call_function" or node.target is not _aten.bmm.default:
        return None
    left, right = node.args
    return (left, right) if isinstance(left, Node) and isinstance(right, Node) else None


def _are_factors_swapped(factors: tuple[torch.Tensor, torch.Tensor], gradient: torch.Tensor) -> bool | None:
    """Return False if the gradient equals A·B for the factors (A, B), True if it equals Bᵀ·Aᵀ, and otherwise None."""
    for swapped in (False, True):
        left, right = _orient_factors(factors, swapped)
        shapes_match = (*left.shape[:2], right.shape[2]) == tuple(gradient.shape)
        # The values cannot show how the gradient views the product if they are symmetric, for example all 0.
        strides_match = shapes_match and (gradient.mT if swapped else gradient).is_contiguous()
        if strides_match and _is_close(torch.bmm(left, right), gradient):
            return swapped
    return None


def _is_close(actual: torch.Tensor, expected: torch.Tensor) -> bool:
    return bool((actual - expected).abs().max() <= _RELATIVE_TOLERANCE * expected.abs().max())


def _orient_factors(factors: tuple[torch.Tensor, ...], swapped: bool) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the batched factors (A, B) as they are, or as (Bᵀ, Aᵀ) if they are swapped."""
    left, right = factors
    return (right.transpose(1, 2), left.transpose(1, 2)) if swapped else (left, right)
