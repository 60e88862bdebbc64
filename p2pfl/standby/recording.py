"""Turns the events, the result and the exceptions of a peer into the entries of its record."""

import errno
import math
import re
import traceback
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.events import RoundFinished, RunEvent, ShareReceived, ShareRejected, Started, StateChanged
from p2pfl.specs import plugins
from p2pfl.standby.record import (
    MAX_METRICS,
    METRIC_NAME,
    DownloadEntry,
    Entry,
    Failure,
    ParticipationEntry,
    PhaseEntry,
    RejectionEntry,
    ResultEntry,
    RoundEntry,
    RunRefused,
    StartEntry,
)
from p2pfl.telemetry.run_folder.endings import reason_code_of
from p2pfl.types import PeerId, Setting

if TYPE_CHECKING:
    from p2pfl.live.result import Result

_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


class PeerRecorder:
    """Selects the fields of one peer's record from its events.

    Attributes:
        seats: The seat of each member, once the run has started.
    """

    def __init__(self, seat: int, requested: Mapping[str, Setting], fingerprint: str) -> None:
        self._seat = seat
        self._requested = requested
        self._fingerprint = fingerprint
        self._names: tuple[str, ...] = ()
        self.seats: dict[PeerId, int] = {}

    def entry_for(self, event: RunEvent) -> Entry | None:
        """Return the entry for an event, or None if the record leaves it out."""
        seat = self._seat
        if isinstance(event, Started):
            self.seats = {peer: index for index, peer in enumerate(event.ids)}
            self._names = event.members
            choices = {key: value for key, value in event.settings.items() if self._requested.get(key) != value}
            return StartEntry(seat=seat, time_s=event.time_s, choices=choices, fingerprint=self._fingerprint)
        if not self.seats:
            return None
        match event:
            case StateChanged(state="training" | "gathering" | "mixing" as state):
                return PhaseEntry(seat=seat, time_s=event.time_s, state=state, round=event.round)
            case ShareReceived(other=other) if other in self.seats:
                return DownloadEntry(
                    seat=seat,
                    time_s=event.time_s,
                    round=event.round,
                    other=self.seats[other],
                    bytes=event.bytes,
                    seconds=event.seconds,
                    model_bytes=event.model_bytes,
                    slice_index=event.slice_index,
                )
            case ShareRejected(other=other) if other in self.seats:
                return RejectionEntry(
                    seat=seat, time_s=event.time_s, round=event.round, other=self.seats[other], reason=event.reason
                )
            case RoundFinished():
                fields = {name: getattr(event, name) for name in RoundEntry.__struct_fields__ if name != "seat"}
                fields["metrics"] = _select_metrics(event.metrics)
                return RoundEntry(seat=seat, **fields)
        return None

    def participation_entries(self, result: "Result") -> list[ParticipationEntry]:
        """Return what a peer that has finished knows about each member's steps and averages."""
        return [
            ParticipationEntry(
                seat=self._seat,
                other=self._names.index(member.name),
                trained_rounds=member.rounds,
                steps=member.steps,
                planned_steps=member.planned_steps,
                averages=member.averages,
                expected_averages=member.expected_averages,
                shortfall=member.shortfall,
            )
            for member in result.participants
            if member.name in self._names
        ]

    def result_entry(self, result: "Result") -> ResultEntry:
        """Return the last entry of a peer that has finished."""
        outcome = result.outcome
        assert outcome.model is not None  # a peer that has finished has a model
        return ResultEntry(
            seat=self._seat,
            end="converged" if outcome.end == "converged" else "completed",
            rounds=outcome.rounds,
            model_kind=outcome.model.kind,
            model_round=outcome.model.round,
            scores=_select_metrics({name: score.mean for name, score in outcome.scores.items()}),
            epsilon=result.metrics.get("epsilon"),
            wall_s=result.tally.wall_s,
            bytes_sent=result.tally.sent,
            bytes_received=result.tally.received,
            control_bytes_sent=result.tally.control_sent,
            share_bytes=result.share_bytes,
            metric=outcome.metric,
            versus_trivial=None if result.verdict is None else result.verdict.versus_trivial.outcome,
        )


def _select_metrics(values: Mapping[str, float]) -> dict[str, float]:
    selected = [(name, value) for name, value in values.items() if re.match(METRIC_NAME, name) and math.isfinite(value)]
    return dict(selected[:MAX_METRICS])


def failure_of(error: BaseException, project: Path | None) -> Failure:
    """Return the failure for an exception, with the innermost line of the project's code that has led to it."""
    causes = list(_causes(error))
    if any(isinstance(cause, OSError) and cause.errno in _DISK_ERRORS for cause in causes):
        return Failure("disk full")
    for cause in causes:
        if isinstance(cause, RunRefused):
            return Failure(cause.cause, "invalid input")
    for cause in reversed(causes):
        for frame in reversed(traceback.extract_tb(cause.__traceback__)):
            file = Path(frame.filename)
            if project is not None and file.is_relative_to(project) and not plugins.is_library_file(frame.filename):
                name = file.relative_to(project).as_posix()
                return Failure("error", reason_code_of(error), _type_name(cause), name[-128:], frame.lineno or 0)
    return Failure("error", reason_code_of(error), _type_name(error))


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _type_name(error: BaseException) -> str:
    return re.sub(r"\W", "", type(error).__name__)[:64]
