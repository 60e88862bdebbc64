"""Matches new TCP connections with the requests that wait for them, by a random ticket in their first bytes.

A ticket is agreed on over an authenticated link. It grants only a raw connection, inside which TLS authenticates both
ends. An eavesdropper who uses a ticket first therefore gains no more than an open port offers.

The ticket is the server name in a TLS ClientHello, because many proxies and firewalls close a connection that does not
start like TLS. The dialer then waits for a confirmation, because a proxy may drop bytes that arrive while it reads a
ClientHello.
"""

import asyncio
import re
import secrets
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from p2pfl.network.addresses.setup_times import extra_time_s
from p2pfl.network.addresses.sockets import CONNECT_S, open_socket

_CONFIRMATION = b"\x14\x03\x03\x00\x01\x01"  # a ChangeCipherSpec record, with which no TLS server starts
_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # only used to write a ClientHello
_CONFIRMATION_TIMEOUT_S = 12.0
_TICKET_BYTES = 16
_TICKET_NAME = re.compile(rb"([0-9a-f]{32})\.ticket\.invalid")


def new_ticket() -> str:
    return secrets.token_hex(_TICKET_BYTES)


def find_ticket(client_hello: bytes) -> str:
    """Return the ticket in the first TLS record of a connection, or "" if it starts an ordinary handshake."""
    match = _TICKET_NAME.search(client_hello)
    return match[1].decode() if match else ""


def _client_hello(ticket: str) -> bytes:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        _CONTEXT.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=f"{ticket}.ticket.invalid").do_handshake()
    return outgoing.read()


async def open_with_ticket(
    address: str,
    ticket: str,
    interface: str | None = None,
    *,
    is_user_address: bool = True,
    connect_s: float = CONNECT_S,
) -> socket.socket:
    """Connect to a member's port and present a ticket. See `open_socket` for the other arguments.

    Raises:
        OSError: The connection failed, or the ticket was not accepted.
    """
    sock = await open_socket(address, interface, is_user_address=is_user_address, connect_s=connect_s)
    try:
        loop, reply = asyncio.get_running_loop(), b""
        async with asyncio.timeout(_CONFIRMATION_TIMEOUT_S + extra_time_s()):
            await loop.sock_sendall(sock, _client_hello(ticket))
            while reply != _CONFIRMATION:
                reply += (received := await loop.sock_recv(sock, len(_CONFIRMATION) - len(reply)))
                if not received or not _CONFIRMATION.startswith(reply):
                    raise (ssl.SSLError if received else ConnectionResetError)("the ticket was not accepted")
    except BaseException:
        sock.close()
        raise
    return sock


class Tickets:
    """The tickets that this transport accepts.

    Attributes:
        standing: Callbacks that take over every connection with a reusable ticket, by ticket.
    """

    def __init__(self) -> None:
        self.standing: dict[str, Callable[[socket.socket], None]] = {}
        self._expected: dict[str, asyncio.Future[socket.socket]] = {}

    @contextmanager
    def expect(self, ticket: str) -> Iterator[asyncio.Future[socket.socket]]:
        """Accept a ticket once while the context is active, and yield the future of its connection.

        The connection is closed if the context exits with an exception.

        Raises:
            ConnectionError: The ticket is already in use.
        """
        if ticket in self._expected or ticket in self.standing:
            raise ConnectionError("the ticket is already in use")
        arrival = self._expected[ticket] = asyncio.get_running_loop().create_future()
        try:
            yield arrival
        except BaseException:
            if arrival.done() and not arrival.cancelled() and arrival.exception() is None:
                arrival.result().close()
            raise
        finally:
            del self._expected[ticket]

    def redeem(self, ticket: str, sock: socket.socket, *, is_incoming: bool = True) -> bool:
        """Hand a connection to the owner of its ticket, or return False if the ticket is unknown or used."""
        arrival = self._expected.get(ticket)
        hand_over = arrival.set_result if arrival is not None and not arrival.done() else self.standing.get(ticket)
        if hand_over is None:
            return False
        if is_incoming:
            sock.send(_CONFIRMATION)
        hand_over(sock)
        return True

    def cancel(self, ticket: str, reason: str) -> None:
        """End the wait for a ticket's connection with a `ConnectionRefusedError`."""
        arrival = self._expected.get(ticket)
        if arrival is not None and not arrival.done():
            arrival.set_exception(ConnectionRefusedError(reason))
