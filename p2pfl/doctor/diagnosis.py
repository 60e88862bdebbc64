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
    all_nics = list_nics()
    findings += check_nics(all_nics)
    findings += check_descriptor_limit(descriptor_limit())
    findings += check_ports(PORTS)
    findings += check_home_folder(home())
    for ring in rings:
        findings += report_exposed_paths(*exposed_paths(ring.name))
    active_nics = [nic for nic in all_nics if nic.up and nic.addresses and not nic.is_virtual]
    listen_task = asyncio.create_task(probe_multicast(active_nics, seconds))
    warnings: list[str] = []
    candidates = await discover_peers(seconds, None, warnings.append)
    multicast_results = await listen_task
    findings += [note("discovery", "this machine", warning) for warning in warnings if warning != NO_INTERFACE_WARNING]
    all_rings = [*rings, *(ring.beside(GRID_PURPOSE) for ring in rings)]
    credentials = [TlsCredentials(Identity(secrets.token_bytes(SECRET_BYTES)), ring) for ring in all_rings]
    remembered = [address for ring in rings for address in load_join_addresses(ring.name)]
    remembered += (address for ring in all_rings for peer in load_known_peers(ring.name) for address in peer.given)
    seeds = addresses or list(dict.fromkeys(remembered))[:_MAX_REMEMBERED_ADDRESSES]
    targets = [(address, "", "") for address in seeds]
    targets += [(address, peer.peer, peer.network) for peer in candidates for address in peer.addresses]
    probe_results = await probe_peers(targets, credentials)
    remote = remote_probe_results(probe_results, all_nics)
    nearby = {address for address, _, _ in targets if is_on_local_subnet(await resolve_host(address))}
    is_across_sites = bool(seeds) and nearby.isdisjoint(seeds)
    local = [result.status for result in probe_results if result not in remote]
    local_ids = {status.id for status in local}
    with suppress(UsageError):  # a damaged identity is reported by the command that uses it
        local_ids.update(peer for ring in rings for peer in local_peer_ids(ring.name).values())
    linked = [status for status in local if any(link.id not in local_ids for link in status.links)]
    is_linked = bool(linked)  # whether a peer on this machine has a link to another machine
    reached_nearby = sum(result.address in nearby for result in remote)
    if reached_nearby or not (is_across_sites or is_linked):  # otherwise the members are beyond the reach of multicast
        findings += check_multicast(all_nics, multicast_results, reached_nearby)
    current_tags = {mode.key.tag: ring.name for ring in rings for mode in (ring, ring.beside(GRID_PURPOSE))}
    former_tags = {key.tag: ring.name for ring in rings for key in ring.former}
    findings += check_network_tags(candidates, network, current_tags, former_tags)
    tags = {key.tag for ring in all_rings for key in ring.keys}
    local_addresses = {address for nic in all_nics if not nic.is_loopback for address in nic.addresses}
    outbound = check_reachability(probe_results, tags if network is None else {*tags, network}, local_addresses)
    if is_across_sites and not (remote or is_linked or any(finding.code == "proxy" for finding in outbound)):
        text = "no member is reachable, so this machine cannot train with other sites"
        outbound.append(problem("no reachable member", seeds[0], text, OPEN_PORT_ADVICE))
    # Many routers do not loop a connection to their public address back, so only another site can test that address.
    announced = {
        status.addresses[0]
        for status in local
        if status.addresses and is_public(status.addresses[0]) and not is_local_address(parse_host(status.addresses[0]))
    }
    outbound = [item for item in outbound if item.place not in announced]
    for address in () if is_linked else sorted(announced):
        text = "a peer on this machine announces this address, but no other machine is connected to it"
        fix = f"check that the port is open by running  {command_line('doctor', '--peer', address)}  at another site"
        findings.append(note("announced address", address, text, fix))
    findings += [replace(item, level="note") if item.place in seeds and not addresses else item for item in outbound]
    reachability = await _find_reachability(
        [status.reachability for status in linked], remote, credentials[: len(rings)]
    )
    findings += check_inbound(reachability, local_addresses)
    labels = {candidate.peer for candidate in candidates if candidate.network in tags}
    versions = {
        label: version
        for result in multicast_results.values()
        for label, version in result.peers.items()
        if label in labels
    }
    findings += check_protocol_versions(versions, PROTOCOL_VERSIONS)
    device, device_findings = check_device()  # last, because loading PyTorch blocks the event loop
    findings += device_findings
    ordered = sorted(dict.fromkeys(findings), key=lambda finding: finding.level != "problem")
    return Diagnosis(
        all_nics, multicast_results, tuple(candidates), tuple(probe_results), tuple(ordered), reachability, device
    )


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
