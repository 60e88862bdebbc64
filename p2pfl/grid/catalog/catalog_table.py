"""Stores the catalogs known to a node and synchronizes them with other nodes by anti-entropy, without I/O.

Two tables converge by comparing digests and sending each other the missing records, regardless of the order of delivery
and of duplicates. For each owner, the record with the highest version wins, and ties are broken by the higher hash. A
withdrawn entry stays withdrawn, because the newest record lists everything that the owner publishes. The records of
offline owners are retained.

A table holds a limited number of owners. When it is full, a new owner is admitted only if this node was recently
connected to it, and only by evicting an owner without a recent connection. An attacker who invents owners can therefore
fill free slots, but cannot evict anyone.
"""

import hashlib
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.errors import ProtocolError
from p2pfl.grid.catalog.cards import (
    MAX_CATALOG_BYTES,
    Catalog,
    DatasetCard,
    ModelCard,
    SignedCatalog,
    sign_catalog,
    verify_catalog,
)
from p2pfl.grid.catalog.queries import CatalogQuery, explain_no_match
from p2pfl.trust.identity import Identity, peer_id
from p2pfl.types import PeerId

MAX_OWNERS = 256
OFFLINE_AFTER_S = 60.0  # time without a direct connection after which an owner counts as offline
MAX_UPDATE_BYTES = 1 << 20  # maximum size of one batch of records; the rest is sent after the next digest exchange
_HASH_BYTES = 8

Version: TypeAlias = tuple[
    Annotated[int, Meta(ge=0, lt=1 << 53)], Annotated[bytes, Meta(min_length=_HASH_BYTES, max_length=_HASH_BYTES)]
]  # (version, hash) of a record; the higher tuple is newer


class CatalogDigest(msgspec.Struct, frozen=True, kw_only=True):
    """The version of each catalog that a node has, sent to another node to find missing or outdated records.

    Attributes:
        known: The version and hash of the stored catalog, by owner.
        full: Whether the table is full. It then accepts no new owners except the node that sends the records.
    """

    known: Annotated[dict[Annotated[PeerId, Meta(max_length=52)], Version], Meta(max_length=MAX_OWNERS)] = {}
    full: bool = False


@dataclass(frozen=True)
class _StoredCatalog:
    record: SignedCatalog
    catalog: Catalog
    version: Version


class CatalogTable:
    """A node's local replica of all catalogs published in one network."""

    def __init__(self, network: str, local_id: PeerId = "", *, max_owners: int = MAX_OWNERS) -> None:
        """Create an empty catalog table.

        Args:
            network: The network name. Records for other networks are rejected.
            local_id: The ID of this node, whose catalog is never evicted.
        """
        self._network = network
        self._local_id = local_id
        self._max_owners = max_owners
        self._catalogs: dict[PeerId, _StoredCatalog] = {}  # ordered by when each owner was first seen
        self._last_contact: dict[PeerId, float] = {}
        self._banned: frozenset[PeerId] = frozenset()
        self._start_offset = 0

    def publish(
        self, entries: Iterable[DatasetCard], identity: Identity, wall_s: float, models: Iterable[ModelCard] = ()
    ) -> bool:
        """Sign and store a new version of this node's own catalog, and return whether the catalog changed.

        Call this method again after `merge` has accepted a record signed by this node. Such a record was created by an
        earlier process, so the current catalog needs a higher version.

        Args:
            wall_s: The Unix time. Versions are derived from it, so they increase even if the owner has lost all files.

        Raises:
            UsageError: If the catalog is larger than other nodes accept.
        """
        contents, previous = (tuple(entries), tuple(models)), self._catalogs.get(identity.peer)
        if contents == (((), ()) if previous is None else (previous.catalog.entries, previous.catalog.models)):
            return False
        version = int(wall_s * 1000)
        if previous is not None:
            version = max(version, previous.catalog.version + 1)
        catalog = Catalog(
            owner=identity.peer, network=self._network, version=version, entries=contents[0], models=contents[1]
        )
        return bool(self.merge([sign_catalog(catalog, identity)], 0))

    def digest(self) -> CatalogDigest:
        """Return the version of each stored catalog, for comparison with another node's table."""
        known = {owner: stored.version for owner, stored in self._catalogs.items()}
        return CatalogDigest(known=known, full=len(known) >= self._max_owners)

    def updates_for(self, digest: CatalogDigest, max_bytes: int = MAX_UPDATE_BYTES) -> list[SignedCatalog]:
        """Return the signed catalogs that are missing or outdated in another node's digest.

        The total size is limited to `max_bytes`, but the first record is always included.
        """
        owners = sorted(self._catalogs)
        # Start with a different owner each time, so that a record that the other node rejects cannot block the rest.
        self._start_offset = (self._start_offset + 1) % max(1, len(owners))
        updates: list[SignedCatalog] = []
        remaining_bytes = max_bytes
        for owner in owners[self._start_offset :] + owners[: self._start_offset]:
            stored, remote_version = self._catalogs[owner], digest.known.get(owner)
            if remote_version is None and digest.full and owner != self._local_id:
                continue
            if remote_version is None or remote_version < stored.version:
                remaining_bytes -= len(stored.record.body)
                if updates and remaining_bytes < 0:
                    break
                updates.append(stored.record)
        return updates

    def merge(
        self,
        records: Iterable[SignedCatalog],
        now: float,
        on_invalid: Callable[[ProtocolError], None] = lambda fault: None,
    ) -> list[PeerId]:
        """Verify received catalog records, store the newer ones, and return the owners whose catalogs changed.

        Args:
            now: The time in seconds, on the same monotonic clock as for `record_contact`.
            on_invalid: Callback that receives the error for each invalid record. The other records are still processed.
        """
        accepted = []
        for record in records:
            try:
                owner = self._merge_record(record, now)
            except ProtocolError as error:
                on_invalid(error)
            else:
                if owner is not None:
                    accepted.append(owner)
        return accepted

    def record_contact(self, owner: PeerId, now: float) -> None:
        """Record that this node is currently connected to an owner whose identity has been verified."""
        self._last_contact.pop(owner, None)
        self._last_contact[owner] = now
        if len(self._last_contact) > 2 * self._max_owners:
            del self._last_contact[next(iter(self._last_contact))]

    def is_offline(self, owner: PeerId, now: float) -> bool:
        """Return whether this node has had no direct connection to an owner in the last `OFFLINE_AFTER_S` seconds."""
        return owner != self._local_id and now - self._last_contact.get(owner, -math.inf) > OFFLINE_AFTER_S

    def set_banned(self, owners: Iterable[PeerId]) -> None:
        """Replace the set of banned owners, whose catalogs are deleted and no longer accepted."""
        self._banned = frozenset(owners)
        for owner in self._banned & self._catalogs.keys():
            del self._catalogs[owner]

    @property
    def datasets(self) -> list[DatasetCard]:
        """The cards of all known datasets, sorted by owner and name."""
        cards = [entry for stored in self._catalogs.values() for entry in stored.catalog.entries]
        return sorted(cards, key=lambda entry: (entry.owner_name, entry.owner, entry.name))

    @property
    def models(self) -> list[ModelCard]:
        """The cards of all known models, sorted by name and owner."""
        cards = [card.without_unissued_epsilon() for each in self._catalogs.values() for card in each.catalog.models]
        return sorted(cards, key=lambda card: (card.name, card.owner_name, card.owner))

    def search(self, query: str) -> list[DatasetCard]:
        """Return the datasets that match a search query, raising `UsageError` if the query is malformed."""
        parsed = CatalogQuery.parse(query)
        return [entry for entry in self.datasets if parsed.matches(entry)]

    def search_models(self, query: str) -> list[ModelCard]:
        """Return the models that match a search query, raising `UsageError` if the query is malformed."""
        parsed = CatalogQuery.parse(query)
        return [card for card in self.models if parsed.matches(card)]

    def explain_empty_search(self, query: str) -> str:
        """Return a message that explains why a dataset search found nothing and suggests similar tags."""
        return explain_no_match(CatalogQuery.parse(query), self.datasets)

    def _merge_record(self, record: SignedCatalog, now: float) -> PeerId | None:
        if len(record.body) > MAX_CATALOG_BYTES:
            raise ProtocolError(
                "message too long", f"the catalog has {len(record.body)} bytes, which exceeds the size limit"
            )
        try:
            owner = peer_id(record.key)
        except ValueError as error:
            raise ProtocolError("bad signature", "the catalog has no valid public key") from error
        previous = self._catalogs.get(owner)
        if owner in self._banned or (previous is not None and previous.record == record):
            return None
        catalog = verify_catalog(record, self._network)  # verify before evicting another owner
        digest = hashlib.blake2b(record.body + record.signature, digest_size=_HASH_BYTES).digest()
        stored = _StoredCatalog(record, catalog, (catalog.version, digest))
        if previous is None and not self._make_room(owner, now):
            return None
        if previous is not None and previous.version >= stored.version:
            return None
        self._catalogs[owner] = stored
        return owner

    def _make_room(self, owner: PeerId, now: float) -> bool:
        """Return whether a new owner's catalog can be stored, evicting an offline owner if the table is full."""
        if len(self._catalogs) < self._max_owners:
            return True
        if self.is_offline(owner, now):
            return False
        offline = [other for other in self._catalogs if self.is_offline(other, now)]
        if not offline:
            return False
        # Evict owners that were never connected first, because they may not exist. Among these, evict the newest.
        positions = {other: position for position, other in enumerate(self._catalogs)}
        del self._catalogs[
            min(offline, key=lambda other: (self._last_contact.get(other, -math.inf), -positions[other]))
        ]
        return True
