"""Tests for the detection of columns with other units or codes, and for comparing datasets on one machine."""

import numpy as np
import pandas as pd
import pytest

from p2pfl.data.scales import round_scale
from p2pfl.data.schema.compare import compare_datasets
from p2pfl.data.schema.convert import convert_to_schema
from p2pfl.data.schema.scale_check import UnitCheck, check_values
from p2pfl.data.sources.load import load_data
from p2pfl.data.tables.encoding.preprocessing import NumericColumn, TablePreprocessing
from p2pfl.errors import SchemaMismatch
from tests.support.messages import mentions

WEIGHTS = np.random.default_rng(0).normal(78, 12, 100).round(1)


def scale_of(values):
    return values.mean(), values.std() or 1.0


def is_refused(values, reference, name="x", rows=0):
    return bool([*check_values(name, values, reference, UnitCheck({name: rows}))])


def refusing_sites(name, *sites):
    """Return the indices of the live peers that refuse: two use the first one's rounded scale, and more use a sum."""
    pooled = np.concatenate(sites)
    reference, rows = (round_scale(scale_of(sites[0])), 0) if len(sites) == 2 else (scale_of(pooled), len(pooled))
    return [index for index, values in enumerate(sites) if is_refused(values, reference, name, rows)]


def normal(mean, std, size=400):
    return np.random.default_rng(round(mean * size)).normal(mean, std, size)


@pytest.fixture
def site(tmp_path):
    """Return a function that loads a table with the given values in its column x."""

    def load(values, name="x", classes=("no", "yes"), **options):
        pd.DataFrame({name: values, "ill": np.resize(classes, len(values))}).to_csv(tmp_path / "a.csv", index=False)
        return load_data(tmp_path / "a.csv", target="ill", **options)

    return load


@pytest.mark.slow
@pytest.mark.parametrize("zeros", [0.0, 0.7, 0.95])
def test_heavy_tails_are_rarely_refused(zeros):
    rng, refused = np.random.default_rng(1), []
    for sizes in [(10, 10), (10, 1000), (1000, 10), (30, 100)] * 50:
        first, second = ((rng.random(size) >= zeros) * rng.lognormal(3, 2, size) for size in sizes)
        references = round_scale(scale_of(first if first.any() else second)), scale_of(np.append(first, second))
        refused += (is_refused(second, reference) for reference in references)
    assert np.mean(refused) <= 0.01


@pytest.mark.parametrize(
    ("values", "reference", "expected"),
    [
        (WEIGHTS * 2.2, (80, 10), True),
        (WEIGHTS, (170, 30), True),
        (WEIGHTS / 46, (170, 10), True),  # m and cm
        (WEIGHTS / 14, (100, 30), True),  # mmol/L and mg/dL
        (WEIGHTS / 20 + 33, (98, 1), True),  # °C and °F
        (WEIGHTS, (80, 10), False),
    ],
)
def test_other_units_are_detected(values, reference, expected):
    assert is_refused(values, reference) == expected


@pytest.mark.parametrize(
    ("name", "sites", "expected"),
    [
        ("x", [normal(80, 15), normal(78, 16), normal(176, 33)], [2]),
        ("x", [normal(176, 33), normal(170, 35, 2000), normal(80, 15, 60)], [2]),
        ("weight", [normal(80, 15), normal(78, 16), normal(176, 33), normal(180, 34)], [0, 1, 2, 3]),
        ("age", [normal(45, 9), normal(65, 9)], []),
        ("age", [normal(50, 17), normal(52, 16), normal(82, 7)], []),
        ("age", [normal(55, 17), normal(54, 17), normal(56, 17), normal(30, 5.5)], []),
        ("age", [np.arange(400) % 18, normal(55, 15)], []),
        ("age", [normal(55, 15), np.arange(400) % 18], []),
        ("weight", [normal(80, 15), normal(78, 16), np.linspace(5, 60, 400)], []),
        ("weight", [np.linspace(5, 60, 400), normal(80, 15)], []),
        ("year", [np.arange(400) % 3 + 2005.5, np.arange(400) % 3 + 2020.5], []),
    ],
)
def test_sites_with_another_unit_refuse_but_other_populations_do_not(name, sites, expected):
    assert refusing_sites(name, *(values.astype(float) for values in sites)) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "confirmation"), [((), ["x=1"]), (["x=3"], ["x=1", "x=3.0"])])
def test_printed_option_confirms_unit_and_keeps_values(site, factor, confirmation):
    north, south = site(WEIGHTS), site(WEIGHTS * 2.2, factor=factor)
    (error,), _ = compare_datasets({"north": north, "south": south})
    assert mentions(error, " ".join(f"--factor {entry}" for entry in confirmation))
    confirmed = site(WEIGHTS * 2.2, factor=[*factor, *confirmation])
    assert compare_datasets({"north": north, "south": confirmed}) == ((), ())
    assert confirmed.preparation == south.preparation


def test_comparison_reports_units_together_with_other_differences(site):
    errors, _ = compare_datasets({"north": site(WEIGHTS), "south": site(WEIGHTS * 2.2, "X", ("N", "Y"))})
    assert mentions(errors[0], "south", "--recode ill:N=no --recode ill:Y=yes")
    assert mentions(errors[1], "south", "--factor x=0.4536")


@pytest.mark.slow
def test_same_declared_unit_overrules_refusal(site):
    declared = {"kind": "table", "columns": [{"name": "x", "unit": "kg"}]}
    heavy = site(WEIGHTS * 2.2, preparation=declared)
    assert compare_datasets({"north": site(WEIGHTS), "south": heavy})[0]
    assert compare_datasets({"north": site(WEIGHTS, preparation=declared), "south": heavy}) == ((), ())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "fix"),
    [((0, 1), (1, 2), "--recode x:1=0 --recode x:2=1"), ((1, 2), (0, 1), "--recode x:0=1 --recode x:1=2")],
)
def test_other_codes_get_recoding_but_other_frequencies_do_not(site, first, second, fix):
    north = site(np.resize(first, 100))
    (error,), _ = compare_datasets({"north": north, "south": site(np.resize(second, 100))})
    assert mentions(error, "south", fix)
    assert compare_datasets({"north": north, "south": site(np.repeat(first, (90, 10)))}) == ((), ())


def test_refusal_for_other_peers_has_no_statistics(site):
    with pytest.raises(SchemaMismatch) as raised:
        convert_to_schema(
            site(WEIGHTS * 2.2),
            TablePreprocessing((NumericColumn("x", 80, 10),), "ill", "classification", ("no", "yes")),
            UnitCheck(),
        )
    assert mentions(raised.value.refusal, "'x'")
    assert not any(map(str.isdigit, raised.value.refusal))


def test_conversion_matches_spellings_and_keeps_source_rows(site):
    common = TablePreprocessing((NumericColumn("x", 80, 10),), "ILL", "classification", ("no", "yes"))
    data = site(WEIGHTS, "X", ("no", "Yes"))
    converted = convert_to_schema(data, common)
    rows = converted.data.train.rows.frame
    assert converted.notes == ()
    assert converted.data.train.targets.tolist() == (rows["ill"] == "Yes").tolist()
    np.testing.assert_allclose(converted.data.train.inputs[:, 0], (rows["X"] - 80) / 10, atol=1e-5)
