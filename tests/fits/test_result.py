"""Tests how the result of a fit is formatted, plotted, saved and checked."""

import json
import math
from pathlib import Path

import pytest

from p2pfl.errors import DataError, NetworkError, UsageError
from p2pfl.fits.requests.request import FitReport, FitRequest, LogRankTest, to_columns
from p2pfl.fits.result import check_save_path, to_result
from p2pfl.telemetry.csv_text import read_records
from tests.support.fits import heart_table, run_fit, survival_table
from tests.support.messages import line_mentions, naming

HOSTILE = "=$\\frac{a$ <b>\x1b[2J\n\\input{x}"


def make_result(method, rows, formula="ill ~ age", **fields):
    report = FitReport(rows=90, table=to_columns(rows), **fields)
    return to_result(FitRequest(method=method, formula=formula), report, ["a", "b", "c"], {"d": "declined"})


def term(name, ratio=2.0, low=1.23456789, high=3.0, p=0.0123):
    return {"term": name, "ratio": ratio, "ratio_low": low, "ratio_high": high, "p_value": p}


def survival_result(group="arm = b"):
    columns = ("group", "start", "time", "at_risk", "events", "censored", "survival", "low", "high")
    rows = [
        ("arm = a", 0.0, 5.0, 50, 10, 10, 0.8, 0.7, 0.9),
        ("arm = a", 5.0, 10.0, 30, 15, 15, 0.4, 0.3, 0.5),
        (group, 0.0, 5.0, 40, 40, 0, 0.0, None, None),
    ]
    table = [dict(zip(columns, row, strict=True)) for row in rows]
    for row in table:
        row |= {"remaining": row["at_risk"] - row["events"] - row["censored"], "has_line": 0}
    return make_result("kaplan-meier", table, "Surv(months, died) ~ arm", log_rank=LogRankTest(4.2, 1, 0.04))


def test_regression_table_rounds_and_marks_the_intercept():
    terms = [term("intercept", 0.0096, 0.0037, 0.0245), term("age", 1.0055, 1.0026, 1.0084, 1e-9), term("x", high=None)]
    result = make_result("logistic", terms)
    assert result.title == "Logistic regression: ill ~ age"
    assert list(result.formatted()) == ["Term", "Odds ratio", "95% CI", "p"]
    assert result.formatted().to_numpy().tolist() == [
        ["intercept (baseline odds)", "0.0096", "0.0037 to 0.025", "–"],
        ["age", "1.006", "1.003 to 1.008", "< .001"],
        ["x", "2.00", "1.23 to –", ".012"],
    ]
    assert make_result("cox", terms[1:]).formatted()["Term"].tolist() == ["age", "x"]


def test_survival_table_summary_and_json():
    result = survival_result()
    assert result.formatted().to_numpy().tolist()[1:] == [
        ["arm = a", "5 to 10", "30", "15", "15", "0.400 (0.300 to 0.500)"],
        ["arm = b", "0 to 5", "40", "40", "0", "0.000"],
    ]
    for facts in ((90, 3, "a, b, c"), ("d", "declined"), ("Log-rank", "4.20", "p = .040")):
        assert line_mentions(repr(result), *facts)
    values = json.loads(json.dumps(result.to_json(), allow_nan=False))
    assert values["log_rank"] == {"statistic": 4.2, "degrees_of_freedom": 1, "p_value": 0.04}
    assert (values["table"][2]["low"], values["table"][2]["events"], values["without"]) == (None, 40, {"d": "declined"})


@pytest.mark.slow
def test_baseline_table_has_one_column_per_group():
    result = run_fit(heart_table(), "baseline", "ill ~ age + sex")
    assert list(result.formatted())[1:] == ["ill = no (n = 411)", "ill = yes (n = 509)", "all (n = 920)"]
    assert result.formatted().to_numpy().tolist()[:3] == [
        ["age, mean (SD)", "50.5 (9.4)", "55.9 (8.7)", "53.5 (9.4)"],
        ["age, median [Q1, Q3]", "51 [43, 57]", "57 [51, 62]", "54 [47, 60]"],
        ["sex: female, n (%)", "144 (35.0)", "50 (9.8)", "194 (21.1)"],
    ]
    assert not result.has_plot
    with pytest.raises(UsageError, match=naming("baseline table", ".csv")):
        result.plot()


def test_names_stay_text_in_tables(tmp_path):
    result = make_result("cox", [term(HOSTILE)], notes=(HOSTILE,))
    assert "\x1b" not in repr(result)
    assert len(repr(result).splitlines()) == 8
    assert "<b>" not in result._repr_html_()
    assert result._repr_html_().count("&lt;b&gt;") == 2
    tex = result.save(tmp_path / "new" / "fit.TEX").read_text(encoding="utf-8")
    assert r"\input" not in tex
    assert tex.count(r"\textbackslash{}input\{x\}") == 2
    data = result.save(str(tmp_path / "fit.csv")).read_bytes()
    assert b"\"'=" in data
    assert [(row["term"], row["ratio_low"]) for row in read_records(data)] == [(HOSTILE, "1.23456789")]


def test_forest_plot_omits_the_intercept():
    [axes] = make_result("poisson", [term("intercept", 9.0), term("age")]).plot().axes
    assert (axes.get_xscale(), list(axes.lines[-1].get_xdata())) == ("log", [2.0])
    assert [label.get_text() for label in axes.get_yticklabels()] == ["age"]
    assert [label.get_text() for label in axes.child_axes[0].get_yticklabels()] == ["2.00 (1.23 to 3.00)"]
    with pytest.raises(UsageError, match="only an intercept"):
        make_result("poisson", [term("intercept")]).plot()


@pytest.mark.slow
def test_survival_plot_shows_values_and_numbers_at_risk():
    axes, risk = survival_result().plot().axes
    assert [line.get_xydata().tolist() for line in axes.lines[:3]] == [[[0, 1]], [[5, 0.8]], [[10, 0.4]]]
    assert (axes.get_xlabel(), axes.get_title("right")) == ("months", "Log-rank p = .040")
    assert [text.get_text() for text in risk.texts[:9]] == ["0", "5", "10", "arm = a", "50", "30", "0", "arm = b", "40"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("width_mm", [85, 180])
def test_saved_plots_have_the_width_and_keep_names_as_text(tmp_path, width_mm):
    from PIL import Image

    linear = run_fit(survival_table(), "linear", "months ~ age + arm")
    for result in (make_result("cox", [term(HOSTILE)] * 30), survival_result(HOSTILE), linear):
        with Image.open(result.save(tmp_path / "fit.PNG", width_mm=width_mm)) as image:
            assert image.width / image.info["dpi"][0] * 25.4 == pytest.approx(width_mm, abs=0.2)


@pytest.mark.parametrize(
    ("name", "error", "problem"),
    [
        ("fit.docx", UsageError, ".tex"),
        ("fit.PDF", UsageError, "no plot"),
        ("folder.csv", DataError, "is a folder"),
        ("file/new/fit.csv", DataError, "not a folder"),
    ],
)
def test_check_save_path_rejects(tmp_path, name, error, problem):
    (tmp_path / "folder.csv").mkdir()
    (tmp_path / "file").touch()
    with pytest.raises(error, match=naming(Path(name), problem)):
        check_save_path(tmp_path / name, "baseline")


def test_check_save_path_creates_nothing(tmp_path):
    assert check_save_path(tmp_path / "new" / "fit.svg", "cox") == tmp_path / "new" / "fit.svg"
    assert not (tmp_path / "new").exists()


def baseline_row(group):
    empty = dict.fromkeys(("level", "percent", "mean", "std", "q1", "median", "q3"))
    return {"variable": "rows", "group": group, "count": 10, **empty}


@pytest.mark.parametrize(
    ("method", "rows", "problem"),
    [
        ("cox", [], "term"),
        ("linear", [term("age")], "coefficient"),
        ("kaplan-meier", [term("age")], "group"),
        ("cox", [term("age", ratio="2")], "ratio"),
        ("cox", [term("age", ratio=math.inf)], "not finite"),
        ("baseline", [baseline_row(group) for group in "aba"], "each group"),
    ],
)
def test_malformed_report_is_a_network_error(method, rows, problem):
    with pytest.raises(NetworkError, match=naming(problem)):
        make_result(method, rows)
