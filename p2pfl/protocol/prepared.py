"""Defines the protocol's view of a training recipe and of the model that a peer has built for it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeAlias

from p2pfl.averaging.timetable import Timetable
from p2pfl.limits import DEFAULT_MAX_WAIT_S
from p2pfl.protocol.frozen_weights import NO_FROZEN_WEIGHTS, FrozenWeights
from p2pfl.protocol.initial_weights import InitialWeights
from p2pfl.protocol.messages import RunDescriptor, Settings
from p2pfl.protocol.messages.fields import MAX_MESH_MEMBERS
from p2pfl.protocol.schema_types import LocalSchema
from p2pfl.types import PeerId, Seat

if TYPE_CHECKING:
    from p2pfl.averaging.peer_averaging import PeerAverager
    from p2pfl.graphs.schedule import Schedule
    from p2pfl.graphs.topology import Topology
    from p2pfl.privacy.release_chain import HashChainSuffix
    from p2pfl.vectors.layout import Vector
    from p2pfl.vectors.state import State

Seats: TypeAlias = tuple[Seat, ...]
_MAX_SLOWDOWN = 30  # by default, a run waits for a working member that is up to this many times slower
_CACHE_SIZE = 32  # maximum number of results cached by `ProtocolRules.cached`


@dataclass(frozen=True)
class ProtocolRules:
    """The parts of a training recipe that the protocol needs, derived by the recipe layer.

    Attributes:
        topology: Returns the topology for a number of members and a round. It may raise `TopologyError`.
        rounds: Number of rounds, or 0 to run until stopped.
        min_peers: Number of peers required to start the run.
        patience: A round's deadline, as a multiple of the median time that the neighbors need.
        min_deadline_s: Lower limit of a round's deadline.
        max_wait_s: Maximum wait if the entire neighborhood is slow.
        schedule: Returns the sequence of per-round topologies for a number of members.
        healing: How the smaller side rejoins after a network partition: "catch-up" adopts the larger side's model, and
            "average" keeps the local model for averaging.
        secure: Whether a receiver learns only the sum of its neighbors' models (secure aggregation).
        recover: Whether a secure sum can be recovered from the remaining senders if some drop out.
        exchange: How shares are combined: "average", "push", "relay" or "pairs". See `averaging.algorithms.algorithm`.
        differences: Whether each share is sent as a difference from the previous share.
        timetable: The actions to perform in each round.
        balanced: Whether the algorithm's state is only valid across all members, so each missing share adds a small
            error.
        sample_weights: If models are weighted by sample count, returns a node's mixing weights for itself and its
            sources, given the reported counts. See `graphs.sample_weighting`.
        incompatibility: Returns why the recipe cannot be used with a topology schedule and how to fix that, or an empty
            string. See `averaging.compatibility`.
        has_enough_shares: Returns whether a peer can learn from a round, given the numbers of received and expected
            shares. See `averaging.robust.rule`.
        totals: Whether the run computes a single secure sum of the peers' statistics instead of training.
        unweighted: Like `schedule`, but without the recipe's mixing weights. It is used for fallback topologies.
        mixing: Name of the recipe's mixing weights, which are applied to fallback topologies.
        hides_size: Whether offers omit the step count and training time, which reveal the number of samples.
        stop_after: Number of rounds without a better validation loss after which the run ends, or 0 to run all rounds.
        common_model: Whether the recipe asks that all members end with the same weights.
        prefers_common_model: Whether a new run has a common model by default, which it gives up without a majority.
        is_open_ended: Whether the learner decides when its training ends, as a user's own loop does. Members may then
            finish in different rounds, and none pauses or takes fewer steps for the others.
        is_robust: Whether the recipe expects dishonest peers, and therefore uses a robust aggregation rule.
        warns_about_links: Whether to warn if the topology needs many connections, which cost nothing in a simulation.
        waits_for_all: Whether rounds have no deadline, and no peer takes fewer steps for the others.
        ends_with_extra_pairs: Whether a peer that averages in pairs repeats that after its last training.
        announces_delays: Whether a waiting peer tells its neighbors. See `migrations.simulations`.
        uses_complete: Returns whether the given members replace the topology of a round by the complete graph.
    """

    topology: Callable[[int, int], Topology]
    rounds: int
    min_peers: int
    patience: float = 3.0
    min_deadline_s: float = 2.0
    max_wait_s: float = DEFAULT_MAX_WAIT_S
    schedule: Callable[[int], Schedule] | None = None
    healing: str = "catch-up"
    secure: bool = False
    recover: bool = False
    exchange: str = "average"
    differences: bool = False
    timetable: Timetable = field(default_factory=Timetable)
    balanced: bool = False
    sample_weights: Callable[[Topology, int, Mapping[int, int]], dict[int, float]] | None = None
    incompatibility: Callable[[Schedule], str] = lambda schedule: ""
    has_enough_shares: Callable[[int, int], bool] = lambda received, expected: True
    totals: bool = False
    unweighted: Callable[[int], Schedule] | None = None
    mixing: str = "auto"
    hides_size: bool = False
    stop_after: int = 0
    common_model: bool = False
    prefers_common_model: bool = False
    is_open_ended: bool = False
    is_robust: bool = False
    warns_about_links: bool = False
    waits_for_all: bool = False
    ends_with_extra_pairs: bool = True
    announces_delays: bool = True
    uses_complete: Callable[[Collection[PeerId], int], bool] = lambda members, round: False
    _cached_call: Callable[..., Any] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "_cached_call", lru_cache(_CACHE_SIZE)(lambda compute, key: compute(self, key)))

    def cached[Result](self, compute: Callable[[ProtocolRules, Seats], Result], seats: Seats) -> Result:
        """Call the pure function `compute` with these rules and the members' seats, and cache the result."""
        result: Result = self._cached_call(compute, seats)
        return result

    def topology_for(self, seats: Seats, round: int) -> Topology:
        """Return the topology of a round in which node i is the member with `seats[i]`. May raise `TopologyError`."""
        if self.schedule is not None and (reseat := self.schedule(len(seats)).reseat) is not None:
            return reseat(seats).at(round)
        return self.topology(len(seats), round)

    @property
    def exchange_rounds(self) -> int:
        """The number of rounds in which models are exchanged, or 0 if the run continues until stopped.

        A run with overlap has one more exchange than it has training rounds.
        """
        return self.rounds + 1 if self.timetable.final_exchange else self.rounds

    def completed(self, exchange: int) -> int:
        """Return the number of rounds that are complete after a zero-based model exchange."""
        return min(exchange + 1, self.rounds or exchange + 1)

    def may_wait_for_progress(self, member_count: int) -> bool:
        """Return whether a run with a common model waits for all working members, and lets them take all steps."""
        has_deadline = self.patience != ProtocolRules.patience or self.min_deadline_s != ProtocolRules.min_deadline_s
        hides_training_time = self.hides_size and self.timetable.overlap  # otherwise the time of an offer reveals it
        if has_deadline or hides_training_time or self.is_open_ended:
            return False
        return member_count <= MAX_MESH_MEMBERS

    def progress_limit_s(self, training_s: float) -> float:
        """Return the longest wait for a working member, for a peer that trains a round in `training_s`."""
        if self.max_wait_s != ProtocolRules.max_wait_s:
            return self.max_wait_s
        return max(self.max_wait_s, _MAX_SLOWDOWN * training_s)

    @property
    def min_senders(self) -> int:
        """The minimum number of senders that a secure sum must have.

        For secure statistics, the minimum follows the requested number of peers, even if the run starts with fewer.
        """
        from p2pfl.privacy.aggregation.masks import MIN_SENDERS, MIN_SENDERS_FOR_TOTALS

        return max(MIN_SENDERS_FOR_TOTALS, self.min_peers - 1) if self.totals else MIN_SENDERS


@dataclass(frozen=True)
class Prepared:
    """An event reporting that a model has been built for given settings, with initial or checkpointed parameters."""

    settings: Settings
    fingerprint: str
    rules: ProtocolRules
    layout: str  # digest of the layout of the shared tensors
    tensors: tuple[str, ...]
    bytes: int  # size of a serialized vector
    data: str  # fingerprint of the training data
    vector: Vector | None  # released (None) once the run has started, because it can dominate memory use
    init: str  # digest of the initial vector
    round: int = 0
    model_round: int | None = None  # the round that a checkpoint's weights are from, if it records that
    effective_settings: Settings | None = (
        None  # the settings with all defaults filled in, used if this peer starts a run
    )
    ledger: HashChainSuffix | None = None  # privacy ledger of the data released so far, if that is tracked
    averaging: PeerAverager | None = None  # used by the driver; None if models are shared unchanged
    share_bytes: int = 0  # size of a share on the wire, or the maximum if it varies; 0 if a share is the model
    full_share_bytes: int = 0  # size of a full share, if other shares are differences
    # Returns the size of a slice, given its index and the number of slices. None if the run never uses slices.
    slice_bytes: Callable[[int, int], int] | None = None
    encoded: bool = False  # whether shares vary in size
    examples: int = 0  # number of local training samples, if models are weighted by sample count
    seats: tuple[Seat, ...] = ()  # seats of the previous round's members, when resuming from a checkpoint
    members_changed: bool = False  # whether the run resumes with different members; see `RunDescriptor.anew`
    local_schema: LocalSchema | None = None  # schema of the local data; None if it is not specified
    relayed: tuple[PeerId, ...] = ()  # RelaySGD: peers whose sums from the previous round are in the checkpoint
    frozen: FrozenWeights = NO_FROZEN_WEIGHTS
    code: Mapping[str, str] = field(default_factory=dict)  # digests of custom functions, by setting name
    initial: InitialWeights | None = None  # weights from a file, which replace `vector` if the run selects them
    selection: State | None = None  # see `CheckpointContents.selection`
    secure_average: Vector | None = None  # see `CheckpointContents.secure_average`
    part: tuple[int, int] | None = None  # see `Prepare`
    # The fields above may describe this peer's provisional choices. Those of the peer that starts the run win.
    request_fingerprint: str = ""  # fingerprint of `settings`, if this peer has added choices to them
    suits_peers: Callable[[int], bool] = lambda count: True  # whether the choices suit a number of peers
    count_examples: Callable[[], int] | None = None  # replaces `examples` in a user's loop, which learns it later

    @property
    def sample_count(self) -> int:
        """The number of samples by which this peer's model is weighted, or 0 if all models count alike."""
        return self.examples if self.count_examples is None else self.count_examples()

    @property
    def lobby_fingerprint(self) -> str:
        """The fingerprint by which waiting peers recognize that they have built a model for the same settings."""
        fingerprint = self.request_fingerprint or self.fingerprint
        return f"{fingerprint}+" if "model" in self.settings else fingerprint  # files without a model mean `auto`

    def has_start_of(self, running: RunDescriptor) -> bool:
        """Return whether this is the model that a run starts from. For a resumed run, only frozen parameters tell."""
        return (running.start > 0 or self.init == running.init) and self.frozen.digest == running.frozen

    def is_valid_share_size(self, size: int) -> bool:
        """Return whether `size` is a valid size in bytes for a model share in this run."""
        expected = self.share_bytes or self.bytes
        return size > 0 and (size in (expected, self.full_share_bytes) or (self.encoded and size < expected))
