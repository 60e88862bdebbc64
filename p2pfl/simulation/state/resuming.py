"""Resumes a simulation at the exact virtual time of its checkpoint, even if peers were in different rounds.

At that time, messages were in flight, timeouts were pending and exchanges were incomplete. None of this is saved. The
timing of events does not depend on model values, so the simulation is replayed up to that time without training or
averaging. The replay creates the same vectors in the same order. Vectors that are still referenced are then filled with
their values from the checkpoint.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
import numpy.typing as npt
import torch
from msgspec.json import decode, encode

from p2pfl.events import RoundFinished
from p2pfl.migrations.simulations import PacingFeatures, complete_replay_position
from p2pfl.simulation.setup.engine_interface import StateTensors
from p2pfl.simulation.state.learner_state import LEARNER_STATE_PREFIX
from p2pfl.vectors.layout import Vector

REPLAY_STATE_PREFIX = "moment/"  # prefix of replay state in a run's state tensors, which no algorithm uses
_CLOCK_KEY = f"{REPLAY_STATE_PREFIX}clock"
_ROUNDS_KEY = f"{REPLAY_STATE_PREFIX}rounds"
_VECTORS_PREFIX = f"{REPLAY_STATE_PREFIX}vectors/"
_VECTOR_IDS_PREFIX = f"{REPLAY_STATE_PREFIX}which/"
_METRICS_PREFIX = f"{REPLAY_STATE_PREFIX}figures/"
_EMITTED_COUNT_KEY = f"{REPLAY_STATE_PREFIX}events handed on"
_PENDING_EVENTS_KEY = f"{REPLAY_STATE_PREFIX}events waiting"


_MAX_SAVED_BYTES = 1 << 30  # the size limit for saved vectors is the larger of this number of bytes
_MAX_SAVED_FACTOR = 4  # and this multiple of the total size of all models


class ReplayPosition(NamedTuple):
    """The virtual time and event count at which a simulation was checkpointed."""

    event_count: float  # number of simulated events processed since the start
    time_s: float  # virtual time in seconds
    rounds: float  # the recipe's number of rounds, which affects peer pairing and the final rounds
    announces_delays: float = 1.0  # see `PacingFeatures`
    waits_for_progress: float = 1.0
    has_ordinary_last_round: float = 1.0
    times_real_sizes: float = 1.0

    @property
    def pacing(self) -> PacingFeatures:
        """The rules of timing with which the run has started."""
        return PacingFeatures(*(bool(getattr(self, name)) for name in PacingFeatures._fields))

    def checkpoint_state(self) -> StateTensors:
        """Return this replay position as named tensors for a checkpoint."""
        return {_CLOCK_KEY: torch.tensor(self, dtype=torch.float64)}


def read_replay_position(memory: StateTensors, rounds: int) -> ReplayPosition | None:
    """Return the saved replay position, or None if there is none or it was saved for a different number of rounds."""
    position = _stored_position(memory)
    return position if position is not None and position.rounds == rounds else None


def _stored_position(memory: StateTensors) -> ReplayPosition | None:
    if _CLOCK_KEY not in memory:
        return None
    return ReplayPosition(*complete_replay_position(memory[_CLOCK_KEY].tolist()))


def algorithm_state(memory: StateTensors) -> StateTensors:
    """Return the algorithm's state tensors from a checkpoint, without the replay state and learner state."""
    return {
        name: rows for name, rows in memory.items() if not name.startswith((REPLAY_STATE_PREFIX, LEARNER_STATE_PREFIX))
    }


def churn_resume_error(memory: StateTensors, round: int) -> str:
    """Return the error message for a run with churn that cannot be resumed because it cannot be replayed."""
    position = _stored_position(memory)
    if position is not None:
        reason = f"it was started with a different number of rounds ({position.rounds:g})"
    else:
        reason = "its checkpoint does not include the messages that were in flight"
    return (
        f"this run with churn cannot be resumed after round {round}, because {reason}. Resuming would repeat the "
        "peers' crashes, departures and joins. Start a new run in another folder."
    )


class VectorRegistry:
    """A weak registry of a simulation's vectors that are still referenced, keyed by round and creation order."""

    def __init__(self) -> None:
        self._vectors: WeakValueDictionary[tuple[int, int], Vector] = WeakValueDictionary()
        self._num_created = 0

    def add(self, round: int, *vectors: Vector) -> None:
        """Register vectors that were newly created in the given round."""
        for vector in vectors:
            self._vectors[round, self._num_created] = vector
            self._num_created += 1

    def checkpoint_state(self, model_bytes: int, pending_rounds: Collection[int] = ()) -> StateTensors | None:
        """Return copies of the referenced vectors for a checkpoint, or None if they are too large to save repeatedly.

        Vectors can accumulate, because a fast peer's models stay referenced until the slowest peer has finished the
        same rounds.

        Args:
            model_bytes: The total size of all peers' models in bytes.
            pending_rounds: The rounds to skip because their vectors have not been computed yet.
        """
        total_bytes = sum(vector.nbytes for (round, _), vector in self._vectors.items() if round not in pending_rounds)
        if total_bytes > max(_MAX_SAVED_BYTES, _MAX_SAVED_FACTOR * model_bytes):
            return None
        by_size: dict[int, list[tuple[tuple[int, int], Vector]]] = {}
        for key, vector in sorted(self._vectors.items(), key=lambda item: item[0]):
            if key[0] not in pending_rounds:
                by_size.setdefault(vector.shape[0], []).append((key, vector))
        tensors: dict[str, torch.Tensor] = {}
        for size, entries in by_size.items():
            tensors[f"{_VECTOR_IDS_PREFIX}{size}"] = torch.tensor([key for key, _ in entries])
            tensors[f"{_VECTORS_PREFIX}{size}"] = torch.stack([vector for _, vector in entries]).cpu()
        return tensors

    def restore(self, memory: StateTensors) -> None:
        """Copy the values saved in a checkpoint into the corresponding vectors that the replay created."""
        for name, ids in memory.items():
            if name.startswith(_VECTOR_IDS_PREFIX):
                values = memory[_VECTORS_PREFIX + name.removeprefix(_VECTOR_IDS_PREFIX)]
                for (round, order), row in zip(ids.tolist(), values, strict=True):
                    vector = self._vectors.get((round, order))
                    if vector is not None:  # the original run may have garbage-collected it later than the replay
                        vector.copy_(row)


def pack_pending_metrics(rounds: Sequence[int], metrics: Mapping[str, Sequence[npt.NDArray[Any]]]) -> StateTensors:
    """Convert the per-peer metrics [peers] of unfinished rounds to named tensors for a checkpoint."""
    if not rounds:
        return {}
    tensors = {f"{_METRICS_PREFIX}{name}": torch.from_numpy(np.stack(per_round)) for name, per_round in metrics.items()}
    return {_ROUNDS_KEY: torch.tensor(rounds), **tensors}


def unpack_pending_metrics(memory: StateTensors) -> dict[int, dict[str, npt.NDArray[Any]]]:
    """Return the per-peer metrics of unfinished rounds from a checkpoint, by round and metric name."""
    rounds = memory[_ROUNDS_KEY].tolist() if _ROUNDS_KEY in memory else []
    by_name = {
        name.removeprefix(_METRICS_PREFIX): rows for name, rows in memory.items() if name.startswith(_METRICS_PREFIX)
    }
    return {round: {name: rows[index].numpy() for name, rows in by_name.items()} for index, round in enumerate(rounds)}


def pack_event_queue(emitted_count: int, pending: Sequence[RoundFinished]) -> StateTensors:
    """Convert the number of emitted peer events and the list of pending events to named tensors for a checkpoint."""
    return {
        _EMITTED_COUNT_KEY: torch.tensor(emitted_count),
        _PENDING_EVENTS_KEY: torch.frombuffer(bytearray(encode(pending)), dtype=torch.uint8),
    }


def emitted_event_count(memory: StateTensors) -> int | None:
    """Return the number of peer events that were emitted before the checkpoint, or None if it was not saved."""
    return int(memory[_EMITTED_COUNT_KEY]) if _EMITTED_COUNT_KEY in memory else None


def unpack_pending_events(memory: StateTensors) -> list[RoundFinished]:
    """Return the `RoundFinished` events that had not yet been emitted when the checkpoint was saved."""
    return (
        decode(memory[_PENDING_EVENTS_KEY].numpy().tobytes(), type=list[RoundFinished])
        if _PENDING_EVENTS_KEY in memory
        else []
    )
