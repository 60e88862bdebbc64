"""Tests that a web page cannot read a peer's status or metrics through DNS rebinding."""

import asyncio
import http.client

import pytest
from prometheus_client import CollectorRegistry

from p2pfl.network.addresses.host_port import split_address
from p2pfl.network.http.rebinding import is_safe_host_header
from p2pfl.network.http.transport import fetch_status
from p2pfl.telemetry.prometheus.listener import serve_metrics
from tests.support.tls_hosts import tls_host
from tests.support.transports import RecordingHost, credentials, run


@pytest.mark.parametrize(
    ("host_header", "is_safe"),
    [
        (None, True),
        ("192.168.1.20:7470", True),
        ("[fe80::1%eth0]:7470", True),
        ("[::1]", True),
        ("localhost:9464", True),
        ("p2pfl", True),
        ("alice", True),
        ("Alice.Home.Lan:7470", True),
        ("alice.local", True),
        ("page.example", False),
        ("alice.page.example:7470", False),
        ("127.0.0.1.page.example", False),
        ("page.example.", False),
        ("127.0.0.1:80@page.example", False),
        ("[::1]page.example", False),
        ("a" * 300, False),
    ],
)
def test_host_header_check_rejects_names_that_attacker_could_own(host_header: str | None, is_safe: bool) -> None:
    assert is_safe_host_header(host_header, "alice.home.lan") is is_safe


def get_with_host_header(address: str, path: str, name: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(*split_address(address), timeout=5)
    try:
        connection.request("GET", path, headers={"Host": name})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


@pytest.mark.slow
def test_metrics_server_rejects_foreign_host_header() -> None:
    with serve_metrics(CollectorRegistry(), "127.0.0.1", 0) as address:
        assert get_with_host_header(address, "/metrics", address)[0] == 200
        assert get_with_host_header(address, "/metrics", "page.example")[0] == 421


def test_unencrypted_status_rejects_foreign_host_but_serves_peers() -> None:
    async def scenario() -> None:
        a: RecordingHost = tls_host(None)
        async with a.transport.serve(a.service()):
            assert await asyncio.to_thread(get_with_host_header, a.address, "/v1/status", a.address) == (200, b"{}")
            assert (await asyncio.to_thread(get_with_host_header, a.address, "/v1/status", "page.example:7470"))[
                0
            ] == 421
            assert [rejection.reason for rejection in a.rejections] == ["from a web page"]
            port = split_address(a.address)[1]
            assert await fetch_status(f"localhost:{port}") == b"{}"

    run(scenario())


def test_encrypted_status_needs_no_host_check() -> None:
    async def scenario() -> None:
        a = tls_host(credentials(1))
        async with a.transport.serve(a.service()):
            assert await fetch_status(a.address, credentials=credentials(2)) == b"{}"

    run(scenario())
