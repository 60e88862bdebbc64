"""Tracks how a link between two transports was opened, and opens further connections along the same route."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal, Protocol
from weakref import WeakSet

from p2pfl.errors import LinkClosed
from p2pfl.network.addresses.host_port import parse_host
from p2pfl.network.addresses.setup_times import extra_time_s
from p2pfl.network.addresses.sockets import open_socket, setup_time_s
from p2pfl.network.addresses.source_binding import is_lan_host
from p2pfl.network.limits import TransportLimits
from p2pfl.network.paths.signals import CallBack, Greeting, Signal, encode_signal
from p2pfl.network.paths.tickets import Tickets, new_ticket, open_with_ticket
from p2pfl.network.transport import Link
from p2pfl.types import PeerId


class SignalSocket(Link, Protocol):
    """The interface of a link that also carries signals. See `WebSocketLink`."""

    on_signal: Callable[[str], None] | None
    on_close: Callable[[], None] | None
    closed: asyncio.Event

    async def send(self, data: bytes | str) -> None: ...


@dataclass(frozen=True)
class LinkPath:
    """The way in which connections between this peer and another one are opened.

    Attributes:
        kind: "direct" if each can dial the other, "called back" if only one can, and "forwarded" if neither can.
        forwarder: The member that forwards the control connection, or "".
    """

    kind: Literal["direct", "called back", "forwarded"]
    forwarder: PeerId = ""


@dataclass(eq=False)
class SignalLink:
    """An encrypted WebSocket to another transport, and what the signals on it have revealed.

    Attributes:
        network: The network of the remote process. Only processes of the same network are connected to each other.
        address: The address that this end dialed, or "" if the remote end dialed.
        is_control: Whether the link carries control messages. Otherwise it is a forwarder link, with signals only.
        forwarder: The member that forwards this link, if that is known.
        has_signals: Whether the remote end is known to support signals.
        greeting: The remote end's greeting, once it has arrived.
        probed_address: The address at which the accepting end could dial the dialer. "" if it could not, and None if
            it has not tried.
        chosen_address: The address for downloads if it is not `dialable_address`, because it is faster or that one
            has failed.
        download_failed: Set when a failed download has changed `download_address`.
        registered: Set when a forwarding member has confirmed this forwarder link.
        forwarded_sockets: This end's connections that the remote end forwards.
    """

    websocket: SignalSocket
    network: str
    tickets: Tickets
    interface: str | None
    address: str = ""
    is_control: bool = True
    is_forwarded: bool = False
    forwarder: PeerId = ""
    has_signals: bool = False
    greeting: Greeting | None = None
    probed_address: str | None = None
    chosen_address: str = ""
    download_failed: asyncio.Event = field(default_factory=asyncio.Event)
    registered: asyncio.Event = field(default_factory=asyncio.Event)
    forwarded_sockets: WeakSet[socket.socket] = field(default_factory=WeakSet)
    _pending_tickets: set[str] = field(default_factory=set)
    _standing_tickets: dict[str, Callable[[socket.socket], None]] = field(default_factory=dict)

    @property
    def peer(self) -> PeerId:
        return self.websocket.authenticated_peer

    @property
    def opens_streams(self) -> bool:
        """Whether `open_stream` can be used."""
        return self.has_signals and not self.is_forwarded

    @property
    def setup_s(self) -> float:
        """The seconds that the dialing end needs to open a connection along this link's route."""
        return setup_time_s(self.address) if self.address else self.greeting.setup_s if self.greeting else 0.0

    def timeout_s(self, limits: TransportLimits) -> float:
        """Return the time allowed for a further connection along this link's route."""
        return limits.indirect_connect_s + extra_time_s(self.setup_s)

    @property
    def offers_forwarding(self) -> bool:
        return self.opens_streams and self.greeting is not None and self.greeting.forwards

    @cached_property
    def is_on_lan(self) -> bool:
        """Whether the remote end has a private address."""
        return is_lan_host(parse_host(self.address) or self.websocket.remote)

    @property
    def dialable_address(self) -> str:
        """An address at which this end has reached the remote end, or ""."""
        return "" if self.is_forwarded else self.address or self.probed_address or ""

    @property
    def download_address(self) -> str:
        """The address from which this end downloads, or "" if it cannot dial the remote end."""
        return (self.chosen_address or self.dialable_address) if self.dialable_address else ""

    @property
    def path(self) -> LinkPath:
        if self.is_forwarded:
            return LinkPath("forwarded", self.forwarder)
        return LinkPath("called back" if self.probed_address == "" else "direct")

    async def send(self, signal: Signal) -> None:
        """Send a signal, or raise `ConnectionError` if the link is closed."""
        try:
            await self.websocket.send(encode_signal(signal))
        except LinkClosed as error:
            raise ConnectionResetError(str(error)) from error

    async def open_stream(self, ticket: str = "") -> socket.socket:
        """Open a raw connection to the remote end, by dialing it or by asking it to call back.

        The remote end treats the connection as an incoming one, unless it waits for `ticket`.

        Raises:
            OSError: The connection failed. The caller sets the timeout.
        """
        if not self.address:
            ticket = ticket or new_ticket()
            return await self.request(CallBack(ticket), ticket)
        if ticket:
            return await open_with_ticket(self.address, ticket, self.interface)
        return await open_socket(self.address, self.interface)

    async def request(self, signal: Signal, ticket: str) -> socket.socket:
        """Send a signal and wait for the connection with `ticket`, or raise `ConnectionError` if none will come."""
        with self.tickets.expect(ticket) as arrival:
            self._pending_tickets.add(ticket)
            try:
                await self.send(signal)
                return await arrival
            finally:
                self._pending_tickets.discard(ticket)

    def accept_ticket(self, ticket: str, handle: Callable[[socket.socket], None]) -> None:
        """Pass every connection with `ticket` to `handle` until the link closes or a newer link takes it over."""
        if not self.websocket.closed.is_set():
            self.tickets.standing[ticket] = self._standing_tickets[ticket] = handle

    def release_tickets(self) -> None:
        """Invalidate all tickets of the link after it has closed."""
        for ticket in self._pending_tickets:
            self.tickets.cancel(ticket, "the control connection was closed")
        for ticket, handle in self._standing_tickets.items():
            if self.tickets.standing.get(ticket) is handle:
                del self.tickets.standing[ticket]

    def end_forwarded_streams(self) -> None:
        """Shut down the connections that the remote end forwards, so that their users open new ones."""
        for sock in self.forwarded_sockets:
            with suppress(OSError):  # already closed
                sock.shutdown(socket.SHUT_RDWR)
