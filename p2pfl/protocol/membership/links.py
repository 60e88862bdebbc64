"""Schedules outgoing connection attempts (dials) and keeps one control connection per pair of peers.

Both ends send `Hello` as soon as a connection opens, and it must be the first message. If the hello fails validation,
the reason is sent before the connection is closed, so that the remote peer can report it to its user.

If two peers have two connections, they keep the one dialed by the peer with the lower ID. If the same peer dialed both,
they keep the one whose handshake finished last. The newer connection also wins if the older handshake finished long
before. A peer only dials when it has no connection, so a new dial means that one end has lost the old one.

A peer retires a redundant connection by announcing that in its last message, and continues to read from it. The
connection is closed once both ends have retired it. No message is therefore lost while the two ends disagree.
"""

from collections.abc import Callable, Container, Iterable
from heapq import nsmallest
from math import inf

from p2pfl.errors import ProtocolError
from p2pfl.protocol.membership.dial_budget import DIALS_PER_S, DialBudget
from p2pfl.protocol.membership.dial_target import DialTarget, longest_waiting_key, newest_first_key
from p2pfl.protocol.messages import PROTOCOL_VERSIONS, Hello
from p2pfl.protocol.participant import Dial, LinkId
from p2pfl.seeds import derive_seed
from p2pfl.types import PeerId

_PEER_ID_LENGTH = 52  # length of a peer ID (see `identity.peer_id`); an alias is half as long
# Maximum number of dial targets. When full, unknown peers are evicted first, then unreachable members.
MAX_TARGETS = 1024
_SIMULTANEOUS_WINDOW_S = 15.0  # two handshakes that finish within this time count as simultaneous
MIN_EXPEDITE_INTERVAL_S = 5.0  # minimum interval at which reports from other peers can bring a dial forward
# Time after which a dead member is no longer dialed. A higher value heals longer partitions in networks without LAN
# discovery.
FORGET_DEAD_AFTER_S = 3600.0

# Dial budget for members. A recovering network needs many dials, but unverified addresses could direct them all at one
# host.
_MAX_CONCURRENT_MEMBER_DIALS = 64
_MEMBER_DIALS_PER_S = 16.0
_MEMBER_DIAL_BURST = 64
# Dial budget for unknown peers in a large network, where gossip soon identifies nearly all discovered addresses.
_LARGE_NETWORK_DIAL_BURST = 2
_WELL_LINKED_DIALS_PER_S = 0.5


class LinkTable:
    """The state of one peer's control connections and pending dials.

    This class performs no I/O. The caller converts its results into effects.
    """

    def __init__(self, me: PeerId, network: str) -> None:
        self._me = me
        self._network = network
        self._targets: dict[str, DialTarget] = {}
        self._dial_keys: dict[LinkId, str | None] = {}  # dial key of each open connection; None if incoming
        self._peer_by_link: dict[LinkId, PeerId] = {}
        self._link_by_peer: dict[PeerId, LinkId] = {}
        self._hello_by_peer: dict[PeerId, Hello] = {}
        self._handshake_at: dict[LinkId, float] = {}
        self._retired_by_remote: set[LinkId] = set()
        self._rejected: set[LinkId] = set()
        self._authenticated: dict[LinkId, PeerId] = {}
        self._unknown_peer_budget = DialBudget()
        self._member_budget = DialBudget(_MAX_CONCURRENT_MEMBER_DIALS, _MEMBER_DIALS_PER_S, _MEMBER_DIAL_BURST)
        self._next_scan_at = -inf  # earliest time of the next dial; avoids scanning all targets on every event
        self._newest_first = True
        self._peer_by_alias: dict[str, PeerId] = {}  # peer ID of each resolved discovery alias
        self.bridges: dict[LinkId, str] = {}  # the run at the other end of each bridge; see `add_bridge`
        self.is_dialing_enabled = True
        self.change_count = 0  # of completed handshakes, closed connections and failed dials

    # Dialing

    def add_target(
        self,
        key: str,
        addresses: tuple[str, ...],
        now: float,
        *,
        is_member: bool = False,
        is_user_specified: bool = False,
    ) -> None:
        """Add a peer to the dial targets or update its addresses, and schedule a connection attempt.

        Args:
            key: The peer's ID, its discovery alias, or an address.
            now: The earliest time of the attempt.
            is_member: Whether the peer is a member. Members are dialed before unknown peers and are retried sooner.
            is_user_specified: Whether the user specified the peer. Such a peer is dialed for as long as this peer runs.
        """
        key = self._peer_by_alias.get(key, key)
        target = self._targets.get(key)
        if target is None:
            if key != self._me and self._make_room(is_member, is_user_specified):
                self._targets[key] = target = DialTarget(
                    addresses, now, is_member=is_member, is_user_specified=is_user_specified
                )
                self._schedule_scan(max(now, self._budget_for(target).next_available_at(now)))
            return
        if is_member and not target.is_member and target.next_dial_at < inf:
            target.next_dial_at = max(target.next_dial_at, now)
        target.is_member |= is_member
        target.is_user_specified |= is_user_specified
        was_abandoned = target.dial_once and target.next_dial_at == inf
        target.dial_once = False
        if is_member:
            target.is_dead = False
        if target.addresses != addresses or was_abandoned:
            target.addresses = addresses
            self._expedite(target, now)

    def dial_once(self, peer: PeerId, addresses: tuple[str, ...], now: float) -> None:
        """Schedule a single connection attempt to an unknown peer that only one member has reported."""
        if peer not in self._targets and peer not in self._link_by_peer:
            self.add_target(peer, addresses, now)
            if peer in self._targets:
                self._targets[peer].dial_once = True

    def retry(self, key: str, now: float) -> None:
        """Dial a peer again immediately, unless its backoff was already skipped within the last few seconds.

        A dial in progress may have begun during an outage. If it gets no answer, the new one follows it.
        """
        if (target := self._targets.get(key)) is not None:
            target.is_retry_pending = target.is_dialing
            self._expedite(target, now)

    def _expedite(self, target: DialTarget, now: float) -> None:
        if target.next_dial_at > now and now - target.expedited_at >= MIN_EXPEDITE_INTERVAL_S:
            target.next_dial_at = target.expedited_at = now
        self._schedule_scan(max(target.next_dial_at, self._budget_for(target).next_available_at(now)))

    def mark_dead(self, key: str) -> None:
        """Mark a dial target as dead. It is still dialed for a limited time, in case the network was partitioned."""
        if key in self._targets:
            self._targets[key].is_dead = True

    def remove_target(self, key: str) -> None:
        """Remove a peer from the dial targets."""
        target = self._targets.pop(key, None)
        if target is not None:
            self._finish_dial(target)

    def is_member_target(self, peer: PeerId) -> bool:
        """Return whether a peer is dialed as a member, and not only because it was discovered."""
        return peer in self._targets and self._targets[peer].is_member

    def limit_dials(
        self, needed: Container[str], is_known: Callable[[str, tuple[str, ...]], bool], *, is_well_linked: bool
    ) -> None:
        """Stop dialing the members of a large network that are not needed, and dial unknown peers only slowly.

        Args:
            is_known: Returns whether a dial key and its addresses belong to an active member.
            is_well_linked: Whether this peer has enough links to do without the members that its user specified.
        """
        for key, target in list(self._targets.items()):
            if target.is_user_specified:
                target.is_paused = is_well_linked and key not in needed and is_known(key, target.addresses)
            elif key not in needed and (target.is_member or is_known(key, target.addresses)):
                self.remove_target(key)
        # Peers that start together discover the same few members first, so a pending dial often means a busy member.
        self._unknown_peer_budget.max_concurrent = 1 if is_well_linked else _LARGE_NETWORK_DIAL_BURST
        self._unknown_peer_budget.burst = _LARGE_NETWORK_DIAL_BURST
        self._unknown_peer_budget.rate_per_s = _WELL_LINKED_DIALS_PER_S if is_well_linked else DIALS_PER_S
        self._schedule_scan()

    def _make_room(self, is_member: bool, is_user_specified: bool) -> bool:
        """Evict a dial target if the table is full, and return whether a new target can be added.

        Unknown peers are evicted before members. Within each group, the target with the most failures is evicted first.
        """
        if len(self._targets) < MAX_TARGETS:
            return True
        active_keys = self._active_keys()
        candidates = [
            (not target.is_member, target.next_dial_at == inf, target.failures, -index, key)
            for index, (key, target) in enumerate(self._targets.items())
            if not (target.is_user_specified or target.is_dialing or key in active_keys)
            and (is_member or is_user_specified or not target.is_member)
        ]
        if not candidates:
            return is_user_specified
        self.remove_target(max(candidates)[-1])
        return True

    def start_due_dials(self, now: float) -> list[Dial]:
        """Start the connection attempts that are due and within budget, and return them as `Dial` effects."""
        if not self.is_dialing_enabled or now < self._next_scan_at:
            return []
        active_keys = self._active_keys()
        waiting: dict[bool, list[tuple[str, DialTarget]]] = {True: [], False: []}
        for key, target in self._targets.items():
            if not (target.is_dialing or target.is_paused) and key not in active_keys:
                waiting[target.uses_member_budget].append((key, target))
        sort_key = newest_first_key if self._newest_first else longest_waiting_key
        dials = []
        self._next_scan_at = inf
        # Many unresponsive targets may share one budget, so query it once instead of once per target.
        for is_member, budget in ((True, self._member_budget), (False, self._unknown_peer_budget)):
            ready = (
                [item for item in waiting[is_member] if item[1].next_dial_at <= now] if budget.available(now) else []
            )
            for key, target in nsmallest(budget.available(now), ready, key=sort_key):
                budget.try_acquire(now)
                target.budget, target.is_dialing = budget, True
                target.next_dial_at = now  # moves the target behind those that are already waiting
                target.is_dial_outdated = False
                dials.append(Dial(key, target.addresses))
            earliest = min(
                (target.next_dial_at for _, target in waiting[is_member] if not target.is_dialing), default=inf
            )
            self._schedule_scan(max(earliest, budget.next_available_at(now)))
        if dials:
            self._newest_first = not self._newest_first
        return dials

    def next_dial_time(self, now: float) -> float | None:
        """Return the time of the next connection attempt, or None if none is scheduled."""
        return self._next_scan_at if self.is_dialing_enabled and self._next_scan_at < inf else None

    def _budget_for(self, target: DialTarget) -> DialBudget:
        return self._member_budget if target.uses_member_budget else self._unknown_peer_budget

    def _active_keys(self) -> set[str]:
        """Return the keys of the peers that are connected, or were dialed and are still in the handshake."""
        return {*self._link_by_peer, *(key for key in self._dial_keys.values() if key is not None)}

    def _schedule_scan(self, at: float = -inf) -> None:
        self._next_scan_at = min(self._next_scan_at, at)

    def mark_dial_outdated(self, peer: PeerId) -> None:
        """Record that a peer has a new incarnation, so a dial in progress may be using its old address."""
        if peer in self._targets:
            self._targets[peer].is_dial_outdated = True

    def is_dial_outdated(self, key: str) -> bool:
        """Return whether the latest dial to a peer started before its current incarnation was known."""
        return key not in self._targets or self._targets[key].is_dial_outdated

    def record_dial_failure(self, key: str, now: float, *, refused: bool = False) -> None:
        """Record a failed connection attempt, and schedule a retry with exponential backoff and jitter."""
        target = self._targets.get(key)
        if target is None:
            return
        self.change_count += 1
        is_retry_pending = target.is_retry_pending
        self._finish_dial(target, now)
        target.was_refused = refused
        if target.failing_since is None:
            target.failing_since = now
        if target.dial_once:
            target.next_dial_at = inf  # not retried until another member reports the peer
            return
        if target.is_dead and not target.is_user_specified and now - target.failing_since >= FORGET_DEAD_AFTER_S:
            self.remove_target(key)
            return
        jitter = 0.75 + 0.5 * (derive_seed(target.failures, "dial", self._me, key) % 1024) / 1024
        target.back_off(now, jitter)
        if is_retry_pending and not refused:
            self._expedite(target, now)
        self._schedule_scan(max(target.next_dial_at, self._budget_for(target).next_available_at(now)))

    def _finish_dial(self, target: DialTarget, now: float = -inf) -> None:
        target.is_dialing = target.is_retry_pending = False
        if target.budget is not None:
            if not target.budget.has_free_slot:
                self._schedule_scan(now)  # other targets may be waiting for this slot
            target.budget.release()
            target.budget = None

    def last_dial_failed(self, key: str) -> bool:
        """Return whether the last connection attempt to a peer failed."""
        return key in self._targets and self._targets[key].failures > 0

    def has_exited(self, key: str) -> bool:
        """Return whether a peer's machine refused the last connection attempt, so that the peer is not just cut off."""
        return self.last_dial_failed(key) and self._targets[key].was_refused

    def is_unreachable(self, key: str) -> bool:
        """Return whether dialing a peer has been abandoned or has failed more than once in a row."""
        target = self._targets.get(key)
        if target is None or key in self._link_by_peer or not is_peer_id(key):
            return False
        return target.failures > 1 or (target.dial_once and target.next_dial_at == inf)

    # Handshake

    def add_link(self, link: LinkId, dialed: str | None, authenticated_peer: PeerId = "") -> None:
        """Register a newly opened connection whose handshake has not finished yet."""
        self._dial_keys[link] = dialed
        self._authenticated[link] = authenticated_peer
        if dialed in self._targets:
            self._finish_dial(self._targets[dialed])
        self._schedule_scan()

    def authenticated_peer(self, link: LinkId) -> PeerId:
        """Return the authenticated ID of a connection's remote peer, or an empty string if it is not encrypted."""
        return self._authenticated.get(link, "")

    def validate_hello(self, link: LinkId, hello: Hello) -> None:
        """Validate the network name, protocol version and peer ID in a remote peer's hello.

        Seat conflicts are checked separately, in `identity_conflicts`.

        Raises:
            ProtocolError: The connection must be rejected. The reason is sent to the remote peer.
        """
        if hello.network != self._network:
            raise ProtocolError("other network", f"this peer belongs to network {self._network!r}")
        if hello.versions[0] > PROTOCOL_VERSIONS[1] or hello.versions[1] < PROTOCOL_VERSIONS[0]:
            local_range, remote_range = (
                f"{lowest} to {highest}" for lowest, highest in (PROTOCOL_VERSIONS, hello.versions)
            )
            raise ProtocolError(
                "no common version",
                f"this peer supports protocol versions {local_range}, but the remote peer supports {remote_range}",
            )
        authenticated_peer, dialed = self._authenticated.get(link, ""), self._dial_keys.get(link)
        if authenticated_peer and hello.me.peer != authenticated_peer:
            raise ProtocolError(
                "wrong peer id",
                f"the hello names peer {hello.me.peer}, but the connection is authenticated as {authenticated_peer}",
            )
        if dialed is not None and is_peer_id(dialed) and dialed != hello.me.peer:
            raise ProtocolError("wrong peer id", f"peer {dialed} was dialed, but peer {hello.me.peer} answered")

    def add_bridge(self, link: LinkId, run: str, max_dialed: int) -> bool:
        """Register a connection to another run of the network, and return whether it should stay open.

        Such a bridge carries key changes, so it must exist before a ban, after which no old key is accepted. It also
        carries the results of finished runs. See `run_separation`.
        """
        others = {self._authenticated[o] for o, name in self.bridges.items() if name == run and self._dial_keys[o]}
        self.bridges[link], target = run, self._targets.get(self._dial_keys[link] or "")
        if target is not None and not target.is_user_specified:
            target.is_spare_bridge = len(others - {self._authenticated[link]}) >= max_dialed
        if target is not None and not target.is_spare_bridge:
            target.failures = 0  # the bridge is closed and dialed again as soon as the peers belong together
            target.dial_once = False
        return target is None or not target.is_spare_bridge

    def complete_handshake(self, link: LinkId, hello: Hello, now: float) -> LinkId | None:
        """Register an accepted hello. If the peer now has two connections, return the redundant one."""
        peer = hello.me.peer
        self.change_count += 1
        self._hello_by_peer[peer] = hello
        self._peer_by_link[link] = peer
        key = self._dial_keys.get(link)
        if key is not None and key != peer and key in self._targets:
            # The address or alias belongs to this remote peer, so dial it by ID from now on.
            addresses, is_user_specified = self._targets[key].addresses, self._targets[key].is_user_specified
            self.remove_target(key)
            self._dial_keys[link] = peer
            if ":" not in key and len(self._peer_by_alias) < MAX_TARGETS:
                self._peer_by_alias[key] = peer
            all_addresses = tuple(dict.fromkeys((*hello.me.addresses, *addresses)))
            self.add_target(peer, all_addresses, 0.0, is_member=True, is_user_specified=is_user_specified)
        target = self._targets.get(peer)
        if target is not None:
            target.is_member = True
            target.dial_once = False
            target.is_dead = False
            target.failing_since = None
            if key is not None:
                target.confirmed_addresses = frozenset(target.addresses)
            if (
                key is not None or target.has_confirmed_address
            ):  # an incoming connection does not confirm the peer's addresses
                target.failures = 0
        self._handshake_at[link] = now
        existing_link = self._link_by_peer.get(peer)
        is_simultaneous = existing_link is not None and now - self._handshake_at[existing_link] < _SIMULTANEOUS_WINDOW_S
        if (
            existing_link is not None
            and is_simultaneous
            and self._dialer(link, peer) > self._dialer(existing_link, peer)
        ):
            return link
        self._link_by_peer[peer] = link
        return existing_link

    def mark_retired_by_remote(self, link: LinkId) -> bool:
        """Record that the remote peer has retired a connection, and return whether the connection can be closed."""
        self._retired_by_remote.add(link)
        peer = self._peer_by_link[link]
        if self._link_by_peer.get(peer) == link and self._dial_keys.get(link) is None:
            # If the remote peer dialed both, follow its choice. An outgoing connection may already be retired here.
            others = [o for o in self._links_to(peer) if o != link and self._dial_keys.get(o) is None]
            if others:
                self._link_by_peer[peer] = others[-1]
        return self._link_by_peer.get(peer) != link

    def mark_rejected(self, link: LinkId) -> None:
        """Mark a connection as rejected by either end, so that the peer is dialed with increasing backoff."""
        self._rejected.add(link)

    @property
    def accepted_peer_count(self) -> int:
        """The number of connected peers, except observers, whose connection has not been rejected by either end."""
        observers = {peer for peer, hello in self._hello_by_peer.items() if hello.me.state == "observer"}
        return len({peer for link, peer in self._peer_by_link.items() if link not in self._rejected} - observers)

    def is_retired_by_remote(self, link: LinkId) -> bool:
        """Return whether the remote peer has announced that it sends no more messages on a connection."""
        return link in self._retired_by_remote

    def _links_to(self, peer: PeerId) -> list[LinkId]:
        return [link for link, other in self._peer_by_link.items() if other == peer]

    def _dialer(self, link: LinkId, peer: PeerId) -> PeerId:
        return self._me if self._dial_keys.get(link) is not None else peer

    # Disconnection and queries

    def remove_link(self, link: LinkId, now: float) -> PeerId | None:
        """Remove a closed connection, and return its peer if no other connection to that peer remains."""
        key = self._dial_keys.pop(link, None)
        peer = self._peer_by_link.pop(link, None)
        self.change_count += 1
        self._handshake_at.pop(link, None)
        self._retired_by_remote.discard(link)
        self.bridges.pop(link, None)
        self._authenticated.pop(link, None)
        self._schedule_scan()
        was_rejected = link in self._rejected
        self._rejected.discard(link)
        target = self._targets.get(key or "")
        if target is not None and peer is not None:
            target.rejections = target.rejections + 1 if was_rejected else 0
            if was_rejected:
                target.failures = target.rejections
        if key is not None and (peer is None or was_rejected):
            self.record_dial_failure(key, now)  # back off, because the handshake failed or the connection was rejected
        if peer is None or self._link_by_peer.get(peer) != link:
            return None
        remaining = self._links_to(peer)
        if remaining:
            self._link_by_peer[peer] = remaining[-1]
            return None
        del self._link_by_peer[peer]
        self._hello_by_peer.pop(peer, None)
        return peer

    def is_open(self, link: LinkId) -> bool:
        """Return whether a connection is open."""
        return link in self._dial_keys

    def dial_key(self, link: LinkId) -> str | None:
        """Return the peer ID, alias or address that was dialed to open a connection, or None if it is incoming."""
        return self._dial_keys.get(link)

    def remote_peer(self, link: LinkId) -> PeerId | None:
        """Return the ID of a connection's remote peer, or None if its hello has not been accepted yet."""
        return self._peer_by_link.get(link)

    def active_link(self, peer: PeerId) -> LinkId | None:
        return self._link_by_peer.get(peer)

    def latest_hello(self, peer: PeerId) -> Hello | None:
        """Return the latest hello message from a peer, or None if the peer is not connected."""
        return self._hello_by_peer.get(peer)

    def is_connected(self, peer: PeerId) -> bool:
        return peer in self._link_by_peer

    @property
    def peers(self) -> tuple[PeerId, ...]:
        """The IDs of the connected peers."""
        return tuple(self._link_by_peer)

    @property
    def open_links(self) -> tuple[LinkId, ...]:
        """The IDs of all open connections, including those that are still in the handshake."""
        return tuple(self._dial_keys)

    def links_to_peers(self, peers: Iterable[PeerId]) -> list[LinkId]:
        """Return all connections to the given peers, including redundant ones and those still in the handshake."""
        peer_set = set(peers)
        return [
            link
            for link in self._dial_keys
            if self._peer_by_link.get(link) in peer_set or self._authenticated.get(link) in peer_set
        ]


def is_peer_id(key: str) -> bool:
    """Return whether a dial key is a peer ID, as opposed to a network address or a discovery alias."""
    return len(key) == _PEER_ID_LENGTH and ":" not in key
