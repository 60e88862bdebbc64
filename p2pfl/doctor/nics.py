"""Lists and checks all local network interfaces, including those that are down or do not support multicast."""

import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import ifaddr

from p2pfl.live.probes.findings import Finding, note, problem
from p2pfl.network.addresses.interfaces import NO_FLAGS, VIRTUAL_PREFIXES, InterfaceFlags, read_interface_flags

_VIRTUAL_PREFIXES = (*VIRTUAL_PREFIXES, "tap")
_MAX_MEMBERSHIPS_PATH = Path("/proc/sys/net/ipv4/igmp_max_memberships")


@dataclass(frozen=True)
class Nic:
    """A network interface (NIC) with its addresses and status flags.

    `carrier` is True if the cable is plugged in or the Wi-Fi is connected.
    """

    name: str
    addresses: tuple[str, ...]
    index: int = 0
    up: bool = True
    carrier: bool = True
    multicast: bool = True
    is_point_to_point: bool = False

    @property
    def is_loopback(self) -> bool:
        return any(ipaddress.ip_address(address).is_loopback for address in self.addresses)

    @property
    def is_virtual(self) -> bool:
        """Whether the interface belongs to a container or virtual machine on this host."""
        return self.name.startswith(_VIRTUAL_PREFIXES)

    @property
    def is_usable(self) -> bool:
        """Whether the interface can reach other machines, meaning that it is physical, connected and has an address."""
        is_physical = not self.is_loopback and not self.is_virtual
        is_connected = self.up and self.carrier
        return is_physical and is_connected and bool(self.addresses)

    def first_address(self, version: int) -> str | None:
        """Return the interface's first address of IP version `version` (4 or 6), or None if it has none."""
        return next((address for address in self.addresses if ipaddress.ip_address(address).version == version), None)


def list_nics() -> tuple[Nic, ...]:
    """Return all network interfaces of this machine, sorted by name."""
    all_nics = []
    for adapter in ifaddr.get_adapters(include_unconfigured=True):
        name = str(adapter.nice_name)
        addresses = tuple(str(ip.ip if ip.is_IPv4 else ip.ip[0]).partition("%")[0] for ip in adapter.ips)
        flags = _read_flags(name)
        index = adapter.index or 0
        all_nics.append(
            Nic(name, addresses, index, flags.up, flags.has_carrier, flags.multicast, flags.is_point_to_point)
        )
    return tuple(sorted(all_nics, key=lambda nic: nic.name))


def _read_flags(name: str) -> InterfaceFlags:
    try:
        return read_interface_flags(name)
    except OSError:  # treat an interface whose flags cannot be read as unusable
        return NO_FLAGS


def check_nics(all_nics: Sequence[Nic]) -> list[Finding]:
    """Return findings for any conditions that prevent the network interfaces from reaching other machines."""
    physical = [nic for nic in all_nics if not nic.is_loopback and not nic.is_virtual]
    usable = [nic for nic in physical if nic.is_usable]
    findings: list[Finding] = []

    # Interfaces that have an address but cannot be used.
    for nic in physical:
        if nic.addresses and not nic.up:
            fix = f"run 'ip link set {nic.name} up'"
            findings.append(note("interface down", nic.name, "the network interface is disabled", fix))
        elif nic.addresses and not nic.carrier:
            text = "the network interface is up but not connected to a network"
            findings.append(note("no carrier", nic.name, text, "plug in the network cable, or connect to Wi-Fi"))

    # Usable interfaces that may miss some peers.
    can_discover = any(nic.multicast and not nic.is_point_to_point for nic in usable)  # a VPN beside it needs none
    for nic in usable:
        if not nic.multicast and not can_discover:
            fix = f"run 'ip link set {nic.name} multicast on', or pass peer addresses with --peer HOST:PORT"
            findings.append(
                problem(
                    "no multicast",
                    nic.name,
                    "multicast is disabled on this interface, so peers cannot be discovered through it",
                    fix,
                )
            )
        versions = {ipaddress.ip_address(address).version for address in nic.addresses}
        if versions == {6}:
            text = "the interface only has IPv6 addresses, so it cannot reach peers that only have IPv4"
            findings.append(
                note("IPv6 only", nic.name, text, "configure both IPv4 and IPv6 addresses if some peers only have IPv4")
            )

    if not usable:
        findings.insert(0, _no_usable_nic_problem(all_nics))
    active_count = len([nic for nic in all_nics if nic.up and nic.addresses])
    return findings + check_membership_limit(active_count, _read_membership_limit())


def _no_usable_nic_problem(all_nics: Sequence[Nic]) -> Finding:
    """Return the finding for a machine on which no physical interface is usable."""
    if any(nic.is_virtual and nic.up and nic.addresses for nic in all_nics):
        names = ", ".join(nic.name for nic in all_nics if nic.is_virtual and nic.addresses)
        text = f"only container and virtual machine interfaces are up ({names}), and they cannot reach other machines"
        return problem("only virtual interfaces", names, text, "connect this machine to the network")
    text = "no network interface is up, so only peers on this machine can be discovered"
    return problem("no interface", "this machine", text, "plug in the network cable, or connect to Wi-Fi")


def check_membership_limit(num_interfaces: int, limit: int | None) -> list[Finding]:
    """Return a problem finding if more interfaces are up than the system's multicast membership limit allows."""
    if limit is None or num_interfaces <= limit:
        return []
    text = (
        f"{num_interfaces} network interfaces are up, but the system only allows multicast on {limit}, so the others "
        "cannot discover peers"
    )
    fix = (
        f"run 'sysctl -w net.ipv4.igmp_max_memberships={max(64, 2 * num_interfaces)}', or select one interface with "
        "--interface"
    )
    return [problem("too few memberships", "this machine", text, fix)]


def _read_membership_limit() -> int | None:
    try:
        return int(_MAX_MEMBERSHIPS_PATH.read_text())
    except OSError, ValueError:  # the file only exists on Linux
        return None
