"""Describes the part of the network that one Ray actor sees: its own peers and the peers that send to them."""

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
from scipy.sparse import csr_array

from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.simulation.matrix.rounds import needs_algorithm_state
from p2pfl.simulation.mixing.row_mixing import MixingMatrix
from p2pfl.simulation.setup.engine_interface import PeerCounts
from p2pfl.simulation.setup.problem import Problem


@dataclass(frozen=True)
class ShardMembers:
    """The peers that have a row in a shard for the entire run.

    Attributes:
        peers: Peer indices in ascending order, which preserves the summation order. With plain averaging, these are
            only the shard's own peers, and each round appends the rows that it needs. Other algorithms have fixed rows,
            so all peers that ever send to the shard are included.
        steps: Local steps per round of each peer.
        radius: Second largest absolute eigenvalue of the mixing matrix. See `Problem`.
        period: Period of the topology schedule, or None if it never repeats.
    """

    peers: tuple[int, ...]
    steps: PeerCounts
    radius: float
    period: int | None


@dataclass(frozen=True)
class ShardTopology:
    """The links and mixing weights of one round, indexed by a shard's rows. Peers of other shards receive nothing.

    Attributes:
        peers: The peer in each row.
        weights: Mixing weights [rows, rows]. The entries of each row are stored in global peer order.
        links: The (receiver, sender) pairs [k, 2].
        dense: Whether the mixing matrix of the full network is dense.
    """

    peers: npt.NDArray[np.int64]
    weights: csr_array
    links: npt.NDArray[np.int64]
    dense: bool


@dataclass(frozen=True)
class ShardProblem(Problem):
    """A problem restricted to the members of a shard, whose topologies are supplied round by round."""

    members: tuple[int, ...] = ()
    mixing_radius: float = 0.0
    topologies: dict[int, ShardTopology] = field(default_factory=dict)

    @property
    def seats(self) -> tuple[str, ...]:
        return tuple(map(str, self.members))

    @property
    def radius(self) -> float:
        return self.mixing_radius

    @property
    def whole(self) -> bool:
        return False

    def weights(self, topology: Topology) -> csr_array:
        return self.topologies[int(topology.name)].weights


def make_shard_problem(problem: Problem, members: ShardMembers, topologies: dict[int, ShardTopology]) -> ShardProblem:
    """Restrict a simulation problem to the members of a shard.

    The caller must add each phase of the topology schedule to `topologies` before that phase is mixed.
    """
    count = len(members.peers)

    def topology(phase: int) -> Topology:
        return Topology(str(phase), count, topologies[phase].links[:, ::-1], True)

    return ShardProblem(
        problem.recipe,
        problem.data,
        tuple(problem.parts[peer] for peer in members.peers),
        None,
        Schedule("part", count, members.period, topology),
        problem.build,
        problem.loss,
        tuple(map(str, members.peers)),
        of_object=problem.of_object,
        members=members.peers,
        mixing_radius=members.radius,
        topologies=topologies,
    )


def make_shard_topology(
    topology: Topology, weights: csr_array, local_peers: npt.NDArray[np.int64], members: ShardMembers
) -> ShardTopology:
    """Extract the incoming links and weights of a shard's peers from the full mixing matrix [nodes, nodes]."""
    rows = weights[local_peers]
    peers = np.concatenate([members.peers, np.setdiff1d(rows.indices, members.peers)]).astype(np.int64)
    count = len(peers)
    row_by_peer = np.full(topology.nodes, -1, dtype=np.int64)
    row_by_peer[peers] = np.arange(count)
    is_local_row = np.isin(peers, local_peers)
    counts = np.ones(count, dtype=np.int64)
    counts[is_local_row] = np.diff(rows.indptr)
    starts = np.concatenate([[0], counts.cumsum()])
    is_local_entry = np.repeat(is_local_row, counts)
    columns, values = np.repeat(np.arange(count), counts), np.ones(starts[-1])
    columns[is_local_entry], values[is_local_entry] = row_by_peer[rows.indices], rows.data
    local = csr_array((values, columns, starts), shape=(count, count))
    return ShardTopology(
        peers,
        local,
        row_by_peer[topology.links[np.isin(topology.links[:, 0], local_peers)]],
        MixingMatrix.is_dense(weights),
    )


def shard_members(problem: Problem, local_peers: Sequence[int]) -> ShardMembers:
    """Return the peers that need a permanent row in the shard that simulates the peers in `local_peers`."""
    schedule, algorithm = problem.schedule, problem.recipe.method.algorithm
    peers = np.arange(problem.peers)
    if not needs_algorithm_state(problem.recipe):
        peers = np.array(local_peers, dtype=np.int64)
    elif schedule.period is not None:  # otherwise the topology is resampled every round, and any peer may send
        links = [schedule.at(round).links for round in range(schedule.period)]
        senders = [round_links[np.isin(round_links[:, 0], local_peers), 1] for round_links in links]
        peers = np.unique(np.concatenate([np.array(local_peers, dtype=np.int64), *senders]))
    steps = np.array([problem.steps(int(peer)) for peer in peers], dtype=np.int64)
    return ShardMembers(tuple(peers.tolist()), steps, problem.radius if algorithm.spectral else 0.0, schedule.period)
