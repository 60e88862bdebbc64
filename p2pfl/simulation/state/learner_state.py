"""Stores the state that learners carry between rounds, with one row per peer, so that it can be checkpointed.

This state consists of optimizer state, such as momentum, and the module's integer buffers, which are not part of the
parameter vector. For example, BatchNorm without momentum weights each batch by the number of batches seen.
"""

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import TypeAlias

import torch
from torch import nn

from p2pfl.errors import ModelError
from p2pfl.learning.step import optimizer_state
from p2pfl.learning.step.optimizer_step import ModuleOptimizer
from p2pfl.printable import without_period
from p2pfl.simulation.setup.engine_interface import StateTensors
from p2pfl.vectors.state import State, Stateful

LEARNER_STATE_PREFIX = "learners/"  # prefix of learner state in a run's state tensors, which no algorithm uses
_HAS_STATE_KEY = "stepped"

ZerosFactory: TypeAlias = Callable[[Sequence[int], torch.dtype], torch.Tensor]
_EMPTY_STATE: Mapping[str, torch.Tensor] = MappingProxyType({})


def zeros(shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    """Allocate a zero-filled tensor in ordinary process memory, as opposed to shared memory."""
    return torch.zeros(tuple(shape), dtype=dtype)


def integer_buffers(memory: StateTensors, peer: int) -> dict[str, torch.Tensor]:
    """Return the integer buffers of one peer that a run's state tensors contain, by name."""
    prefix = f"{LEARNER_STATE_PREFIX}buffers/"
    return {name.removeprefix(prefix): rows[peer] for name, rows in memory.items() if name.startswith(prefix)}


def _has_optimizer_state(state: Mapping[str, torch.Tensor]) -> bool:
    return any(name.startswith("optimizer/") for name in state)


class LearnerStateTable:
    """The optimizer state and integer buffers of all simulated peers, with one tensor [peers, …] per state entry.

    Attributes:
        arrays: The state tensors by name. Empty if the learners have no state.
        warning: A warning for the user if the state cannot be saved, or an empty string.
    """

    def __init__(
        self,
        module: nn.Module,
        peers: int,
        zeros: ZerosFactory = zeros,
        builtin_state: Mapping[str, torch.Tensor] = _EMPTY_STATE,
        custom_optimizer: ModuleOptimizer | None = None,
    ) -> None:
        """Initialize every peer's row with the state of an untrained learner.

        Args:
            module: The untrained module.
            zeros: The function that allocates the tensors.
            builtin_state: The state of a built-in optimizer before its first step.
            custom_optimizer: An unused custom optimizer for a copy of the module.
        """
        self.warning = ""
        try:
            self._initial_state = (
                optimizer_state.capture_state(module, None, None, 0, builtin_state)
                if custom_optimizer is None
                else custom_optimizer.state_after_first_step()
            )
        except ModelError as error:
            self._initial_state = State()
            self.warning = (
                f"checkpoints will contain only the models, because {without_period(error)}. A resumed run resets the "
                "optimizer state and counters."
            )
        self.arrays = {
            name: zeros((peers, *values.shape), values.dtype).copy_(values)
            for name, values in self._initial_state.tensors.items()
        }
        self._initial_tensors = dict(self._initial_state.tensors)
        # A flag for each peer, with shape [peers, 1], that is set if its custom optimizer has state.
        self._has_state = None if custom_optimizer is None else zeros((peers, 1), torch.uint8)
        if self._has_state is not None and self.arrays:
            self.arrays[_HAS_STATE_KEY], self._initial_tensors[_HAS_STATE_KEY] = (
                self._has_state,
                torch.zeros(1, dtype=torch.uint8),
            )

    def optimizer_tensor(self, name: str) -> torch.Tensor:
        """Return the optimizer state tensor with the given name for all peers, with shape [peers, …]."""
        return self.arrays[f"{optimizer_state.BUILTIN_STATE_KEY}/{name}"]

    def reset_optimizer_state(self, peer: int) -> None:
        """Reset a peer's optimizer state, for use when the model that the state belongs to has been discarded."""
        for name, rows in self.arrays.items():
            if name.startswith(f"{optimizer_state.BUILTIN_STATE_KEY}/"):
                rows[peer] = 0
        if self._has_state is not None:
            self._has_state[peer] = 0

    def is_optimizer_reset(self, peer: int) -> bool:
        """Return whether a peer's custom optimizer has no stored state and must start from scratch."""
        return self._has_state is not None and not self._has_state[peer]

    def store_from(self, peer: int, learner: Stateful) -> None:
        """Copy a learner's current state into the given peer's row."""
        state = learner.state().tensors if self.arrays else {}
        for name, values in state.items():
            if name in self.arrays and values.shape == self.arrays[name].shape[1:]:  # a cache may change its size
                self.arrays[name][peer] = values
        if self._has_state is not None:  # parameters without a gradient have no state
            self._has_state[peer] = _has_optimizer_state(state) == _has_optimizer_state(self._initial_state.tensors)

    def buffers(self, peer: int) -> dict[str, torch.Tensor]:
        """Return a peer's integer buffers by name."""
        return {name: rows[peer] for name, rows in self.buffers_of_all().items()}

    def buffers_of_all(self) -> dict[str, torch.Tensor]:
        """Return the integer buffers of all peers by name, each with shape [peers, …]."""
        prefix = "buffers/"
        return {name.removeprefix(prefix): rows for name, rows in self.arrays.items() if name.startswith(prefix)}

    def load_into(self, peer: int, learner: Stateful) -> None:
        """Restore a learner's state from the given peer's row."""
        if self.arrays and not self.is_optimizer_reset(peer):
            learner.restore(
                State(
                    {name: self.arrays[name][peer] for name in self._initial_state.tensors}, self._initial_state.facts
                )
            )

    def checkpoint_state(self) -> StateTensors:
        """Return CPU copies of the state tensors that differ from their initial values, for a checkpoint."""
        return {
            f"{LEARNER_STATE_PREFIX}{name}": rows.cpu().clone()
            for name, rows in self.arrays.items()
            if not torch.equal(rows, self._initial_tensors[name].to(rows.device).expand_as(rows))
        }

    def restore(self, memory: StateTensors) -> None:
        """Restore all peers' learner state from a checkpoint, or raise `ModelError` if it is from a different model."""
        saved = {
            name.removeprefix(LEARNER_STATE_PREFIX): rows
            for name, rows in memory.items()
            if name.startswith(LEARNER_STATE_PREFIX)
        }
        for name, rows in saved.items():
            if name not in self.arrays or rows.shape != self.arrays[name].shape:
                raise ModelError(
                    f"the checkpoint contains the state tensor {name!r} with shape {list(rows.shape)}, which does not "
                    "match the current model. Resume with the model that the run started with."
                )
        for name, rows in self.arrays.items():
            rows.copy_(saved.get(name, self._initial_tensors[name]))
