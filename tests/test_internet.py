"""Tests that the emulated internet really blocks, translates, delays, loses and forgets what it claims to."""

import socket
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from p2pfl.live.processes.pool import enter_namespace
from tests.support.internet import PROXY_PASSWORD, PROXY_USER, internet, internet_blocker
from tests.support.namespaces import Host
from tests.support.slack import SLACK

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.namespaces,
    pytest.mark.skipif(internet_blocker() is not None, reason=str(internet_blocker())),
]
OpenSocket = Callable[..., socket.socket]


@pytest.fixture
def open_socket() -> Iterator[OpenSocket]:
    """A function that creates a socket on a host. The socket listens if a port is given."""

    def create(host: Host, port: int | None = None, kind: int = socket.SOCK_STREAM) -> socket.socket:
        with ThreadPoolExecutor(1, initializer=enter_namespace, initargs=(host.namespace,)) as thread:
            created = sockets.enter_context(thread.submit(socket.socket, socket.AF_INET, kind).result())
        created.settimeout(0.2 * SLACK)
        if port is not None:
            created.bind((host.address, port))
            if kind == socket.SOCK_STREAM:
                created.listen()
        return created

    with ExitStack() as sockets:
        yield create


def test_only_open_and_forwarded_ports_are_reachable(open_socket: OpenSocket) -> None:
    with internet() as net:
        hub, north, south = net.public_host(), net.site(), net.site(forwarded_ports={443: 8443})
        assert north.host.address == south.host.address
        container = net.container(south.host, {8443: 7470})
        for host, address in ((hub, (hub.address, 7470)), (container, (south.public_address, 443))):
            listener = open_socket(host, 7470)
            open_socket(north.host).connect(address)
            with listener.accept()[0] as accepted:
                assert accepted.getpeername()[0] == north.public_address
        open_socket(hub, 7471)
        open_socket(north.host, 7470)
        for host, address in (
            (north.host, (hub.address, 7471)),
            (hub, (north.public_address, 7470)),
            (hub, (north.host.address, 7470)),
        ):
            with pytest.raises(TimeoutError):
                open_socket(host).connect(address)


def test_proxy_is_only_way_out_and_requires_password_and_port_443(open_socket: OpenSocket) -> None:
    def request_status(port: int, password: str) -> int:
        client = open_socket(site.host)
        client.connect(("10.77.255.254", 3128))
        login = b64encode(f"{PROXY_USER}:{password}".encode()).decode()
        client.sendall(f"CONNECT {hub.address}:{port} HTTP/1.1\r\nProxy-Authorization: Basic {login}\r\n\r\n".encode())
        return int(client.recv(100).split()[1])

    with internet() as net:
        hub, site = net.public_host(443), net.proxied_site()
        open_socket(hub, 443)
        with pytest.raises(TimeoutError):
            open_socket(site.host).connect((hub.address, 443))
        assert request_status(443, PROXY_PASSWORD) == 200
        assert request_status(443, "wrong") in (401, 407)
        assert request_status(7470, PROXY_PASSWORD) == 403
        assert site.proxied_addresses()[0] == f"{hub.address}:443"


def test_packets_are_delayed_and_lost(open_socket: OpenSocket) -> None:
    with internet() as net:
        hub, site = net.public_host(), net.site()
        net.add_delay(0.06)
        open_socket(hub, 7470)
        client, start = open_socket(site.host), time.monotonic()
        client.connect((hub.address, 7470))
        assert 0.12 <= time.monotonic() - start < 0.15 * SLACK

        net.add_loss(1)
        hub.run("nft", "flush", "ruleset")
        sender, receiver = open_socket(site.host, kind=socket.SOCK_DGRAM), open_socket(hub, 7470, socket.SOCK_DGRAM)
        receiver.setsockopt(socket.SOL_SOCKET, 33, 1 << 24)  # SO_RCVBUFFORCE, so that all packets fit into the buffer
        for _ in range(5000):
            sender.sendto(b".", (hub.address, 7470))
        received = 0
        with suppress(TimeoutError):
            while receiver.recv(1):
                received += 1
        assert 15 < 5000 - received == net.lost_packets() < 100


def test_idle_nat_mapping_expires_and_busy_one_does_not(open_socket: OpenSocket) -> None:
    with internet(nat_timeout_s=2) as net:
        hub, site = net.public_host(), net.site()
        listener = open_socket(hub, 7470)
        busy, idle = open_socket(site.host), open_socket(site.host)
        for client in (busy, idle):
            client.connect((hub.address, 7470))
        with listener.accept()[0] as busy_end, listener.accept()[0] as idle_end:
            for _ in range(6):
                time.sleep(0.5)
                busy_end.sendall(b".")
                assert busy.recv(1) == b"."
            idle.sendall(b".")
            idle_end.sendall(b".")
            for end in (idle, idle_end):
                end.settimeout(0.2 * SLACK)
                with pytest.raises(TimeoutError):
                    end.recv(1)
