"""Replicates the dataset catalogs of all owners to every grid node, using an anti-entropy protocol.

Each node periodically compares its catalog table with that of a random linked node, and each side sends the records
that the other lacks. While the tables are identical, this costs a few bytes per second. Updates are also pushed at once
to a few nodes, which forward them. A node that misses an update receives it in its next comparison.
"""

import asyncio
import hashlib
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Annotated, Any, ClassVar, Protocol

import msgspec
from msgspec import Meta

from p2pfl.errors import Denied, NetworkError, ProtocolError
from p2pfl.grid.catalog.cards import SignedCatalog
from p2pfl.grid.catalog.catalog_table import MAX_OWNERS, MAX_UPDATE_BYTES, CatalogDigest, CatalogTable
from p2pfl.grid.node.requests import Request
from p2pfl.types import PeerId

SYNC_INTERVAL_S = 1.0  # between comparisons; a lower value converges faster but causes more traffic
_FANOUT = 3  # number of nodes that an update is pushed to immediately
_BATCH_WINDOW_S = 0.05  # updates that arrive within this window are sent together
_TIMEOUT_S = 5.0

_Hash = Annotated[bytes, Meta(max_length=16)]
_Records = Annotated[tuple[SignedCatalog, ...], Meta(max_length=MAX_OWNERS)]


class Compare(Request[CatalogDigest | None], frozen=True):
    """A request to compare the catalog tables of two nodes by hash.

    The response is None if the hashes match, and otherwise the digest of the receiver's table.

    Attributes:
        mark: The 16-byte hash of the digest of the sender's table.
    """

    mark: _Hash


class Complete(Request[_Records], frozen=True):
    """A request to exchange the catalog records that are missing from the tables of two nodes.

    The response contains the records that the sender lacks, according to `digest`.

    Attributes:
        digest: The catalog versions that the sender has.
        records: The signed catalogs that the receiver lacks.
    """

    max_bytes: ClassVar[int] = 4 * MAX_UPDATE_BYTES
    max_response_bytes: ClassVar[int] = 4 * MAX_UPDATE_BYTES
    digest: CatalogDigest
    records: _Records = ()


class CatalogNode(Protocol):
    """The subset of the `GridNode` interface that `CatalogExchange` uses."""

    @property
    def catalog_partners(self) -> list[PeerId]: ...
    def register_handler[R: Request[Any]](
        self, request_type: type[R], handler: Callable[[PeerId, R], Awaitable[object]]
    ) -> None: ...
    async def ask[A](self, peer: PeerId, request: Request[A], *, timeout_s: float = 10.0) -> A: ...
    def reject_peer(self, peer: PeerId, error: ProtocolError) -> None: ...


class CatalogExchange:
    """A service that keeps a node's catalog table synchronized with the tables of other nodes.

    Attributes:
        table: The catalogs known to this node.
    """

    def __init__(
        self, node: CatalogNode, table: CatalogTable, on_changed: Callable[[Sequence[PeerId]], None], seed: int
    ) -> None:
        """Register the handlers for catalog requests. No requests are sent periodically until `run` is called.

        Args:
            on_changed: Callback that receives the IDs of the owners whose catalogs have changed.
            seed: Seed for the random choice of nodes and intervals.
        """
        self.table = table
        self._node = node
        self._on_changed = on_changed
        self._random = random.Random(seed)
        self._has_updates = asyncio.Event()
        self._has_exchanged = asyncio.Event()
        node.register_handler(Compare, self._handle_compare)
        node.register_handler(Complete, self._handle_complete)

    async def run(self) -> None:
        """Exchange catalogs with random nodes, periodically and after each update, until canceled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(SYNC_INTERVAL_S * self._random.uniform(0.75, 1.25)):
                    await self._has_updates.wait()
                    await asyncio.sleep(_BATCH_WINDOW_S)
            count = _FANOUT if self._has_updates.is_set() else 1
            self._has_updates.clear()
            peers = self._node.catalog_partners
            chosen = self._random.sample(peers, min(count, len(peers)))
            await asyncio.gather(*(self.exchange(peer) for peer in chosen))

    async def exchange(self, peer: PeerId) -> None:
        """Exchange missing catalog records with another node, sending at most one message of records each way."""
        try:
            remote_digest = await self._node.ask(peer, Compare(_hash_digest(self.table.digest())), timeout_s=_TIMEOUT_S)
            if remote_digest is not None:
                request = Complete(self.table.digest(), tuple(self.table.updates_for(remote_digest)))
                records = await self._node.ask(peer, request, timeout_s=_TIMEOUT_S)
                self._merge_records(peer, records)
        except Denied, NetworkError:
            return  # the node is leaving or busy; a later comparison will catch up
        self._mark_seen(peer)
        self._has_exchanged.set()

    async def wait_for_exchange(self, timeout_s: float) -> bool:
        """Wait for the first completed catalog exchange with any node. Return False on timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._has_exchanged.wait()
        return self._has_exchanged.is_set()

    def push_updates(self) -> None:
        """Trigger an immediate push of catalog updates to a few random nodes."""
        self._has_updates.set()

    async def _handle_compare(self, peer: PeerId, request: Compare) -> CatalogDigest | None:
        self._mark_seen(peer)
        digest = self.table.digest()
        return None if request.mark == _hash_digest(digest) else digest

    async def _handle_complete(self, peer: PeerId, request: Complete) -> tuple[SignedCatalog, ...]:
        self._merge_records(peer, request.records)
        return tuple(self.table.updates_for(request.digest))

    def _merge_records(self, peer: PeerId, records: Sequence[SignedCatalog]) -> None:
        errors: list[ProtocolError] = []
        owners = self.table.merge(records, asyncio.get_running_loop().time(), errors.append)
        if owners:
            self._on_changed(owners)
            self.push_updates()
        for error in errors[:1]:  # an honest node verifies records before forwarding them
            self._node.reject_peer(peer, error)

    def _mark_seen(self, peer: PeerId) -> None:
        self.table.record_contact(peer, asyncio.get_running_loop().time())


def _hash_digest(digest: CatalogDigest) -> bytes:
    """Return a 16-byte hash of a catalog digest. Identical tables have the same hash."""
    return hashlib.blake2b(msgspec.msgpack.encode(sorted(digest.known.items())), digest_size=16).digest()
