"""Tests for the rule that selects the best round from the peers' validation losses."""

from p2pfl.optimization.stopping import LOCAL, MAX_GAPS, StoppingRule, reporting_seats


def decide(rounds, patience=2, **options) -> tuple[int, bool]:
    rule = StoppingRule(patience, **options)
    for round, losses in enumerate(rounds):
        rule.record(round, losses, f"model {round}")
    assert rule.best_model == f"model {rule.best_round}"
    return rule.best_round, rule.has_converged


def test_converges_after_patience_rounds_without_a_clear_improvement() -> None:
    rounds = [{"a": 2.0}, {"a": 1.0}, {"a": 0.9999}, {"a": 1.5}]
    assert decide(rounds[:3]) == (1, False)
    assert decide(rounds) == (1, True)
    assert decide([{"a": -1.0}, {"a": -2.0}, {"a": -2.0001}]) == (1, False)


def test_compares_rounds_only_on_peers_that_reported_both() -> None:
    assert decide([{"a": 1.0, "b": 9.0}, {"a": 2.0}]) == (0, False)
    assert decide([{"a": 2.0}, {"a": 1.0, "b": 9.0}]) == (1, False)


def test_progress_of_a_late_joiner_counts() -> None:
    assert decide([{"a": 1.0}, {"a": 1.1, "b": 9.0}, {"a": 1.5, "b": 2.0}])[0] == 2


def test_late_joiner_with_similar_data_does_not_favor_later_rounds() -> None:
    assert decide([{"a": 1.0}, {"a": 2.0, "b": 20.0}, {"a": 1.1, "b": 11.0}])[0] == 0


def test_one_false_loss_does_not_distort_the_robust_estimate_for_late_joiners() -> None:
    first = dict.fromkeys("abx", 1.0)
    joined = dict.fromkeys("abcd", 1.0) | {"x": 1e9}
    better = dict.fromkeys("abcd", 0.5) | {"x": 1e9}
    assert decide([first, joined, better], is_robust=True) == (2, False)


def test_rule_remembers_the_longest_gaps() -> None:
    rule = StoppingRule(2)
    for round in (5, 6, *range(10, 100, 2)):
        rule.record(round, {}, None)
    assert rule.gaps[:3] == [(0, 5), (7, 10), (11, 12)]
    assert len(rule.gaps) == MAX_GAPS


def test_round_without_losses_is_only_kept_if_no_round_has_any() -> None:
    assert decide([{}, {}, {}, {}]) == (3, False)
    assert decide([{"a": 1.0}, {}, {}]) == (0, True)


def test_own_loss_decides_only_if_the_sums_are_not_comparable() -> None:
    assert decide([{"abcd": 4.0, LOCAL: 1.0}, {"abcd": 3.0, LOCAL: 9.0}])[0] == 1
    assert decide([{"abcd": 4.0, LOCAL: 1.0}, {"abc": 3.0, LOCAL: 9.0}])[0] == 0


def test_robust_rule_follows_the_majority() -> None:
    rounds = [{"a": 2.0, "b": 2.0, "c": 0.0}, {"a": 1.0, "b": 1.0, "c": 1e9}]
    assert (decide(rounds)[0], decide(rounds, is_robust=True)[0]) == (0, 1)


def test_reporting_seats_are_at_most_twelve_and_change_by_at_most_one() -> None:
    seats = [str(index) for index in range(40)]
    assert reporting_seats(seats[:12]) == set(seats[:12])
    chosen = reporting_seats(seats)
    assert len(chosen) == 12
    assert chosen == reporting_seats(seats[::-1]) != set(seats[:12])
    for leaver in seats:
        assert chosen - reporting_seats([seat for seat in seats if seat != leaver]) <= {leaver}
