"""Tests fits with an owner of an earlier release, which computes them with other sums."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest

from p2pfl.errors import Denied, UsageError
from p2pfl.fits.pooling.agreement import LocalTable
from p2pfl.fits.program import FitSums
from p2pfl.fits.requests.formula import make_request
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.requests.request import StudyReport
from p2pfl.fits.result import estimate_columns
from p2pfl.fits.study.plan_file import load_plan
from p2pfl.fits.study.result import to_study_result
from p2pfl.grid.messages.questions import ParticipationOffer, StudyQuestion
from p2pfl.grid.questions import scientist
from tests.support.fits import MemoryHistory, by_hospital, run_programs, run_study, survival_table
from tests.support.messages import mentions, naming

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


def test_scientist_excludes_an_earlier_owner_by_name(monkeypatch):
    async def ask(owner, request, timeout_s):
        if owner == "d":
            raise Denied("unknown request")
        return ParticipationOffer(mark="0" * 16, owners=3) if isinstance(request, StudyQuestion) else StudyReport()

    monkeypatch.setattr(scientist, "check_study", lambda *_: None)
    cards = [SimpleNamespace(owner=name, owner_name=name, name="trial", samples=99, amendments=0) for name in "abcd"]
    node = SimpleNamespace(ask=ask, try_connect=AsyncMock(return_value=True))
    _, owners, without = asyncio.run(scientist.request_study(node, cards, PLAN))
    assert (list(without), owners) == (["d"], tuple("abc"))
    assert mentions(without["d"], "earlier release")


@pytest.mark.parametrize(("report_at", "ends"), [([5], "b"), ([], ["b", "c"])])
def test_earlier_owners_never_receive_fields_that_they_would_ignore(monkeypatch, report_at, ends):
    async def ask(owner, request, timeout_s):
        assert type(request).__name__ not in ("StudyQuestion", "TakePartInStudy")
        raise Denied("unknown request")

    curve = {"name": "a", "method": "kaplan-meier", "formula": "Surv(t, d) ~ 1", "times": [0, 9, 9]}
    derive = {"t": {"days_from": "a", "to": ends}}
    plan, _ = load_plan({"title": "trial", "derive": derive, "analysis": [curve | {"report_at": report_at}]})
    monkeypatch.setattr(scientist, "check_study", lambda *_: None)
    cards = [SimpleNamespace(owner=name, owner_name=name, name="trial", samples=99, amendments=0) for name in "abc"]
    node = SimpleNamespace(ask=ask, try_connect=AsyncMock(return_value=True))
    with pytest.raises(UsageError, match=naming("must upgrade")):
        asyncio.run(scientist.request_study(node, cards, plan))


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
