"""Tests that differently declared tables get a common schema only if their columns and classes are compatible."""

import msgspec
import pytest

from p2pfl.errors import ProtocolError
from p2pfl.grid.catalog.schemas import ColumnSchema, Schema
from p2pfl.grid.training.common_schema import common_schema, covers_schema, effective_schema
from tests.support.proposals import proposal

AGE = ColumnSchema(name="age", low=0, high=120)
SEX = ColumnSchema(name="sex", kind="category", values=("f", "m"))
NOTES = ColumnSchema(name="notes", kind="text")


def table_schema(*columns: ColumnSchema, labels: tuple[str, ...] = ("no", "yes")) -> Schema:
    width = sum(column.width for column in columns)
    return Schema(
        task="classification", shape=(width,), outputs=len(labels), labels=labels, columns=columns, target="ill"
    )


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
        table_schema(AGE, ColumnSchema(name="sex", kind="category", values=("male", "female"))),
        table_schema(AGE, ColumnSchema(name="sex")),
        table_schema(AGE),
        table_schema(AGE, SEX, labels=("healthy", "ill")),
    ],
)
def test_incompatible_tables_have_no_common_schema(other: Schema) -> None:
    assert common_schema((table_schema(AGE, SEX), other)) is None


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
