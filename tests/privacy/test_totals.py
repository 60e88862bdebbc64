"""Tests for encoding column statistics as one integer, and for summing such integers with additive secret shares."""

import hashlib
import math
import statistics
import time
from fractions import Fraction

import numpy as np
import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from p2pfl.errors import UsageError
from p2pfl.privacy.aggregation.additive import (
    DIGIT_BITS,
    AdditiveShare,
    combine_secret_shares,
    sum_from_mean_digits,
    to_digits,
)
from p2pfl.privacy.aggregation.masks import KeyExchange, SecureSumSender, SecureSumSpec, derive_masking
from p2pfl.privacy.aggregation.totals import MAX_BINS, MAX_MAGNITUDE, Bins, ColumnStatisticsQuery
from tests.support.messages import naming

MAX_DIGIT = (1 << DIGIT_BITS) - 1


def make_secret_shares(numbers: list[int], size: int) -> list[np.ndarray]:
    """Return the secret shares that a receiver gets from one sender per number."""
    keys = [KeyExchange(hashlib.sha256(b"%d" % index).digest()) for index in range(len(numbers))]
    weight = 1 / (len(numbers) + 1)
    spec = SecureSumSpec(
        "home", "me", 0, "totals", tuple(SecureSumSender(f"p{i}", key.public, weight) for i, key in enumerate(keys))
    )
    secret_shares = []
    for index, (number, key) in enumerate(zip(numbers, keys, strict=True)):
        share = AdditiveShare(to_digits(number, size), derive_masking(spec, f"p{index}", key))
        secret_shares.append(np.concatenate(list(share.pieces(7))))
    return secret_shares


def to_tensors(secret_shares: list[np.ndarray]) -> list[torch.Tensor]:
    return [torch.from_numpy(words.astype(np.uint32).view(np.int32)) for words in secret_shares]


@pytest.mark.exhaustive
@given(st.integers(3, 12), st.integers(1, 30), st.randoms(use_true_random=False))
@settings(max_examples=50, deadline=None)
def test_mean_of_digits_gives_exact_sum(peers: int, size: int, random: object) -> None:
    highest = (1 << DIGIT_BITS * size) // peers
    numbers = [random.choice((0, highest - 1, random.randrange(highest))) for _ in range(peers)]
    others, rms = combine_secret_shares(to_tensors(make_secret_shares(numbers[1:], size)), 1 / peers)
    mean = others.numpy() + to_digits(numbers[0], size) * np.float32(1 / peers)
    assert sum_from_mean_digits(mean, peers) == sum(numbers)
    assert rms < 1


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.integers(0, MAX_DIGIT), st.integers(0, MAX_DIGIT)), min_size=1, max_size=50),
    st.integers(3, 512),
)
@example([(MAX_DIGIT, MAX_DIGIT)] * 3, 512)
@settings(deadline=None)
def test_sum_of_two_digits_is_recovered_from_mean_of_many_peers(pairs: list[tuple[int, int]], peers: int) -> None:
    local, others = (
        np.array(column, dtype=np.float32) / np.float32(MAX_DIGIT + 1) for column in zip(*pairs, strict=True)
    )
    weight = np.float32(1 / peers)
    expected = sum((a + b) << DIGIT_BITS * index for index, (a, b) in enumerate(pairs))
    assert sum_from_mean_digits(others * weight + local * weight, peers) == expected


def test_single_secret_share_is_uniform() -> None:
    from scipy.stats import chi2  # imported here because it takes half a second

    size = 25_000
    low, high = chi2.ppf(1e-6, 255), chi2.ppf(1 - 1e-6, 255)
    for share in make_secret_shares([0, (1 << DIGIT_BITS * size) - 1], size):
        counts = np.bincount(share.astype("<u4").view(np.uint8), minlength=256)
        expected = 4 * size / 256
        assert low < ((counts - expected) ** 2 / expected).sum() < high


def test_missing_secret_share_is_detected() -> None:
    tensors = to_tensors(make_secret_shares([5, 6, 7], 4))
    assert combine_secret_shares(tensors, 0.25)[1] < 1
    assert combine_secret_shares(tensors[:2], 0.25)[1] == math.inf


def test_number_with_too_many_digits_is_rejected() -> None:
    with pytest.raises(OverflowError):
        to_digits(1 << 2 * DIGIT_BITS, 2)


# Column statistics

# The values have few enough bits that their squares are also exact in fixed point.
VALUES = st.builds(lambda whole, bits: whole / 2**bits, st.integers(-(2**40), 2**40), st.integers(0, 40))


def pooled_totals(query: ColumnStatisticsQuery, tables: list[dict[str, list[float]]]) -> dict[str, object]:
    numbers = [query.encode({name: np.array(column) for name, column in table.items()}) for table in tables]
    return query.decode(sum(numbers), len(tables))


@pytest.mark.system
@given(st.lists(st.lists(VALUES, min_size=1, max_size=6), min_size=3, max_size=5))
@settings(deadline=None)
def test_totals_equal_statistics_of_pooled_rows(peer_rows: list[list[float]]) -> None:
    query = ColumnStatisticsQuery({"x": None, "y": Bins(-1.0, 3.0, 4)})
    totals = pooled_totals(query, [{"x": rows, "y": [-value for value in rows]} for rows in peer_rows])
    pooled = [Fraction(value) for rows in peer_rows for value in rows]
    assert (totals["x"].rows, totals["x"].sum) == (len(pooled), sum(pooled))
    assert totals["x"].mean == statistics.mean(pooled)
    assert totals["x"].variance == totals["y"].variance == statistics.pvariance(pooled)
    assert totals["y"].histogram == tuple(
        np.histogram([-float(value) for value in pooled], (-np.inf, 0, 1, 2, np.inf))[0]
    )


def test_variance_is_exact_for_large_mean() -> None:
    totals = pooled_totals(ColumnStatisticsQuery({"x": None}), [{"x": [1e15 + value]} for value in (0, 1, 2)])
    assert totals["x"].variance == Fraction(2, 3)


def test_outer_bins_count_out_of_range_values() -> None:
    totals = pooled_totals(
        ColumnStatisticsQuery({"x": Bins.parse("0:10:2")}), [{"x": [-1, 0, 4.9]}, {"x": [5, 10, 10.1]}]
    )
    assert totals["x"].histogram == (3, 3)


@pytest.mark.parametrize(
    ("column", "facts"),
    [
        ({"y": [1.0]}, ("column 'x'", "y")),
        ({"x": [1.0, math.nan]}, ("empty", "infinite")),
        ({"x": [2 * MAX_MAGNITUDE]}, ("outside the supported range",)),
    ],
)
def test_invalid_columns_are_rejected(column: dict[str, list[float]], facts: tuple[str, ...]) -> None:
    with pytest.raises(UsageError, match=naming(*facts)):
        ColumnStatisticsQuery({"x": None}).encode({name: np.array(values) for name, values in column.items()})


@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("0:10", ("FROM:TO:COUNT",)),
        ("10:0:3", ("lower", "first")),
        ("nan:1:3", ("lower", "first")),
        ("0:1:0", ("between 1 and 10000", "0")),
        ("1:1.0000000000000002:9", ("too narrow",)),
    ],
)
def test_invalid_bins_are_rejected(text: str, facts: tuple[str, ...]) -> None:
    with pytest.raises(UsageError, match=naming(*facts)):
        Bins.parse(text)


def test_query_string_is_unambiguous() -> None:
    assert str(ColumnStatisticsQuery({"a": Bins(0.0, 0.1, 3), "b": None})) == 'statistics of "a" in bins 0:0.1:3, "b"'
    assert str(ColumnStatisticsQuery({'a", "b': None})) != str(ColumnStatisticsQuery({"a": None, "b": None}))


def test_inconsistent_total_is_rejected() -> None:
    query = ColumnStatisticsQuery({"x": None})
    number = query.encode({"x": np.array([1.0, 2.0])})
    with pytest.raises(ValueError, match=naming("2 peers", "3")):
        query.decode(2 * number, 3)
    with pytest.raises(ValueError, match=naming("inconsistent", "'x'")):
        query.decode(number - (1 << 64), 1)  # one row fewer, with the same sum and sum of squares
    with pytest.raises(ValueError, match=naming("more bits")):
        query.decode(number + (1 << query.num_bits), 1)


@pytest.mark.slow
def test_100000_bins_are_encoded_and_decoded_quickly() -> None:
    query = ColumnStatisticsQuery({f"{column}": Bins(0.0, 1.0, MAX_BINS) for column in range(10)})
    columns = {name: np.full(3, 0.99995) for name in query.columns}
    start_time = time.process_time()
    totals = query.decode(3 * query.encode(columns), 3)
    assert time.process_time() - start_time < 10  # takes 0.5 s; shifting the full integer per bin would take minutes
    assert all(total.histogram == (0,) * (MAX_BINS - 1) + (9,) for total in totals.values())
