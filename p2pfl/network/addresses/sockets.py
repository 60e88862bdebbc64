"""Opens outgoing TCP connections, directly or through the proxy in HTTPS_PROXY.

    host                                        route
    on a local subnet, or listed in NO_PROXY    direct
    another private address                     direct, then the proxy if the user gave the address
    any other                                   the proxy, then direct

The route that worked for an address is tried first the next time.
"""

import asyncio
import ipaddress
import socket
from contextlib import suppress
from typing import Any

from aiohappyeyeballs import AddrInfoType, start_connection

from p2pfl.network.addresses.host_port import split_address
from p2pfl.network.addresses.proxy import Proxy, ProxyError, configured_proxy
from p2pfl.network.addresses.proxy_logins import open_tunnel
from p2pfl.network.addresses.source_binding import bound_socket_factory, is_lan_host, is_on_local_subnet

PROXY_EXTRA_S = 2.0  # time to add to a connection timeout if a proxy is configured, since two routes may be tried
_PROXY_TIMEOUT_S, _DIRECT_TIMEOUT_S, _LOOKUP_TIMEOUT_S = 2.5, 1.2, 1.0
_STAGGER_S = 0.25  # delay before the next IP address of a host name is tried as well (RFC 8305)
_MAX_REMEMBERED = 1024
_works_through_proxy: dict[tuple[Proxy, str], bool] = {}  # the last working route to each address
_ip_by_name: dict[str, str] = {}  # "" for a name that this machine cannot resolve, which is common behind a proxy


async def open_socket(address: str, interface: str | None = None, *, is_user_address: bool = False) -> socket.socket:
    """Open a non-blocking TCP connection to a host:port address. The caller sets the timeout.

    Args:
        interface: Name or address of the network interface to use, or None for all interfaces.
        is_user_address: Whether the user gave the address. Other private addresses are never sent to the proxy.

    Raises:
        ProxyError: Neither the proxy nor a direct connection reaches the address.
        OSError: A direct connection failed, and the proxy does not apply.
    """
    proxy = await proxy_for(address, is_user_address)
    if proxy is None:
        return await _connect_directly(address, interface)
    is_proxy_first = _works_through_proxy.get((proxy, address), not is_lan_host(await resolve_host(address)))
    proxy_error = ProxyError()
    for uses_proxy in (is_proxy_first, not is_proxy_first):
        try:
            if uses_proxy:
                sock = await _connect_through(proxy, address, interface)
            else:
                sock = await asyncio.wait_for(_connect_directly(address, interface), _DIRECT_TIMEOUT_S)
        except OSError as error:  # includes TimeoutError
            proxy_error = error if isinstance(error, ProxyError) else proxy_error
            continue
        if len(_works_through_proxy) >= _MAX_REMEMBERED:
            _works_through_proxy.clear()
        _works_through_proxy[proxy, address] = uses_proxy
        return sock
    raise proxy_error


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


async def _connect_through(proxy: Proxy, address: str, interface: str | None) -> socket.socket:
    if not proxy.address:
        raise ProxyError("HTTPS_PROXY does not name an HTTP proxy. Use the form http://USER:PASSWORD@HOST:PORT.")
    sock = None
    try:
        async with asyncio.timeout(_PROXY_TIMEOUT_S):
            sock = await _connect_directly(proxy.address, interface)
            await open_tunnel(proxy, sock, address)
            return sock
    except BaseException as error:
        if sock is not None:
            sock.close()
        if isinstance(error, ProxyError) or not isinstance(error, OSError):
            raise
        if sock is None:
            raise ProxyError(f"the proxy {proxy} cannot be reached. Check HTTPS_PROXY.") from error
        raise ProxyError(
            f"no answer through the proxy {proxy}. Check the address, and that its port is open in the firewall there."
        ) from error


async def _connect_directly(address: str, interface: str | None) -> socket.socket:
    host, port = split_address(address)
    loop = asyncio.get_running_loop()
    make_socket = bound_socket_factory(interface) or (lambda address_info: socket.socket(*address_info[:3]))
    try:  # an IP address needs no lookup, and therefore no thread
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)

    def create_socket(info: AddrInfoType) -> socket.socket:
        # `getaddrinfo` drops the interface suffix of a link-local address, which is needed to bind the socket.
        scoped: Any = (host, *info[4][1:]) if "%" in host else info[4]
        sock = make_socket((*info[:4], scoped))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    return await start_connection(found, happy_eyeballs_delay=_STAGGER_S, socket_factory=create_socket)
