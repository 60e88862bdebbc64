"""Implements the HTTP client of the relay server, with a size limit on every response."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus

import aiohttp

from p2pfl.errors import NetworkError, ProtocolError, UsageError
from p2pfl.network.addresses.host_port import join_address, split_address
from p2pfl.network.limits import TransportLimits
from p2pfl.printable import printable, without_period
from p2pfl.privacy.aggregation.homomorphic import MAX_MEMBERS
from p2pfl.privacy.provenance import MAX_PROVENANCE_BYTES
from p2pfl.relay.messages import (
    RoundStatus,
    SignedItem,
    authorization_header,
    card_path,
    decode,
    opening_path,
    provenance_path,
    share_path,
)

_MAX_CARDS_BYTES = MAX_MEMBERS << 10
_MAX_STATUS_BYTES = 1 << 19
_MAX_ERROR_BYTES = 300  # bytes read from the body of an error response


class RelayClient:
    """An HTTP client for one group on a relay server. Request failures raise a one-line `NetworkError`."""

    def __init__(self, session: aiohttp.ClientSession, address: str, group: str, limits: TransportLimits) -> None:
        """Wrap an open HTTP session. Use `open_relay_client` instead of calling this directly."""
        self._session = session
        self._address = address
        self._group = group
        self._limits = limits
        self.bytes_sent = 0  # total size of the request bodies in bytes
        self.bytes_received = 0

    async def get_cards(self) -> list[SignedItem]:
        return decode(await self._get("", _MAX_CARDS_BYTES) or b"", list[SignedItem])

    async def get_status(self, round_number: int) -> RoundStatus:
        return decode(await self._get(f"/rounds/{round_number}", _MAX_STATUS_BYTES) or b"", RoundStatus)

    async def get_sum(self, round_number: int, max_bytes: int) -> bytes:
        """Download the encrypted sum of a round's models, or raise `ProtocolError` if the sum is incomplete."""
        body = await self._get(f"/rounds/{round_number}/sum", max_bytes)
        if body is None:
            raise ProtocolError("no sum")
        return body

    async def put_card(self, peer: bytes, card: SignedItem) -> None:
        await self._put(card_path(self._group, peer), card)

    async def put_opening(self, round_number: int, opening: SignedItem) -> None:
        """Upload the record that opens a round. This has no effect if another member has already opened it."""
        await self._put(opening_path(self._group, round_number), opening)

    async def put_share(self, round_number: int, peer: bytes, share: SignedItem) -> None:
        """Upload an encrypted model, which the relay adds to the round's sum."""
        await self._put(share_path(self._group, round_number, peer), share)

    async def put_provenance(self, round_number: int, item: SignedItem) -> None:
        """Upload the provenance of a model."""
        await self._put(provenance_path(self._group, round_number, item.signer), item)

    async def get_provenance(self, round_number: int, num_members: int) -> list[SignedItem]:
        body = await self._get(f"/rounds/{round_number}/provenance", num_members * MAX_PROVENANCE_BYTES)
        return [] if body is None else decode(body, list[SignedItem])

    async def _get(self, path: str, max_bytes: int) -> bytes | None:
        """Send a GET request and return the size-limited response body, or None if the status is 404."""
        async with (
            self._translate_errors(max_bytes),
            self._session.get(self._url(f"{self._group}{path}"), allow_redirects=False) as response,
        ):
            if response.status == HTTPStatus.NOT_FOUND:
                return None
            await self._raise_for_status(response)
            if "Content-Encoding" in response.headers or not 0 <= (response.content_length or 0) <= max_bytes:
                raise ProtocolError("another size", f"the response has {response.content_length} bytes")
            body = bytearray()
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > max_bytes:
                    raise ProtocolError("another size", f"the response exceeds {max_bytes} bytes")
            self.bytes_received += len(body)
            return bytes(body)

    async def _put(self, path: str, item: SignedItem) -> None:
        async with (
            self._translate_errors(len(item.body)),
            self._session.put(
                self._url(path),
                data=item.body,
                headers={"Authorization": authorization_header(item)},
                expect100=True,  # send the body only after the relay has accepted the headers
                allow_redirects=False,
            ) as response,
        ):
            await self._raise_for_status(response)
            self.bytes_sent += len(item.body)

    async def _raise_for_status(self, response: aiohttp.ClientResponse) -> None:
        if response.status != HTTPStatus.OK:
            message = (await response.content.read(_MAX_ERROR_BYTES)).decode(errors="replace").strip()
            raise NetworkError(
                f"the relay at {self._address} rejected the request: {printable(message) or response.status}"
            )

    def _url(self, path: str) -> str:
        return f"http://{self._address}/v1/{path}"

    @asynccontextmanager
    async def _translate_errors(self, length: int) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self._limits.stall_s + length / self._limits.min_bytes_per_s):
                yield
        except aiohttp.ClientConnectorError as error:
            cause = error.os_error
            reason = cause.strerror or str(error)
            hint = ""
            if isinstance(cause, ConnectionRefusedError):
                reason = "Connection refused"
                hint = ". To start a relay on that machine, run: p2pfl relay"
            elif os.name == "posix" and (error_code := cause.errno or 0) > 0:  # negative for an unknown host name
                reason = os.strerror(error_code)  # asyncio's own text omits the cause
            raise NetworkError(f"cannot reach the relay at {self._address} ({reason}){hint}") from error
        except TimeoutError as error:
            raise NetworkError(f"the request to the relay at {self._address} timed out. Try again later.") from error
        except (aiohttp.ClientError, OSError) as error:
            raise NetworkError(
                f"the connection to the relay at {self._address} was interrupted ({without_period(error)}). Try again."
            ) from error


@asynccontextmanager
async def open_relay_client(
    address: str, group: str, limits: TransportLimits | None = None
) -> AsyncIterator[RelayClient]:
    """Yield a client for the relay server at `address`, or raise `UsageError` if the address is malformed."""
    limits = limits or TransportLimits()
    address = parse_relay_address(address)
    async with aiohttp.ClientSession(
        auto_decompress=False,
        connector=aiohttp.TCPConnector(force_close=True),  # encryption causes long pauses between requests
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=limits.connect_s, sock_read=limits.stall_s),
    ) as session:
        yield RelayClient(session, address, group, limits)


def parse_relay_address(address: str) -> str:
    """Normalize a relay's host:port address for use in a URL, or raise `UsageError` if it is malformed."""
    try:
        return join_address(*split_address(address))
    except ValueError as error:
        raise UsageError(f"invalid value for --at: {error}") from error
