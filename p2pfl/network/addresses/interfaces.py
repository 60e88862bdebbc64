"""Lists the local network interfaces and the addresses at which other machines can probably reach them."""

import errno
import ipaddress
import socket
import struct
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import ifaddr

from p2pfl.errors import UsageError

# Addresses reserved for documentation (RFC 5737, RFC 3849), which only match the default route.
_DEFAULT_ROUTE_PROBES = ("198.51.100.1", "2001:db8::1")
WILDCARDS = ("0.0.0.0", "::")  # IPv4 and IPv6 wildcards, which match all local addresses

Network: TypeAlias = ipaddress.IPv4Network | ipaddress.IPv6Network


# Name prefixes of container and virtual machine interfaces, which rarely connect to other machines.
VIRTUAL_PREFIXES = (
    "docker",
    "veth",
    "br-",
    "virbr",
    "cni",
    "flannel",
    "lxc",
    "lxd",
    "vmnet",
    "vboxnet",
    "VirtualBox",
    "vEthernet",
)
_GET_FLAGS_IOCTL = {"linux": 0x8913, "darwin": 0xC0206911}  # ioctl request code SIOCGIFFLAGS
_UP = 0x1
_POINT_TO_POINT = 0x10
_RUNNING = 0x40
_MULTICAST = {"linux": 0x1000, "darwin": 0x8000}


@dataclass(frozen=True)
class InterfaceFlags:
    """The status flags that the operating system reports for a network interface.

    `has_carrier` is True if the interface has a carrier, meaning that its cable is plugged in or its Wi-Fi is
    connected.
    """

    up: bool = True
    has_carrier: bool = True
    multicast: bool = True
    is_point_to_point: bool = False


NO_FLAGS = InterfaceFlags(up=False, has_carrier=False, multicast=False)


def read_interface_flags(name: str) -> InterfaceFlags:
    """Return the status flags of a network interface.

    The flags have their defaults where they cannot be queried. All flags are False if the interface does not exist.

    Raises:
        OSError: The operating system rejected the query.
    """
    request = _GET_FLAGS_IOCTL.get(sys.platform)
    if request is None:  # other platforms do not list interfaces that are down
        return InterfaceFlags()
    import fcntl

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            response = fcntl.ioctl(probe, request, struct.pack("16sH22x", name.encode()[:15], 0))  # struct ifreq
        except OSError as error:
            if error.errno in (errno.ENODEV, errno.ENXIO):  # the interface was removed after it was listed
                return NO_FLAGS
            raise
    bits = int(struct.unpack_from("16xH", response)[0])
    masks = (_UP, _RUNNING, _MULTICAST[sys.platform], _POINT_TO_POINT)
    return InterfaceFlags(*(bool(bits & mask) for mask in masks))


@dataclass(frozen=True)
class Interface:
    """A network interface and its addresses.

    Args:
        name: Interface name, such as `eth0`.
        addresses: IP addresses in this order: IPv4, IPv6, and link-local IPv6 with a scope ID, such as `fe80::1%eth0`.
        networks: Subnets that the interface reaches without a router.
        index: Interface index assigned by the system. It changes if the interface is removed and added again.
        has_carrier: Whether the cable is plugged in or the Wi-Fi is connected.
        is_tunnel: Whether the interface is point-to-point or lacks multicast, like that of a VPN.
    """

    name: str
    addresses: tuple[str, ...]
    networks: tuple[Network, ...] = ()
    index: int = 0
    has_carrier: bool = True
    is_tunnel: bool = False

    @property
    def is_loopback(self) -> bool:
        return any(ipaddress.ip_address(address).is_loopback for address in self.addresses)

    @property
    def is_virtual(self) -> bool:
        """Whether the interface belongs to a container or virtual machine."""
        return self.name.startswith(VIRTUAL_PREFIXES)


@dataclass(frozen=True)
class _Adapter:
    """A network interface as listed by the operating system, whether it is up or down."""

    names: frozenset[str]
    interface: Interface


def list_interfaces(interface: str | None = None) -> tuple[Interface, ...]:
    """Return the network interfaces that are up and have an address, with loopback last.

    Args:
        interface: Name or address of a single interface to return. If an address is passed, the other addresses of the
            interface are omitted. If the interface is down, the result is empty.

    Raises:
        UsageError: The interface does not exist. The message lists the available interfaces.
        OSError: The operating system failed to list the interfaces.
    """
    adapters = [_parse_adapter(adapter) for adapter in ifaddr.get_adapters(include_unconfigured=True)]
    if interface is not None:
        requested = _without_scope(interface)
        selected = [
            _restrict_to_address(adapter.interface, requested)
            for adapter in adapters
            if interface in adapter.names or requested in map(_without_scope, adapter.interface.addresses)
        ]
        if not selected:
            raise UsageError(
                f"network interface {interface!r} does not exist on this machine. Available interfaces: "
                f"{_format_adapters(adapters)}."
            )
    else:
        selected = [adapter.interface for adapter in adapters]
    # The addresses of an interface are listed, and can even be bound, while the interface is down.
    flags = {nic.name: read_interface_flags(nic.name) for nic in selected if nic.addresses}
    up = (_with_flags(nic, flags[nic.name]) for nic in selected if flags.get(nic.name, NO_FLAGS).up)
    return rank_interfaces(up, _default_route_sources())


def _with_flags(nic: Interface, flags: InterfaceFlags) -> Interface:
    is_tunnel = not nic.is_loopback and (flags.is_point_to_point or not flags.multicast)
    return replace(nic, has_carrier=flags.has_carrier, is_tunnel=is_tunnel)


def local_addresses(interface: str | None = None) -> tuple[str, ...]:
    """Return the local IP addresses to announce to other peers, with the most likely to work first.

    Loopback addresses are only included if loopback is the selected interface or no other interface is up.

    Args:
        interface: Name or address of the interface to use, or None for all interfaces.

    Raises:
        UsageError: The interface does not exist. The message lists the available interfaces.
        OSError: The operating system failed to list the interfaces.
    """
    return advertised_addresses(list_interfaces(interface))


def listening_hosts(interface: str | None = None) -> tuple[str, ...]:
    """Return the addresses to listen on: those of the selected interface, or wildcards if none is selected.

    Args:
        interface: Name or address of the interface to use. If the interface is down, the result is empty.

    Raises:
        UsageError: The interface does not exist. The message lists the available interfaces.
        OSError: The operating system failed to list the interfaces.
    """
    if interface is not None:
        return tuple(address for nic in list_interfaces(interface) for address in nic.addresses)
    return WILDCARDS if has_ipv6() else WILDCARDS[:1]


def insecure_warning(hosts: Collection[str]) -> str:
    """Return a warning that describes who can connect to a peer listening on `hosts` without encryption."""
    if hosts and all(ipaddress.ip_address(host).is_loopback for host in hosts):
        return "traffic is not encrypted, and any process on this machine can join the network"
    target = "this machine" if not hosts or set(hosts) & set(WILDCARDS) else " or ".join(hosts)
    return f"traffic is not encrypted, and anyone who can reach {target} can join the network"


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind(("::", 0))
    except OSError:
        return False
    return True


def advertised_addresses(up: Iterable[Interface]) -> tuple[str, ...]:
    """Return the addresses of the interfaces `up` at which other machines may be able to reach this one.

    Link-local addresses are listed last and without their scope ID, which is only valid on this machine. Loopback
    addresses are included only if there are no others.
    """
    up = tuple(up)
    selected = [nic for nic in up if not nic.is_loopback] or up
    addresses = [ipaddress.ip_address(_without_scope(address)) for nic in selected for address in nic.addresses]
    return tuple(dict.fromkeys(str(address) for address in sorted(addresses, key=_is_link_local_ipv6)))


def rank_interfaces(unordered: Iterable[Interface], default_sources: Collection[str]) -> tuple[Interface, ...]:
    """Sort network interfaces by how likely they are to connect to other machines.

    The order is: default route, other physical interfaces, tunnels and link-local only, virtual, loopback.

    Args:
        unordered: Interfaces to sort.
        default_sources: Source addresses that the system uses on its default routes, if any.
    """

    def rank(nic: Interface) -> int:
        if nic.is_loopback:
            return 4
        if nic.is_virtual:
            return 3
        if nic.is_tunnel or all(ipaddress.ip_address(address).is_link_local for address in nic.addresses):
            return 2
        return 1 if set(nic.addresses).isdisjoint(default_sources) else 0

    return tuple(sorted(unordered, key=rank))


def sort_by_reachability(hosts: Iterable[str], up: Iterable[Interface]) -> tuple[str, ...]:
    """Sort the addresses of a remote machine by how likely they are to be reachable from the interfaces `up`.

    The sort is stable. Addresses in a local subnet are first, followed by addresses behind a router or a VPN, and by
    link-local addresses. Addresses in the subnet of a virtual interface are last. Many machines have virtual interfaces
    with the same addresses, so these rarely reach the remote machine.
    """
    up = tuple(up)
    physical = [nic for nic in up if not (nic.is_virtual or nic.is_loopback or nic.is_tunnel)]
    physical_subnets = [network for nic in physical for network in nic.networks]
    virtual_subnets = [network for nic in up if nic.is_virtual for network in nic.networks]

    def rank(host: str) -> int:
        address = ipaddress.ip_address(_without_scope(host))
        if _is_link_local_ipv6(address):
            return 2
        if any(address in network for network in physical_subnets):
            return 0
        return 3 if any(address in network for network in virtual_subnets) else 1

    return tuple(sorted(hosts, key=rank))


def expand_scopes(host: str, up: Iterable[Interface]) -> tuple[str, ...]:
    """Expand a link-local IPv6 address into one scoped address per interface that could reach it.

    A link-local address is only valid together with a scope ID, which names an interface. The result has one entry for
    each interface in `up` that has a link-local address, starting with the scope that `host` already has. Any other
    kind of host is returned unchanged, as the only entry.
    """
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return (host,)
    if not (isinstance(address, ipaddress.IPv6Address) and address.is_link_local):
        return (host,)
    scopes = [
        ipaddress.IPv6Address(local_address).scope_id
        for nic in up
        for local_address in nic.addresses
        if "%" in local_address
    ]
    unscoped = _without_scope(host)
    return tuple(
        dict.fromkeys(f"{unscoped}%{scope}" for scope in sorted(scopes, key=lambda zone: zone != address.scope_id))
    )


def host_with_scope(socket_address: tuple[Any, ...]) -> str:
    """Return the host of a socket address in a form that can be dialed, such as `fe80::1%eth0`.

    Python reports the scope ID of a link-local address as a separate number, and leaves it out of the host.
    """
    match socket_address:
        case (host, _, _, index) if index:
            scope = str(index)
            if sys.platform != "win32":
                with suppress(OSError):  # the interface has just been removed
                    scope = socket.if_indextoname(index)
            return f"{_without_scope(host)}%{scope}"
    return str(socket_address[0])


def _parse_adapter(adapter: ifaddr.Adapter) -> _Adapter:
    name = str(adapter.nice_name)
    scope = str(adapter.index) if sys.platform == "win32" else name
    addresses, networks = [], []
    for ip in adapter.ips:
        unscoped = _without_scope(str(ip.ip if ip.is_IPv4 else ip.ip[0]))
        address = ipaddress.ip_address(unscoped)
        networks.append(ipaddress.ip_network(f"{unscoped}/{ip.network_prefix}", strict=False))
        addresses.append(f"{unscoped}%{scope}" if _is_link_local_ipv6(address) else unscoped)
    addresses.sort(key=lambda text: (":" in text, "%" in text))  # IPv4, then IPv6, then link-local IPv6
    return _Adapter(
        frozenset({str(adapter.name), name}), Interface(name, tuple(addresses), tuple(networks), adapter.index or 0)
    )


def _restrict_to_address(nic: Interface, requested: str) -> Interface:
    """Return the interface restricted to the address `requested`, or unchanged if it does not have that address."""
    matching = tuple(address for address in nic.addresses if _without_scope(address) == requested)
    return replace(nic, addresses=matching) if matching else nic


def _is_link_local_ipv6(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    return address.version == 6 and address.is_link_local


def _without_scope(host: str) -> str:
    return host.partition("%")[0]


def source_address_for(host: str) -> str:
    """Return the source address that this machine would use to reach an IP address, or "" if there is no route."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    # Creating the socket fails if the system does not support the family.
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 9))  # on a datagram socket, this looks up the route without sending anything
        return str(probe.getsockname()[0])
    return ""


def _default_route_sources() -> frozenset[str]:
    return frozenset(filter(None, map(source_address_for, _DEFAULT_ROUTE_PROBES)))


def _format_adapters(adapters: Iterable[_Adapter]) -> str:
    listed = (adapter.interface for adapter in adapters)
    return ", ".join(f"{nic.name} ({', '.join(nic.addresses)})" for nic in listed if nic.addresses) or (
        "none that has an IP address"
    )
