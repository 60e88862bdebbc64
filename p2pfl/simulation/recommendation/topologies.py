"""Selects candidate topologies that offer a useful trade-off between traffic and consensus."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pfl.errors import TopologyError
from p2pfl.graphs.links import link_statistics
from p2pfl.graphs.prediction import noise_floor
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.slicing import allows_slices

_DEFAULT_TOPOLOGIES = (  # ties go to the earlier entry
    "complete",
    "exponential-symmetric",
    "exponential",
    "base:k=4",
    "one-peer-exponential",
)
_MAX_NOISE_FLOOR_RATIO = 0.9  # a denser topology must reduce the noise floor below this fraction
_MAX_COMPLETE_PEERS = 64  # maximum number of peers for the complete graph
_MAX_PREDICTION_PEERS = 256  # maximum number of peers for which the noise floor is cheap to compute


@dataclass(frozen=True)
class TopologyCandidate:
    """A candidate topology with its predicted traffic and consensus quality.

    Attributes:
        shares: The total number of models that all peers send per round.
        busiest: The largest number of models that any one peer sends per round.
        noise_floor: The consensus distance that remains under unit noise (see `Prediction.noise_floor`), or infinity if
            unknown.
        slices: The number of slices by which a large model can be averaged, or 0.
    """

    name: str
    shares: float
    busiest: float
    noise_floor: float
    slices: int = 0


def select_topologies(
    build: Callable[[str], Schedule], peers: int, names: Sequence[str] = ()
) -> list[TopologyCandidate]:
    """Return the candidate topologies in order of increasing traffic.

    A default candidate is dropped if it barely improves consensus over one with no more traffic.

    Args:
        build: A function that builds the weighted schedule for a topology name.
        names: The topologies to consider. If empty, a general-purpose default set is used.

    Raises:
        TopologyError: One of `names` does not support this number of peers.
    """
    available = []
    for name in dict.fromkeys(names) or _DEFAULT_TOPOLOGIES:
        if not names and name == "complete" and peers > _MAX_COMPLETE_PEERS:
            continue
        try:
            schedule = build(name)
        except TopologyError:
            if names:
                raise
            continue
        traffic = link_statistics(schedule)
        floor = noise_floor(schedule) if peers <= _MAX_PREDICTION_PEERS else None
        slices = peers if schedule.static and allows_slices(schedule.at(0)) else 0
        available.append(
            TopologyCandidate(name, traffic.shares, traffic.busiest, floor.value if floor else math.inf, slices)
        )
    available.sort(key=lambda candidate: (candidate.shares, round(candidate.noise_floor, 9)))
    if names:
        return available

    selected: list[TopologyCandidate] = []
    for candidate in available:
        if not selected or _is_worth_its_traffic(candidate, cheaper=selected[-1]):
            selected.append(candidate)
    return selected


def _is_worth_its_traffic(candidate: TopologyCandidate, cheaper: TopologyCandidate) -> bool:
    """Return whether a candidate clearly improves consensus, or is denser and has an unknown noise floor."""
    if candidate.noise_floor == math.inf:
        return candidate.shares > cheaper.shares
    return candidate.noise_floor < _MAX_NOISE_FLOOR_RATIO * cheaper.noise_floor - 1e-9
