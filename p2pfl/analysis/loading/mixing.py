"""Reconstructs how the peers of a run averaged: with which weights, and whether the theory of gossip applies."""

from typing import TYPE_CHECKING

import numpy as np

from p2pfl.analysis.loading.fallbacks import find_fallbacks
from p2pfl.analysis.loading.interface import Measured, is_simulated, member_lists, members, sample_counts, schedule_of
from p2pfl.errors import TopologyError, UsageError
from p2pfl.graphs.mixing import mixing_csr, mixing_values
from p2pfl.graphs.sample_weighting import fedavg_weights, sample_weights_csr
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.specs import plugins

if TYPE_CHECKING:
    from p2pfl.averaging.method import Method

_SAMPLED_ROUNDS = 5  # of a topology that is resampled every round


def method_of(run: Measured) -> "Method | None":
    """Return a run's averaging method, or None if it needs custom code, which analyzing a run must not import."""
    recipe = run.recipe
    if plugins.unregistered_functions([recipe.algorithm, recipe.compressor, recipe.robust]):
        return None
    try:
        return recipe.method
    except UsageError:
        return None


def is_plain_averaging(run: Measured) -> bool:
    """Return whether a round multiplies the trained models by the mixing matrix, as the predictions assume."""
    method = method_of(run)
    return method is not None and method.plain and method.algorithm.exchange == "average"


def has_mixing_matrix(run: Measured, schedule: Schedule) -> bool:
    """Return whether the peers applied a topology's own weights. Push-sum does so only if all degrees are equal."""
    graphs = [schedule.at(round) for round in range(schedule.period or _SAMPLED_ROUNDS)]
    method = method_of(run)
    if method is not None and method.algorithm.exchange == "push":
        return all(graph.regular and graph.link_weights is None for graph in graphs)
    try:
        for graph in graphs:
            mixing_values(graph)
    except TopologyError:  # the graph suits only push-sum, which custom code may be
        return False
    return True


def has_constant_members(run: Measured) -> bool:
    """Return whether no live peer joined or left. A simulation keeps its topology while peers are absent."""
    return is_simulated(run) or len({frozenset(names) for names in member_lists(run)}) <= 1


def mixing_schedule(run: Measured) -> Schedule | None:
    """Return the topology of a run with the mixing weights that its peers applied, or None if these are unknown.

    They are unknown if they depend on a sample count that was not recorded, or if a live run ended without some of its
    members, because the others then built a new graph. Adaptive weights change from round to round, and a fallback
    topology has its own.
    """
    schedule, recipe = schedule_of(run), run.recipe
    if schedule is None or run.summary.get("site_weights", {}).get("rule") == "adaptive":
        return None
    if find_fallbacks(run) or not has_mixing_matrix(run, schedule):
        return None
    if not has_constant_members(run) and len(member_lists(run)[-1]) != schedule.nodes:
        return None
    if recipe.weighting == "peers":
        return schedule
    if method_of(run) is None:
        return None
    weigh, counts = recipe.sample_weight_fn, sample_counts(run)
    if weigh is None:
        return schedule
    if counts is None:
        return None
    sizes = counts.to_numpy().sum(axis=1)
    if len(set(sizes)) == 1:
        return schedule

    def draw(round: int) -> Topology:
        return Topology.from_matrix(sample_weights_csr(weigh, schedule.at(round), sizes), schedule.name)

    return Schedule(schedule.name, schedule.nodes, schedule.period, draw)


def is_complete_graph(run: Measured) -> bool:
    """Return whether every peer is a neighbor of every other peer in all rounds, as in a ring of two or three."""
    schedule = schedule_of(run)
    if schedule is None or not schedule.static:
        return False
    return len(schedule.at(0).links) == schedule.nodes * (schedule.nodes - 1)


def averages_exactly(run: Measured) -> bool:
    """Return whether the mixing weights give all peers the same average in every round."""
    if not is_complete_graph(run):
        return False
    if method_of(run) is not None and run.recipe.sample_weight_fn is fedavg_weights:
        return True
    schedule = mixing_schedule(run) if run.recipe.weighting == "examples" else schedule_of(run)
    if schedule is None or schedule.nodes != len(members(run)):
        return False
    matrix = mixing_csr(schedule.at(0)).toarray()
    return np.allclose(matrix, matrix[0], rtol=1e-9, atol=0)
