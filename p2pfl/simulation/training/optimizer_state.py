"""Stores the optimizer state of a block of simulated peers in stacked tensors, like their parameters."""

from collections.abc import Sequence

import torch

from p2pfl.optimization.optimizer import Optimizer, Tensors
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.training.parameter_stack import ParameterStack
from p2pfl.vectors.row_views import row_index, row_views


class BlockOptimizerState:
    """The stacked state of a stateful optimizer, such as Adam, for a block of peers that are trained together."""

    def __init__(
        self,
        optimizer: Optimizer,
        learner_states: LearnerStateTable,
        shapes: Sequence[tuple[int, ...]],
        peers: int,
        dtype: torch.dtype,
        device: torch.device,
    ) -> None:
        """Allocate optimizer state for blocks of up to `peers` peers.

        Args:
            learner_states: The storage for the optimizer state of all peers between rounds.
            shapes: The shapes of the model's tensors.
        """
        self._optimizer = optimizer
        self._is_kept = learner_states.keeps_builtin_state
        if self._is_kept:
            self._rows = [learner_states.optimizer_tensor(name) for name in optimizer.remembers]
            self._steps = learner_states.optimizer_tensor("steps")
        self._stacks = [ParameterStack(shapes, peers, dtype, device) for _ in optimizer.remembers]
        self._block_steps: list[int] = []  # step count of each peer in the block

    def load(self, peers: Sequence[int]) -> None:
        """Copy the optimizer state of the given peers into the stacked tensors."""
        if not self._is_kept:
            for stack in self._stacks:
                for values in stack.tensors:
                    values.zero_()
            self._block_steps = [0] * len(peers)
            return
        for rows, stack in zip(self._rows, self._stacks, strict=True):
            stack.load(row_views(rows, row_index(peers)))
        self._block_steps = self._steps[row_index(peers)].flatten().long().tolist()

    def store(self, peers: Sequence[int]) -> None:
        """Copy the stacked optimizer state back to the per-peer storage."""
        if not self._is_kept:
            return
        for rows, stack in zip(self._rows, self._stacks, strict=True):
            stack.store(row_views(rows, row_index(peers)))
        self._steps[row_index(peers)] = self._steps.new_tensor(self._block_steps).view(-1, *self._steps.shape[1:])

    def step(
        self, parameters: Tensors, gradients: Tensors, selected: Sequence[int], lr: float, tensor_indices: Sequence[int]
    ) -> None:
        """Apply one optimizer step to the selected peers of the block.

        Args:
            parameters: The parameters of the selected peers, each with shape [len(selected), …].
            gradients: The gradients, with the same shapes as `parameters`.
            selected: The indices of the selected peers within the block, in ascending order.
            tensor_indices: The indices of `parameters` among the model's tensors.
        """
        for peer in selected:
            self._block_steps[peer] += 1
        steps = [self._block_steps[peer] for peer in selected]

        # For each kind of state, such as momentum, one tensor [peers, …] per parameter.
        tensors = [[stack.tensors[tensor_index] for tensor_index in tensor_indices] for stack in self._stacks]
        first, last = selected[0], selected[-1] + 1
        if last - first == len(selected):  # consecutive peers can be sliced without copying
            state = [[values[first:last] for values in state_tensors] for state_tensors in tensors]
            self._optimizer.step(parameters, gradients, state, lr, steps)
            return

        # Indexing copies the rows, so the updated state must be written back.
        index = torch.tensor(selected, device=parameters[0].device)
        state = [[values[index] for values in state_tensors] for state_tensors in tensors]
        self._optimizer.step(parameters, gradients, state, lr, steps)
        for state_tensors, updated in zip(tensors, state, strict=True):
            for values, updated_rows in zip(state_tensors, updated, strict=True):
                values[index] = updated_rows
