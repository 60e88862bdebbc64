"""Refuses totals of a duration with several ends, which can differ from another duration in only one row of a group."""

from collections.abc import Sequence
from dataclasses import replace

from p2pfl.fits.requests.formula import Formula
from p2pfl.fits.requests.plan import DerivedColumn
from p2pfl.fits.requests.request import FitError


def check_duration_ends(formula: Formula, derived: Sequence[DerivedColumn]) -> None:
    """Raise `FitError` if a formula sums a duration with several ends. A survival time is not summed."""
    summed = replace(formula, time=None, complete=()).columns
    for column in derived:
        if column.has_several_ends and column.name in summed:
            raise FitError(
                f"{column.name!r} has several ends, so comparing its total with that of another duration could reveal "
                "one patient's dates. Use it only as the time in Surv(…), or list one end."
            )
