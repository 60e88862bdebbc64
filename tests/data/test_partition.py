"""Tests for partitioning samples among peers."""

from collections.abc import Callable

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

import p2pfl
from p2pfl.data.partition import (
    Indices,
    sample_dirichlet,
    sample_iid,
    split_by_group,
    split_by_quantity,
    split_by_shards,
    split_dirichlet,
    split_equal_dirichlet,
    split_equal_iid,
    split_iid,
    split_samples,
    union_of_partitions,
)
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming

TEN_CLASSES = np.repeat(np.arange(10), 100)


def test_iid_sizes_differ_by_at_most_one() -> None:
    assert [len(partition) for partition in split_iid(10, 3, key=1)] == [4, 3, 3]


def test_iid_split_matches_reference_values() -> None:
    assert [partition.tolist() for partition in split_iid(6, 2, key=7)] == [[0, 2, 5], [1, 3, 4]]


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(
    labels=st.lists(st.integers(0, 4), min_size=1, max_size=60),
    parts=st.integers(1, 8),
    alpha=st.sampled_from([None, 0.001, 0.1, 1.0, 1e6]),
    key=st.integers(0, 2**63 - 1),
)
def test_partitions_are_sorted_and_cover_each_index_once(
    labels: list[int], parts: int, alpha: float | None, key: int
) -> None:
    try:
        partitions = split_samples(len(labels), np.array(labels), parts, alpha, key)
    except DataError:
        assert parts > len(labels)
        return
    assert len(partitions) == parts
    assert all(len(partition) >= 1 and (np.diff(partition) > 0).all() for partition in partitions)
    assert sorted(np.concatenate(partitions).tolist()) == list(range(len(labels)))


def test_alpha_controls_label_skew() -> None:
    def largest_class_fraction(alpha: float) -> float:
        fractions = []
        for partition in split_dirichlet(TEN_CLASSES, 5, alpha, key=3):
            counts = np.bincount(TEN_CLASSES[partition], minlength=10)
            fractions.append(counts.max() / counts.sum())
        return float(np.mean(fractions))

    assert largest_class_fraction(0.05) > 0.3
    assert largest_class_fraction(1e6) < 0.11


def test_class_shares_have_the_variance_of_their_dirichlet_distribution() -> None:
    labels, parts, alpha = np.arange(40_000) % 400, 5, 0.5
    shares = [np.bincount(labels[part], minlength=400) / 100 for part in split_dirichlet(labels, parts, alpha, key=0)]
    assert np.var(shares) == pytest.approx((1 / parts) * (1 - 1 / parts) / (parts * alpha + 1), rel=0.1)


def test_huge_alpha_splits_each_class_evenly() -> None:
    counts = [
        np.bincount(TEN_CLASSES[partition], minlength=10) for partition in split_dirichlet(TEN_CLASSES, 4, 1e6, key=0)
    ]
    assert np.abs(np.array(counts) - 25).max() <= 1


def test_single_sample_class_can_land_in_any_partition() -> None:
    labels = np.array([0] * 40 + [1])
    owners = {
        next(p for p, partition in enumerate(split_dirichlet(labels, 4, 10.0, key)) if 40 in partition)
        for key in range(40)
    }
    assert owners == {0, 1, 2, 3}


def test_dirichlet_split_respects_min_samples() -> None:
    assert min(len(partition) for partition in split_dirichlet(TEN_CLASSES, 10, 0.1, key=5, min_samples=30)) >= 30


def test_string_labels_split_like_integer_labels() -> None:
    names = np.array(["cat", "dog"])[TEN_CLASSES % 2]
    for by_name, by_index in zip(
        split_dirichlet(names, 3, 0.5, 9), split_dirichlet(TEN_CLASSES % 2, 3, 0.5, 9), strict=True
    ):
        assert by_name.tolist() == by_index.tolist()


def test_split_depends_only_on_key() -> None:
    np.random.seed(1)
    first = split_dirichlet(TEN_CLASSES, 3, 0.3, key=11)
    np.random.seed(2)
    second = split_dirichlet(TEN_CLASSES, 3, 0.3, key=11)
    assert [a.tolist() for a in first] == [b.tolist() for b in second]
    assert [len(partition) for partition in split_dirichlet(TEN_CLASSES, 3, 0.3, key=12)] != [
        len(partition) for partition in first
    ]


def test_more_partitions_than_samples_are_rejected() -> None:
    with pytest.raises(DataError, match=naming("3 samples", "4 partitions", "at most 3")):
        split_iid(3, 4, key=0)
    with pytest.raises(DataError, match=naming("3 samples", "4 partitions", "at most 3")):
        split_dirichlet(np.array([0, 1, 2]), 4, 1.0, key=0)


def test_zero_partitions_are_rejected() -> None:
    with pytest.raises(DataError, match="partitions must be at least 1"):
        split_iid(3, 0, key=0)


def test_impossible_min_samples_error_gives_max_partitions() -> None:
    with pytest.raises(DataError, match=naming("10 samples", "4 partitions", "3 samples each", "at most 3")):
        split_dirichlet(np.arange(10) % 2, 4, 1.0, key=0, min_samples=3)


def test_dirichlet_partitions_that_would_be_empty_get_two_samples() -> None:
    notes: list[str] = []
    partitions = split_dirichlet(TEN_CLASSES, 100, 0.01, key=0, notes=notes)
    assert sorted(np.concatenate(partitions).tolist()) == list(range(1000))
    assert min(map(len, partitions)) == 2
    assert np.mean([np.bincount(TEN_CLASSES[part]).max() / len(part) for part in partitions if len(part) > 2]) > 0.8
    assert mentions(notes[0], "0.01", "100 peers", "2 samples")


@pytest.mark.exhaustive
def test_dirichlet_partitions_get_one_sample_if_there_are_too_few_for_two() -> None:
    assert min(map(len, split_dirichlet(np.arange(150) % 2, 100, 0.01, key=0))) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("validation", [0.0, 0.3])
def test_filled_peers_can_train_batch_norm(validation: float) -> None:
    model = nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 10))
    train = (torch.linspace(0, 1, 2000).view(1000, 2), torch.from_numpy(TEN_CLASSES))
    settings = {"peers": 100, "alpha": 0.01, "buffers": "mix", "rounds": 1, "workers": 1}
    run = p2pfl.simulate(model=model, train=train, validation=validation, **settings)
    assert run.vectors.isfinite().all()
    assert run.problem.counts.sum() + len(run.problem.validation or ()) == 1000


@pytest.mark.parametrize("alpha", [0.0, -1.0, float("nan"), float("inf"), 1e-300])
def test_out_of_range_alpha_is_rejected(alpha: float) -> None:
    with pytest.raises(DataError, match=r"from 0\.001 to 1e\+06"):
        split_dirichlet(TEN_CLASSES, 2, alpha, key=0)


def test_alpha_is_rejected_for_regression() -> None:
    with pytest.raises(DataError, match=naming("alpha", "equal partitions")):
        split_samples(10, None, 2, 0.5, key=0)
    with pytest.raises(DataError, match=naming("alpha", "equal partitions")):
        split_dirichlet(np.linspace(0, 1, 10), 2, 0.5, key=0)


def test_label_count_mismatch_is_rejected() -> None:
    with pytest.raises(DataError, match="3 labels for 4 samples"):
        split_samples(4, np.array([0, 1, 2]), 2, 0.5, key=0)


def classes_of(partition: Indices) -> set[int]:
    return set(TEN_CLASSES[partition].tolist())


def test_two_class_aligned_shards_give_at_most_two_classes() -> None:
    partitions = split_by_shards(TEN_CLASSES, 10, each=2, key=4)
    assert [len(partition) for partition in partitions] == [100] * 10
    assert sorted(np.concatenate(partitions).tolist()) == list(range(1000))
    assert max(len(classes_of(partition)) for partition in partitions) == 2


def test_one_shard_per_partition_gives_one_class() -> None:
    assert sorted(map(classes_of, split_by_shards(TEN_CLASSES, 10, each=1, key=0)), key=min) == [{c} for c in range(10)]


def test_fixed_size_shards_overlap_when_samples_run_out() -> None:
    partitions = split_by_shards(TEN_CLASSES, 50, each=2, key=4, samples=60)
    assert [len(partition) for partition in partitions] == [60] * 50
    assert max(len(classes_of(partition)) for partition in partitions) <= 4
    assert {c for partition in partitions for c in classes_of(partition)} == set(range(10))
    assert all((np.diff(partition) >= 0).all() for partition in partitions)


def test_shards_sort_regression_targets_by_value() -> None:
    partitions = split_by_shards(np.array([0.3, 0.1, 0.4, 0.2]), 2, each=1, key=0)
    assert sorted(partition.tolist() for partition in partitions) == [[0, 2], [1, 3]]


def test_quantity_split_gives_uneven_sizes_with_same_total() -> None:
    sizes = [len(partition) for partition in split_by_quantity(1000, 10, 0.3, key=2)]
    assert sum(sizes) == 1000
    assert max(sizes) > 3 * min(sizes)
    assert max(len(partition) for partition in split_by_quantity(1000, 10, 1e6, key=2)) <= 102


def test_quantity_split_matches_requested_mean_size() -> None:
    partitions = split_by_quantity(100, 8, 0.5, key=2, samples=50)
    assert sum(map(len, partitions)) == 400
    longest = max(partitions, key=len)
    assert np.bincount(longest).max() - np.bincount(longest, minlength=100).min() <= 1


def test_group_split_keeps_groups_intact_and_balances_sizes() -> None:
    sites = np.array(["a"] * 6 + ["b"] * 3 + ["c"] * 2)
    assert sorted(partition.tolist() for partition in split_by_group(sites, 2, key=0)) == [
        [0, 1, 2, 3, 4, 5],
        [6, 7, 8, 9, 10],
    ]
    assert [len(partition) for partition in split_by_group(sites, 3, key=0, samples=4)] == [4, 4, 4]


@pytest.mark.parametrize(("parts", "samples"), [(1, 1000), (16, 50), (20, 50), (11, 91), (3, 2500)])
def test_equal_parts_use_every_sample_before_they_repeat_one(parts: int, samples: int) -> None:
    iid = split_equal_iid(1000, parts, samples, key=0)
    for partitions in (iid, split_equal_dirichlet(TEN_CLASSES, parts, 0.1, samples, key=0)):
        assert [len(partition) for partition in partitions] == [samples] * parts
        assert np.ptp(np.bincount(np.concatenate(partitions), minlength=1000)) <= 1
    assert {len(set(partition.tolist())) for partition in iid} == {min(samples, 1000)}


def test_equal_iid_parts_of_the_whole_dataset_are_those_of_live_peers() -> None:
    assert np.array_equal(split_equal_iid(60, 4, 15, key=3), split_iid(60, 4, key=3))


@pytest.mark.parametrize(("alpha", "low", "high"), [(0.001, 0.6, 1), (0.1, 0.45, 0.75), (1e6, 0.1, 0.2)])
def test_alpha_sets_the_skew_of_equal_parts(alpha: float, low: float, high: float) -> None:
    partitions = split_equal_dirichlet(TEN_CLASSES, 11, alpha, 90, key=1)
    largest_class_shares = [np.bincount(TEN_CLASSES[partition]).max() / 90 for partition in partitions]
    assert low <= np.mean(largest_class_shares) <= high


def test_iid_sampling_repeats_samples_only_when_necessary() -> None:
    few, many = sample_iid(10, 3, 7, key=0), sample_iid(10, 3, 25, key=0)
    assert all(len(set(partition.tolist())) == 7 for partition in few)
    assert all(sorted(np.bincount(partition).tolist()) == [2] * 5 + [3] * 5 for partition in many)
    assert few[0].tolist() != few[1].tolist()


def test_dirichlet_sampling_gives_fixed_size_and_label_skew() -> None:
    partitions = sample_dirichlet(TEN_CLASSES, 40, 0.1, 60, key=1)
    assert [len(partition) for partition in partitions] == [60] * 40
    assert np.mean([len(classes_of(partition)) for partition in partitions]) < 5
    even = sample_dirichlet(TEN_CLASSES, 40, 1e5, 600, key=1)
    assert {len(classes_of(partition)) for partition in even} == {10}


@settings(max_examples=30, deadline=None)
@given(n=st.integers(1, 50), parts=st.integers(1, 9), each=st.integers(1, 3), key=st.integers(0, 2**63 - 1))
def test_every_split_assigns_each_sample_once(n: int, parts: int, each: int, key: int) -> None:
    if parts * each > n:
        return
    for partitions in (
        split_by_shards(np.arange(n) % 3, parts, each, key),
        split_by_quantity(n, parts, 0.5, key),
        split_by_group(np.arange(n), parts, key),
    ):
        assert sorted(np.concatenate(partitions).tolist()) == list(range(n))
        assert min(map(len, partitions)) >= 1


def test_union_of_partitions_removes_duplicates() -> None:
    assert union_of_partitions((np.array([1, 3, 3]), np.array([0, 1]))).tolist() == [0, 1, 3]


@pytest.mark.parametrize(
    ("split", "facts"),
    [
        (lambda: split_by_shards(TEN_CLASSES[:5], 3, 2, 0), ("5 samples", "6 shards", "at most 1")),
        (lambda: split_by_shards(TEN_CLASSES, 3, 0, 0), ("at least 1", "shards:each=2")),
        (lambda: split_by_shards(TEN_CLASSES, 3, 4, 0, samples=3), ("3 samples", "4 shards", "at least 4")),
        (lambda: split_by_quantity(3, 4, 1.0, 0), ("3 samples", "4 partitions", "at most 3")),
        (lambda: split_by_quantity(9, 4, 0.0, 0), ("alpha", "0", "0.001")),
        (lambda: split_by_group(np.array(["a", "b", "a"]), 3, 0), ("2 groups", "3 partitions", "at most 2")),
        (lambda: split_equal_dirichlet(np.linspace(0, 1, 5), 2, 1.0, 3, 0), ("alpha", "equal partitions")),
        (lambda: split_equal_dirichlet(TEN_CLASSES, 2, 0.0, 3, 0), ("alpha", "0", "0.001")),
        (lambda: sample_dirichlet(np.linspace(0, 1, 5), 2, 1.0, 3, 0), ("alpha", "equal partitions")),
        (lambda: sample_dirichlet(TEN_CLASSES, 2, 0.0, 3, 0), ("alpha", "0", "0.001")),
    ],
)
def test_impossible_split_error_suggests_fix(split: Callable[[], object], facts: tuple[str, ...]) -> None:
    with pytest.raises(DataError) as caught:
        split()
    assert mentions(caught.value, *facts)
