"""Runs all diagnostic checks: inspects this machine, listens on the LAN and probes the peers that it finds."""

import asyncio
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from p2pfl.command_lines import command_line
from p2pfl.doctor.compatibility import check_network_tags, check_protocol_versions
from p2pfl.doctor.inbound import check_inbound, probe_inbound
from p2pfl.doctor.machine import (
    check_descriptor_limit,
    check_device,
    check_home_folder,
    check_ports,
    descriptor_limit,
    report_exposed_paths,
)
from p2pfl.doctor.multicast import MulticastResult, check_multicast, probe_multicast
from p2pfl.doctor.nics import Nic, check_nics, list_nics
from p2pfl.errors import UsageError
from p2pfl.live.access.entry_points import is_public
from p2pfl.live.monitors.link_monitor import OPEN_PORT_ADVICE
from p2pfl.live.probes.findings import Finding, note, problem
from p2pfl.live.probes.reachability import (
    MemberStatus,
    PeerProbeResult,
    check_reachability,
    probe_peers,
)
from p2pfl.network.addresses.host_port import parse_host, validate_seed_addresses
from p2pfl.network.addresses.sockets import resolve_host
from p2pfl.network.addresses.source_binding import is_local_address, is_on_local_subnet
from p2pfl.network.discovery.candidates import PeerCandidate
from p2pfl.network.discovery.mdns import NO_INTERFACE_WARNING, discover_peers
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.http.transport import DEFAULT_PORT
from p2pfl.network.paths.reachability import Reachability
from p2pfl.printable import pluralize
from p2pfl.protocol.messages import PROTOCOL_VERSIONS
from p2pfl.storage.files.home import DamagedFile, home
from p2pfl.storage.keys.identities import local_peer_ids
from p2pfl.storage.keys.known_peers import load_join_addresses, load_known_peers
from p2pfl.storage.keys.network_keys import exposed_paths, load_key_ring, networks
from p2pfl.trust.identity import SECRET_BYTES, Identity
from p2pfl.trust.network_key import GRID_PURPOSE, KeyRing, check_network_name

PORTS = range(DEFAULT_PORT, DEFAULT_PORT + 30)  # ports that a peer tries by default, in order
_MAX_REMEMBERED_ADDRESSES = 8


@dataclass(frozen=True)
class Diagnosis:
    """The observations and findings of a `p2pfl doctor` run, with problems listed before notes."""

    nics: tuple[Nic, ...]
    heard: dict[str, MulticastResult]  # multicast results by interface name
    candidates: tuple[PeerCandidate, ...]
    answers: tuple[PeerProbeResult, ...]
    findings: tuple[Finding, ...]
    reachability: Reachability | None = None  # None if no member has tried to dial this machine
    device: str = ""  # the device that a peer would train on

    @property
    def healthy(self) -> bool:
        return not any(finding.level == "problem" for finding in self.findings)

    @property
    def verdict(self) -> str:
        """The summary that is printed when no problem was found, which states what was and was not tested."""
        members = [result for result in remote_probe_results(self.answers, self.nics) if result.member]
        announced = {result.address: result.peer for result in members if result.peer}
        count = len({announced.get(result.address, result.address) for result in members})
        if not count and self.reachability is None:
            return (
                "no problem found on this machine. No peer on another machine answered, so connections to and from "
                "other machines were not tested. To test them, start a peer on another machine, or pass its address "
                "with --peer."
            )
        inbound = "Incoming connections were not tested. To test them, run p2pfl doctor on the other machines too."
        if self.reachability is not None:
            reached_at = ", ".join(self.reachability.addresses)
            inbound = f"Members can dial it at {reached_at}." if reached_at else "It needs no open port."
        outbound = f"can reach {pluralize(count, 'peer')} on other machines" if count else "has links to other members"
        return f"no problem found. This machine {outbound}. {inbound}"


@dataclass(frozen=True)
class _Probes:
    """The results of probing peers, sorted by where the peers are."""

    results: Sequence[PeerProbeResult]
    remote: Sequence[PeerProbeResult]  # peers on other machines that responded
    local: Sequence[MemberStatus]  # of all other results; empty unless the peer is on this machine
    linked: Sequence[MemberStatus]  # peers on this machine that have a link to another machine
    reached_nearby: int  # the number of remote results on a local subnet
    is_across_sites: bool  # whether addresses were given or remembered, and none is on a local subnet


async def diagnose(network: str | None, seconds: float, addresses: Sequence[str]) -> Diagnosis:
    """Check this machine, listen for peers on the LAN for `seconds`, probe them, and return the findings.

    Args:
        network: Name of the network to check, or None for all networks whose key is on this machine.
        addresses: Addresses (host:port) of peers to probe in addition to the discovered ones. If there are none, the
            addresses that the user gave in earlier runs are probed, and their failures are only notes.

    Raises:
        UsageError: An address or the network name is invalid.
    """
    validate_seed_addresses(addresses)
    rings, findings = _load_key_rings(network)
    nics = list_nics()
    findings += _check_machine(nics, rings)
    multicast_results, candidates, discovery_notes = await _listen_for_peers(nics, seconds)
    findings += discovery_notes

    # Probe the peers. Each network has a companion network for published data, with a derived key.
    all_rings = [*rings, *(ring.beside(GRID_PURPOSE) for ring in rings)]
    credentials = [TlsCredentials(Identity(secrets.token_bytes(SECRET_BYTES)), ring) for ring in all_rings]
    seeds = addresses or _remembered_addresses(rings, all_rings)
    probes = await _probe(seeds, candidates, credentials, nics, rings)

    # Multicast stays within the LAN, so its faults do not matter if all other peers are elsewhere.
    is_beyond_multicast = not probes.reached_nearby and (probes.is_across_sites or probes.linked)
    if not is_beyond_multicast:
        findings += check_multicast(nics, multicast_results, probes.reached_nearby)
    findings += _check_keys(candidates, network, rings)

    # Check the connections in both directions. A tag is the pseudonym under which a network appears on the LAN.
    tags = {key.tag for ring in all_rings for key in ring.keys}
    local_addresses = {address for nic in nics if not nic.is_loopback for address in nic.addresses}
    expected_tags = tags if network is None else {*tags, network}
    for finding in _check_outbound(probes, seeds, expected_tags, local_addresses):
        is_remembered = not addresses and finding.place in seeds
        findings.append(replace(finding, level="note") if is_remembered else finding)
    reports = [status.reachability for status in probes.linked]
    main_credentials = credentials[: len(rings)]  # without the companion networks
    reachability = await _find_reachability(reports, probes.remote, main_credentials)
    findings += check_inbound(reachability, local_addresses)

    findings += check_protocol_versions(_member_versions(candidates, multicast_results, tags), PROTOCOL_VERSIONS)
    device, device_findings = check_device()  # last, because loading PyTorch blocks the event loop
    findings += device_findings
    ordered = sorted(dict.fromkeys(findings), key=lambda finding: finding.level != "problem")
    return Diagnosis(
        nics, multicast_results, tuple(candidates), tuple(probes.results), tuple(ordered), reachability, device
    )


def _check_machine(nics: Sequence[Nic], rings: Sequence[KeyRing]) -> list[Finding]:
    """Return the findings about this machine's interfaces, limits, ports and file permissions."""
    findings = [
        *check_nics(nics),
        *check_descriptor_limit(descriptor_limit()),
        *check_ports(PORTS),
        *check_home_folder(home()),
    ]
    for ring in rings:
        findings += report_exposed_paths(*exposed_paths(ring.name))
    return findings


async def _listen_for_peers(
    nics: Sequence[Nic], seconds: float
) -> tuple[dict[str, MulticastResult], Sequence[PeerCandidate], list[Finding]]:
    """Test multicast and discover peers at the same time. Return both results, and the warnings of the discovery."""
    active_nics = [nic for nic in nics if nic.up and nic.addresses and not nic.is_virtual]
    listen_task = asyncio.create_task(probe_multicast(active_nics, seconds))
    warnings: list[str] = []
    candidates = await discover_peers(seconds, None, warnings.append)
    notes = [note("discovery", "this machine", warning) for warning in warnings if warning != NO_INTERFACE_WARNING]
    return await listen_task, candidates, notes


def _remembered_addresses(rings: Sequence[KeyRing], all_rings: Sequence[KeyRing]) -> list[str]:
    """Return the peer addresses that the user entered earlier on this machine, to probe them when --peer is omitted.

    Args:
        rings: The key rings of the networks to check. Their join addresses come first in the result.
        all_rings: The same key rings, and those of their companion networks for published data.
    """
    addresses: list[str] = []
    for ring in rings:
        addresses += load_join_addresses(ring.name)
    for ring in all_rings:
        for peer in load_known_peers(ring.name):
            addresses += peer.given  # entered by the user, as opposed to discovered

    unique_addresses = list(dict.fromkeys(addresses))
    return unique_addresses[:_MAX_REMEMBERED_ADDRESSES]


async def _probe(
    seeds: Sequence[str],
    candidates: Sequence[PeerCandidate],
    credentials: Sequence[TlsCredentials],
    nics: Sequence[Nic],
    rings: Sequence[KeyRing],
) -> _Probes:
    """Probe the given addresses and the discovered peers, and sort the results by where the peers are."""
    targets = [(address, "", "") for address in seeds]
    targets += [(address, peer.peer, peer.network) for peer in candidates for address in peer.addresses]
    results = await probe_peers(targets, credentials)
    remote = remote_probe_results(results, nics)
    local = [result.status for result in results if result not in remote]
    nearby = {address for address, _, _ in targets if is_on_local_subnet(await resolve_host(address))}
    return _Probes(
        results=results,
        remote=remote,
        local=local,
        linked=_linked_to_other_machines(local, rings),
        reached_nearby=sum(result.address in nearby for result in remote),
        is_across_sites=bool(seeds) and nearby.isdisjoint(seeds),
    )


def _linked_to_other_machines(local: Sequence[MemberStatus], rings: Sequence[KeyRing]) -> list[MemberStatus]:
    """Return the peers of this machine that have a link to a peer of another machine."""
    local_ids = {status.id for status in local}
    with suppress(UsageError):  # a damaged identity is reported by the command that uses it
        for ring in rings:
            local_ids.update(local_peer_ids(ring.name).values())
    return [status for status in local if any(link.id not in local_ids for link in status.links)]


def _check_keys(candidates: Sequence[PeerCandidate], network: str | None, rings: Sequence[KeyRing]) -> list[Finding]:
    """Return the findings about discovered peers whose network key differs from this machine's."""
    current_tags = {}
    former_tags = {}
    for ring in rings:
        current_tags[ring.key.tag] = ring.name
        current_tags[ring.beside(GRID_PURPOSE).key.tag] = ring.name
        for key in ring.former:
            former_tags[key.tag] = ring.name
    return check_network_tags(candidates, network, current_tags, former_tags)


def _check_outbound(probes: _Probes, seeds: Sequence[str], tags: set[str], local_addresses: set[str]) -> list[Finding]:
    """Return the findings about connections from this machine to the probed addresses."""
    outbound = check_reachability(probes.results, tags, local_addresses)
    blames_proxy = any(finding.code == "proxy" for finding in outbound)
    if probes.is_across_sites and not (probes.remote or probes.linked or blames_proxy):
        text = "no member is reachable, so this machine cannot train with other sites"
        outbound.append(problem("no reachable member", seeds[0], text, OPEN_PORT_ADVICE))
    # Many routers do not loop a connection to their public address back, so only another site can test that address.
    announced = _router_addresses(probes.local)
    findings = []
    if not probes.linked:
        for address in sorted(announced):
            text = "a peer on this machine announces this address, but no other machine is connected to it"
            command = command_line("doctor", "--peer", address)
            fix = f"check that the port is open by running  {command}  at another site"
            findings.append(note("announced address", address, text, fix))
    return findings + [finding for finding in outbound if finding.place not in announced]


def _router_addresses(local: Sequence[MemberStatus]) -> set[str]:
    """Return the public addresses that this machine's peers announce first, but that are not this machine's own."""
    announced = {status.addresses[0] for status in local if status.addresses}
    return {address for address in announced if is_public(address) and not is_local_address(parse_host(address))}


def _member_versions(
    candidates: Sequence[PeerCandidate], multicast_results: dict[str, MulticastResult], tags: set[str]
) -> dict[str, int | None]:
    """Return the protocol version that each discovered member of this machine's networks announces."""
    members = {candidate.peer for candidate in candidates if candidate.network in tags}
    versions = {}
    for result in multicast_results.values():
        for label, version in result.peers.items():
            if label in members:
                versions[label] = version
    return versions


async def _find_reachability(
    reports: Sequence[Reachability | None], remote: Sequence[PeerProbeResult], credentials: Sequence[TlsCredentials]
) -> Reachability | None:
    """Return whether members can dial this machine, as a peer that runs here `reports` it, or else by a new test."""
    for known in reports:
        if known is not None and known.is_dialable is not None:
            return known
    address = next((result.address for result in remote if result.status.reachability is not None), None)
    return None if address is None else await probe_inbound(address, credentials)


def remote_probe_results(results: Sequence[PeerProbeResult], nics: Sequence[Nic]) -> list[PeerProbeResult]:
    """Return the probe results for open ports on other machines, excluding programs other than p2pfl.

    A local link-local address is recognized as local even if it includes a scope ID.
    """
    local_addresses = {address for nic in nics for address in nic.addresses}
    remote = (result for result in results if parse_host(result.address) not in local_addresses)
    return [result for result in remote if result.tcp == "open" and result.symptom != "other program"]


def _load_key_rings(network: str | None) -> tuple[list[KeyRing], list[Finding]]:
    """Load the network key rings used to probe peers, and return them with a finding for any damaged key file.

    Raises:
        UsageError: The network name is invalid.
    """
    if network is not None:
        check_network_name(network)
    try:
        if network is None:
            return networks(), []
        ring = load_key_ring(network)
    except DamagedFile as error:
        advice = error.fix or "Restore the file from a backup."
        fix = advice[0].lower() + advice[1:].removesuffix(".")
        return [], [problem("damaged file", str(error.path), error.problem, fix)]
    except UsageError as error:  # a folder's name is not a valid network name
        return [], [problem("damaged file", str(home() / "networks"), str(error), "rename or remove that folder")]
    return ([] if ring is None else [ring]), []
