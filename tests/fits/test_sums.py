"""Checks the packing of values into one integer, and that a refusal hides the totals of its sum."""

import pytest

from p2pfl.fits.pooling.sums import add_counts, add_over_owners, contribution_bits, encode_program
from p2pfl.fits.requests.request import FitError, FitReport, StudyReport
from tests.support.fits import run_programs


def run(program, totals=None):
    return run_programs([encode_program(program(k), k, 3, contribution_bits(3)) for k in range(3)], totals)


@pytest.mark.slow
def test_totals_are_exact_across_several_sums():
    def program(position):
        values = yield from add_over_owners([[1e30, 1.0, -1e30][position], *range(1500)])
        counts = yield from add_counts([4095, position, 0] * 3000)
        return StudyReport((FitReport(table={"totals": (*map(float, values), *counts)}),))

    report = run(program).only_fit()
    assert report.table["totals"] == (1, *range(0, 4500, 3), *[12285, 3, 0] * 3000)
    assert report.sums == 4


@pytest.mark.parametrize("refuses", [False, True])
def test_refusal_by_one_owner_hides_the_totals(refuses):
    def program(position):
        if refuses and position == 1:
            raise FitError("too revealing")
        yield from add_over_owners([7.0] * 1024)
        return StudyReport()

    totals = []
    assert run(program, totals).refusal == "too revealing" * refuses
    fields = {totals[0] >> (384 * index) & (1 << 384) - 1 for index in range(1024)}
    assert len(fields) == (1024 if refuses else 1)
    assert (min(fields) > 1 << 335) == refuses  # far above any encoded total
