"""Accepts or opens connections, as a script that runs in a network namespace.

`serve` listens on all interfaces of the host. `dial ADDRESS…` prints which of the addresses it connected to.
"""

import asyncio
import json
import os
import sys
import time

from p2pfl.errors import LinkClosed, Unreachable
from p2pfl.network.addresses.interfaces import listening_hosts
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.network.http.transport import HttpTransport
from p2pfl.network.paths.dialing import connect_to_any
from p2pfl.network.transport import Link, TransportHandlers
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey

PORT = 7700


async def serve() -> None:
    """Accept connections until standard input is closed."""
    transport = HttpTransport(listening_hosts(), PORT, credentials=_credentials())
    async with transport.serve(_service()):
        print(json.dumps({"listening": transport.port}), flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def dial(addresses: list[str]) -> None:
    """Connect to the first address that responds, and print the outcome and the elapsed time as JSON."""
    transport = HttpTransport(("127.0.0.1",), None, credentials=_credentials())
    async with transport.serve(_service()):
        start_time = time.monotonic()
        try:
            link = await connect_to_any(transport, addresses)
        except Unreachable as error:
            print(json.dumps({"failed": str(error), "refused": error.refused, "took_s": time.monotonic() - start_time}))
            return
        print(
            json.dumps(
                {"remote": link.remote, "proven": link.authenticated_peer, "took_s": time.monotonic() - start_time}
            )
        )
        await link.close("done")


def _credentials() -> TlsCredentials:
    """Create credentials for the test network, with a new random identity."""
    return TlsCredentials(Identity(os.urandom(32)), KeyRing(NetworkKey("dialing", bytes(32))))


def _service() -> TransportHandlers:
    async def accept(link: Link) -> None:
        try:
            while True:
                await link.receive()
        except LinkClosed:
            return

    return TransportHandlers(accept, lambda token, peer: None, lambda token, peer, count: None, lambda: b"{}")


if __name__ == "__main__":
    asyncio.run(serve() if sys.argv[1] == "serve" else dial(sys.argv[2:]))
