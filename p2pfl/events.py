"""Defines the immutable events that a run reports to observers such as the terminal, log files and the dashboard.

The protocol core and the driver emit events to *sinks*, which are plain callables `(RunEvent) -> None`. Neither imports
any sink. Every event has the fields `peer` (the ID of the peer that reports it) and `time_s` (the seconds since that
peer started its run). In JSON, the key `event` holds the name of the event's class. Rounds are numbered from 0.

Event IDs and names are only ever added, never changed or removed, because runs saved on disk outlive releases.
"""

import json
import math
from collections.abc import Callable
from typing import Annotated, Any, Literal, Protocol, TypeAlias

import msgspec

from p2pfl.types import PeerId, Seat, Setting

# Reason codes of warnings, for programs that react to them. The text of a warning is for people and may change.
NOT_ENCRYPTED = "not encrypted"
ATTACKS = "attacks"
NOT_SAVED = "not saved"  # the final model could not be saved
CHECKPOINT_LOST = "checkpoint lost"
CHECKPOINTS_RESUMED = "checkpoints again"
LOCAL_MODEL_DIVERGED = "own model exploded"
INCOMPATIBLE = "incompatible"  # waiting peers cannot train together
GPU_UNUSABLE = "gpu unusable"  # the peer trains on the CPU instead
FELL_SHORT = "fell short"  # a member has taken part much less than planned
CHECK_DATA = "check data"  # a suspicious difference from the data of other peers, or an unused option of a DataLoader
DATA_NOTE = "data note"  # a note about the peer's own data, which may quote a cell and is therefore never logged


class _Event(msgspec.Struct, frozen=True, tag=True, tag_field="event", kw_only=True):
    """The base class of all run events, which defines their common fields.

    Attributes:
        peer: The ID of the peer that reports the event.
        time_s: The seconds since the peer's process started its run. The driver sets this field.
    """

    peer: PeerId
    time_s: float = 0.0


class Listening(_Event, frozen=True):
    """Event emitted when a peer starts accepting connections.

    Attributes:
        name: The name of the peer.
        seat: The peer's seat, an index or name that determines its position in the ordered member list.
        addresses: The addresses at which the peer can be reached, as `host:port`.
    """

    name: str
    seat: Seat
    addresses: tuple[str, ...]


class StateChanged(_Event, frozen=True):
    """Event emitted when a peer enters a new phase of a run.

    Attributes:
        state: The new phase. One of "joining" (entering a run in progress), "waiting" (waiting for other peers before
            training), "training", "gathering" (waiting for the neighbors' models), "mixing" (averaging and evaluating),
            "finished" (all rounds are complete), "observer" (connected but excluded from averaging, because its model
            differs from the network's) or "left".
        round: The current round. For "finished" and "left", the number of completed rounds.
    """

    state: str
    round: int


class PeerJoined(_Event, frozen=True):
    """Event emitted when a control connection to another peer is established.

    Attributes:
        other: The ID of the other peer.
        name: The name of the other peer.
        seat: The other peer's seat, which determines its position in the ordered member list.
    """

    other: PeerId
    name: str
    seat: Seat


class PeerGone(_Event, frozen=True):
    """Event emitted when another peer leaves the network or is declared dead.

    Attributes:
        other: The ID of the other peer.
        name: The name of the other peer.
        reason: "left" if the peer left on purpose, or "dead" if it stopped responding.
    """

    other: PeerId
    name: str
    reason: str


class Started(_Event, frozen=True):
    """Event emitted when the members have agreed on the training settings and this peer starts training.

    Attributes:
        settings: The agreed training settings (the recipe), by name. A live peer may omit settings that have their
            default value. The file `recipe.toml` in the run folder lists all settings.
        round: The first round that this peer runs. It is greater than 0 if the peer resumes or joins a run in progress.
        members: The names of the members, ordered by seat.
        ids: The peer IDs of the members, in the same order. Empty in simulations.
    """

    settings: dict[str, Setting]
    round: int
    members: tuple[str, ...]
    ids: tuple[PeerId, ...] = ()


class ViewTaken(_Event, frozen=True):
    """Event emitted when a round uses a different list of members than the previous round.

    Attributes:
        round: The first round that uses the new member list.
        members: The names of the members, ordered by seat.
        topology: The name of the topology that connects these members.
    """

    round: int
    members: tuple[str, ...]
    topology: str


class ShareReceived(_Event, frozen=True):
    """Event emitted when a neighbor's model has been received and accepted for averaging.

    Attributes:
        round: The round that the model belongs to.
        other: The ID of the neighbor that sent the model.
        bytes: The size of the entire payload in bytes.
        seconds: The duration of the download, or 0 if it was not recorded.
        model_bytes: The size of the whole model if the payload is one slice of it, otherwise 0.
        slice_index: The position of the slice that the payload holds, or None for a whole model.
    """

    round: int
    other: PeerId
    bytes: int
    seconds: float = 0.0
    model_bytes: int = 0
    slice_index: int | None = None


class ShareSent(_Event, frozen=True):
    """Event emitted when a neighbor has downloaded this peer's model.

    Attributes:
        round: The round that the model belongs to.
        other: The ID of the neighbor that downloaded the model.
        bytes: The size of the payload in bytes.
        clipped: With secure aggregation, the number of values in the masked model that were clipped to the fixed-point
            range.
        slice_index: The position of the slice that the payload holds, or None for a whole model.
    """

    round: int
    other: PeerId
    bytes: int
    clipped: int = 0
    slice_index: int | None = None


class ShareRejected(_Event, frozen=True):
    """Event emitted when a neighbor's model is rejected or does not arrive.

    Attributes:
        round: The round that the model belongs to.
        other: The ID of the neighbor.
        reason: A fixed reason code, such as "late" or "missing". `p2pfl.reasons` explains each code.
        times: The number of occurrences in the round, if repeated rejections are combined into one event.
    """

    round: int
    other: PeerId
    reason: str
    times: int = 1


class Refusal(_Event, frozen=True):
    """Event emitted when a connection, message or request is rejected or dropped.

    A neighbor's rejected model is reported as `ShareRejected` instead.

    Attributes:
        what: The kind of item that was rejected, such as "connection", "hello" (the handshake message), "message",
            "request", "dial" (an outgoing connection) or "body" (a payload transfer). "offer" means that the other peer
            rejected this peer's model.
        reason: A fixed reason code. `p2pfl.reasons` explains each code.
        other: The ID of the other peer. Empty if it has not proven its identity.
        remote: The network address of the other machine. Empty if unknown.
        connection: The number that this peer assigned to the control connection, or 0 if there was none.
        round: The round of the rejected model if `what` is "offer", otherwise 0.
        detail: Additional free-text information about this particular case.
        times: The number of occurrences, if repeated rejections are combined into one event.
        run_name: The name of the other peer's run, if it differs from that of this peer's run. Empty otherwise, or if
            that run has no name.
    """

    what: str
    reason: str
    other: PeerId = ""
    remote: str = ""
    connection: int = 0
    round: int = 0
    detail: str = ""
    times: int = 1
    run_name: str = ""


class RoundsSkipped(_Event, frozen=True):
    """Event emitted when a peer that has fallen behind skips ahead to its neighbors' round.

    Attributes:
        after: The last round that the peer completed before skipping.
        next: The round with which the peer continues.
    """

    after: int
    next: int


class RoundFinished(_Event, frozen=True):
    """Event emitted when a peer has completed a round of training, averaging and evaluation.

    Attributes:
        round: The round that was completed.
        steps: The number of local training steps taken.
        neighbors: The number of neighbors whose models were expected in the round.
        missing: The number of neighbors whose models were not averaged. Their mixing weight went to the peer's own
            model.
        train_loss: The training loss of the round, or None if it is not available.
        test_loss: The test loss after averaging, or None if the model was not evaluated.
        test_accuracy: The test accuracy after averaging, as a fraction from 0 to 1, or None if it was not measured.
        neighbor_distance: The mean squared distance between the peer's model and its neighbors' models before
            averaging, or None if it was not measured.
        wall_time_s: The wall-clock duration of the round in seconds.
        train_s: The seconds spent on local training.
        wait_s: The seconds spent waiting for the neighbors' models.
        mix_s: The seconds spent on averaging and evaluation.
        bytes_sent: The number of model bytes sent since the previous round.
        bytes_received: The number of model bytes received since the previous round.
        control_bytes_sent: The number of control message bytes sent since the previous round.
        control_bytes_received: The number of control message bytes received since the previous round.
        metrics: Additional metrics by name, such as custom metrics or the remaining privacy budget.
        reduced: Whether the peer trained fewer steps than requested to avoid delaying the other peers.
        row_sum: The sum of the mixing weights that the peer applied, which is its row of the mixing matrix and should
            be 1. None if the sum is not available, as for algorithms that do not compute a weighted average.
    """

    round: int
    steps: int
    neighbors: int
    missing: int
    train_loss: float | None = None
    test_loss: float | None = None
    test_accuracy: float | None = None
    neighbor_distance: float | None = None
    wall_time_s: float = 0.0
    train_s: float = 0.0
    wait_s: float = 0.0
    mix_s: float = 0.0
    bytes_sent: int = 0
    bytes_received: int = 0
    control_bytes_sent: int = 0
    control_bytes_received: int = 0
    metrics: dict[str, float] = {}
    reduced: bool = False
    row_sum: float | None = None


class IsolationChanged(_Event, frozen=True):
    """Event emitted when a peer has not averaged with any other peer for several rounds, or resumes averaging.

    Attributes:
        round: The most recently completed round.
        isolated: True if the peer has become isolated, and False if it is averaging with other peers again.
    """

    round: int
    isolated: bool


class LinkChanged(_Event, frozen=True):
    """Event emitted when the path to a connected peer is first known, and whenever it changes.

    Attributes:
        other: The ID of the other peer.
        kind: "direct", "called back" (only one of the two peers can dial) or "forwarded" (neither can).
        forwarder: The name of the member that forwards the connection, or empty.
        address: The address from which this peer downloads the other's models. Empty if it cannot dial that peer, and
            without encryption.
    """

    other: PeerId
    kind: str
    forwarder: str = ""
    address: str = ""


class ScoreShared(_Event, frozen=True):
    """Event emitted when a member, which may be this peer, shares its result on its own test samples.

    Attributes:
        other: The ID of the member.
        round: The number of rounds that the member has completed.
        metric: The name of the metric, or empty if the member has no score.
        together: The metric of the model trained together, or None.
        alone: The metric of the model trained on the member's data only, or None.
        outcome: The outcome of the member's verdict on training together, or empty.
        is_final: Whether this is the member's last score.
        is_earlier: Whether a last score was measured on other weights than the final ones, which happens in a loop.
    """

    other: PeerId
    round: Annotated[int, msgspec.Meta(ge=0)] = 0
    metric: Annotated[str, msgspec.Meta(pattern=r"^[\w -]{0,24}\Z")] = ""
    together: Annotated[float, msgspec.Meta(ge=0, le=1e30)] | None = None
    alone: Annotated[float, msgspec.Meta(ge=0, le=1e30)] | None = None
    outcome: Literal["", "better", "worse", "no clear difference", "too few rows"] = ""
    is_final: bool = False
    is_earlier: bool = False


class Warned(_Event, frozen=True):
    """Event that reports a warning to the user without stopping the run.

    Attributes:
        text: The warning message. Its wording may change between releases.
        reason: A stable code for programs that react to the warning: "not encrypted" (traffic is unencrypted),
            "attacks" (the peer is configured to attack its network), "not saved" (the final model could not be saved),
            "checkpoint lost" (a checkpoint could not be written), "checkpoints again" (checkpointing has recovered),
            "own model exploded" (the local model has diverged), "incompatible" (waiting peers cannot train together),
            "gpu unusable" (the GPU cannot run, so the peer trains on the CPU),
            "fell short" (a member has taken part much less than planned),
            "check data" (a suspicious difference between peers) or
            "data note" (a note that may quote a cell, and is never written to a file). Empty for other warnings.
        member: The name of the member whose data is "incompatible". Empty for other warnings.
    """

    text: str
    reason: str = ""
    member: str = ""


class Finished(_Event, frozen=True):
    """Event emitted when a peer's run has ended.

    Attributes:
        round: The number of rounds that the run has completed.
        reason: "rounds" if the run reached its last round, or "stopped" if it ended early.
        stopped_by: A description of the signal that stopped the run, such as "SIGINT: Ctrl-C". Empty if there was none.
    """

    round: int
    reason: str
    stopped_by: str = ""


class CallAnswered(_Event, frozen=True):
    """Event emitted when this grid node has answered or rejected a request from another node.

    Attributes:
        other: The ID of the node that sent the request.
        name: The name of that node.
        request: The name of the request type.
        seconds: The time taken to handle the request, in seconds.
        refused: The reason code if the request was rejected (see `p2pfl.reasons`). Empty if it was answered.
    """

    other: PeerId
    name: str
    request: str
    seconds: float
    refused: str = ""


class CatalogChanged(_Event, frozen=True):
    """Event emitted when a data owner publishes or withdraws a dataset or model.

    Attributes:
        other: The ID of the owner. It equals `peer` if the node's own catalog changed.
        name: The name of the owner.
        datasets: The names of all datasets that the owner now publishes.
        models: The names of all models that the owner now publishes.
    """

    other: PeerId
    name: str
    datasets: tuple[str, ...]
    models: tuple[str, ...] = ()


class Told(_Event, frozen=True):
    """Event that reports an informational message to the operator of a peer or grid node.

    Attributes:
        text: The message, such as a sentence about the progress of a training run or the admission of a new member.
        auto_choices: The settings that `auto` has chosen, as a phrase, if the message reports them. Empty otherwise.
        is_waiting: Whether the message explains why the peer has made no progress for a while.
        slow_member: The name of the member that the run waits for, if the message reports one. Empty otherwise.
        pause: Why the run is paused, if the message reports that a pause has begun. An empty string if it reports that
            the pause has ended, and None for other messages.
    """

    text: str
    auto_choices: str = ""
    is_waiting: bool = False
    slow_member: str = ""
    pause: str | None = None


RunEvent: TypeAlias = (
    Listening
    | StateChanged
    | PeerJoined
    | PeerGone
    | Started
    | ViewTaken
    | ShareReceived
    | ShareSent
    | ShareRejected
    | Refusal
    | RoundsSkipped
    | RoundFinished
    | IsolationChanged
    | LinkChanged
    | ScoreShared
    | Warned
    | Finished
    | CallAnswered
    | CatalogChanged
    | Told
)
Sink: TypeAlias = Callable[[RunEvent], None]

_decoder: msgspec.json.Decoder[RunEvent] = msgspec.json.Decoder(RunEvent)
_INFINITE = msgspec.Raw(b"1e999"), msgspec.Raw(b"-1e999")  # JSON has no infinity, but these parse as infinity


def to_json(event: RunEvent) -> bytes:
    """Encode an event as one line of JSON without a trailing newline. NaN values are encoded as null."""
    line = msgspec.json.encode(event)
    if b"null" not in line:  # msgspec also encodes infinities as null
        return line
    return msgspec.json.encode(_encode_infinities(msgspec.to_builtins(event)))


def from_json(line: bytes) -> RunEvent:
    """Decode an event from a line of JSON. Raises msgspec.DecodeError."""
    try:
        return _decoder.decode(line)
    except msgspec.ValidationError as error:  # msgspec rejects infinities, but the standard library accepts them
        try:
            fields = json.loads(line)
        except ValueError:
            raise error from None
        metrics = fields.get("metrics") if isinstance(fields, dict) else None
        if isinstance(metrics, dict):
            fields["metrics"] = {name: math.nan if value is None else value for name, value in metrics.items()}
        event: RunEvent = msgspec.convert(fields, RunEvent)
        return event


def _encode_infinities(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _encode_infinities(item) for key, item in value.items()}
    return _INFINITE[value < 0] if isinstance(value, float) and math.isinf(value) else value


class Warn(Protocol):
    """A callback that receives the text and reason code of a warning, to be reported as a `Warned` event."""

    def __call__(self, text: str, reason: str = "") -> None: ...
