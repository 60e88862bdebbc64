"""Defines the effects that a participant asks its driver to execute. Import them from `participant`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, TypeAlias

from p2pfl.averaging.timetable import RoundPlan
from p2pfl.events import RunEvent
from p2pfl.protocol.messages import KeyChange, Message, ModelOffer, Settings, SliceHeader
from p2pfl.protocol.participant_events import LinkId, Trained
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.recipe_agreement import SettingConflict
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.averaging.mixing.slices import AveragedSlices
    from p2pfl.graphs.topology import Topology
    from p2pfl.privacy.aggregation.masks import MaskingParams
    from p2pfl.vectors.layout import Vector

# Why the settings that a peer has requested were rejected.
SettingsMismatch: TypeAlias = Literal["others differ", "run differs", "cannot begin"]


@dataclass(frozen=True)
class Dial:
    """An effect that opens a control connection to a peer, trying its addresses in order."""

    key: str
    addresses: tuple[str, ...]


@dataclass(frozen=True)
class Send:
    """An effect that sends a control message on a connection. Messages are delivered in order."""

    link: LinkId
    message: Message


@dataclass(frozen=True)
class Close:
    """An effect that closes a connection after all queued messages have been sent."""

    link: LinkId
    why: str


@dataclass(frozen=True)
class Prepare:
    """An effect that builds the model and loads the data for given settings. The driver replies with `Prepared`."""

    settings: Settings
    schema: bytes = b""  # the agreed, encoded schema; empty to use the schema of the local data
    summed_columns: tuple[str, ...] = ()  # columns whose scales came from a secure sum and should be saved
    include_frozen: bool = False  # whether exchanged models include the frozen parameters; see `frozen_weights`
    is_final: bool = False  # whether the settings are decided; otherwise the driver may reply with `PrepareDeferred`
    peers: int = 0  # number of peers for which `auto` chooses the topology, or 0 for `min_peers`
    part: tuple[int, int] | None = None  # the partition that was dealt to this peer, and the number of partitions
    is_schema_final: bool = False  # whether enough members have agreed on `schema`, so that the model must fit it


@dataclass(frozen=True)
class LoadInitialWeights:
    """An effect that loads this peer's `--init` weights. The driver replies with `prepared` and the new vector."""

    prepared: Prepared
    load: Callable[[bool], Vector]  # takes `is_used`
    is_used: bool  # if False, only the tensors that this peer never shares are loaded
    recipients: tuple[PeerId, ...]  # members that will receive the weights, to be recorded by the release gate first


@dataclass(frozen=True)
class TrainRound:
    """An effect that trains the model locally for one round. The driver replies with `Trained`.

    If the plan shares the model before training (overlap), the driver sends `Trained` immediately and reports the
    training with `OverlapTrained`. No training takes place after the last round.

    Attributes:
        round: The round to train.
        vector: The parameters to start from. They are loaded into the model unless they are already loaded.
        budget_s: Time limit for training, or None to run all steps.
        recipients: The peers that will receive the result, or that have received a model since the previous result.
        min_sum_size: Number of models in the smallest secure sum that the result enters, or 0 if it is sent unmasked.
        needs_full_model: Whether a neighbor lacks the base model for a difference and needs the full model.
        members_changed: Whether the members have changed since the previous round. See `Algorithm.balanced`.
        relayed: With RelaySGD, the only peers whose sums from the last mixing step are included in the share.
        plan: Whether to train in this round, and whether to share the model before training.
        slice_count: The number of slices to cut the share into, or 0 to send it whole.
    """

    round: int
    vector: Vector
    budget_s: float | None
    recipients: tuple[PeerId, ...] = ()
    min_sum_size: int = 0
    needs_full_model: bool = False
    members_changed: bool = False
    relayed: tuple[PeerId, ...] = ()
    plan: RoundPlan = field(default_factory=RoundPlan)
    slice_count: int = 0


@dataclass(frozen=True)
class ShareWholeModel:
    """An effect that prepares a sliced share for being sent whole. The driver replies with `Trained` again."""

    trained: Trained


@dataclass(frozen=True)
class Serve:
    """An effect that makes a model available for download under a token, until a `Drop` effect removes it."""

    token: str
    vector: Vector
    targets: tuple[PeerId, ...] = ()  # recipients of the share; other peers need an `AllowSnapshot` effect
    masking: Mapping[PeerId, MaskingParams] = field(default_factory=dict)  # peers that only receive a masked copy
    include_frozen: bool = False  # whether to add the frozen parameters, which the vector omits
    is_serialized: bool = False  # whether `vector` holds the bytes to send, which have passed the release gate
    slice: SliceHeader | None = None  # the slice of a model that `vector` holds, if any
    omitted: frozenset[str] = frozenset()  # the frozen parameters that are not added, because the receiver has them


@dataclass(frozen=True)
class Drop:
    """An effect that stops serving the model with a given token, once its downloads in progress have finished."""

    token: str


@dataclass(frozen=True)
class AllowSnapshot:
    """An effect that allows a joining peer to download a model snapshot. The driver replies with `SnapshotAllowed`."""

    token: str
    peer: PeerId
    round: int


@dataclass(frozen=True)
class Rekey:
    """An effect that makes the driver accept, use and save a new network key."""

    change: KeyChange


@dataclass(frozen=True)
class Fetch:
    """An effect that downloads an offered model into a pooled buffer.

    The driver replies with `Fetched` or `FetchFailed`.
    """

    peer: PeerId
    addresses: tuple[str, ...]
    offer: ModelOffer
    frozen: str = ""  # expected digest of the frozen parameters, if the download includes them


@dataclass(frozen=True)
class CancelFetch:
    """An effect that cancels a model download that has missed its deadline. The driver sends no reply."""

    peer: PeerId
    token: str


@dataclass(frozen=True)
class SumMaskedShares:
    """An effect that sums masked model shares in seat order. The driver replies with `Summed`.

    The shares are not needed afterwards, so the driver may overwrite them.
    """

    round: int
    parts: tuple[Vector, ...]
    weights: tuple[float, ...]  # weights by which the senders multiplied their models
    limit: float  # bound to which the senders clipped their values
    # seeds of leftover masks to add and to subtract
    mask_seeds: tuple[tuple[bytes, ...], tuple[bytes, ...]] = field(default=((), ()), repr=False)


@dataclass(frozen=True)
class Mix:
    """An effect that averages the local and received models, then loads and evaluates the result.

    The driver replies with `Mixed`.

    Attributes:
        round: The round that the models belong to.
        own: This peer's model share.
        own_weight: The mixing weight of this peer's share.
        received: The mixing weight and vector of each received share, in seat order.
        parties: The senders of the received shares.
        total: With secure aggregation, the neighbors' total weight and the weighted sum of their models. It replaces
            `received`.
        topology: The topology of the round.
        echoing: The senders whose shares include this peer's previous share, for algorithms that need to know.
        whole: The senders whose shares are full models instead of differences.
        neighbors: The peers whose shares were expected, in seat order. Stored state for other peers is discarded.
        steps: The local steps of this peer and of each sender in the round. In pairwise mode, these are total counts.
        norms: The norms that the driver has reported for `own` and each of `received`, or empty if one is unknown.
        own_position: The number of received shares that are added before this peer's.
        since: This peer's vector at the time of the exchange, if it has changed since then.
        evaluate: Whether to evaluate the result. It is False before the final exchange of a run with overlap.
        slices: The slices that their owners have averaged. They replace `received`, and only need to be joined.
        rejected: The mixing weight and vector of each push-sum share that was rejected for its values. This peer takes
            over their push-sum weight.
    """

    round: int
    own: Vector
    own_weight: float
    received: tuple[tuple[float, Vector], ...]
    parties: tuple[PeerId, ...] = ()
    total: tuple[float, Vector] | None = None
    topology: Topology | None = None
    echoing: tuple[PeerId, ...] = ()
    whole: tuple[PeerId, ...] = ()
    neighbors: Collection[PeerId] = ()
    steps: tuple[int, ...] = ()
    norms: tuple[float, ...] = field(default=(), kw_only=True)
    own_position: int = field(default=0, kw_only=True)
    since: Vector | None = None
    evaluate: bool = True
    slices: AveragedSlices | None = None
    rejected: tuple[tuple[float, Vector], ...] = ()


@dataclass(frozen=True)
class AverageSlice:
    """An effect that averages the members' parts of this peer's slice. The driver replies with `SliceAveraged`.

    Attributes:
        header: The slice.
        shares: This peer's whole share and the received parts, which the driver may overwrite afterwards.
        own_position: The number of received parts whose senders have lower seats than this peer.
        weights: The weight of each part in seat order, including this peer's.
    """

    header: SliceHeader
    shares: Mix
    own_position: int
    weights: tuple[float, ...]

    def in_seat_order(self, own_part: Vector) -> list[Vector]:
        """Return the received parts together with this peer's part."""
        parts = [vector for _, vector in self.shares.received]
        parts.insert(self.own_position, own_part)
        return parts


@dataclass(frozen=True)
class SaveCheckpoint:
    """An effect that writes a checkpoint of the model with which `round` starts."""

    round: int
    vector: Vector
    model_round: int = 0  # the round that the weights are from, which is earlier after skipped rounds; 0 for `round`


@dataclass(frozen=True)
class Emit:
    """An effect that passes a run event to the event sinks, such as logs and metrics."""

    event: RunEvent


@dataclass(frozen=True)
class Terminated:
    """The final effect, which signals that the participant has stopped.

    Attributes:
        round: Number of completed rounds.
        error: Error message for the user, or an empty string if no error occurred.
        mismatch: Why the settings that this peer requested were rejected, or None if it stopped for another reason.
        conflict: The setting that differs, if that is the cause.
    """

    round: int
    error: str = ""
    mismatch: SettingsMismatch | None = None
    conflict: SettingConflict | None = None
