from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.graphs.builders import ring
from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.protocol.rounds.progress import confirmed_round, max_plausible_round
from p2pfl.protocol.rounds.synchronous.pace import (
    RecentDurations,
    choose_next_round,
    majority_round_ahead,
    median_training_s,
    round_timeout_s,
    training_budget_s,
)

RULES = ProtocolRules(
    topology=lambda nodes, round: ring(nodes),
    rounds=10,
    min_peers=2,
    patience=3.0,
    min_deadline_s=2.0,
    max_wait_s=600.0,
)


@pytest.mark.parametrize(
    ("arrivals", "participants", "expected_s"),
    [
        ([], 1, 600.0),
        ([4.0], 1, 12.0),
        ([4.0], 2, 600.0),  # half is not a majority
        ([4.0, 1.0], 2, 12.0),
        ([4.0, 1.0], 4, 600.0),
        ([1.0, 2.0, 3.0], 5, 9.0),
        ([3.0, 1.0, 2.0], 5, 9.0),
        ([1.0, 2.0, 3.0, 50.0, 60.0], 5, 9.0),  # arrivals after the majority do not extend the timeout
        ([0.1, 0.2, 0.3], 5, 2.0),
    ],
)
def test_round_timeout_is_three_times_median_arrival(
    arrivals: list[float], participants: int, expected_s: float
) -> None:
    assert round_timeout_s(RULES, arrivals, participants) == expected_s


@pytest.mark.parametrize(
    ("arrivals", "typical_s", "expected_s"),
    [
        ([0.2, 0.1], 4.0, 12.0),  # a peer that is ahead delivered its share immediately
        ([5.0, 0.1], 4.0, 15.0),
        ([0.2, 0.1], 1e9, 600.0),
        ([900.0, 0.1], 4.0, 2700.0),
        ([0.2, 0.1], 0.0, 2.0),
    ],
)
def test_round_timeout_covers_typical_training_time_if_others_are_ahead(
    arrivals: list[float], typical_s: float, expected_s: float
) -> None:
    assert round_timeout_s(RULES, arrivals, 2, typical_training_s=typical_s) == expected_s


@pytest.mark.parametrize(
    ("local_training_s", "times", "reported_medians", "late_count", "expected_s"),
    [
        (None, [1.0], [], 0, None),
        (None, [1.0], [], 1, None),
        (10.0, [], [], 0, None),
        (10.0, [], [], 3, None),
        (3.0, [1.0], [], 0, None),  # within the neighbor's timeout
        (3.1, [1.0], [], 0, 1.0),
        (2.0, [0.2], [], 0, None),  # neighbors always wait at least two seconds
        (2.1, [0.2], [], 0, 0.2),
        (1.0, [1.0], [], 1, 0.5),  # late because it started late, not because it is slow
        (4.0, [0.3, 4.0], [], 0, None),  # one fast neighbor and one equally slow neighbor
        (4.0, [0.3, 0.3], [], 0, 0.3),  # neither neighbor has other neighbors
        (4.0, [0.3], [4.0], 0, None),  # one fast peer among many equally slow peers
        (10.0, [1.0, 10.0], [1.0, 10.0], 0, 1.0),  # two adjacent slow peers: half of the neighbors stop waiting
        (10.0, [2.0, 1.0, 9.0], [2.0, 1.0, 9.0], 0, 2.0),
        (10.0, [1.0, 1.0, 1.0], [9.0], 0, 1.0),  # only one neighbor has other neighbors
        (10.0, [1.0, 1.0], [1.0, 1.0], 1, 0.5),
        (1.0, [1.0, 1.0, 1.0], [1.0, 1.0, 1.0], 1, None),
        (10.0, [1.0, 1.0, 1.0], [1.0, 1.0, 1.0], 1, 1.0),
    ],
)
def test_training_budget_is_neighborhood_median_and_halves_if_late(
    local_training_s: float | None,
    times: Sequence[float],
    reported_medians: Sequence[float],
    late_count: int,
    expected_s: float | None,
) -> None:
    assert training_budget_s(RULES, local_training_s, times, reported_medians, len(times), late_count) == expected_s


@pytest.mark.parametrize(
    ("local_training_s", "reported", "late_count", "expected_s"),
    [
        (16.0, [0.0], 0, 1.0),
        (16.0, [0.0], 1, 1.0),  # also if that neighbor claims that shares were late
        (1.0, [0.0], 1, 1 / 16),
        (16.0, [0.0, 16.0], 0, 1.0),
        (16.0, [0.0, 0.5], 0, 0.5),  # a second neighbor reports a similar time
        (160.0, [1.0, 1.0], 0, 1.0),  # two matching reports are trusted
        (16.0, [0.0, 16.0, 16.0], 1, None),
        (16.0, [0.0, 2.0, 2.0], 0, 2.0),
        (16.0, [1e9, 2.0, 2.0], 0, 2.0),
    ],
)
def test_one_false_speed_report_reduces_training_by_bounded_factor(
    local_training_s: float, reported: Sequence[float], late_count: int, expected_s: float | None
) -> None:
    assert training_budget_s(RULES, local_training_s, reported, reported, len(reported), late_count) == expected_s


@pytest.mark.parametrize(
    ("local_training_s", "times", "expected_s"),
    [
        (None, [1.0, 1.0], 0.0),
        (4.0, [], 0.0),
        (4.0, [1.0], 0.0),  # a sole neighbor would learn nothing from the median
        (4.0, [1.0, 1.0], 1.0),
        (1.0, [4.0, 4.0], 4.0),
        (1.0, [1.0, 4.0, 4.0], 4.0),  # a round waits for more than half of the peers
        (1.0, [1e9, 4.0], 4.0),
    ],
)
def test_typical_training_time_is_median_of_participants(
    local_training_s: float | None, times: Sequence[float], expected_s: float
) -> None:
    assert median_training_s(local_training_s, times, len(times)) == expected_s


@pytest.mark.parametrize(
    ("local_training_s", "times", "neighbors", "expected_s"),
    [
        (1.0, [1.0], 2, 1.0),  # regardless of the other neighbor's time
        (1.0, [4.0], 2, 4.0),
        (1.0, [2.0], 3, 0.0),
        (1.0, [2.0, 3.0], 3, 3.0),
        (1.0, [2.0, 3.0], 1, 2.0),  # includes neighbors from earlier rounds
    ],
)
def test_neighbors_without_report_count_as_slow(
    local_training_s: float, times: Sequence[float], neighbors: int, expected_s: float
) -> None:
    assert median_training_s(local_training_s, times, neighbors) == expected_s


@pytest.mark.parametrize(
    ("known", "neighbors", "expected"),
    [
        ([], 0, 5),
        ([], 3, 5),
        ([9], 1, 9),
        ([9], 2, 5),  # half is not a majority
        ([9], 3, 5),
        ([5, 9], 3, 5),
        ([9, 7], 3, 7),
        ([9, 7, 8], 3, 8),
        ([7, 1 << 40], 2, 7),
        ([10**6, 10**6], 2, 70),  # capped at the latest plausible round
        ([69], 1, 69),
        ([71], 1, 70),
        ([3, 3], 2, 5),  # never goes backward
        ([60, 70], 2, 60),
        ([60, 70, 80], 4, 70),
        ([1 << 40], 1, 70),
    ],
)
def test_next_round_follows_majority_of_neighbors(known: list[int], neighbors: int, expected: int) -> None:
    rounds = dict(enumerate(known))
    peers = [str(index) for index in range(neighbors)]
    assert choose_next_round(4, lambda round: peers, lambda peer: rounds.get(int(peer), 0), max_round=70) == expected


@pytest.mark.parametrize(
    ("partners", "expected"),
    [
        ({5: "a", 6: "b"}, 5),  # a is waiting in round 5
        ({5: "b", 6: "a"}, 6),  # b is past round 5, but a is not past round 6
        ({5: "b", 6: "b", 7: "", 8: "a"}, 8),  # a round without neighbors is skipped as well
        ({5: "", 6: "b"}, 5),
        ({5: "b", 6: "b", 7: "c"}, 7),
        ({5: "ba", 6: "a"}, 5),  # one of the two neighbors needs the share
        (dict.fromkeys(range(5, 99), "b"), 20),
        ({round: "b" if round % 2 else "d" for round in range(5, 99)}, 20),
        ({round: "bdd"[round % 3] for round in range(5, 99)}, 20),
    ],
)
def test_next_round_with_changing_neighbors_is_first_one_needed(partners: dict[int, str], expected: int) -> None:
    rounds = {"a": 5, "b": 20, "c": 7, "d": 30}
    assert choose_next_round(4, lambda round: partners[round], rounds.__getitem__, max_round=70) == expected


@pytest.mark.parametrize(
    ("claimed", "offered", "others", "expected"),
    [
        (1 << 40, -1, [], 0),
        (1 << 40, 4, [], 5),  # a peer that offered a share for round 4 may have started round 5
        (1 << 40, 4, [3, 7], 7),
        (50, 49, [], 50),
        (50, 49, [5], 50),  # ahead of the other members, but confirmed by its offer
        (50, -1, [5, 51], 50),
        (3, 1 << 40, [9], 3),
    ],
)
def test_claimed_round_is_capped_by_offers_and_other_members(
    claimed: int, offered: int, others: list[int], expected: int
) -> None:
    assert confirmed_round(claimed, offered, others) == expected


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([4, 60, 60, 61], 60),  # two of five peers were suspended
        ([4, 4, 60, 60, 61], 60),  # three of six were suspended
        ([4, 4, 60, 60], 0),  # three of five were suspended
        ([4, 1 << 40], 0),
        ([1 << 40], 0),
        ([60, 61], 60),
        ([60, 60, 61, 1 << 40], 60),
        ([0, 0, 60, 60], 0),  # two peers have not reported a round yet
        ([6, 7, 8, 9, 10, 11, 12, 13, 14], 0),  # a chain of waiting peers that ends at this peer
        ([9, 13, 17], 0),
        ([10, 13, 17], 10),
        ([], 0),
    ],
)
def test_peer_is_left_behind_if_majority_is_beyond_gap(others: list[int], expected: int) -> None:
    assert majority_round_ahead(4, others) == expected


@pytest.mark.parametrize(
    ("neighbors", "expected"),
    [
        ([60, 4], 60),  # the other neighbor was also suspended
        ([62, 4], 62),
        ([4, 4], 59),  # both were suspended, so use the majority's earliest round
        ([1 << 40, 4], 70),
    ],
)
def test_peer_suspended_with_neighbor_jumps_to_round_of_majority(neighbors: list[int], expected: int) -> None:
    rounds = dict(zip("ab", neighbors, strict=True))
    others = [*neighbors, 59, 60, 61, 62, 62]
    assert (
        choose_next_round(4, lambda round: ["a", "b"], rounds.__getitem__, max_round=70, other_rounds=others)
        == expected
    )


def test_peer_fifty_rounds_behind_catches_up_in_several_steps() -> None:
    rounds = [4]
    while rounds[-1] < 54:
        rounds.append(
            choose_next_round(
                rounds[-1], lambda round: ["a"], lambda peer: 54, max_plausible_round(rounds[-1], other_count=3)
            )
        )
    assert rounds == [4, 12, 20, 28, 36, 44, 52, 54]


@pytest.mark.slow
@given(st.integers(0, 99), st.lists(st.integers(0, 999)), st.integers(0, 9), st.integers(8, 99))
def test_next_round_always_advances_but_never_overtakes_all_peers(
    number: int, known: list[int], unreported: int, max_jump: int
) -> None:
    peers = [str(index) for index in range(len(known) + unreported)]
    rounds = dict(enumerate(known))
    next_round = choose_next_round(
        number, lambda round: peers, lambda peer: rounds.get(int(peer), 0), number + max_jump
    )
    assert number < next_round <= min(max([number + 1, *known]), number + max_jump)


def test_recent_durations_keep_current_neighbors_and_last_few_peers() -> None:
    recent = RecentDurations()
    for index in range(20):
        recent.record(f"p{index}", float(index), neighbor_count=1)
    assert recent.values_excluding(("p19",)) == [12.0, 13.0, 14.0, 15.0, 16.0, 17.0, 18.0]
    recent.record("p12", 1.0, neighbor_count=1)
    recent.record("p20", 20.0, neighbor_count=1)
    assert 1.0 in recent.values_excluding(())  # updated recently, so another peer was evicted
    for index in range(20):
        recent.record(f"q{index}", 0.5, neighbor_count=20)
    recent.keep_only(("q1", "q2", "p0"))
    assert recent.values_excluding(()) == [0.5, 0.5]


@pytest.mark.parametrize(
    ("arrivals", "previous_arrival_s", "expected_s"),
    [
        ([1.0], 1.5, 4.5),
        ([4.0], 1.5, 12.0),  # this peer's own time is the longer one
        ([0.1], 0.1, 2.0),
        ([1.0], 500.0, 600.0),
        ([1.0], None, 600.0),
        ([1.0, 5.0], 100.0, 15.0),  # a majority has arrived
    ],
)
def test_round_timeout_uses_earlier_arrivals_until_majority_arrives(
    arrivals: list[float], previous_arrival_s: float | None, expected_s: float
) -> None:
    assert round_timeout_s(RULES, arrivals, 2, previous_arrival_s=previous_arrival_s) == expected_s
