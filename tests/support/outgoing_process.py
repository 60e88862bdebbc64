"""Tries every kind of outgoing connection from a network namespace, and prints the addresses that respond."""

import asyncio
import json
import sys
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any

from p2pfl.errors import FetchError, Unreachable
from p2pfl.live.access.discovery import lan_transport
from p2pfl.network.http.transport import fetch_status
from p2pfl.network.paths.body_fetcher import fetch_from_any
from p2pfl.network.paths.dialing import connect_to_any
from tests.support.dialing_process import _credentials, _service


async def probe_addresses(interface: str | None, addresses: list[str]) -> None:
    """Try to connect, download a body and request the status at each address."""
    credentials = _credentials()
    transport = lan_transport(interface, 0, credentials)
    answered = []

    async def connect(address: str) -> None:
        link = await connect_to_any(transport, [address], timeout_s=2.0)
        await link.close("done")
        answered.append(address)

    async def connect_directly(address: str) -> None:
        """Connect directly, like a caller that does not filter the addresses first."""
        link = await transport.connect(address)
        await link.close("done")

    async def fetch(address: str) -> None:
        await fetch_from_any(transport, [address], "token", "me", memoryview(bytearray(8)), "")

    async def attempt(request: Awaitable[Any]) -> None:
        with suppress(Unreachable, FetchError, TimeoutError):
            async with asyncio.timeout(3.0):
                await request

    async with transport.serve(_service()):
        for address in addresses:
            requests = (connect(address), connect_directly(address), fetch(address))
            await asyncio.gather(*map(attempt, (*requests, fetch_status(address, 2.0, credentials, interface))))
    print(json.dumps(answered))


if __name__ == "__main__":
    asyncio.run(probe_addresses(sys.argv[1] or None, sys.argv[2:]))
