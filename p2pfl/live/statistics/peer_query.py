"""Runs a query that every participating peer has started itself, with its own rows.

A query runs in an auxiliary network derived from the named network, so it does not disturb training. The query is part
of the auxiliary network's recipe, so a peer with a different query gets an error. Peers have persistent identities
there, which lets `queried_groups` detect repeated queries to the same peers.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

import pandas as pd

from p2pfl.budget import queried_groups
from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import counted, name_of
from p2pfl.budget.refusals import totals_refusal_reason
from p2pfl.budget.row_hashes import store_row_hashes
from p2pfl.budget.source import ReleaseSource
from p2pfl.data.sources.frames import frame_as_file
from p2pfl.errors import BudgetError, NetworkError, RecipeError, UsageError
from p2pfl.events import Listening, RunEvent, Sink
from p2pfl.live.access.credentials import as_key_ring, require_key_ring, wait_for_new_ban
from p2pfl.live.access.discovery import DiscoveryFactory
from p2pfl.live.access.entry_points import local_members, remote_members
from p2pfl.live.result import Result
from p2pfl.live.statistics.secure_sum import (
    ParticipantTracker,
    SumRun,
    run_sum_peer,
)
from p2pfl.network.transport import Transport
from p2pfl.privacy.aggregation.masks import MIN_SENDERS_FOR_TOTALS
from p2pfl.runtime.tasks import run_unless
from p2pfl.storage.keys.identities import lock_identity
from p2pfl.storage.keys.network_keys import default_network
from p2pfl.trust.network_key import FORWARD_PURPOSE, KeyRing, NetworkKey
from p2pfl.types import PeerId

PURPOSE = "statistics"  # the name of the auxiliary network for statistics
_BUSY_TIMEOUT_S = 20.0  # how long to wait for peers that are busy with another query
_RETRY_INTERVAL_S = 0.3  # pause between attempts while they are busy


class QueryScope(NamedTuple):
    """The names under which a peer stores the history of its queries."""

    network: str
    dataset: str


@dataclass(frozen=True)
class PeerQuery[T]:
    """One peer's side of a query.

    Attributes:
        name: The canonical description, which must be equal at all peers.
        columns: The columns for which the group of peers is recorded.
        description: What the totals describe, for the release log.
        rows: The number of local rows.
        make_run: Creates the run, given the scope, the tracker, the `record` callback and the options of `SingleSum`.
        frame: The table of the local rows, if any. It identifies them for the privacy budget if no dataset is named.
    """

    name: str
    columns: tuple[str, ...]
    description: str
    rows: int
    make_run: Callable[[QueryScope, ParticipantTracker, Callable[[], None], dict[str, Any]], SumRun[T]]
    frame: pd.DataFrame | None = None


def _check_has_no_budget(dataset_name: str) -> None:
    """Raise `BudgetError` if a dataset has a privacy budget, or shares its rows with one that has."""
    store_row_hashes(dataset_name, spends=False)
    if refusal := totals_refusal_reason(dataset_name):
        raise BudgetError(refusal)


async def run_query[T](
    query: PeerQuery[T],
    *,
    min_peers: int,
    network: str | None = None,
    key: str | NetworkKey | KeyRing | None = None,
    name: str | None = None,
    peers: tuple[str, ...] = (),
    wait_s: float | None = None,
    sinks: tuple[Sink, ...] = (),
    transport: Transport | None = None,
    discovery: DiscoveryFactory | None = None,
    dataset: str | pd.DataFrame | None = None,
    interface: str | None = None,
    port: int | None = None,
    announce: tuple[str, ...] = (),
    forward: bool = True,
) -> tuple[T, tuple[str, ...]]:
    """Take part in a query, and return its answer and the names of its peers. See `secure_statistics`."""
    if min_peers <= MIN_SENDERS_FOR_TOTALS:
        raise UsageError(
            f"statistics over {min_peers} peers would not be private, because with two peers each can compute the "
            f"other's values from the total. Use at least {MIN_SENDERS_FOR_TOTALS + 1} peers (--min-peers, or "
            "min_peers= in Python)."
        )
    ring = as_key_ring(key)
    if ring is not None and network not in (None, ring.name):
        raise UsageError(
            f"the key belongs to network {ring.name!r}, but you requested network {network!r}. Remove one of the two "
            "options."
        )
    if ring is None and transport is None:
        ring = require_key_ring(network or default_network() or "home")

    # Queries run in an auxiliary network, whose keys are derived from those of the training network.
    auxiliary_ring = None if ring is None else ring.beside(PURPOSE)
    auxiliary_network = PURPOSE if auxiliary_ring is None else auxiliary_ring.name
    peer_name = name or socket.gethostname().partition(".")[0] or "peer"
    dataset = frame_as_file(dataset)
    dataset_name = name_of(dataset) if dataset else f"data of {peer_name}"
    if transport is None:  # check the budget before other peers start to depend on this peer
        await asyncio.to_thread(_check_has_no_budget, dataset_name)
        if not dataset and query.frame is not None and counted():  # the history keeps its name when the rows change
            await asyncio.to_thread(_check_has_no_budget, frame_as_file(query.frame))

    def record(tracker: ParticipantTracker, me: PeerId) -> None:
        """Record the query and its group of peers, and pass the release of the totals through the gate."""
        queried_groups.record_query(auxiliary_network, query.columns, tracker.group)
        if ring is not None and transport is None:
            others = {peer: name for peer, name in tracker.group.items() if peer != me}
            gate = ReleaseGate(ReleaseSource(dataset_name, network=ring.name, peer=peer_name))
            gate.release("totals", others, columns=query.description, samples=query.rows, summed=len(tracker.group))

    runs: list[SumRun[T]] = []  # holds only the latest attempt

    async def run_sum(tracker: ParticipantTracker, remaining_s: float | None) -> Result:
        """Make one attempt to compute the sum with the other peers."""

        def use_forwarders(event: RunEvent) -> None:
            if isinstance(event, Listening) and ring is not None and transport is None:
                members = [*local_members(ring.name), *remote_members(ring.name)]
                runs[-1].peer.use_forwarders(members, ring.beside(FORWARD_PURPOSE))

        with lock_identity(auxiliary_network, peer_name) as identity:
            options = {
                "name": peer_name,
                "query_name": query.name,
                "min_peers": min_peers,
                "sinks": (use_forwarders, *sinks),
                "network": auxiliary_network,
                "key": auxiliary_ring,
                "identity": identity,
                "interface": interface,
                "port": port,
                "announce": announce,
                "forward": forward,
                "peers": peers,
                "wait_s": remaining_s,
                "transport": transport,
                "discovery": discovery,
            }
            scope = QueryScope(auxiliary_network, dataset_name)
            runs[:] = [query.make_run(scope, tracker, lambda: record(tracker, runs[-1].peer.id), options)]
            return await run_sum_peer(runs[-1].peer)

    sums = _retry_while_busy(run_sum, auxiliary_network, wait_s)
    result, tracker = await (sums if ring is None else run_unless(sums, _fail_on_ban(ring)))
    return runs[-1].result(result), tuple(tracker.group.values())


async def _fail_on_ban(ring: KeyRing) -> NoReturn:
    """Raise `NetworkError` after any ban. Peers have other IDs in a query, so only a new key excludes the member."""
    await wait_for_new_ban(ring)
    raise NetworkError(f"a member of network {ring.name!r} was banned during the query. Repeat the query.")


async def _retry_while_busy(
    run_sum: "Callable[[ParticipantTracker, float | None], Awaitable[Result]]", network: str, wait_s: float | None
) -> "tuple[Result, ParticipantTracker]":
    """Take part in a secure sum, retrying for a limited time while the other peers are busy with another sum."""
    clock = asyncio.get_running_loop().time
    start_time = clock()
    while True:
        tracker = ParticipantTracker()
        busy_message = (
            f"network {network!r} is already running a query without this peer. Try again when that query has finished."
        )
        try:
            result = await run_sum(tracker, None if wait_s is None else max(0.0, wait_s - (clock() - start_time)))
        except RecipeError as error:
            if error.reason not in ("others differ", "run differs"):
                raise
            if error.reason == "others differ":
                raise RecipeError(f"{error.query_detail}. All peers must run the same query.") from None
            busy_message = f"{error.query_detail}. All peers must run the same query."
        else:
            if result.history:
                return result, tracker
            if tracker.group:
                raise NetworkError(
                    "the others lost contact with this peer before it received the result. To get a result, "
                    f"{tracker.retry_hint}."
                )
        if clock() - start_time > _BUSY_TIMEOUT_S:
            raise NetworkError(busy_message)
        await asyncio.sleep(_RETRY_INTERVAL_S)
