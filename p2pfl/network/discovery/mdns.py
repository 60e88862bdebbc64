"""Discovers peers on the LAN with multicast DNS (RFC 6762, RFC 6763), as services of type `_p2pfl._tcp`.

A name is announced without first probing whether it is in use (`cooperating_responders`), so other peers see it within
milliseconds instead of a second. This is safe because each peer has a unique name. If two processes share a name, peers
detect the conflict from their hello messages.

The `zeroconf` library does not track changes to network interfaces, so a background task reads them every `refresh_s`
seconds. Periodic announcements are not allowed (RFC 6762, section 8.3). A peer is therefore announced again only if its
addresses have changed, an interface has come up or the machine has woken from sleep.

A peer that missed an announcement finds the sender with a query. Queries are repeated at doubling intervals of up to
one hour. This module sends them itself, because the browser in `zeroconf` stores every name that it receives, so forged
announcements could exhaust its memory.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from types import TracebackType
from typing import Self

from p2pfl.errors import ProtocolError, UsageError
from p2pfl.network.addresses.host_port import join_address, split_address
from p2pfl.network.addresses.interfaces import (
    Interface,
    advertised_addresses,
    expand_scopes,
    list_interfaces,
    sort_by_reachability,
)
from p2pfl.network.discovery.candidates import (
    Announcement,
    CandidateTable,
    FoundCallback,
    LostCallback,
    PeerCandidate,
    ignore,
    to_tag_set,
)
from p2pfl.network.discovery.library import zeroconf
from p2pfl.network.discovery.multicast import MdnsSockets
from p2pfl.network.discovery.service_records import (
    PEER_SERVICE_TYPE,
    announced_hosts,
    build_service_info,
    instance_name,
    parse_candidate,
    validate_announcement,
)
from p2pfl.types import PeerId

__all__ = ["NO_INTERFACE_WARNING", "PEER_SERVICE_TYPE", "MdnsDiscovery", "discover_peers", "parse_candidate"]

NO_INTERFACE_WARNING = "no network interface is up, so only peers on this machine can be discovered until one comes up"

_DOWN_RETRY_S = 1.0
_MAX_OTHER_NETWORKS = 64  # maximum number of stored tags of other networks
_IGNORE_AFTER_GOODBYE_S = 0.5  # time to ignore a peer's announcements after its goodbye, since they may predate it
# Delay before the second query, since responders may ignore an earlier one. The delay doubles after each query.
_MIN_QUERY_INTERVAL_S = 1.1
_MAX_QUERY_INTERVAL_S = 3600.0  # service records are valid slightly longer than this (RFC 6762, section 5.2)


class MdnsDiscovery:
    """A discovery service that announces the local peer and finds other peers on the LAN with multicast DNS.

    Args:
        network: Tag or tags of the networks to discover, or None for all networks. Change it with `set_network_filter`.
        on_found: Callback that receives each new or changed candidate.
        warn: Callback that receives a one-line warning when discovery fails. Discovery keeps retrying.
        on_lost: Callback that receives the name of a peer that has left or has not been seen for 75 minutes.
        interface: Name or address of the interface to use, or None for all interfaces.
        refresh_s: Interval between reads of the network interfaces. A shorter interval detects changes sooner.
        limit: Maximum number of candidates.
        service_type: DNS-SD service type to announce and discover.
    """

    def __init__(
        self,
        network: str | Iterable[str] | None,
        on_found: FoundCallback,
        warn: Callable[[str], None],
        *,
        on_lost: LostCallback = ignore,
        interface: str | None = None,
        refresh_s: float = 10.0,
        limit: int = 1024,
        service_type: str = PEER_SERVICE_TYPE,
    ) -> None:
        self.ignored: Counter[str] = Counter()  # number of malformed records, by reason
        self.other_networks: set[str] = set()  # some tags of networks that were seen but filtered out
        self._tags = to_tag_set(network)
        self._on_found = on_found
        self._warn = warn
        self._on_lost = on_lost
        self._interface = interface
        self._refresh_s = refresh_s
        self._service_type = service_type
        self._table = CandidateTable(limit)
        self._announcement: Announcement | None = None
        self._refresh_requested = asyncio.Event()  # set when an announcement or query is pending
        self._last_announced: tuple[Announcement, tuple[str, ...]] | None = None  # inputs used to build `_service`
        self._service: zeroconf.ServiceInfo | None = None
        self._multicast = MdnsSockets(
            interface, self._on_service_seen, self._on_service_removed, self._service_names_to_keep, service_type
        )
        self._departed_at: dict[PeerId, float] = {}  # departure times of peers that have just left
        self._local_names: set[PeerId] = set()  # all names under which the local peer was announced
        self._active_interfaces: tuple[Interface, ...] = ()
        self._query_count = 0  # number of queries since an interface came up
        self._next_query_at = 0.0  # time of the next query
        self._refreshed_at = time.time()  # time when the interfaces were last read
        self._warning: str | None = None
        self._connected = False  # whether the selected interface, or any except loopback, is up
        self._refresh_task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        """Start listening for announcements and sending mDNS queries, even if the network is down.

        Raises:
            UsageError: The selected interface does not exist.
        """
        with suppress(OSError):
            # Reject an unknown interface name now. Later, a missing interface may simply have been unplugged.
            list_interfaces(self._interface)
        logging.getLogger("zeroconf").addFilter(self._should_log)
        try:
            await self._refresh()
        except BaseException:
            await self._close()
            raise
        self._refresh_task = asyncio.create_task(self._refresh_loop(), name="mdns")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Withdraw the announcement and stop discovery within one second."""
        refresh_task = self._refresh_task
        try:
            if refresh_task is not None:
                refresh_task.cancel()
                await asyncio.wait([refresh_task])
        finally:
            await self._close()
        if refresh_task is not None and not refresh_task.cancelled():
            refresh_task.result()

    def _should_log(self, record: logging.LogRecord) -> bool:
        """Hide zeroconf's reports of network trouble, unless the user has changed the library's default level."""
        return logging.getLogger("zeroconf").level != logging.WARNING or record.levelno >= logging.CRITICAL

    async def _close(self) -> None:
        try:
            await self._multicast.close()
        finally:
            logging.getLogger("zeroconf").removeFilter(self._should_log)

    async def announce(self, announcement: Announcement) -> None:
        """Announce the local peer on the LAN, or update its announcement.

        The announcement is sent as soon as an interface is up. If the name changes, the previous announcement is
        withdrawn.

        Raises:
            UsageError: The announcement does not fit into a DNS record.
        """
        validate_announcement(announcement)
        self._announcement = announcement
        self._local_names.add(announcement.peer)
        self._remove_candidate(announcement.peer)
        self._refresh_requested.set()

    def set_network_filter(self, network: str | Iterable[str] | None) -> None:
        self._tags = to_tag_set(network)
        for candidate in self._table.candidates():
            if not self._matches_filter(candidate):
                self._remove_candidate(candidate.peer)
        self._multicast.replay_cached_services()
        self._reset_query_backoff()  # to find peers whose cached records have expired
        self._refresh_requested.set()

    @property
    def warning(self) -> str | None:
        """The reason why discovery is currently not working, or None if it is working."""
        return self._warning

    def candidates(self) -> tuple[PeerCandidate, ...]:
        return self._table.candidates()

    def mark_verified(self, peer: PeerId) -> None:
        self._table.mark_verified(peer)

    async def _refresh_loop(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._refresh_delay_s()):
                    await self._refresh_requested.wait()
            self._refresh_requested.clear()
            await self._refresh()

    def _refresh_delay_s(self) -> float:
        """Return the number of seconds until the next interface refresh or mDNS query."""
        delay_s = self._refresh_s if self._connected else min(_DOWN_RETRY_S, self._refresh_s)
        until_query_s = self._next_query_at - asyncio.get_running_loop().time()
        return min(delay_s, until_query_s) if until_query_s > 0 else delay_s  # overdue if no socket is open

    async def _refresh(self) -> None:
        try:
            self._set_warning(await self._reconcile())
        except (OSError, UsageError, zeroconf.Error) as error:
            self._set_warning(f"peer discovery on the LAN failed and will be retried: {error}")

    def _set_warning(self, warning: str | None) -> None:
        if warning is not None and warning != self._warning:
            self._warn(warning)
        self._warning = warning

    async def _reconcile(self) -> str | None:
        """Update the mDNS responders to match the current interfaces and announcement, and return any warning."""
        self._connected = False
        self._active_interfaces = list_interfaces(self._interface)
        await self._multicast.open()
        # Announce before joining, because the library immediately announces registered services on a new interface.
        await self._announce_if_changed(advertised_addresses(self._active_interfaces))
        # After waking from sleep, the machine may be on another network or may have missed the arrival of new peers.
        slept, self._refreshed_at = time.time() - self._refreshed_at > 2 * self._refresh_s, time.time()
        came_up, num_working = await self._multicast.join(self._active_interfaces, reannounce=slept)
        if came_up or slept:
            self._reset_query_backoff()
        now = asyncio.get_running_loop().time()
        if now >= self._next_query_at:
            # Verified peers need not respond. In a large network, every query would otherwise cause many responses.
            self._multicast.send_query(
                {f"{known.peer}.{self._service_type}" for known in self._table.candidates(verified_only=True)}
            )
            self._next_query_at = now + min(_MAX_QUERY_INTERVAL_S, _MIN_QUERY_INTERVAL_S * 2.0**self._query_count)
            self._query_count = min(self._query_count + 1, 16)
        self._connected = (
            bool(self._active_interfaces)
            if self._interface
            else any(not nic.is_loopback for nic in self._active_interfaces)
        )
        return self._interface_warning(num_working)

    def _reset_query_backoff(self) -> None:
        self._query_count, self._next_query_at = 0, 0.0

    async def _announce_if_changed(self, hosts: tuple[str, ...]) -> None:
        """Send the local peer's announcement if it is new or has changed."""
        if self._announcement is None:
            return
        content = (self._announcement, announced_hosts(self._announcement, hosts))
        if not content[1] or (self._service is not None and content == self._last_announced):
            return
        service, previous = build_service_info(*content, self._service_type), self._service
        if previous is not None and previous.name != service.name:
            self._service = None
            await self._multicast.withdraw(previous)
        is_new = self._service is None
        self._service, self._last_announced = service, content
        await self._multicast.announce(lambda: build_service_info(*content, self._service_type), is_new=is_new)

    def _interface_warning(self, num_working: int) -> str | None:
        if not self._connected and self._interface is None:
            return NO_INTERFACE_WARNING
        if not self._connected:
            return f"network interface {self._interface} is down, so no peers can be discovered until it comes up"
        if num_working < len(self._active_interfaces):
            return (
                f"peer discovery works on only {num_working} of {len(self._active_interfaces)} network interfaces. "
                "Select one with --interface"
                ", or raise the system's limit on multicast memberships (on Linux, net.ipv4.igmp_max_memberships)."
            )
        return None

    def _on_service_seen(self, name: str, responder: zeroconf.Zeroconf) -> None:
        peer = instance_name(name, self._service_type)
        if peer in self._local_names and (self._announcement is None or self._announcement.peer != peer):
            return  # a previous name of the local peer
        if (
            asyncio.get_running_loop().time() - self._departed_at.get(peer, -_IGNORE_AFTER_GOODBYE_S)
            < _IGNORE_AFTER_GOODBYE_S
        ):
            return
        try:
            candidate = self._multicast.load_candidate(name, responder)
        except ProtocolError as error:
            self.ignored[error.reason] += 1
            return
        if candidate is None:
            return
        if not self._matches_filter(candidate):
            self._remove_candidate(candidate.peer)
            if len(self.other_networks) < _MAX_OTHER_NETWORKS:
                self.other_networks.add(candidate.network)
            return
        candidate = self._with_dialable_addresses(candidate)
        if candidate.addresses and self._table.add_or_update(candidate):
            self._on_found(candidate)

    def _matches_filter(self, candidate: PeerCandidate) -> bool:
        return self._tags is None or candidate.network in self._tags

    def _with_dialable_addresses(self, candidate: PeerCandidate) -> PeerCandidate:
        """Return the candidate with its addresses sorted by reachability, excluding the local peer's own addresses."""
        hosts = [split_address(address)[0] for address in candidate.addresses]
        port = split_address(candidate.addresses[0])[1]
        announcement = self._announcement
        if announcement is not None and split_address(announcement.addresses[0])[1] == port:
            local_hosts = announced_hosts(announcement, advertised_addresses(self._active_interfaces))
            hosts = [host for host in hosts if host.partition("%")[0] not in local_hosts]
        scoped_hosts = (
            scoped_host
            for host in sort_by_reachability(hosts, self._active_interfaces)
            for scoped_host in expand_scopes(host, self._active_interfaces)
        )
        return replace(candidate, addresses=tuple(join_address(host, port) for host in dict.fromkeys(scoped_hosts)))

    def _service_names_to_keep(self) -> list[str]:
        names = {candidate.peer for candidate in self._table.candidates()} | self._local_names
        return [f"{name}.{self._service_type}" for name in names]

    def _on_service_removed(self, name: str) -> None:
        peer, now = instance_name(name, self._service_type), asyncio.get_running_loop().time()
        if self._remove_candidate(peer):
            self._departed_at = {
                other: departed_at
                for other, departed_at in self._departed_at.items()
                if now - departed_at < _IGNORE_AFTER_GOODBYE_S
            } | {peer: now}

    def _remove_candidate(self, peer: PeerId) -> bool:
        was_known = self._table.remove(peer)
        if was_known:
            self._on_lost(peer)
        return was_known


async def discover_peers(
    seconds: float, interface: str | None = None, warn: Callable[[str], None] = ignore
) -> list[PeerCandidate]:
    """Listen on the LAN for `seconds`, and return the discovered peers of all networks.

    The result is sorted by network tag and peer name.

    Raises:
        UsageError: The selected interface does not exist.
    """
    async with MdnsDiscovery(None, ignore, warn, interface=interface) as discovery:
        await asyncio.sleep(seconds)
        return sorted(discovery.candidates(), key=lambda candidate: (candidate.network, candidate.peer))
