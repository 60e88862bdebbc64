"""Tests the encodings and guesses of `auto` for tables, alone and among several sites."""

import msgspec
import numpy as np
import pandas as pd
import pytest

import p2pfl
from p2pfl.data.schema.convert import convert_to_schema
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.own_schema import build_peer_schema, local_scales
from p2pfl.data.schema.schema import decode_agreed_schema, encode_schema
from p2pfl.data.sources.load import load_data
from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
from p2pfl.data.tables.encoding.features import text_key
from p2pfl.data.tables.encoding.manual_row import parse_manual_row
from p2pfl.data.tables.interpreting.times import parse_times
from p2pfl.data.validation import split_train_validation
from p2pfl.errors import DataError
from tests.support.messages import mentions, naming

DAY = np.timedelta64(1, "D")
RANDOM = np.random.default_rng(0)
X, NOISE = RANDOM.normal(size=(2, 600)).round(3)


@pytest.fixture
def load(tmp_path):
    def write_and_load(columns, rows=None, **options):
        pd.DataFrame({"x": X, "y": (X + NOISE).round(3)} | columns)[:rows].to_csv(tmp_path / "rows.csv", index=False)
        return load_data(tmp_path / "rows.csv", **{"target": "y", "missing": "mean", "auto_encoding": True} | options)

    return write_and_load


def agree(*datasets, is_auto=True, refused=(), **changes):
    schemas = [build_peer_schema(data, local_scales(data)) for data in datasets]
    schemas = [msgspec.structs.replace(schema, is_auto=is_auto) for schema in schemas]
    schemas[-1] = msgspec.structs.replace(schemas[-1], **changes)
    agreement = merge_schemas(tuple((str(seat), encode_schema(schema)) for seat, schema in enumerate(schemas)))
    assert tuple(agreement.refused) == refused
    return agreement.common


def column(data, name):
    return next(each for each in decode_table_preprocessing(data.preparation).columns if each.name == name)


@pytest.mark.parametrize("text", ["", "a", "ab", "abc", "abcd", "sw1a 1aa", "köln-süd"])
def test_text_key_is_murmur_hash(text):
    from sklearn.utils import murmurhash3_32

    assert text_key(text) == text_key(text.encode().upper().decode()) == murmurhash3_32(text)


@pytest.mark.parametrize(
    ("name", "effect", "is_code"), [("area", "jumps", True), ("age", "smooth", False), ("zip", "none", True)]
)
def test_numbers_are_codes_by_name_or_by_their_effect(load, name, effect, is_code):
    random = np.random.default_rng(1)
    values = random.integers(60, size=600)
    effects = {"jumps": random.normal(size=60), "smooth": np.sin(np.arange(60) / 10), "none": np.zeros(60)}[effect]
    assert column(load({name: values, "y": 2 * effects[values] + NOISE}), name).is_code == is_code


@pytest.mark.slow
def test_count_is_a_quantity_but_numbered_classes_are_not(load):
    counts = np.random.default_rng(1).poisson(np.exp(0.6 + 0.4 * X)).clip(max=9)
    assert load({"y": counts}).task == "regression"
    assert (
        load({"y": counts}, auto_encoding=False).task
        == load({"y": counts}, task="classification").task
        == "classification"
    )
    assert load({"y": np.array([3, 7, 0, 5, 9, 1, 8, 2, 6, 4])[counts]}).task == "classification"


@pytest.mark.slow
def test_small_site_decides_neither_the_task_nor_the_scale(load):
    values = (20 + 6 * X).round()
    small, large = load({"y": values, "x": NOISE}, rows=15), load({"y": values})
    common = decode_agreed_schema(agree(small, large))
    assert (small.task, common.task, common.target_mean, common.target_std) == ("classification", "regression", 20, 6)
    test = convert_to_schema(small, common).data.test
    assert (6 * test.targets[:, 0] + 20).tolist() == pytest.approx(values[test.rows.positions])


@pytest.mark.slow
def test_gap_of_one_site_is_marked_at_all_and_filled_with_the_agreed_mean(load):
    few, many = (
        load({"lab": np.where(np.arange(600) < gaps, np.nan, NOISE + shift)}) for gaps, shift in ((5, 0), (300, 1))
    )
    encoded = agree(few, many)
    for data in (few, many):
        train = convert_to_schema(data, decode_agreed_schema(encoded)).data.train
        is_empty = train.rows.frame["lab"].isna().to_numpy()
        assert train.inputs[:, 2].tolist() == is_empty.tolist()
        assert not train.inputs.numpy()[is_empty, 1].any()
    earlier_release = msgspec.json.decode(encoded)["columns"]  # it knows no `marks_gaps`
    assert sum(len(each.get("categories", [0])) for each in earlier_release) == 3


@pytest.mark.slow
def test_agreed_schema_keeps_dates_codes_and_gaps(load):
    days = np.datetime64("2024-01-01") + np.arange(600) * DAY
    data = load({"day": days, "zip": np.arange(600) % 50, "lab": np.where(X > 1, np.nan, NOISE)})
    assert decode_agreed_schema(agree(data, data)).width == data.input_shape[0] == 1 + 5 + 3 + 2


@pytest.mark.slow
def test_dates_a_week_apart_have_the_same_time_of_the_week(load):
    train = load({"day": np.datetime64("2024-01-01") + 7 * np.arange(600) * DAY}).train
    assert train.rows.frame["day"].tolist() == (19_723 + 7 * train.rows.positions).tolist()
    assert not np.ptp(train.inputs[:, -2:].numpy(), axis=0).any()


@pytest.mark.parametrize(
    "text",
    [
        "Mon Jul 15 2024 12:00:00 GMT+0200 (Central European Summer Time)",
        "2024-07-15 12:00 UTC+2",
        "15 Jul 2024 06:30 GMT-03:30",
    ],
)
def test_named_offset_has_the_sign_of_iso_8601(text):
    assert parse_times("at", pd.Series([text])) == pd.Timestamp("2024-07-15T10:00Z").timestamp()


@pytest.mark.parametrize(
    "columns",
    [
        {"y": np.where(X + NOISE > 0, "yes", "no"), "leak": np.where(X + NOISE > 0, NOISE, np.nan)},
        {"y": X + NOISE > 0, "leak": np.where(X + NOISE > 0, "treated", "home")},
        {"leak": np.exp(X + NOISE)},
    ],
)
def test_column_that_gives_away_the_target_is_named(load, columns):
    notes = [note for note in load(columns).notes if "--ignore" in note]
    assert len(notes) == 1
    assert mentions(notes[0], "--ignore leak")


def shared_values(data, name):
    train, test = ({*part.rows.table[name].iloc[part.rows.positions]} for part in (data.train, data.test))
    return train & test


def subjects(visits, spell=int, has_classes=True):
    person = np.arange(600) // visits
    outcome = NOISE[person] > 0 if has_classes else NOISE[person] + X / 10
    return {"akte": [spell(7 * number) for number in person], "y": outcome}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("has_classes", [True, False])
@pytest.mark.parametrize(("visits", "spell"), [(5, int), (2, "K{}".format), (20, int), (40, int)])
def test_repeated_id_under_any_name_is_held_out_whole_and_stays_an_input(load, visits, spell, has_classes):
    data = load(subjects(visits, spell, has_classes))
    assert not shared_values(data, "akte")
    assert abs(len(data.test) - 120) <= visits
    assert len(data.test.targets.unique()) > 1
    assert data.train.rows.schema.names("input") == ("x", "akte")
    assert mentions(" ".join(data.notes), "akte", "--group none")


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"group": "none"}, {"private": True}, {"reading_version": 4}])
def test_repeated_id_is_not_held_out_if_chosen_private_or_stored(load, options):
    data = load(subjects(5), **options)
    assert data.train.rows.groups is None
    assert ("--group akte" in " ".join(data.notes)) == ("group" not in options)


@pytest.mark.slow
def test_subjects_that_are_numbered_by_class_are_recognized_by_their_inputs(load):
    device = np.arange(600) // 30
    assert not shared_values(load({"recording": device, "x": NOISE[device] + X / 10, "y": device < 10}), "recording")


@pytest.mark.slow
@pytest.mark.parametrize("has_classes", [True, False])
def test_measurements_and_unrelated_ids_are_no_groups(load, has_classes):
    columns = {f"shop {size}": np.arange(600) // size for size in range(2, 30)} | {"area": (40 * X).round().astype(int)}
    outcome = X + NOISE / 5
    assert load(columns | {"y": outcome > 1 if has_classes else outcome}).train.rows.groups is None


def test_unusually_frequent_products_are_always_trained_on(load):
    product = np.concatenate([np.arange(300) // 20, 15 + np.arange(300) // 2])
    data = load({"product": [f"p{each}" for each in product], "y": NOISE[product]})
    train, validation = split_train_validation(data.train, 0.2, 0)
    assert min(len(validation), len(data.test)) > 30
    assert {*range(300)} <= {*train.rows.positions}


@pytest.mark.slow
def test_no_class_is_held_out_entirely(load):
    kind = np.arange(600) % 15
    assert load({"product": [f"p{each}" for each in kind], "y": [f"c{each}" for each in kind]}).test.rows.groups is None


@pytest.mark.slow
def test_families_of_patients_are_held_out_whole(load):
    rows = np.arange(600)
    data = load({"patient": rows // 4, "stay_id": rows // 2, "family": rows // 12, "y": NOISE[rows // 12]})
    assert not shared_values(data, "family")
    assert "patient" not in data.train.rows.schema.names("input")


def test_sites_agree_on_all_inputs_and_codes_whatever_each_has_detected(load):
    plain = load({"akte": np.arange(600) * 7 % 41, "y": NOISE > 0})
    coded = load(subjects(5) | {"x": np.where(np.arange(600) % 9, X, -99)})
    assert (plain.train.rows.groups is None, coded.train.rows.groups is None) == (True, False)
    columns = decode_agreed_schema(agree(plain, coded)).columns
    assert {column.name: column.gap_codes for column in columns} == {"x": (-99,), "akte": ()}


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["refuse", "drop", "mean", "category"])
def test_longitudinal_export_is_explained(load, missing):
    is_baseline = np.arange(600) % 2 == 0
    columns = {
        "record_id": np.arange(600) // 2,
        "age": np.where(is_baseline, 50, np.nan),
        "y": np.where(is_baseline, np.nan, X),
    }
    with pytest.raises(DataError, match=naming("age", "groupby('record_id')")):
        load(columns, missing=missing)


@pytest.mark.slow
def test_minority_or_stranger_does_not_turn_classes_into_a_quantity(load):
    usual, odd = (load({"y": np.arange(600) % classes}, auto_encoding=False) for classes in (20, 21))
    assert decode_agreed_schema(agree(usual, usual, odd, is_auto=False, refused=(2,))).task == "classification"
    stranger = load({"price": NOISE}, target="price")
    assert decode_agreed_schema(agree(usual, usual, stranger, refused=(2,))).task == "classification"


@pytest.mark.slow
def test_code_is_hashed_alike_in_any_spelling_and_with_a_saved_encoding(load):
    clean = load({"town": [f"Köln {row % 60}" for row in range(600)]})
    messy = {"town": [f"{'Köln' if row % 7 else 'KÖLN '} {row % 60}" for row in range(600)]}
    saved = load(messy, encoding=clean.preparation).train
    keys = dict(zip(clean.train.rows.positions % 60, clean.train.inputs[:, -2:].tolist(), strict=True))
    assert saved.inputs[:, -2:].tolist() == [keys[row % 60] for row in saved.rows.positions]


@pytest.mark.parametrize("name", ["patient_code", "sample_code"])
def test_identifier_is_not_hashed(load, name):
    data = load({name: [f"P{row}" for row in range(600)], "age": list(range(60)) * 10})
    assert name not in [column["name"] for column in data.preparation["columns"]]
    assert mentions(" ".join(data.notes), "ignored", name)


def test_date_of_an_unclear_century_is_refused(load):
    with pytest.raises(DataError, match=naming("born", "3/15/68", "century")):
        load({"born": ["3/15/68", "4/20/85"] * 300})


@pytest.mark.slow
@pytest.mark.parametrize(("text", "days"), [("1970-02-01", 31), ("31.1.1970", 30), ("1/2/1970", None), ("soon", None)])
def test_typed_date_is_read_or_refused_with_an_example(load, text, days):
    dates = np.datetime64("2024-01-01") + np.arange(600) % 90 * DAY
    table = decode_table_preprocessing(load({"day": dates}).preparation)
    row, problems = parse_manual_row({"day": text}, table)
    assert row["day"][0] == days if days else mentions(problems["day"], "2024-01-31")


@pytest.mark.slow
def test_few_values_are_not_disclosed_as_a_scale(load):
    sites = [load({"lab": np.where(np.arange(600) < 6, value, np.nan)}) for value in (3700, 4900)]
    assert [build_peer_schema(site, ["lab"]).scales["lab"] for site in sites] == [(0, 4000)] * 2


@pytest.mark.exhaustive
def test_simulation_resumes_with_the_choices_that_auto_has_made(load, tmp_path, monkeypatch):
    load({})
    settings = {"data": str(tmp_path / "rows.csv"), "target": "y", "peers": 2, "model": "auto", "out": tmp_path / "run"}
    first = p2pfl.simulate(**settings, rounds=1, steps=1)
    monkeypatch.setattr("p2pfl.recipe.auto._WIDE_TABLE", 0)  # as in another release
    assert p2pfl.simulate(**settings, rounds=2, steps=1, resume=True).recipe.model == first.recipe.model


@pytest.mark.slow
def test_unrelated_whole_numbers_are_no_codes_for_a_rare_class(load):
    random = np.random.default_rng(0)
    columns = {f"m{size}": random.integers(size, size=600) for size in range(40, 100)}
    assert not decode_table_preprocessing(
        load(columns | {"y": np.arange(600) % 15 == 0}, rows=100).preparation
    ).code_width


@pytest.mark.slow
def test_rare_categories_are_hashed_and_not_named(load):
    data = load({"ward": [f"W{row % 30}x" for row in range(600)]}, rows=150)
    encoded = agree(data, data)
    assert b"W1x" not in encoded
    hashed = convert_to_schema(data, decode_agreed_schema(encoded)).data.train.inputs[:, -2:]
    assert len(hashed.unique(dim=0)) == 30
