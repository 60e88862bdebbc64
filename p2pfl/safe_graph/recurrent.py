"""Implements recurrent layers by unrolling them over time steps.

PyTorch's built-in implementation writes in place, so `torch.func` cannot vectorize it to compute per-sample gradients.
"""

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import torch
from torch.nn.functional import linear

from p2pfl.private_names import find_private

RecurrentStates: TypeAlias = tuple[torch.Tensor, ...]  # the hidden state and, for an LSTM, the cell state
_Cell: TypeAlias = Callable[
    [torch.Tensor, torch.Tensor, RecurrentStates], RecurrentStates
]  # (input gates, hidden gates, states)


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
    current_level = find_private(torch, "_C._functorch.maybe_current_level")

    def run(inputs: torch.Tensor, states: Any, weights: Sequence[torch.Tensor], *rest: Any) -> Any:
        if current_level is not None and not current_level():  # the level is None outside torch.func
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
    weights_per_cell, num_directions = 4 if has_biases else 2, 2 if bidirectional else 1
    sequence = inputs.transpose(0, 1) if batch_first else inputs
    final_states: list[RecurrentStates] = []
    for layer in range(num_layers):
        if layer and dropout:
            sequence = torch.dropout(sequence, dropout, train)
        outputs = []
        for direction in range(num_directions):
            cell_index = layer * num_directions + direction
            weight_ih, weight_hh, *biases = weights[cell_index * weights_per_cell : (cell_index + 1) * weights_per_cell]
            input_gates = linear(sequence, weight_ih, biases[0] if biases else None)
            states = tuple(state[cell_index] for state in initial_states)
            steps = []
            for step_gates in reversed(input_gates.unbind(0)) if direction else input_gates.unbind(0):
                states = cell(step_gates, linear(states[0], weight_hh, biases[1] if biases else None), states)
                steps.append(states[0])
            outputs.append(torch.stack(steps[::-1] if direction else steps))
            final_states.append(states)
        sequence = torch.cat(outputs, -1)
    stacked_states = [torch.stack(parts) for parts in zip(*final_states, strict=True)]
    return sequence.transpose(0, 1) if batch_first else sequence, *stacked_states
