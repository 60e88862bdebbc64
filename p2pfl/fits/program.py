"""Builds the sequence of secure sums that one owner computes for a fit."""

from collections.abc import Generator

import msgspec
import pandas as pd

from p2pfl.fits.baseline import summarize_groups
from p2pfl.fits.columns import agree_on_columns
from p2pfl.fits.disclosure import DisclosureGuard, SubsetHistory
from p2pfl.fits.formula import parse_request
from p2pfl.fits.regression import fit_regression
from p2pfl.fits.request import REVISIONS, FitReport, FitRequest
from p2pfl.fits.sums import Program, add, contribution_bits, encode_program
from p2pfl.fits.survival import estimate_survival
from p2pfl.privacy.aggregation.totals import Bins


class FitSums:
    """One owner's part of a fit, as a `live.statistics.sum_sequence.SumSequence`."""

    def __init__(
        self, request: FitRequest, frame: pd.DataFrame, history: SubsetHistory, *, owners: int, min_owners: int
    ) -> None:
        """Prepare the fit.

        Args:
            frame: The owner's rows, including the columns of earlier fits. A column with a categorical dtype declares
                that the other owners may learn its categories.
            owners: The number of owners that the fit waits for.
            min_owners: The minimum number of owners with usable rows that this owner requires.
        """
        self.num_bits = contribution_bits(owners)
        self._request, self._frame, self._history, self._min_owners = request, frame, history, min_owners

    def start(self, position: int, peers: int) -> Generator[int, int, FitReport]:
        """Return the generator that yields this owner's contributions, receives the totals and returns the report."""
        return encode_program(self._run(), position, peers, self.num_bits)

    def _run(self) -> Program[FitReport]:
        method, times, formula = self._request.method, self._request.times, parse_request(self._request)
        rows = yield from agree_on_columns(self._frame, formula, REVISIONS.get(method, 0))
        required = (formula.outcome, *formula.complete) if method == "baseline" else formula.variables
        guard = DisclosureGuard(rows, [v.column for v in required if v], self._history, self._min_owners)
        if method in ("baseline", "kaplan-meier"):
            report = yield from (
                estimate_survival(formula, Bins(*times), guard) if times else summarize_groups(formula, guard)
            )
            guard.record()
            yield from add([])
        else:
            report = yield from fit_regression(method, formula, guard)
        notes = (*dict.fromkeys(guard.notes), *report.notes)
        return msgspec.structs.replace(report, rows=guard.count, dropped=guard.dropped, notes=notes)
