"""Tests for a peer's Prometheus metrics and the HTTP server that exposes them."""

import asyncio
import errno
import json
import os
import socket
import subprocess
import time
import urllib.error
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest
import torch
from prometheus_client.parser import text_string_to_metric_families

from p2pfl.errors import NetworkError, UsageError
from p2pfl.events import (
    CHECKPOINT_LOST,
    IsolationChanged,
    Listening,
    PeerGone,
    PeerJoined,
    Refusal,
    RoundFinished,
    RoundsSkipped,
    ShareReceived,
    ShareRejected,
    ShareSent,
    Started,
    StateChanged,
    Warned,
)
from p2pfl.storage.models.checkpoint import CheckpointContents, CheckpointFiles
from p2pfl.storage.models.model_files import CheckpointMetadata
from p2pfl.telemetry.prometheus.listener import parse_listen_address, serve_metrics
from p2pfl.telemetry.prometheus.metrics import PrometheusMetrics
from p2pfl.vectors.layout import ModelLayout
from tests.support import forked
from tests.support.messages import naming
from tests.support.slack import SLACK

# Bypass proxies, because `urllib`'s default opener caches the proxy from an earlier test's environment.
urlopen = build_opener(ProxyHandler({})).open
LOCAL_PEER, REMOTE_PEER = "a" * 52, "b" * 52
EVENTS = (
    Listening(peer=LOCAL_PEER, name="ann", seat="0", addresses=("10.0.0.1:7470",)),
    StateChanged(peer=LOCAL_PEER, state="waiting", round=0),
    PeerJoined(peer=LOCAL_PEER, other=REMOTE_PEER, name="bob", seat="1"),
    StateChanged(peer=LOCAL_PEER, state="training", round=3),
    ShareSent(peer=LOCAL_PEER, round=3, other=REMOTE_PEER, bytes=100),
    ShareReceived(peer=LOCAL_PEER, round=3, other=REMOTE_PEER, bytes=60),
    ShareReceived(peer=LOCAL_PEER, round=3, other=REMOTE_PEER, bytes=40),
    ShareRejected(peer=LOCAL_PEER, round=3, other=REMOTE_PEER, reason="late"),
    ShareRejected(peer=LOCAL_PEER, round=3, other=REMOTE_PEER, reason="a phrase that a stranger made up"),
    Refusal(peer=LOCAL_PEER, what="connection", reason="no TLS", remote="10.0.0.9"),
    Refusal(peer=LOCAL_PEER, what="connection", reason="no TLS", remote="10.0.0.8"),
    Refusal(peer=LOCAL_PEER, what="spell", reason="abracadabra"),
    RoundsSkipped(peer=LOCAL_PEER, after=3, next=7),
    RoundFinished(
        peer=LOCAL_PEER,
        round=3,
        steps=10,
        neighbors=1,
        missing=0,
        train_loss=0.5,
        test_accuracy=0.75,
        train_s=2.0,
        wait_s=0.5,
        mix_s=0.25,
        control_bytes_sent=7,
        control_bytes_received=8,
    ),
    Warned(peer=LOCAL_PEER, text="the disk is full", reason=CHECKPOINT_LOST),
    PeerGone(peer=LOCAL_PEER, other=REMOTE_PEER, name="bob", reason="dead"),
)


def series_values(metrics: PrometheusMetrics) -> dict[str, float]:
    """Return the value of each series, keyed by `name{label=value,…}`."""
    series = {}
    for family in metrics.registry.collect():
        for sample in family.samples:
            labels = ",".join(f"{key}={value}" for key, value in sorted(sample.labels.items()))
            series[f"{sample.name}{{{labels}}}" if labels else sample.name] = sample.value
    return series


@pytest.fixture
def metrics() -> PrometheusMetrics:
    metrics = PrometheusMetrics()
    for event in EVENTS:
        metrics(event)
    return metrics


def test_events_update_metrics(metrics: PrometheusMetrics) -> None:
    expected = {
        f"p2pfl_peer_info{{name=ann,peer={LOCAL_PEER},seat=0}}": 1,
        "p2pfl_state{state=training}": 1,
        "p2pfl_state{state=waiting}": 0,
        "p2pfl_round": 3,
        "p2pfl_rounds_total": 1,
        "p2pfl_rounds_skipped_total": 3,
        "p2pfl_steps_total": 10,
        "p2pfl_round_seconds_sum": 2.75,
        "p2pfl_round_seconds_count": 1,
        "p2pfl_phase_seconds_total{phase=train}": 2,
        "p2pfl_phase_seconds_total{phase=wait}": 0.5,
        "p2pfl_phase_seconds_total{phase=mix}": 0.25,
        "p2pfl_train_loss": 0.5,
        "p2pfl_test_accuracy_ratio": 0.75,
        "p2pfl_peers{state=connected}": 0,
        "p2pfl_peers{state=dead}": 1,
        "p2pfl_shares_total{direction=received}": 2,
        "p2pfl_share_bytes_total{direction=received}": 100,
        "p2pfl_share_bytes_total{direction=sent}": 100,
        "p2pfl_control_bytes_total{direction=sent}": 7,
        "p2pfl_control_bytes_total{direction=received}": 8,
        "p2pfl_shares_rejected_total{reason=late}": 1,
        "p2pfl_refusals_total{reason=no TLS,what=connection}": 2,
        "p2pfl_checkpoint_failures_total": 1,
        "p2pfl_warnings_total": 1,
    }
    series = series_values(metrics)
    assert {name: series.get(name) for name in expected} == expected


def test_unknown_label_values_create_no_new_series(metrics: PrometheusMetrics) -> None:
    before = set(series_values(metrics))
    for number in range(100):
        metrics(Refusal(peer=LOCAL_PEER, what=f"w{number}", reason=f"r{number}", remote=f"10.0.0.{number}"))
        metrics(ShareRejected(peer=LOCAL_PEER, round=number, other=f"{number:052}", reason=f"r{number}"))
    series = series_values(metrics)
    assert set(series) == before
    assert series["p2pfl_refusals_total{reason=other,what=other}"] == 101
    assert series["p2pfl_shares_rejected_total{reason=other}"] == 101


def test_number_of_tracked_peers_is_bounded() -> None:
    metrics = PrometheusMetrics()
    for number in range(5000):
        metrics(PeerJoined(peer=LOCAL_PEER, other=f"{number:052}", name="n", seat="s"))
    assert series_values(metrics)["p2pfl_peers{state=connected}"] == 4096


def test_rejoining_peer_is_counted_once(metrics: PrometheusMetrics) -> None:
    metrics(PeerJoined(peer=LOCAL_PEER, other=REMOTE_PEER, name="bob", seat="1"))
    series = series_values(metrics)
    assert (series["p2pfl_peers{state=connected}"], series["p2pfl_peers{state=dead}"]) == (1, 0)


@pytest.mark.fault(32)
def test_checkpoints_failing_gauge_clears_on_recovery(tmp_path: Path) -> None:
    metrics = PrometheusMetrics()
    layout = ModelLayout((("w", (2,)),))
    metadata = CheckpointMetadata(
        peer=LOCAL_PEER, seat="0", name="ann", network="home", incarnation=1, round=4, settings={}
    )
    contents = CheckpointContents(metadata, torch.zeros(2))
    folder = tmp_path / "checkpoints"
    folder.write_text("a file where the folder should be")
    checkpoints = CheckpointFiles(
        folder / "ann.safetensors", lambda text, reason="": metrics(Warned(peer=LOCAL_PEER, text=text, reason=reason))
    )
    assert not checkpoints.save(contents, layout)
    assert (
        series_values(metrics)["p2pfl_checkpoints_failing"]
        == series_values(metrics)["p2pfl_checkpoint_failures_total"]
        == 1
    )
    folder.unlink()
    assert checkpoints.save(contents, layout)
    assert series_values(metrics)["p2pfl_checkpoints_failing"] == 0
    assert series_values(metrics)["p2pfl_checkpoint_failures_total"] == 1


def test_isolated_gauge_follows_isolation_events(metrics: PrometheusMetrics) -> None:
    assert series_values(metrics)["p2pfl_isolated"] == 0
    metrics(IsolationChanged(peer=LOCAL_PEER, round=5, isolated=True))
    assert series_values(metrics)["p2pfl_isolated"] == 1
    metrics(IsolationChanged(peer=LOCAL_PEER, round=9, isolated=False))
    assert series_values(metrics)["p2pfl_isolated"] == 0


def test_isolated_gauge_stays_zero_if_min_peers_is_one() -> None:
    metrics = PrometheusMetrics()
    metrics(Started(peer=LOCAL_PEER, settings={"min_peers": 1}, round=0, members=("ann",)))
    metrics(IsolationChanged(peer=LOCAL_PEER, round=5, isolated=True))
    assert series_values(metrics)["p2pfl_isolated"] == 0


@pytest.mark.slow
def test_created_series_are_not_exported(metrics: PrometheusMetrics) -> None:
    for query in ("", "?name[]=p2pfl_rounds_total"):
        with serve_metrics(metrics.registry, "127.0.0.1", 0) as address:
            text = urlopen(f"http://{address}/metrics{query}", timeout=10).read().decode()
        assert "p2pfl_rounds_total" in text
        assert "_created" not in text


def test_state_series_exists_once_peer_listens() -> None:
    metrics = PrometheusMetrics()
    metrics(Listening(peer=LOCAL_PEER, name="ann", seat="0", addresses=("10.0.0.1:7470",)))
    assert series_values(metrics)["p2pfl_state{state=waiting}"] == 1.0


def test_metric_names_follow_prometheus_conventions(metrics: PrometheusMetrics) -> None:
    for family in metrics.registry.collect():
        assert not family.name.endswith(("_s", "_ms", "_kb", "_percent")), family.name
        if family.type == "counter":
            assert all(sample.name.endswith(("_total", "_created")) for sample in family.samples)


class FakeEventLoop(asyncio.AbstractEventLoop):
    """A fake event loop with a manually controlled clock."""

    def __init__(self) -> None:
        self.now = 100.0
        self.timers: list[asyncio.TimerHandle] = []

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:
        self.timers.append(asyncio.TimerHandle(when, callback, args, self, context))
        return self.timers[-1]

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        self.timers.remove(handle)

    def get_debug(self) -> bool:
        return False

    def at(self, now: float) -> None:
        """Set the clock to `now` and run all pending timers."""
        self.now = now
        due, self.timers = self.timers, []
        for timer in due:
            timer._run()


def test_event_loop_lag_is_measured() -> None:
    metrics, loop = PrometheusMetrics(), FakeEventLoop()
    with metrics.monitor_event_loop(loop):
        loop.at(100.25)
        assert series_values(metrics)["p2pfl_event_loop_lag_seconds_sum"] == 0
        loop.at(101.5)  # one second late, as if the loop had been blocked
        assert series_values(metrics)["p2pfl_event_loop_lag_seconds_sum"] == 1.0
        loop.at(101.75)
        assert series_values(metrics)["p2pfl_event_loop_lag_seconds_count"] == 3
        assert series_values(metrics)["p2pfl_event_loop_lag_seconds_sum"] == 1.0
    assert loop.timers == []  # monitoring stops when the context exits


@pytest.mark.slow
def test_event_loop_tasks_are_counted() -> None:
    metrics = PrometheusMetrics()

    async def program() -> None:
        sampled = asyncio.Event()
        loop = asyncio.get_running_loop()
        with metrics.monitor_event_loop(loop):
            loop.call_later(0.3, sampled.set)
            await sampled.wait()

    asyncio.run(program())
    assert series_values(metrics)["p2pfl_tasks"] == 1


@pytest.mark.slow
def test_listener_serves_prometheus_text_format(metrics: PrometheusMetrics) -> None:
    with serve_metrics(metrics.registry, "127.0.0.1", 0) as address:
        assert address.startswith("127.0.0.1:")
        with urlopen(f"http://{address}/metrics", timeout=5 * SLACK) as response:
            text = response.read().decode()
        families = {family.name for family in text_string_to_metric_families(text)}
        assert {"p2pfl_rounds", "p2pfl_refusals", "process_resident_memory_bytes", "process_open_fds"} <= families
        with pytest.raises(urllib.error.HTTPError, match="404") as not_found:
            urlopen(f"http://{address}/", timeout=5 * SLACK)
        not_found.value.close()
    with pytest.raises(urllib.error.URLError):
        urlopen(f"http://{address}/metrics", timeout=5 * SLACK)


@pytest.mark.slow
def test_stalled_client_does_not_block_listener(metrics: PrometheusMetrics) -> None:
    with serve_metrics(metrics.registry, "127.0.0.1", 0) as address:
        host, _, port = address.partition(":")
        with socket.create_connection((host, int(port)), timeout=5 * SLACK) as stalled_client:
            stalled_client.sendall(b"GET /metr")
            with urlopen(f"http://{address}/metrics", timeout=10 * SLACK) as response:
                assert response.status == 200


@pytest.mark.exhaustive
def test_slow_clients_do_not_block_listener_and_time_out(
    metrics: PrometheusMetrics,
) -> None:
    with serve_metrics(metrics.registry, "127.0.0.1", 0) as address, ExitStack() as stack:
        host, _, port = address.rpartition(":")
        clients = [
            stack.enter_context(socket.create_connection((host, int(port)), timeout=5 * SLACK)) for _ in range(20)
        ]
        for client in clients:
            client.sendall(b"GET /metr")
        start_time = time.monotonic()
        with urlopen(f"http://{address}/metrics", timeout=1 * SLACK) as response:
            assert response.status == 200
        last = clients[-1]
        last.settimeout(0.2)  # sends a byte every 0.2 s, but never completes the request
        while True:
            assert time.monotonic() - start_time < 4 * SLACK
            with suppress(TimeoutError):
                try:
                    last.sendall(b"i")
                    if last.recv(1) == b"":
                        break
                except ConnectionError:
                    break


def test_listen_address_defaults_to_loopback(metrics: PrometheusMetrics) -> None:
    assert parse_listen_address("9464") == ("127.0.0.1", 9464)
    assert parse_listen_address("0") == ("127.0.0.1", 0)
    assert parse_listen_address("0.0.0.0:9464") == ("0.0.0.0", 9464)
    assert parse_listen_address("[::1]:9464") == ("::1", 9464)


@pytest.mark.parametrize("text", ["", "x", "localhost:", "1:2:3", "127.0.0.1:70000", "-1"])
def test_invalid_listen_address_error_shows_format(text: str) -> None:
    with pytest.raises(UsageError, match=naming("--metrics", "[HOST:]PORT", "9464")):
        parse_listen_address(text)


@pytest.mark.slow
def test_port_in_use_raises_network_error(metrics: PrometheusMetrics) -> None:
    with (
        serve_metrics(metrics.registry, "127.0.0.1", 0) as address,
        pytest.raises(NetworkError, match=naming("in use", "metrics") + r".*port \d+"),
        serve_metrics(metrics.registry, "127.0.0.1", int(address.rpartition(":")[2])),
    ):
        pass


def test_non_local_listen_address_raises_network_error(metrics: PrometheusMetrics) -> None:
    with socket.socket() as probe, pytest.raises(OSError, match=str(errno.EADDRNOTAVAIL)) as cause:
        probe.bind(("192.0.2.1", 9464))
    with (
        pytest.raises(NetworkError, match=naming("metrics", "192.0.2.1:9464", cause.value.strerror)),
        serve_metrics(metrics.registry, "192.0.2.1", 9464),
    ):
        pass


@pytest.mark.exhaustive
def test_start_serves_metrics_and_writes_log_while_waiting(tmp_path: Path) -> None:
    log = tmp_path / "log.jsonl"
    command = [forked.python(), "-m", "p2pfl.cli.app", "start", "--insecure", "--network", f"n{os.getpid()}"]
    options = ["--metrics", "0", "--log-json", str(log), "--min-peers", "2", "--out", str(tmp_path / "run")]
    with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            line = next(line for line in process.stdout if "metrics at" in line)
            next(line for line in process.stdout if "is listening in network" in line)
            with urlopen(line.split()[-1], timeout=10 * SLACK) as response:
                assert b"\np2pfl_rounds_total 0.0\n" in response.read()
        finally:
            process.terminate()
            process.stdout.read()
        assert process.wait(timeout=20 * SLACK) == 0
    events = [json.loads(line)["event"] for line in log.read_text(encoding="utf-8").splitlines()]
    assert events[:1] == ["Listening"]
    assert "time_s" in log.read_text(encoding="utf-8")
