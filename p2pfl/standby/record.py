"""Defines the record of a run: the fixed list of fields that a standby machine returns to the submitter.

A record has one entry per line, as JSON. It names peers by their seats, and has no messages. The limits of the field
types are checked when a line is decoded.
"""

from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.errors import UsageError
from p2pfl.learning.verdict.record import Outcome as VerdictOutcome
from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.messages.fields import Count, Seconds, Settings, ShortText, Size
from p2pfl.telemetry.run_folder.endings import EndReason
from p2pfl.telemetry.run_folder.outcome import ModelKind

MAX_RECORD_BYTES = 1 << 28  # of one machine in one run
MAX_PART_BYTES = 60_000  # of the lines in one response, which then fits in a control message
MAX_METRICS = 64  # distinct names in one run
MAX_LABELS = 1000
METRIC_NAME = r"^\w[\w -~]{0,63}\Z"
TYPE_NAME = r"^\w{0,64}\Z"

SeatIndex: TypeAlias = Annotated[int, Meta(ge=0, lt=MAX_MEMBERS)]
Number: TypeAlias = Annotated[float, Meta(ge=-1e300, le=1e300)]  # a sum of such values stays finite
Metrics: TypeAlias = Annotated[dict[Annotated[str, Meta(pattern=METRIC_NAME)], Number], Meta(max_length=MAX_METRICS)]
Fingerprint: TypeAlias = Annotated[str, Meta(pattern=r"^([0-9a-f]{32})?\Z")]
Cause: TypeAlias = Literal[
    "killed",
    "asleep",
    "disk full",
    "disk limit",
    "time limit",
    "stopped by owner",
    "stopped by submitter",
    "ban",
    "refused",
    "too large",
    "protected data",
    "too few samples",
    "other classes",
    "invalid record",
    "error",
    "lost peer",
]


class _Entry(msgspec.Struct, frozen=True, kw_only=True, tag_field="entry", forbid_unknown_fields=True):
    """The fields of every entry: the seat of the reporting peer, and the seconds since that peer started."""

    seat: SeatIndex
    time_s: Seconds = 0.0


class StartEntry(_Entry, frozen=True, tag="start"):
    """A peer has started to train. `choices` are the settings that `auto` has chosen. See also `Offer`."""

    choices: Settings = {}
    fingerprint: Fingerprint = ""


class PhaseEntry(_Entry, frozen=True, tag="phase"):
    """A peer has entered a phase of a round. See `StateChanged`."""

    state: Literal["training", "gathering", "mixing"]
    round: Count


class DownloadEntry(_Entry, frozen=True, tag="download"):
    """A peer has received the model of the peer in seat `other`. See `ShareReceived`."""

    round: Count
    other: SeatIndex
    bytes: Size
    seconds: Seconds
    model_bytes: Size
    slice_index: SeatIndex | None


class RejectionEntry(_Entry, frozen=True, tag="rejection"):
    """The model of the peer in seat `other` was rejected or did not arrive. See `ShareRejected`."""

    round: Count
    other: SeatIndex
    reason: ShortText


class RoundEntry(_Entry, frozen=True, tag="round"):
    """A peer has completed a round. See `RoundFinished`."""

    round: Count
    steps: Count
    neighbors: Count
    missing: Count
    train_loss: Number | None
    test_loss: Number | None
    test_accuracy: Annotated[float, Meta(ge=0, le=1)] | None
    neighbor_distance: Number | None
    wall_time_s: Seconds
    train_s: Seconds
    wait_s: Seconds
    mix_s: Seconds
    bytes_sent: Size
    bytes_received: Size
    control_bytes_sent: Size
    control_bytes_received: Size
    metrics: Metrics
    reduced: bool


class LabelEntry(_Entry, frozen=True, tag="label"):
    """The number of a peer's training samples with one label. Only runs on built-in data have these entries."""

    label: ShortText
    count: Count


class ParticipationEntry(_Entry, frozen=True, tag="participation"):
    """How much the peer in seat `other` has taken part, as far as the reporting peer knows. See `Participant`."""

    other: SeatIndex
    trained_rounds: Size | None
    steps: Size | None
    planned_steps: Size | None
    averages: Size | None
    expected_averages: Size | None
    shortfall: Literal["late", "slow", "absent"] | None


class ResultEntry(_Entry, frozen=True, tag="result"):
    """A peer has finished, and has saved a model with these test scores. See `Outcome`, `Verdict` and `Result`."""

    end: Literal["completed", "converged"]
    rounds: Count
    model_kind: ModelKind
    model_round: Count
    scores: Metrics
    epsilon: Number | None
    wall_s: Seconds
    bytes_sent: Size
    bytes_received: Size
    control_bytes_sent: Size
    share_bytes: Size | None = None
    metric: ShortText | None = None
    versus_trivial: VerdictOutcome | None = None


Entry: TypeAlias = (
    StartEntry
    | PhaseEntry
    | DownloadEntry
    | RejectionEntry
    | RoundEntry
    | LabelEntry
    | ParticipationEntry
    | ResultEntry
)


class Failure(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Why a machine has not finished a run. An exception's message is left out, because it may contain data.

    Attributes:
        cause: What has happened to the machine.
        reason_code: The reason code of the exception or the early end.
        error_type: The class name of the exception, if the cause is "error".
        file: The file of the project that has raised the exception, or an empty string.
        line: The line in that file.
        other: The seat of the peer that stopped answering, if the cause is "lost peer".
    """

    cause: Cause
    reason_code: EndReason = "other error"
    error_type: Annotated[str, Meta(pattern=TYPE_NAME)] = ""
    file: ShortText = ""
    line: Count = 0
    other: SeatIndex | None = None

    @property
    def is_disturbance(self) -> bool:
        """Whether another attempt may succeed. Settings that diverge or do not suit the data fail every time."""
        if self.reason_code == "diverged":
            return False
        return self.reason_code != "invalid input" or bool(self.file)


class RunRefused(UsageError):
    """Raised when a machine refuses to train. The owner sees the message, and the submitter only the `cause`."""

    def __init__(self, cause: Cause, message: str) -> None:
        super().__init__(message)
        self.cause: Cause = cause


_DESCRIPTIONS: dict[Cause, str] = {
    "killed": "its process was killed",
    "asleep": "it was asleep, or cut off from the network",
    "disk full": "its disk is full",
    "disk limit": "its runs fill the disk space that its owner allows (--max-gb)",
    "time limit": "it has used the time that its owner allows for one day (--max-hours)",
    "stopped by owner": "its owner stopped it",
    "stopped by submitter": "the submitter stopped the run",
    "ban": "a member was banned, who may know the key of the run",
    "refused": "it refused the run",
    "too large": "the run does not fit in the disk space that its owner allows (--max-gb)",
    "protected data": "its data has a privacy budget or a policy",
    "too few samples": "it has too few samples for this run",
    "other classes": "another machine has a class that it lacks. Its owner can accept that class with --classes",
    "invalid record": "it sent an oversized or malformed record",
    "lost peer": "it lost the connection to another peer",
}
_decoder: msgspec.json.Decoder[Entry] = msgspec.json.Decoder(Entry)


def describe_failure(failure: Failure) -> str:
    """Return a clause about a machine, such as "its disk is full"."""
    if failure.cause != "error":
        return _DESCRIPTIONS[failure.cause]
    if failure.file:
        return f"an exception in the project's code: {failure.error_type} in {failure.file}, line {failure.line}"
    if failure.reason_code == "diverged":
        return "training diverged"
    return f"{failure.error_type} ({failure.reason_code}). Read the message on that machine, or simulate the run"


def encode_entry(entry: Entry) -> bytes:
    """Return an entry's line in a record."""
    return msgspec.json.encode(entry) + b"\n"


def decode_entries(lines: bytes) -> list[Entry]:
    """Return the entries in complete lines of a record, or raise `ValueError` if one is malformed."""
    if lines and not lines.endswith(b"\n"):
        raise ValueError("the last line is incomplete")
    try:
        return [_decoder.decode(line) for line in lines.splitlines()]
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError("a line is not an entry of a record") from error
