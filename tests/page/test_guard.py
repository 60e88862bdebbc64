"""Tests for the page's access control, which requires the full URL and blocks scripts from other sites."""

import socket
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest

from p2pfl.page.guard import SECURITY_HEADERS, launch_url, new_token
from p2pfl.page.runs.run_view import RunView
from p2pfl.page.server import SingleRunSite, serve_page
from tests.support.page_client import open_request, send_request


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with serve_page(SingleRunSite(RunView("demo", title="secret"))) as address:
        yield address


@pytest.mark.parametrize("path", ["/", "/app.js", "/home", "//", "/x/", "/x/runs/demo", "/%00/", "/%ff/", "/%C3%A9/"])
def test_request_without_token_reveals_nothing(address: str, path: str) -> None:
    parts = urlsplit(address)
    status, body = send_request(f"http://{parts.netloc}{path}")
    assert status == 404
    assert b"p2pfl page" in body
    assert b"secret" not in body


def test_wrong_token_of_same_length_is_rejected(address: str) -> None:
    assert send_request(f"http://{urlsplit(address).netloc}/{new_token()}/")[0] == 404


def test_every_response_has_security_headers(address: str) -> None:
    for path in ("", "app.js", "gone"):
        connection, response = open_request(address, path)
        for name in SECURITY_HEADERS.keys() - {"Cache-Control"}:
            assert response.headers[name] == SECURITY_HEADERS[name]
        connection.close()


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "attacker.example"}, 421),  # DNS rebinding
        ({"Host": "127.0.0.1.attacker.example:80"}, 421),
        ({"Host": "localhost"}, 200),
        ({"Origin": "http://attacker.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"}, 403),
        ({"Sec-Fetch-Site": "same-site", "Sec-Fetch-Mode": "cors"}, 403),  # another port on this machine
        ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}, 200),  # a link in a chat message
        ({"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"}, 200),
    ],
)
def test_cross_site_requests_are_rejected(address: str, headers: dict[str, str], status: int) -> None:
    assert send_request(address, **headers)[0] == status


def test_inference_is_allowed_only_from_same_origin(address: str) -> None:
    parts = urlsplit(address)
    same_origin = {"Origin": f"http://{parts.netloc}"}
    assert send_request(address, "runs/demo/ask", "POST", b"{}", **same_origin)[0] == 400  # no model is available yet
    cross_site_form = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
    assert send_request(address, "runs/demo/ask", "POST", b"{}", **cross_site_form)[0] == 403


PROXIED = {"Origin": "https://lab.example.org:8443"}
SAME_ORIGIN_FETCH = {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("allowed", "headers", "status"),
    [
        ((), {**PROXIED, **SAME_ORIGIN_FETCH}, 204),  # by default, nginx sends the page's address as Host
        ((), PROXIED, 403),
        (("lab.example.org",), PROXIED, 204),
        (("lab.example.org",), {"Origin": "http://lab.example.org"}, 204),  # no Sec-Fetch-Site without TLS
        (("lab.example.org",), {**PROXIED, "Host": "lab.example.org"}, 204),  # nginx with `Host $host`
        (("Lab.Example.org.",), {**PROXIED, "Host": "LAB.example.org.:8443"}, 204),
        (("bücher.example",), {"Host": "xn--bcher-kva.example"}, 204),
        ((), {"Origin": "https://192.0.2.5:8443", "Host": "192.0.2.5"}, 204),
        ((), {"Origin": "https://192.0.2.5:8443", "Host": "192.0.2.5:8443"}, 204),
        ((), {"Origin": "http://192.0.2.5:3000", "Host": "192.0.2.5:8443"}, 403),
        ((), {**PROXIED, **SAME_ORIGIN_FETCH, "Host": "lab.example.org"}, 421),
        (("lab.example.org",), {"Host": "www.lab.example.org"}, 421),
        (("lab.example.org",), {"Host": "other.example@lab.example.org"}, 421),
        (("lab.example.org",), {"Origin": "https://lab.example.org.other.example"}, 403),
        (("lab.example.org",), {"Origin": "https://[", "Host": "lab.example.org"}, 403),
        (("lab.example.org",), {**PROXIED, "Sec-Fetch-Site": "same-site"}, 403),
    ],
)
def test_post_through_reverse_proxy_checks_host_and_origin(
    allowed: tuple[str, ...], headers: dict[str, str], status: int
) -> None:
    view, orders = RunView("demo"), []
    view.orders = {"end": lambda: orders.append("end")}
    with serve_page(SingleRunSite(view), allowed_hosts=allowed) as address:
        assert send_request(address, "runs/demo/closed", "POST", b"", **headers)[0] == status
        send_request(address, "runs/demo/orders/end", "POST", b"{}", **headers)
    assert orders == ["end"] * (status == 204)


def test_streams_disable_proxy_buffering(address: str) -> None:
    parts = urlsplit(address)
    with socket.create_connection((parts.hostname, parts.port), timeout=20) as connection:
        connection.sendall(f"GET {parts.path}home HTTP/1.0\r\nHost: {parts.netloc}\r\n\r\n".encode())  # like nginx
        with connection.makefile("rb") as lines:
            assert b"X-Accel-Buffering: no\r\n" in list(iter(lines.readline, b"\r\n"))
            assert lines.readline() == b'data: {"only":"demo"}\n'


def test_page_accepts_host_name_it_listens_on(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *others: resolve("127.0.0.1", *others))
    with serve_page(SingleRunSite(RunView("demo")), "Trainer.lab.test") as address:
        assert urlsplit(address).hostname == "trainer.lab.test"
        assert send_request(address)[0] == 200
        assert send_request(address, Host="other.lab.test")[0] == 421


def test_unsupported_methods_are_rejected(address: str) -> None:
    for method in ("POST", "PUT", "DELETE", "OPTIONS", "TRACE"):
        assert send_request(address, method=method)[0] == 405


@pytest.mark.parametrize("line", [b"OPTIONS * HTTP/1.1", b"GET nowhere HTTP/1.1", b"\x16\x03\x01", b"GET / HTTP/9"])
def test_malformed_request_is_rejected_silently(
    address: str, line: bytes, capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    parts = urlsplit(address)
    with socket.create_connection((parts.hostname, parts.port), timeout=20) as connection:
        connection.sendall(line + b"\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        assert b" 40" in connection.recv(100)
    assert capfd.readouterr() == ("", "")
    assert caplog.records == []


def test_launch_url_redirects_to_page_until_page_is_loaded() -> None:
    with serve_page(SingleRunSite(RunView("demo"))) as address:
        for _ in range(2):
            connection, response = open_request(launch_url(address))
            assert (response.status, response.headers["Location"]) == (303, urlsplit(address).path)
            connection.close()
            assert send_request(address)[0] == 200
        assert send_request(address, "app.js")[0] == 200
        assert send_request(launch_url(address))[0] == 404
