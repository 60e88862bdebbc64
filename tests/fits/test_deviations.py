"""Tests which notes of a fit a study repeats as deviations from its plan."""

import msgspec
import pytest

from p2pfl.fits.requests.formula import make_request
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.requests.request import StudyReport
from p2pfl.fits.result import estimate_columns
from p2pfl.fits.study.result import to_study_result
from tests.support.fits import run_study, survival_table

PLAN = StudyPlan((make_request("linear", "died ~ age"),))


@pytest.mark.parametrize(("fields", "expected"), [({}, []), ({"deviations": ["Reworded."]}, ["Reworded."])])
def test_wording_of_a_note_does_not_make_it_a_deviation(fields, expected):
    notes = ["Some rows are withheld.", "Reworded."]
    table = {"term": ["age"]} | {column: [0.5] for column in (*estimate_columns("linear"), "p_value")}
    report = msgspec.convert({"fits": [{"table": table, "notes": notes, **fields}]}, StudyReport)
    methods = to_study_result(PLAN, "", report, "abc", {}).methods
    assert [note for note in notes if note in methods] == expected


@pytest.mark.slow
def test_column_name_does_not_turn_a_note_into_a_deviation():
    table = survival_table(400).rename(columns={"died": "withheld"})
    study = run_study(table, ("logistic", "withheld ~ age"))
    [note] = [note for note in study["0"].notes if "withheld" in note]
    assert note not in study.methods
