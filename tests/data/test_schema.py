"""Tests for the rules that merge the members' data schemas into one agreed schema."""

import msgspec
import pytest

from p2pfl.data.scales import round_scale
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.schema import (
    InputColumnSchema,
    PeerSchema,
    TensorSchema,
    decode_agreed_schema,
    decode_peer_schema,
    encode_schema,
)
from p2pfl.data.tables.encoding.preprocessing import CategoricalColumn, NumericColumn, TablePreprocessing
from p2pfl.errors import ProtocolError
from p2pfl.protocol.starting.schema_agreement import UNSPECIFIED_SCHEMA
from tests.support.messages import mentions
from tests.support.shell import native_quotes

AGE, BP, WEIGHT = (InputColumnSchema(name) for name in ("age", "bp", "weight"))
SCALES = {"age": (50.0, 10.0), "bp": (120.0, 20.0), "weight": (70.0, 10.0)}
NAMES = ("lab-1", "lab-2", "lab-3", "lab-4")


def table_schema(*columns, classes=("no", "yes"), scales=None, **fields):
    return PeerSchema(
        "table",
        "classification",
        classes,
        columns=columns,
        target="ill",
        scales=SCALES if scales is None else scales,
        **fields,
    )


def image_schema(*classes, shape=(1, 28, 28)):
    return PeerSchema("image", "classification", classes, shape)


def merge(*schemas):
    return merge_schemas(tuple(zip(NAMES, map(encode_schema, schemas), strict=False)))


def column_names(agreement):
    return [column.name for column in decode_agreed_schema(agreement.common).columns]


def test_columns_are_matched_by_name_in_lowest_seat_order():
    agreement = merge(table_schema(AGE, BP), table_schema(BP, AGE, scales={}))
    assert decode_agreed_schema(agreement.common) == TablePreprocessing(
        (NumericColumn("age", 50, 10), NumericColumn("bp", 120, 20)), "ill", "classification", ("no", "yes")
    )
    assert agreement.refused == {}


@pytest.mark.parametrize(
    ("member_columns", "expected"),
    [
        (((AGE, BP), (AGE,)), ["age", "bp"]),
        (((AGE, BP), (AGE,), (AGE,)), ["age"]),
        (((AGE, BP), (AGE, BP), (AGE,)), ["age", "bp"]),
        (((AGE,), (AGE, BP), (AGE,), (AGE, BP)), ["age", "bp"]),
    ],
)
def test_columns_of_at_least_half_of_members_are_kept(member_columns, expected):
    agreement = merge(*(table_schema(*columns) for columns in member_columns))
    assert column_names(agreement) == expected
    assert agreement.refused == {}


def test_member_with_possibly_renamed_column_is_rejected():
    agreement = merge(table_schema(AGE, BP), table_schema(AGE, BP), table_schema(AGE, WEIGHT))
    assert set(agreement.refused) == {2}
    assert mentions(agreement.refused[2], "'weight'", "lab-1", "lab-3 with --rename weight=bp", "--ignore weight")
    assert column_names(agreement) == ["age", "bp"]
    tie = merge(table_schema(AGE, BP), table_schema(AGE, WEIGHT))
    assert set(tie.refused) == {0, 1}  # with two members, there is no majority
    assert tie.common == b""


def test_members_with_nested_column_sets_are_accepted():
    agreement = merge(
        table_schema(AGE, BP, WEIGHT), table_schema(AGE, BP, WEIGHT), table_schema(AGE, BP), table_schema(AGE)
    )
    assert agreement.refused == {}  # the third lacks weight, but has no extra column that could replace it
    assert column_names(agreement) == ["age", "bp", "weight"]


def test_numeric_and_text_column_mismatch_is_rejected():
    agreement = merge(
        table_schema(AGE, BP), table_schema(AGE, BP), table_schema(AGE, InputColumnSchema("bp", ("high", "low")))
    )
    assert set(agreement.refused) == {2}
    assert mentions(agreement.refused[2], "text", "'bp'", "lab-1 has numbers", "--ignore bp")


def test_two_spellings_of_categories_are_reported():
    schemas = [
        table_schema(AGE, InputColumnSchema("smoker", values)) for values in (("no", "yes"), ("n", "y"), ("no", "yes"))
    ]
    (remark,) = merge(*schemas).remarks
    assert mentions(remark, "lab-2", "n, y", "'smoker'", "lab-1", "no, yes")
    assert merge(schemas[0], schemas[2]).remarks == ()


def test_categories_are_merged_with_missing_for_absent_column():
    first_cities, second_cities = (
        InputColumnSchema("city", ("berlin", "paris")),
        InputColumnSchema("city", ("oslo", "paris")),
    )
    agreement = merge(table_schema(AGE, first_cities), table_schema(AGE, second_cities), table_schema(AGE))
    assert decode_agreed_schema(agreement.common).columns[1] == CategoricalColumn(
        "city", ("berlin", "missing", "oslo", "paris")
    )


@pytest.mark.parametrize(
    ("member_classes", "labels", "refused"),
    [
        ((("high", "mid"), ("low", "mid", "none")), ("high", "low", "mid", "none"), set()),
        ((("a", "b"), ("c", "d"), ("b", "c")), ("a", "b", "c", "d"), set()),  # the third member links the other two
        ((("no", "yes"), ("no", "yes"), ("krank", "wohl")), ("no", "yes"), {2}),
        ((("no", "yes"), ("krank", "wohl")), None, {0, 1}),
        ((("0", "1"), ("0", "1", "2")), ("0", "1", "2"), set()),
        ((("0", "1"), ("1", "2")), None, {0, 1}),  # the same codes may have different meanings
        ((("2", "10"), ("2", "3", "10")), ("2", "3", "10"), set()),
    ],
)
def test_overlapping_class_sets_are_merged(member_classes, labels, refused):
    for make_schema in (lambda classes: table_schema(AGE, classes=classes), lambda classes: image_schema(*classes)):
        agreement = merge(*map(make_schema, member_classes))
        assert set(agreement.refused) == refused
        assert (decode_agreed_schema(agreement.common).labels if agreement.common else None) == labels
    assert all("has the classes" in reason for reason in agreement.differences)


def test_member_without_any_configured_class_is_rejected():
    encoded = tuple(
        zip(NAMES, map(encode_schema, (image_schema("no", "yes"), image_schema("krank", "wohl"))), strict=False)
    )
    agreement = merge_schemas(encoded, classes=("yes", "no"))
    assert decode_agreed_schema(agreement.common).labels == ("yes", "no")
    assert set(agreement.refused) == {1}
    assert mentions(agreement.refused[1], "classes krank, wohl", "yes, no")


def test_column_scale_comes_from_first_member_where_it_varies():
    constant = InputColumnSchema("bp", None, True)
    without_scales = merge(table_schema(AGE, constant, scales={}), table_schema(AGE, BP, scales={}))
    assert (without_scales.common, without_scales.requested_scales) == (b"", {0: ("age",), 1: ("bp",)})
    with_scales = merge(
        table_schema(AGE, constant, scales={"age": (50, 10)}), table_schema(AGE, BP, scales={"bp": (120, 20)})
    )
    assert decode_agreed_schema(with_scales.common).columns == (
        NumericColumn("age", 50, 10),
        NumericColumn("bp", 120, 20),
    )


def test_regression_target_has_one_shared_scale():
    prices = PeerSchema("table", "regression", columns=(AGE,), target="price")
    assert merge(prices, prices).requested_scales == {0: ("age", "price")}
    with_scales = PeerSchema(
        "table", "regression", columns=(AGE,), target="price", scales={"age": (5, 1), "price": (900, 100)}
    )
    common = decode_agreed_schema(merge(with_scales, prices).common)
    assert (common.target_mean, common.target_std) == (900, 100)


def test_previously_agreed_scale_is_retained():
    schemas = [
        table_schema(AGE, scales={}, kept=previous) for previous in ({}, {"age": (40.0, 8.0)}, {"age": (60.0, 9.0)})
    ]
    assert decode_agreed_schema(merge(*schemas).common).columns == (NumericColumn("age", 40, 8),)


def test_scales_are_summed_only_with_at_least_three_members():
    encoded = tuple((name, encode_schema(table_schema(AGE, BP, scales={}))) for name in NAMES[:3])
    assert (merge_schemas(encoded, True).summed, merge_schemas(encoded, True).senders) == (
        {"age": (0, 1, 2), "bp": (0, 1, 2)},
        (0, 1, 2),
    )
    assert (
        merge_schemas(encoded, False).requested_scales
        == merge_schemas(encoded[:2], True).requested_scales
        == {0: ("age", "bp")}
    )


def test_scale_sum_includes_only_members_with_that_column() -> None:
    schemas = [table_schema(*columns, scales={}) for columns in ((AGE, BP), (AGE, BP), (AGE, BP), (AGE,))]
    agreement = merge_schemas(tuple(zip(NAMES, map(encode_schema, schemas), strict=True)), True)
    assert agreement.summed == {"age": (0, 1, 2, 3), "bp": (0, 1, 2)}
    assert agreement.senders == (0, 1, 2, 3)  # all members mask each other's values


def test_declared_preprocessing_applies_to_all_members():
    decided = table_schema(AGE, BP, scales={"age": (0, 100), "bp": (0, 300)}, decided=True)
    agreement = merge(table_schema(BP, AGE, classes=("yes", "no")), decided)
    assert decode_agreed_schema(agreement.common) == TablePreprocessing(
        (NumericColumn("age", 0, 100), NumericColumn("bp", 0, 300)), "ill", "classification", ("no", "yes")
    )


def test_image_shape_comes_from_lowest_seat():
    agreement = merge(image_schema("cat", "dog", shape=(3, 32, 32)), image_schema("dog", "fox", shape=(1, 28, 28)))
    assert decode_agreed_schema(agreement.common) == TensorSchema("classification", ("cat", "dog", "fox"), (3, 32, 32))
    assert agreement.is_merged
    assert not merge(image_schema("0", "1"), image_schema("0", "1")).is_merged


def test_image_member_is_rejected_among_table_members():
    agreement = merge(image_schema("no", "yes"), table_schema(AGE), table_schema(AGE))
    assert set(agreement.refused) == {0}
    assert mentions(agreement.refused[0], "images", "lab-2", "tabular")


def test_unspecified_schema_of_custom_model_is_ignored():
    agreement = merge_schemas((("lab-1", UNSPECIFIED_SCHEMA), ("lab-2", encode_schema(image_schema("cat", "dog")))))
    assert decode_agreed_schema(agreement.common).labels == ("cat", "dog")


def test_member_with_undecodable_schema_is_rejected():
    agreement = merge_schemas((("lab-1", encode_schema(image_schema("cat", "dog"))), ("lab-2", b"{}")))
    assert set(agreement.refused) == {1}
    assert mentions(agreement.refused[1], "release", "Update")
    assert agreement.common


@pytest.mark.parametrize(
    ("schemas", "rejected"),
    [
        ((table_schema(AGE, BP), table_schema(AGE, BP), table_schema(AGE, WEIGHT), table_schema(AGE, BP)), {2}),
        # Without the third member, only one class remains.
        (
            (
                table_schema(AGE, classes=("no",)),
                table_schema(AGE, classes=("no",)),
                table_schema(AGE, classes=("krank", "wohl")),
            ),
            {0, 1, 2},
        ),
    ],
)
def test_result_equals_merge_without_rejected_members(schemas, rejected):
    agreement = merge(*schemas)
    assert set(agreement.refused) == rejected
    rest = merge(*(schema for seat, schema in enumerate(schemas) if seat not in rejected))
    assert (rest.common, rest.refused) == (agreement.common, {})


@pytest.mark.parametrize(
    ("scale", "expected"),
    [
        ((51.37, 14.2), (50, 10)),
        ((0.1234, 0.0251), (0.12, 0.03)),
        ((-1234.0, 356.0), (-1200, 400)),
        ((3.0, 1.0), (3, 1)),
    ],
)
def test_disclosed_scale_is_rounded(scale, expected):
    assert round_scale(scale) == pytest.approx(expected)


@pytest.mark.parametrize(
    "encoded",
    [b"", b"{}", b"\xff", b'{"kind":"table","task":"classification","scales":{"a":[0,0]}}', b"[" * 10_000],
)
def test_malformed_schema_raises_protocol_error(encoded):
    with pytest.raises(ProtocolError):
        decode_peer_schema(encoded)


def test_spellings_are_matched_and_taken_from_lowest_seat():
    first = table_schema(AGE, InputColumnSchema("city", ("Köln", "bonn")))
    columns = InputColumnSchema("CITY ", ("BONN", "ko\u0308ln")), InputColumnSchema("Age")
    second = msgspec.structs.replace(table_schema(*columns, classes=("No", "YES")), target="Ill")
    assert merge(first, second) == merge(first, first)
    assert decode_agreed_schema(merge(second, first).common) == TablePreprocessing(
        (CategoricalColumn("CITY ", ("BONN", "ko\u0308ln")), NumericColumn("Age", 50, 10)),
        "Ill",
        "classification",
        ("No", "YES"),
    )


def test_image_classes_take_spelling_of_configured_classes():
    reports = tuple(zip(NAMES, map(encode_schema, (image_schema("Cat", "dog"), image_schema("DOG"))), strict=False))
    assert decode_agreed_schema(merge_schemas(reports).common).labels == ("Cat", "dog")
    assert merge_schemas(reports, classes=("CAT", "Dog")).refused == {}


def test_spellings_that_one_member_distinguishes_stay_distinct():
    schemas = (table_schema(InputColumnSchema("gene", values)) for values in (("AA",), ("aa",), ("Aa", "aa")))
    assert decode_agreed_schema(merge(*schemas).common).columns[0].categories == ("AA", "Aa", "aa")


def test_all_differences_are_reported_with_fixes_for_one_member():
    first = table_schema(AGE, BP, WEIGHT, InputColumnSchema("sex", ("female", "male")), classes=("benign", "malignant"))
    columns = InputColumnSchema("weight_kg"), InputColumnSchema("gender", ("f", "m")), InputColumnSchema("age (years)")
    agreement = merge(first, msgspec.structs.replace(table_schema(*columns, classes=("B", "M")), target="class"))
    for reason in (agreement.refused[1], *agreement.differences):
        assert mentions(
            reason,
            "lab-2 with --rename class=ill",
            "lab-2 with --recode class:B=benign --recode class:M=malignant",
            native_quotes("lab-2 with --rename weight_kg=weight --rename 'age (years)=age' --rename gender=sex"),
            "--recode gender:f=female --recode gender:m=male",
        )
        assert "lab-1 with" not in reason
    assert (len(agreement.refused), len(agreement.differences)) == (2, 1)


@pytest.mark.parametrize(
    ("first", "second", "fix"),
    [
        (("negative", "positive"), ("negative", "pos"), "--recode ill:pos=positive"),
        (("healthy", "ill"), ("healthy", "sick"), "--recode ill:sick=ill"),
        (("0", "1"), ("1", "2"), "--recode ill:1=0 --recode ill:2=1"),
        (("no", "yes"), ("0", "1"), "--recode ill:0=no --recode ill:1=yes"),
        (("no", "yes"), ("krank", "wohl"), "--recode ill:krank=NEW"),
        (("a", "b", "type 1"), ("a", "b", "type 10"), ""),
        (("no", "yes"), ("no",), ""),
    ],
)
def test_classes_with_other_names_get_recoding(first, second, fix):
    agreement = merge(table_schema(AGE, classes=first), table_schema(AGE, classes=second))
    assert not agreement.remarks
    assert len(agreement.refused) == (2 if fix else 0)
    assert all(mentions(text, fix, "--classes") for text in agreement.differences)


def test_listed_classes_or_a_member_with_both_names_confirm_them():
    schemas = [table_schema(AGE, classes=names) for names in (("ill", "no"), ("no", "sick"), ("ill", "no", "sick"))]
    reports = tuple(zip(NAMES, map(encode_schema, schemas), strict=False))
    assert set(merge(schemas[0], schemas[0], schemas[1]).refused) == {2}
    for agreement in (merge_schemas(reports), merge_schemas(reports[:2], classes=("ill", "no", "sick"))):
        assert (agreement.refused, agreement.remarks) == ({}, ())


@pytest.mark.parametrize("other", [("paris", "rome"), ("bernau", "oslo"), ("bern", "oslo", "rome")])
def test_categories_that_only_one_member_has_get_no_remark(other):
    agreement = merge(*(table_schema(InputColumnSchema("city", names)) for names in (("bern", "oslo"), other)))
    assert (agreement.refused, agreement.remarks) == ({}, ())


def test_column_that_is_constant_at_one_member_is_reported():
    (remark,) = merge(table_schema(AGE, BP), table_schema(AGE, InputColumnSchema("bp", None, True))).remarks
    assert mentions(remark, "lab-2 has a single value", "--ignore bp")


def test_declared_units_must_be_equal():
    kg, lb = (table_schema(WEIGHT, units={"weight": unit}) for unit in ("kg", "lb"))
    agreement = merge(kg, lb, kg)
    assert set(agreement.refused) == {1}
    assert mentions(agreement.refused[1], "'lb'", "'kg'", "factor")
    assert decode_agreed_schema(agreement.common).units == (("weight", "kg"),)
    assert b"units" not in merge(kg, table_schema(WEIGHT)).common
