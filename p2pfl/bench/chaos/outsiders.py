"""Injects faults that only need network access to a peer: clients without the network key and a Byzantine member."""

import asyncio
import socket
import ssl
import threading
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import suppress
from typing import TypeAlias

from p2pfl.bench.chaos.byzantine_peer import run_byzantine_peer
from p2pfl.bench.chaos.guarantees import FaultRecord
from p2pfl.bench.chaos.plan import Injection
from p2pfl.bench.chaos.swarm import Swarm
from p2pfl.live.processes.pool import enter_namespace
from p2pfl.network.http.tls import TlsCredentials
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import KeyRing, NetworkKey

FaultSteps: TypeAlias = Generator[None]
_REQUEST_TIMEOUT_S = 3.0


def _probe_without_key(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    """Request a peer's status as an unauthorized client, and record a violation if the peer reveals anything.

    The clients use plain HTTP, TLS without a certificate, TLS 1.2, and the credentials of another network.
    """
    (target,) = injection.targets
    address = swarm.address(target)
    answered_clients: list[str] = []

    def probe() -> None:
        for client, context in _unauthorized_clients(swarm.key.tag):
            answer = _request_status(address, context, swarm.key.tag) if address is not None else b""
            record.evidence["tries"] += 1
            if b"200 OK" in answer.split(b"\r\n", 1)[0] or swarm.checker.names[target].encode() in answer:
                answered_clients.append(client)

    yield from _run_in_thread(swarm, target, probe)
    for client in answered_clients:
        swarm.checker.record_violation(
            "strangers are refused, and learn nothing",
            f"the peer answered an unauthorized request ({client})",
            swarm.now_s,
        )


def _unauthorized_clients(tag: str) -> Iterator[tuple[str, ssl.SSLContext | None]]:
    yield "plain HTTP", None
    no_certificate = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    no_certificate.check_hostname, no_certificate.verify_mode = False, ssl.CERT_NONE
    yield "TLS without a certificate", no_certificate
    tls_1_2 = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls_1_2.check_hostname, tls_1_2.verify_mode = False, ssl.CERT_NONE
    tls_1_2.maximum_version = ssl.TLSVersion.TLSv1_2
    yield "TLS 1.2", tls_1_2
    foreign_credentials = TlsCredentials(Identity(bytes(32)), KeyRing(NetworkKey("other", bytes(32))))
    (_, foreign), *_ = foreign_credentials.client_contexts()
    foreign.verify_mode = ssl.CERT_NONE
    yield "a member of another network", foreign


def _request_status(address: tuple[str, int], context: ssl.SSLContext | None, tag: str) -> bytes:
    """Send an HTTP status request to a peer and return the raw response, which is empty if the connection fails."""
    answer = b""
    with suppress(OSError), socket.create_connection(address, _REQUEST_TIMEOUT_S) as connection:
        stream = connection if context is None else context.wrap_socket(connection, server_hostname=tag)
        with stream:
            stream.sendall(b"GET /v1/status HTTP/1.1\r\nHost: peer\r\n\r\n")
            while chunk := stream.recv(4096):
                answer += chunk
    return answer


def _inject_byzantine_peer(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    """Connect a Byzantine peer with a valid network key to the target peer and send false and replayed messages."""
    (target,) = injection.targets
    address = swarm.address(target)
    victims = [
        process.peer
        for position in swarm.running_positions
        if (process := swarm.checker.current_process(position)).peer and position != target
    ]
    counts: Counter[str] = Counter()

    def send_messages() -> None:
        if address is not None:
            asyncio.run(run_byzantine_peer(f"{address[0]}:{address[1]}", swarm.key, victims, injection.seconds, counts))

    yield from _run_in_thread(swarm, target, send_messages)
    record.evidence.update(counts)


def _run_in_thread(swarm: Swarm, target: int, work: Callable[[], None]) -> FaultSteps:
    """Run `work` in a thread and yield until it finishes. With emulated hosts, use a host other than the target's."""

    def run_on_host() -> None:
        if swarm.hosts:
            enter_namespace(swarm.hosts[(target + 1) % len(swarm.hosts)].namespace)
        work()

    worker = threading.Thread(target=run_on_host, daemon=True)
    worker.start()
    while worker.is_alive():
        yield


EXTERNAL_INJECTORS: Mapping[str, Callable[[Swarm, Injection, FaultRecord], FaultSteps]] = {
    "stranger": _probe_without_key,
    "liar": _inject_byzantine_peer,
}
