"""Tests for statistics queries on the grid: valid queries, safe groups of owners, and what a total discloses."""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import numpy as np
import pytest

from p2pfl.data.scales import scale_from_range
from p2pfl.data.tables.encoding.preprocessing import NumericColumn, decode_table_preprocessing
from p2pfl.errors import Denied, ProtocolError, UsageError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from p2pfl.grid.messages.questions import ColumnQuery, ParticipationOffer, QueryParticipant, TakePart
from p2pfl.grid.questions.columns import (
    OTHERS,
    build_column_query,
    build_sum_spec,
    local_contributions,
    merge_rare_values,
    schema_mismatch_reason,
    totals_to_statistics,
)
from p2pfl.grid.questions.grouping import explain_no_group, largest_safe_group
from p2pfl.grid.questions.scientist import request_statistics
from p2pfl.grid.questions.worker import load_column_values
from p2pfl.grid.training.table_preprocessing import MissingRanges, measure_moments, proposal_preprocessing
from p2pfl.privacy.aggregation.differencing import are_safe_to_compare
from p2pfl.privacy.aggregation.totals import merge_small_bins
from tests.support.messages import mentions, naming
from tests.support.proposals import proposal

SEX = ColumnSchema(name="sex", kind="category", values=("f", "m"))
NAME = ColumnSchema(name="name", kind="text")


def table_schema(*columns: ColumnSchema, labels: tuple[str, ...] = ("no", "yes")) -> Schema:
    shape = (sum(column.width for column in columns),)
    return Schema(task="classification", shape=shape, outputs=len(labels), labels=labels, columns=columns, target="ill")


PATIENTS = table_schema(ColumnSchema(name="age"), SEX, NAME)


@pytest.mark.parametrize(
    ("column", "bins", "facts"),
    [
        ("agee", None, ("'agee'", "'age'", "age, sex, ill")),
        ("name", None, ("'name'", "text", "age, sex, ill")),
        ("sex", (0, 1, 2), ("'sex'", "f, m", "bins")),
        ("age", (9, 0, 2), ("9 to 0", "lower")),
        ("age", (0, 9, 999), ("200 bins", "999")),
    ],
)
def test_invalid_query_is_rejected_before_contacting_owners(column: str, bins: Any, facts: tuple[str, ...]) -> None:
    with pytest.raises(UsageError, match=naming(*facts)):
        build_column_query([PATIENTS], column, bins)


def test_available_columns_are_listed_in_one_spelling() -> None:
    with pytest.raises(UsageError, match=r"columns: age, sex, ill\.$"):
        build_column_query([PATIENTS, table_schema(ColumnSchema(name="AGE"))], "weight")


def test_categorical_query_includes_values_of_all_owners() -> None:
    other = table_schema(ColumnSchema(name="sex", kind="category", values=("m", "x")))
    assert build_column_query([PATIENTS, other], "sex") == ColumnQuery(column="sex", values=("f", "m", "x"))


@pytest.mark.parametrize(
    ("query", "facts"),
    [
        (ColumnQuery(column="age"), ()),
        (ColumnQuery(column="name"), ("no column", "'name'")),
        (ColumnQuery(column="name", values=("ann",)), ("no column", "'name'")),
        (ColumnQuery(column="sex"), ("'sex'", "categorical")),
        (ColumnQuery(column="age", values=("47",)), ("'age'", "numeric")),
    ],
)
def test_owner_accepts_only_queries_matching_published_schema(query: ColumnQuery, facts: tuple[str, ...]) -> None:
    reason = schema_mismatch_reason(PATIENTS, [query])
    assert bool(reason) == bool(facts)
    assert mentions(reason, *facts)


def test_statistics_are_in_original_units() -> None:
    queries = (ColumnQuery(column="age", bins=(20, 60, 2)), ColumnQuery(column="sex", values=("f", "m")))
    ages, sexes = np.array([10.0] * 12 + [50.0] * 20 + [90.0]), np.array([0.0] * 11 + [1.0] * 22)
    spec = build_sum_spec(queries)
    encoded = spec.encode(local_contributions(queries, {"age": ages, "sex": sexes}, 33))
    age, sex = totals_to_statistics(queries, spec.decode(3 * encoded, 3))
    assert (age.count, age.sum, age.mean) == (99, 3 * ages.sum(), ages.mean())
    assert age.std == pytest.approx(ages.std(), rel=1e-14)
    assert (age.histogram, age.edges) == ((36, 63), (20, 40, 60))  # the outer bins include out-of-range values
    assert (sex.values, sex.mean) == ({"f": 33, "m": 66}, 0.0)


def test_query_without_columns_counts_rows() -> None:
    spec = build_sum_spec(())
    (rows,) = totals_to_statistics((), spec.decode(spec.encode(local_contributions((), {}, 41)), 1))
    assert (rows.count, rows.sum) == (41, 0.0)


@pytest.mark.parametrize(
    ("histogram", "counts", "edges"),
    [
        ((12, 0, 40), (12, 0, 40), (0, 1, 2, 3)),
        ((3, 15, 40), (18, 40), (0, 2, 3)),
        ((40, 15, 0, 9), (40, 24), (0, 1, 4)),
        ((9, 0, 0, 9), (18,), (0, 4)),
        ((40, 5, 4), (49,), (0, 3)),
        ((12, 0, 0, 1, 0, 40), (12, 41), (0, 1, 6)),
    ],
)
def test_small_bins_are_merged(histogram: tuple[int, ...], counts: tuple[int, ...], edges: tuple[float, ...]) -> None:
    assert merge_small_bins(histogram, range(len(histogram) + 1)) == (counts, edges)


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        ((30, 40, 0), {"a": 30, "b": 40}),
        ((30, 0, 12), {"a": 30, "b": 0, OTHERS: 12}),
        ((30, 40, 3), {"b": 40, OTHERS: 33}),
        ((300, 2, 0), {OTHERS: 302}),
    ],
)
def test_rare_values_are_merged(counts: tuple[int, ...], expected: dict[str, int]) -> None:
    assert merge_rare_values(("a", "b", OTHERS), counts) == expected


def participant(unit: str) -> QueryParticipant:
    """Build a participant from a string such as `a1`, which names the owner and the version of its rows."""
    return QueryParticipant(owner=unit[0], name=unit[0], dataset="patients", mark=unit[1] * 16)


def make_offers(now: str, before: str = "", owners: int = 3) -> dict[QueryParticipant, ParticipationOffer]:
    """Build the offers of the owners in `now`, who all remember an earlier answer by the group in `before`."""
    group = (tuple(participant(unit).history_key for unit in before.split()),) if before else ()
    return {
        participant(unit): ParticipationOffer(mark=unit[1] * 16, owners=owners, before=group) for unit in now.split()
    }


@pytest.mark.parametrize(
    ("now", "before", "answer", "facts"),
    [
        ("a1 b1 c1", "", "abc", ()),
        ("a1 b1 c1", "a1 b1 c1", "abc", ()),
        ("a1 b1 c1 d1", "a1 b1 c1", "abc", ()),
        ("a1 b1", "", "", ("only 2", "3 owners")),
        ("a1 b1 c1", "a1 b1 c1 d1", "", ("dana", "earlier answer")),
        ("a1 b1 c2", "a1 b1 c1", "", ("c", "changed")),
        ("a2 b2 c2", "a1 b1 c1", "abc", ()),
    ],
)
def test_group_too_similar_to_earlier_group_is_rejected(
    now: str, before: str, answer: str, facts: tuple[str, ...]
) -> None:
    offers = make_offers(now, before)
    assert "".join(member.owner for member in largest_safe_group(offers)) == answer
    assert answer or mentions(explain_no_group(offers, {"d": "dana"}), *facts)


def test_policy_can_require_more_owners() -> None:
    assert largest_safe_group(make_offers("a1 b1 c1", owners=4)) == ()
    assert len(largest_safe_group(make_offers("a1 b1 c1 d1", owners=4))) == 4


@pytest.mark.parametrize(
    ("group", "other", "allowed"),
    [
        ("a/1 b/1 c/1", "a/1 b/1 c/2", False),
        ("a/1 b/1 c/1", "a/1 b/2 c/2", False),  # b can subtract its own changes
        ("a/1 b/1 c/1", "a/2 b/2 c/2", True),
        ("a/1 b/1 c/1", "a/1 b/1 c/2 d/1", False),
        ("a/1 b/1 c/1 d/1", "a/1 b/2 c/2 e/1", True),
    ],
)
def test_groups_are_comparable_only_if_several_owners_differ(group: str, other: str, allowed: bool) -> None:
    assert (
        are_safe_to_compare({*group.split()}, {*other.split()})
        == are_safe_to_compare({*other.split()}, {*group.split()})
        == allowed
    )


def test_query_id_depends_on_participants_and_scientist() -> None:
    request = TakePart(
        (ColumnQuery(column="age"),), (participant("a1"), participant("b1"), participant("c1")), bytes(16)
    )
    other = msgspec.structs.replace(request, parts=(participant("a1"), participant("b1"), participant("d1")))
    assert len({request.query_id("s"), other.query_id("s"), request.query_id("t")}) == 3
    assert len(request.query_id("s")) == 26


@pytest.mark.parametrize(
    ("moments", "facts"),
    [
        ({}, ("'age'", "range")),
        ({"age": (40.0, 0.0)}, ("mean 40.0", "std 0.0")),
        ({"age": (float("nan"), 1.0)}, ("mean nan",)),
    ],
)
def test_proposal_needs_valid_moments_for_columns_without_range(moments: Any, facts: tuple[str, ...]) -> None:
    with pytest.raises(ProtocolError, match=naming("impossible settings", *facts)):
        proposal_preprocessing(msgspec.structs.replace(proposal(), moments=moments), PATIENTS)


def test_private_training_uses_declared_ranges_without_querying() -> None:
    node: Any = None  # any query would fail
    with pytest.raises(UsageError, match="--range age=LOW:HIGH"):
        asyncio.run(measure_moments(node, [], PATIENTS, {}, is_private=True))
    assert asyncio.run(measure_moments(node, [], PATIENTS, {"age": (0, 120)}, is_private=True)) == {
        "age": scale_from_range(0, 120)
    }


def test_preprocessing_scales_by_proposal_moments() -> None:
    preprocessing = proposal_preprocessing(
        msgspec.structs.replace(proposal(), moments={"age": scale_from_range(0, 120)}), PATIENTS
    )
    assert preprocessing is not None
    assert decode_table_preprocessing(preprocessing).columns[0] == NumericColumn("age", 60.0, 30.0)


@pytest.fixture
def patients(tmp_path: Path) -> Path:
    """A table of 60 rows, of which 12 have no age and 2 have a rare, undeclared value for `sex`."""
    path = tmp_path / "patients.csv"
    rows = (f"{'' if row % 5 == 0 else 20.1 + row},{'x' if row > 57 else 'fm'[row % 2]},{row % 2}" for row in range(60))
    path.write_text("\n".join(["age,sex,ill", *rows]))
    return path


@pytest.mark.slow
def test_column_values_are_in_original_units(patients: Path) -> None:
    source = make_dataset_source(str(patients), target="ill", missing="mean", columns={"sex": ("f", "m")})
    queries = (ColumnQuery(column="age", bins=(30, 40, 1)), ColumnQuery(column="sex", values=("f", "m", "x")))
    age, sex, binned = load_column_values(publish_dataset("patients", source), queries).values()
    assert sorted(age.tolist()) == [20.1 + row for row in range(60) if row % 5]
    assert binned.tolist() == age.tolist()
    assert np.bincount(sex.astype(int)).tolist() == [29, 29, 0, 2]  # x is undeclared, so it counts as "other"


@pytest.mark.slow
def test_partition_contributes_only_its_own_rows(patients: Path) -> None:
    source = make_dataset_source(str(patients), target="ill", missing="drop", columns={"sex": ("f", "m")})
    parts = [msgspec.structs.replace(source, part=(index, 2)) for index in (1, 2)]
    datasets = [publish_dataset(f"part{index}", partition) for index, partition in enumerate(parts)]
    ages = [set(load_column_values(item, [ColumnQuery(column="age")])["age"].tolist()) for item in datasets]
    assert [len(item) for item in ages] == [item.samples for item in datasets]
    assert not ages[0] & ages[1]


def test_images_are_counted_by_class(tmp_path: Path) -> None:
    path = tmp_path / "pictures.npz"
    np.savez(path, x=np.random.default_rng(1).random((50, 1, 4, 4)), y=np.arange(50) % 2)
    dataset = publish_dataset("pictures", make_dataset_source(str(path)))
    query = build_column_query([dataset.schema], "class")
    assert np.bincount(load_column_values(dataset, [query])["class"].astype(int)).tolist() == [25, 25]
    assert list(map(len, load_column_values(dataset, []).values())) == [50]


@pytest.mark.exhaustive
def test_query_modules_do_not_import_torch() -> None:
    program = "import sys, p2pfl.grid.training.owner, p2pfl.grid.questions.scientist; print('torch' in sys.modules)"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (result.stdout, result.stderr) == ("False\n", "")


def test_refused_query_for_scales_keeps_the_reason_of_each_owner() -> None:
    node = AsyncMock()
    node.ask.side_effect = Denied("not allowed", "ask tomorrow")
    card = AsyncMock(DatasetCard, owner="a" * 52, owner_name="north", schema=PATIENTS, samples=200)
    with pytest.raises(MissingRanges, match=naming("age", "north: ask tomorrow", "--range")) as raised:
        asyncio.run(measure_moments(node, [card], PATIENTS, {}, is_private=False))
    assert raised.value.reasons == (("north", "ask tomorrow"),)
    assert "--range" not in raised.value.summary


@pytest.mark.slow
def test_tables_are_not_queried_together_with_images() -> None:
    table = msgspec.structs.replace(PATIENTS, target="class")
    images = Schema(task="classification", shape=(1, 8, 8), outputs=2, labels=table.labels)
    schemas = {"ann": table, "ben": table, "cleo": images}
    cards = [DatasetCard(owner=name, name="data", schema=schema, samples=100) for name, schema in schemas.items()]
    node = AsyncMock()
    node.ask.return_value = ParticipationOffer(mark="0" * 16, owners=3)
    with pytest.raises(UsageError, match=naming("cleo", "separately")):
        asyncio.run(request_statistics(node, cards, {"class": None}))
