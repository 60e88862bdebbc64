"""Refuses totals of a duration with several ends, which can differ from another duration in only one row of a group."""

from collections.abc import Sequence
from itertools import chain

from p2pfl.fits.requests.formula import Formula
from p2pfl.fits.requests.plan import DerivedColumn
from p2pfl.fits.requests.request import FitError


def check_duration_ends(formula: Formula, derived: Sequence[DerivedColumn]) -> None:
    """Raise `FitError` if a formula sums a duration that has several alternative end dates.

    Such a duration is allowed as a survival time, whose values are never summed.
    """
    variables = (formula.outcome, formula.offset, *formula.strata, *chain(*formula.terms))
    summed = {variable.column for variable in variables if variable}
    for column in derived:
        if column.has_several_ends and column.name in summed:
            raise FitError(
                f"{column.name!r} has several ends, so comparing its total with that of another duration could reveal "
                "one patient's dates. Use it only as the time in Surv(…), or list one end."
            )
