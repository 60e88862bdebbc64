"""Defines the provenance of weights: the IDs of the runs that have trained them.

Each peer draws a random ID for its part in a run. Only that peer's machine knows the data and noise behind the ID.
"""

from contextlib import AbstractContextManager, nullcontext
from typing import Annotated

import msgspec
from msgspec import Meta

MAX_RUNS = 1024
MAX_PROVENANCE_BYTES = 1 << 16  # enough for `MAX_RUNS` IDs

_RunId = Annotated[str, Meta(pattern=r"\A[ -~]{1,60}\Z")]


class Provenance(msgspec.Struct, frozen=True):
    """The runs that weights come from.

    Attributes:
        runs: The IDs of the runs, sorted.
        is_complete: Whether the weights contain no other training.
    """

    runs: Annotated[tuple[_RunId, ...], Meta(max_length=MAX_RUNS)] = ()
    is_complete: bool = True

    def __or__(self, other: "Provenance") -> "Provenance":
        """Return the provenance of weights that derive from both. It is incomplete if there are too many runs."""
        runs = sorted({*self.runs, *other.runs})
        is_complete = self.is_complete and other.is_complete and len(runs) <= MAX_RUNS
        return Provenance(tuple(runs[:MAX_RUNS]), is_complete)


UNKNOWN_ORIGIN = Provenance(is_complete=False)


def decode_provenance(data: bytes) -> Provenance:
    """Decode another peer's statement. A malformed one says nothing about the origin."""
    try:
        return msgspec.msgpack.decode(data, type=Provenance)
    except msgspec.MsgspecError, RecursionError, UnicodeDecodeError:
        return UNKNOWN_ORIGIN


class ProvenanceTracker:
    """The provenance of a training peer's weights, which grows with all weights that it adopts.

    A driver that uses it from several threads passes a lock.

    Attributes:
        is_fresh: Whether all members are known to start from untrained weights. The origin then stays known, even if a
            member could not verify that itself.
    """

    def __init__(self, lock: AbstractContextManager[object] | None = None) -> None:
        self.current = Provenance()
        self.is_fresh = False
        self._lock = lock or nullcontext()

    def adopt(self, provenance: Provenance) -> None:
        with self._lock:
            self.current |= Provenance(provenance.runs) if self.is_fresh else provenance
