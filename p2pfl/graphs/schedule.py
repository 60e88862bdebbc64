"""Defines schedules, which assign a topology to every round and are static, periodic or resampled every round."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import lru_cache

import numpy as np

from p2pfl.errors import TopologyError
from p2pfl.graphs.mixing import mixing_csr, mixing_values
from p2pfl.graphs.topology import Topology
from p2pfl.types import Seat

_RANDOM_ROUND_CACHE_SIZE = 8  # cache size for resampled topologies, since peers can be a few rounds apart
_LARGE_NETWORK_NODES = 10**5  # node count above which the topologies of a schedule take hundreds of MB
_MAX_PRODUCT_NODES = 256  # up to this many nodes, matrix products are fast
_CONSENSUS_TOLERANCE = 1e-12  # maximum deviation from the average that counts as a rounding error
_MIN_PREVIOUS_DEVIATION = (
    1e-6  # minimum deviation in the previous round, to distinguish exact consensus from gradual convergence
)
_MAX_MATRIX_POWER = 64  # a static directed topology that is not exact after this many rounds is assumed never to be


def cache_schedules[**Params](make: Callable[Params, "Schedule"]) -> Callable[[int], Callable[Params, "Schedule"]]:
    """Wrap a schedule-building function in an LRU cache that stores 16 results, or only one for large networks.

    Returns a function that takes the number of nodes and returns the cached function to call.
    """
    default_cache, single_entry_cache = lru_cache(maxsize=16)(make), lru_cache(maxsize=1)(make)
    return lambda nodes: single_entry_cache if nodes > _LARGE_NETWORK_NODES else default_cache  # type: ignore[return-value]  # lru_cache hides parameters


@dataclass(frozen=True, eq=False)
class Schedule:
    """The communication topology of every round.

    The topology is a pure function of the round index, so all peers compute the same graph without communicating.

    Attributes:
        name: Name of the schedule, as written on the command line.
        nodes: Number of nodes, which is the same in every round.
        period: Number of rounds after which the schedule repeats. It is 1 for a static topology, and None if the
            topology is resampled every round.
        draw: Function that returns the topology for a zero-based round index. For a periodic schedule, it is only
            called with indices below `period`.
        settled_after: Number of rounds until all nodes have the exact average of any initial models, or None if this
            never happens or is unknown.
        origin: A function and its arguments that rebuild this schedule. Schedules with the same origin are equal. When
            multiprocessing or Ray sends a schedule to another process, the origin is sent and called there. A schedule
            whose origin is None cannot be pickled.
        reseat: Function that returns the schedule for the members' seats, or None if only their number matters.
        revision: A counter that tells apart the schedules that a custom function returns in different runs.
    """

    name: str
    nodes: int
    period: int | None
    draw: Callable[[int], Topology]
    settled_after: int | None = None
    origin: tuple[Callable[..., "Schedule"], tuple[object, ...]] | None = field(default=None, repr=False)
    reseat: Callable[[tuple[Seat, ...]], "Schedule"] | None = field(default=None, repr=False)
    revision: int = field(default=0, repr=False)
    _kept: Callable[[int], Topology] = field(init=False, repr=False)  # cached version of `draw`

    def __post_init__(self) -> None:
        object.__setattr__(self, "_kept", lru_cache(self.period or _RANDOM_ROUND_CACHE_SIZE)(self.draw))

    def __eq__(self, other: object) -> bool:
        return self._comparison_key == other._comparison_key if isinstance(other, Schedule) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._comparison_key)

    def __reduce__(self) -> tuple[Callable[..., "Schedule"], tuple[object, ...]]:
        if self.origin is None:
            raise TopologyError(
                f"schedule {self.name!r} cannot be sent to another process because it is defined by a function of "
                "this process. Create the schedule in the other process, or build it by name."
            )
        return self.origin

    def at(self, round: int) -> Topology:
        """Return the topology for a zero-based round index."""
        return self._kept(round % self.period if self.period else round)

    def for_seats(self, seats: tuple[Seat, ...]) -> "Schedule":
        """Return the schedule in which node i is the member with `seats[i]`. Most topologies ignore the seats."""
        return self if self.reseat is None else self.reseat(seats)

    @property
    def static(self) -> bool:
        """Whether all rounds have the same topology."""
        return self.period == 1

    @classmethod
    def from_topology(cls, topology: Topology) -> "Schedule":
        """Create a static schedule that uses the same topology in every round."""
        return cls(
            topology.name, topology.nodes, 1, lambda _: topology, origin=(cls.from_topology, (topology,))
        ).with_exact_consensus_rounds()

    def with_exact_consensus_rounds(self) -> "Schedule":
        """Return a copy of the schedule with `settled_after` (the rounds needed for exact consensus) computed.

        The computation multiplies mixing matrices, so it is limited to small networks. A static undirected topology can
        have any size, because it is exact after one round if it is complete, and never otherwise.
        """
        return replace(self, settled_after=self._rounds_to_exact_consensus())

    @property
    def _comparison_key(self) -> tuple[object, ...]:
        return self.revision, self.origin or (self.name, self.nodes, self.period, self.draw, self.settled_after)

    def _rounds_to_exact_consensus(self) -> int | None:
        """Return the number of rounds after which every node has the exact average, or None if none is found."""
        if self.nodes == 1:
            return 0
        topologies = [self.at(round) for round in range(self.period or 0)]
        if not topologies or not all(topology.doubly_stochastic for topology in topologies):
            return None
        if self.static and len(topologies[0].links) == self.nodes * (self.nodes - 1):  # a complete graph
            weights = np.concatenate(mixing_values(topologies[0]))
            return 1 if np.abs(weights - 1 / self.nodes).max() < _CONSENSUS_TOLERANCE else None
        # A static symmetric matrix is exact after one round or never. Other matrices may need several rounds.
        if self.nodes > _MAX_PRODUCT_NODES or (self.static and not topologies[0].directed):
            return None

        # Track how far the product of the mixing matrices is from the matrix that averages all nodes.
        deviation = np.eye(self.nodes) - 1 / self.nodes
        for round in range(_MAX_MATRIX_POWER if self.static else len(topologies)):
            previous_deviation = np.abs(deviation).max()
            deviation = mixing_csr(self.at(round)) @ deviation
            if np.abs(deviation).max() < _CONSENSUS_TOLERANCE:
                is_sudden = previous_deviation > _MIN_PREVIOUS_DEVIATION  # otherwise convergence is only asymptotic
                return round + 1 if is_sudden else None
        return None


def cache_per_topology[Result](schedule: Schedule, make: Callable[[Topology], Result]) -> Callable[[int], Result]:
    """Return a function that maps a round index to the cached result of `make` for that round's topology.

    All results are cached for a periodic schedule. Otherwise, only the latest result is cached.
    """
    cached = lru_cache(schedule.period or 1)(lambda round: make(schedule.at(round)))
    return lambda round: cached(round % schedule.period if schedule.period else round)
