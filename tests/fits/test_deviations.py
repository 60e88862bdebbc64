"""Tests fits with an owner of an earlier release, which computes them with other sums."""

import msgspec
import pytest

from p2pfl.fits.pooling.agreement import LocalTable
from p2pfl.fits.program import FitSums
from p2pfl.fits.requests.formula import make_request
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.requests.request import StudyReport
from p2pfl.fits.result import estimate_columns
from p2pfl.fits.study.result import to_study_result
from tests.support.fits import MemoryHistory, by_hospital, run_programs, run_study, survival_table
from tests.support.messages import mentions

PLAN = StudyPlan((make_request("linear", "died ~ age"),))


@pytest.mark.slow
@pytest.mark.parametrize("revision", [(), (0,), (2,), (3,)])
def test_peers_refuse_a_fit_with_an_earlier_release(revision):
    class EarlierSums(FitSums):
        def _run(self):
            first = next(super()._run())
            while True:
                yield type(first)([*first.values[:-1], *revision], first.message)

    owners = enumerate(map(LocalTable, by_hospital(survival_table(400))))
    sums = [(FitSums if k else EarlierSums)(PLAN, part, MemoryHistory(), owners=4, min_owners=3) for k, part in owners]
    assert mentions(run_programs([each.start(k, 4) for k, each in enumerate(sums)]).refusal, "upgrade")


@pytest.mark.parametrize(
    ("fields", "expected"),
    [({}, ["Some rows are withheld."]), ({"deviations": []}, []), ({"deviations": ["Reworded."]}, ["Reworded."])],
)
def test_wording_of_notes_counts_only_if_owners_send_no_deviations(fields, expected):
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
