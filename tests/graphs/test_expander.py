"""Tests for the expander topology, whose edges follow the members' seats."""

import pickle

import pytest

from p2pfl.errors import TopologyError
from p2pfl.graphs.named import build, schedule
from p2pfl.graphs.spectra import second_eigenvalue_modulus
from p2pfl.graphs.weighting import apply_mixing_method
from tests.benchmarks.expander import links, new_edges_per_leave
from tests.support.messages import naming


def test_graph_is_pinned() -> None:
    assert build("expander", 12).sources(0) == (2, 5, 6, 7, 9)
    assert schedule("expander:seed=1", 12).for_seats(tuple("abcdefghijkl")).at(0).sources(0) == (3, 4, 6, 7, 10)


@pytest.mark.parametrize("k", [2, 4, 8])
def test_every_node_has_at_least_k_neighbors_or_all_others(k: int) -> None:
    for nodes in (*range(1, 30), 100):
        topology = build(f"expander:k={k}", nodes)
        assert topology.connected
        assert topology.degrees.min() >= min(k, nodes - 1)
        assert topology.degrees.mean() < k + 1


@pytest.mark.parametrize(("k", "fix"), [(3, "k=4"), (0, "k=2"), (1, "k=2")])
def test_odd_or_tiny_k_is_rejected(k: int, fix: str) -> None:
    with pytest.raises(TopologyError, match=naming("even", fix)):
        build(f"expander:k={k}", 20)


def test_edges_depend_on_the_seats_but_not_on_their_order() -> None:
    seats = tuple(map(str, range(14)))
    assert links("expander:k=8", seats) == links("expander:k=8", seats[::-1]) != links("expander:k=8,seed=1", seats)
    assert schedule("expander", 14).for_seats(seats).at(0) == build("expander", 14)


@pytest.mark.exhaustive
def test_any_leave_among_256_adds_only_a_few_edges() -> None:
    new_edges = new_edges_per_leave("expander:k=4", 256)
    assert max(new_edges) <= 5
    assert sum(new_edges) / 256 < 2.2


def test_spectral_gap_is_close_to_that_of_a_random_regular_graph() -> None:
    expander, regular = (1 - second_eigenvalue_modulus(build(name, 256)) for name in ("expander", "random-regular"))
    assert expander > 0.85 * regular


def test_mixing_weights_follow_the_seats_also_in_another_process() -> None:
    seats, plain = tuple("abcdefghijkl"), schedule("expander", 12)
    lazy = pickle.loads(pickle.dumps(apply_mixing_method(plain, "lazy"))).for_seats(seats).at(0)
    assert lazy.edges == plain.for_seats(seats).at(0).edges != plain.at(0).edges
    assert max(lazy.link_weights) == pytest.approx(0.1)


def test_members_with_the_same_seat_still_mix_well() -> None:
    topology = schedule("expander", 64).for_seats(("laptop",) * 64).at(0)
    assert 1 - second_eigenvalue_modulus(topology) > 0.08
