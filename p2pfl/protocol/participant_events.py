"""Defines the events that a driver delivers to a participant. Import them from `participant`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

from p2pfl.protocol.messages import AdmissionRecord, KeyChange, Message, ModelOffer, Settings
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.privacy.release_chain import HashChainSuffix
    from p2pfl.vectors.layout import Vector

LinkId: TypeAlias = int  # ID of a control connection, assigned by the driver


@dataclass(frozen=True)
class LinkOpened:
    """An event reporting that a control connection has opened. The handshake has not taken place yet."""

    link: LinkId
    dialed: str | None = None  # the peer ID, alias or address that was dialed; None for an incoming connection
    authenticated_peer: PeerId = ""  # authenticated ID of the remote peer; empty on an unencrypted connection


@dataclass(frozen=True)
class MessageReceived:
    """An event reporting that a control message has arrived on a connection."""

    link: LinkId
    message: Message


@dataclass(frozen=True)
class LinkLost:
    """An event reporting that a control connection has closed or failed. `why` is a human-readable reason."""

    link: LinkId
    why: str = ""


@dataclass(frozen=True)
class DialFailed:
    """An event reporting that an outgoing connection attempt has failed.

    Attributes:
        key: The peer ID, alias or address that was dialed.
        refused: Whether the remote machine refused the connection, which means that no process is listening.
        why: A human-readable reason.
    """

    key: str
    refused: bool
    why: str = ""


@dataclass(frozen=True)
class PeerDiscovered:
    """An event that provides the addresses of a peer, found by discovery or specified by the user.

    `peer` is empty if only the address is known.
    """

    peer: PeerId
    addresses: tuple[str, ...]
    is_user_specified: bool = False  # whether the user specified the address


@dataclass(frozen=True)
class PostNotice:
    """An event with which the driver publishes a notice to all members. See `membership.notices`."""

    topic: str
    body: bytes


@dataclass(frozen=True)
class LinksPinned:
    """An event that names all peers whose links the transport needs, such as the members that forward for this peer."""

    peers: frozenset[PeerId]


@dataclass(frozen=True)
class FullModelShare:
    """A full model for neighbors that lack the base model and therefore cannot apply a difference."""

    body: Vector
    payload: bytes = b""  # SHA-256 hash of `body`


@dataclass(frozen=True)
class SlicedShare:
    """A model share that is cut into slices."""

    vectors: Sequence[Vector]
    payloads: Sequence[bytes]  # hash of each slice
    parameter_norm: float = 0.0  # Euclidean norm of the whole share without its buffers; 0 if not measured


@dataclass(frozen=True)
class Trained:
    """An event reporting that the local training of a round has finished."""

    round: int
    vector: Vector
    steps: int
    full_steps: int  # number of steps that the recipe specifies
    loss: float | None
    seconds: float
    payload: bytes = b""  # SHA-256 hash of the serialized vector; empty if no recipient needs it
    norm: float = 0.0  # Euclidean norm of the vector; 0 if not measured
    ledger: HashChainSuffix | None = None  # privacy ledger including this release, if releases are tracked
    body: Vector | None = None  # compressed bytes to serve instead of the vector
    bytes: int = 0  # size of `body` on the wire; 0 if all shares have the same size
    whole: FullModelShare | None = None  # the full model, if `TrainRound` requested it
    sliced: SlicedShare | None = None  # replaces `payload`, if `TrainRound` requested slices


@dataclass(frozen=True)
class OverlapTrained:
    """An event reporting the end of local training that overlapped with the round's model exchange."""

    round: int
    steps: int
    full_steps: int  # number of steps that the recipe specifies
    loss: float | None
    seconds: float


@dataclass(frozen=True)
class Fetched:
    """An event reporting that an offered model was downloaded completely and has the expected layout and hash.

    `finite` is False if the model contains NaN or infinite values. For a masked share, the vector holds int32 words
    that are only meaningful as part of the sum.
    """

    peer: PeerId
    offer: ModelOffer
    vector: Vector
    finite: bool
    norm: float = 0.0  # Euclidean norm of the vector; 0 if not measured


@dataclass(frozen=True)
class FetchFailed:
    """An event reporting that the download of an offered model has failed. `reason` is a reason code."""

    peer: PeerId
    offer: ModelOffer
    reason: str


@dataclass(frozen=True)
class SnapshotSent:
    """An event reporting that the last byte of a model snapshot has been sent to a peer."""

    peer: PeerId
    token: str


@dataclass(frozen=True)
class ShareRequested:
    """An event reporting that a peer has started to download a model share that was offered to it."""

    peer: PeerId
    token: str


@dataclass(frozen=True)
class Summed:
    """An event with the result of a secure sum: the sum of the weighted models, with the masks removed."""

    round: int
    vector: Vector
    rms: float  # root mean square of the vector's elements


@dataclass(frozen=True)
class SliceAveraged:
    """An event with the result of `AverageSlice`."""

    round: int
    vector: Vector
    payload: bytes  # hash of the serialized slice
    distances: Sequence[float]  # for each part in seat order, its mean squared distance to the others


@dataclass(frozen=True)
class Mixed:
    """An event reporting that the models of a round were averaged, and that the result was loaded and evaluated."""

    round: int
    vector: Vector
    distance: float | None
    seconds: float
    test_loss: float | None = None
    test_accuracy: float | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    relayed: tuple[PeerId, ...] | None = None  # RelaySGD: peers whose sums were used; None means all received
    diverged: tuple[PeerId, ...] = ()  # peers whose diverged models were excluded; all senders for a masked sum
    fell_back: bool = False  # whether this peer's own model had diverged
    average: Vector | None = None  # with overlap: the average before the concurrent local update was added
    candidate: Vector | None = None  # with `stop_after`: the model to keep if this is the best round
    validation_loss: float | None = None  # the candidate's loss, summed over the local validation samples


@dataclass(frozen=True)
class SnapshotAllowed:
    """An event that answers `AllowSnapshot`, reporting that a joining peer may now download the model snapshot."""

    token: str
    peer: PeerId
    payload: bytes  # SHA-256 hash of the serialized vector
    ledger: HashChainSuffix | None = (
        None  # privacy ledger with the joining peer added as a recipient, if releases are tracked
    )


@dataclass(frozen=True)
class LocalKeyChange:
    """An event reporting that the local user has changed the network key or banned a peer."""

    change: KeyChange


@dataclass(frozen=True)
class PeersAdmitted:
    """An event reporting that users of this machine have admitted new peers to the network."""

    admissions: Sequence[AdmissionRecord]


@dataclass(frozen=True)
class Tick:
    """A timer event, delivered when the participant's next deadline has passed."""


@dataclass(frozen=True)
class Stop:
    """An event reporting that the user has asked the peer to leave the network."""

    refusal: str = ""  # see `Goodbye`


@dataclass(frozen=True)
class FinishTraining:
    """An event reporting that the learner has no more steps to take. See `ProtocolRules.is_open_ended`."""


@dataclass(frozen=True)
class PrepareDeferred:
    """An event reporting that a model cannot be built yet, because it needs a setting that another peer may request."""

    settings: Settings
    error: str
    min_peers: int
