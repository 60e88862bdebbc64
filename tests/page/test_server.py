"""Tests for the page server: what clients receive, and that no client can block other clients or the shutdown."""

import json
import socket
import threading
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from typing import Any
from urllib.parse import urlsplit

import pytest

from p2pfl.errors import NetworkError, P2pflError, UsageError
from p2pfl.page import server
from p2pfl.page.runs.run_view import RunView
from p2pfl.page.server import SingleRunSite, serve_page
from tests.support.messages import naming
from tests.support.page_client import EventStreamClient, open_request, send_request


@pytest.fixture
def view() -> RunView:
    view = RunView("demo", title="demo", state="running")
    view.update_peer(0, name="ann")
    return view


@pytest.mark.exhaustive
def test_stream_sends_full_state_then_changes_and_heartbeats(view: RunView) -> None:
    with serve_page(SingleRunSite(view)) as address:
        with closing(EventStreamClient(address, "home")) as home:
            assert home.data() == {"only": "demo"}
        with closing(EventStreamClient(address, "runs/demo")) as run:
            assert run.data()["peers"] == {"0": {"name": "ann"}}
            view.update_peer(0, name="ann", round=1)
            assert run.data() == {"peers": {"0": {"name": "ann", "round": 1}}}
            assert next(iter(run)) == ("beat", None)


def test_stream_sends_end_event_on_shutdown(view: RunView) -> None:
    with serve_page(SingleRunSite(view)) as address:
        run = EventStreamClient(address, "runs/demo")
        run.data()
        view.update_run(state="finished")
    assert [kind for kind, _ in run][-1] == "end"
    run.close()


def test_closed_page_is_distinguished_from_hidden_page(view: RunView) -> None:
    with serve_page(SingleRunSite(view)) as address:
        with closing(EventStreamClient(address, "runs/demo")) as run:
            run.data()
        assert (view.was_opened, view.is_closed) == (True, False)
        assert send_request(address, "runs/demo/closed", "POST") == (204, b"")
        assert view.is_closed
        with closing(EventStreamClient(address, "runs/demo")) as run:  # the page was only reloaded
            run.data()
            assert not view.is_closed


@pytest.mark.exhaustive
def test_updates_are_not_computed_without_open_page(view: RunView, monkeypatch: pytest.MonkeyPatch) -> None:
    cursors: list[object] = []
    changes_since = view.changes_since
    monkeypatch.setattr(view, "changes_since", lambda cursor: (cursors.append(cursor), changes_since(cursor))[1])
    with serve_page(SingleRunSite(view)) as address:
        view.update_peer(0, name="bob")
        assert not view.has_subscribers
        assert cursors == []
        run = EventStreamClient(address, "runs/demo")
        run.data()
        assert view.has_subscribers
        run.close()
        deadline = time.monotonic() + 10
        while view.has_subscribers and time.monotonic() < deadline:  # the next heartbeat detects the disconnect
            threading.Event().wait(0.05)
        assert not view.has_subscribers


@pytest.mark.slow
def test_stalled_client_blocks_neither_others_nor_shutdown(view: RunView) -> None:
    view.update_run(title="x" * 20_000_000)  # larger than the socket buffers
    with serve_page(SingleRunSite(view)) as address:
        parts = urlsplit(address)
        with socket.create_connection((parts.hostname, parts.port)) as stalled:
            stalled.sendall(f"GET {parts.path}runs/demo HTTP/1.1\r\nHost: {parts.netloc}\r\n\r\n".encode())
            stalled.recv(100)
            with closing(EventStreamClient(address, "home")) as other:
                assert other.data() == {"only": "demo"}
            start_time = time.monotonic()
            view.update_run(title="short")
            with closing(EventStreamClient(address, "runs/demo")) as other:
                assert other.data()["run"]["title"] == "short"
            shutdown_time = time.monotonic()
    assert shutdown_time - start_time < 5
    assert time.monotonic() - shutdown_time < 5


@pytest.mark.slow
def test_idle_connections_are_evicted_at_connection_limit(view: RunView, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_MAX_CONNECTIONS", 4)
    with serve_page(SingleRunSite(view)) as address, closing(EventStreamClient(address, "runs/demo")) as run:
        run.data()
        parts = urlsplit(address)
        with ExitStack() as stack:
            idle = [
                stack.enter_context(socket.create_connection((parts.hostname, parts.port), timeout=20))
                for _ in range(6)
            ]
            assert send_request(address)[0] == 200
            assert send_request(address)[0] == 200
            with suppress(ConnectionResetError):
                assert idle[0].recv(1) == b""
        view.update_peer(0, name="bob")
        assert run.data() == {"peers": {"0": {"name": "bob"}}}


def test_streams_above_limit_are_rejected(view: RunView, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_MAX_STREAMS", 1)
    with serve_page(SingleRunSite(view)) as address, closing(EventStreamClient(address, "runs/demo")) as run:
        run.data()
        assert send_request(address, "home") == (
            503,
            b"p2pfl: too many browser tabs are connected. Close some of them.\n",
        )


class InferenceSite(SingleRunSite):
    async def infer(self, run: str, query: Mapping[str, Any]) -> Mapping[str, Any]:
        if "size" in query:
            return {"answer": float("nan"), "run": run}
        raise UsageError("a question has a size")

    def run(self, id: str) -> RunView | None:
        if id == "damaged":
            raise P2pflError("its files are damaged")
        return super().run(id)


def test_queries_return_answer_or_error_message(view: RunView) -> None:
    with serve_page(InferenceSite(view)) as address:
        assert send_request(address, "runs/demo/ask", "POST", b'{"size": 1}') == (200, b'{"answer":null,"run":"demo"}')
        assert send_request(address, "runs/demo/ask", "POST", b"{}") == (400, b'{"error":"a question has a size"}')
        for invalid_body in (b"", b"[1]", b"\xff", b"[" * 100_000):
            status, answer = send_request(address, "runs/demo/ask", "POST", invalid_body)
            assert (status, list(json.loads(answer))) == (400, ["error"])
        assert send_request(address, "runs/damaged") == (404, b"p2pfl: its files are damaged\n")
        assert send_request(address, "runs/gone")[0] == 404
        assert send_request(address, "sweeps/gone")[0] == 404


def test_oversized_query_is_rejected(view: RunView, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_MAX_BODY_BYTES", 1000)
    with serve_page(InferenceSite(view)) as address:
        assert send_request(address, "runs/demo/ask", "POST", b" " * 1001)[0] == 413


def test_static_files_support_etag_and_reject_path_traversal(view: RunView) -> None:
    with serve_page(SingleRunSite(view)) as address:
        connection, response = open_request(address, "app.js")
        tag = response.headers["ETag"]
        assert response.headers["Content-Type"] == "text/javascript; charset=utf-8"
        assert response.read()
        connection.close()
        assert send_request(address, "app.js", **{"If-None-Match": tag}) == (304, b"")
        assert send_request(address, "../server.py")[0] == 404
        assert send_request(address, "%2e%2e/server.py")[0] == 404
        assert send_request(address, "lib")[0] == 404


def test_url_without_trailing_slash_redirects(view: RunView) -> None:
    with serve_page(SingleRunSite(view)) as address:
        connection, response = open_request(address.removesuffix("/"))
        assert (response.status, response.headers["Location"]) == (308, urlsplit(address).path)
        connection.close()


def test_port_in_use_is_reported_and_reusable_after_shutdown(view: RunView) -> None:
    with serve_page(SingleRunSite(view)) as address:
        port = urlsplit(address).port
        assert port is not None
        with (
            pytest.raises(NetworkError, match=naming(port, "in use", "--page")),
            serve_page(SingleRunSite(view), port=port),
        ):
            pass
    with serve_page(SingleRunSite(view), port=port) as new_address:
        assert send_request(new_address)[0] == 200


@pytest.mark.parametrize(("host", "url_host"), [("localhost", "127.0.0.1"), ("::1", "[::1]")])
def test_server_listens_on_localhost_and_ipv6(view: RunView, host: str, url_host: str) -> None:
    with serve_page(SingleRunSite(view), host) as address:
        assert urlsplit(address).netloc.startswith(f"{url_host}:")
        assert send_request(address)[0] == 200


@pytest.mark.exhaustive
def test_hanging_site_blocks_neither_heartbeats_nor_shutdown(view: RunView, monkeypatch: pytest.MonkeyPatch) -> None:
    called, released = threading.Event(), threading.Event()
    monkeypatch.setattr(server, "HEARTBEAT_INTERVAL_S", 0.05)

    class Hanging(SingleRunSite):
        def home(self) -> Mapping[str, Any]:
            called.set()
            released.wait(20)
            return {}

    with serve_page(Hanging(view)) as address:
        stream = EventStreamClient(address, "home")
        assert called.wait(20)
        assert next(iter(stream)) == ("beat", None)
        start_time = time.monotonic()
    assert time.monotonic() - start_time < 5
    released.set()
    stream.close()


def test_inference_is_available_once_model_exists(view: RunView) -> None:
    class Models:
        async def infer(self, question: Mapping[str, Any]) -> Mapping[str, Any]:
            return {"asked": question}

    site = SingleRunSite(view)
    with serve_page(site) as address:
        assert send_request(address, "runs/demo/ask", "POST", b"{}") == (
            400,
            b'{"error":"no model is available for predictions yet"}',
        )
        site.models = Models()
        assert send_request(address, "runs/demo/ask", "POST", b'{"ready":true}') == (200, b'{"asked":{"ready":true}}')
        assert send_request(address, "runs/other/ask", "POST", b"{}")[0] == 400


def test_aborted_upload_frees_its_slot_without_logging(
    view: RunView, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server, "_MAX_CONCURRENT_UPLOADS", 1)
    with serve_page(InferenceSite(view)) as address:
        parts = urlsplit(address)
        with socket.create_connection((parts.hostname, parts.port)) as aborted:
            head = f"POST {parts.path}runs/demo/ask HTTP/1.1\r\nHost: {parts.netloc}\r\nContent-Length: 9\r\n\r\n"
            aborted.sendall(f"{head}{{".encode())
        assert send_request(address, "runs/demo/ask", "POST", b'{"size": 1}')[0] == 200
    assert caplog.records == []
