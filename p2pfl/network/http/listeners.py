"""Opens a peer's listening sockets and updates them when the addresses of its network interface change."""

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress

from p2pfl.errors import NetworkError, UsageError, is_port_taken
from p2pfl.network.http.admission import ConnectionAcceptor

DEFAULT_PORT = 7470
_MAX_PORTS_TRIED = 30
_POLL_INTERVAL_S = 5.0  # interval between checks for address changes


def bind_listeners(hosts: Sequence[str], requested_port: int | None) -> dict[str, socket.socket]:
    """Open a listening socket on each of `hosts`, all on the same port, and return the sockets by host.

    Args:
        requested_port: Port to listen on, which must be free. None selects the first free port starting at 7470, and 0
            lets the system choose.

    Raises:
        NetworkError: The port is in use, or an address cannot be bound.
    """
    if not hosts:
        raise NetworkError("there is no IP address to listen on. Check that the network interface is up.")
    ports = (
        [requested_port] if requested_port is not None else [*range(DEFAULT_PORT, DEFAULT_PORT + _MAX_PORTS_TRIED), 0]
    )
    for port in ports:
        bound: dict[str, socket.socket] = {}
        try:
            for host in hosts:
                bound[host] = _open_listener(host, port or next((local_port(sock) for sock in bound.values()), 0))
        except OSError as error:
            for listener in bound.values():
                listener.close()
            if not is_port_taken(error):
                raise NetworkError(f"cannot listen on {', '.join(hosts)}: {error.strerror}") from error
            continue
        return bound
    if requested_port:
        raise NetworkError(
            f"port {requested_port} is in use. Choose another --port, or omit --port to use the first free port."
        )
    raise NetworkError(f"cannot find a free port to listen on at {', '.join(hosts)}")


def local_port(listener: socket.socket) -> int:
    return int(listener.getsockname()[1])


async def track_address_changes(
    bound: dict[str, socket.socket], get_hosts: Callable[[], Sequence[str]], acceptor: ConnectionAcceptor
) -> None:
    """Keep the listening sockets in sync with the current addresses of an interface until cancelled.

    New sockets use the same port. An old socket is only closed once a new one has been opened, because an address
    returns when an unplugged cable is reconnected.

    Args:
        bound: Open listening sockets by address. Modified in place.
        get_hosts: Function that returns the current addresses.
    """
    port = local_port(next(iter(bound.values())))
    while True:
        await asyncio.sleep(_POLL_INTERVAL_S)
        current_hosts: Sequence[str] = ()
        with suppress(UsageError, OSError):  # the interface may be temporarily missing, like that of a stopped VPN
            current_hosts = get_hosts()
        added = False
        for host in [host for host in current_hosts if host not in bound]:
            with suppress(OSError):  # retried later if the address is not ready or the port is in use
                bound[host] = _open_listener(host, port)
                acceptor.add_listener(bound[host])
                added = True
        for host in [host for host in bound if added and host not in current_hosts]:
            listener = bound.pop(host)
            await acceptor.remove_listener(listener)
            listener.close()


def _open_listener(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setblocking(False)
        if os.name == "posix":  # on other systems, this option would let two processes share the port
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        # Use getaddrinfo, because the socket would otherwise ignore the scope ID of a link-local address.
        listener.bind(socket.getaddrinfo(host, port, family, flags=socket.AI_NUMERICHOST)[0][4])
        listener.listen(socket.SOMAXCONN)
    except OSError:
        listener.close()
        raise
    return listener
