"""Tests that differently declared tables get a common schema only if their columns and classes are compatible."""

import warnings
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import pandas as pd
import pytest

from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.schema import InputColumnSchema, PeerSchema, encode_schema
from p2pfl.data.sources.load import load_data
from p2pfl.errors import DataError, ProtocolError, SuspectData, UsageError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.comparison import coding_warnings, common_schema, schema_differences
from p2pfl.grid.catalog.dataset_publication import make_dataset_source, publish_dataset
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from p2pfl.grid.questions.found_datasets import FoundDatasets
from p2pfl.grid.training.common_schema import covers_schema, effective_schema
from p2pfl.grid.training.proposing import _select_datasets
from p2pfl.grid.training.table_preprocessing import check_proposal_units, load_proposal_data
from tests.support.messages import mentions, naming
from tests.support.proposals import proposal

AGE = ColumnSchema(name="age", low=0, high=120)
SEX = ColumnSchema(name="sex", kind="category", values=("f", "m"))
NOTES = ColumnSchema(name="notes", kind="text")


def table_schema(*columns: ColumnSchema, labels: tuple[str, ...] = ("no", "yes")) -> Schema:
    width = sum(column.width for column in columns)
    return Schema(
        task="classification", shape=(width,), outputs=len(labels), labels=labels, columns=columns, target="ill"
    )


def category(*values: str) -> ColumnSchema:
    return ColumnSchema(name="ward", kind="category", values=values)


def cards(*schemas: Schema) -> list[DatasetCard]:
    return [
        DatasetCard(owner="abc"[index] * 52, owner_name=f"site{index}", name="patients", schema=schema, samples=100)
        for index, schema in enumerate(schemas)
    ]


def test_common_schema_covers_all_ranges_categories_and_classes() -> None:
    unknown = ColumnSchema(name="sex", kind="category", values=("f", "m", "x"))
    first, second = (
        table_schema(SEX, AGE),
        table_schema(ColumnSchema(name="age", low=18, high=125), NOTES, unknown, labels=("no", "unclear", "yes")),
    )
    common = common_schema((first, second))
    assert common == table_schema(unknown, ColumnSchema(name="age", low=0, high=125), labels=("no", "unclear", "yes"))
    assert covers_schema(common, first)
    assert covers_schema(common, second)
    assert not covers_schema(first, second)


@pytest.mark.parametrize(
    "other",
    [
        table_schema(ColumnSchema(name="age", low=0, high=5), SEX),  # probably a different unit
        table_schema(AGE, ColumnSchema(name="sex")),
        table_schema(AGE),
        table_schema(AGE, SEX, labels=("healthy", "ill")),
    ],
)
def test_incompatible_tables_have_no_common_schema(other: Schema) -> None:
    assert common_schema((table_schema(AGE, SEX), other)) is None
    assert len(schema_differences(cards(table_schema(AGE, SEX), other))) == 1


def test_owner_rejects_narrower_or_malformed_schema() -> None:
    local = table_schema(AGE, SEX)
    assert effective_schema(proposal(), local) is local
    wide = table_schema(ColumnSchema(name="age", low=0, high=130), SEX)
    assert effective_schema(proposal(schema=msgspec.json.encode(wide).decode()), local) == wide
    narrow = table_schema(ColumnSchema(name="age", low=43, high=44), SEX)
    for schema in (msgspec.json.encode(narrow).decode(), "{}", "x" * (1 << 20)):
        with pytest.raises(ProtocolError):
            effective_schema(proposal(schema=schema), local)


def test_spellings_of_columns_categories_and_classes_are_matched() -> None:
    first = table_schema(AGE, SEX)
    columns = ColumnSchema(name="Sex", kind="category", values=("M", "f")), ColumnSchema(name="AGE", low=0, high=120)
    second = msgspec.structs.replace(table_schema(*columns, labels=("YES", "no")), target="Ill")
    assert common_schema((first, second)) == first
    assert covers_schema(first, second)


def test_categories_that_one_owner_distinguishes_by_case_stay_distinct() -> None:
    genes = ColumnSchema(name="gene", kind="category", values=("AA", "Aa", "aa"))
    fewer = ColumnSchema(name="gene", kind="category", values=("aa",))
    assert common_schema((table_schema(fewer), table_schema(genes))) == table_schema(genes)


@pytest.mark.parametrize(
    ("role", "lists", "union", "recoding"),
    [
        ("input", ["a b c", "b c d"], "a b c d", ""),
        ("input", ["a b", "b c", "c d"], "a b c d", None),
        ("input", ["0 1", "0 1 2"], "0 1 2", ""),
        ("input", ["f m", "female male"], "f female m male", "ward:female=f"),
        ("input", ["f m x", "female male x"], "f female m male x", "ward:female=f"),
        ("input", ["0 1", "1 2"], "0 1 2", "ward:2=1"),
        ("input", ["a b missing", "c d missing"], "a b c d missing", ""),
        ("target", ["cat dog eel", "dog eel fox"], "cat dog eel fox", ""),
        ("target", ["cat dog eel", "eel fox", "ant fox gnu"], "ant cat dog eel fox gnu", None),
        ("target", ["0 1", "1 2"], None, None),
        ("target", ["no yes", "ill well"], None, None),
    ],
)
def test_proposals_and_peers_unite_the_same_lists(
    role: str, lists: list[str], union: str | None, recoding: str | None
) -> None:
    owners = []
    for values in (tuple(text.split()) for text in lists):
        owners.append(table_schema(category(*values)) if role == "input" else table_schema(SEX, labels=values))
    peers = [
        PeerSchema(
            "table",
            "classification",
            owner.labels,
            target="ill",
            columns=tuple(InputColumnSchema(column.name, column.values) for column in owner.columns),
        )
        for owner in owners
    ]
    agreement = merge_schemas(tuple((f"site{index}", encode_schema(peer)) for index, peer in enumerate(peers)))
    common = common_schema(owners)
    if union is None:
        assert common is None
        assert len(agreement.refused) == len(owners)
        return
    assert not agreement.refused
    assert (common.columns[0].values if role == "input" else common.labels) == tuple(union.split())
    assert all(covers_schema(common, owner) for owner in owners)
    if recoding is not None:
        notes = [text for text in agreement.remarks if "--recode" in text]
        for texts in (notes, coding_warnings(cards(*owners))):
            assert [mentions(text, "site1", recoding) for text in texts] == ([True] if recoding else [])


def test_scientist_is_warned_of_two_codings_before_proposing() -> None:
    overlapping, recoded = (
        FoundDatasets(cards(table_schema(category("f", "m")), table_schema(category(*values))))
        for values in (("f", "x"), ("female", "male"))
    )
    with warnings.catch_warnings(action="error"):
        _select_datasets(SimpleNamespace(), overlapping, "patients")
    with pytest.warns(SuspectData, match=naming("'ward'", "site1", "p2pfl dataset update", "ward:male=m")):
        _select_datasets(SimpleNamespace(), recoded, "patients")


def test_proposal_with_two_names_for_a_class_needs_confirmation() -> None:
    found = FoundDatasets(cards(*(table_schema(SEX, labels=labels) for labels in (("no", "yes"), ("ill", "no")))))
    with pytest.raises(UsageError, match=naming("site1", "--recode ill:ill=yes", "--classes ill,no,yes")):
        _select_datasets(SimpleNamespace(), found, "patients")
    assert _select_datasets(SimpleNamespace(), found, "patients", ("no", "yes", "ill"))[2].outputs == 3


def test_owner_refuses_another_unit_than_the_queried_scale(tmp_path: Path) -> None:
    pounds = np.random.default_rng(0).normal(176, 33, 200)
    pd.DataFrame({"weight": pounds, "ill": np.arange(200) % 2}).to_csv(tmp_path / "a.csv", index=False)
    pooled = np.concatenate([pounds, pounds * 0.4536, pounds * 0.4536])
    proposal = SimpleNamespace(moments={"weight": (pooled.mean(), pooled.std())})
    with pytest.raises(DataError, match=naming("--factor weight=0.4536", "--factor weight=1", "dataset update")):
        check_proposal_units(proposal, load_data(tmp_path / "a.csv", target="ill"), "patients")
    check_proposal_units(proposal, load_data(tmp_path / "a.csv", target="ill", factor="weight=1"), "patients")


def test_statistics_warn_only_about_the_queried_columns() -> None:
    owners = cards(table_schema(AGE, category("0", "1")), table_schema(AGE, category("1", "2")))
    found = FoundDatasets(owners, session=SimpleNamespace(run_coroutine=lambda work: None))
    with warnings.catch_warnings(action="error"):
        found.ask("age")
    with pytest.warns(SuspectData, match=naming("'ward'", "ward:2=1")):
        found.ask("Ward")


def test_union_that_no_owner_could_decode_is_refused_with_its_size() -> None:
    owners = [table_schema(category(*(f"w{number}" for number in range(start, start + 40)))) for start in (0, 20)]
    assert common_schema(owners) is None
    [difference] = schema_differences(cards(*owners))
    assert mentions(difference, "'ward'", 60, 50)


@pytest.mark.parametrize(
    "proposed",
    [
        table_schema(AGE, category("b", "c", "d")),
        table_schema(AGE, category("a")),
        table_schema(AGE, category("a", "b", "c"), labels=("maybe", "yes")),
        table_schema(ColumnSchema(name="age", low=10, high=130), category("a", "b", "c")),
    ],
)
def test_owner_rejects_schema_that_only_overlaps_its_own(proposed: Schema) -> None:
    assert not covers_schema(proposed, table_schema(AGE, category("a", "b", "c")))


@pytest.mark.slow
def test_owners_encode_rows_by_united_lists(tmp_path) -> None:
    published = []
    for name, wards, classes in (("north", "ab", "xy"), ("south", "bc", "yz")):
        rows = [f"{wards[row % 2]},{classes[row % 2]}" for row in range(60)]
        (path := tmp_path / f"{name}.csv").write_text("\n".join(["ward,ill", *rows]), encoding="utf-8")
        source = make_dataset_source(str(path), target="ill", columns={"ward": tuple(wards)})
        published.append(publish_dataset(name, source))
    merged = proposal(schema=msgspec.json.encode(common_schema([each.schema for each in published])).decode())
    for dataset, expected in zip(published, ({0, 1}, {1, 2}), strict=True):
        data = load_proposal_data(merged, dataset)
        assert data.labels == ("x", "y", "z")
        assert set(data.train.targets.tolist()) == expected
        assert data.train.inputs.argmax(1).tolist() == data.train.targets.tolist()


@pytest.mark.slow
def test_classes_of_arrays_are_united(tmp_path) -> None:
    targets = np.arange(60) % 2
    np.savez(tmp_path / "arrays.npz", x=np.stack([targets, targets], 1).astype("float32"), y=targets)
    dataset = publish_dataset("arrays", make_dataset_source(str(tmp_path / "arrays.npz")))
    more = msgspec.structs.replace(dataset.schema, labels=("0", "1", "2"), outputs=3)
    assert common_schema([dataset.schema, more]) == more
    assert not covers_schema(dataset.schema, more)
    assert not covers_schema(msgspec.structs.replace(more, shape=(3,)), dataset.schema)
    merged = proposal(schema=msgspec.json.encode(more).decode())
    assert load_proposal_data(merged, dataset).outputs == 3
