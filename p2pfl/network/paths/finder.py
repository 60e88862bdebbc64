"""Opens connections to peers that cannot be dialed, and answers the signals of other transports.

    A can be dialed, B cannot               neither can be dialed, but both have a link to F
    A → B   CallBack(ticket)                A → F   Forward(ticket, B)
    B dials A with the ticket               F opens one connection to B and one to A, by dialing or by call back
    A starts TLS on that connection         F copies bytes between them, and A starts TLS with B

Signals travel on control links. A process of another network with the same members, such as a grid node, opens a
forwarder link to a member's port instead, which carries only signals.
"""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice

from p2pfl.errors import LinkClosed, Unreachable
from p2pfl.network.addresses.host_port import parse_host
from p2pfl.network.addresses.proxy import ProxyError
from p2pfl.network.addresses.sockets import proxy_in_use
from p2pfl.network.addresses.source_binding import is_lan_host
from p2pfl.network.limits import SenderRateLimiter, TransportLimits
from p2pfl.network.paths.fastest_address import TimeTransfer, follow_fastest_address
from p2pfl.network.paths.forwarder import Forwarder
from p2pfl.network.paths.path_table import PathTable, remember
from p2pfl.network.paths.reachability import probe_dialer
from p2pfl.network.paths.signal_link import SignalLink, SignalSocket
from p2pfl.network.paths.signals import (
    MAX_LISTED_ADDRESSES,
    MAX_LISTED_PEERS,
    MAX_REASON_LENGTH,
    CallBack,
    Declined,
    Forward,
    Greeting,
    Probed,
    Registered,
    decode_signal,
)
from p2pfl.network.paths.tickets import Tickets, new_ticket, open_with_ticket
from p2pfl.network.transport import Link, Rejected, Transport, ignore_rejection
from p2pfl.seeds import derive_seed
from p2pfl.trust.network_key import KeyRing
from p2pfl.types import PeerId

_MAX_FORWARDERS_TRIED = 16  # per connection; a larger value asks more members about a peer that is simply gone
_MAX_SILENT_FORWARDERS = 3
_FAILURE_MEMORY_S = 60.0  # time for which a forwarder that has failed is asked last
_ORPHAN_GRACE_S = 1.0  # time for last messages through a forwarder whose link has closed
_MAX_FORWARDER_LINKS = 16
_MIN_RECONNECT_S, _MAX_RECONNECT_S = 0.5, 8.0  # bounds of the delay before a forwarder link is reopened
_SIGNALS_PER_S, _SIGNAL_BURST = 50.0, 1000.0  # per peer; further signals are ignored

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class LocalEndpoint:
    """What a `PathFinder` offers to other transports, and where it delivers their connections.

    Attributes:
        network: The name of this process's network.
        adopt: Callback that serves a socket as an incoming connection from the given host.
        port: The listening port, or 0 if there is none.
        announced: The addresses that the user has announced.
        addresses: Function that returns all addresses of this process.
        forwards: Whether to forward connections for other members.
        guest_ticket: A ticket with which anyone may reach this process through its forwarders.
        on_found: Callback that receives each peer, with its addresses, that a forwarder reports. If None, this
            process is not listed at its forwarders either.
        on_unlinked: Callback that receives each peer whose last link has closed.
    """

    peer: PeerId
    network: str
    is_banned: Callable[[PeerId], bool]
    adopt: Callable[[socket.socket, str], None]
    interface: str | None = None
    port: int = 0
    announced: tuple[str, ...] = ()
    addresses: Callable[[], tuple[str, ...]] = tuple
    forwards: bool = False
    guest_ticket: str | None = None
    on_found: Callable[[PeerId, tuple[str, ...]], None] | None = None
    on_rejected: Callable[[Rejected], None] = ignore_rejection
    on_unlinked: Callable[[PeerId], None] = lambda peer: None


class PathFinder(PathTable):
    """The part of an encrypted transport that exchanges signals, calls back and forwards.

    Args:
        open_link: Function that opens a forwarder link to an address, for a network name. See `use_forwarders`
            for its last argument.
        time_transfer: Function that measures the speed of a peer's address. See `compare_addresses`.
    """

    def __init__(
        self,
        endpoint: LocalEndpoint,
        limits: TransportLimits,
        open_link: Callable[[str, str, KeyRing | None], Awaitable[SignalSocket]],
        time_transfer: TimeTransfer,
    ) -> None:
        super().__init__()
        self._endpoint = endpoint
        self._forwarding_ring: KeyRing | None = None
        self._limits = limits
        self._open_link = open_link
        self._time_transfer = time_transfer
        self.tickets = Tickets()
        self.forwarder = Forwarder(limits, endpoint.forwards, endpoint.is_banned, endpoint.on_rejected)
        self._forwarder_used: dict[PeerId, PeerId] = {}  # for the latest connection to each peer
        self._failed_at: dict[PeerId, float] = {}  # time at which each forwarder last failed
        self._kept_addresses: set[str] = set()  # addresses to which forwarder links are kept open
        self._signal_rate = SenderRateLimiter(_SIGNALS_PER_S, _SIGNAL_BURST)
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_closed = False

    async def close(self) -> None:
        """End all forwarded streams and forwarder links."""
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # Opening connections

    async def open_stream(self, peer: PeerId) -> socket.socket:
        """Open a raw connection to a peer by call back or through a forwarder, or raise `OSError`."""
        link, loop = self._control_link(peer), asyncio.get_running_loop()
        if link is not None and link.opens_streams:
            self._forwarder_used.pop(peer, None)
            return await asyncio.wait_for(link.open_stream(), link.timeout_s(self._limits))
        reasons, timeouts = [], 0
        for link in self._ranked_forwarders(peer)[:_MAX_FORWARDERS_TRIED]:
            ticket = new_ticket()
            try:
                async with asyncio.timeout(link.timeout_s(self._limits) + 1):  # the forwarder gives up before this
                    sock = await link.request(Forward(ticket, peer), ticket)
            except TimeoutError:
                remember(self._failed_at, link.peer, loop.time())
                if (timeouts := timeouts + 1) == _MAX_SILENT_FORWARDERS:
                    break
            except OSError as error:
                reasons.append(f" ({error})")
            else:
                remember(self._forwarder_used, peer, link.peer)
                link.forwarded_sockets.add(sock)
                return sock
        raise OSError(f"no member could forward the connection{''.join(dict.fromkeys(reasons))}")

    def compare_addresses(self, websocket: Link, announced: Sequence[str]) -> None:
        """Download from the fastest address of the peer at the other end of a control link, while that link is open."""
        for link in self._links.get(websocket.authenticated_peer, ()):
            if link.websocket is websocket and not link.is_forwarded:
                self._start(self._compare_until_closed(link, announced))

    async def _compare_until_closed(self, link: SignalLink, announced: Sequence[str]) -> None:
        async with asyncio.TaskGroup() as group:
            comparison = group.create_task(follow_fastest_address(link, announced, self._time_transfer))
            await link.websocket.closed.wait()
            comparison.cancel()

    def switch_to_call_back(self, peer: PeerId) -> bool:
        """Record that a peer can no longer be dialed, and return whether it can call back instead."""
        link = self._control_link(peer)
        if link is None or link.address or not link.opens_streams:
            return False
        link.probed_address = ""
        self._start(link.send(Probed("")))
        return True

    def report_failure(self, peer: PeerId) -> None:
        """Record that a forwarded connection to a peer has failed, so that the next one uses another forwarder."""
        if (forwarder := self._forwarder_used.pop(peer, None)) is not None:
            remember(self._failed_at, forwarder, asyncio.get_running_loop().time())

    def _ranked_forwarders(self, peer: PeerId) -> list[SignalLink]:
        """Return the forwarders to ask for a peer, best first. A hash spreads the pairs of peers over equal ones."""
        forgiven_at = asyncio.get_running_loop().time() - _FAILURE_MEMORY_S

        def rank(link: SignalLink) -> tuple[object, ...]:
            is_proven = link.peer in (self._forwarder_used.get(peer), peer)  # the latter is the peer's own grid node
            order = derive_seed(0, "forwarder", link.peer, *sorted((peer, self._endpoint.peer)))
            failed_at = max(forgiven_at, self._failed_at.get(link.peer, forgiven_at))
            return not link.dialable_address, failed_at, not is_proven, link.is_on_lan, order

        banned = self._forwarding_ring.banned if self._forwarding_ring is not None else ()
        links = (link for link in self._all_links() if link.offers_forwarding and link.peer not in banned)
        return sorted((link for link in links if not self._endpoint.is_banned(link.peer)), key=rank)

    # Forwarder links

    def use_forwarders(self, addresses: Iterable[str], ring: KeyRing | None = None) -> None:
        """Keep forwarder links open to the members at `addresses`, in addition to earlier ones.

        Args:
            ring: The members' keys for `FORWARD_PURPOSE`, if this process only has a key derived from their network's.
        """
        self._forwarding_ring = ring or self._forwarding_ring
        for address in addresses:
            if address not in self._kept_addresses and len(self._kept_addresses) < _MAX_FORWARDER_LINKS:
                self._kept_addresses.add(address)
                self._start(self._keep_forwarder_link(address))

    async def connect_to_forwarder(self, address: str) -> SignalLink:
        """Open a forwarder link that is reopened whenever it closes, and return it once the member has confirmed it.

        Raises:
            Unreachable: No member of this network that supports forwarder links answers at the address.
        """
        network = self._endpoint.network if self._endpoint.on_found is not None else ""
        websocket = await self._open_link(address, network, self._forwarding_ring)
        link = self.add_link(websocket, network, address=address, is_control=False)
        self._start(serve_signals(websocket))
        try:
            await asyncio.wait_for(link.registered.wait(), link.timeout_s(self._limits))
        except TimeoutError:
            await websocket.close("said nothing")
            raise Unreachable("no answer", address=address, answered=True, symptom="no answer") from None
        self.use_forwarders((address,))
        return link

    async def _keep_forwarder_link(self, address: str) -> None:
        delay_s = _MIN_RECONNECT_S
        while True:
            try:
                link = self.forwarder_link(address) or await self.connect_to_forwarder(address)
                await link.websocket.closed.wait()
                delay_s = _MIN_RECONNECT_S
            except Unreachable:
                delay_s = min(2 * delay_s, _MAX_RECONNECT_S)
            await asyncio.sleep(delay_s)

    # Links and their signals

    def add_link(
        self,
        websocket: SignalSocket,
        network: str,
        *,
        address: str = "",
        is_control: bool = True,
        is_forwarded: bool = False,
    ) -> SignalLink:
        """Track an authenticated link until it closes. For an incoming link with signals, call `greet` next."""
        link = SignalLink(websocket, network, self.tickets, self._endpoint.interface, address, is_control, is_forwarded)
        link.forwarder = self._forwarder_used.get(link.peer, "") if address and is_forwarded else ""
        websocket.on_signal = partial(self._on_signal, link)
        websocket.on_close = partial(self._on_close, link)
        self._add(link)
        return link

    async def greet(self, link: SignalLink) -> None:
        """Send this end's greeting on a link whose remote end supports signals."""
        endpoint, link.has_signals = self._endpoint, True
        probe_ticket = None
        if link.address and endpoint.port and not link.is_forwarded:
            link.accept_ticket(probe_ticket := new_ticket(), socket.socket.close)
        own = endpoint.addresses()
        public = (address for address in own if not (address.startswith("[") or is_lan_host(parse_host(address))))
        addresses = dict.fromkeys((*endpoint.announced, *public, *self.reachability.addresses[:2], *own))
        greeting = Greeting(
            network=endpoint.network,
            addresses=tuple(addresses)[:MAX_LISTED_ADDRESSES],
            observed=link.address or link.websocket.remote.partition("%")[0],  # a scope ID is only valid here
            forwards=endpoint.forwards,
            announced=next(iter(endpoint.announced), ""),
            port=0 if link.address and proxy_in_use(link.address) else endpoint.port,
            probe_ticket=probe_ticket,
            guest_ticket=endpoint.guest_ticket,
            forwarder=link.forwarder,
            setup_s=round(link.setup_s, 2) if link.address else 0.0,
        )
        with suppress(ConnectionError):  # the link's reader reports the loss
            await link.send(greeting)

    def _on_close(self, link: SignalLink) -> None:
        link.release_tickets()
        self._remove(link)
        if link.peer not in self._links:
            self._endpoint.on_unlinked(link.peer)
        if link.is_forwarded:
            self.report_failure(link.peer)
        if link.forwarded_sockets:
            self._start(self._hand_over_streams(link))

    async def _hand_over_streams(self, link: SignalLink) -> None:
        """End the streams of a closed link, unless another link has replaced it.

        TCP keepalive detects neither a frozen forwarder nor a lost one behind a proxy.
        """
        await asyncio.sleep(_ORPHAN_GRACE_S)
        if link.peer in self._links:
            self._links[link.peer][-1].forwarded_sockets.update(link.forwarded_sockets)
        else:
            link.end_forwarded_streams()

    def _on_signal(self, link: SignalLink, text: str) -> None:
        if not self._signal_rate.try_acquire(link.peer, asyncio.get_running_loop().time()):
            return
        match decode_signal(text):
            case Greeting() as greeting if link.greeting is None:
                link.greeting, link.has_signals = greeting, True
                self._start(self.greet(link) if link.address else self._welcome(link, greeting))
            case Probed(address) if link.address:
                link.probed_address = address
            case CallBack(ticket) if link.address and link.opens_streams:
                self._start(self._call_back(link, ticket))
            case Forward() as request if link.opens_streams and request.peer != link.peer:
                links = reversed(self._links.get(request.peer, ()))
                targets = (other for other in links if other.opens_streams and other.network == link.network != "")
                self._start(self.forwarder.forward(link, request, next(targets, None)))
            case Declined(ticket, reason):
                self.tickets.cancel(ticket, reason)
            case Registered(peers) if link.address and not link.is_control:
                link.registered.set()
                for peer, addresses in peers.items():
                    if self._endpoint.on_found is not None and peer and self._control_link(peer) is None:
                        self._endpoint.on_found(peer, addresses)

    async def _welcome(self, link: SignalLink, greeting: Greeting) -> None:
        """Answer the greeting of a peer that has dialed this one."""
        link.forwarder = greeting.forwarder
        if not link.is_control:
            if greeting.guest_ticket and self.forwarder.is_enabled:
                link.accept_ticket(greeting.guest_ticket, partial(self._forward_guest, link))
            others = (
                (other.peer, other.greeting.addresses)
                for other in self._all_links()
                if other.greeting is not None and other.peer != link.peer and other.network == link.network != ""
            )
            await link.send(Registered(dict(islice(others, MAX_LISTED_PEERS))))
        if greeting.probe_ticket and not link.is_forwarded:
            await probe_dialer(link, greeting, greeting.probe_ticket, self._limits)

    def _forward_guest(self, link: SignalLink, guest: socket.socket) -> None:
        self._start(self.forwarder.forward_guest(guest, link))

    async def _call_back(self, link: SignalLink, ticket: str) -> None:
        try:
            async with asyncio.timeout(link.timeout_s(self._limits)):
                sock = await open_with_ticket(link.address, ticket, link.interface)
        except ProxyError as error:
            await link.send(Declined(ticket, error.problem[:MAX_REASON_LENGTH]))
            return
        if not self.tickets.redeem(ticket, sock, is_incoming=False):
            self._endpoint.adopt(sock, link.websocket.remote)

    def _start(self, work: Coroutine[object, object, None]) -> None:
        """Run a coroutine until `close`. Connection errors end it silently, because the remote end times out."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        if self._is_closed:
            task.cancel()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None and not isinstance(error, OSError):
            _log.error("error while arranging a connection", exc_info=error)


async def serve_signals(websocket: SignalSocket) -> None:
    """Read the signals on a forwarder link until it closes. Any other message closes the link."""
    try:
        with suppress(LinkClosed):
            await websocket.receive()
    finally:
        await websocket.close("left")


def paths_of(transport: Transport) -> PathFinder | None:
    """Return the `PathFinder` of a transport, or None if the transport has only direct connections."""
    paths = getattr(transport, "paths", None)
    return paths if isinstance(paths, PathFinder) else None
