"""Tests that diverged models, and only those, are excluded from averaging."""

import math

import pytest
import torch

from p2pfl.averaging.method import make_method
from p2pfl.averaging.mixing.divergence import check_divergence, parameter_element_count
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.protocol.participant import Mix
from p2pfl.vectors.layout import ModelLayout, Vector

LAYOUT = ModelLayout((("w", (2,)),))


@pytest.mark.parametrize("factor", [5.0, 10.0, 100.0, 1e6, 1e30, math.inf, math.nan])
@pytest.mark.parametrize("others", [1, 2, 3, 4, 9])
def test_divergence_is_detected_by_neighbors_and_by_peer_itself(factor: float, others: int) -> None:
    normal = [5.01 + 0.01 * index for index in range(others)]
    assert check_divergence([5.01, *normal[1:], factor * 5], lambda: 5.0) == (False, (others - 1,))
    assert check_divergence([factor * 5, *normal], lambda: 5.0) == (True, ())


def test_infinite_models_are_detected_if_they_are_the_majority() -> None:
    assert check_divergence([math.inf], lambda: 5.0) == (True, ())
    assert check_divergence([5.01, math.inf, math.inf], lambda: 5.0) == (False, (0, 1))


@pytest.mark.parametrize(
    ("norms", "initial"),
    [
        ([5.0, 5.0, 7.5], 5.0),  # skewed data with a high learning rate
        ([5.0, 5.0, 15.0], 5.0),  # including this model does less harm than omitting it
        ([0.4, 1.6], 0.0),  # first rounds of a zero-initialized model, with different step counts
        ([0.0, 0.0, 0.0], 0.0),
        ([2e5, 6e5, 1.8e5], 3.2e5),  # unscaled regression targets: all models move far in each round
        ([1e-3, 5.0, 5.0], 5.0),  # a small model does no harm
        ([50.0], 5.0),  # no other model to compare with
        ([50.0, 5.0, 5.0, 5.0], 5.0),  # the other peers only average and do not train
        ([50.0, 5.0, 5.0, 5.0, 45.0], 5.0),
    ],
)
def test_valid_models_with_different_norms_are_all_included(norms: list[float], initial: float) -> None:
    assert check_divergence(norms, lambda: initial) == (False, ())


@pytest.mark.parametrize(
    ("norms", "initial", "steps"),
    [
        ([0.7, 5.0], 0.6, [1, 63]),  # 20 samples locally and 2,000 at the neighbor
        ([5.0, 0.7], 0.6, [63, 1]),  # the peer with more samples does not consider itself diverged
        ([0.7, 0.71, 0.69, 5.0], 0.6, [1, 1, 1, 63]),
    ],
)
def test_allowed_change_grows_with_number_of_steps(norms: list[float], initial: float, steps: list[int]) -> None:
    assert check_divergence(norms, lambda: initial, steps) == (False, ())
    # without step counts, all peers are assumed to take equally many
    assert check_divergence(norms, lambda: initial) != (False, ())
    diverged = [norm * (100 if step_count > 1 else 1) for norm, step_count in zip(norms, steps, strict=True)]
    assert check_divergence(diverged, lambda: initial, steps) != (False, ())


def test_huge_claimed_step_count_does_not_allow_any_norm() -> None:
    assert check_divergence([0.7, 0.7, 0.7, 7e5], lambda: 0.6, [1, 1, 1, 1 << 40]) == (False, (2,))


def test_buffers_are_excluded_from_divergence_check() -> None:
    assert parameter_element_count(ModelLayout((("w", (3, 2)), ("b", (2,)), ("variance", (50,))), buffers=1)) == 8


def average_round(averager: PeerAverager, initial: float, trained: float, *received: float) -> list[float]:
    """Return a peer's model after one round of averaging with equal weights."""
    before, after = torch.full((2,), initial), torch.full((2,), trained)
    share = averager.make_share(0, before, after, 1, torch.empty(averager.shares.size)).local_values
    weight = 1 / (1 + len(received))
    vectors: list[Vector] = [torch.full((2,), value) for value in received]
    senders = tuple(f"peer {index}" for index in range(len(received)))
    mix = Mix(0, share, weight, tuple((weight, vector) for vector in vectors), senders, neighbors=senders)
    return averager.mix(mix, torch.empty(averager.shares.size))[0].tolist()


def test_weight_of_excluded_model_goes_to_local_model() -> None:
    averager = PeerAverager(make_method(), LAYOUT)
    assert average_round(averager, 2.0, 2.0, 5.0, 200.0) == pytest.approx([3.0, 3.0])
    assert (averager.excluded_peers, averager.local_diverged) == (("peer 1",), False)
    assert average_round(averager, 3.0, 3.0, 3.0, 3.0) == pytest.approx([3.0, 3.0])
    assert (averager.excluded_peers, averager.local_diverged) == ((), False)


@pytest.mark.fault(50)
def test_diverged_peer_averages_its_previous_model_with_neighbors() -> None:
    averager = PeerAverager(make_method(), LAYOUT)
    assert average_round(averager, 2.0, 200.0, 5.0, 2.0) == pytest.approx([3.0, 3.0])
    assert (averager.excluded_peers, averager.local_diverged) == ((), True)


@pytest.mark.parametrize("others", [1, 2, 4])
@pytest.mark.parametrize("initial", [0.0, 0.1])
def test_only_training_peer_is_not_considered_diverged(initial: float, others: int) -> None:
    trainer, non_trainer = PeerAverager(make_method(), LAYOUT), PeerAverager(make_method(), LAYOUT)
    mean = pytest.approx([(3 + initial * others) / (1 + others)] * 2)
    assert average_round(trainer, initial, 3.0, *[initial] * others) == mean
    assert average_round(non_trainer, initial, initial, 3.0, *[initial] * (others - 1)) == mean
    assert (trainer.local_diverged, non_trainer.excluded_peers) == (False, ())


def test_overlapped_training_is_discarded_when_model_is_replaced() -> None:
    averager, initial = PeerAverager(make_method(), LAYOUT), torch.full((2,), 2.0)
    share, steps = averager.make_overlap_share(0, initial)
    averager.record_overlapped_training(torch.full((2,), 2.5), 3)
    model, _ = averager.mix(Mix(0, share.local_values, 1.0, ()), torch.empty(2))
    assert (steps, averager.needs_divergence_check, model.tolist()) == (0, True, [2.5, 2.5])
    assert averager.make_overlap_share(1, torch.full((2,), 9.0))[1] == 0
    assert not averager.needs_divergence_check


def test_algorithm_memory_is_reset_after_divergence() -> None:
    averager = PeerAverager(make_method("quasi-global-momentum"), LAYOUT)
    average_round(averager, 2.0, 200.0, 2.1, 2.1)
    assert "memory/momentum" not in averager.state_dict()


def test_robust_rule_replaces_divergence_check_for_neighbors() -> None:
    averager = PeerAverager(make_method(rule_spec="median"), LAYOUT)
    assert average_round(averager, 2.0, 200.0, 3.0, 3.0, 4.0, 300.0) == [3.0, 3.0]  # the median of 2, 3, 3, 4 and 300
    assert (averager.excluded_peers, averager.local_diverged) == ((), True)


def test_masked_sum_with_diverged_model_is_excluded_entirely() -> None:
    averager, two = PeerAverager(make_method(), LAYOUT), torch.full((2,), 2.0)
    averager.make_share(0, torch.full((2,), 1.9), two, 1)
    mix = Mix(0, two.clone(), 0.25, (), ("ann", "bob", "eve"), (0.75, torch.full((2,), 51.0)))
    assert averager.mix(mix, torch.empty(2))[0].tolist() == [2.0, 2.0]
    assert averager.excluded_peers == ("ann", "bob", "eve")


def test_reclaimed_diverged_part_does_not_repeat_later_training() -> None:
    averager = PeerAverager(make_method("push-sum"), ModelLayout((("w", (1,)), ("mean", (1,))), buffers=1))
    share = averager.make_share(0, torch.full((2,), 2.0), torch.full((2,), 3.0), 1, torch.empty(3)).local_values
    averager.mix(Mix(0, share, 1.0, ((0.5, torch.tensor([math.inf, 1.0, 6.0])),)), torch.empty(3))
    assert averager.state_dict()["memory/mass"].tolist() == [4]
    assert averager.state_dict()["memory/sum"].tolist() == [4 * 2 + 1] * 2


@pytest.mark.parametrize(("claimed", "mass"), [(3.0, 2.0), (-1.0, 0.5), (1e9, 0.5), (math.nan, 0.5)])
def test_push_sum_keeps_plausible_mass_of_rejected_share(claimed: float, mass: float) -> None:
    averager, two = PeerAverager(make_method("push-sum"), LAYOUT), torch.full((2,), 2.0)
    share = averager.make_share(0, two, two.clone(), 1, torch.empty(3)).local_values
    mix = Mix(0, share, 0.5, (), rejected=((0.5, torch.tensor([math.inf, 1.0, claimed])),))
    assert averager.mix(mix, torch.empty(3))[0].tolist() == [2.0, 2.0]
    assert averager.state_dict()["memory/mass"].tolist() == [mass]


def test_push_sum_keeps_mass_of_excluded_model() -> None:
    averager = PeerAverager(make_method("push-sum"), LAYOUT)
    two = torch.full((2,), 2.0)
    share = averager.make_share(0, two, two.clone(), 1, torch.empty(3)).local_values
    diverged, normal = torch.tensor([300.0, 300.0, 1.0]), torch.tensor([5.0, 5.0, 1.0])
    mix = Mix(0, share, 0.5, ((0.5, normal), (1.0, diverged)), ("ann", "eve"), neighbors=("ann", "eve"))
    assert averager.mix(mix, torch.empty(3))[0].tolist() == [2.75, 2.75]
    assert averager.state_dict()["memory/mass"].tolist() == [2.0]
    assert averager.excluded_peers == ("eve",)
