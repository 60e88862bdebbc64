"""Sends and receives multicast DNS packets on the local interfaces, with separate sockets for IPv4 and IPv6.

On macOS, an IPv6 socket can neither join an IPv4 multicast group nor receive IPv4 packets. All platforms therefore use
one `zeroconf` responder per IP version, and both responders announce the same records. On a system without IPv6, only
the IPv4 responder is used.

Each responder has one receiving socket, and one sending socket per interface. An interface that fails is retried and
does not affect the others.
"""

import asyncio
import errno
import logging
import re
import socket
import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl.errors import ProtocolError, UsageError
from p2pfl.network.addresses.interfaces import Interface
from p2pfl.network.addresses.source_binding import current_routes
from p2pfl.network.discovery.candidates import PeerCandidate
from p2pfl.network.discovery.library import AsyncZeroconf, DNSOutgoing, DNSPointer, DNSQuestion, zeroconf
from p2pfl.network.discovery.service_records import PEER_SERVICE_TYPE, ServiceListener, load_candidate

_log = logging.getLogger(__name__)
_QUERY_FLAGS = 0  # RFC 1035, section 4.1
_TYPE_PTR = 12  # section 3.2
_CLASS_IN = 1
_IP_MULTICAST_ALL = 49  # Linux option; when off, a socket only receives from the groups that it has joined
_CLOSE_TIMEOUT_S = 1.0
_SYSFS_NET = Path("/sys/class/net")  # Linux only


class MdnsSockets:
    """The mDNS sockets that send and receive the DNS records of peers.

    Args:
        interface: Name or address of the interface to use, or None for all interfaces.
        on_seen: Callback that is called for each packet about a service, with the service name and the responder that
            received the packet.
        on_removed: Callback that receives the name of a service that was withdrawn or whose record has expired.
        names_to_keep: Function that returns the names of the services to retain when the `zeroconf` cache fills up.
        service_type: DNS-SD service type.
    """

    def __init__(
        self,
        interface: str | None,
        on_seen: Callable[[str, zeroconf.Zeroconf], None],
        on_removed: Callable[[str], None],
        names_to_keep: Callable[[], Iterable[str]],
        service_type: str = PEER_SERVICE_TYPE,
    ) -> None:
        self._interface = interface
        self._on_seen = on_seen
        self._on_removed = on_removed
        self._names_to_keep = names_to_keep
        self._service_type = service_type
        self._responders: dict[int, AsyncZeroconf] = {}  # by IP version
        self._joined: dict[str, int] = {}  # interface index of each address in the multicast group
        self._carrier_up_counts: dict[str, int] = {}  # carrier-up count of each interface that has a carrier

    async def open(self) -> None:
        """Open the receiving mDNS sockets if they are not open yet, or raise `OSError` on failure."""
        if self._responders:
            return
        opened = {4: await self._start_responder(zeroconf.IPVersion.V4Only)}
        try:
            opened[6] = await self._start_responder(zeroconf.IPVersion.V6Only)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                opened[4].zeroconf.close()
                raise
            # The system does not support IPv6.
        except BaseException:
            opened[4].zeroconf.close()
            raise
        self._responders = opened

    async def _start_responder(self, version: zeroconf.IPVersion) -> AsyncZeroconf:
        # Interfaces are joined later, because the constructor would leak its socket if one of them failed.
        responder = AsyncZeroconf(zc=_Responder(self._interface, version))
        # Add the listener before the first await. Records that arrive earlier are cached and not reported again.
        responder.zeroconf.async_add_listener(
            ServiceListener(self._on_seen, self._on_removed, self._names_to_keep, self._service_type), None
        )
        start = asyncio.ensure_future(responder.zeroconf.async_wait_for_start())
        try:
            await asyncio.shield(start)
        except BaseException:
            # Wait for startup to finish before closing, because asyncio is about to use the sockets.
            await asyncio.wait([start], timeout=_CLOSE_TIMEOUT_S)
            responder.zeroconf.close()
            raise
        if sys.platform == "linux" and version is zeroconf.IPVersion.V6Only:
            for reader in responder.zeroconf.engine.readers:  # stop the IPv6 sockets from also receiving IPv4 packets
                with suppress(OSError):
                    reader.sock.setsockopt(socket.IPPROTO_IP, _IP_MULTICAST_ALL, 0)
        return responder

    async def join(self, up: Sequence[Interface], *, reannounce: bool = False) -> tuple[bool, int]:
        """Join the multicast group on the interfaces `up`, and announce all services again if one has come up.

        Args:
            up: Interfaces on which to send and listen.
            reannounce: Whether to announce all services again even if no interface has come up.

        Returns:
            Whether an interface has come up since the last call, and the number of interfaces on which multicast works.
        """
        index_by_address = {address: nic.index for nic in up for address in _multicast_addresses(nic)}
        replugged = {
            address for address, index in self._joined.items() if index_by_address.get(address, index) != index
        }
        carrier_up_counts = {nic.name: _carrier_up_count(nic.name) for nic in up if nic.has_carrier}
        added = bool(index_by_address.keys() - self._joined.keys() or replugged)
        carrier_came_up = any(
            self._carrier_up_counts.get(name, -1) < count for name, count in carrier_up_counts.items()
        )

        # There is one responder per IP version.
        joining = []
        for version, responder in self._responders.items():
            addresses = [address for address in index_by_address if (":" in address) == (version == 6)]
            joining.append(_join_group(responder, addresses, replugged))
        working = {address for joined in await asyncio.gather(*joining) for address in joined}
        self._joined = index_by_address
        self._carrier_up_counts = carrier_up_counts

        if (carrier_came_up or reannounce) and not added:  # adding an interface makes the library announce by itself
            await self._reannounce()
        return added or carrier_came_up, sum(_multicast_addresses(nic)[0] in working for nic in up)

    async def _reannounce(self) -> None:
        sending = []
        for responder in self._responders.values():
            for service in responder.zeroconf.registry.async_get_service_infos():
                sending.append(await responder.async_update_service(service))
        await asyncio.gather(*sending)

    async def announce(self, build_service: Callable[[], zeroconf.ServiceInfo], *, is_new: bool) -> None:
        """Announce a new mDNS service, or update the records of an existing one.

        Args:
            build_service: Function that builds the records of the service.
            is_new: Whether the service is announced for the first time.
        """
        sending = []
        for responder in self._responders.values():
            service = build_service()
            if is_new:
                sending.append(await responder.async_register_service(service, cooperating_responders=True))
            else:
                sending.append(await responder.async_update_service(service))
        await asyncio.gather(*sending)

    async def withdraw(self, service: zeroconf.ServiceInfo) -> None:
        """Announce over mDNS that a service is no longer available."""
        sending = [await responder.async_unregister_service(service) for responder in self._responders.values()]
        await asyncio.gather(*sending)

    def send_query(self, known_names: Collection[str]) -> None:
        """Send an mDNS query for all peers.

        Args:
            known_names: Names of services that need not respond unless their cached record is stale.
        """
        # Request multicast responses, because a unicast response would reach only one process on this machine.
        now = zeroconf.current_time_millis()
        for responder in self._responders.values():
            query = DNSOutgoing(_QUERY_FLAGS)
            query.add_question(DNSQuestion(self._service_type, _TYPE_PTR, _CLASS_IN))
            for record in responder.zeroconf.cache.async_entries_with_name(self._service_type):
                if isinstance(record, DNSPointer) and record.alias in known_names and not record.is_stale(now):
                    query.add_answer_at_time(record, now)
            responder.zeroconf.async_send(query)

    def replay_cached_services(self) -> None:
        """Report every cached service to the callback again, as if its records had just been received."""
        for responder in self._responders.values():
            for record in responder.zeroconf.cache.async_entries_with_name(self._service_type):
                if isinstance(record, DNSPointer):
                    self._on_seen(record.alias, responder.zeroconf)

    def load_candidate(self, name: str, receiver: zeroconf.Zeroconf) -> PeerCandidate | None:
        """Build a peer candidate from the cached DNS records of a service, or return None if any are missing.

        If the same records were received over both IP versions, the IPv6 copy is used because it identifies the
        interface of a link-local address.

        Args:
            receiver: Responder that received the latest records.

        Raises:
            ProtocolError: The records are malformed.
        """
        latest = load_candidate(name, receiver, self._service_type)
        ipv6_responder = self._responders.get(6)
        if latest is None or ipv6_responder is None or ipv6_responder.zeroconf is receiver:
            return latest
        with suppress(ProtocolError):
            ipv6_candidate = load_candidate(name, ipv6_responder.zeroconf, self._service_type)
            if ipv6_candidate is not None and _without_scopes(ipv6_candidate) == _without_scopes(latest):
                return ipv6_candidate
        return latest

    async def close(self) -> None:
        """Withdraw all announced services and close all mDNS sockets within one second."""
        responders, self._responders = list(self._responders.values()), {}
        senders = [sender for responder in responders for sender in responder.zeroconf.engine.senders]
        closed = False
        try:
            with suppress(TimeoutError, OSError):
                async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                    await asyncio.gather(*(responder.async_close() for responder in responders))
                    closed = True
        finally:
            if not closed:
                for responder in responders:
                    responder.zeroconf.close()
            for sender in senders:  # on Windows, asyncio never finishes closing a socket that is still sending
                if sender.sock.fileno() != -1:
                    sender.transport.abort()


async def _join_group(responder: AsyncZeroconf, addresses: list[str], replugged: set[str]) -> list[str]:
    """Join the multicast group on addresses of one IP version, and return the addresses that succeeded."""

    def missing() -> list[str]:
        senders = {wrapped.interface_key[0] for wrapped in responder.zeroconf.engine.senders}
        return [address for address in addresses if address.partition("%")[0] not in senders]

    if replugged.intersection(addresses):
        # A socket that uses the interface's old index no longer works. The library only replaces the socket if its
        # address is removed first.
        await responder.async_update_interfaces([host for host in addresses if host not in replugged])
    if missing() or len(responder.zeroconf.engine.senders) != len(addresses):
        await join_with_fallback(addresses, responder.async_update_interfaces, missing)
    failed = set(missing())
    return [address for address in addresses if address not in failed]


async def join_with_fallback(
    addresses: Sequence[str],
    update: Callable[[list[str]], Awaitable[object]],
    missing: Callable[[], Sequence[str]],
) -> None:
    """Join the multicast group on all addresses at once, then retry any failed addresses individually.

    Args:
        addresses: Local IP addresses.
        update: Function that joins the group on exactly the addresses passed. One bad address may fail the entire call.
        missing: Function that returns the addresses that have not joined the group.
    """
    with suppress(OSError, RuntimeError):
        await update(list(addresses))
    failed = set(missing())
    working = [host for host in addresses if host not in failed]
    for address in addresses:
        if address in failed:
            try:
                await update([*working, address])
            except (OSError, RuntimeError) as error:
                _log.debug(
                    "address %s is excluded from peer discovery because it cannot join the multicast group: %s",
                    address,
                    error,
                )
            else:
                working.append(address)


def _carrier_up_count(name: str) -> int:
    """Return how many times the link of a network interface has come up, or 0 if the system does not report it."""
    try:
        return int((_SYSFS_NET / name / "carrier_up_count").read_text())
    except OSError, ValueError:
        return 0


def _multicast_addresses(nic: Interface) -> list[str]:
    """Return the addresses with which an interface joins the multicast group, one per IP version.

    For IPv6, a link-local address is used so that receivers can identify the link on which a packet arrived. IPv6
    multicast does not work on loopback.
    """
    ipv4 = [address for address in nic.addresses if ":" not in address][:1]
    ipv6 = [address for address in nic.addresses if ":" in address][-1:]
    return ipv4 or ipv6 if nic.is_loopback else ipv4 + ipv6


def _without_scopes(candidate: PeerCandidate) -> tuple[str, frozenset[str]]:
    """Return the network tag and addresses of a candidate, with IPv6 scope IDs removed."""
    return candidate.network, frozenset(re.sub(r"%[^]]*", "", address) for address in candidate.addresses)


class _Responder(zeroconf.Zeroconf):
    """An mDNS responder that sends unicast responses only through the selected interface.

    The `zeroconf` library receives queries on all interfaces.
    """

    def __init__(self, interface: str | None, version: zeroconf.IPVersion) -> None:
        self._interface = interface
        super().__init__(interfaces=[], ip_version=version)

    def async_send(
        self,
        out: DNSOutgoing,
        addr: str | None = None,
        port: int = 5353,
        v6_flow_scope: tuple[()] | tuple[int, int] = (),
        transport: Any = None,  # a type internal to `zeroconf`
    ) -> None:
        """Send a DNS message by multicast, or by unicast if `addr` is routed through the selected interface."""
        if addr is not None and self._interface is not None:
            scope = f"%{v6_flow_scope[1]}" if v6_flow_scope and v6_flow_scope[1] else ""
            try:
                if not current_routes(self._interface).is_routed_without_binding(f"{addr}{scope}"):
                    return
            except OSError, UsageError:  # the interface no longer exists
                return
        super().async_send(out, addr, port, v6_flow_scope, transport)
