"""Chooses the network interface for outgoing connections and binds their sockets to it.

Setting a source address is not enough, because the routing table decides where packets go. If the user has selected an
interface, a host is therefore only contacted if it is in a subnet of that interface or if its route uses that
interface. The socket is also bound to the interface, because two interfaces may be in the same subnet.
"""

import errno
import ipaddress
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeAlias

from aiohttp import AddrInfoType, SocketFactoryType

from p2pfl.errors import UsageError
from p2pfl.network.addresses.host_port import join_address, split_address
from p2pfl.network.addresses.interfaces import Interface, expand_scopes, list_interfaces, source_address_for

_Address: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address

_IP_BIND_ADDRESS_NO_PORT = (
    24  # IP_BIND_ADDRESS_NO_PORT on Linux, so that connections to different hosts can share a port
)
_BOUND_IF = {socket.AF_INET: (socket.IPPROTO_IP, 25), socket.AF_INET6: (socket.IPPROTO_IPV6, 125)}  # on macOS
# RFC 1918, 6598 and 4193. `is_private` would add reserved ranges, such as those for documentation.
_PRIVATE_NETWORKS = tuple(
    map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)


@dataclass(frozen=True)
class OutgoingRoute:
    """The network interface and source address for an outgoing connection.

    Args:
        device: Interface name. Empty for a connection to this machine itself.
        source: Source address. If empty, the system chooses one of the interface's addresses.
    """

    device: str = ""
    source: str = ""


@dataclass(frozen=True)
class RouteSelector:
    """A snapshot of the local network interfaces, used to choose the route of an outgoing connection.

    Args:
        up: All interfaces that are up.
        selected: Interfaces that may be used, restricted to the permitted source addresses.
        source_address_for: Function that returns the source address the system would use for a host, or "" if there is
            no route.
    """

    up: tuple[Interface, ...]
    selected: tuple[Interface, ...]
    source_address_for: Callable[[str], str] = source_address_for

    @property
    def selected_interfaces(self) -> tuple[Interface, ...]:
        """The selected interfaces with all of their addresses and subnets, not only the selected addresses."""
        devices = {_device_name(nic) for nic in self.selected}
        return tuple(nic for nic in self.up if _device_name(nic) in devices)

    def route_to(self, host: str, *, subnet_only: bool = False) -> OutgoingRoute | None:
        """Return the route to a host, or None if the selected interfaces cannot reach the host.

        Args:
            host: IP address of the host.
            subnet_only: If True, return None unless the host can be reached without a router.
        """
        address = _parse_ip(host)
        local_hosts = {local_address.partition("%")[0] for nic in self.up for local_address in nic.addresses}
        if address.is_loopback or address.is_unspecified or str(address).partition("%")[0] in local_hosts:
            return OutgoingRoute()
        if (scope := _scope_id(address)) is not None:
            return next(
                (
                    OutgoingRoute(_device_name(nic))
                    for nic in self.selected_interfaces
                    if scope in (nic.name, str(nic.index))
                ),
                None,
            )
        for nic in self.selected_interfaces:
            if any(address in network for network in nic.networks):
                return OutgoingRoute(_device_name(nic), self._source_address(address.version))
        return None if subnet_only else self._system_route(address)

    def is_routed_without_binding(self, host: str) -> bool:
        """Return whether packets to an IP address use a selected interface even if the socket is not bound to it."""
        route, address = self.route_to(host), _parse_ip(host)
        if route is None or not route.device or _scope_id(address) is not None:
            return route is not None
        return self._system_route(address) is not None

    def _system_route(self, address: _Address) -> OutgoingRoute | None:
        source = self.source_address_for(str(address))
        devices = (_device_name(nic) for nic in self.selected_interfaces if source in nic.addresses)
        return next((OutgoingRoute(device, self._source_address(address.version)) for device in devices), None)

    def _source_address(self, version: int) -> str:
        """Return the only selected source address of an IP version, or "" to let the system choose the best one."""
        source_addresses = [address for nic in self.selected for address in nic.addresses if "%" not in address]
        matching = [address for address in source_addresses if ipaddress.ip_address(address).version == version]
        return matching[0] if len(matching) == 1 else ""


def current_routes(interface: str | None) -> RouteSelector:
    """Return a snapshot of the local network interfaces for choosing routes, cached for up to one second.

    Args:
        interface: Name or address of the interface to use, or None for all interfaces.

    Raises:
        UsageError: The interface does not exist.
        OSError: The operating system failed to list the interfaces.
    """
    return _cached_routes(interface, int(time.monotonic()))


@lru_cache(maxsize=8)
def _cached_routes(interface: str | None, _second: int) -> RouteSelector:
    """Read the network interfaces, and cache the result for each value of `_second`.

    Reading takes a millisecond, and peers in large networks open hundreds of connections per second.
    """
    up = list_interfaces()
    return RouteSelector(up, up if interface is None else list_interfaces(interface))


def is_local_address(host: str) -> bool:
    """Return whether `host` is one of this machine's own IP addresses, excluding loopback."""
    with suppress(OSError, ValueError):
        address = _parse_ip(host)
        return not address.is_loopback and current_routes(None).route_to(host) == OutgoingRoute()
    return False


def is_on_local_subnet(host: str) -> bool:
    """Return whether `host` is an IP address that this machine reaches without a router."""
    with suppress(OSError, ValueError):
        return _parse_ip(host).is_link_local or current_routes(None).route_to(host, subnet_only=True) is not None
    return False


def is_lan_host(host: str) -> bool:
    """Return whether `host` is a loopback, link-local or private IP address, which other sites cannot reach."""
    with suppress(ValueError):
        address = _parse_ip(host)
        return address.is_loopback or address.is_link_local or any(address in network for network in _PRIVATE_NETWORKS)
    return host == "localhost"


def resolve_for_interface(interface: str | None, addresses: Sequence[str]) -> tuple[str, ...]:
    """Resolve user-provided addresses to IP addresses that are reachable through the selected interface.

    Only host names provided by the user are resolved. Resolving names received from other peers could send DNS queries
    through other interfaces. If no interface is selected, the addresses are returned unchanged.

    Raises:
        UsageError: The interface cannot reach any address of a host, or the interface does not exist.
    """
    if interface is None or not addresses:
        return tuple(addresses)
    routes = current_routes(interface)
    if not routes.selected:  # the interface is currently down
        return tuple(addresses)
    reachable: dict[str, None] = {}
    for address in addresses:
        name, port = split_address(address)
        hosts = _resolve_host(name, port)
        reachable_hosts = [
            scoped_host
            for host in hosts
            for scoped_host in expand_scopes(host, routes.selected_interfaces)
            if routes.route_to(scoped_host)
        ]
        if not reachable_hosts:
            other_source = next(filter(None, map(source_address_for, hosts)), "")
            fix = (
                (f"Use --interface {other_source}, which has a route to it.")
                if other_source
                else ("Choose another --interface.")
            )
            raise UsageError(f"--peer {address}: this address is not reachable through interface {interface}. {fix}")
        reachable.update((join_address(scoped_host, port), None) for scoped_host in reachable_hosts)
    return tuple(reachable)


def resolve_added_address(interface: str | None, address: str) -> tuple[str, ...]:
    """Resolve the host name in an address that the user adds during a run, if an interface is selected.

    An IP address is returned unchanged.

    Raises:
        UsageError: The name cannot be resolved, or the interface cannot reach any of its addresses.
    """
    with suppress(ValueError):
        ipaddress.ip_address(split_address(address)[0])
        return (address,)
    return resolve_for_interface(interface, (address,))


def bound_socket_factory(interface: str | None) -> SocketFactoryType | None:
    """Return a factory for sockets bound to `interface`, or None if all interfaces may be used."""
    if interface is None:
        return None

    def create_socket(address_info: AddrInfoType) -> socket.socket:
        family, kind, protocol, _, sockaddr = address_info
        host = str(sockaddr[0])
        try:
            routes = current_routes(interface)
        except UsageError as error:
            raise OSError(errno.ENETDOWN, f"network interface {interface} no longer exists") from error
        route = routes.route_to(host)
        sock = socket.socket(family, kind, protocol)
        try:
            if route is None or (
                route.device and not _bind_to_device(sock, route.device) and not routes.is_routed_without_binding(host)
            ):
                raise OSError(errno.ENETUNREACH, f"the host is not reachable through interface {interface}")
            if route.source:
                if sys.platform == "linux":
                    sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
                is_mapped = sock.family == socket.AF_INET6 and ":" not in route.source
                sock.bind((f"::ffff:{route.source}" if is_mapped else route.source, 0))
        except BaseException:
            sock.close()
            raise
        return sock

    return create_socket


def _bind_to_device(sock: socket.socket, device: str) -> bool:
    """Bind a socket to a network interface, and return False if the system forbids or does not support this."""
    try:
        if sys.platform == "linux":
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode() + b"\0")
        elif sys.platform == "darwin":
            sock.setsockopt(*_BOUND_IF[sock.family], socket.if_nametoindex(device))
        else:
            return False
    except PermissionError:  # Linux before 5.7 requires root
        return False
    return True


def _parse_ip(host: str) -> _Address:
    """Parse an IP address, converting an IPv4-mapped IPv6 address to plain IPv4."""
    address = ipaddress.ip_address(host)
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address


def _scope_id(address: _Address) -> str | None:
    """Return the scope ID of a link-local IPv6 address ("" if it has none), or None for any other address."""
    if isinstance(address, ipaddress.IPv6Address) and address.is_link_local:
        return address.scope_id or ""
    return None


def _device_name(nic: Interface) -> str:
    """Return the interface name without its alias label, for example `eth0` for `eth0:1`."""
    return nic.name.partition(":")[0]


def _resolve_host(host: str, port: int) -> list[str]:
    """Resolve a host to its IP addresses, or raise `UsageError` if the host name cannot be resolved."""
    with suppress(ValueError):
        return [str(ipaddress.ip_address(host))]
    try:
        address_infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise UsageError(
            f"--peer {host}:{port}:"
            " the host name cannot be resolved. Check the spelling, or use the IP address instead."
        ) from error
    return list(dict.fromkeys(str(info[4][0]) for info in address_infos))
