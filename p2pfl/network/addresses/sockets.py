"""Opens outgoing TCP connections, directly or through the proxy in HTTPS_PROXY.

    host                                        route
    on a local subnet, or listed in NO_PROXY    direct
    another private address                     direct, then the proxy if the user gave the address
    any other                                   the proxy, then direct

The route that worked for an address is tried first the next time. The other one starts if it fails or takes long.
"""

import asyncio
import ipaddress
import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, TypeAlias

from aiohappyeyeballs import AddrInfoType, start_connection

from p2pfl.errors import UsageError
from p2pfl.network.addresses.dns import look_up
from p2pfl.network.addresses.host_port import split_address
from p2pfl.network.addresses.interfaces import expand_scopes, host_with_scope
from p2pfl.network.addresses.proxy import Proxy, ProxyError, configured_proxy
from p2pfl.network.addresses.proxy_logins import open_tunnel
from p2pfl.network.addresses.setup_times import MAX_EXTRA_S, expected_setup_s, extra_time_s, record_setup
from p2pfl.network.addresses.source_binding import bound_socket_factory, current_routes, is_lan_host, is_on_local_subnet

CONNECT_S = 3.0  # limit for a TCP connection on a path that is not known to be slow
_HEAD_START_S = 1.5  # time after which the second route is tried as well
_LOOKUP_TIMEOUT_S = 1.0  # only for the choice of the first route
_STAGGER_S = 0.25  # delay before the next IP address of a host name is tried as well (RFC 8305)
_MAX_REMEMBERED = 1024
_Route: TypeAlias = asyncio.Task[socket.socket]
_works_through_proxy: dict[tuple[Proxy, str], bool] = {}  # the last working route to each address
_ip_by_name: dict[str, str] = {}  # "" for a name that this machine cannot resolve, which is common behind a proxy


async def open_socket(
    address: str, interface: str | None = None, *, is_user_address: bool = False, connect_s: float = CONNECT_S
) -> socket.socket:
    """Open a non-blocking TCP connection to a host:port address. Each step has a time limit of its own.

    Args:
        interface: Name or address of the network interface to use, or None for all interfaces.
        is_user_address: Whether the user gave the address. Other private addresses are never sent to the proxy.
        connect_s: The limit for a TCP connection, to which the time for a slow path is added.

    Raises:
        ProxyError: Neither the proxy nor a direct connection reaches the address.
        OSError: A direct connection failed, and the proxy does not apply.
    """
    proxy = await proxy_for(address, is_user_address)
    if proxy is None:
        return await connect_directly(address, interface, connect_s)
    is_proxy_first = _works_through_proxy.get((proxy, address), not is_lan_host(await resolve_host(address)))
    routes: dict[bool, _Route] = {}
    winner = None
    try:
        for uses_proxy, wait_s in ((is_proxy_first, _HEAD_START_S), (not is_proxy_first, connect_s)):
            routes[uses_proxy] = asyncio.create_task(
                _connect_through(proxy, address, interface, is_user_address)
                if uses_proxy
                else connect_directly(address, interface, connect_s)
            )
            extra_s = extra_time_s(expected_setup_s(address, uses_proxy))
            if winner := await _first_success(routes.values(), wait_s + extra_s):
                break
        while winner is None and not routes[True].done():  # a refusal does not wait for a silent direct route
            await asyncio.wait([route for route in routes.values() if not route.done()], return_when="FIRST_COMPLETED")
            winner = await _first_success(routes.values(), 0)
        if winner is None:
            return routes[True].result()  # raises the proxy's error
    finally:
        for route in routes.values():
            if route is not winner:
                route.cancel()
                route.add_done_callback(_close_result)
    if len(_works_through_proxy) >= _MAX_REMEMBERED:
        _works_through_proxy.clear()
    _works_through_proxy[proxy, address] = winner is routes.get(True)
    return winner.result()


async def _first_success(routes: Collection[_Route], timeout_s: float) -> _Route | None:
    """Wait for a route that has connected, or return None once all have failed or the time is over."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not any(route.done() and not route.exception() for route in routes):
                if not (pending := [route for route in routes if not route.done()]):
                    break
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
    return next((route for route in routes if route.done() and not route.exception()), None)


def _close_result(route: _Route) -> None:
    if not route.cancelled() and route.exception() is None:
        route.result().close()


def setup_time_s(address: str) -> float:
    """Return how long a connection to an address is expected to take, on the route that it used last."""
    return expected_setup_s(address, proxy_in_use(address) is not None) or 0.0


async def proxy_for(address: str, is_user_address: bool = False) -> Proxy | None:
    """Return the proxy that may be used for an address, or None if the address is only dialed directly."""
    proxy = configured_proxy()
    if proxy is None or proxy.is_bypassed(address):
        return None
    if _works_through_proxy.get((proxy, address)):
        return proxy
    host = await resolve_host(address)
    return None if is_on_local_subnet(host) or (is_lan_host(host) and not is_user_address) else proxy


def proxy_in_use(address: str) -> Proxy | None:
    """Return the proxy if the latest connection to an address went through it, and None otherwise."""
    proxy = configured_proxy()
    return proxy if proxy is not None and _works_through_proxy.get((proxy, address)) else None


def prefer_direct_route(proxy: Proxy, address: str) -> None:
    """Try a direct connection first the next time, because the proxy's tunnel to an address was unusable."""
    _works_through_proxy[proxy, address] = False


def set_keepalive(sock: socket.socket, options: dict[str, int]) -> None:
    """Enable TCP keepalive with those of the named TCP options that this platform has."""
    with suppress(OSError):  # the connection has just closed
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options.items():
            if hasattr(socket, name):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


async def resolve_host(address: str) -> str:
    """Return an IP address of the host in `address`, or "" if its name cannot be resolved quickly."""
    host, port = split_address(address)
    with suppress(ValueError):
        return str(ipaddress.ip_address(host))
    if host not in _ip_by_name:
        if len(_ip_by_name) >= _MAX_REMEMBERED:
            _ip_by_name.clear()
        found = ""
        with suppress(OSError):  # includes TimeoutError
            async with asyncio.timeout(_LOOKUP_TIMEOUT_S):
                found = str((await asyncio.get_running_loop().getaddrinfo(host, port))[0][4][0])
        _ip_by_name[host] = found
    return _ip_by_name[host]


async def _connect_through(proxy: Proxy, address: str, interface: str | None, is_user_address: bool) -> socket.socket:
    if not proxy.address:
        raise ProxyError("HTTPS_PROXY does not name an HTTP proxy", "Use the form http://USER:PASSWORD@HOST:PORT.")
    loop, expected_s = asyncio.get_running_loop(), expected_setup_s(address, uses_proxy=True)
    # A slow proxy looks like a silent address. Only addresses that other peers have announced are given up early.
    timeout_s = CONNECT_S + (MAX_EXTRA_S if is_user_address or expected_s is None else extra_time_s(expected_s))
    sock, start_time = None, loop.time()
    try:
        sock = await connect_directly(proxy.address, interface)
        async with asyncio.timeout(timeout_s):
            await open_tunnel(proxy, sock, address)
    except BaseException as error:
        if sock is not None:
            sock.close()
        if isinstance(error, ProxyError) or not isinstance(error, OSError):
            raise
        if sock is None:
            raise ProxyError(f"the proxy {proxy} cannot be reached", "Check HTTPS_PROXY.") from error
        raise ProxyError(
            f"no answer through the proxy {proxy} after {loop.time() - start_time:.0f} s",
            "Check that the proxy is not overloaded, that the address is correct, and that its port is open.",
        ) from error
    record_setup(address, True, loop.time() - start_time)
    return sock


async def look_up_destinations(address: str, interface: str | None) -> list[AddrInfoType]:
    """Resolve a host:port address for dialing, or raise `OSError`.

    A link-local address whose scope ID is missing, or is that of another machine, is tried on each interface.
    """
    host, port = split_address(address)
    hosts: tuple[str, ...] = (host,)
    if host.lower().startswith("fe80:"):
        with suppress(UsageError):  # a missing interface is reported when the socket is created
            nics = current_routes(interface).selected_interfaces
            if not any(host.partition("%")[2] in (nic.name, str(nic.index)) for nic in nics):
                hosts = expand_scopes(host, nics) or hosts
    return [info for scoped_host in hosts for info in await look_up(scoped_host, port)]


def tcp_socket_factory(interface: str | None) -> Callable[[AddrInfoType], socket.socket]:
    """Return a function that creates the socket for a result of `look_up_destinations`."""
    make_socket = bound_socket_factory(interface) or (lambda address_info: socket.socket(*address_info[:3]))

    def create_socket(info: AddrInfoType) -> socket.socket:
        scoped: Any = (host_with_scope(info[4]), *info[4][1:])  # the scope ID is needed to bind the socket
        sock = make_socket((*info[:4], scoped))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    return create_socket


async def connect_directly(address: str, interface: str | None, connect_s: float = CONNECT_S) -> socket.socket:
    """Open a TCP connection without the proxy. See `open_socket`."""
    loop = asyncio.get_running_loop()
    create_socket = tcp_socket_factory(interface)
    start_time = loop.time()
    found = await look_up_destinations(address, interface)
    async with asyncio.timeout(connect_s + extra_time_s(expected_setup_s(address, uses_proxy=False))):
        sock = await start_connection(found, happy_eyeballs_delay=_STAGGER_S, socket_factory=create_socket)
    record_setup(address, False, loop.time() - start_time)
    return sock
