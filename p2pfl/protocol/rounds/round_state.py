"""Holds the state of the current round: the peer's neighbors and the model shares received so far."""

from dataclasses import dataclass, field, replace
from math import sqrt

from p2pfl.graphs.mixing import reassign_missing_weights
from p2pfl.graphs.sample_weighting import sample_weighted_row, supports_sample_weighting
from p2pfl.graphs.slicing import is_uniformly_complete
from p2pfl.protocol.membership.table import RoundView
from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.messages.rounds import EQUAL_WEIGHT
from p2pfl.protocol.participant import Mix, Trained
from p2pfl.protocol.prepared import Prepared, ProtocolRules
from p2pfl.protocol.rounds.neighborhood import Neighbors
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

# Maximum ratio of a received model's norm to the local norm. One round of honest training never causes such a
# difference, and a few weights of this size ruin a run.
MAX_NORM_RATIO = 1e3


@dataclass
class RoundState:
    """The state of one synchronous round, from its start until the models are averaged.

    The view and the edges are fixed for the round. The weights are fixed too, unless they depend on the sample counts
    in the neighbors' offers.
    """

    number: int
    view: RoundView
    neighbors: Neighbors
    start_time: float
    norm: float | None = None  # norm of this peer's last trained model, if any
    is_average: bool = True  # whether the weights form a weighted average
    members_changed: bool = False  # whether the members differ from those of the previous round
    disconnected_peers: frozenset[PeerId] = (
        frozenset()
    )  # peers not connected at the start of the round; their offers still count
    withheld: tuple[PeerId, ...] = ()  # neighbors that must not receive this peer's share
    min_shares: int = 0  # number of shares below which none of them can be used, or 0 if each is useful alone
    # The phases are: waiting (for lagging peers), training, gathering, mixing. Others may follow gathering.
    phase: str = "waiting"
    trained: Trained | None = None  # this peer's share
    sample_count: int = 0  # that this peer has offered with its share
    sums_by_seat: bool = False  # whether all members add the same terms in the same order, and so get the same bits
    is_share_withheld: bool = False  # whether the share has diverged so far that it enters no secure sum
    summed_peers: tuple[PeerId, ...] = ()  # the senders of the unmasked secure sum, even if it is then discarded
    should_evaluate: bool = True  # whether to evaluate the averaged model
    gathering_since: float = 0.0
    mixing_since: float = 0.0
    checked_at: float = 0.0  # latest time at which the round found that it must keep waiting
    has_reduced_steps: bool = False
    has_announced_delay: bool = False
    is_second_phase: bool = False  # whether the shares are averaged slices, whose senders had to wait for others
    averaging_s: float = 0.0  # in the second phase, the time that this peer took to average its slice
    offers: dict[PeerId, ModelOffer] = field(default_factory=dict)  # accepted offers, downloading or downloaded
    accepted_at: dict[PeerId, float] = field(default_factory=dict)  # time at which each download started
    received_at: dict[PeerId, float] = field(default_factory=dict)  # time at which each download ended
    # After an exchange of parts: the time at which each download could have started if nobody had waited for others.
    ready_at: dict[PeerId, float] = field(default_factory=dict)
    fetch_attempts: dict[PeerId, int] = field(default_factory=dict)
    received: dict[PeerId, Vector] = field(default_factory=dict)
    rejected: dict[PeerId, Vector] = field(default_factory=dict)  # push-sum shares of which only the weight counts
    norms: dict[PeerId, float] = field(default_factory=dict)  # norms of the received shares
    # peers whose share was rejected or failed; their weight goes to the local model
    failed_peers: set[PeerId] = field(default_factory=set)
    # Reachable peers whose share did not arrive in time. All phases of a round share this set.
    late_peers: set[PeerId] = field(default_factory=set)
    # Arrival times of the shares in seconds since the start of the round, including the end of local training.
    arrivals_s: list[float] = field(default_factory=list)

    @property
    def sources(self) -> tuple[PeerId, ...]:
        """The peers that send their model share to this peer, in seat order."""
        return self.neighbors.sources

    @property
    def targets(self) -> tuple[PeerId, ...]:
        """The peers that receive this peer's model share."""
        return self.neighbors.targets

    @property
    def local_weight(self) -> float:
        """The mixing weight of the local model when no neighbor's share is missing."""
        return self.neighbors.weights[self.neighbors.node]

    @property
    def has_too_many_failures(self) -> bool:
        """Whether so many model shares have failed that the others can no longer be used."""
        return max(0, len(self.sources) - len(self.failed_peers)) < self.min_shares

    @property
    def is_closed(self) -> bool:
        """Whether the round has stopped accepting model shares."""
        return self.phase not in ("waiting", "training", "gathering")

    def without_shares(self) -> "RoundState":
        """Return a copy of the state in which nothing has been offered or has arrived."""
        return replace(
            self,
            offers={},
            accepted_at={},
            received_at={},
            ready_at={},
            fetch_attempts={},
            received={},
            rejected={},
            norms={},
            failed_peers=set(),
            arrivals_s=[],
        )

    def download_s(self, peer: PeerId) -> float:
        """Return the duration of a completed download."""
        return self.received_at[peer] - self.accepted_at[peer]

    def arrivals_without_waiting_s(self) -> list[float]:
        """Return `arrivals_s` as they would be if no member had waited for another earlier in the round."""
        if not self.ready_at or not self.received_at:
            return self.arrivals_s
        started_at = self.accepted_at | self.ready_at
        times = [self.gathering_since, *(started_at[peer] + self.download_s(peer) for peer in self.received_at)]
        return [time + self.averaging_s - self.start_time for time in times]

    def expects_share(self, peer: PeerId, offer: ModelOffer) -> bool:
        """Return whether the round accepted this offer from the peer and is still accepting model shares."""
        return self.offers.get(peer) == offer and not self.is_closed

    def offer_rejection_reason(self, peer: PeerId, offer: ModelOffer, prepared: Prepared) -> str:
        """Return why a model offer for this or an earlier round is rejected, or an empty string if it is valid."""
        accepted_offer = self.offers.get(peer)
        if accepted_offer == offer:
            return "duplicate"
        reason = mismatch_reason(offer, prepared)
        if reason in ("schema mismatch", "recipe mismatch"):
            return reason
        if offer.round < self.number or self.is_closed:
            return "late"
        if accepted_offer is not None:
            return "second share"
        if offer.view != self.view.digest:
            return "view mismatch"
        return reason if peer in self.sources else "foreign"

    def peers_with_excessive_norm(self, trained: Trained) -> list[PeerId]:
        """Return the peers whose received model has an implausibly large norm compared with the local model.

        This catches shares that arrived before this peer had a trained model to compare them with.
        """
        elements = trained.vector.shape[0]
        return [peer for peer, norm in self.norms.items() if is_norm_excessive(norm, trained.norm, elements)]

    def pending_sources(self) -> list[PeerId]:
        """Return the neighbors whose model share has neither arrived nor failed."""
        return [peer for peer in self.sources if peer not in self.received and peer not in self.failed_peers]

    @property
    def unlinked_sources(self) -> set[PeerId]:
        """The neighbors that had no connection at the start of the round and have not offered a model share.

        Their shares are not counted as missing.
        """
        return {peer for peer in self.sources if peer in self.disconnected_peers and peer not in self.offers}

    @property
    def received_peers(self) -> tuple[PeerId, ...]:
        """The peers whose model share has been received, in seat order."""
        return tuple(peer for peer in self.sources if peer in self.received)

    def sample_counts(self, rules: ProtocolRules) -> dict[int, int]:
        """Return what this peer and the senders of the offers count, keyed by index in the view.

        If the recipe does not weight by samples, users' loops may still offer weights. They apply only if all do.
        """
        counts = {self.view.positions[peer]: offer.examples for peer, offer in self.offers.items()}
        counts[self.neighbors.node] = self.sample_count
        if rules.sample_weights is None and min(counts.values()) <= EQUAL_WEIGHT:
            return dict.fromkeys(counts, EQUAL_WEIGHT)
        return {node: max(1, count) for node, count in counts.items()}  # zero would cause a division by zero

    def weight_by_samples(self, rules: ProtocolRules) -> None:
        """Recompute the mixing weights from the counts in the offers, if this peer has offered one."""
        if rules.sample_weights is None and not self.sample_count:
            return
        counts = self.sample_counts(rules)
        topology = self.neighbors.topology
        node = self.neighbors.node
        may_be_exact = rules.is_open_ended and rules.sample_weights is not sample_weighted_row
        if may_be_exact and is_uniformly_complete(topology):
            # As with slices, all members should adopt one result, so the weights are normalized over the contributors.
            contributors = {node, *(self.view.positions[peer] for peer in self.received)}
            total = sum(counts[contributor] for contributor in contributors)
            weights = dict.fromkeys(self.neighbors.weights, 0.0) | {each: counts[each] / total for each in contributors}
            self.sums_by_seat = True
        elif rules.sample_weights is not None:
            weights = rules.sample_weights(topology, node, counts)
        elif len(set(counts.values())) > 1 and supports_sample_weighting(topology):
            weights = sample_weighted_row(topology, node, counts)
        else:
            return
        self.neighbors = replace(self.neighbors, weights=weights)

    def build_mix(self, reclaimed: tuple[tuple[float, Vector], ...] = ()) -> Mix:
        """Return the `Mix` effect that combines the local model with the received model shares.

        In a weighted average, the weight of missing shares goes to the local model.

        Args:
            reclaimed: The (weight, vector) parts of earlier push-sum shares that were not delivered.
        """
        assert self.trained is not None  # averaging always follows training
        weights, positions = self._weights(), self.view.positions
        received = tuple((weights[positions[peer]], self.received[peer]) for peer in self.received_peers)
        local_weight = weights[self.neighbors.node]
        earlier_seats = sum(positions[peer] < self.neighbors.node for peer in self.received)
        norms = (self.trained.norm, *(self.norms.get(peer, 0.0) for peer in self.received_peers))
        return Mix(
            self.number,
            self.trained.vector,
            local_weight,
            received + reclaimed,
            self.received_peers,
            topology=self.neighbors.topology,
            echoing=tuple(peer for peer in self.received_peers if self.offers[peer].echo),
            whole=tuple(peer for peer in self.received_peers if self.offers[peer].follows is None),
            neighbors=self.sources,
            steps=(self.trained.steps, *(self.offers[peer].steps for peer in self.received_peers)),
            norms=norms if all(norms) and not reclaimed else (),
            own_position=earlier_seats if self.sums_by_seat else 0,
            evaluate=self.should_evaluate,
            rejected=tuple((weights[positions[peer]], share) for peer, share in self.rejected.items()),
        )

    def _weights(self) -> dict[int, float]:
        """Return the mixing weights, keyed by index in the view.

        In a weighted average, the weight of missing shares goes to the local model.
        """
        if not self.is_average or self.sums_by_seat:  # a recomputed local weight would differ in its last bit
            return dict(self.neighbors.weights)
        missing = [self.view.positions[peer] for peer in self.sources if peer not in self.received]
        return reassign_missing_weights(self.neighbors.weights, self.neighbors.node, missing)


def mismatch_reason(offer: ModelOffer, prepared: Prepared) -> str:
    """Return why an offered model is incompatible with the local model, or an empty string if it is compatible.

    The tensor layout, the recipe and the size in bytes are compared.
    """
    if offer.layout != prepared.layout:
        return "schema mismatch"
    if offer.recipe != prepared.fingerprint:
        return "recipe mismatch"
    if offer.masked and not prepared.rules.secure:  # the values of a masked share are not checked
        return "other masks"
    if offer.slice is not None:
        size = prepared.slice_bytes
        return "" if size is not None and offer.bytes == size(offer.slice.index, offer.slice.count) else "wrong size"
    return "" if prepared.is_valid_share_size(offer.bytes) else "wrong size"


def is_norm_excessive(norm: float, local_norm: float, elements: int) -> bool:
    """Return whether a model's norm is too large, relative to the local norm, to come from an honest peer.

    This check only guards against values such as 1e38, where a single value in one share would ruin every peer's model.
    Zeros, flipped signs and other attacks of normal magnitude pass and are left to a robust rule. The reference norm is
    at least that of a vector of ones, so a peer that starts from zeros does not reject its neighbors. The limit is
    `MAX_NORM_RATIO` times the reference norm.
    """
    min_reference_norm = sqrt(elements)
    return not norm <= MAX_NORM_RATIO * (
        local_norm if local_norm > min_reference_norm else min_reference_norm
    )  # a NaN local norm is ignored
