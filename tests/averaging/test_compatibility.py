"""Tests that an algorithm's requirements on topology and mixing weights are checked before a run starts."""

from typing import Any

import numpy as np
import pytest

from p2pfl.averaging.compatibility import topology_incompatibility
from p2pfl.averaging.method import Method, make_method
from p2pfl.averaging.robust.named import make_rule
from p2pfl.averaging.robust.rule import Rule
from p2pfl.graphs.named import schedule
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.graphs.weighting import apply_mixing_method
from tests.support.messages import mentions


def incompatibility(algorithm: str, topology: str, peers: int = 16, mixing: str = "auto") -> str:
    return topology_incompatibility(make_method(algorithm), apply_mixing_method(schedule(topology, peers, 0), mixing))


@pytest.mark.parametrize("topology", ["ring", "torus", "one-peer-exponential", "epidemic-local", "exponential"])
@pytest.mark.parametrize("algorithm", ["gossip", "quasi-global-momentum", "push-sum"])
def test_unrestricted_algorithms_accept_any_topology(algorithm: str, topology: str) -> None:
    assert incompatibility(algorithm, topology) == ""


def test_d2_needs_eigenvalues_above_minus_one_third() -> None:
    assert incompatibility("d2", "ring", 25) == ""  # the smallest eigenvalue is -0.3281
    assert "the eigenvalue -0.333" in incompatibility("d2", "ring", 16)  # exactly on the bound, up to rounding
    assert mentions(
        incompatibility("d2", "torus"),
        "d2",
        "torus:rows=4,cols=4",
        "eigenvalue -0.600",
        "-1/3",
        "exact-diffusion",
        "--mixing lazy",
    )
    assert incompatibility("d2", "torus", mixing="lazy") == incompatibility("exact-diffusion", "torus") == ""


@pytest.mark.parametrize("algorithm", ["d2", "exact-diffusion", "chebyshev"])
def test_symmetric_algorithms_need_static_symmetric_weights(algorithm: str) -> None:
    assert mentions(incompatibility(algorithm, "base:k=1"), "changes", "round")
    assert "needs symmetric mixing weights" in incompatibility(algorithm, "exponential")
    assert "needs symmetric mixing weights" in incompatibility(algorithm, "star", mixing="uniform")


@pytest.mark.parametrize("algorithm", ["gradient-tracking", "momentum-tracking"])
def test_tracking_needs_weights_that_preserve_average(algorithm: str) -> None:
    assert incompatibility(algorithm, "one-peer-exponential") == incompatibility(algorithm, "epidemic-oracle:s=4") == ""
    assert "preserve the average" in incompatibility(algorithm, "epidemic-local")
    assert "preserve the average" in incompatibility(algorithm, "star", mixing="uniform")


def test_relay_needs_tree_topology() -> None:
    assert (
        incompatibility("relay", "chain") == incompatibility("relay", "star") == incompatibility("relay", "tree") == ""
    )
    assert mentions(incompatibility("relay", "ring"), "relay", "ring", "chain", "star", "tree")
    assert "needs a static tree" in incompatibility("relay", "one-peer-hypercube")
    parts = Topology("parts", 5, ((0, 1), (1, 2), (0, 2), (3, 4)))  # disconnected, but with as many edges as a tree
    assert "needs a static tree" in topology_incompatibility(make_method("relay"), Schedule.from_topology(parts))


def test_push_sum_needs_strongly_connected_topology() -> None:
    with_sink_node = Schedule.from_topology(Topology("a tail", 4, ((0, 1), (1, 2), (2, 0), (0, 3)), directed=True))
    assert mentions(topology_incompatibility(make_method("push-sum"), with_sink_node), "push-sum", "path", "a tail")


def test_chebyshev_needs_connected_topology() -> None:
    parts = Schedule.from_topology(Topology("parts", 4, ((0, 1), (2, 3))))
    assert "needs a connected topology" in topology_incompatibility(make_method("chebyshev"), parts)
    assert topology_incompatibility(make_method("gossip"), parts) == ""


def test_topology_without_valid_weights_is_reported() -> None:
    uneven = Schedule.from_topology(Topology("uneven", 3, ((0, 1), (1, 2), (2, 0), (0, 2)), directed=True))
    assert "different degrees" in topology_incompatibility(make_method("gradient-tracking"), uneven)
    assert topology_incompatibility(make_method("push-sum"), uneven) == ""


def test_robust_rules_need_positive_weights() -> None:
    arcs = np.array([(a, b) for a in range(4) for b in range(a)])
    topology = Topology.from_weighted_edges("uneven", 4, arcs, np.array([0.5, 0.5, 0.2, 0.2, 0.2, 0.2]))
    plain, robust = make_method(), Method(make_method().algorithm, rule=make_rule("clip"))
    assert topology_incompatibility(plain, Schedule.from_topology(topology)) == ""
    assert mentions(
        topology_incompatibility(robust, Schedule.from_topology(topology)),
        "robust rule clip",
        "positive mixing weights",
        "uneven",
        "--mixing metropolis",
        "--robust mean",
    )
    assert topology_incompatibility(robust, schedule("complete", 4, 0)) == ""


def test_rule_is_checked_against_smallest_neighborhood() -> None:
    empty_fields: dict[str, Any] = dict.fromkeys(Rule.__dataclass_fields__)
    few = Rule(
        **{**empty_fields, "name": "few", "objection": lambda few, peers: f"{few} of {peers} are few" * (few < 3)}
    )
    method = Method(make_method().algorithm, rule=few)
    assert topology_incompatibility(method, schedule("grid", 16, 0)) == "2 of 16 are few"
    assert topology_incompatibility(method, schedule("torus", 16, 0)) == ""
    assert topology_incompatibility(method, Schedule.from_topology(Topology("nobody", 3, ()))) == ""
