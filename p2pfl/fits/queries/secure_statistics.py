"""Computes statistics over the rows of several peers using secure aggregation, without revealing any peer's rows.

See `live.statistics.peer_query` for the run, and `sums` for the comparison with earlier fits.
"""

from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import pandas as pd

from p2pfl.errors import UsageError
from p2pfl.events import Sink
from p2pfl.fits.guards.history import open_history
from p2pfl.fits.pooling.agreement import LocalTable
from p2pfl.fits.queries.sums import LocalQuery, QuerySums, Totals
from p2pfl.lazy_torch import on_cpu
from p2pfl.limits import MIN_ROWS
from p2pfl.live.access.discovery import DiscoveryFactory
from p2pfl.live.statistics.peer_query import PeerQuery, QueryScope, run_query
from p2pfl.live.statistics.secure_sum import (
    ParticipantTracker,
    Statistics,
    SumRun,
    to_statistics,
)
from p2pfl.network.transport import Transport
from p2pfl.printable import pluralize
from p2pfl.privacy.aggregation.totals import Bins, ColumnStatisticsQuery, Values
from p2pfl.recipe.from_settings import MAX_SETTING_LENGTH
from p2pfl.runtime.random_state import keep_python_rng
from p2pfl.runtime.run_sync import make_sync
from p2pfl.trust.network_key import KeyRing, NetworkKey

__all__ = ["Binned", "Columns", "Statistics", "secure_statistics", "secure_statistics_async"]

Columns: TypeAlias = Mapping[str, npt.ArrayLike]  # values by column name, each of shape [rows]
Binned: TypeAlias = tuple[float, float, int]  # lower bound, upper bound, number of equal-width bins

_MAX_EXACT_INTEGER = 1 << 53  # float64 represents every integer up to this value


async def secure_statistics_async(
    columns: Columns | pd.DataFrame,
    *,
    min_peers: int,
    bins: Binned | Mapping[str, Binned] | None = None,
    network: str | None = None,
    key: str | NetworkKey | KeyRing | None = None,
    name: str | None = None,
    min_rows: int = MIN_ROWS,
    interface: str | None = None,
    port: int | None = None,
    announce: tuple[str, ...] = (),
    forward: bool = True,
    peers: tuple[str, ...] = (),
    wait_s: float | None = None,
    sinks: tuple[Sink, ...] = (),
    transport: Transport | None = None,
    discovery: DiscoveryFactory | None = None,
    dataset: str | pd.DataFrame | None = None,
) -> dict[str, Statistics]:
    """Compute the count, sum, mean, variance and histogram of columns over the rows of all participating peers.

    Every peer calls this function with its local rows and the same query. All peers get the same result, and no peer
    learns another peer's contribution. Inside an event loop, await `p2pfl.secure_statistics_async`, which takes the
    same arguments.

    Args:
        columns: This peer's values, by column name or as a DataFrame. All peers must use the same names.
        min_peers: The number of peers to wait for, at least 3. All peers must use the same value.
        bins: The (from, to, count) of the histogram bins, for all columns or by column name. All peers must use the
            same bins. Bins with 1 to 9 rows are merged.
        network: The name of the network. See `Peer`.
        key: The network key. See `Peer`.
        name: This peer's display name, which also selects its persistent identity. Defaults to the host name.
        min_rows: The minimum number of local rows. With fewer rows, this peer refuses to take part, because the totals
            would nearly reveal them.
        interface: The network interface to use. See `Peer`.
        port: The port to listen on. See `Peer`.
        announce: The addresses at which other sites reach this machine. See `Peer`.
        forward: Whether to forward connections for other members. See `Peer`.
        peers: The host:port addresses of peers to contact first. See `Peer`.
        wait_s: The maximum time to wait for other peers, in seconds. None waits indefinitely.
        sinks: Callbacks that receive the events of the run.
        transport: A custom transport. See `Peer`.
        discovery: A factory for a custom discovery service. See `Peer`.
        dataset: The name of the data in this machine's privacy ledger and release log, such as its file path. For
            some columns of a DataFrame, pass the whole frame.

    Returns:
        The statistics of each column, by column name.

    Raises:
        UsageError: If the columns, bins or values are invalid, or there is no key for the network. Also raised if
            nearly the same peers were queried about a column before, since the two totals would reveal one peer's data.
            So is a query about a column that earlier fits have described in only some of its rows, or in which only a
            few rows have changed since an earlier answer.
        BudgetError: If the data has a privacy budget, which exact totals would bypass.
        RecipeError: If the other peers run a different query.
        NetworkError: If a peer disconnected during the query, or too few peers joined in time.
    """
    frame = None
    if isinstance(columns, pd.DataFrame):
        frame = columns
        columns = {str(heading): cells for heading, cells in frame.items()}
    return await query_columns(
        columns,
        None,
        frame=frame,
        bins=bins,
        min_rows=min_rows,
        min_peers=min_peers,
        network=network,
        key=key,
        name=name,
        interface=interface,
        port=port,
        announce=announce,
        forward=forward,
        peers=peers,
        wait_s=wait_s,
        sinks=sinks,
        transport=transport,
        discovery=discovery,
        dataset=dataset,
    )


async def query_columns(
    columns: Columns,
    table: LocalTable | None,
    *,
    bins: Binned | Mapping[str, Binned] | None,
    min_rows: int,
    min_peers: int,
    frame: pd.DataFrame | None = None,
    **options: Any,
) -> dict[str, Statistics]:
    """Compute the statistics of columns over all peers, as `secure_statistics` does.

    Args:
        table: The whole table that the columns come from, if available. Only with it can the query be compared with
            earlier fits that selected their rows by other columns.
        frame: The DataFrame that the user has passed as `columns`, if any. See `PeerQuery`.
    """
    values = _validate_columns(columns, min_rows)
    question = _build_query(columns, bins)
    names = tuple(question.columns)
    histograms = {name: name for name in names if question.columns[name] is not None}
    local = LocalQuery(question, question.encode(values), names, histograms, has_table=table is not None)
    if table is None:
        table = LocalTable(pd.DataFrame({name: pd.Series(values[name]) for name in names}))

    def make_run(
        scope: QueryScope, tracker: ParticipantTracker, log_release: Callable[[], None], peer_options: dict[str, Any]
    ) -> SumRun[Totals]:
        """Create the secure sums of the query, with the history of the dataset in `scope`."""
        history = open_history(*scope)
        sums = QuerySums(local, history.with_stamps(table, names), history, owners=min_peers)
        return sums.make_run(tracker, log_release, peer_options)

    row_count = max(map(len, values.values()))
    query = PeerQuery(str(question), names, ", ".join(names), row_count, make_run, frame)
    totals, members = await run_query(query, min_peers=min_peers, **options)
    return {column: to_statistics(totals[column], question.columns[column], members) for column in columns}


secure_statistics = keep_python_rng()(make_sync(secure_statistics_async))


def _validate_columns(columns: Columns, min_rows: int) -> dict[str, Values]:
    """Validate the columns and convert them to float64 arrays.

    Raises:
        UsageError: If a column is not a one-dimensional numeric array, has fewer than `min_rows` rows, or has an
            integer that float64 cannot represent. Also raised if there are no columns.
    """
    if not columns:
        raise UsageError("no columns were specified. Pass at least one column.")
    arrays = {}
    for name, column in columns.items():
        values = np.asarray(on_cpu(column))
        is_numeric = values.dtype.kind in "biuf"  # boolean, signed or unsigned integer, or float
        if not is_numeric or values.ndim != 1:
            non_numeric = next((cell for cell in values.ravel().tolist() if not isinstance(cell, int | float)), None)
            example = "" if non_numeric is None else f" (it contains {str(non_numeric)[:32]!r})"
            raise UsageError(
                f"column {name!r} is not a list of numbers{example}. Remove the column, or fix its non-numeric cells."
            )
        if len(values) < max(1, min_rows):
            raise UsageError(
                f"column {name!r} has only {pluralize(len(values), 'row')} on this peer, so the totals would nearly "
                "reveal them. "
                f"This peer requires at least {max(1, min_rows)} rows (--min-rows, or min_rows= in Python)."
            )
        if values.dtype.kind in "iu" and (inexact := _first_inexact_integer(values)) is not None:
            raise UsageError(
                f"column {name!r} contains {inexact}, which float64 cannot represent exactly, but totals must be "
                "exact. Convert the column to a larger unit, or remove it."
            )
        arrays[name] = values.astype(np.float64)
    return arrays


def _first_inexact_integer(values: npt.NDArray[np.integer]) -> int | None:
    """Return the first integer that float64 cannot represent exactly, or None if there is none."""
    large = values[(values > _MAX_EXACT_INTEGER) | (values < -_MAX_EXACT_INTEGER)]
    return next((number for number in large.tolist() if int(float(number)) != number), None)


def _build_query(columns: Columns, bins: Binned | Mapping[str, Binned] | None) -> ColumnStatisticsQuery:
    """Build the statistics query for the columns and bins. The result does not depend on the column order."""
    by_column: Mapping[str, Binned] = {}
    if isinstance(bins, Mapping):
        by_column = bins
    elif bins is not None:
        by_column = dict.fromkeys(columns, bins)
    unknown = sorted(by_column.keys() - columns.keys())
    if unknown:
        raise UsageError(
            f"bins were specified for {unknown[0]!r}, which is not among the requested columns: {', '.join(columns)}"
        )
    question = ColumnStatisticsQuery(
        {name: _parse_bins(by_column[name]) if name in by_column else None for name in sorted(columns)}
    )
    if len(str(question)) > MAX_SETTING_LENGTH:
        raise UsageError(f"{len(columns)} columns are too many for one query. Split them into several queries.")
    return question


def _parse_bins(spec: Binned) -> Bins:
    try:
        low, high, count = spec
        bins = Bins(float(low), float(high), int(count))
    except TypeError, ValueError:
        raise UsageError(
            f"the bins {spec!r} are invalid. Use the form (from, to, count), for example (0, 100, 10)."
        ) from None
    bins.check_releasable()
    return bins
