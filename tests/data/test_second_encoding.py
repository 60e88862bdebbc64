"""Tests version 2 of the encoding of `auto`: words, the time of day and skewed targets, alone and among sites."""

import msgspec
import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.metrics import mean_poisson_deviance, roc_auc_score

import p2pfl
from p2pfl.data.schema.convert import convert_to_schema
from p2pfl.data.schema.merge import merge_schemas
from p2pfl.data.schema.own_schema import build_peer_schema, local_scales
from p2pfl.data.schema.schema import decode_agreed_schema, encode_schema
from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
from p2pfl.errors import DataError, RecipeError
from p2pfl.optimization.losses import named_loss

ROWS = 400
RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=ROWS).round(3)
LIKES = RANDOM.random(ROWS) < 0.5
FILLERS = ["the", "box", "came", "on", "monday", "with", "a", "cable", "and", "manual", "for", "my", "son"]
REVIEWS = [" ".join(RANDOM.permutation([*RANDOM.choice(FILLERS, 6), "Great!" if ok else "broken,"])) for ok in LIKES]
TIMES = pd.Timestamp("2024-01-01") + pd.to_timedelta(RANDOM.integers(24 * 300, size=ROWS), "h")
PRICES = (1000 * np.exp(X + RANDOM.normal(0, 0.1, ROWS))).round(2)


def letters(row):
    return "".join(chr(ord("a") + int(digit)) for digit in f"{row:03}")


@pytest.fixture
def load(tmp_path):
    def write_and_load(columns, rows=slice(None), version=2):
        pd.DataFrame({"x": X, "y": PRICES} | columns)[rows].to_csv(tmp_path / "rows.csv", index=False)
        return p2pfl.load_data(tmp_path / "rows.csv", target="y", encoding_version=version)

    return write_and_load


def columns_of(data):
    return {column.name: column for column in decode_table_preprocessing(data.preparation).columns}


def agree(*datasets):
    """Return the remarks and the agreed table, after checking that members get equal inputs, and can resume."""
    schemas = [msgspec.structs.replace(build_peer_schema(data, local_scales(data)), is_auto=True) for data in datasets]
    agreement = merge_schemas(tuple((f"site{seat}", encode_schema(each)) for seat, each in enumerate(schemas)))
    assert not agreement.refused
    table = decode_agreed_schema(agreement.common)
    converted = [convert_to_schema(data, table).data for data in datasets]
    assert {data.train.inputs.shape[1] for data in converted} == {table.width}
    resumed = msgspec.structs.replace(build_peer_schema(converted[0], decided=True), is_auto=True)
    assert merge_schemas((("resumed", encode_schema(resumed)),)).common == agreement.common
    return agreement.remarks, table, converted


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "cell", "use"),
    [
        ("review", lambda row: REVIEWS[row], "words"),
        ("doctor_notes", lambda row: REVIEWS[row], "words"),
        ("name", lambda row: f"Swift {row} VDI", "words"),
        ("genres", lambda row: f"{letters(row)}|drama", "words"),
        ("pressure", lambda row: f"{90 + row % 70}/{50 + row % 43}", "words"),
        ("评论", lambda row: f"这个东西很好用{chr(0x4E00 + row)}", "words"),
        ("name", lambda row: f"{letters(row).title()} {letters(999 - row).title()}", "ignored"),
        ("street", lambda row: f"{row} long road", "ignored"),
        ("address", lambda row: f"Flat {row}, 6 Long Road, Little Town, Kent AB3 3CD", "ignored"),
        ("insurance", lambda row: f"943 {row:03} {5000 + row}", "ignored"),
        ("姓名", lambda row: f"王{chr(0x4E00 + row)}明", "ignored"),
        ("sender", lambda row: f"{letters(row)}@example.org", "ignored"),
        ("ticket", lambda row: f"PC {row}" if row % 4 == 0 else str(3000 + row), "ignored"),
        ("reference", lambda row: f"{letters(row)}-{row}", "ignored"),
    ],
)
def test_words_are_used_unless_they_identify_a_row(load, name, cell, use):
    column = columns_of(load({name: [cell(row) for row in range(ROWS)]})).get(name)
    assert ("ignored" if column is None else column.has_words and "words") == use


def test_letter_case_and_punctuation_do_not_change_words(load):
    plain, shouted = (
        load({"review": [spell(text) for text in REVIEWS]}) for spell in (str, lambda t: f"«{t.upper()}»")
    )
    words = [torch.cat([data.train.inputs, data.test.inputs])[:, -16:].tolist() for data in (plain, shouted)]
    assert sorted(words[0]) == sorted(words[1])
    assert {np.count_nonzero(row) for row in words[0]} == {7}


@pytest.mark.parametrize("style", ["%Y-%m-%d %H:%M", "%Y%m%dT%H%M%S"])
def test_timestamps_keep_the_time_of_day(load, style):
    data = load({"at": TIMES.strftime(style)})
    hours = TIMES.hour[data.train.rows.positions].to_numpy()
    waves = np.c_[np.sin(hours / 12 * np.pi), np.cos(hours / 12 * np.pi)]
    np.testing.assert_allclose(data.train.inputs[:, 10:12], waves, atol=1e-5)


def test_timestamps_tell_a_day_from_the_next_but_not_from_the_same_day_a_year_later(load):
    days = pd.to_datetime(["2021-12-25", "2021-12-26", "2022-12-25"])[np.arange(ROWS) % 3]
    data = load({"at": (days + pd.to_timedelta(np.arange(ROWS) % 24, "h")).strftime("%Y-%m-%d %H:%M")})
    kinds = list(data.train.rows.positions % 3)
    christmas, next_day, next_year = (data.train.inputs[kinds.index(kind), 6:10] for kind in range(3))
    assert torch.dist(christmas, next_year) < 0.3
    assert torch.dist(christmas, next_day) > 1


def test_measurement_with_a_unit_is_no_code(load):
    sizes = 1000 + 7 * (np.arange(ROWS) % 80)
    target = {"y": (np.arange(ROWS) % 2 + X / 100).round(3)}
    assert columns_of(load({"engine": sizes} | target))["engine"].is_code
    assert not columns_of(load({"engine": [f"{size} CC" for size in sizes]} | target))["engine"].is_code


@pytest.mark.slow
@pytest.mark.parametrize("rows", [15, 70])
def test_small_site_treats_each_column_as_a_large_one_does(load, rows):
    columns = {"review": REVIEWS, "part": [f"p{row % 100}x" for row in range(ROWS)]}
    columns["at"] = TIMES.strftime("%Y%m%dT%H%M%S")
    columns["car"] = [f"Toyota {letters(row % 90).title()}" for row in range(ROWS)]
    columns["shop"] = [f"s{row % 40}x" for row in range(ROWS)]
    _, table, (small, large) = agree(load(columns, slice(rows)), load(columns))
    assert ({each.name for each in table.columns}, table.is_skewed) == ({"x", *columns}, True)
    large_rows = {tuple(row) for part in (large.train, large.test) for row in part.inputs.tolist()}
    assert {tuple(row) for row in small.train.inputs.tolist()} <= large_rows


def test_small_site_ignores_what_a_large_one_finds_to_be_ids(load):
    columns = {"cabin": [f"c{row}x" for row in range(ROWS)]}
    assert agree(load(columns, slice(40)), load(columns))[1].names == ("x", "y")


def test_member_with_version_1_decides_for_all(load):
    columns = {"review": REVIEWS, "at": TIMES.strftime("%Y-%m-%d %H:%M"), "sold": TIMES.strftime("%Y%m01T000000")}
    old = load(columns, version=1)
    remarks, table, _ = agree(old, load(columns), load(columns))
    assert (table.word_width, table.is_skewed) == (0, msgspec.UNSET)
    assert [each.width for each in table.columns] == [each.width for each in agree(old, old)[1].columns]
    assert any("version 1" in remark and "site0" in remark for remark in remarks)


def test_member_with_version_1_is_told_that_it_cannot_continue_a_model_with_version_2(load):
    schemas = [build_peer_schema(load({}), decided=True), build_peer_schema(load({}, version=1))]
    refused = merge_schemas(tuple((str(seat), encode_schema(each)) for seat, each in enumerate(schemas))).refused
    assert ([*refused], "version 2" in refused[1]) == ([1], True)


def test_measurements_with_some_ranges_are_not_hashed(load):
    with pytest.raises(DataError, match="100-110"):
        load({"area": [f"{100 + row}-{110 + row}" if row % 8 == 0 else str(500 + row) for row in range(ROWS)]})


def test_negative_target_at_one_site_rules_out_the_logarithm(load):
    prices, refunds = load({}), load({"y": np.r_[-PRICES[:20], PRICES[20:]]})
    assert not agree(prices, refunds)[1].is_skewed
    with pytest.raises(DataError, match="negative"):
        convert_to_schema(refunds, agree(prices, prices)[1])


def test_poisson_loss_is_the_deviance_in_the_targets_unit():
    true, predicted = np.r_[0, PRICES[:9]], PRICES[10:20]
    outputs, targets = (torch.tensor((values - 1500) / 2000)[:, None] for values in (predicted, true))
    expected = mean_poisson_deviance(true, predicted) * 1500 / 2000**2
    assert float(named_loss("poisson:mean=0.75")(outputs, targets)) == pytest.approx(expected)
    with pytest.raises(RecipeError, match="mean"):
        named_loss("poisson")(outputs, targets)


def train(folder, table, **settings):
    table.to_csv(folder / "rows.csv", index=False)
    options = {"target": "y", "model": "auto", "peers": 2, "rounds": 8, "workers": 1} | settings
    p2pfl.simulate(data=str(folder / "rows.csv"), out=folder / "run", **options)
    return p2pfl.load_model(folder / "run/models/mean.safetensors")


@pytest.mark.slow
def test_model_learns_from_words_alone(tmp_path):
    table = pd.DataFrame({"review": REVIEWS, "y": LIKES.astype(int)})
    model = train(tmp_path, table[:300], rounds=4)
    assert roc_auc_score(LIKES[300:], model.predict_proba(table[300:])[:, 1]) > 0.99


@pytest.mark.slow
def test_prices_are_never_negative_and_keep_their_total(tmp_path):
    model = train(tmp_path, pd.DataFrame({"x": X, "y": PRICES}))
    assert np.sum(model.predict(pd.DataFrame({"x": X}))) == pytest.approx(PRICES.sum(), rel=0.05)
    extremes = model.predict(pd.DataFrame({"x": np.r_[-12, -4, 12, X]}))
    assert 0 <= np.min(extremes) < np.max(extremes) < 10 * PRICES.max()


@pytest.mark.exhaustive
def test_recipe_repeats_its_version(tmp_path):
    table = pd.DataFrame({"x": X, "review": REVIEWS, "y": PRICES})
    expected = train(tmp_path, table, rounds=1).predict(table)
    p2pfl.simulate(tmp_path / "run/recipe.toml", out=tmp_path / "again")
    assert np.array_equal(p2pfl.load_model(tmp_path / "again/models/mean.safetensors").predict(table), expected)
    earlier = p2pfl.load_data(tmp_path / "rows.csv", target="y", auto_encoding=True)
    assert ([*columns_of(earlier)], "is_skewed" in earlier.preparation) == (["x"], False)


@pytest.mark.exhaustive
def test_empty_cells_at_one_site_are_no_other_reading_options(tmp_path):
    table = pd.DataFrame({"x": X, "z": np.r_[np.nan, X[1:] ** 2], "y": PRICES})
    p2pfl.simulate(
        clients={"a": table[:200], "b": table[200:]}, target="y", model="auto", rounds=1, out=tmp_path / "run"
    )
    assert len(p2pfl.load_model(tmp_path / "run/models/mean.safetensors").predict(table[1:])) == ROWS - 1  # no warning


@pytest.mark.system
def test_onnx_file_takes_raw_texts_and_times(tmp_path):
    from p2pfl.learning.inference.onnx_export import export_onnx, onnxruntime
    from p2pfl.learning.inference.predictor import open_saved_model

    table = pd.DataFrame({"x": X, "review": REVIEWS[:100] * 4, "at": TIMES.strftime("%Y%m%dT%H%M%S"), "y": PRICES})
    model = train(tmp_path, table, rounds=2)
    session = onnxruntime.InferenceSession(
        export_onnx(open_saved_model(tmp_path / "run/models/mean.safetensors", None))[0]
    )
    days = ((TIMES - pd.Timestamp(0)) / pd.Timedelta(days=1)).to_numpy()
    for texts in (REVIEWS[:3], ["?!", "!"], [REVIEWS[0].upper().replace(" ", "  ")]):
        rows = table[: len(texts)].assign(review=texts)
        feed = {"x": X[: len(texts)], "review": np.array(texts, object), "at": days[: len(texts)]}
        np.testing.assert_allclose(session.run(None, feed)[0], np.ravel(model.predict(rows)), rtol=1e-4)
