"""Tests for schema validation, schema differences between owners, and catalog search."""

from typing import Any

import msgspec
import pytest

from p2pfl.errors import UsageError
from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.comparison import describe_range_mismatch, schema_differences
from p2pfl.grid.catalog.queries import CatalogQuery, explain_no_match
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from tests.support.messages import mentions

AGE = ColumnSchema(name="age", low=0, high=120)
SEX = ColumnSchema(name="sex", kind="category", values=("f", "m"))


def table(*columns: ColumnSchema, labels: tuple[str, ...] = ("no", "yes"), target: str = "ill") -> Schema:
    width = sum(column.width for column in columns)
    return Schema(
        task="classification", shape=(width,), outputs=len(labels), labels=labels, columns=columns, target=target
    )


def images(*shape: int, classes: int = 2) -> Schema:
    labels = tuple(str(number) for number in range(classes))
    return Schema(task="classification", shape=shape, dtype="uint8", outputs=classes, labels=labels)


def entry(owner: str, schema: Schema, name: str = "patients", **fields: Any) -> DatasetCard:
    owner_name = {"a": "alice", "b": "bob", "c": "carol"}[owner]
    return DatasetCard(owner=owner * 52, owner_name=owner_name, name=name, schema=schema, samples=100, **fields)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"shape": (4,)}, "do not match the input shape"),
        ({"outputs": 3}, "2 class names"),
        ({"labels": ("no", "no")}, "duplicate class names"),
        ({"columns": (AGE, AGE, SEX), "shape": (4,)}, "duplicate column names"),
        ({"target": "age"}, "duplicate column names"),
        ({"shape": (1 << 11, 1 << 12), "columns": ()}, "too large"),
        ({"shape": ()}, "length >= 1"),
        ({"columns": ({"name": "age", "low": 3, "high": 3}, SEX)}, "range"),
        ({"columns": ({"name": "age", "low": 3}, SEX)}, "both a lower and an upper bound"),
        ({"columns": ({"name": "age"}, {"name": "sex", "kind": "category"})}, "category"),
    ],
)
def test_invalid_schema_is_rejected_when_decoded(change: dict[str, Any], message: str) -> None:
    good = msgspec.to_builtins(table(AGE, SEX))
    assert msgspec.convert(good, Schema) == table(AGE, SEX)
    with pytest.raises(msgspec.ValidationError, match=message):
        msgspec.convert({**good, **msgspec.to_builtins(change)}, Schema)


def test_equal_schemas_have_no_differences() -> None:
    assert schema_differences([entry("a", table(AGE, SEX)), entry("b", table(AGE, SEX))]) == []
    assert schema_differences([entry("a", table(AGE, SEX))]) == []


def test_text_columns_are_ignored_in_comparison() -> None:
    notes = ColumnSchema(name="notes", kind="text")
    assert schema_differences([entry("a", table(AGE, notes, SEX)), entry("b", table(AGE, SEX))]) == []


def test_differences_are_listed_by_column() -> None:
    other = table(ColumnSchema(name="age"), ColumnSchema(name="smokes", kind="bool"), labels=("ill", "well"))
    sex, smokes, classes = schema_differences(
        [entry("a", table(AGE, SEX)), entry("b", other), entry("c", table(AGE, SEX))]
    )
    assert mentions(sex, "'sex'", "f, m at alice, carol", "missing at bob")
    assert mentions(smokes, "'smokes'", "missing at alice, carol", "no at bob")
    assert mentions(classes, "classes", "no, yes at alice, carol", "ill, well at bob")


def test_differences_that_one_model_covers_are_not_reported() -> None:
    sex = ColumnSchema(name="sex", kind="category", values=("f", "x"))
    other = table(sex, ColumnSchema(name="age"), labels=("no", "unknown", "yes"))
    assert schema_differences([entry("a", table(AGE, SEX)), entry("b", other)]) == []


def test_different_image_size_is_reported() -> None:
    differences = schema_differences([entry("a", images(1, 28, 28)), entry("b", images(3, 32, 32))])
    assert differences == ["inputs: uint8 1×28×28 at alice; uint8 3×32×32 at bob"]


def test_long_lists_show_only_differing_names() -> None:
    long = images(1, 8, 8, classes=100)
    shifted = msgspec.structs.replace(long, labels=(*long.labels[1:], "100"))
    assert schema_differences([entry("a", long), entry("b", shifted)]) == [
        "classes: 100 entries including 0 at alice; 100 entries including 100 at bob"
    ]


def test_range_mismatch_is_reported_only_for_dissimilar_ranges() -> None:
    def pressure(low: float, high: float) -> Schema:
        return table(ColumnSchema(name="pressure", low=low, high=high))

    mmhg, rounded, kpa = pressure(60, 240), pressure(50, 250), pressure(5, 32)
    assert describe_range_mismatch([entry("a", mmhg), entry("b", rounded)], "pressure") == ""
    assert describe_range_mismatch([entry("a", mmhg), entry("b", kpa), entry("c", mmhg)], "pressure") == (
        "60 to 240 at alice, carol; 5 to 32 at bob"
    )
    assert describe_range_mismatch([entry("a", mmhg), entry("b", kpa)], "age") == ""


def test_owners_with_same_name_are_distinguished_by_id() -> None:
    namesake = msgspec.structs.replace(entry("b", images(1, 8, 8)), owner_name="alice")
    (difference,) = schema_differences([entry("a", images(1, 28, 28)), namesake])
    assert "alice/patients (aaaaaaaa)" in difference
    assert "alice/patients (bbbbbbbb)" in difference


MNIST = entry("a", images(1, 28, 28), "digits", tags=("mnist", "train"), description="Half of MNIST")
SCANS = entry("b", images(1, 64, 64), "scans", tags=("xray", "lungs"), description="Lungs of Ulm")


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", [MNIST, SCANS]),
        ("#mnist", [MNIST]),
        ("#MNIST, #Train", [MNIST]),
        ("#mnist #lungs", []),
        ("#mnist half", [MNIST]),
        ("ulm", [SCANS]),
        ("digits lungs", []),
        ("mnist", [MNIST]),
        ("xray", []),  # a tag only matches with its #
    ],
)
def test_query_matches_entries_containing_all_terms(query: str, expected: list[DatasetCard]) -> None:
    assert [card for card in (MNIST, SCANS) if CatalogQuery.parse(query).matches(card)] == expected


@pytest.mark.parametrize(
    ("query", "facts"),
    [
        ("#minst", ("#minst", "similar", "#mnist")),
        ("#zebra", ("#zebra", "#mnist, #train, #xray, #lungs")),
        ("#mnist #lungs", ("all", "1 with #lungs", "1 with #mnist")),
        ("zebra", ("'zebra'", "digits, scans")),
    ],
)
def test_search_without_matches_suggests_alternatives(query: str, facts: tuple[str, ...]) -> None:
    assert mentions(explain_no_match(CatalogQuery.parse(query), [MNIST, SCANS]), *facts)


def test_search_in_empty_network_explains_how_to_publish() -> None:
    assert "p2pfl dataset add" in explain_no_match(CatalogQuery.parse("#mnist"), [])


@pytest.mark.parametrize("text", ["# mnist", "a " * 40])
def test_malformed_query_is_rejected(text: str) -> None:
    with pytest.raises(UsageError):
        CatalogQuery.parse(text)
