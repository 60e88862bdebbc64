"""A mock port scanner that keeps silent, slow, half-open and garbage connections open to one test peer.

    python tests/support/scanner.py HOST PORT

Start it with `start_scanner`, on a host of the emulated internet. It prints a dot for every connection that it opens.
"""

import asyncio
import random
import ssl
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.support.namespaces import Host

CONNECTIONS_PER_KIND = 25
_RETRY_S = 0.5
_HALF_OPEN_PORTS = range(20000, 20000 + CONNECTIONS_PER_KIND)


def start_scanner(host: "Host", target: "Host", port: int) -> Callable[[], int]:
    """Run a scanner on `host`, and return a function that stops it and returns how many connections it opened."""
    # The host never sees the answers to some of its connection requests, so these stay half-open at the target.
    ports = f"{_HALF_OPEN_PORTS[0]}-{_HALF_OPEN_PORTS[-1]}"
    chain = f"chain replies {{ type filter hook input priority -1; tcp dport {ports} drop; }}"
    host.run("nft", f"table ip scanner {{ {chain}; }}")
    process = host.start([sys.executable, "-I", __file__, target.address, str(port)], stdout=subprocess.PIPE)

    def stop() -> int:
        process.kill()
        return len(process.communicate()[0])

    return stop


def _client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, False, "example.org").do_handshake()
    return outgoing.read()


async def _stay_silent(writer: asyncio.StreamWriter) -> None:
    pass


async def _trickle_handshake(writer: asyncio.StreamWriter) -> None:
    for byte in _client_hello():
        writer.write(bytes([byte]))
        await writer.drain()
        await asyncio.sleep(0.5)


async def _send_garbage(writer: asyncio.StreamWriter) -> None:
    noise = random.randbytes(random.choice((1, 32, 5000)))
    writer.write(random.choice((noise, b"\x16\x03\x01" + noise, b"GET / HTTP/1.1\r\n\r\n", b"SSH-2.0-mock\r\n")))


async def _repeat(
    host: str, port: int, behave: Callable[[asyncio.StreamWriter], Awaitable[None]], local_port: int = 0
) -> None:
    while True:
        await asyncio.sleep(random.uniform(0, 2 * _RETRY_S))
        with suppress(OSError):
            async with asyncio.timeout(3):
                reader, writer = await asyncio.open_connection(host, port, local_addr=("0.0.0.0", local_port))
            print(".", end="", flush=True)
            try:
                await behave(writer)
                await reader.read()  # until the peer closes the connection
            finally:
                writer.transport.abort()


async def _scan(host: str, port: int) -> None:
    kinds = (_stay_silent, _trickle_handshake, _send_garbage) * CONNECTIONS_PER_KIND
    await asyncio.gather(
        *(_repeat(host, port, kind) for kind in kinds),
        *(_repeat(host, port, _stay_silent, local_port) for local_port in _HALF_OPEN_PORTS),
    )


if __name__ == "__main__":
    asyncio.run(_scan(sys.argv[1], int(sys.argv[2])))
