"""Defines the transport interface, through which peers exchange control messages and download large bodies.

A body is a binary payload, such as a model, that is identified by a token. A transport only handles bytes and
addresses. It does not interpret messages or models.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol

from p2pfl.events import Refusal
from p2pfl.types import PeerId

PIECE_BYTES = 1 << 20
BANNED_STATUS = 403  # HTTP status of every response to a banned peer


@dataclass(frozen=True)
class Body:
    """A large binary payload, such as a model, that is generated in pieces while it is being sent."""

    length: int
    pieces: Callable[[], Iterator[memoryview]]
    is_expensive: bool = False  # whether generating a piece is slow enough to need a worker thread
    phase: int | None = None  # bodies with a lower number are more urgent; None for a body that has no such order


def body_from_blocks(*blocks: memoryview) -> Body:
    """Create a `Body` (a payload to send) from consecutive blocks of memory, without copying them."""

    def pieces() -> Iterator[memoryview]:
        for block in blocks:
            for start in range(0, block.nbytes, PIECE_BYTES):
                yield block[start : start + PIECE_BYTES]

    return Body(sum(block.nbytes for block in blocks), pieces)


class Link(Protocol):
    """The interface of a control connection, which carries messages between two peers."""

    @property
    def remote(self) -> str:
        """The address of the remote end, or "" if it is unknown.

        The address is used in logs, and as a last resort for downloads.
        """
        ...

    @property
    def authenticated_peer(self) -> PeerId:
        """The authenticated peer ID of the remote end, or "" if the connection is not encrypted."""
        ...

    async def send(self, data: bytes) -> None:
        """Send one message to the remote peer, or raise `LinkClosed` if the connection is closed."""
        ...

    async def receive(self) -> bytes:
        """Wait for the next message and return it, or raise `LinkClosed` with the reason if the connection closes."""
        ...

    async def close(self, reason: str) -> None:
        """Close the connection cleanly, so that messages already sent are still delivered."""
        ...


@dataclass(frozen=True)
class Rejected:
    """A record of an incoming connection or request that the transport rejected.

    `reason` is one of the fixed reason codes in `p2pfl.reasons`.
    """

    kind: str  # "connection", "request" or "body"
    reason: str
    remote: str = ""
    peer: PeerId = ""  # empty if the peer is not authenticated
    detail: str = ""

    def to_event(self, local_peer: PeerId) -> Refusal:
        """Convert this rejection to a `Refusal` event reported by the local peer `local_peer`."""
        return Refusal(
            peer=local_peer, what=self.kind, reason=self.reason, other=self.peer, remote=self.remote, detail=self.detail
        )


def ignore_rejection(_: Rejected) -> None:
    """Ignore a rejected connection or request, as the default callback."""


@dataclass(frozen=True)
class TransportHandlers:
    """The callbacks with which a transport handles connections and requests from other peers."""

    accept: Callable[[Link], Awaitable[None]]  # handles an incoming control connection until it closes
    get_body: Callable[[str, str], Body | None]  # returns the body for a token and requesting peer, or None
    on_sent: Callable[[str, str, int], None]  # called with token, peer and byte count after a complete upload
    get_status: Callable[[], bytes]  # returns the status of the local peer as JSON
    on_rejected: Callable[[Rejected], None] = ignore_rejection
    on_found: Callable[[PeerId, tuple[str, ...]], None] | None = None  # receives peers that a forwarder reports


class Transport(Protocol):
    """The interface of a transport, which opens connections to other peers and accepts connections from them."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses (host:port) at which other peers can reach the local peer while it is serving."""
        ...

    def serve(self, service: TransportHandlers) -> AbstractAsyncContextManager[None]:
        """Return a context manager that serves incoming connections and closes all connections on exit."""
        ...

    async def connect(self, address: str) -> Link:
        """Open a control connection to the peer at `address`, or raise `Unreachable` on failure."""
        ...

    async def fetch(self, address: str, token: str, peer: str, into: memoryview, owner: PeerId = "") -> None:
        """Download a body from another peer into a buffer of the same length.

        Args:
            address: Address of the peer that serves the body, as host:port.
            token: Identifier of the body.
            peer: ID of the local peer.
            into: Destination buffer.
            owner: ID of the peer that must answer, or "" to accept any peer. With encryption, the peer is authenticated
                before any data is read.

        Raises:
            FetchError: The download failed. The reason is `wrong peer` if a different peer answered.
        """
        ...
