"""Implements the mixing methods, which set the weight of each received model and are selected as `NAME[:key=value,…]`.

`auto` keeps a topology's explicit weights if it has any. Otherwise, it uses Metropolis–Hastings weights for undirected
topologies and 1 / (1 + in-degree) for directed ones. Every other method replaces the weights of all rounds.
"""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import replace
from difflib import get_close_matches

import numpy as np

from p2pfl.errors import TopologyError
from p2pfl.graphs.mixing import mixing_csr
from p2pfl.graphs.schedule import Schedule, cache_schedules
from p2pfl.graphs.topology import Floats, Topology
from p2pfl.specs import convert_options, parse

_MAX_DENSE_NODES = 2048  # node limit for computing all eigenvalues, which takes a few seconds
_MAX_ROUNDING_ERROR = 1e-6  # maximum rounding error of `finite-time` mixing, relative to the model values
_LEJA_TIE_TOLERANCE = (
    1e-6  # `leja_order` treats log products this close as equal, which is far above the rounding error
)
_NUM_CHECKED_ROUNDS = 4  # number of rounds that `drift_warning` checks if the topology is resampled every round


def apply_mixing_method(schedule: Schedule, mixing: str) -> Schedule:
    """Return the schedule with its weights set by the named mixing method, or unchanged if the method is `auto`.

    Raises:
        TopologyError: If the mixing method is unknown or does not support the schedule.
        UsageError: If `mixing` is not of the form `NAME` or `NAME:key=value,…`.
    """
    return schedule if mixing == "auto" else _cached_weighted_builder(schedule.nodes)(schedule, mixing)


def drift_warning(schedule: Schedule) -> str:
    """Return a warning if the mixing weights do not preserve the network average, or an empty string if they do.

    If the topology is resampled every round, only the first few rounds are checked.

    Raises:
        TopologyError: If the topology is directed with unequal degrees and no weights, and is not marked as drifting.
    """
    exact = schedule.settled_after is not None  # all nodes reach the exact average, so no round needs checking
    for round in range(0 if exact else schedule.period or _NUM_CHECKED_ROUNDS):
        topology = schedule.at(round)
        if not topology.doubly_stochastic:
            column_sums = mixing_csr(topology).sum(axis=0)
            min_sum, max_sum = (f"{value:.3g}" for value in (np.min(column_sums), np.max(column_sums)))
            return (
                f"the mixing weights of topology {schedule.name!r} do not preserve the average of the models: in "
                f"round {round + 1}, the total weight given to a peer's model ranges from {min_sum} to {max_sum} "
                "instead of being 1, so the consensus model drifts away from the average"
            )
    return ""


def metropolis(schedule: Schedule) -> Schedule:
    """Weight each edge by 1 / (1 + the larger degree of its nodes), which is doubly stochastic if undirected.

    Source: Xiao and Boyd, "Fast linear iterations for distributed averaging", 2004, section 4.
    """
    return _reweight_rounds(schedule, lambda topology: _without_weights(_check_undirected(topology, "metropolis")))


def max_degree(schedule: Schedule) -> Schedule:
    """Weight each edge by 1 / (1 + the maximum degree), which is doubly stochastic if in- and out-degrees match.

    Source: Xiao and Boyd, "Fast linear iterations for distributed averaging", 2004, section 4.
    """

    def reweight(topology: Topology) -> Topology:
        # Reject a random schedule that allows drift immediately, even if its first round happens to be balanced.
        may_drift = schedule.period is None and topology.drifting
        if may_drift or not np.array_equal(topology.degrees, topology.out_degrees):
            raise TopologyError(
                "mixing method 'max-degree' would not preserve the average of the models on topology "
                f"{topology.name!r}, where some nodes send more models than they receive. "
                "Use --mixing uniform"
                " to accept the drift, or choose an undirected topology."
            )
        return _with_constant_weight(topology, 1 / (1 + int(topology.degrees.max())))

    return _reweight_rounds(schedule, reweight)


def uniform(schedule: Schedule) -> Schedule:
    """Weight each received model by 1 / (1 + the receiver's degree). The network average drifts if degrees differ."""

    def reweight(topology: Topology) -> Topology:
        if topology.regular:
            return _with_constant_weight(topology, 1 / (1 + int(topology.degrees[0])))
        if topology.directed:
            return Topology(topology.name, topology.nodes, topology.pairs, True, drifting=True)
        values = 1 / (1 + topology.degrees[topology.pairs[:, ::-1]])
        return Topology.from_weighted_edges(topology.name, topology.nodes, topology.pairs, values, drifting=True)

    return _reweight_rounds(schedule, reweight)


def lazy(schedule: Schedule, keep: float = 0.5) -> Schedule:
    """Keep a fraction `keep` of each node's model and mix the rest with the `auto` weights W: (I + W) / 2 by default.

    If `keep` is at least 0.5, no eigenvalue is negative.
    """
    if not 0 <= keep < 1:
        raise TopologyError(
            f"mixing method 'lazy' has an invalid option, keep={keep}. Use a fraction that is at least 0 and less "
            "than 1, such as 0.5."
        )

    def reweight(topology: Topology) -> Topology:
        values = (1 - keep) * _link_weights(topology)
        return _with_link_weights(topology, values)

    return _reweight_rounds(schedule, reweight)


def best_constant(schedule: Schedule) -> Schedule:
    """Weight all edges by 2 / (λ₂ + λₙ), using the Laplacian's eigenvalues. No other constant weight mixes faster.

    Source: Xiao and Boyd, "Fast linear iterations for distributed averaging", 2004, section 4.1.
    """

    if schedule.period is None:
        raise TopologyError(
            f"mixing method 'best-constant' needs a connected graph in every round, but topology {schedule.name!r} is "
            "resampled every round and may be disconnected. "
            "Use --mixing auto"
            ", or choose a static or periodic topology."
        )

    def reweight(topology: Topology) -> Topology:
        eigenvalues = _laplacian_eigenvalues(topology, "best-constant")
        return _with_constant_weight(topology, 2 / (eigenvalues[1] + eigenvalues[-1]) if topology.nodes > 1 else 0.0)

    return _reweight_rounds(schedule, reweight)


def finite_time(schedule: Schedule) -> Schedule:
    """Mix with I − L/λ, using one distinct eigenvalue λ of the Laplacian L per round, to reach exact consensus.

    To keep rounding errors small, the eigenvalues are used in Leja order, where each is as far as possible from the
    previous ones. Raises `TopologyError` if the errors are still too large, for example when the degrees vary widely.

    Source: Sandryhaila, Kar and Moura, "Finite-time distributed consensus through graph filters", 2014; Reichel,
    "Newton interpolation at Leja points", 1990.
    """
    if not schedule.static:
        raise TopologyError(
            f"mixing method 'finite-time' needs a static topology, but {schedule.name!r} changes between rounds. "
            "Use --mixing auto."
        )
    topology = schedule.at(0)
    if topology.nodes == 1:
        return schedule
    from p2pfl.graphs.spectra import distinct_eigenvalues  # only this method needs SciPy's solvers

    # The topology is connected, so only the first eigenvalue is 0.
    order = leja_order(distinct_eigenvalues(_laplacian_eigenvalues(topology, "finite-time")[1:]))
    rounding_error = _estimate_rounding_error(order)
    if rounding_error > _MAX_ROUNDING_ERROR:
        raise TopologyError(
            f"mixing method 'finite-time' would not be exact on topology {topology.name!r}, because its {len(order)} "
            f"rounds amplify rounding errors to a relative error of about {rounding_error:.0e}. "
            "Use --mixing best-constant."
        )
    return Schedule(
        schedule.name,
        schedule.nodes,
        len(order),
        lambda round: _with_constant_weight(topology, 1 / order[round]),
        len(order),
    )


def supports_finite_time(topology: Topology) -> bool:
    """Return whether `finite-time` mixing supports the topology.

    The topology must be undirected, connected and small enough, and the rounding errors must stay small.
    """
    try:
        finite_time(Schedule.from_topology(topology))
    except TopologyError:
        return False
    return True


def leja_order(points: list[float]) -> list[float]:
    """Sort points in Leja order, where each point maximizes the product of its distances to the earlier points.

    The largest point comes first, and ties go to the smallest point. Ties must not depend on rounding, because peers
    with different processors compute the order independently and must use the same weights in each round.
    """
    remaining = np.sort(np.array(points, dtype=np.float64))
    log_products = np.zeros(len(remaining))  # log of each point's product of distances to the selected points
    ordered: list[float] = []
    while len(remaining):
        index = int(np.flatnonzero(log_products > log_products.max() - _LEJA_TIE_TOLERANCE)[0]) if ordered else -1
        ordered.append(float(remaining[index]))
        remaining, log_products = np.delete(remaining, index), np.delete(log_products, index)
        log_products += np.log(np.abs(remaining - ordered[-1]))
    return ordered


def _estimate_rounding_error(order: list[float]) -> float:
    """Estimate the relative rounding error of `finite-time` mixing for a given order of eigenvalues.

    An error in the direction of eigenvalue λ grows by a factor of |1 − λ/λₖ| per round, until the round that uses λ.
    """
    points = np.array(order)
    factors = np.abs(1 - points / points[:, np.newaxis])  # one row per round
    with np.errstate(divide="ignore"):  # each eigenvalue's factor is 0 in its own round
        logarithms = np.log(factors)
    before = np.cumsum(logarithms, axis=0).max(axis=1)
    after = np.cumsum(logarithms[::-1], axis=0)[::-1].max(axis=1)
    worst = max(0.0, float(before.max()), float(after.max()), float((before[:-1] + after[1:]).max(initial=0)))
    return float(np.exp(min(worst, 700.0)) * np.finfo(np.float64).eps)


_MIXING_METHODS: Mapping[str, Callable[..., Schedule]] = {
    "auto": lambda schedule: schedule,
    "metropolis": metropolis,
    "max-degree": max_degree,
    "uniform": uniform,
    "lazy": lazy,
    "best-constant": best_constant,
    "finite-time": finite_time,
}
MIXING_METHODS = tuple(_MIXING_METHODS)
SIGNED_MIXING_METHODS = ("best-constant", "finite-time")  # methods that may give some nodes a zero or negative weight


def _build_weighted_schedule(schedule: Schedule, mixing: str) -> Schedule:
    parsed = parse(mixing)
    if parsed.name not in _MIXING_METHODS:
        matches = get_close_matches(parsed.name.lower(), MIXING_METHODS, n=1)
        suggestion = f". Did you mean {matches[0]!r}?" if matches else "."
        raise TopologyError(
            f"unknown mixing method {parsed.name!r}{suggestion} Available methods: {', '.join(MIXING_METHODS)}."
        )
    options = dict(list(inspect.signature(_MIXING_METHODS[parsed.name]).parameters.items())[1:])  # skip `schedule`
    values = convert_options("mixing method", parsed, options, TopologyError)
    return replace(
        _MIXING_METHODS[parsed.name](schedule, **values),
        origin=(apply_mixing_method, (schedule, mixing)),
        reseat=(lambda seats: apply_mixing_method(schedule.for_seats(seats), mixing)) if schedule.reseat else None,
    )


_cached_weighted_builder = cache_schedules(_build_weighted_schedule)


def _reweight_rounds(schedule: Schedule, reweight: Callable[[Topology], Topology]) -> Schedule:
    """Apply `reweight` to the topology of every round of a schedule, keeping `settled_after` if no weight changes."""
    settled = schedule.settled_after
    for round in range(schedule.period or 1):  # this also raises early if a topology is unsupported
        before, after = schedule.at(round), reweight(schedule.at(round))
        if settled is not None and not _have_equal_weights(before, after):
            settled = None
    reweighted = Schedule(
        schedule.name, schedule.nodes, schedule.period, lambda round: reweight(schedule.at(round)), settled
    )
    return reweighted if settled is not None else reweighted.with_exact_consensus_rounds()


def _have_equal_weights(first: Topology, second: Topology) -> bool:
    return bool(first.doubly_stochastic and np.abs(_link_weights(first) - _link_weights(second)).max(initial=0) < 1e-15)


def _link_weights(topology: Topology) -> Floats:
    """Compute the mixing weight of each link in `topology.links`, with shape [arcs]."""
    matrix = mixing_csr(topology).tocoo()
    values: Floats = matrix.data[matrix.row != matrix.col]
    return values


def _with_link_weights(topology: Topology, values: Floats) -> Topology:
    """Return a copy of the topology with new link weights, specified in the order of `topology.links`, [arcs]."""
    self_weights = 1 - np.bincount(topology.links[:, 0], weights=values, minlength=topology.nodes)
    node_ids = np.arange(topology.nodes)
    rows = np.column_stack([topology.links, values])
    table = np.concatenate([rows, np.column_stack([node_ids, node_ids, self_weights])])
    return Topology(topology.name, topology.nodes, topology.pairs, topology.directed, table, topology.drifting)


def _with_constant_weight(topology: Topology, weight: float) -> Topology:
    values = np.full(len(topology.pairs), weight)
    return Topology.from_weighted_edges(topology.name, topology.nodes, topology.pairs, values, topology.directed)


def _without_weights(topology: Topology) -> Topology:
    """Return a copy of the topology without explicit mixing weights."""
    return Topology(topology.name, topology.nodes, topology.pairs, topology.directed)


def _check_undirected(topology: Topology, method: str) -> Topology:
    if topology.directed:
        raise TopologyError(
            f"mixing method {method!r} needs an undirected topology, but {topology.name!r} is directed. Use "
            "--mixing auto or --mixing uniform."
        )
    return topology


def _laplacian_eigenvalues(topology: Topology, method: str) -> Floats:
    """Compute all eigenvalues of the topology's graph Laplacian in ascending order, starting with 0."""
    _check_undirected(topology, method)
    if topology.nodes > _MAX_DENSE_NODES:
        raise TopologyError(
            f"mixing method {method!r} computes all eigenvalues of the graph Laplacian, which is too slow for "
            f"{topology.nodes} nodes. Use at most {_MAX_DENSE_NODES} nodes, "
            "or use --mixing metropolis."
        )
    if not topology.connected:
        raise TopologyError(
            f"mixing method {method!r} needs a connected graph in every round, but a round of topology "
            f"{topology.name!r} is disconnected. "
            "Use --mixing auto."
        )
    laplacian = np.diag(topology.degrees.astype(np.float64))
    laplacian[topology.links[:, 0], topology.links[:, 1]] = -1
    return np.asarray(np.linalg.eigvalsh(laplacian), dtype=np.float64)
