"""Spreads member records and notices so that each peer downloads each of them about once.

Every item has a key, which is a short hash of its content. A peer announces the keys of its new items to its linked
peers in batches, and they request the items that they lack. A few items at a time are sent without asking, which saves
two trips per link. The sum of all keys is the digest that handshakes and pings carry. If two digests differ, the peers
list all their keys, so that only the difference is transferred.

Only notices spread this way in a small network. Its peers, and forwarders, exchange whole tables.

Source: Leitão, Pereira and Rodrigues, "Epidemic broadcast trees", 2007, section 2 (eager and lazy push).
"""

import hashlib
from collections.abc import Iterable
from itertools import chain, filterfalse
from math import inf

import msgspec

from p2pfl.protocol.membership.handshake import PeerMessenger
from p2pfl.protocol.membership.overlay import Overlay
from p2pfl.protocol.membership.records import VerificationBudget
from p2pfl.protocol.membership.table import MemberTable, in_chunks
from p2pfl.protocol.messages import GOSSIP_KEY_BYTES, MAX_GOSSIP_KEYS, MemberRecord, MembershipUpdate, Notice
from p2pfl.protocol.participant import Effect
from p2pfl.types import PeerId

GOSSIP_INTERVAL_S = 0.2  # minimum time between two batches; a lower value spreads changes sooner, in more messages
_MAX_PUSHED_BYTES = 1500  # a larger batch is announced by its keys
_REQUEST_TIMEOUT_S = 2.0  # time after which an item that has not arrived is requested from another peer
_REQUEST_MEMORY_S = 10.0  # time for which a peer is not asked for the same item again

_Item = MemberRecord | Notice


class Gossip:
    """The index of all items that this peer holds, and its announcements and requests."""

    def __init__(self, table: MemberTable, messenger: PeerMessenger, overlay: Overlay) -> None:
        self._overlay = overlay
        self._table = table
        self._messenger = messenger
        self._items: dict[bytes, _Item] = {}
        self._sum = 0
        self._unannounced: dict[bytes, PeerId] = {}  # the key of each new item, and the peer that it came from
        self._announced_at = -inf
        self._requests: dict[bytes, tuple[float, tuple[PeerId, ...]]] = {}  # latest time and all peers asked
        self._upload_budget = VerificationBudget()
        self.sender: PeerId = ""  # the peer whose message is being processed
        self.slowdown = 1.0  # factor for the times after which anything is repeated; see `LoadEstimate`
        self.record_change(None, table.me)
        table.observers.append(self.record_change)

    def record_change(self, old: _Item | None, new: _Item | None) -> None:
        """Replace an item in the index, and schedule the announcement of the new one."""
        if old is not None:
            key = _key(old)
            del self._items[key]
            self._unannounced.pop(key, None)
            self._sum -= int.from_bytes(key)
        if new is not None:
            key = _key(new)
            self._items[key] = new
            self._sum += int.from_bytes(key)
            if self._is_gossiped(new):
                self._unannounced[key] = self.sender

    def _is_gossiped(self, item: _Item) -> bool:
        return self._table.is_large or isinstance(item, Notice)

    @property
    def digest(self) -> bytes:
        """A hash of all member records and notices."""
        return (self._sum % (1 << 8 * GOSSIP_KEY_BYTES)).to_bytes(GOSSIP_KEY_BYTES)

    def digest_for(self, peer: PeerId) -> bytes:
        """Return the digest that a linked peer computes if it has the same items."""
        return self.digest if self._messenger.supports_gossip(peer) else self._table.digest

    def sync(self, peer: PeerId) -> list[Effect]:
        """Send a peer whose digest differs what it needs to find and download the difference."""
        is_by_difference = self._table.is_large and self._messenger.supports_gossip(peer)
        return ([] if is_by_difference else self._messenger.send_member_table(peer)) + self.list_keys(peer)

    def list_keys(self, peer: PeerId) -> list[Effect]:
        """Announce all items to one peer. On a surplus link, only send the members from which it can get the rest."""
        if not self._messenger.supports_gossip(peer):
            return []
        if self._overlay.is_surplus(peer):
            neighbors = filter(None, map(self._table.get, dict.fromkeys(self._overlay.ring_neighbors(peer))))
            return self._messenger.send(peer, MembershipUpdate(tuple(neighbors)))
        items = self._items
        return self._announce(
            peer, [*items] if self._table.is_large else [k for k in items if self._is_gossiped(items[k])]
        )

    def next_deadline(self) -> float | None:
        """Return the time of the next batch of announcements, or None if there is nothing to announce."""
        return self._announced_at + GOSSIP_INTERVAL_S if self._unannounced else None

    def poll(self, now: float) -> list[Effect]:
        """Send the next batch of announcements if it is due."""
        if not self._unannounced or now < self._announced_at + GOSSIP_INTERVAL_S:
            return []
        self._announced_at = now
        return self.flush()

    def flush(self, *, is_leaving: bool = False) -> list[Effect]:
        """Announce the new items to all linked peers. A peer that is leaving cannot answer requests, and sends them."""
        sources, self._unannounced = self._unannounced, {}
        is_pushed = is_leaving or self._is_worth_pushing(self._items[key] for key in sources)
        effects: list[Effect] = []
        for peer in filterfalse(self._overlay.is_surplus, self._messenger.gossip_peers()):
            keys = [key for key, source in sources.items() if source != peer]
            effects += self._send_items(peer, keys) if is_pushed else self._announce(peer, keys)
        return effects

    def _is_worth_pushing(self, items: Iterable[_Item]) -> bool:
        """Return whether a batch is small. Items of the lobby are never pushed, because all members add some."""
        size = 0
        for item in items:
            size += len(msgspec.msgpack.encode(item))
            author = self._table.get(item.peer)
            if size > _MAX_PUSHED_BYTES or (self._table.is_large and author is not None and author.state == "lobby"):
                return False
        return True

    def is_known(self, update: MembershipUpdate) -> bool:
        """Return whether a message requests nothing, and only offers or contains items that this peer has."""
        keys = chain(map(_key, update.members), map(_key, update.notices), _split(update.have))
        return not update.want and all(key in self._items for key in keys)

    def exchange(self, peer: PeerId, update: MembershipUpdate, now: float) -> list[Effect]:
        """Request the announced items that this peer lacks, and send the requested items."""
        forgotten_at = now - self.slowdown * _REQUEST_MEMORY_S
        while self._requests and self._requests[oldest := next(iter(self._requests))][0] < forgotten_at:
            del self._requests[oldest]
        wanted = b"".join(key for key in _split(update.have) if key not in self._items and self._claim(key, peer, now))
        keys = [key for key in _split(update.want) if key in self._items and self._upload_budget.try_consume(peer, now)]
        request = self._messenger.send(peer, MembershipUpdate((), want=wanted)) if wanted else []
        return request + self._send_items(peer, keys)

    def _claim(self, key: bytes, peer: PeerId, now: float) -> bool:
        """Return whether to request an item from a peer. One that never delivers delays an item only once."""
        requested_at, asked = self._requests.get(key, (-inf, ()))
        if peer in asked or now < requested_at + self.slowdown * _REQUEST_TIMEOUT_S:
            return False
        self._requests.pop(key, None)
        if len(self._requests) < MAX_GOSSIP_KEYS:
            self._requests[key] = now, (*asked, peer)
        return True

    def _announce(self, peer: PeerId, keys: list[bytes]) -> list[Effect]:
        batches = (b"".join(keys[start : start + MAX_GOSSIP_KEYS]) for start in range(0, len(keys), MAX_GOSSIP_KEYS))
        return [effect for have in batches for effect in self._messenger.send(peer, MembershipUpdate((), have=have))]

    def _send_items(self, peer: PeerId, keys: Iterable[bytes]) -> list[Effect]:
        """Send items, with the records first because they hold the public keys of the notices."""
        effects: list[Effect] = []
        for chunk in in_chunks(sorted((self._items[key] for key in keys), key=lambda item: isinstance(item, Notice))):
            records = tuple(item for item in chunk if isinstance(item, MemberRecord))
            notices = tuple(item for item in chunk if isinstance(item, Notice))
            effects += self._messenger.send(peer, MembershipUpdate(records, notices))
        return effects


def _key(item: _Item) -> bytes:
    return hashlib.blake2b(msgspec.msgpack.encode(item), digest_size=GOSSIP_KEY_BYTES).digest()


def _split(keys: bytes) -> list[bytes]:
    return [keys[start : start + GOSSIP_KEY_BYTES] for start in range(0, len(keys), GOSSIP_KEY_BYTES)]
