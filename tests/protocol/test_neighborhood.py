"""Tests for the fallback topology that is used when the requested one does not support the current member count."""

import pytest

from p2pfl.errors import RecipeError, TopologyError
from p2pfl.graphs.named import build
from p2pfl.graphs.named import schedule as named
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.membership.table import RoundView
from p2pfl.protocol.messages import MemberRecord
from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.protocol.rounds.neighborhood import (
    Neighborhood,
    Neighbors,
    many_links_warning,
    why_cannot_start,
    why_sums_are_unsafe,
)
from p2pfl.protocol.rounds.placement import relabel_nodes
from p2pfl.recipe.from_settings import RequestedSettings, build_network_recipe
from p2pfl.recipe.protocol_rules import build_protocol_rules
from tests.support.messages import mentions, naming

PETERSEN = "graph:edges=0-1/1-2/2-3/3-4/4-0/0-5/1-6/2-7/3-8/4-9/5-7/7-9/9-6/6-8/8-5"


def view_of(peers: int) -> RoundView:
    """Return a view with the given number of members."""
    return RoundView(tuple(MemberRecord(f"p{seat}", str(seat), f"n{seat}", state="member") for seat in range(peers)))


def all_neighbors(peers: int, **settings: str | bool) -> list[Neighbors]:
    """Return the neighbors of each member in a network of the given size."""
    view, rules = view_of(peers), build_protocol_rules(build_network_recipe(settings))
    return [Neighborhood(member.peer, rules).neighbors_at(view, 3) for member in view.members]


@pytest.mark.parametrize(
    ("settings", "supported_peers", "peers", "fallback", "facts"),
    [
        ({"topology": "torus"}, 6, 5, "ring", ("torus", "5 peers")),
        ({"topology": "random-regular:k=3", "robust": "median"}, 6, 5, "complete", ("k=3",)),
        ({"topology": "graph:edges=0-1/1-2/1-3", "algorithm": "relay"}, 4, 3, "chain", ("node 3 is out of range",)),
    ],
)
def test_fallback_is_first_topology_that_algorithm_supports(
    settings: dict[str, str], supported_peers: int, peers: int, fallback: str, facts: tuple[str, ...]
) -> None:
    assert {entry.warning for entry in all_neighbors(supported_peers, **settings)} == {""}
    results = all_neighbors(peers, **settings)
    assert {entry.topology.name for entry in results} == {fallback}
    (warning,) = {entry.warning for entry in results}
    assert mentions(warning, *facts)
    assert mentions(warning, f"{peers} peers", fallback)


def test_warning_reports_no_averaging_if_no_topology_has_enough_neighbors() -> None:
    (warning,) = {entry.warning for entry in all_neighbors(3, topology="complete", robust="median")}
    assert mentions(warning, "has only 2")
    assert mentions(warning, "3 peers", "own model")
    assert all_neighbors(1, topology="complete", robust="median")[0].warning == ""


@pytest.mark.parametrize(
    ("topology", "supported_peers", "peers", "degree"),
    [
        ("random-regular:k=5", 100, 99, 6),  # an odd number of peers cannot have an odd degree
        ("hypercube", 64, 63, 6),
        ("hypercube", 64, 62, 6),
        ("torus", 96, 97, 4),
        ("torus", 16, 14, 3),  # two rows
        (PETERSEN, 10, 4, 3),  # defined for only one number of peers
    ],
)
@pytest.mark.parametrize("robust", ["mean", "nnm+trimmed-mean"])
def test_fallback_keeps_similar_degree(
    topology: str, supported_peers: int, peers: int, degree: int, robust: str
) -> None:
    assert all_neighbors(supported_peers, topology=topology, robust=robust)[0].warning == ""
    results = all_neighbors(peers, topology=topology, robust=robust)
    assert {len(entry.sources) for entry in results} == {degree}
    assert len({entry.topology for entry in results}) == 1
    assert results[0].topology.connected


def test_fallback_raises_degree_only_as_far_as_robust_rule_requires() -> None:
    # two rows give 3 neighbors, but the rule needs 4
    results = all_neighbors(14, topology="torus", robust="trimmed-mean:attackers=2")
    assert {len(entry.sources) for entry in results} == {4}


@pytest.mark.parametrize(
    ("topology", "mixing", "peers", "degree", "facts"),
    [
        ("hypercube", "lazy", 62, 6, ("62 peers", "random-regular:k=6,seed=0")),
        ("hypercube", "auto", 62, 6, ("62 peers", "random-regular:k=6,seed=0", "mixing = lazy")),
        ("torus", "auto", 8, 3, ("8 peers", "torus:rows=2,cols=4", "mixing = lazy")),
        ("ring", "auto", 8, 2, ("8 peers", "ring", "mixing = lazy")),
    ],
)
def test_low_eigenvalues_change_weights_but_not_degree(
    topology: str, mixing: str, peers: int, degree: int, facts: tuple[str, ...]
) -> None:
    results = all_neighbors(peers, topology=topology, mixing=mixing, algorithm="d2")
    assert {len(entry.sources) for entry in results} == {degree}
    assert [entry.weights[entry.node] for entry in results] == pytest.approx([1 / 2 + 1 / 2 / (1 + degree)] * peers)
    fallback = results[0].warning.rpartition(". ")[2]
    assert mentions(fallback, *facts)
    assert mentions(fallback, "mixing") == (mixing != "lazy")


def test_unsupported_mixing_changes_weights_but_keeps_edges() -> None:
    result = all_neighbors(99, topology="grid", mixing="finite-time")[0]
    assert result.topology == build("grid", 99)
    assert "rounding" in result.warning
    assert mentions(result.warning, "99 peers", "grid:rows=9,cols=11", "mixing = auto")


@pytest.mark.parametrize(
    ("topology", "peers", "degree"),
    [
        ("random-regular:k=4", 4, 3),
        ("random-regular:k=5", 4, 3),
        ("random-regular:k=5", 7, 6),
        ("random-regular:k=5", 9, 6),
        ("random-regular:k=5", 19, 6),
        ("torus", 4, 3),  # the torus exists, but gives only 2 neighbors per peer
    ],
)
def test_secure_fallback_supports_secure_sums(topology: str, peers: int, degree: int) -> None:
    results = all_neighbors(peers, topology=topology, secure=True)
    assert {why_sums_are_unsafe(entry.topology, static=True) for entry in results} == {""}
    assert {len(entry.sources) for entry in results} == {degree}
    assert mentions(results[0].warning, f"{peers} peers", "fall back")


def test_unsupported_topology_is_checked_once_per_process() -> None:
    requested_sizes = []

    def schedule(nodes: int) -> Schedule:
        requested_sizes.append(nodes)
        raise TopologyError(f"none of {nodes}")

    rules = ProtocolRules(lambda nodes, round: schedule(nodes).at(round), rounds=0, min_peers=2, schedule=schedule)
    for peer in ("p0", "p1"):
        neighborhood = Neighborhood(peer, rules)
        for peers in (5, 4, 5):
            for round in range(3):
                assert mentions(
                    neighborhood.neighbors_at(view_of(peers), round).warning,
                    f"none of {peers}",
                    f"{peers} peers",
                    "ring",
                )
    assert requested_sizes == [5, 4]


def test_invalid_round_falls_back_to_ring_for_that_round_only() -> None:
    def topology(nodes: int, round: int) -> Topology:
        if round == 1:
            raise TopologyError("not in this round")
        return build("complete", nodes)

    rules = ProtocolRules(topology, rounds=0, min_peers=2, schedule=lambda nodes: named("complete", nodes))
    neighborhood = Neighborhood("p0", rules)
    names = [neighborhood.neighbors_at(view_of(5), round).topology.name for round in range(3)]
    assert names == ["complete", "ring", "complete"]


@pytest.mark.parametrize(
    ("settings", "is_placed"), [({}, False), ({}, True), ({"secure": True}, False), ({"algorithm": "d2"}, False)]
)
def test_expander_keeps_most_neighbors_when_a_member_leaves(settings: dict[str, str | bool], is_placed: bool) -> None:
    rules = build_protocol_rules(build_network_recipe({"topology": "expander", **settings}))
    before, order = view_of(40), (*range(7, 40), *range(7))
    after = RoundView(before.members[:9] + before.members[10:])
    neighborhood = Neighborhood("p0", rules, tuple(map(str, order)) if is_placed else ())
    old, new = (neighborhood.neighbors_at(view, 0) for view in (before, after))
    assert bool(new.warning) == ("algorithm" in settings)  # D2 falls back to lazy weights on the same edges
    assert old.topology.edges == relabel_nodes(build("expander", 40), order if is_placed else tuple(range(40))).edges
    added = {(after.seats[i], after.seats[j]) for i, j in new.topology.edges}
    assert len(added - {(str(i), str(j)) for i, j in old.topology.edges}) <= 4


def test_min_peers_above_the_member_limit_is_refused() -> None:
    assert RequestedSettings.from_arguments(min_peers=MAX_MEMBERS).settings == {"min_peers": MAX_MEMBERS}
    with pytest.raises(RecipeError, match=naming("--min-peers", str(MAX_MEMBERS), str(MAX_MEMBERS + 1))):
        RequestedSettings.from_arguments(min_peers=MAX_MEMBERS + 1)
    rules = build_protocol_rules(build_network_recipe({"min_peers": 10**9}))  # adopted from another peer
    assert mentions(why_cannot_start(rules, rules.min_peers, 0), str(MAX_MEMBERS))


@pytest.mark.parametrize("topology", ["complete", "star", "random-matching", "epidemic-local:s=1", "equi-dynamic"])
def test_topology_with_many_links_gets_one_warning_text_above_twelve_peers(topology: str) -> None:
    rules = build_protocol_rules(build_network_recipe({"topology": topology}))
    assert many_links_warning(rules, 12) == ""
    (warning,) = {many_links_warning(rules, peers) for peers in (13, 24, 130)}
    assert mentions(warning, "--topology expander:k=8")


@pytest.mark.parametrize("topology", ["ring", "torus", "expander:k=8", "exponential", "base", "one-peer-exponential"])
def test_sparse_topology_gets_no_link_warning(topology: str) -> None:
    rules = build_protocol_rules(build_network_recipe({"topology": topology}))
    assert {many_links_warning(rules, peers) for peers in (13, 24, 300)} == {""}


def test_link_warning_covers_a_graph_of_fixed_size_and_suits_the_algorithm() -> None:
    star = f"graph:edges={'/'.join(f'0-{leaf}' for leaf in range(1, 20))},of=20"
    rules = build_protocol_rules(build_network_recipe({"topology": star, "algorithm": "relay"}))
    assert mentions(many_links_warning(rules, 20), "--topology tree")
