"""Executes the calls of a safe graph in order on the provided tensors.

Errors must not depend on data values, because an aborted run would leak information about the data. An out-of-range
index into an embedding table is therefore clamped to the last row.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import torch

from p2pfl.safe_graph.graph import GraphCall, SafeGraph, Value
from p2pfl.safe_graph.operations import OPERATIONS
from p2pfl.safe_graph.recurrent import make_vectorizable

Slot: TypeAlias = tuple[int, int]  # index in the value list, and element index within that value (-1 for all of it)

_LOOKUP_OPS = ("embedding", "one_hot")
_SIZE_FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    "size.add": lambda a, b: a + b,
    "size.sub": lambda a, b: a - b,
    "size.mul": lambda a, b: a * b,
    "size.floordiv": lambda a, b: a // b if b else 0,
}


@dataclass(frozen=True, slots=True)
class PreparedCall:
    """A graph call prepared for execution.

    Attributes:
        function: The function to call.
        known: The positional arguments, with None in place of those that are looked up at run time.
        slots: The position and value slot of each argument that is looked up at run time.
        lists: The position, constant elements and value slots of each list argument that contains references.
        training: The position of each training-only argument, and its value in evaluation mode.
        named: The keyword arguments.
        makes: Whether the call creates a new tensor and therefore needs a `device` argument.
        last: The indices of the values that can be freed after this call.
        rows: For a lookup, the position of the index argument and the number of rows to clamp it to. A count of 0 means
            the length of the first argument.
    """

    function: Callable[..., Any]
    known: tuple[Any, ...]
    slots: tuple[tuple[int, Slot], ...]
    lists: tuple[tuple[int, tuple[Any, ...], tuple[tuple[int, Slot], ...]], ...]
    training: tuple[tuple[int, Any], ...]
    named: Mapping[str, Any]
    makes: bool
    last: tuple[int, ...] = ()
    rows: tuple[int, int] | None = None


class GraphInterpreter:
    """An executor for a safe graph, which prepares each call once for repeated runs.

    All values are stored in one list: the inputs, then the weights in graph order, then the call results.
    """

    def __init__(self, graph: SafeGraph, layers: Mapping[int, tuple[Callable[..., Any], int]]) -> None:
        """Prepare the calls of a graph for execution.

        Args:
            layers: A mapping from a call's index to a function that replaces the call, and the position of the argument
                to pass to that function.
        """
        self.num_inputs = len(graph.inputs)
        self.first_result_index = self.num_inputs + len(graph.weights)  # index of the first call result
        value_indices = {f"#{index}": index for index in range(self.num_inputs)}
        value_indices |= {f"@{name}": self.num_inputs + index for index, name in enumerate(graph.weights)}

        steps = [_prepare_call(call, value_indices, self.first_result_index) for call in graph.calls]
        for index, call in enumerate(graph.calls):
            if call.operation in _LOOKUP_OPS:
                steps[index] = replace(steps[index], rows=_lookup_bounds(call, graph))
        for index, (layer, input_position) in layers.items():
            input_slot = dict(steps[index].slots)[input_position]
            rows = steps[index].rows
            if rows is not None:
                _, row_count = rows
                rows = (0, row_count)  # the input is the layer's only argument
            steps[index] = PreparedCall(
                layer, known=(None,), slots=((0, input_slot),), lists=(), training=(), named={}, makes=False, rows=rows
            )
        self._output = _resolve_slot(graph.output, value_indices, self.first_result_index)

        # Free each value after the last call that uses it. The output is never freed.
        output_index, _ = self._output
        last_use = {output_index: len(steps)}
        for index in reversed(range(len(steps))):
            for slot in _input_indices(steps[index]):
                last_use.setdefault(slot, index)
        freed_after: dict[int, list[int]] = {}
        for slot, index in last_use.items():
            freed_after.setdefault(index, []).append(slot)
        self.steps = [replace(step, last=tuple(freed_after.get(index, ()))) for index, step in enumerate(steps)]

    def run(
        self,
        inputs: Sequence[torch.Tensor],
        weights: Sequence[torch.Tensor],
        training: bool,
    ) -> torch.Tensor:
        """Execute all calls in order and return the graph's output. `weights` must be in graph order."""
        values: list[Any] = [*inputs, *weights]
        device = inputs[0].device
        for step in self.steps:
            # Fill in the arguments that refer to inputs, weights or earlier results.
            arguments = list(step.known)
            for position, (index, part) in step.slots:
                arguments[position] = values[index] if part < 0 else values[index][part]
            for position, constants, slots in step.lists:
                items = list(constants)
                for item_position, (index, part) in slots:
                    items[item_position] = values[index] if part < 0 else values[index][part]
                arguments[position] = items
            if step.rows is not None:
                position, count = step.rows
                row_count = count or len(arguments[0])
                arguments[position] = arguments[position].clamp(0, row_count - 1)
            if not training:
                for position, value in step.training:
                    arguments[position] = value

            if step.makes:
                result = step.function(*arguments, **step.named, device=device)
            else:
                result = step.function(*arguments, **step.named)
            values.append(result)
            for index in step.last:
                values[index] = None
        index, part = self._output
        output: torch.Tensor = values[index] if part < 0 else values[index][part]
        return output


def _lookup_bounds(call: GraphCall, graph: SafeGraph) -> tuple[int, int]:
    """Return the position of the index argument and the row count of an `embedding` or `one_hot` call."""
    table, other = call.arguments[:2]
    if isinstance(other, int):
        return 0, other
    weight = graph.weights.get(str(table)[1:])
    return 1, weight.shape[0] if weight is not None else 0


def _prepare_call(call: GraphCall, value_indices: Mapping[str, int], first_result_index: int) -> PreparedCall:
    """Look up the function of a call, and separate its constant arguments from those that refer to other values.

    Args:
        value_indices: The index of each input and weight in the interpreter's value list, by reference.
        first_result_index: The index of the first call result in that list.
    """
    operation = OPERATIONS[call.operation]
    if call.operation in _SIZE_FUNCTIONS:
        function = _SIZE_FUNCTIONS[call.operation]
        schema_arguments = ()
        num_positional = len(call.arguments)
        needs_device = False
    else:
        function = aten_overload(call.operation)
        schema_arguments = function._schema.arguments
        num_positional = sum(not argument.kwarg_only for argument in schema_arguments)
        accepts_device = any(argument.name == "device" for argument in schema_arguments)
        needs_device = accepts_device and not operation.arguments[0].kind.startswith("tensor")
    is_recurrent = any(argument.name == "hx" for argument in operation.arguments)  # hx is the initial hidden state
    if is_recurrent:
        function = make_vectorizable(call.operation, function)

    # A reference is a string. It becomes a slot, and None holds its place among the constants.
    constants: list[Any] = []
    slots = []
    lists = []
    training = []
    for position, (argument, value) in enumerate(zip(operation.arguments, call.arguments, strict=False)):
        if isinstance(value, str) and argument.kind in ("tensor", "size"):
            slots.append((position, _resolve_slot(value, value_indices, first_result_index)))
            constants.append(None)
        elif isinstance(value, tuple) and any(isinstance(part, str) for part in value):
            parts = [None if isinstance(part, str) else part for part in value]
            item_slots = [
                (item_position, _resolve_slot(part, value_indices, first_result_index))
                for item_position, part in enumerate(value)
                if isinstance(part, str)
            ]
            lists.append((position, tuple(parts), tuple(item_slots)))
            constants.append(None)
        else:
            constants.append(_convert_literal(argument.kind, value))
            if argument.name in _EVAL_MODE_VALUES:
                training.append((position, _EVAL_MODE_VALUES[argument.name]))

    keyword_args: dict[str, Any] = {
        schema_arguments[position].name: constants[position] for position in range(num_positional, len(constants))
    }
    return PreparedCall(
        function=function,
        known=tuple(constants[:num_positional]),
        slots=tuple(slots),
        lists=tuple(lists),
        training=tuple(training),
        named=keyword_args,
        makes=needs_device,
    )


_EVAL_MODE_VALUES: Mapping[str, Any] = {"train": False, "dropout_p": 0.0}


def aten_overload(name: str) -> Any:
    """Return the ATen overload for an allowed operation name, such as `add.Tensor`."""
    packet, _, overload_name = name.partition(".")
    return getattr(getattr(torch.ops.aten, packet), overload_name or "default")


def _convert_literal(kind: str, value: Value) -> Any:
    if kind == "dtype" and isinstance(value, str):
        return getattr(torch, value)
    return list(value) if isinstance(value, tuple) else value


def _resolve_slot(reference: str, value_indices: Mapping[str, int], first_result_index: int) -> Slot:
    if reference in value_indices:
        return value_indices[reference], -1
    index, dot, part = reference[1:].partition(".")
    return first_result_index + int(index), int(part) if dot else -1


def _input_indices(step: PreparedCall) -> list[int]:
    return [slot[0] for _, slot in step.slots] + [slot[0] for _, _, slots in step.lists for _, slot in slots]
