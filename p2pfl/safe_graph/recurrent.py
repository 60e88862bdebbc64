"""Implements recurrent layers by unrolling them over time steps.

PyTorch's built-in implementation writes in place, so `torch.func` cannot vectorize it to compute per-sample gradients.
"""

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import torch
from torch.nn.functional import linear

RecurrentStates: TypeAlias = tuple[torch.Tensor, ...]  # the hidden state and, for an LSTM, the cell state
# A cell computes the next states from the input gates, the hidden gates and the current states.
_Cell: TypeAlias = Callable[[torch.Tensor, torch.Tensor, RecurrentStates], RecurrentStates]


def _gru_cell(input_gates: torch.Tensor, hidden_gates: torch.Tensor, states: RecurrentStates) -> RecurrentStates:
    reset, update, new = input_gates.chunk(3, -1)
    hidden_reset, hidden_update, hidden_new = hidden_gates.chunk(3, -1)
    update_gate = torch.sigmoid(update + hidden_update)
    candidate = torch.tanh(new + torch.sigmoid(reset + hidden_reset) * hidden_new)
    return (candidate + update_gate * (states[0] - candidate),)


def _lstm_cell(input_gates: torch.Tensor, hidden_gates: torch.Tensor, states: RecurrentStates) -> RecurrentStates:
    input_gate, forget_gate, candidate, output_gate = (input_gates + hidden_gates).chunk(4, -1)
    cell = torch.sigmoid(forget_gate) * states[1] + torch.sigmoid(input_gate) * torch.tanh(candidate)
    return torch.sigmoid(output_gate) * torch.tanh(cell), cell


def _tanh_cell(input_gates: torch.Tensor, hidden_gates: torch.Tensor, states: RecurrentStates) -> RecurrentStates:
    return (torch.tanh(input_gates + hidden_gates),)


def _relu_cell(input_gates: torch.Tensor, hidden_gates: torch.Tensor, states: RecurrentStates) -> RecurrentStates:
    return (torch.relu(input_gates + hidden_gates),)


_CELLS: dict[str, _Cell] = {
    "gru.input": _gru_cell,
    "lstm.input": _lstm_cell,
    "rnn_tanh.input": _tanh_cell,
    "rnn_relu.input": _relu_cell,
}


def make_vectorizable(name: str, native: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a recurrent operation so that it runs unrolled inside `torch.func` transforms and natively otherwise."""
    cell = _CELLS[name]

    def run(inputs: torch.Tensor, states: Any, weights: Sequence[torch.Tensor], *rest: Any) -> Any:
        if not torch._C._functorch.maybe_current_level():  # the level is None outside torch.func
            return native(inputs, states, weights, *rest)
        return run_unrolled(cell, inputs, [states] if isinstance(states, torch.Tensor) else states, weights, *rest)

    return run


def run_unrolled(
    cell: _Cell,
    inputs: torch.Tensor,
    initial_states: Sequence[torch.Tensor],
    weights: Sequence[torch.Tensor],
    has_biases: bool,
    num_layers: int,
    dropout: float,
    train: bool,
    bidirectional: bool,
    batch_first: bool,
) -> tuple[torch.Tensor, ...]:
    """Run a recurrent layer one time step at a time, and return the output and final states as ATen does."""
    weights_per_cell = 4 if has_biases else 2
    num_directions = 2 if bidirectional else 1
    sequence = inputs.transpose(0, 1) if batch_first else inputs
    final_states: list[RecurrentStates] = []
    for layer in range(num_layers):
        if layer and dropout:
            sequence = torch.dropout(sequence, dropout, train)
        outputs = []
        for direction in range(num_directions):
            cell_index = layer * num_directions + direction
            cell_weights = weights[cell_index * weights_per_cell : (cell_index + 1) * weights_per_cell]
            states = tuple(state[cell_index] for state in initial_states)
            output, states = _run_direction(cell, sequence, states, cell_weights, is_reversed=direction == 1)
            outputs.append(output)
            final_states.append(states)
        sequence = torch.cat(outputs, -1)
    if batch_first:
        sequence = sequence.transpose(0, 1)
    stacked_states = [torch.stack(parts) for parts in zip(*final_states, strict=True)]
    return sequence, *stacked_states


def _run_direction(
    cell: _Cell, sequence: torch.Tensor, states: RecurrentStates, weights: Sequence[torch.Tensor], *, is_reversed: bool
) -> tuple[torch.Tensor, RecurrentStates]:
    """Run one cell over a sequence [time, batch, features], and return its output at each time and its final states."""
    weight_ih, weight_hh, *biases = weights
    bias_ih, bias_hh = biases or (None, None)
    input_gates = list(linear(sequence, weight_ih, bias_ih).unbind(0))
    if is_reversed:
        input_gates.reverse()
    outputs = []
    for step_gates in input_gates:
        states = cell(step_gates, linear(states[0], weight_hh, bias_hh), states)
        outputs.append(states[0])
    if is_reversed:
        outputs.reverse()
    return torch.stack(outputs), states
