"""Defines the interface between a protocol state machine (a participant) and its driver: events and effects.

A participant consumes events and the current time, and returns effects. Live runs and simulations use different drivers
for the same participants. A driver delivers events in any order, executes each effect, and wakes the participant at its
next deadline. It makes no protocol decisions.

The events are defined in `participant_events`, and the effects in `participant_effects`.

This module can be imported without PyTorch, for peers that communicate but do not train.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

from p2pfl.protocol.participant_effects import (
    AllowSnapshot,
    AverageSlice,
    CancelFetch,
    Close,
    Dial,
    Drop,
    Emit,
    Fetch,
    LoadInitialWeights,
    Mix,
    Prepare,
    Rekey,
    SaveCheckpoint,
    Send,
    Serve,
    SettingsMismatch,
    ShareWholeModel,
    SumMaskedShares,
    Terminated,
    TrainRound,
)
from p2pfl.protocol.participant_events import (
    DialFailed,
    Fetched,
    FetchFailed,
    FinishTraining,
    FullModelShare,
    LinkId,
    LinkLost,
    LinkOpened,
    LinksPinned,
    LocalKeyChange,
    MessageReceived,
    Mixed,
    OverlapTrained,
    PeerDiscovered,
    PeersAdmitted,
    PostNotice,
    PrepareDeferred,
    ShareRequested,
    SliceAveraged,
    SlicedShare,
    SnapshotAllowed,
    SnapshotSent,
    Stop,
    Summed,
    Tick,
    Trained,
)
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.schema_types import MaskScales, ScalesMasked

__all__ = [
    "AllowSnapshot",
    "AverageSlice",
    "CancelFetch",
    "Close",
    "Compute",
    "Computed",
    "Dial",
    "DialFailed",
    "Drop",
    "Effect",
    "Emit",
    "Event",
    "Fetch",
    "FetchFailed",
    "Fetched",
    "FinishTraining",
    "FullModelShare",
    "LinkId",
    "LinkLost",
    "LinkOpened",
    "LinksPinned",
    "LoadInitialWeights",
    "LocalKeyChange",
    "MessageReceived",
    "Mix",
    "Mixed",
    "OverlapTrained",
    "Participant",
    "PeerDiscovered",
    "PeersAdmitted",
    "PostNotice",
    "Prepare",
    "PrepareDeferred",
    "Rekey",
    "SaveCheckpoint",
    "Send",
    "Serve",
    "SettingsMismatch",
    "ShareRequested",
    "ShareWholeModel",
    "SliceAveraged",
    "SlicedShare",
    "SnapshotAllowed",
    "SnapshotSent",
    "Stop",
    "SumMaskedShares",
    "Summed",
    "Terminated",
    "Tick",
    "TrainRound",
    "Trained",
]


@dataclass(frozen=True)
class Compute[Result]:
    """An effect that runs an extension's slow function in another thread. The driver replies with `Computed`."""

    work: Callable[[], Result]  # must not use the learner or the state of the protocol
    on_result: Callable[[Result], None]  # called by the participant


@dataclass(frozen=True)
class Computed:
    """An event with the result of a `Compute` effect."""

    request: Compute[Any]
    result: object


Event: TypeAlias = (
    LinkOpened
    | MessageReceived
    | LinkLost
    | DialFailed
    | PeerDiscovered
    | PostNotice
    | LinksPinned
    | Prepared
    | PrepareDeferred
    | Trained
    | OverlapTrained
    | Fetched
    | FetchFailed
    | ShareRequested
    | Summed
    | SliceAveraged
    | Mixed
    | SnapshotAllowed
    | SnapshotSent
    | Computed
    | ScalesMasked
    | LocalKeyChange
    | PeersAdmitted
    | Tick
    | Stop
    | FinishTraining
)


Effect: TypeAlias = (
    Dial
    | Send
    | Close
    | Prepare
    | LoadInitialWeights
    | MaskScales
    | TrainRound
    | Serve
    | Drop
    | AllowSnapshot
    | Rekey
    | Fetch
    | CancelFetch
    | SumMaskedShares
    | Mix
    | AverageSlice
    | ShareWholeModel
    | Compute[Any]
    | SaveCheckpoint
    | Emit
    | Terminated
)


class Participant(Protocol):
    """The interface of a protocol state machine, which has no I/O, clock or source of randomness of its own."""

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        """Process an event at time `now` (seconds on any monotonic clock), and return the effects to execute."""
        ...

    def next_deadline(self) -> float | None:
        """Return the time at which the driver must deliver the next `Tick`, or None if no timer is pending."""
        ...
