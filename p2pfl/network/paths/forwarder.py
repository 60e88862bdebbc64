"""Forwards connections between members that cannot dial each other, by copying bytes between two sockets.

The two members run TLS end to end inside the stream, so the forwarder can neither read nor alter their messages. Each
direction holds at most one chunk, and the next chunk is read only after the previous one has been sent.
"""

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from p2pfl.network.addresses.setup_times import extra_time_s
from p2pfl.network.addresses.sockets import set_keepalive
from p2pfl.network.limits import SlotLimiter, TransportLimits
from p2pfl.network.paths.signal_link import SignalLink
from p2pfl.network.paths.signals import Declined, Forward
from p2pfl.network.transport import Rejected
from p2pfl.types import PeerId

_CHUNK_BYTES = 1 << 18
_BAN_CHECK_INTERVAL_S = 1.0
_SLOW_SETUP_S = 1.5
# Probes on idle streams keep NAT mappings alive, and end the streams of a machine that has disappeared.
_KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 10, "TCP_KEEPALIVE": 10, "TCP_KEEPINTVL": 3, "TCP_KEEPCNT": 5}
_CLOSE_TIMEOUT_S = 5.0  # time for which a stream stays open after one direction has ended


class Forwarder:
    """The service that forwards streams for other members.

    Attributes:
        is_enabled: Whether requests are accepted.
        forwarded_bytes: The number of bytes forwarded so far.
    """

    def __init__(
        self,
        limits: TransportLimits,
        is_enabled: bool,
        is_banned: Callable[[PeerId], bool],
        on_rejected: Callable[[Rejected], None],
    ) -> None:
        self.is_enabled = is_enabled
        self.forwarded_bytes = 0
        self._limits = limits
        self._slots = SlotLimiter(limits.max_forwarded_streams, limits.max_forwarded_streams_per_peer)
        self._is_banned = is_banned
        self._on_rejected = on_rejected

    @property
    def stream_count(self) -> int:
        """The number of streams that are being opened or forwarded."""
        return self._slots.in_use

    async def forward(self, source: SignalLink, request: Forward, target: SignalLink | None) -> None:
        """Connect the sender of a request to the requested peer until either closes, or decline the request.

        Args:
            target: The link to the requested peer, or None if there is none.
        """
        with ExitStack() as stack:
            try:
                if target is None or self._is_banned(target.peer):
                    raise ConnectionRefusedError("it has no connection to that peer")
                stack.enter_context(self._slot(source))
                async with asyncio.timeout(source.timeout_s(self._limits) + extra_time_s(target.setup_s)):
                    # The target comes first, so that the source can ask another member if that fails. On slow paths,
                    # it comes last, because it closes a silent connection sooner than the source gives up a handshake.
                    is_slow = source.setup_s + target.setup_s > _SLOW_SETUP_S
                    far = None if is_slow else stack.enter_context(await target.open_stream())
                    near = stack.enter_context(await source.open_stream(request.ticket))
                    far = far or stack.enter_context(await target.open_stream())
            except OSError as error:  # includes TimeoutError
                reason = str(error) if type(error) is ConnectionRefusedError and not error.errno else "no answer"
                await asyncio.wait_for(source.send(Declined(request.ticket, reason)), source.timeout_s(self._limits))
                return
            await self._splice(near, far, (source.peer, target.peer))

    async def forward_guest(self, guest: socket.socket, target: SignalLink) -> None:
        """Connect a stranger who presented the guest ticket of `target` to that member, until either closes."""
        with (
            guest,
            self._slot(target),
            await asyncio.wait_for(target.open_stream(), target.timeout_s(self._limits)) as far,
        ):
            await self._splice(guest, far, (target.peer,))

    @contextmanager
    def _slot(self, link: SignalLink) -> Iterator[None]:
        """Count a stream against the limits of a member, or raise `ConnectionRefusedError` if it is not served."""
        if not self.is_enabled:
            raise ConnectionRefusedError("it does not forward")
        if (is_banned := self._is_banned(link.peer)) or not self._slots.try_acquire(link.peer):
            reason = "banned" if is_banned else "too many streams"
            self._on_rejected(Rejected("request", reason, link.websocket.remote, link.peer))
            raise ConnectionRefusedError(reason)
        try:
            yield
        finally:
            self._slots.release(link.peer)

    async def _splice(self, near: socket.socket, far: socket.socket, peers: tuple[PeerId, ...]) -> None:
        """Copy bytes in both directions until one side closes or one of `peers` is banned."""
        copies = [asyncio.create_task(self._copy(*pair)) for pair in ((near, far), (far, near))]
        try:
            while not any(map(self._is_banned, peers)):
                done, _ = await asyncio.wait(copies, timeout=_BAN_CHECK_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    await asyncio.wait(copies, timeout=_CLOSE_TIMEOUT_S)
                    return
        finally:
            for copy in copies:
                copy.cancel()
            await asyncio.wait(copies)

    async def _copy(self, source: socket.socket, destination: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):  # either side was reset or lost
            set_keepalive(source, _KEEPALIVE_OPTIONS)
            destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while chunk := await loop.sock_recv(source, _CHUNK_BYTES):
                await loop.sock_sendall(destination, chunk)
                self.forwarded_bytes += len(chunk)
                del chunk  # an idle stream holds no buffer
                await asyncio.sleep(0)  # neither call yields while data flows freely
        with suppress(OSError):
            destination.shutdown(socket.SHUT_WR)
