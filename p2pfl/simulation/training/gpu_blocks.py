"""Trains as many peers together as fit in a GPU's memory. A GPU has no use for blocks that suit a CPU's cache."""

import gc
from collections.abc import Callable, Sequence
from math import ceil

import torch

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.learning.devices import free_memory_bytes, is_out_of_memory
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.learner_state import LearnerStateTable
from p2pfl.simulation.training.blocks import BlockTrainer, slice_step_correction
from p2pfl.simulation.training.forward_cost import forward_cost
from p2pfl.vectors.row_views import Vectors, row_index, row_views

_USABLE_MEMORY = 0.5  # of the free memory; the rest is for mixing, evaluation and the libraries' workspaces
# Per peer: stacked, flat, the gradient, its contiguous copy, a correction, and copies for the verifier and for a retry.
_MODEL_COPIES = 7
_STATE_COPIES = 4  # of each tensor that the optimizer remembers: stacked, flat, and those for the verifier and a retry
_ACTIVATION_COPIES = 3  # the activations, their gradients, and copies in other layouts


def peers_fitting_gpu(problem: Problem, dtype: torch.dtype, device: torch.device) -> int:
    """Return the size of the fewest equal blocks that are estimated to fit in the GPU's free memory."""
    recipe = problem.recipe
    copies = _MODEL_COPIES + _STATE_COPIES * len(recipe.optimizer_config.optimizer.remembers)
    model_bytes = recipe.model_layout(problem.build_as(dtype)).vector_bytes
    peer_bytes = copies * model_bytes + _ACTIVATION_COPIES * forward_cost(problem, dtype).bytes
    gc.collect()  # the trainer of an earlier run may still hold memory
    fitting = max(1, int(_USABLE_MEMORY * free_memory_bytes(device) / peer_bytes))
    return ceil(problem.peers / ceil(problem.peers / fitting))


class ShrinkingTrainer:
    """A `BlockTrainer` that halves its blocks if the GPU runs out of memory, which other programs may take any time."""

    def __init__(
        self, make_trainer: Callable[[int], BlockTrainer], block_size: int, learner_states: LearnerStateTable | None
    ) -> None:
        """`make_trainer` takes the block size."""
        self._make_trainer = make_trainer
        self._block_size = block_size
        self._state_arrays = [] if learner_states is None else list(learner_states.arrays.values())
        self._trainer: BlockTrainer | None = None

    @property
    def peers_per_block(self) -> int:
        return self._block_size

    def train(
        self, round: int, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None = None
    ) -> list[float]:
        losses: list[float] = []
        while len(losses) < len(peers):
            block = slice(len(losses), len(losses) + self._block_size)
            losses += self._try_block(round, peers[block], rows[block], slice_step_correction(steering, block))
        return losses

    def _try_block(
        self, round: int, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None
    ) -> list[float]:
        """Train a block and return its losses, or undo the attempt, shrink the blocks and return no losses."""
        backups = []
        try:
            backups = [(tensor, tensor.clone()) for tensor in self._trained_tensors(peers, rows, steering)]
            self._trainer = self._trainer or self._make_trainer(self._block_size)
            return self._trainer.train(round, peers, rows, steering)
        except RuntimeError as error:
            if self._block_size == 1 or not is_out_of_memory(error):
                raise
        self._trainer = None
        gc.collect()  # a trainer has reference cycles, and a full GPU does not start the collector
        self._block_size = ceil(self._block_size / 2)
        for tensor, backup in backups:
            tensor.copy_(backup)
        return []

    def _trained_tensors(
        self, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None
    ) -> list[torch.Tensor]:
        """Return everything that training changes in place. Memory may run out after any part has been written."""
        tensors: list[torch.Tensor] = []
        for vectors in (rows, *(row_views(array, row_index(peers)) for array in self._state_arrays)):
            tensors += [vectors] if isinstance(vectors, torch.Tensor) else vectors
        if steering is not None and steering.velocity is not None:
            tensors.append(steering.velocity)
        return tensors
