"""Manages a live peer's identity and network keys, including key changes during a run.

The identity and keys are loaded from `home` unless the caller provides them. A new key takes effect immediately,
whether it comes from another member or from `p2pfl network rotate` in another process on this machine. The previous key
remains valid for a grace period, so that a peer that was briefly offline is not locked out. There is no grace period if
the key was changed to ban a peer.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from p2pfl.command_lines import command_line
from p2pfl.errors import ProtocolError, UsageError
from p2pfl.network.addresses.origins import AddressOrigins
from p2pfl.network.discovery.candidates import Announcement
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.protocol.membership.key_rotation import apply_key_change, create_key_change
from p2pfl.protocol.membership.membership import MemberConfig
from p2pfl.protocol.messages import PROTOCOL_VERSIONS, KeyChange, MemberRecord, SignedLedgerHead
from p2pfl.storage.keys.admissions import load_admissions
from p2pfl.storage.keys.identities import LockedIdentity, lock_identity
from p2pfl.storage.keys.known_peers import (
    KnownPeer,
    load_join_addresses,
    load_known_peers,
    load_ledger_states,
    store_known_peers,
    store_ledger_states,
)
from p2pfl.storage.keys.network_keys import RingWatch, load_key_ring, other_networks_hint, store_ring
from p2pfl.trust.identity import SECRET_BYTES, Identity
from p2pfl.trust.network_key import GRID_PURPOSE, KeyRing, NetworkKey, companion_network_name
from p2pfl.types import PeerId

# Grace period of a replaced key. A larger value admits peers that were offline longer, but also anyone who stole that
# key.
OLD_KEY_GRACE_S = 600.0
_POLL_INTERVAL_S = 2.0  # interval between checks of the key ring file
# Maximum number of addresses from earlier runs to dial. A larger value helps to find a network that has moved, but
# wastes more time on dead addresses.
_MAX_KNOWN_ADDRESSES = 64
_INCARNATIONS_PER_START = 1 << 16  # incarnation numbers reserved for each start, as in `storage.keys.identities`


def as_key_ring(key: str | NetworkKey | KeyRing | None) -> KeyRing | None:
    """Convert a token, network key or key ring to a `KeyRing`, passing None through.

    Raises:
        UsageError: If the token is invalid.
    """
    if isinstance(key, str):
        return KeyRing.of_token(key)
    return KeyRing(key) if isinstance(key, NetworkKey) else key


def require_key_ring(network: str) -> KeyRing:
    """Load the key ring that is stored on this machine for a network.

    Raises:
        UsageError: If this machine has no key for the network.
    """
    ring = load_key_ring(network)
    if ring is None:
        raise UsageError(
            f"this machine has no key for network {network!r}.{other_networks_hint(network)} To create network "
            f"{network!r}, run  {command_line('network create', network)}\n"
            "To join an existing network, run  p2pfl network join  with a code from a member (p2pfl network invite)."
        )
    return ring


def watch_if_stored(ring: KeyRing | None) -> RingWatch | None:
    """Return a watch on this machine's key ring if it has the key that a caller has passed, so that bans apply."""
    if ring is None:
        return None
    with contextlib.suppress(UsageError):  # such as a derived network, whose name no stored network can have
        watch = RingWatch(ring.name)
        stored = load_key_ring(ring.name)
        if stored is not None and ring.key in stored.keys:
            return watch
    return None


async def wait_for_new_ban(ring: KeyRing) -> None:
    """Return once this machine has stored a further ban for the network of `ring`, which may be never."""
    if watch_if_stored(ring) is None:
        await asyncio.Event().wait()
    known = require_key_ring(ring.name).banned
    while True:
        await asyncio.sleep(_POLL_INTERVAL_S)
        with contextlib.suppress(UsageError):  # the commands that need the damaged file report it
            if not require_key_ring(ring.name).banned <= known:
                return


class NetworkAccess:
    """The identity and network keys that a peer uses during one run."""

    def __init__(
        self,
        network: str,
        name: str,
        *,
        key: KeyRing | None,
        identity: LockedIdentity | Identity | Path | None,
        encrypted: bool,
        use_stored_identity: bool,
        warn: Callable[[str], None],
        resumed_id: PeerId = "",
        last_incarnation: int = -1,
        auxiliary: str = "",
        allowed_peers: frozenset[PeerId] | None = None,
    ) -> None:
        """Acquire the peer's identity and load the network keys. Call `release` to unlock the identity.

        Args:
            key: The key ring to use. If None and the run is encrypted, the ring stored on this machine is used.
            identity: The peer's identity, or the path of an identity file in the format used in `home`.
            use_stored_identity: Whether a missing `identity` defaults to one stored on this machine instead of an
                ephemeral one.
            resumed_id: The peer id of the run being resumed, or an empty string for a new run.
            last_incarnation: The peer's last incarnation number in the run being resumed.
            auxiliary: If set, the purpose of an auxiliary network with the same members, which the peer joins instead.
                Its keys and bans are derived from those of `network` and change with them.
            allowed_peers: If set, the only other peers that may connect, even if more peers have the key.

        Raises:
            UsageError: If there is no key, or the identity cannot be acquired.
        """
        self.network = network
        self._auxiliary = auxiliary
        self._warn = warn
        self._persists_keys = key is None
        self._acquired_identity: LockedIdentity | None = None  # acquired here, so it must be released here
        self._locked_identity: LockedIdentity | None = None
        self._has_fixed_identity = identity is not None or bool(resumed_id)
        self._ring_watch: RingWatch | None = None
        self._old_key_expiry: dict[NetworkKey, float] = {}
        self._stored_peers: tuple[KnownPeer, ...] = ()
        self.origins = AddressOrigins()
        self._needs_saving = asyncio.Event()  # set while the key ring differs from the one on disk
        self.changed = asyncio.Event()  # set when the discovery announcement must be updated
        if encrypted and key is None:
            self._ring_watch = RingWatch(network)
            key = require_key_ring(network)
        self._key_watch = self._ring_watch or watch_if_stored(key)
        # The privacy ledger states that other peers presented in earlier runs, and a getter for the current states.
        self.ledgers: Mapping[PeerId, SignedLedgerHead] = (
            load_ledger_states(network) if self._ring_watch is not None else {}
        )
        self.current_ledgers: Callable[[], Mapping[PeerId, SignedLedgerHead]] = lambda: self.ledgers

        # Choose the identity, and the incarnation number with which it starts.
        if isinstance(identity, Identity):
            earlier_starts = max(last_incarnation, 0) // _INCARNATIONS_PER_START
            self.identity = identity
            self.incarnation = (earlier_starts + 1) * _INCARNATIONS_PER_START
        elif isinstance(identity, LockedIdentity):
            self._locked_identity = identity
        elif identity is not None or use_stored_identity:
            file = identity if isinstance(identity, Path) else None
            self._acquired_identity = lock_identity(
                network, name, file=file, peer=resumed_id or None, after_incarnation=max(last_incarnation, 0)
            )
            self._locked_identity = self._acquired_identity
        else:
            self.identity = Identity(secrets.token_bytes(SECRET_BYTES))
            self.incarnation = _INCARNATIONS_PER_START
        if self._locked_identity is not None:
            self.identity = self._locked_identity.identity
            self.incarnation = self._locked_identity.incarnation

        self.ring = key
        self._active_ring = self._derive_active_ring()
        self.credentials = (
            TlsCredentials(self.identity, self._active_ring, allowed_peers, self._sibling_credentials, self.ring)
            if self._active_ring is not None
            else None
        )
        self._update_credentials()

    @property
    def peer(self) -> PeerId:
        return self.identity.peer

    @property
    def encrypted(self) -> bool:
        """Whether all connections to other peers are encrypted."""
        return self.ring is not None

    @property
    def is_persistent(self) -> bool:
        """Whether information about the network is stored on disk. False if the caller provided the keys."""
        return self._ring_watch is not None

    @property
    def banned(self) -> frozenset[PeerId]:
        """The ids of the peers that are rejected even if they have a valid key."""
        return self.ring.banned if self.ring is not None else frozenset()

    def member_config(self, me: MemberRecord, instance: str) -> MemberConfig:
        """Return the initial membership configuration for the protocol: identity, bans and admissions."""
        return MemberConfig(
            me,
            self.identity,
            self.active_network,
            instance,
            key_network=self.network,
            banned=self.banned,
            key_rank=self.ring.rank if self.ring is not None else (0, b""),
            admissions=load_admissions(self.network) if self.is_persistent else None,
        )

    def release(self) -> None:
        """Save pending changes and unlock the identity, so that another process can run as this peer."""
        self._save_ledgers()
        if self._needs_saving.is_set() and self.ring is not None:
            self._save_ring(self.ring)
        if self._acquired_identity is not None:
            self._acquired_identity.release()

    @property
    def can_renew_identity(self) -> bool:
        """Whether this peer can switch to a new identity. False if the caller chose the current identity."""
        return self._acquired_identity is not None and not self._has_fixed_identity

    def renew_identity(self) -> bool:
        """Generate a new stored identity for the next run, or return False if the peer is not `can_renew_identity`."""
        if self._acquired_identity is None or self._has_fixed_identity:
            return False
        self._acquired_identity.renew()
        return True

    @property
    def active_network(self) -> str:
        """The name of the network that the peer joins: `network`, or the auxiliary network derived from it."""
        return self.network if not self._auxiliary else companion_network_name(self.network, self._auxiliary)

    def _derive_active_ring(self) -> KeyRing | None:
        if self.ring is None or not self._auxiliary:
            return self.ring
        return replace(self.ring.beside(self._auxiliary), banned=self.ring.banned)

    def _sibling_credentials(self) -> TlsCredentials | None:
        """Return credentials for the sibling network, which has the same members.

        For a training peer, the sibling is the network of `p2pfl serve`. For a peer of an auxiliary network, it is the
        training network.
        """
        ring = self.ring if self._auxiliary or self.ring is None else self.ring.beside(GRID_PURPOSE)
        return None if ring is None else TlsCredentials(self.identity, ring)

    # Public announcements

    @property
    def tags(self) -> tuple[str, ...]:
        """The tags that identify the network on the LAN, one per accepted key. The first tag is announced."""
        return (self.active_network,) if self._active_ring is None else tuple(key.tag for key in self._active_ring.keys)

    def announcement(self, addresses: tuple[str, ...]) -> Announcement:
        """Return this peer's LAN announcement, which contains only aliases if the network has a key."""
        name = self.peer if self._active_ring is None else self._active_ring.key.alias(self.peer)
        return Announcement(name, self.tags[0], addresses, PROTOCOL_VERSIONS[1])

    def record_addresses(self, addresses: tuple[str, ...]) -> None:
        """Record where this peer listens and which addresses it was given, so that invitations can use their ports."""
        if self._locked_identity is not None and self.ring is not None:
            self._locked_identity.record_key_ring(self.ring, (*addresses[:1], *sorted(self.origins.user_provided)))

    def aliases(self, peer: PeerId) -> tuple[str, ...]:
        """Return the aliases that identify a peer on the LAN, one per accepted key."""
        return (peer,) if self._active_ring is None else tuple(_alias(key, peer) for key in self._active_ring.keys)

    def find_member(self, name: str, members: Iterable[MemberRecord]) -> MemberRecord | None:
        """Return the member whose id or LAN alias is `name`, or None if no member matches."""
        keys = () if self._active_ring is None else self._active_ring.keys
        return next((m for m in members if m.peer == name or any(_alias(key, m.peer) == name for key in keys)), None)

    def load_known_addresses(self) -> tuple[str, ...]:
        """Return the addresses of members from earlier runs on this machine, and register them in `origins`."""
        known_peers = load_known_peers(self.active_network) if self._ring_watch is not None else ()
        others = [peer for peer in known_peers if peer.peer != self.peer]
        joined_at = load_join_addresses(self.network) if self._ring_watch is not None else ()
        stored = (a for peer in others for a in (*peer.given, *peer.addresses))
        addresses = tuple(dict.fromkeys((*joined_at, *stored)))[:_MAX_KNOWN_ADDRESSES]
        self.origins.user_provided.update(joined_at, *(peer.given for peer in others))
        self.origins.unconfirmed.update(addresses)
        return addresses

    def save_members(self, members: Iterable[MemberRecord]) -> None:
        """Store the other members on disk, so that they can be contacted in a later run or banned by name."""
        others = (m for m in members if m.peer != self.peer)
        known_peers = tuple(
            KnownPeer(m.peer, m.name, m.addresses, self.origins.user_addresses_for(m.peer)) for m in others
        )
        if self._ring_watch is not None and known_peers != self._stored_peers:
            self._stored_peers = known_peers
            with contextlib.suppress(UsageError):  # if the disk is full, the next run relies on mDNS
                store_known_peers(self.active_network, known_peers)

    # Key changes

    def rekey(self, change: KeyChange) -> None:
        """Switch to the network's new key and schedule it to be stored on disk."""
        if self.ring is None:
            return
        self._switch_ring(apply_key_change(self.ring, change))

    async def watch_keys(
        self, on_key_change: Callable[[KeyChange], None], members: Callable[[], Iterable[MemberRecord]]
    ) -> None:
        """Keep the network key in sync between this machine and the other members, until canceled.

        Key changes made on this machine are passed to `on_key_change`, changes made by other members are stored, and
        expired keys are dropped. If the current key is not the network's first, it is passed to `on_key_change`
        immediately, for peers that connect with an earlier key. The members are also stored on disk, so that they can
        be contacted later or banned by name.
        """
        if self.ring is not None and (self.ring.epoch or self.ring.banned):
            self._announce_key(on_key_change, self.ring)
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_INTERVAL_S):
                    await self._needs_saving.wait()
            if self._needs_saving.is_set() and self.ring is not None:
                self._needs_saving.clear()
                await asyncio.to_thread(self._save_ring, self.ring)
            await asyncio.to_thread(self._save_peer_state, tuple(members()))
            if self.ring is None:
                return
            self._accept_old_keys(tuple(key for key in self.ring.former if self._old_key_expiry[key] > _now()))
            try:
                ring = self._key_watch.news() if self._key_watch is not None else None
            except UsageError as error:
                self._warn(str(error))
                continue
            if ring is None or self.adopt_ring(ring, on_key_change):
                continue
            if ring.key == self.ring.key:  # `p2pfl network retire`
                self._accept_old_keys(tuple(key for key in self.ring.former if key in ring.former))

    def adopt_ring(self, ring: KeyRing, on_key_change: Callable[[KeyChange], None]) -> bool:
        """Pass a key ring to `on_key_change` if it has a newer key or further bans, and return whether it has."""
        if self.ring is None:
            return False
        merged = self.ring.joined(ring)
        is_newer = (merged.key, merged.epoch, merged.banned) != (self.ring.key, self.ring.epoch, self.ring.banned)
        if is_newer:
            self._announce_key(on_key_change, ring)
        return is_newer

    def _announce_key(self, on_key_change: Callable[[KeyChange], None], ring: KeyRing) -> None:
        try:
            key_change = create_key_change(self.identity, ring)
            on_key_change(key_change)
        except (UsageError, ProtocolError) as error:
            self._warn(f"cannot send the key of network {self.network!r} to the other members: {error}")

    def _accept_old_keys(self, old_keys: tuple[NetworkKey, ...]) -> None:
        if self.ring is not None:
            self._switch_ring(self.ring.with_former_keys(old_keys))

    def _switch_ring(self, ring: KeyRing) -> None:
        if ring == self.ring:
            return
        self.ring = ring
        if self._persists_keys:
            self._needs_saving.set()  # writing can be slow, so `watch_keys` saves the ring
        self._update_credentials()
        self.changed.set()

    def _save_ring(self, ring: KeyRing) -> None:
        try:
            store_ring(ring)
        except UsageError as error:
            self._warn(f"the new network key is in use, but could not be saved to disk: {error}")

    def _save_peer_state(self, members: tuple[MemberRecord, ...]) -> None:
        self.save_members(members)
        self._save_ledgers()

    def _save_ledgers(self) -> None:
        ledgers = self.current_ledgers()
        if self._ring_watch is None or ledgers is self.ledgers:
            return
        try:
            store_ledger_states(self.network, ledgers)
            self.ledgers = ledgers
        except UsageError as error:
            self._warn(f"cannot save the privacy ledger states that other peers reported: {error}")

    def _update_credentials(self) -> None:
        if self.ring is None or self.credentials is None:
            return
        self._active_ring = self._derive_active_ring()
        self.credentials.set_key_ring(self._active_ring or self.ring, self.ring)
        if self._locked_identity is not None:
            self._locked_identity.record_key_ring(self.ring)
        expiry = self._old_key_expiry
        self._old_key_expiry = {key: expiry.get(key) or _now() + OLD_KEY_GRACE_S for key in self.ring.former}


def _now() -> float:
    """Return the event loop's monotonic time, in seconds."""
    return asyncio.get_running_loop().time()


@lru_cache(maxsize=4096)
def _alias(key: NetworkKey, peer: PeerId) -> str:
    return key.alias(peer)
