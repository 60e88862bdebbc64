"""Measures the overhead of mutual TLS for large models, small models and new connections.

Large transfers are compared with a raw mutual-TLS socket. All variants alternate between the same two processes in one
run. Data flows in one direction at a time, so that each process can have a CPU core to itself.
"""

import asyncio
import hashlib
import socket
import ssl
import threading
from collections.abc import Awaitable
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from typing import Any

from p2pfl.bench.harness.children import run_children
from p2pfl.bench.harness.peers import body_service, make_credentials
from p2pfl.bench.harness.repetitions import Measurements

_PORT = 17670  # first of three consecutive ports
_CHUNK_BYTES = 1 << 20
_SMALL_MODEL_BYTES = 400_000  # size in bytes of a small MNIST model
_SECRET = b"a key of this measurement alone!"
_PAUSE_S = 0.01  # pause between small transfers, which simulates training
TITLES = {  # row labels of the `p2pfl bench tls` table
    "model_mb": "model size (MB)",
    "tls_gb_per_s": "p2pfl throughput over mutual TLS (GB/s)",
    "raw_tls_gb_per_s": "raw socket throughput over mutual TLS (GB/s)",
    "ratio": "ratio of p2pfl to raw socket throughput",
    "plain_gb_per_s": "p2pfl throughput without encryption (GB/s)",
    "sha256_gb_per_s": "SHA-256 throughput, measured separately (GB/s)",
    "connect_ms": "time to connect and exchange one message over TLS (ms)",
    "connect_plain_ms": "time to connect and exchange one message without encryption (ms)",
    "small_ms": "time to fetch a 400 kB model on a reused TLS connection (ms)",
    "small_plain_ms": "time to fetch a 400 kB model without encryption (ms)",
}


def measure(model_mb: int = 200, repeats: int = 5, small_count: int = 40, connection_count: int = 40) -> dict[str, Any]:
    """Measure the median transfer throughput and connection latency with and without TLS.

    The "ratio" entry compares p2pfl's throughput for a model of `model_mb` MB with that of a raw TLS socket, per
    repetition. Hashing is timed separately. "connect_ms" is the time to open a control connection and exchange one
    message. "small_ms" is the time to fetch a 400 kB model on a reused connection.

    Args:
        small_count: Number of small models to fetch in each mode.
        connection_count: Number of control connections to open in each mode.
    """
    server_results, client_results = run_children(_child_main, 2, model_mb, repeats, small_count, connection_count)
    size, timings = client_results["bytes"] / 1e9, Measurements(client_results["took"])
    median = timings.medians()
    return {
        "model_mb": client_results["bytes"] / 1e6,
        "raw_tls_gb_per_s": size / median["raw_s"],
        "tls_gb_per_s": size / median["tls_s"],
        **timings.compare("raw_s", "tls_s"),
        "plain_gb_per_s": size / median["plain_s"],
        "sha256_gb_per_s": size / median["sha256_s"],
        "cipher": client_results["cipher"],
        "connect_ms": 1e3 * median["connect_s"],
        "connect_plain_ms": 1e3 * median["connect_plain_s"],
        "small_ms": 1e3 * median["small_s"],
        "small_plain_ms": 1e3 * median["small_plain_s"],
        "small_bodies": server_results["small_bodies"],
        "small_connections": server_results["small_connections"],
    }


def _child_main(
    index: int, barrier: Barrier, pipe: Connection, model_mb: int, repeats: int, small_count: int, connection_count: int
) -> None:
    size = model_mb * 1_000_000
    run = (
        _run_server(barrier, size) if index == 0 else _run_client(barrier, size, repeats, small_count, connection_count)
    )
    pipe.send(asyncio.run(run))


async def _run_server(barrier: Barrier, size: int) -> dict[str, Any]:
    import numpy as np

    from p2pfl.errors import LinkClosed
    from p2pfl.network.http.transport import HttpTransport
    from p2pfl.network.transport import Body, Link, TransportHandlers, body_from_blocks

    model = np.random.default_rng(0).integers(0, 256, size, dtype=np.uint8).data
    sent: list[int] = []

    async def echo(link: Link) -> None:
        try:
            while True:
                await link.send(await link.receive())
        except LinkClosed:
            return

    def body(token: str, peer: str) -> Body:
        return body_from_blocks(model[: int(token)])

    service = TransportHandlers(echo, body, lambda token, peer, count: sent.append(count), lambda: b"{}")
    encrypted = HttpTransport(("127.0.0.1",), _PORT, credentials=make_credentials(0, _SECRET))
    plain = HttpTransport(("127.0.0.1",), _PORT + 1)
    # listen now, because the client may connect before the thread starts
    listener = socket.create_server(("127.0.0.1", _PORT + 2))
    raw_thread = threading.Thread(target=_serve_raw, args=(listener, model))
    async with encrypted.serve(service), plain.serve(service):
        raw_thread.start()
        await asyncio.to_thread(barrier.wait)  # all servers are listening
        await asyncio.to_thread(barrier.wait)  # the small transfers start
        sent.clear()
        before = encrypted.admitted_count
        await asyncio.to_thread(barrier.wait)  # the client has finished measuring
        return {"small_bodies": len(sent) // 2, "small_connections": encrypted.admitted_count - before}


def _serve_raw(listener: socket.socket, model: memoryview) -> None:
    """Send the model to each client over a raw TLS socket, until a client disconnects without sending a request."""
    credentials = make_credentials(0, _SECRET)
    with listener:
        while True:
            connection, _ = listener.accept()
            with credentials.server_context.wrap_socket(connection, server_side=True) as tls:
                if not tls.recv(1):
                    return
                for offset in range(0, len(model), _CHUNK_BYTES):
                    tls.sendall(model[offset : offset + _CHUNK_BYTES])


def _connect_raw() -> ssl.SSLSocket:
    tag, context = make_credentials(1, _SECRET).client_contexts()[0]
    connection = socket.create_connection(("127.0.0.1", _PORT + 2))
    tls: ssl.SSLSocket = context.wrap_socket(connection, server_hostname=tag)
    return tls


def _fetch_raw(buffer: memoryview, ciphers: set[str]) -> None:
    with _connect_raw() as tls:
        tls.sendall(b"?")
        position = 0
        while position < len(buffer):
            position += tls.recv_into(buffer[position : position + _CHUNK_BYTES])
        ciphers.add((tls.cipher() or ("",))[0])


async def _run_client(
    barrier: Barrier, size: int, repeats: int, small_count: int, connection_count: int
) -> dict[str, Any]:
    """Time transfers and new connections with and without TLS, in step with the server through `barrier`."""
    import numpy as np

    from p2pfl.network.http.transport import HttpTransport

    timings = Measurements()
    ciphers: set[str] = set()
    service = body_service()
    encrypted = HttpTransport(("127.0.0.1",), 0, credentials=make_credentials(1, _SECRET))
    plain = HttpTransport(("127.0.0.1",), 0)
    tls_address, plain_address = f"127.0.0.1:{_PORT}", f"127.0.0.1:{_PORT + 1}"
    buffer = np.zeros(size, dtype=np.uint8)

    def fetch(transport: HttpTransport, address: str, count: int) -> Awaitable[None]:
        return transport.fetch(address, str(count), "bench", buffer.data[:count])

    async def time_connections(transport: HttpTransport, address: str, times: int, name: str) -> None:
        for _ in range(times):
            with timings.timing(name):
                link = await transport.connect(address)
                await link.send(b"hello")
                await link.receive()
            await link.close("measured")

    async with encrypted.serve(service), plain.serve(service):
        await asyncio.to_thread(barrier.wait)

        # Large transfers of `size` bytes, and new connections.
        for turn in range(repeats + 1):
            with timings.timing("raw_s"):
                await asyncio.to_thread(_fetch_raw, buffer.data, ciphers)
            with timings.timing("tls_s"):
                await fetch(encrypted, tls_address, size)
            with timings.timing("plain_s"):
                await fetch(plain, plain_address, size)
            with timings.timing("sha256_s"):
                await asyncio.to_thread(lambda: hashlib.sha256(buffer.data).digest())
            await time_connections(encrypted, tls_address, connection_count // repeats, "connect_s")
            await time_connections(plain, plain_address, connection_count // repeats, "connect_plain_s")
            if not turn:  # discard the first repetition, which includes page faults
                timings.clear()
        await asyncio.to_thread(barrier.wait)

        # Transfers of a small model.
        for _ in range(small_count):
            with timings.timing("small_s"):
                await fetch(encrypted, tls_address, _SMALL_MODEL_BYTES)
            with timings.timing("small_plain_s"):
                await fetch(plain, plain_address, _SMALL_MODEL_BYTES)
            await asyncio.sleep(_PAUSE_S)
    await asyncio.to_thread(lambda: _connect_raw().close())
    await asyncio.to_thread(barrier.wait)
    return {"took": timings, "bytes": size, "cipher": ciphers.pop()}
