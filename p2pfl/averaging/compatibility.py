"""Checks before a run that an averaging method is compatible with the topology and its mixing weights."""

import re
from collections.abc import Callable, Mapping
from functools import lru_cache

import numpy as np
import torch

from p2pfl.averaging.algorithms.algorithm import LocalResult
from p2pfl.averaging.compression.named import make_compressor
from p2pfl.averaging.method import Method
from p2pfl.errors import TopologyError
from p2pfl.graphs.mixing import mixing_csr, push_sum_csr
from p2pfl.graphs.sample_weighting import check_supports_sample_weighting
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.weighting import drift_warning
from p2pfl.vectors.layout import ModelLayout

_ROUNDS_TO_CHECK = 4  # rounds checked if the topology is resampled every round
_STABILITY_ROUNDS = 1000  # rounds of the stability test, enough to detect a growth of 0.3% per round
_STABILITY_GRAPHS = 50  # graphs that the stability test cycles through if the topology is resampled every round
_STABILITY_VALUES = 16  # values per peer in the stability test if each is averaged in different rounds
_MAX_GROWTH = 10.0  # factor by which differences between peers may grow in the stability test


@lru_cache(maxsize=64)
def topology_incompatibility(method: Method, schedule: Schedule) -> str:
    """Return an error message if the averaging method cannot run on the topology, or an empty string if it can.

    If the topology is resampled every round, only the first few rounds are checked.
    """
    name = method.algorithm.name.partition(":")[0]
    try:
        if method.by_examples and not method.multiplied:
            for round in range(schedule.period or _ROUNDS_TO_CHECK):
                check_supports_sample_weighting(schedule.at(round))
        if name == "outer-momentum" and (problem := _check_stable(method, schedule)):
            return problem
        return _TOPOLOGY_CHECKS.get(name, _no_requirement)(name, schedule) or _check_robust_rule(method, schedule)
    except TopologyError as error:
        return f"{name}: {error}"


def _no_requirement(name: str, schedule: Schedule) -> str:
    return ""


def _check_symmetric(name: str, schedule: Schedule) -> str:
    """Return an error message unless the mixing weights are symmetric and the same in every round."""
    if not schedule.static:
        return (
            f"{name} needs a static topology, but {schedule.name} changes every round. "
            "Use --topology ring, torus or exponential-symmetric, or use --algorithm gradient-tracking."
        )
    from p2pfl.graphs.spectra import is_symmetric

    if not is_symmetric(mixing_csr(schedule.at(0))):
        return (
            f"{name} needs symmetric mixing weights, but the weights of topology {schedule.name} are not symmetric. "
            "Use an undirected topology with --mixing metropolis, or use --algorithm push-sum or "
            "gradient-tracking."
        )
    return ""


def _check_d2(name: str, schedule: Schedule) -> str:
    problem = _check_symmetric(name, schedule)
    if problem:
        return problem
    from p2pfl.graphs.spectra import lowest_eigenvalue

    lowest = lowest_eigenvalue(mixing_csr(schedule.at(0)))
    if lowest < -1 / 3 + 1e-9 * schedule.nodes:  # exactly -1/3 fails too, so allow for rounding error
        return (
            f"{name} diverges on topology {schedule.name}: the mixing matrix has the eigenvalue {lowest:.3f}, but all "
            "eigenvalues must be above -1/3. "
            "Use --mixing lazy or --algorithm exact-diffusion."
        )
    return ""


def _check_stable(method: Method, schedule: Schedule) -> str:
    """Return an error message if the outer step makes differences between the peers' models grow.

    The test averages one random number per peer without training, as in a direction in which the loss is flat. With
    `random-k`, a value is averaged only in random rounds, which acts like a changing topology.
    """
    algorithm = method.algorithm
    fraction = _random_fraction(method.compressor)
    rng = np.random.default_rng(0)
    width = 1 if fraction == 1 else _STABILITY_VALUES
    graphs = min(schedule.period or _STABILITY_GRAPHS, _STABILITY_ROUNDS)
    matrices = [mixing_csr(schedule.at(round)) for round in range(graphs)]
    values = torch.from_numpy(rng.normal(size=(schedule.nodes, width)))
    memory = algorithm.begin(values)
    for round in range(_STABILITY_ROUNDS):
        is_sent = rng.random(width) < fraction
        mixed = torch.from_numpy(np.where(is_sent, matrices[round % graphs] @ values.numpy(), values.numpy()))
        values, memory = algorithm.update(LocalResult(values, values, 1), (values,), (mixed,), memory)
        if values.std(correction=0) + memory["momentum"].std(correction=0) < 1e-12:  # saves time on dense graphs
            break
    if values.std(dim=0, correction=0).max() < _MAX_GROWTH:
        return ""
    alternative = "use a static, undirected topology" if fraction == 1 else "raise the fraction of random-k"
    return (
        f"{algorithm.name} diverges on topology {schedule.name} with {schedule.nodes} peers: the outer step amplifies "
        "the differences between their models. Lower its options lr and momentum, as in "
        "--algorithm outer-momentum:lr=0.7,momentum=0.5"
        f", or {alternative}."
    )


def _random_fraction(compressor_spec: str) -> float:
    """Return the fraction of values that `random-k` sends in a round, or 1 for any other compressor."""
    compressor = make_compressor(compressor_spec, ModelLayout((("weight", (8, 8)),)))  # as in `make_method`
    found = compressor and re.match(r"random-k:fraction=([^,]+)", compressor.name)
    return float(found[1]) if found else 1.0


def _check_chebyshev(name: str, schedule: Schedule) -> str:
    problem = _check_symmetric(name, schedule)
    if not problem and not schedule.at(0).connected:
        return (
            f"{name} needs a connected topology, but {schedule.name} is disconnected. Add links to the topology, or "
            "use --algorithm gossip."
        )
    return problem


def _check_preserves_average(name: str, schedule: Schedule) -> str:
    """Return an error message unless the mixing weights preserve the average of all peers' models."""
    warning = drift_warning(schedule)
    return warning and (
        f"{name} needs mixing weights that preserve the average of the models, but the weights of topology "
        f"{schedule.name} do not. "
        "Use an undirected topology with --mixing metropolis, or use --algorithm push-sum."
    )


def _check_strongly_connected(name: str, schedule: Schedule) -> str:
    """Return an error message unless every peer can reach every other within one period of the topology.

    In push-sum, a peer without incoming links would give away all of its weight.
    """
    if schedule.period is None:
        return ""
    from scipy.sparse.csgraph import connected_components

    links = sum(push_sum_csr(schedule.at(round)) for round in range(schedule.period))
    component_count, _ = connected_components(links, directed=True, connection="strong")
    return (
        ""
        if component_count == 1
        else f"{name} needs a path from every peer to every other, but topology {schedule.name} is not strongly "
        "connected. Add links to the topology."
    )


def _check_tree(name: str, schedule: Schedule) -> str:
    """Return an error message unless the topology is a tree that is the same in every round."""
    topology = schedule.at(0)
    if schedule.static and not topology.directed and topology.connected and len(topology.pairs) == topology.nodes - 1:
        return ""
    return f"{name} needs a static tree topology, but {schedule.name} is not one. Use --topology chain, star or tree."


_TOPOLOGY_CHECKS: Mapping[str, Callable[[str, Schedule], str]] = {
    "d2": _check_d2,
    "exact-diffusion": _check_symmetric,
    "choco": _check_symmetric,
    "chebyshev": _check_chebyshev,
    "gradient-tracking": _check_preserves_average,
    "momentum-tracking": _check_preserves_average,
    "push-sum": _check_strongly_connected,
    "relay": _check_tree,
}


def _check_robust_rule(method: Method, schedule: Schedule) -> str:
    """Return an error message if the robust rule has too few neighbors or the mixing weights are not positive.

    Peers without neighbors are ignored, because they cannot be attacked.
    """
    if method.rule is None:
        return ""
    topologies = [schedule.at(round) for round in range(schedule.period or _ROUNDS_TO_CHECK)]
    min_degrees = [
        int(topology.degrees[topology.degrees > 0].min()) for topology in topologies if topology.degrees.any()
    ]
    if not min_degrees or (problem := method.rule.objection(min(min_degrees), schedule.nodes)):
        return problem if min_degrees else ""
    for weights in map(mixing_csr, topologies):
        if min(weights.diagonal().min(), weights.data.min()) <= 0:
            return (
                f"robust rule {method.rule.name} needs positive mixing weights, but topology {schedule.name} has zero "
                "or negative weights. "
                "Use --mixing metropolis, or disable the rule with --robust mean."
            )
    return ""
