"""Tests for the heterogeneity metrics of a partition, against their definitions and extreme cases."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.data.heterogeneity import effective_classes, gini, label_counts, measure_heterogeneity


def test_metrics_for_one_class_per_peer() -> None:
    metrics = measure_heterogeneity([np.array([0, 1]), np.array([2, 3])], np.array([0, 0, 1, 1]))
    assert (metrics.total_variation, metrics.effective_classes, metrics.gini) == (0.5, 1.0, 0.0)


def test_metrics_for_identical_class_distributions() -> None:
    metrics = measure_heterogeneity([np.array([0, 2]), np.array([1, 3])], np.array([0, 0, 1, 1]))
    assert metrics.total_variation == 0.0
    assert metrics.effective_classes == pytest.approx(2.0, rel=1e-12)
    assert metrics.fewest_effective_classes == pytest.approx(2.0, rel=1e-12)


def test_sizes_weight_global_distribution_but_not_peer_mean() -> None:
    # With p = (3/4, 1/4), p_1 = (1, 0) and p_2 = (0, 1), the distances are 1/4 and 3/4, and their mean is 1/2.
    metrics = measure_heterogeneity([np.array([0, 1, 2]), np.array([3])], np.array([0, 0, 0, 1]))
    assert metrics.total_variation == 0.5
    assert metrics.gini == 0.25


def test_label_counts_include_repeated_samples() -> None:
    assert label_counts([np.array([0, 0, 1])], np.array([5, 7, 7])).tolist() == [[2, 1]]


def test_effective_classes_is_exponential_of_entropy() -> None:
    assert effective_classes(np.array([[0.75, 0.25, 0.0]])) == pytest.approx(
        [math.exp(-0.75 * math.log(0.75) - 0.25 * math.log(0.25))], rel=1e-12
    )


@pytest.mark.parametrize(("sizes", "expected"), [([1, 1, 1], 0.0), ([0, 0, 0, 4], 0.75), ([1, 3], 0.25), ([5], 0.0)])
def test_gini_matches_known_values(sizes: list[int], expected: float) -> None:
    assert gini(np.array(sizes)) == pytest.approx(expected, abs=1e-15)


def test_only_gini_is_computed_without_labels() -> None:
    metrics = measure_heterogeneity([np.array([0]), np.array([1, 2, 3])], None)
    assert (metrics.total_variation, metrics.effective_classes, metrics.gini) == (None, None, 0.25)


@pytest.mark.exhaustive
@given(st.lists(st.lists(st.integers(0, 5), min_size=1, max_size=8), min_size=1, max_size=6))
def test_metrics_stay_within_bounds(peers: list[list[int]]) -> None:
    labels = np.array([label for peer in peers for label in peer])
    ends = np.cumsum([len(peer) for peer in peers])
    metrics = measure_heterogeneity(np.split(np.arange(len(labels)), ends[:-1]), labels)
    assert metrics.total_variation is not None
    assert metrics.effective_classes is not None
    assert 0 <= metrics.total_variation < 1
    assert 1 - 1e-12 <= metrics.effective_classes <= len(set(labels.tolist())) + 1e-9
    assert 0 <= metrics.gini <= 1 - 1 / len(peers) + 1e-12
