"""Probes peers and diagnoses connection failures, such as a closed port, a firewall, a wrong key or missing TLS."""

import asyncio
import email.utils
import socket
import ssl
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Literal

import msgspec

from p2pfl.errors import ConnectionSymptom, Unreachable
from p2pfl.live.access.reported_status import ReportedLink
from p2pfl.live.probes.findings import Finding, note, problem
from p2pfl.live.probes.transfer import PACKET_SIZE_FIX, Direction, check_transfers, find_failing_directions
from p2pfl.network.addresses.dns import UNKNOWN_NAME, UNKNOWN_NAME_FIX, describe_dns_failure, look_up
from p2pfl.network.addresses.host_port import parse_host, split_address
from p2pfl.network.addresses.port_probe import PortState, firewall_instructions, probe_tcp_port
from p2pfl.network.addresses.proxy import ProxyError
from p2pfl.network.addresses.setup_times import extra_time_s
from p2pfl.network.addresses.sockets import open_socket, proxy_for, setup_time_s
from p2pfl.network.addresses.source_binding import is_lan_host, is_on_local_subnet
from p2pfl.network.http.connect_errors import UnreachableThroughProxy
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.http.transport import fetch_status
from p2pfl.network.paths.reachability import Reachability

_STATUS_TIMEOUT_S = 2.5
_MAX_HEADER_BYTES = 1 << 14
# Smaller clock offsets are not reported, since only the policies and approvals of data owners expire by the clock.
_MAX_CLOCK_OFFSET_S = 60.0
_MAX_CONCURRENT_PROBES = 32
_SEED_ORIGIN = "this address is from --peer or an invitation"
_OWN_ADDRESS_FIX = "pass the address of another machine with --peer"


@dataclass(frozen=True)
class MemberStatus:
    """What a member reports about its own connections."""

    name: str = ""
    id: str = ""
    addresses: tuple[str, ...] = ()
    links: tuple[ReportedLink, ...] = ()
    reachability: Reachability | None = None


@dataclass(frozen=True)
class PeerProbeResult:
    """The result of probing one peer address.

    Args:
        peer: Announced name of the peer. Empty if the user provided the address.
        tag: Tag of the network for which the peer was announced.
        tcp: "open", "closed" (connection refused), "silent" (no response), "unknown name" (the host name cannot be
            resolved) or "proxy" (the proxy refuses or intercepts the connection).
        member: Whether the peer accepts this machine as a member of its network.
        insecure: Whether the peer answered without TLS.
        why: Explanation of the failure if `member` is False.
        clock_off_s: Seconds by which the peer's clock is ahead of the local clock, or None if unknown.
        failed_transfers: The directions in which a large transfer with a member has failed.
        symptom: The code for `why`, if the port is open.
        cause: `why` without its fix, if `tcp` is "unknown name" or "proxy".
        fix: The fix that `why` suggests, if `tcp` is "proxy".
    """

    address: str
    peer: str = ""
    tag: str = ""
    tcp: PortState | Literal["unknown name", "proxy"] = "silent"
    member: bool = False
    insecure: bool = False
    why: str = ""
    clock_off_s: float | None = None
    status: MemberStatus = MemberStatus()  # the class is frozen
    failed_transfers: tuple[Direction, ...] = ()
    symptom: ConnectionSymptom = ""
    cause: str = ""
    fix: str = ""


async def probe_peers(
    targets: Sequence[tuple[str, str, str]], credentials: Sequence[TlsCredentials], interface: str | None = None
) -> list[PeerProbeResult]:
    """Probe (address, peer, tag) targets with limited concurrency, and return the results in the same order."""
    semaphore = asyncio.Semaphore(_MAX_CONCURRENT_PROBES)

    async def probe(address: str, peer: str, tag: str) -> PeerProbeResult:
        async with semaphore:
            return await probe_peer(address, credentials, peer, tag, interface)

    return await asyncio.gather(*(probe(*target) for target in targets))


async def probe_peer(
    address: str, credentials: Sequence[TlsCredentials], peer: str = "", tag: str = "", interface: str | None = None
) -> PeerProbeResult:
    """Probe a peer address with a TCP connection, then with TLS using the local network keys, then without TLS."""
    tcp: PortState = "open"
    if await proxy_for(address, is_user_address=not peer):
        try:
            (await open_socket(address, interface, is_user_address=not peer)).close()
        except ProxyError as error:
            return _proxy_failure(address, peer, tag, error)
    elif dns_error := await _check_host_name(parse_host(address)):
        return PeerProbeResult(
            address, peer, tag, UNKNOWN_NAME, why=f"{dns_error}. {UNKNOWN_NAME_FIX}", cause=dns_error
        )
    elif (tcp := await probe_tcp_port(address, interface)) != "open":
        return PeerProbeResult(
            address, peer, tag, tcp, why="nothing is listening on this port" if tcp == "closed" else "no answer"
        )

    # The port is open. Try the keys with the announced tag, or else all keys, and finally no TLS (None).
    explanation = "this machine has no network key"
    symptom: ConnectionSymptom = ""
    matching = [candidate for candidate in credentials if tag in {key.tag for key in candidate.ring.keys}]
    result = PeerProbeResult(address, peer, tag, tcp)
    for attempt in (*(matching or credentials), None):
        try:
            return await _probe_member(result, attempt, interface)
        except UnreachableThroughProxy as error:
            return _proxy_failure(address, peer, tag, error.proxy_error)
        except Unreachable as error:
            if attempt is not None and error.symptom == "no answer":  # the handshake itself may be too large
                with suppress(Unreachable):
                    member = await _probe_member(result, attempt.with_small_handshake(), interface)
                    if member.failed_transfers:
                        return member
            if attempt is not None or (not credentials and error.symptom == "no answer"):
                explanation = error.describe_at(address)
                symptom = error.symptom
            elif error.symptom in ("other program", "bad response"):
                explanation = "another program is listening on this port"
                symptom = "other program"
    return replace(result, why=explanation, symptom=symptom)


async def _probe_member(
    result: PeerProbeResult, credentials: TlsCredentials | None, interface: str | None
) -> PeerProbeResult:
    """Add a peer's status, its clock and its failing transfers to a result, or raise `Unreachable`."""
    document = await fetch_status(result.address, _STATUS_TIMEOUT_S, credentials, interface)
    status = MemberStatus()
    with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        status = msgspec.json.decode(document, type=MemberStatus)
    return replace(
        result,
        member=True,
        insecure=credentials is None,
        status=status,
        failed_transfers=await find_failing_directions(result.address, credentials, interface),
        clock_off_s=await _measure_clock_offset_s(result.address, credentials, interface),
    )


def _proxy_failure(address: str, peer: str, tag: str, error: ProxyError) -> PeerProbeResult:
    return PeerProbeResult(address, peer, tag, "proxy", why=str(error), cause=error.problem, fix=error.fix)


async def _check_host_name(host: str) -> str:
    """Return the reason why a host name cannot be resolved, or "" if it resolves or is an IP address."""
    try:
        await look_up(host, 0)
    except (OSError, UnicodeError) as error:
        return describe_dns_failure(host, error if isinstance(error, socket.gaierror) else None)
    return ""


async def _measure_clock_offset_s(
    address: str, credentials: TlsCredentials | None, interface: str | None
) -> float | None:
    """Return how many seconds a peer's clock is ahead of the local clock, or None if this cannot be determined.

    The peer's time is read from the Date header of its status response.
    """
    tls_options: Sequence[tuple[str | None, ssl.SSLContext | None]] = (
        credentials.client_contexts() if credentials is not None else ((None, None),)
    )
    request = f"GET /v1/status HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"
    for tag, context in tls_options:
        try:
            async with asyncio.timeout(_STATUS_TIMEOUT_S + 2 * extra_time_s(setup_time_s(address))):
                sock = await open_socket(address, interface)
                reader, writer = await asyncio.open_connection(
                    sock=sock, ssl=context, server_hostname=tag, limit=_MAX_HEADER_BYTES
                )
                try:
                    writer.write(request.encode())
                    headers = await reader.readuntil(b"\r\n\r\n")
                finally:
                    writer.close()
        except OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError:
            continue
        date = parse_date_header(headers)
        return None if date is None else (date - datetime.now(UTC)) / timedelta(seconds=1)
    return None


def parse_date_header(headers: bytes) -> datetime | None:
    """Parse the Date header from raw HTTP response headers, and return None if it is missing or invalid."""
    for line in headers.split(b"\r\n"):
        name, _, value = line.partition(b":")
        if name.strip().lower() == b"date":
            try:
                date = email.utils.parsedate_to_datetime(value.decode("ascii").strip())
            except ValueError, TypeError, IndexError, OverflowError:
                return None
            return date.replace(tzinfo=UTC) if date.tzinfo is None else date
    return None


def check_reachability(
    results: Sequence[PeerProbeResult], local_tags: Collection[str], local_addresses: Collection[str] = ()
) -> list[Finding]:
    """Return findings that explain why user-provided peers or peers of this machine's networks are unreachable.

    A peer is reachable if any of its addresses works. Failures to reach discovered peers of other networks are ignored.

    Args:
        local_tags: Tags of the networks that this machine belongs to.
        local_addresses: Addresses at which other machines can reach this machine.
    """
    findings: list[Finding] = []
    by_peer: dict[str, list[PeerProbeResult]] = {}
    for result in results:
        if not result.peer or result.tag in local_tags or result.member:
            by_peer.setdefault(result.peer or result.address, []).append(result)
    for peer_results in by_peer.values():
        reached = next((probe for probe in peer_results if probe.member), None)
        if reached is None:
            findings += _explain_unreachable_peer(peer_results, local_addresses)
            continue
        findings += _check_clock_offset(reached)
        for probe in peer_results:
            findings += check_transfers(probe.address, probe.failed_transfers)
        if not reached.peer and parse_host(reached.address) in local_addresses:
            text = f"{_SEED_ORIGIN}, but it belongs to this machine, so connections to other machines were not tested"
            findings.append(note("own address", reached.address, text, _OWN_ADDRESS_FIX))
    return findings


def _explain_unreachable_peer(probes: Sequence[PeerProbeResult], local_addresses: Collection[str]) -> list[Finding]:
    """Return at most one finding that explains why all probes of a peer failed, from the probe that got furthest."""
    findings: list[Finding] = []
    furthest_first = ("open", "closed", "proxy", "silent", UNKNOWN_NAME)
    best = min(probes, key=lambda probe: furthest_first.index(probe.tcp))
    host, port = split_address(best.address)
    seed_prefix = "" if best.peer else f"{_SEED_ORIGIN}, "
    if best.tcp == UNKNOWN_NAME:
        fix = "check the spelling of the host name, or use the IP address instead"
        findings.append(problem("unknown name", best.address, f"{seed_prefix}but {best.cause}", fix))
    elif best.tcp == "proxy":
        findings.append(problem("proxy", best.address, best.cause, best.fix))
    elif seed_prefix and best.tcp == "closed" and parse_host(best.address) in local_addresses:
        text = f"{_SEED_ORIGIN}, but it belongs to this machine, and nothing is listening on port {port}"
        findings.append(problem("own address", best.address, text, _OWN_ADDRESS_FIX))
    elif seed_prefix and best.tcp == "silent" and not is_on_local_subnet(host):
        text = f"{seed_prefix}but TCP connections get no response"
        fix = (
            "this address is private, so it only works within its site or a VPN. Pass a member's public address."
            if is_lan_host(host)
            else f"at that site, let TCP port {port} through the router and the firewall. If this site requires a "
            "proxy, set HTTPS_PROXY."
        )
        findings.append(problem("firewall", best.address, text, fix))
    elif best.tcp == "silent":
        text = (
            f"{seed_prefix or 'the peer was discovered by multicast, '}but TCP connections get no response. A "
            "firewall on that machine or in between is probably blocking them."
        )
        findings.append(problem("firewall", best.address, text, f"on that machine, {firewall_instructions(port)}"))
    elif best.tcp == "closed":
        text = (
            f"{seed_prefix or 'a peer announced this address, '}but the connection was refused. The peer is not "
            "running, or a firewall rejects the connection."
        )
        first_step = "check the port and start the peer" if seed_prefix else "restart the peer"
        fix = f"{first_step}. If it is already running, allow TCP port {port} in that machine's firewall."
        findings.append(problem("nobody listens", best.address, text, fix))
    elif best.symptom == "no answer":
        text = (
            "the port is open, but the TLS handshake or the first request stalls. Either the peer is frozen, or "
            "the path drops large packets."
        )
        findings.append(problem("stalled", best.address, text, f"if the peer is running, {PACKET_SIZE_FIX}"))
    elif best.symptom == "other program":
        text = (
            f"{seed_prefix or 'a peer announced this address, '}but a program other than p2pfl is listening on the port"
        )
        fix = "check that the port matches the one that the peer prints at startup"
        findings.append(problem("other program", best.address, text, fix))
    elif seed_prefix or best.symptom != "other network":
        text = f"the port is open, but the peer does not accept this machine as a member: {best.why}"
        fix = (
            "compare the output of 'p2pfl network list' on both machines. To install a newer key, run 'p2pfl "
            "network join --replace FILE'."
        )
        findings.append(problem("not a member", best.address, text, fix))
    return findings


def _check_clock_offset(result: PeerProbeResult) -> list[Finding]:
    offset_s = result.clock_off_s
    if offset_s is None or abs(offset_s) < _MAX_CLOCK_OFFSET_S:
        return []
    text = (
        f"the peer's clock is {abs(offset_s):.0f} s {'ahead of' if offset_s > 0 else 'behind'} this machine's clock. "
        "This only affects when approvals by data owners expire."
    )
    return [note("clock", result.address, text, "run 'timedatectl set-ntp true' so that log timestamps are comparable")]
