"""Tests that every HTTP server responds to a malformed URL with a client error and logs nothing."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from prometheus_client import CollectorRegistry

from p2pfl.desk.desk import WebConsole
from p2pfl.network.addresses.host_port import split_address
from p2pfl.page.guard import to_viewer_url
from p2pfl.page.machine import MachineSite
from p2pfl.page.server import serve_page
from p2pfl.relay.server import RelayServer
from p2pfl.telemetry.prometheus.listener import serve_metrics
from tests.support.tls_hosts import tls_host
from tests.support.transports import run

SEGMENTS = (
    *("%00", "a%00.js", "%", "%zz", "%ff.js", "%ed%a0%80", "%C3%A9", "%C2%B2", "%0d%0aX:1", "%2e%2e%2fserver.py"),
    *("-1", "9" * 5000, "a" * 300 + ".js", "a/" * 2000 + "b.js"),
)
UNDECODABLE_HOSTS = ("http://xn--/", "http://xn--a-/x")
MALFORMED = ("/\x00", "/é", "/" + "a" * 20_000, "http://[")  # invalid HTTP, which the parser may reject with 400


@pytest.fixture(autouse=True)
def assert_nothing_logged(caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]) -> Iterator[None]:
    yield
    assert (caplog.get_records("call"), capfd.readouterr().err) == ([], "")


def response_status(address: str, request: str) -> int:
    body = "Content-Length: 2\r\n\r\n{}" if request.startswith("POST") else "\r\n"
    with socket.create_connection(split_address(address), timeout=20) as connection:
        connection.sendall(f"{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{body}".encode())
        with connection.makefile("rb") as response:
            return int(response.readline().split()[1])


def assert_urls_rejected(address: str, *patterns: str) -> None:
    """Assert that malformed URLs get a client error, filling each pattern such as "GET /runs/{}" with each segment."""
    requests = [pattern.format(segment) for pattern in patterns for segment in SEGMENTS]
    requests += [f"GET {url}" for url in UNDECODABLE_HOSTS]
    assert [request[:80] for request in requests if response_status(address, request) != 404] == []
    assert {response_status(address, f"GET {url}") for url in MALFORMED} <= {400, 404}


@pytest.mark.slow
def test_page_server_rejects_malformed_urls() -> None:
    with closing(WebConsole()) as desk, serve_page(MachineSite(), desk=desk) as address:
        owner, viewer = urlsplit(address), urlsplit(to_viewer_url(address))
        gets = [
            f"GET {root}{path}" for root in ("/", owner.path, viewer.path) for path in ("{}", "runs/{}", "sweeps/{}")
        ]
        posts = [f"POST {owner.path}{path}" for path in ("runs/{}/ask", "runs/{}/closed", "desk/{}/look")]
        assert_urls_rejected(owner.netloc, *gets, *posts)


@pytest.mark.slow
def test_metrics_server_rejects_malformed_urls() -> None:
    with serve_metrics(CollectorRegistry(), "127.0.0.1", 0) as address:
        assert_urls_rejected(address, "GET /{}", "GET /metrics/{}")


def test_peer_server_rejects_malformed_urls() -> None:
    async def scenario() -> None:
        peer = tls_host(None)
        async with peer.transport.serve(peer.service()):
            await asyncio.to_thread(assert_urls_rejected, peer.address, "GET /{}", "GET /v1/body/{}")

    run(scenario())


@pytest.mark.slow
def test_relay_server_rejects_malformed_urls(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with RelayServer(tmp_path, print).serve("127.0.0.1", 0) as address:
            await asyncio.to_thread(
                assert_urls_rejected,
                address,
                "GET /{}",
                "GET /v1/{}",
                "GET /v1/{}/rounds/1",
                "GET /v1/" + "a" * 52 + "/rounds/{}",
            )

    run(scenario())
