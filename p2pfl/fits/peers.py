"""Computes a fit among peers that each run the same request on their own rows."""

from collections.abc import Callable
from typing import Any

import pandas as pd

from p2pfl.errors import UsageError
from p2pfl.fits.guards.history import open_history
from p2pfl.fits.pooling.agreement import LocalTable
from p2pfl.fits.program import FitSums
from p2pfl.fits.requests.formula import make_request, parse_request
from p2pfl.fits.requests.plan import StudyPlan
from p2pfl.fits.requests.request import StudyReport
from p2pfl.fits.result import FitResult, to_result
from p2pfl.limits import MIN_OWNERS, MIN_ROWS
from p2pfl.live.statistics.peer_query import PeerQuery, QueryScope, run_query
from p2pfl.live.statistics.secure_sum import ParticipantTracker, SumRun
from p2pfl.live.statistics.sum_sequence import SequenceRun
from p2pfl.printable import format_names, pluralize
from p2pfl.runtime.random_state import keep_python_rng
from p2pfl.runtime.run_sync import make_sync
from p2pfl.specs import did_you_mean_suffix
from p2pfl.specs.matching import find_name


async def secure_fit_async(
    data: pd.DataFrame,
    method: str,
    formula: str,
    *,
    min_peers: int,
    times: tuple[float, float, int] | None = None,
    min_rows: int = MIN_ROWS,
    group: str | None = None,
    **options: Any,
) -> FitResult:
    """Compute a regression, survival curves or a baseline table over the rows of all participating peers.

    Every peer calls this function with its local rows and the same fit. All peers get the result that the pooled rows
    would give, except that a Cox model is stratified by peer. Inside an event loop, await `p2pfl.secure_fit_async`,
    which takes the same arguments.

    Args:
        data: This peer's table. Pass all of its columns, because the fit is compared with earlier fits. Rows with an
            empty cell in a column of the formula are dropped. The other peers learn the names of the categories that
            occur in 10 local rows, and all categories of a column with a categorical dtype.
        method: "linear", "logistic", "poisson", "cox", "kaplan-meier" or "baseline".
        formula: The outcome and the terms, such as "ill ~ age + sex". The manual page "Fits" describes the syntax.
            Only plans default to site intercepts and Efron's ties.
        min_peers: The number of peers to wait for, at least 3. All peers must use the same value.
        times: The time grid of a Kaplan-Meier estimate, as (start, end, number of intervals).
        min_rows: The minimum number of local rows. With fewer rows, this peer refuses to take part.
        group: The column that identifies the patient, if a patient can have several rows. The standard errors are
            then cluster-robust, and all minimums count patients.
        options: The arguments of `secure_statistics` that select the network and name the data, such as `network`,
            `name`, `peers`, `wait_s` and `dataset`.

    Raises:
        UsageError: If the formula is invalid, the result could reveal individual rows, or the model has no unique
            solution.
        BudgetError: If the data has a privacy budget, which an exact fit would bypass.
        RecipeError: If the other peers run a different query.
        NetworkError: If a peer disconnected during the fit, or too few peers joined in time.
    """
    request = make_request(method, formula, times)
    frame = pd.DataFrame(data).rename(columns=str)
    if not frame.columns.is_unique:
        raise UsageError("the table has several columns with the same name. Rename them.")
    columns = [_find_column(frame, name) for name in parse_request(request).columns]
    table = LocalTable(frame, frame[_find_column(frame, group)] if group else None)
    if len(frame) < min_rows:
        raise UsageError(
            f"this peer has only {pluralize(len(frame), 'row')}, but requires at least {min_rows} (--min-rows, or "
            "min_rows= in Python)."
        )

    def make_run(
        scope: QueryScope, tracker: ParticipantTracker, log_release: Callable[[], None], peer_options: dict[str, Any]
    ) -> SumRun[StudyReport]:
        """Create the sequence of secure sums for the fit, with the history of the dataset in `scope`."""
        history = open_history(*scope)
        stamped = history.with_stamps(table, columns)
        sums = FitSums(StudyPlan((request,)), stamped, history, owners=min_peers, min_owners=MIN_OWNERS)
        return SequenceRun(sums, tracker, log_release, **peer_options)

    query = PeerQuery(str(request), tuple(columns), f"the {request}", len(frame), make_run, frame)
    report, members = await run_query(query, min_peers=min_peers, **options)
    return to_result(request, report.only_fit(), members, without={})


def _find_column(frame: pd.DataFrame, name: str) -> str:
    """Return the table's spelling of a column name, or raise `UsageError` if it has no such column."""
    found = find_name(name, frame.columns)
    if found is None:
        suggestion = did_you_mean_suffix(name, frame.columns) or "."
        raise UsageError(f"the table has no column {name!r}{suggestion} It has: {format_names([*frame.columns])}.")
    return found


secure_fit = keep_python_rng()(make_sync(secure_fit_async))
