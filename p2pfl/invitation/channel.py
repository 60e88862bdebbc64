"""Carries the messages of an invitation between two machines that do not trust each other yet.

The joining machine has no certificate for the network. Each side therefore creates a temporary certificate, issued by a
certificate authority whose key is public. These certificates do not authenticate either side. They hide the messages
from other hosts on the LAN, and the key exchange is bound to them so that a man in the middle cannot forward it.

Each message is sent a fixed time after the previous one was received, which prevents timing attacks.
"""

import asyncio
import math
import re
import secrets
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.serialization import Encoding

from p2pfl.errors import ProtocolError
from p2pfl.network.http.tls import TlsCredentials, create_peer_certificate
from p2pfl.trust.identity import SECRET_BYTES, Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey

INVITATION_PORTS = range(7471, 7476)  # the first free port is used; 7470 stays free for a peer that starts later
EXCHANGE_TIMEOUT_S = 20.0  # time allowed for the entire message exchange
KEY_NOT_STORED = b"not stored"  # the last message of a machine that keeps another key for the same network name
_REPLY_DELAY_S = 0.25  # reply delay, far longer than the computation; a busy machine waits for a multiple of it
_CLOSE_TIMEOUT_S = 1.0
_MAX_MESSAGE_BYTES = 1 << 15  # maximum size of a message
_WELL_KNOWN_KEY = NetworkKey("invitation", bytes(32))  # a publicly known key


@dataclass(frozen=True)
class InvitationCertificate:
    """A temporary TLS certificate and private key for one side of an invitation."""

    _identity: Identity = field(default_factory=lambda: Identity(secrets.token_bytes(SECRET_BYTES)), repr=False)

    @property
    def der_bytes(self) -> bytes:
        """The DER-encoded certificate that is presented to the remote side."""
        return create_peer_certificate(self._identity, _WELL_KNOWN_KEY).public_bytes(Encoding.DER)

    def credentials(self) -> TlsCredentials:
        """Return the TLS credentials that present this certificate."""
        return TlsCredentials(self._identity, KeyRing(_WELL_KNOWN_KEY))


class InvitationChannel:
    """A TLS connection that carries the length-prefixed messages of an invitation."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, certificate: InvitationCertificate
    ) -> None:
        """Wrap a connection whose TLS handshake has completed."""
        self.local_certificate = certificate.der_bytes
        self.remote_certificate: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True) or b""
        self._reader = reader
        self._writer = writer
        self._last_received_at = asyncio.get_running_loop().time()

    async def receive(self) -> bytes:
        """Wait for the next message and return it.

        Raises:
            EOFError: If the remote side closed the connection.
            OSError: If the connection failed.
            ProtocolError: If the message is too long.
        """
        length = int.from_bytes(await self._reader.readexactly(4), "big")
        if length > _MAX_MESSAGE_BYTES:
            raise ProtocolError("message too long")
        message = await self._reader.readexactly(length)
        self._last_received_at = asyncio.get_running_loop().time()
        return message

    async def send(self, message: bytes) -> None:
        """Send a message after a fixed delay since the last received message, to prevent timing attacks.

        Raises:
            OSError: If the connection failed.
        """
        loop = asyncio.get_running_loop()
        intervals = math.floor((loop.time() - self._last_received_at) / _REPLY_DELAY_S) + 1
        await asyncio.sleep(self._last_received_at + intervals * _REPLY_DELAY_S - loop.time())
        self._writer.write(len(message).to_bytes(4, "big") + message)
        await self._writer.drain()

    async def send_number(self, number: int) -> None:
        """Send the invitation number as the first message, so that a code is never tried on the wrong invitation.

        Raises:
            OSError: If the connection failed.
        """
        await self.send(f"p2pfl invitation {number}".encode())

    async def receive_number(self) -> int:
        """Receive and return the invitation number. The exceptions are the same as for `receive`."""
        match = re.fullmatch(rb"p2pfl invitation ([1-9][0-9]?)", await self.receive())
        if match is None:
            raise ProtocolError("malformed message", "expected an invitation number as the first message")
        return int(match[1])

    async def close(self) -> None:
        """Flush and close the connection, aborting it if this takes longer than one second."""
        self._writer.close()
        try:
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                await self._writer.wait_closed()
        except OSError:  # includes TimeoutError
            self._writer.transport.abort()
