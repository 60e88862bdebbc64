"""Tests multicast on each interface by listening for a test announcement, for peers and for any other machine.

Each interface has its own socket, which joins the multicast group on that interface only. The socket announces an
unused service type under a random name, and sends a query for all services. Every packet that the socket receives is
therefore known to have arrived on that interface.

Source: RFC 6762 (multicast DNS), RFC 6763, section 9 (service type enumeration)
"""

import asyncio
import secrets
import socket
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import zeroconf
from zeroconf import (  # type: ignore[attr-defined]  # public, but missing from the library's `__all__`
    DNSIncoming,
    DNSOutgoing,
    DNSPointer,
    DNSQuestion,
    DNSText,
)

from p2pfl.doctor.nics import Nic
from p2pfl.live.probes.findings import MACOS_PERMISSION_FIX, Finding, note, problem
from p2pfl.network.addresses.port_probe import firewall_instructions
from p2pfl.network.discovery.mdns import PEER_SERVICE_TYPE

_PORT = 5353
_GROUP4, _GROUP6 = "224.0.0.251", "ff02::fb"
_PROBE_SERVICE_TYPE = "_p2pfl-doctor._tcp.local."
_ALL_SERVICES = "_services._dns-sd._udp.local."
_QUERY, _RESPONSE = 0x0000, 0x8400  # DNS header flags of a query and of an authoritative response
_PTR, _IN = 12, 1
_TTL_S = 10
_QUERY_INTERVAL_S = 1.1  # `zeroconf` answers the same query at most once per second
_IP_MULTICAST_ALL = 49  # Linux option; when on, a socket receives from groups joined by any program
_MAX_ENTRIES = 4096  # maximum number of hosts, and of peers, stored per interface


@dataclass
class MulticastResult:
    """The multicast traffic that was received on one network interface."""

    own: bool = False  # whether this machine's own test announcement was received
    hosts: set[str] = field(default_factory=set)  # addresses of other machines that sent any packet
    peers: dict[str, int | None] = field(default_factory=dict)  # protocol version by announced peer name
    error: str = ""  # reason why listening on the interface failed


async def probe_multicast(nics: Sequence[Nic], seconds: float) -> dict[str, MulticastResult]:
    """Send test announcements and listen for mDNS traffic for `seconds`, and return the results by interface name."""
    nonce = secrets.token_hex(8)
    local_addresses = {address for nic in nics for address in nic.addresses}
    results = {nic.name: MulticastResult() for nic in nics}
    loop = asyncio.get_running_loop()
    endpoints: list[tuple[asyncio.DatagramTransport, tuple[str, int], str]] = []
    try:
        # Listen on each interface, once per IP version.
        for nic in nics:
            result = results[nic.name]
            name = f"{nonce}-{nic.index}.{_PROBE_SERVICE_TYPE}"
            for version in (4, 6):
                if nic.first_address(version) is None:
                    continue
                try:
                    sock = _open_multicast_socket(nic, version)
                except OSError as error:
                    result.error = result.error or (error.strerror or str(error))
                    continue
                transport, _ = await loop.create_datagram_endpoint(
                    partial(_MulticastListener, result, name, local_addresses), sock=sock
                )
                group = (_GROUP4, _PORT) if version == 4 else (f"{_GROUP6}%{nic.index}", _PORT)
                endpoints.append((transport, group, name))

        # Send the probes twice if there is time, and keep listening until `seconds` have passed.
        repeats = 2 if seconds > _QUERY_INTERVAL_S else 1
        for _ in range(repeats):
            for transport, group, name in endpoints:
                for packet in _build_probe_packets(name):
                    with suppress(OSError):
                        transport.sendto(packet, group)
            await asyncio.sleep(min(seconds, _QUERY_INTERVAL_S))
        await asyncio.sleep(max(0.0, seconds - 2 * _QUERY_INTERVAL_S))
    finally:
        for transport, _, _ in endpoints:
            transport.abort()  # on Windows, `close` never finishes if a packet is still being sent
    return results


def parse_packet(data: bytes) -> list[tuple[str, str, int | None]]:
    """Parse an untrusted mDNS packet, and return its p2pfl records as (kind, name, protocol version) tuples.

    The kind is "peer" or "probe". Malformed packets and unrelated records are ignored.
    """
    try:
        incoming = DNSIncoming(data)
        answers = incoming.answers() if incoming.valid else []
    except zeroconf.Error, ValueError, IndexError, struct.error, RecursionError:
        return []
    entries: list[tuple[str, str, int | None]] = []
    for record in answers:
        name = record.name.lower()
        if isinstance(record, DNSPointer) and name == PEER_SERVICE_TYPE:
            entries.append(("peer", record.alias, None))
        elif isinstance(record, DNSPointer) and name == _PROBE_SERVICE_TYPE:
            entries.append(("probe", record.alias, None))
        elif isinstance(record, DNSText) and name.endswith(f".{PEER_SERVICE_TYPE}"):
            entries.append(("peer", record.name, _parse_version(record.text)))
    return entries


def _parse_version(text: bytes) -> int | None:
    """Return the protocol version (key `v`) in a DNS TXT record, or None if it is missing or invalid.

    A TXT record is a sequence of length-prefixed strings.
    """
    position = 0
    while position < len(text):
        length = text[position]
        entry = text[position + 1 : position + 1 + length]
        if entry[:2] == b"v=" and entry[2:].isdigit() and len(entry) < 9:
            return int(entry[2:])
        position += 1 + length
    return None


class _MulticastListener(asyncio.DatagramProtocol):
    def __init__(self, result: MulticastResult, probe_name: str, local_addresses: set[str]) -> None:
        self._result = result
        self._probe_name = probe_name
        self._local_addresses = local_addresses

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        host = addr[0].partition("%")[0]
        if host not in self._local_addresses and len(self._result.hosts) < _MAX_ENTRIES:
            self._result.hosts.add(host)
        for kind, name, version in parse_packet(data):
            if kind == "probe":
                self._result.own |= name == self._probe_name
                continue
            label = name[: -len(PEER_SERVICE_TYPE) - 1]
            if len(self._result.peers) < _MAX_ENTRIES or label in self._result.peers:
                self._result.peers[label] = version if version is not None else self._result.peers.get(label)

    def error_received(self, exc: Exception) -> None:
        self._result.error = self._result.error or str(exc)


def _open_multicast_socket(nic: Nic, version: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_DGRAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if hasattr(socket, "SO_REUSEPORT"):
            with suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if version == 4:
            if sys.platform == "linux":
                sock.setsockopt(socket.IPPROTO_IP, _IP_MULTICAST_ALL, 0)
            sock.bind(("", _PORT))
            local_address = socket.inet_aton(nic.first_address(4) or "")
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(_GROUP4) + local_address)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, local_address)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
        else:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            if sys.platform == "linux":
                sock.setsockopt(socket.IPPROTO_IPV6, 29, 0)  # IPV6_MULTICAST_ALL, as for IPv4 above
            sock.bind(("", _PORT))
            group = socket.inet_pton(socket.AF_INET6, _GROUP6) + struct.pack("@I", nic.index)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, nic.index)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
    except OSError:
        sock.close()
        raise
    return sock


def _build_probe_packets(name: str) -> list[bytes]:
    announcement = DNSOutgoing(_RESPONSE)
    announcement.add_answer_at_time(DNSPointer(_PROBE_SERVICE_TYPE, _PTR, _IN, _TTL_S, name), 0)
    question = DNSOutgoing(_QUERY)
    question.add_question(DNSQuestion(PEER_SERVICE_TYPE, _PTR, _IN))
    question.add_question(DNSQuestion(_ALL_SERVICES, _PTR, _IN))
    return [*announcement.packets(), *question.packets()]


def check_multicast(nics: Sequence[Nic], results: dict[str, MulticastResult], num_reached: int) -> list[Finding]:
    """Return findings for the interfaces on which multicast does not work or no other machine was detected.

    Args:
        num_reached: Number of successful probes of peers on other machines, such as those passed with --peer.
    """
    tested = [nic for nic in nics if nic.name in results and nic.is_usable and nic.multicast]
    if any(results[nic.name].own and results[nic.name].hosts for nic in tested):
        tested = [nic for nic in tested if not nic.is_point_to_point]  # a VPN beside a healthy LAN may be silent
    findings: list[Finding] = []
    for nic in tested:
        result = results[nic.name]
        if not result.own:
            detail = f" ({result.error})" if result.error else ""
            text = (
                "multicast does not work on this interface, because this machine did not receive its own test "
                f"announcement{detail}"
            )
            findings.append(problem("own not heard", nic.name, text, _with_macos_hint(_FIREWALL_FIX)))
        elif not result.hosts and num_reached:
            text = (
                "peers on other machines respond, but no multicast packets arrive from other machines, so "
                "the network blocks multicast"
            )
            findings.append(problem("multicast blocked", nic.name, text, _with_macos_hint(_BLOCKED_MULTICAST_FIX)))
        elif not result.hosts and result.peers:
            text = (
                "multicast packets arrive from peers on this machine but not from other machines. There may be no "
                "other machine on this network."
            )
            findings.append(
                note(
                    "nobody else",
                    nic.name,
                    text,
                    f"if peers are running on other machines: {_with_macos_hint(_BLOCKED_MULTICAST_FIX)}",
                )
            )
        elif not result.hosts:
            text = (
                "no multicast packets arrive from other machines. Either there are no other machines, or multicast "
                "is blocked."
            )
            findings.append(
                note(
                    "nobody heard",
                    nic.name,
                    text,
                    f"if peers are running on other machines: {_with_macos_hint(_BLOCKED_MULTICAST_FIX)}",
                )
            )
    return findings


def _with_macos_hint(fix: str) -> str:
    """Return a suggested fix, preceded on macOS by instructions for granting the Local Network permission."""
    return f"{MACOS_PERMISSION_FIX}, and also {fix}" if sys.platform == "darwin" else fix


_FIREWALL_FIX = f"allow incoming UDP port 5353: {firewall_instructions(5353, 'udp')}"
_BLOCKED_MULTICAST_FIX = (
    "pass the address of any one peer with --peer HOST:PORT, or disable client isolation and multicast filtering on "
    "the router"
)
