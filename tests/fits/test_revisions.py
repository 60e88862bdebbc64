"""Tests fits with an owner of release 0.2.0, which computes survival curves and baseline tables with other sums."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from p2pfl.fits.disclosure import SubsetHistory
from p2pfl.fits.formula import make_request
from p2pfl.fits.program import FitSums
from p2pfl.fits.request import REVISIONS, FitReport
from p2pfl.grid.messages.questions import FitQuestion, ParticipationOffer
from p2pfl.grid.questions import scientist
from tests.support.fits import by_hospital, run_programs, survival_table
from tests.support.messages import mentions


class EarlierSums(FitSums):
    """An owner whose first contribution has no revision."""

    def _run(self):
        program = super()._run()
        first = next(program)
        *values, revision = first.values
        totals, messages = yield type(first)(values, first.message)
        received = [*totals, revision * len(messages)], messages
        while True:
            try:
                received = yield program.send(received)
            except StopIteration as finished:
                return finished.value


@pytest.mark.parametrize(("method", "is_refused"), [("linear", False), ("baseline", True)])
def test_owners_refuse_only_changed_methods(method, is_refused):
    request, owners = make_request(method, "died ~ age"), enumerate(by_hospital(survival_table()))
    sums = [
        (FitSums if k else EarlierSums)(request, part, SubsetHistory("fits", str(k)), owners=4, min_owners=3)
        for k, part in owners
    ]
    report = run_programs([each.start(k, 4) for k, each in enumerate(sums)])
    assert (mentions(report.refusal, "upgrade"), report.rows) == (is_refused, 0 if is_refused else 1200)
    assert report.notes == ()  # as in release 0.2.0; a scientist of any release compares the owners' notes


@pytest.mark.parametrize(("method", "excluded"), [("linear", []), ("baseline", ["d"])])
def test_scientist_excludes_an_earlier_owner_by_name(method, excluded, monkeypatch):
    async def ask(owner, request, timeout_s):
        offer = ParticipationOffer(mark="0" * 16, owners=3, revision=REVISIONS.get(method, 0) * (owner != "d"))
        return offer if isinstance(request, FitQuestion) else FitReport(caveats=("assumes",) * (owner == "b"))

    for check in ("build_column_query", "_check_units"):
        monkeypatch.setattr(scientist, check, lambda *_: None)
    cards = [SimpleNamespace(owner=name, owner_name=name, name="trial", samples=99, schema=None) for name in "abcd"]
    node = SimpleNamespace(ask=ask, try_connect=AsyncMock(return_value=True))
    report, owners, without = asyncio.run(scientist.request_fit(node, cards, make_request(method, "died ~ age")))
    assert (list(without), len(owners)) == (excluded, 4 - len(excluded))
    assert report.caveats == ("assumes",)
    assert all(mentions(reason, "earlier release") for reason in without.values())
