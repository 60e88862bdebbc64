"""Derives the neighbors of each round from the topology and the members, identically on every peer."""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from math import log2

from p2pfl.errors import UsageError
from p2pfl.graphs.mixing import mixing_weights, push_sum_weights
from p2pfl.graphs.named import schedule as named
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.graphs.weighting import apply_mixing_method, drift_warning
from p2pfl.limits import MAX_MEMBERS
from p2pfl.printable import pluralize, without_period
from p2pfl.privacy.aggregation.masks import MIN_SENDERS, MIN_SENDERS_FOR_TOTALS
from p2pfl.protocol.membership.table import RoundView
from p2pfl.protocol.messages import MAX_MESH_MEMBERS
from p2pfl.protocol.prepared import ProtocolRules, Seats
from p2pfl.protocol.rounds.placement import order_from_placement, relabel_nodes, seats_by_position, without_edges
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.specs.plugins import cache_per_revision
from p2pfl.types import PeerId

_TOPOLOGY_DESCRIPTIONS = {"ring": "a ring", "complete": "a complete graph", "chain": "a chain"}
_RING_DEGREE = 2  # number of neighbors in a ring
_PROBE_SIZE = 64  # the number of rounds, and the minimum number of members, over which distinct neighbors are counted


def why_too_many_peers(min_peers: int, *, peers_flag: str | None = None) -> str:
    """Return why a live network can never reach `min_peers` members, or an empty string if it can."""
    if min_peers <= MAX_MEMBERS:
        return ""
    return (
        f"min_peers is {min_peers}, but a live network has at most {MAX_MEMBERS} members, so the run would never "
        "start. "
        f"Use {peers_flag or '--min-peers'} {MAX_MEMBERS}"
        " or less, or simulate a larger network with p2pfl simulate --peers."
    )


def why_cannot_start(rules: ProtocolRules, nodes: int, round: int, *, peers_flag: str | None = None) -> str:
    """Return the reason why a run cannot start with `nodes` members, or an empty string if it can.

    Only the start of a run is refused, because the user chooses the initial number of members. Later changes of
    membership are outside the user's control and lead to a fallback topology instead.

    Args:
        peers_flag: The command-line flag that sets the initial number of members, if it is not --min-peers.
    """
    if problem := why_too_many_peers(nodes, peers_flag=peers_flag):
        return problem
    peers = pluralize(nodes, "peer")
    if rules.totals and nodes <= MIN_SENDERS_FOR_TOTALS:
        return (
            f"a secure sum over {peers} is not private, because with two peers each can derive the other's values "
            "from the total. Use at least 3 peers."
        )
    try:
        topology = rules.topology(nodes, round)
        _mean_weights(rules, topology, 0)
        static = rules.schedule is None or rules.schedule(nodes).static
        security_problem = why_sums_are_unsafe(topology, static=static) if rules.secure and not rules.totals else ""
        incompatibility = rules.incompatibility(rules.schedule(nodes)) if rules.schedule is not None else ""
    except UsageError as error:
        return (
            f"the run cannot start with {peers}: {without_period(error)}. "
            f"Change --topology, --mixing or {peers_flag or '--min-peers'}."
        )
    if security_problem:
        return f"a run with --secure cannot start with {peers}: {security_problem}"
    if incompatibility:
        return (
            f"the run cannot start with {peers}: {incompatibility.removesuffix('.')}. "
            f"Alternatively, change {peers_flag or '--min-peers'}."
        )
    return ""


def why_sums_are_unsafe(topology: Topology, *, static: bool) -> str:
    """Return why secure aggregation is unsafe on a topology and how to fix it, or an empty string if it is safe.

    Args:
        static: Whether the topology is the same in every round.
    """
    advice = (
        "Choose the topology complete with at least 4 peers, or random-regular:k=4 with at least 6. Each receiver "
        f"needs {MIN_SENDERS} senders, because a sum of two models reveals one model to anyone who knows the other."
    )
    if not static:
        return (
            "neighbors change every round, so a receiver could recover individual models by comparing the sums. "
            f"{advice}"
        )
    min_senders = min(
        filter(None, (len(topology.sources(node)) for node in range(topology.nodes))), default=MIN_SENDERS
    )
    sender_count = f"only {pluralize(min_senders, 'sender')}"
    return (
        ""
        if min_senders >= MIN_SENDERS
        else f"the topology {topology.name} gives at least one receiver {sender_count}. {advice}"
    )


def _mean_weights(rules: ProtocolRules, topology: Topology, node: int) -> dict[int, float]:
    """Return the averaging weights of a node, assuming equal dataset sizes if peers are weighted by sample count."""
    return (
        mixing_weights(topology, node)
        if rules.sample_weights is None
        else rules.sample_weights(topology, node, {node: 1})
    )


def _why_topology_is_invalid(rules: ProtocolRules, seats: Seats) -> str:
    """Return why the recipe's topology is invalid for these members, or an empty string if it is valid.

    This detects problems that affect all rounds.
    """
    if rules.schedule is None:
        return ""
    try:
        return _why_schedule_is_unsupported(rules, rules.schedule(len(seats)).for_seats(seats))
    except UsageError as error:
        return str(error)


def _why_schedule_is_unsupported(rules: ProtocolRules, schedule: Schedule) -> str:
    """Return why the recipe cannot run on a topology schedule, or an empty string if it can."""
    problem = rules.incompatibility(schedule)
    # With this few members, no topology allows a secure sum.
    if problem or not rules.secure or rules.totals or schedule.nodes <= MIN_SENDERS:
        return problem
    return why_sums_are_unsafe(schedule.at(0), static=schedule.static)


def _choose_fallback(rules: ProtocolRules, seats: Seats) -> tuple[Schedule, str]:
    """Return a fallback topology schedule for these members, and a sentence that describes it to the user.

    The fallback is the first candidate from `_fallback_candidates` that the averaging method supports. The recipe's
    mixing weights are tried first, followed by alternatives such as `lazy`, which has no low eigenvalues. Every peer
    computes the same result.
    """
    nodes = len(seats)
    for candidate, mixings in _fallback_candidates(rules, nodes):
        for mixing in mixings:
            with suppress(UsageError):
                schedule = apply_mixing_method(candidate.for_seats(seats), mixing)
                if not _why_schedule_is_unsupported(rules, schedule):
                    description = (
                        f"The {nodes} peers fall back to {_TOPOLOGY_DESCRIPTIONS.get(schedule.name, schedule.name)}"
                    )
                    return schedule, description if mixing == rules.mixing else f"{description} with mixing = {mixing}"
    description = f"No other topology works with {nodes} peers, so each peer keeps its own model until more peers join"
    return named("ring", nodes), description


def _fallback_candidates(rules: ProtocolRules, nodes: int) -> Iterator[tuple[Schedule, tuple[str, ...]]]:
    """Yield fallback topologies in order of preference, each with the mixing weight schemes to try.

    The first choice keeps the recipe's edges and changes only their weights. The next choices keep about the same
    number of neighbors, so that a Byzantine-robust rule tolerates as many attackers and the traffic stays the same.
    These are random regular graphs where possible, because such graphs reach consensus quickly.
    """
    mixings = tuple(dict.fromkeys((rules.mixing, "auto", "lazy")))
    # Finite-time weights suit only the requested topology. On others, they may need as many rounds as there are
    # members.
    portable_mixings = tuple(mixing for mixing in mixings if not mixing.startswith("finite-time"))
    if rules.unweighted is not None:
        with suppress(UsageError):
            requested = rules.unweighted(nodes)
            if requested.static and not requested.at(0).directed:
                yield requested, mixings[1:]
    degree = _mean_degree(rules, nodes)
    if degree <= _RING_DEGREE:
        yield named("ring", nodes), portable_mixings
        yield named("chain", nodes), portable_mixings  # RelaySGD requires a tree
        degree = _RING_DEGREE + 1
    while (valid_degree := degree + nodes * degree % 2) < nodes - 1:
        yield named(f"random-regular:k={valid_degree},seed=0", nodes), portable_mixings
        degree = valid_degree + 1 + valid_degree // 4
    yield named("complete", nodes), portable_mixings


def _mean_degree(rules: ProtocolRules, nodes: int) -> int:
    """Return the mean number of neighbors per peer in the recipe's topology, rounded up.

    The topology is built for the member count closest to `nodes` that it supports.
    """
    if rules.unweighted is None:
        return _RING_DEGREE
    # Some topologies exist for only one member count.
    for member_count in sorted(range(1, MAX_MEMBERS + 1), key=lambda members: abs(members - nodes)):
        if (links := _count_links(rules.unweighted, member_count)) is not None:
            return -(-links // member_count)
    return _RING_DEGREE


@cache_per_revision(2 * MAX_MEMBERS)  # every membership change would otherwise try the same unsupported counts again
def _count_links(schedule: Callable[[int], Schedule], nodes: int) -> int | None:
    """Return the number of links in the first round, or None if the topology does not support `nodes` members."""
    with suppress(UsageError):
        return len(schedule(nodes).at(0).links)
    return None


def many_links_warning(rules: ProtocolRules, nodes: int) -> str:
    """Return a warning if the topology needs many links in a large live network, or an empty string."""
    if nodes <= MAX_MESH_MEMBERS or not rules.warns_about_links or rules.totals or rules.unweighted is None:
        return ""
    warning = (
        "this topology makes a peer exchange models with many different peers, each over its own connection, so it "
        f"scales poorly beyond {MAX_MESH_MEMBERS} peers. "
        "Start the next run with --topology"
        f" {'tree' if rules.exchange == 'relay' else 'expander:k=8'}, which keeps a few fixed neighbors."
    )
    # Small sparse and dense graphs look alike. A power of two also lets most membership changes reuse the result.
    for size in (max(2 ** int(log2(nodes)), _PROBE_SIZE), nodes):
        with suppress(UsageError):
            return warning if _needs_many_links(rules.unweighted(size)) else ""
    return ""


@lru_cache(8)
def _needs_many_links(schedule: Schedule) -> bool:
    """Return whether the busiest node has more distinct neighbors over time than a graph of logarithmic degree."""
    node = int((schedule.at(0).degrees + schedule.at(0).out_degrees).argmax())
    neighbors: set[int] = set()
    for topology in map(schedule.at, range(min(schedule.period or _PROBE_SIZE, _PROBE_SIZE))):
        neighbors.update(topology.sources(node), topology.targets(node))
        if len(neighbors) > 3 * log2(schedule.nodes):
            return True
    return False


@lru_cache(MAX_MESH_MEMBERS)
def _complete_topology(nodes: int) -> Topology:
    return named("complete", nodes).at(0)


@dataclass(frozen=True)
class Neighbors:
    """The incoming and outgoing neighbors of a peer in one round, with their mixing weights."""

    node: int  # this peer's index in the view
    sources: tuple[PeerId, ...]  # peers that send their share to this peer, in seat order
    targets: tuple[PeerId, ...]
    weights: Mapping[int, float]  # keyed by index in the view, including this peer
    topology: Topology
    warning: str = ""  # explains why a fallback topology is used


class Neighborhood:
    """A calculator of a peer's neighbors and mixing weights in each round."""

    def __init__(
        self,
        me: PeerId,
        rules: ProtocolRules,
        placement: Sequence[str] = (),
        unlinked_seats: Sequence[tuple[str, str]] = (),
    ) -> None:
        """Create the neighbor calculator with an empty cache.

        Args:
            placement: The seats in the order of their positions in the topology. See `RunDescriptor`.
            unlinked_seats: The pairs of seats whose edge is removed because they cannot connect. See `RunDescriptor`.
        """
        self._me = me
        self._placement = placement
        self._unlinked_seats = unlinked_seats
        self._rules = rules
        # Cache two rounds, because the next round is looked up while the current round is in progress.
        self._cache: deque[tuple[str, int, Neighbors]] = deque(maxlen=2)

    def neighbors_at(self, view: RoundView, round: int) -> Neighbors:
        """Return this peer's neighbors in a round with the members of `view`."""
        if self._rules.uses_complete(view.positions, round):  # the answer for a future round may still change
            return self._neighbors_in_topology(_complete_topology(len(view)), view)
        for digest, cached_round, neighbors in self._cache:
            if cached_round == round and digest == view.digest:
                return neighbors
        neighbors = self._compute_neighbors(view, round)
        self._cache.append((view.digest, round, neighbors))
        return neighbors

    def _compute_neighbors(self, view: RoundView, round: int) -> Neighbors:
        rules, seats = self._rules, seats_by_position(view.seats, self._placement)
        problem = rules.cached(_why_topology_is_invalid, seats)
        if not problem:
            try:
                return self._neighbors_in_topology(rules.topology_for(seats, round), view)
            except UsageError as error:  # the topology is invalid in this round only
                problem = str(error)
        # The recipe's topology does not support the new member count. Every peer chooses the same fallback.
        fallback, description = rules.cached(_choose_fallback, seats)
        return self._neighbors_in_topology(fallback.at(round), view, f"{problem.removesuffix('.')}. {description}.")

    def _neighbors_in_topology(self, topology: Topology, view: RoundView, warning: str = "") -> Neighbors:
        """Return this peer's neighbors in a topology, reusing the cached result if topology and view are unchanged."""
        if self._placement:
            topology = relabel_nodes(topology, order_from_placement(view.seats, self._placement))
        if (self._unlinked_seats or view.unlinked) and not topology.directed:
            position = {member.seat: i for i, member in enumerate(view.members)}
            unlinked_edges = [sorted((position.get(a, -1), position.get(b, -1))) for a, b in self._unlinked_seats]
            topology = without_edges(topology, view.unlinked | {(i, j) for i, j in unlinked_edges})
        for digest, _, cached in self._cache:
            if cached.topology is topology and digest == view.digest:
                return cached
        node = view.positions[self._me]
        weights = self._weights(topology, node)
        return Neighbors(
            node,
            tuple(view.members[i].peer for i in topology.sources(node)),
            tuple(view.members[i].peer for i in topology.targets(node)),
            weights,
            topology,
            warning,
        )

    def _weights(self, topology: Topology, node: int) -> dict[int, float]:
        """Return this peer's mixing weights, keyed by index in the view.

        Depending on the algorithm, these are averaging weights, push-sum fractions, or unit weights for RelaySGD.
        """
        match self._rules.exchange:
            case "push":
                return push_sum_weights(topology, node)
            case "relay":
                return dict.fromkeys((node, *topology.sources(node)), 1.0)
        return _mean_weights(self._rules, topology, node)

    def describe_topology(self, view: RoundView, neighbors: Neighbors) -> tuple[str, str]:
        """Return the topology's name, and a warning if its weights do not preserve the average of all models."""
        if neighbors.warning or self._rules.schedule is None:
            return neighbors.topology.name, ""
        schedule = self._rules.schedule(len(view)).for_seats(seats_by_position(view.seats, self._placement))
        if self._rules.exchange != "average" or self._rules.sample_weights is not None:
            return schedule.name, ""  # the topology's weights are not used
        with suppress(UsageError):  # a round with invalid weights is reported when it starts
            return schedule.name, drift_warning(schedule)
        return schedule.name, ""

    def pacing_peer(self, view: RoundView) -> set[PeerId]:
        """Return the peer to stay synchronized with in a round without neighbors: the next member in seat order."""
        return {view.members[(view.positions[self._me] + 1) % len(view)].peer} - {self._me}

    def peers_to_notify(self, view: RoundView, last_round: int, next_round: int) -> tuple[PeerId, ...]:
        """Return the peers that must be notified when this peer moves from `last_round` to `next_round`.

        If rounds are skipped, the result includes the neighbors of the skipped rounds.
        """
        neighbors = self.neighbors_at(view, last_round)
        recipients = list(neighbors.sources)
        previous_node = (neighbors.node - 1) % len(view)
        if not neighbors.topology.sources(previous_node) and not neighbors.topology.targets(previous_node):
            recipients.append(
                view.members[previous_node].peer
            )  # that member has no neighbors and follows this peer's pace
        for round in range(last_round + 1, min(next_round, last_round + 1 + MAX_ROUNDS_AHEAD)):
            skipped = self.neighbors_at(view, round)
            recipients += [*skipped.sources, *skipped.targets]
        return tuple(peer for peer in dict.fromkeys(recipients) if peer != self._me)
