"""Stores the state that learners carry between rounds, with one row per peer, so that it can be checkpointed.

This state consists of optimizer state, such as momentum, and the module's integer buffers, which are not part of the
parameter vector. For example, BatchNorm without momentum weights each batch by the number of batches seen.

The state of an optimizer with a closure may grow, as the history of LBFGS does. It is serialized into one row of bytes.
"""

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import TypeAlias

import msgspec
import safetensors.torch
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
_SERIALIZED_KEY = "serialized"
_BUILTIN_PREFIX = f"{optimizer_state.BUILTIN_STATE_KEY}/"
_COUNT_KEYS = [_BUILTIN_PREFIX + name for name in ("steps", optimizer_state.SKIPPED_KEY)]
_CPU = torch.device("cpu")
_MAX_SERIALIZED_BYTES = 512 << 20  # for all peers, in addition to the state that their optimizers hold
_LENGTH_BYTES = 8
_BYTES_PER_ENTRY = 1024  # for the names, shapes and scalars of a parameter's state, or of one step in a history

ZerosFactory: TypeAlias = Callable[[Sequence[int], torch.dtype], torch.Tensor]
_EMPTY_STATE: Mapping[str, torch.Tensor] = MappingProxyType({})


def zeros(shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    """Allocate a zero-filled tensor in ordinary process memory, as opposed to shared memory."""
    return torch.zeros(tuple(shape), dtype=dtype)


def integer_buffers(memory: StateTensors, peer: int) -> dict[str, torch.Tensor]:
    """Return the integer buffers of one peer that a run's state tensors contain, by name."""
    return {name: rows[peer] for name, rows in integer_buffers_of_all(memory).items()}


def integer_buffers_of_all(memory: StateTensors) -> dict[str, torch.Tensor]:
    """Return the integer buffers [peers, …] that a run's state tensors contain, by name."""
    prefix = f"{LEARNER_STATE_PREFIX}buffers/"
    return {name.removeprefix(prefix): rows for name, rows in memory.items() if name.startswith(prefix)}


def _has_optimizer_state(state: Mapping[str, torch.Tensor]) -> bool:
    return any(name.startswith(("optimizer/", f"{optimizer_state.WRAPPED_KEY}/")) for name in state)


def _serialize(state: State) -> bytes:
    content = msgspec.msgpack.encode((safetensors.torch.save(dict(state.tensors)), state.facts))
    return len(content).to_bytes(_LENGTH_BYTES, "little") + content


def _deserialize(row: torch.Tensor) -> State:
    content = row.numpy().tobytes()
    length = int.from_bytes(content[:_LENGTH_BYTES], "little")
    tensors, facts = msgspec.msgpack.decode(content[_LENGTH_BYTES : _LENGTH_BYTES + length])
    return State(safetensors.torch.load(tensors), facts)


def _serialized_capacity(optimizer: torch.optim.Optimizer, first_state: State, peers: int) -> int:
    """Return the bytes to reserve for each peer's state, or raise `ModelError` if all peers need too many."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    history = optimizer.param_groups[0].get("history_size", 0)
    vector_bytes = sum(parameter.nbytes for parameter in parameters)
    growth = (2 * history + 2) * vector_bytes + (history + len(parameters)) * _BYTES_PER_ENTRY
    capacity = len(_serialize(first_state)) + growth
    if history and peers * capacity > _MAX_SERIALIZED_BYTES:
        raise ModelError(f"the history of {type(optimizer).__name__} is too large with history_size={history}")
    return int(capacity)


def _initial_state(
    module: nn.Module, peers: int, builtin_state: Mapping[str, torch.Tensor], custom: ModuleOptimizer | None
) -> State:
    """Return a state with the tensors that each peer needs a row for, or raise `ModelError` if they are unknown."""
    if custom is None or custom.torch_optimizer is None:
        return optimizer_state.capture_state(module, None, None, 0, builtin_state)
    state = custom.state_after_first_step()
    if custom.resets or not custom.needs_closure:
        return state
    row = torch.zeros(_serialized_capacity(custom.torch_optimizer, state, peers), dtype=torch.uint8)
    return State({**optimizer_state.capture_state(module, None, None, 0).tensors, _SERIALIZED_KEY: row})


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
        device: torch.device = _CPU,
        keeps_builtin_state: bool = True,
    ) -> None:
        """Initialize every peer's row with the state of an untrained learner.

        Args:
            module: The untrained module.
            zeros: The function that allocates the tensors in main memory.
            builtin_state: The state of a built-in optimizer before its first step.
            custom_optimizer: An unused custom optimizer for a copy of the module.
            device: The device of the tensors, except for the step counts, which stay in main memory.
            keeps_builtin_state: Whether `builtin_state` gets rows. Without them, it starts anew in every round.
        """
        self.keeps_builtin_state = keeps_builtin_state
        self.warning = ""
        self._initial_state = State()
        try:
            self._initial_state = _initial_state(module, peers, builtin_state, custom_optimizer)
        except ModelError as error:
            self.warning = (
                f"checkpoints will contain only the models, because {without_period(error)}. A resumed run resets the "
                "optimizer state and counters."
            )
        self.arrays: dict[str, torch.Tensor] = {}
        for name, values in self._initial_state.tensors.items():
            if self._is_omitted(name):
                continue
            if device == _CPU or name in _COUNT_KEYS:
                self.arrays[name] = zeros((peers, *values.shape), values.dtype).copy_(values)
            else:
                self.arrays[name] = values.to(device).unsqueeze(0).repeat_interleave(peers, dim=0)
        self._initial_tensors = dict(self._initial_state.tensors)
        # A flag for each peer, with shape [peers, 1], that is set if its custom optimizer has state.
        self._has_state = None if custom_optimizer is None else zeros((peers, 1), torch.uint8)
        if self._has_state is not None and self.arrays:
            self.arrays[_HAS_STATE_KEY], self._initial_tensors[_HAS_STATE_KEY] = (
                self._has_state,
                torch.zeros(1, dtype=torch.uint8),
            )

    def _is_omitted(self, name: str) -> bool:
        return name.startswith(_BUILTIN_PREFIX) and not self.keeps_builtin_state

    def optimizer_tensor(self, name: str) -> torch.Tensor:
        """Return the optimizer state tensor with the given name for all peers, with shape [peers, …]."""
        return self.arrays[_BUILTIN_PREFIX + name]

    def reset_optimizer_state(self, peer: int | list[int]) -> None:
        """Reset the optimizer state of one or several peers."""
        for name, rows in self.arrays.items():
            if name.startswith(_BUILTIN_PREFIX):
                rows[peer] = 0
        if self._has_state is not None:
            self._has_state[peer] = 0

    def is_optimizer_reset(self, peer: int) -> bool:
        """Return whether a peer's custom optimizer has no stored state and must start from scratch."""
        return self._has_state is not None and not self._has_state[peer]

    def store_from(self, peer: int, learner: Stateful) -> None:
        """Copy a learner's current state into the given peer's row."""
        state = learner.state() if self.arrays else State()
        for name, values in state.tensors.items():
            if name in self.arrays and values.shape == self.arrays[name].shape[1:]:  # a cache may change its size
                self.arrays[name][peer] = values
        if self._has_state is None:
            return
        if _SERIALIZED_KEY in self.arrays:
            self._has_state[peer] = 1
            self._store_serialized(peer, state)
        else:  # parameters without a gradient have no state
            expects_state = _has_optimizer_state(self._initial_state.tensors)
            self._has_state[peer] = _has_optimizer_state(state.tensors) == expects_state

    def _store_serialized(self, peer: int, state: State) -> None:
        """Store a state in the peer's row of bytes. If it does not fit, the row gets the length 0."""
        row, content = self.arrays[_SERIALIZED_KEY][peer], _serialize(state)
        if len(content) > len(row):
            content = bytes(_LENGTH_BYTES)
        row[: len(content)] = torch.frombuffer(bytearray(content), dtype=torch.uint8)

    def buffers(self, peer: int) -> dict[str, torch.Tensor]:
        """Return a peer's integer buffers by name."""
        return {name: rows[peer] for name, rows in self.buffers_of_all().items()}

    def buffers_of_all(self) -> dict[str, torch.Tensor]:
        """Return the integer buffers of all peers by name, each with shape [peers, …]."""
        prefix = "buffers/"
        return {name.removeprefix(prefix): rows for name, rows in self.arrays.items() if name.startswith(prefix)}

    def load_into(self, peer: int, learner: Stateful) -> None:
        """Restore a learner's state from the given peer's row."""
        if not self.arrays or self.is_optimizer_reset(peer):
            return
        rows = dict(self._initial_state.tensors)
        rows |= {name: self.arrays[name][peer] for name in rows if name in self.arrays}
        if _SERIALIZED_KEY not in rows:
            learner.restore(State(rows, self._initial_state.facts))
        elif rows[_SERIALIZED_KEY][:_LENGTH_BYTES].any():
            learner.restore(_deserialize(rows[_SERIALIZED_KEY]))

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
            if self._is_omitted(name):
                continue
            if name not in self.arrays or rows.shape != self.arrays[name].shape:
                raise ModelError(
                    f"the checkpoint contains the state tensor {name!r} with shape {list(rows.shape)}, which does not "
                    "match the current model. Resume with the model that the run started with."
                )
        for name, rows in self.arrays.items():
            rows.copy_(saved.get(name, self._initial_tensors[name]))
        if _SERIALIZED_KEY in self.arrays:
            is_empty = ~self.arrays[_SERIALIZED_KEY][:, :_LENGTH_BYTES].bool().any(dim=1)
            if (is_empty & self.arrays[_HAS_STATE_KEY].bool().flatten()).any():
                self.warning = "the optimizer state had grown too large for the checkpoint, so it starts anew"
