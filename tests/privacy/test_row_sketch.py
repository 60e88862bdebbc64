"""Tests for estimating the row overlap of two tables from hashes, exactly or from a sample of rows."""

import numpy as np
import pytest

from p2pfl.privacy import row_sketch
from p2pfl.privacy.row_sketch import (
    CellHasher,
    RowOverlap,
    TableSketch,
    build_sketch,
    estimate_overlap,
    merge_chunks,
    merge_versions,
)

HASHER = CellHasher(b"k" * 32)


def table(**columns: list[float]) -> TableSketch:
    ids = {name: HASHER.column_id(name) for name in columns}
    return build_sketch({ids[name]: HASHER.hash_numbers(ids[name], np.array(columns[name], float)) for name in columns})


def unique_rows(*rows: int) -> TableSketch:
    """Return a sketch of a table in which each of three columns identifies the row."""
    return table(a=list(rows), b=[row * 7 for row in rows], c=[-row for row in rows])


@pytest.mark.parametrize(
    ("local", "other", "fraction"),
    [
        (unique_rows(1, 2, 3, 4), unique_rows(1, 2, 3, 4), 1.0),
        (unique_rows(1, 2, 3, 4), unique_rows(4, 2, 1, 3), 1.0),  # different row order
        (unique_rows(1, 2, 3, 4), unique_rows(1, 2, 9, 8), 0.5),
        (unique_rows(1, 2, 3, 4), unique_rows(5, 6, 7, 8), 0.0),
        (unique_rows(1, 2), unique_rows(1, 2, 3, 4), 1.0),  # subset
        (unique_rows(1, 2, 3, 4), unique_rows(1, 2), 0.5),  # superset
        (
            unique_rows(1, 1, 1, 2, 2),
            unique_rows(1, 2, 2, 2),
            0.6,
        ),  # duplicates count as often as both tables have them
        (unique_rows(1, 1, 2, 2), unique_rows(1, 2), 1.0),  # the other table, repeated twice
        (unique_rows(1, 2, 3, 4), table(c=[-1, -2, -3, -5], a=[1, 2, 3, 5]), 0.75),  # one column fewer, reordered
        (table(a=[1, 2, 3, 4], c=[-1, -2, -3, -4]), unique_rows(1, 2, 5, 6), 0.5),  # one extra column
        (table(a=[1, 2], x=[1, 2]), table(a=[1, 2], y=[1, 2]), 0.0),  # half of the columns are too few
        (table(a=[0, 0, 0, 1, 1], x=[1, 2, 3, 4, 5]), table(a=[0, 1]), 0.0),  # common columns must identify rows
    ],
)
def test_overlap_is_fraction_of_local_rows_in_other_table(
    local: TableSketch, other: TableSketch, fraction: float
) -> None:
    assert estimate_overlap(local, other).fraction == fraction


# Rows of (answer, age group, number of people). SURVEY and OTHER_SURVEY have 400 people, and LARGE_SURVEY has 1600.
SURVEY = [(0, 1, 38), (0, 2, 71), (0, 3, 90), (1, 1, 64), (1, 2, 77), (1, 3, 60)]
LARGE_SURVEY = [(0, 1, 201), (0, 2, 199), (0, 3, 300), (1, 1, 300), (1, 2, 300), (1, 3, 300)]
OTHER_SURVEY = [(0, 1, 45), (0, 2, 62), (0, 3, 81), (1, 1, 70), (1, 2, 73), (1, 3, 69)]


def survey(people: list[tuple[int, int, int]]) -> TableSketch:
    answers, ages = ([row[column] for row in people for _ in range(row[2])] for column in (0, 1))
    return table(answer=answers, age=ages)


@pytest.mark.parametrize(
    ("local", "other", "overlap"),
    [
        (survey(SURVEY), survey(SURVEY), RowOverlap(1.0, is_certain=True)),
        (survey(OTHER_SURVEY), survey(SURVEY), RowOverlap(0.945, is_certain=False)),  # may be chance
        (survey(SURVEY[:3]), survey(SURVEY), RowOverlap(1.0, is_certain=False)),  # a subset may also be chance
        (survey(LARGE_SURVEY), survey(SURVEY), RowOverlap(0.25, is_certain=False)),
        (unique_rows(*range(20)), unique_rows(*range(10, 40)), RowOverlap(0.5, is_certain=False)),
        (unique_rows(*range(40)), unique_rows(*range(10, 90)), RowOverlap(0.75, is_certain=True)),
        (unique_rows(*range(40), *range(30), *range(20)), unique_rows(*range(40)), RowOverlap(1.0, is_certain=True)),
    ],
)
def test_overlap_is_certain_only_if_chance_is_unlikely(
    local: TableSketch, other: TableSketch, overlap: RowOverlap
) -> None:
    assert estimate_overlap(local, other) == overlap


@pytest.mark.exhaustive
@pytest.mark.parametrize("possible", [10, 100, 1000])
def test_unrelated_tables_never_overlap_with_certainty(possible: int) -> None:
    random = np.random.default_rng(possible)
    tables = [table(a=random.integers(0, possible, 100).tolist()) for _ in range(40)]
    assert not any(
        estimate_overlap(sketch, other).is_certain for sketch in tables for other in tables if sketch is not other
    )


def test_rows_without_counts_match_any_number_of_duplicates() -> None:
    old = survey(SURVEY)
    old = TableSketch(old.columns, old.rows, np.zeros_like(old.counts), old.cells)
    assert estimate_overlap(survey(SURVEY), old) == RowOverlap(1.0, is_certain=False)
    assert estimate_overlap(old, survey(SURVEY)) == RowOverlap(1.0, is_certain=False)


def test_numbers_match_to_12_digits_and_nan_hashes_to_zero() -> None:
    column = HASHER.column_id("a")
    hashes = HASHER.hash_numbers(column, np.array([0.1 + 0.2, 0.3, 0.0, -0.0, np.nan, 0.300001]))
    assert hashes[0] == hashes[1] != hashes[5]
    assert hashes[2] == hashes[3] != 0
    assert hashes[4] == 0


def test_hashes_depend_on_key_and_column() -> None:
    other = CellHasher(b"x" * 32)
    values = np.array([1.0, 2.0])
    assert HASHER.column_id("age") != other.column_id("age")
    assert not set(HASHER.hash_numbers(1, values).tolist()) & set(other.hash_numbers(1, values).tolist())
    assert HASHER.hash_strings(1, ["Berlin "]).tolist() == HASHER.hash_strings(1, ["berlin"]).tolist()
    assert HASHER.hash_strings(1, ["berlin"]).tolist() != other.hash_strings(1, ["berlin"]).tolist()
    assert HASHER.hash_strings(1, ["berlin"]).tolist() != HASHER.hash_strings(2, ["berlin"]).tolist()


def test_chunked_sketch_equals_single_pass_sketch() -> None:
    full, chunked = unique_rows(4, *range(9)), merge_chunks(unique_rows(0, 1, 2, 3, 4), unique_rows(4, 5, 6, 7, 8))
    for expected, actual in ((full.rows, chunked.rows), (full.counts, chunked.counts), (full.cells, chunked.cells)):
        assert expected.tolist() == actual.tolist()


def test_merging_versions_keeps_max_count_per_row() -> None:
    sketch = table(a=[1, 1, 2])
    assert sorted(merge_versions(sketch, table(a=[1, 2, 2, 2])).counts.tolist()) == [2, 3]


@pytest.mark.exhaustive
def test_sampled_sketch_does_not_underestimate_half_overlap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_sketch, "MAX_ROWS", 20_000)
    monkeypatch.setattr(row_sketch, "MAX_CELLS", 30_000)
    sketch = merge_chunks(unique_rows(*range(50_000)), unique_rows(*range(50_000, 100_000)))
    other = unique_rows(*range(50_000, 150_000))
    assert (sketch.rows.shape, sketch.cells.shape) == ((20_000,), (10_000, 3))
    assert 0.5 <= estimate_overlap(sketch, other).fraction < 0.53
    assert estimate_overlap(sketch, unique_rows(*range(100_000, 200_000))).fraction == 0.0
    assert estimate_overlap(unique_rows(*range(60_000, 60_500)), sketch).fraction == 1.0  # a small subset
    narrow = table(a=list(range(50_000, 150_000)), b=[row * 7 for row in range(50_000, 150_000)])
    assert 0.5 <= estimate_overlap(sketch, narrow).fraction < 0.65  # compared by cells, with a smaller sample


@pytest.mark.slow
def test_wide_table_matches_after_dropping_column() -> None:
    wide = {f"c{column}": [row * 1000.0 + column for row in range(4)] for column in range(1200)}
    sketch = table(**wide)
    assert len(sketch.columns) <= 512
    del wide["c7"]
    assert estimate_overlap(table(**wide), sketch).fraction == 1.0
