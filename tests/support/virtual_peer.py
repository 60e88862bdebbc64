"""Defines a virtual peer: its protocol core, its driver state, and a trainable model with three parameters."""

import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from statistics import fmean, pstdev

import numpy as np
import torch

from p2pfl.averaging.mixing.slices import average_parts, split_vector
from p2pfl.averaging.timetable import Timetable
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.schema import InputColumnSchema, PeerSchema, decode_agreed_schema, encode_schema, without_scales
from p2pfl.events import RoundFinished, RunEvent, ShareRejected
from p2pfl.extensions.agreement.protocol import Agreement
from p2pfl.extensions.classroom.protocol import RunControl
from p2pfl.extensions.participation.protocol import ParticipationExchange
from p2pfl.extensions.stopping.protocol import StoppingExtension
from p2pfl.privacy.aggregation.additive import DIGIT_BITS, make_secret_share
from p2pfl.privacy.aggregation.masks import KeyExchange, MaskedModel, derive_masking
from p2pfl.privacy.aggregation.totals import ColumnStatisticsQuery
from p2pfl.privacy.release_chain import INITIAL_HEAD, HashChainSuffix
from p2pfl.protocol.initial_weights import InitialWeights
from p2pfl.protocol.participant import (
    AverageSlice,
    Event,
    FullModelShare,
    Mix,
    OverlapTrained,
    Rekey,
    Serve,
    SliceAveraged,
    SlicedShare,
    SumMaskedShares,
    Terminated,
    Trained,
    TrainRound,
)
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.prepared import Prepared, ProtocolRules
from p2pfl.protocol.schema_types import LocalSchema, MaskScales, Scales, ScalesMasked
from p2pfl.protocol.starting.scale_sum import empty_contribution
from p2pfl.trust.identity import Identity
from p2pfl.types import PeerId, Setting
from p2pfl.vectors.layout import Vector
from tests.support.virtual_disk import VirtualDisk, VirtualFolder
from tests.support.virtual_topologies import get_schedule

MODEL_BYTES = 100  # nominal size of a serialized model
FULL_STEPS = 10
DEFAULTS: Mapping[str, Setting] = {
    "topology": "ring",
    "rounds": 5,
    "min_peers": 2,
    "patience": 3.0,
    "max_wait_s": 600.0,
}


def train(vector: Vector, target: Vector, rate: float = 0.3) -> Vector:
    """Return the vector after one gradient step toward the target."""
    return vector - rate * (vector - target)


def fingerprint(settings: Mapping[str, Setting]) -> str:
    """Return a hash of the settings, with defaults filled in."""
    return hashlib.blake2b(repr(sorted({**DEFAULTS, **settings}.items())).encode(), digest_size=8).hexdigest()


def payload_hash(vector: Vector) -> bytes:
    """Return a hash of a vector, as a substitute for the hash of a serialized model."""
    return hashlib.sha256(vector.numpy().tobytes()).digest()


def body_for(owner: "VirtualPeer", token: str, receiver: PeerId) -> Vector | str:
    """Return the body that a receiver downloads for a token, or "gone" if the token is not being served.

    The body is the model vector, or int32 words if the model share is masked for this receiver.
    """
    served = owner.bodies.get(token)
    if served is not None and served.is_serialized:
        return served.vector.view(owner.init.dtype)
    if served is None or receiver not in served.masking:
        return "gone" if served is None else served.vector
    words = MaskedModel(served.vector.numpy(), served.masking[receiver]).pieces()
    return torch.from_numpy(np.concatenate(list(words)).view(np.int32))


@dataclass
class LinkEnd:
    """One end of a virtual connection."""

    link: int
    node: "VirtualPeer"
    other: "LinkEnd | None" = None
    open: bool = True
    last_arrival: float = 0.0  # arrival time of the last message in flight to this end


@dataclass
class VirtualPeer:
    """A virtual peer, consisting of a protocol core and the state of its driver."""

    core: PeerCore
    identity: Identity
    peer: PeerId
    name: str
    address: str
    target: Vector
    init: Vector
    asked: dict[str, Setting]
    agreement: Agreement
    control: RunControl
    stopping: StoppingExtension
    participation: ParticipationExchange
    disk: VirtualDisk
    folder: VirtualFolder
    layout: str = "three"
    weights: list[float] | None = None  # contents of its --init file, if it has one
    may_send_weights: bool = True
    weight_recipients: tuple[PeerId, ...] = ()  # recipients of those weights, as reported to the release gate
    needs: str = ""  # a setting without which its model cannot be built
    data: str = ""
    classes: tuple[str, ...] = ()  # class names of its image dataset, if it has one
    ages: tuple[float, ...] = ()  # values of the only feature column of its table, if it has one
    exchange: KeyExchange | None = None
    codes: dict[str, str] = field(default_factory=dict)  # digests of custom functions, keyed by setting
    scale_sums: list[MaskScales] = field(default_factory=list)
    train_s: Callable[[int], float] = lambda round: 1.0
    validation_loss: Callable[[int], float | None] = lambda round: None
    examples: int = 0  # its number of samples, which only the closing rounds use
    prepare_s: float = 0.0
    hangs_in: Collection[int] = ()  # rounds in which its training takes no steps
    upload_s: float = 0.0  # additional duration of each download from this peer
    start_round: int = 0
    model_round: int | None = None  # the round that the weights of its last checkpoint are from
    progress: tuple[str, int] = ("", 0)  # the core's current state and round
    alive: bool = False
    silent: bool = False  # failed without closing its connections, so dials time out
    offset: float = 0.0  # offset of its clock in seconds
    is_suspended: bool = False  # suspended, so incoming events are queued
    waiting: list[Event] = field(default_factory=list)
    healing: str = "catch-up"
    ledger: list[bytes] | None = None  # hashes of its releases, or None without privacy accounting
    withheld: frozenset[PeerId] = frozenset()  # peers that must not receive its model
    done: Terminated | None = None
    ends: dict[int, "LinkEnd"] = field(default_factory=dict)
    bodies: dict[str, Serve] = field(default_factory=dict)
    events: list[tuple[float, RunEvent]] = field(default_factory=list)
    saves: dict[int, Vector] = field(default_factory=dict)
    mixes: dict[int, Mix] = field(default_factory=dict)
    all_mixes: list[Mix] = field(default_factory=list)  # every `Mix` effect, including repeats within a round
    sums: dict[int, SumMaskedShares] = field(default_factory=dict)
    trains: dict[int, TrainRound] = field(default_factory=dict)
    prepares: list[Mapping[str, Setting]] = field(default_factory=list)
    rekeys: list[Rekey] = field(default_factory=list)
    overlap_update: Vector | None = None  # model update from training that overlapped this round's exchange
    overlap_steps: int = 0  # number of overlapped training steps in the previous round
    leaves_out: Callable[[int], bool] = lambda round: False  # whether a round's secure sum contains a diverged model
    wake_at: float | None = None
    max_bodies: int = 0
    sent_bytes: int = 0  # of control messages
    sent_messages: int = 0

    def __repr__(self) -> str:
        return f"<virtual peer {self.name}>"  # the default follows every path through the links, which takes too long

    def find_events[E: RunEvent](self, kind: type[E]) -> list[E]:
        """Return the peer's emitted events of one type, oldest first."""
        return [event for _, event in self.events if isinstance(event, kind)]

    def count_rejections(self) -> Counter[tuple[int, str, str]]:
        """Count the rejected model shares by (round, sender, reason)."""
        return Counter((e.round, e.other, e.reason) for e in self.find_events(ShareRejected))

    def rounds(self) -> list[int]:
        """Return the numbers of the rounds that the peer has finished, in order."""
        return [event.round for event in self.find_events(RoundFinished)]

    def model_values(self) -> list[float]:
        """Return the model parameters at the start of the current round."""
        model = self.core.model
        assert model is not None
        return model.tolist()

    def member_state(self, other: "VirtualPeer") -> str:
        """Return the membership state that this peer has recorded for another, or an empty string if it has none."""
        return next((m.state for m in self.core.members if m.peer == other.peer), "")


def _local_schema(node: VirtualPeer, common: bytes) -> LocalSchema | None:
    if not node.classes and not node.ages:
        return None

    def tell(columns: Collection[str], summed: Scales = ()) -> bytes:
        if node.classes:
            return encode_schema(PeerSchema("image", "classification", node.classes))
        scales = {"age": (fmean(node.ages), pstdev(node.ages))} if "age" in columns else {}
        ages = (InputColumnSchema("age"),)
        return encode_schema(
            PeerSchema(
                "table",
                "classification",
                ("no", "yes"),
                columns=ages,
                target="ill",
                scales=scales,
                kept=dict(summed),
            )
        )

    local_only = merge_schemas(((node.name, tell(["age"])),)).common
    return LocalSchema(
        tell,
        merge_schemas,
        local_only,
        encode_schema(without_scales(decode_agreed_schema(local_only))),
        common or local_only,
    )


def handle_add_scales(node: VirtualPeer, effect: MaskScales) -> ScalesMasked:
    """Handle a `MaskScales` effect by computing the peer's masked contribution to the column statistics."""
    node.scale_sums.append(effect)
    if len(node.ages) < 3 or node.exchange is None:
        return empty_contribution(effect)
    question = ColumnStatisticsQuery(dict.fromkeys(effect.columns))
    size = -(-question.num_bits // DIGIT_BITS)
    number = question.encode({"age": np.array(node.ages)})
    return ScalesMasked(
        effect.secure_sum.digest,
        make_secret_share(number, size, derive_masking(effect.secure_sum, node.peer, node.exchange)),
    )


def _initial_weights(node: VirtualPeer) -> InitialWeights | None:
    if node.weights is None:
        return None
    vector = torch.tensor(node.weights, dtype=node.init.dtype)
    return InitialWeights(
        str(node.weights), "", node.may_send_weights, lambda is_used: vector if is_used else node.init
    )


def handle_prepare(node: VirtualPeer, settings: Mapping[str, Setting], common: bytes = b"") -> Prepared:
    """Handle a `Prepare` effect by building the `Prepared` event for the given settings."""
    values = {**DEFAULTS, **settings}
    spec = str(values["topology"])
    rules = ProtocolRules(
        topology=lambda nodes, round: get_schedule(spec, nodes).at(round),
        schedule=lambda nodes: get_schedule(spec, nodes),
        rounds=int(values["rounds"]),
        min_peers=int(values["min_peers"]),
        patience=float(values["patience"]),
        max_wait_s=float(values["max_wait_s"]),
        min_deadline_s=float(values.get("min_deadline_s", ProtocolRules.min_deadline_s)),
        healing=node.healing,
        secure=bool(values.get("secure", False)),
        recover=bool(values.get("recover", False)),
        totals=bool(values.get("totals", False)),
        exchange=str(values.get("exchange", "average")),
        differences=bool(values.get("compressor")),
        stop_after=int(values.get("stop_after", 0)),
        prefers_common_model=bool(values.get("prefers_common_model", False)),
        is_robust=bool(values.get("robust", False)),
        hides_size=bool(values.get("hides_size", False)),
        balanced=bool(values.get("balanced", False)),
        timetable=Timetable(int(values["rounds"]), bool(values.get("overlap", False))),
    )
    return Prepared(
        settings=dict(settings),
        fingerprint=fingerprint(settings),
        rules=rules,
        layout=node.layout,
        tensors=(f"{node.layout} [3] float32",),
        bytes=MODEL_BYTES,
        full_share_bytes=MODEL_BYTES if rules.differences else 0,
        slice_bytes=(lambda index, count: MODEL_BYTES // count) if values.get("slices") else None,
        data=node.data,
        examples=node.examples,
        vector=node.init,
        init=str(node.init.tolist()),
        round=node.start_round,
        model_round=node.model_round,
        local_schema=_local_schema(node, common),
        code=node.codes,
        secure_average=node.folder.secure_average,
        initial=_initial_weights(node),
    )


def start_overlapped_round(node: VirtualPeer, event: TrainRound) -> Trained:
    """Return the first response to `TrainRound` in an overlapped round, which shares the round's initial model."""
    return Trained(event.round, event.vector, node.overlap_steps, 0, None, 0.0, payload_hash(event.vector))


def finish_overlapped_training(node: VirtualPeer, event: TrainRound) -> OverlapTrained:
    """Return the second response to `TrainRound` in an overlapped round, which reports that training has finished."""
    result = handle_train(node, event)
    node.overlap_update, node.overlap_steps = result.vector - event.vector, result.steps
    return OverlapTrained(event.round, result.steps, result.full_steps, result.loss, result.seconds)


def handle_average_slice(effect: AverageSlice) -> SliceAveraged:
    own = split_vector(effect.shares.own, effect.header.count)[effect.header.index]
    out = torch.empty_like(own)
    distances = average_parts(effect.in_seat_order(own), effect.weights, out)
    return SliceAveraged(effect.shares.round, out, payload_hash(out), distances)


def handle_train(node: VirtualPeer, event: TrainRound) -> Trained:
    """Handle a `TrainRound` effect by simulating local training within the time budget."""
    full_s = node.train_s(event.round)
    steps = FULL_STEPS
    if event.budget_s is not None and full_s > event.budget_s:
        steps = max(1, int(FULL_STEPS * event.budget_s / full_s))
    seconds = full_s * steps / FULL_STEPS
    vector = train(event.vector, node.target, 0.3 * steps / FULL_STEPS)
    result = Trained(event.round, vector, steps, FULL_STEPS, 0.5, seconds, payload_hash(vector))
    if node.core.settings.get("compressor"):  # neighbors receive a rounded model
        body = (vector * 8).round() / 8
        whole = FullModelShare(body, payload_hash(body)) if event.needs_full_model else None
        result = replace(result, body=body, payload=payload_hash(body), whole=whole)
    if event.slice_count:
        parts, norm = split_vector(vector, event.slice_count), float(vector.norm())
        result = replace(result, payload=b"", norm=norm, sliced=SlicedShare(parts, [*map(payload_hash, parts)], norm))
    if node.ledger is None:
        return result
    node.ledger.append(hashlib.sha256(f"{node.address} {node.name} {event.round}".encode()).digest())
    return replace(result, ledger=HashChainSuffix(len(node.ledger), INITIAL_HEAD, tuple(node.ledger)))
