"""Measures the overhead of encryption on round time and handshake time, compared with --insecure."""

import asyncio
import os
import statistics
import time
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from typing import Any

from p2pfl.bench.harness.children import run_children
from p2pfl.bench.harness.peers import (
    body_service,
    build_peer,
    count_samples,
    make_credentials,
    make_learner_builder,
    ring_settings,
    run_timed_peer,
)
from p2pfl.bench.harness.repetitions import alternating_order, medians_by_repetition
from p2pfl.errors import LinkClosed

MODEL = "mlp"  # the default model, a 784-100-10 MLP for MNIST
_PORT = 17970  # port of the TLS peer; the unencrypted peer uses the next port
_INCARNATION_STEP = 1 << 16  # incarnation increment that makes each connection look like a restart of the client
TITLES = {  # row labels of the `p2pfl bench trust` table
    "round_s": "median round time with encryption (s)",
    "insecure_round_s": "median round time with --insecure (s)",
    "ratio": "ratio of round time with and without encryption (target: at most 1.1)",
    "cpu_ratio": "ratio of CPU time per peer with and without encryption",
    "hello_ms": "median connection handshake time with encryption (ms; target: at most 50)",
    "insecure_hello_ms": "median connection handshake time with --insecure (ms)",
}


def measure(peers: int = 4, rounds: int = 12, turns: int = 6, hellos: int = 40) -> dict[str, Any]:
    """Measure the median round time (s) and connection handshake time (ms) with and without encryption.

    The same processes on loopback run both variants in alternating order, so that a change in machine load favors
    neither. The "ratio" entry is the median round time ratio over the repetitions. "cpu_ratio" is the same ratio for a
    peer's CPU time, which is less sensitive to other programs.
    """
    secret = os.urandom(32)
    results = run_children(_peer_main, peers, peers, rounds, turns, secret)
    timings = medians_by_repetition(result["turns"] for result in results)
    medians = timings.medians()
    _, handshake_times = run_children(_handshake_main, 2, hellos, secret)
    return {
        "peers": peers,
        "topology": "ring",
        "model": MODEL,
        "samples": results[0]["samples"],
        "turns": turns,
        "round_s": medians["encrypted_round_s"],
        "insecure_round_s": medians["insecure_round_s"],
        **timings.compare("encrypted_round_s", "insecure_round_s"),
        "cpu_s": medians["encrypted_cpu_s"],
        "insecure_cpu_s": medians["insecure_cpu_s"],
        "cpu_ratio": statistics.median(timings.ratios("encrypted_cpu_s", "insecure_cpu_s")),
        "hellos": hellos,
        "hello_ms": 1e3 * statistics.median(handshake_times["encrypted"]),
        "insecure_hello_ms": 1e3 * statistics.median(handshake_times["insecure"]),
    }


def _peer_main(
    index: int, barrier: Barrier, pipe: Connection, peers: int, rounds: int, turns: int, secret: bytes
) -> None:
    builder = make_learner_builder(index, peers)
    settings = ring_settings(MODEL, peers, rounds)
    timings: list[dict[str, list[float]]] = [{} for _ in range(turns)]
    for turn in range(turns):
        for step, mode in enumerate(alternating_order(("encrypted", "insecure"), turn)):
            barrier.wait()
            ring = run_timed_peer(
                index, peers, 2 * turn + step, builder, settings, secret if mode == "encrypted" else b""
            )
            timings[turn] |= {f"{mode}_{name}": values for name, values in ring.items()}
    pipe.send({"turns": timings, "samples": count_samples(builder)})


def _handshake_main(index: int, barrier: Barrier, pipe: Connection, hellos: int, secret: bytes) -> None:
    pipe.send(
        asyncio.run(_accept_handshakes(barrier, secret) if index == 0 else _time_handshakes(barrier, hellos, secret))
    )


async def _accept_handshakes(barrier: Barrier, secret: bytes) -> dict[str, Any]:
    """Run an encrypted and an unencrypted peer that accept connections until the client has finished measuring."""
    from p2pfl.events import Listening, RunEvent
    from p2pfl.learning.training.learner_builder import LearnerBuilder

    listening: asyncio.Queue[Listening] = asyncio.Queue()

    def record_listening(event: RunEvent) -> None:
        if isinstance(event, Listening):
            listening.put_nowait(event)

    peers = []
    for offset, peer_secret in enumerate((secret, b"")):
        builder = LearnerBuilder(part=(1, 4), seat="0")
        peer = build_peer(0, 1, 0, builder, secret=peer_secret, port=_PORT + offset, sinks=(record_listening,))
        peer.request_settings(model=MODEL, min_peers=4)
        peers.append(peer)
    async with asyncio.TaskGroup() as group:  # a peer that fails to start aborts the benchmark
        for peer in peers:
            group.create_task(peer.run())
        for _ in peers:
            await listening.get()
        await asyncio.to_thread(barrier.wait)
        await asyncio.to_thread(barrier.wait)
        for peer in peers:
            peer.stop()
    return {}


async def _time_handshakes(barrier: Barrier, hellos: int, secret: bytes) -> dict[str, Any]:
    """Time `hellos` connection handshakes in each mode, alternating between encrypted and unencrypted."""
    from p2pfl.network.http.transport import HttpTransport
    from p2pfl.trust.identity import Identity

    identity = Identity(b"\x02" * 32)
    credentials_by_mode = {"encrypted": make_credentials(1, secret), "insecure": None}
    service = body_service()
    timings: dict[str, list[float]] = {mode: [] for mode in credentials_by_mode}
    transports = {
        mode: HttpTransport(("127.0.0.1",), 0, credentials=credentials)
        for mode, credentials in credentials_by_mode.items()
    }
    await asyncio.to_thread(barrier.wait)
    async with transports["encrypted"].serve(service), transports["insecure"].serve(service):
        for number in range(hellos + 1):
            for offset, (mode, transport) in enumerate(transports.items()):
                seconds = await _time_handshake(
                    transport, f"127.0.0.1:{_PORT + offset}", identity, (number + 1) * _INCARNATION_STEP
                )
                if number:  # discard the first handshake, which triggers imports
                    timings[mode].append(seconds)
    await asyncio.to_thread(barrier.wait)
    return timings


async def _time_handshake(transport: Any, address: str, identity: Any, incarnation: int) -> float:
    """Connect to a peer and return the seconds until its hello message is verified and it has answered a ping."""
    from p2pfl.protocol.membership.records import RecordVerifier, sign_record
    from p2pfl.protocol.messages import PROTOCOL_VERSIONS, Ack, Goodbye, Hello, MemberRecord, Ping, decode, encode

    record = MemberRecord(identity.peer, "1", "caller", transport.addresses, incarnation)
    start_time = time.perf_counter()
    link = await transport.connect(address)
    signed_record = sign_record(record, "bench", identity)
    await link.send(encode(Hello(PROTOCOL_VERSIONS, "bench", f"{incarnation:026d}", signed_record, 1 << 40, {})))
    await link.send(encode(Ping(1)))
    verifier = RecordVerifier("bench")
    got_hello = False
    got_ack = False
    while not (got_hello and got_ack):
        message = decode(await link.receive())
        if isinstance(message, Hello):
            verifier.verify(message.me)
            got_hello = True
        elif isinstance(message, Ack):
            got_ack = True
    seconds = time.perf_counter() - start_time
    departure_record = MemberRecord(identity.peer, "1", "caller", transport.addresses, incarnation, "left", until=0)
    await link.send(encode(Goodbye(sign_record(departure_record, "bench", identity))))
    with suppress(LinkClosed):  # until the peer has closed this link, it would take the next one for a duplicate
        while True:
            await link.receive()
    await link.close("measured")
    return seconds
