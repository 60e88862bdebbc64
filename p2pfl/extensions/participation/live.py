"""Adds the members' participation to a live peer's checkpoints and result."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec

from p2pfl.extensions.participation.protocol import ParticipationExchange
from p2pfl.extensions.participation.record import ParticipationLog
from p2pfl.live.extension import LiveExtension, RunState
from p2pfl.live.result import Result
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.telemetry.run_folder.outcome import Participant


class LiveParticipation(LiveExtension):
    """The live part of the participation record."""

    def __init__(self, run: RunState) -> None:
        super().__init__(run)
        self._protocol: ParticipationExchange | None = None
        self._log = ParticipationLog()
        if run.config.checkpoint is not None:
            with suppress(msgspec.ValidationError):  # a neighbor's absurd claims must not prevent resuming
                self._log = msgspec.convert(run.config.checkpoint.participation, ParticipationLog)

    def attach(self, core: PeerCore) -> None:
        self._protocol = core.attach(partial(ParticipationExchange, self._log))

    def on_checkpoint(self, saved: CheckpointContents) -> CheckpointContents:
        metadata = msgspec.structs.replace(saved.metadata, participation=msgspec.to_builtins(self._log))
        return replace(saved, metadata=metadata)

    def on_result(self, result: Result) -> Result:
        entries = {} if self._protocol is None else self._protocol.entries()
        participants = tuple(Participant(name, **counts) for name, counts in entries.items())
        extras: dict[str, Any] = {**result.extras, "participation": entries}
        return replace(result, participants=participants, extras=extras)


EXTENSION = LiveParticipation
