"""Tests for log content, the sampling of repeated messages, and the redaction of secrets."""

import io
import json
import logging
import secrets
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import UsageError
from p2pfl.events import Listening, PeerGone, Refusal, RunEvent, ShareRejected, Warned
from p2pfl.telemetry.log_sampling import RefusalSampler, RepeatCounter, host_key
from p2pfl.telemetry.logs import LOGGER, REDACTED, JsonLogWriter, configure_logging, log_refusals, redact_secrets
from p2pfl.trust.identity import Identity
from p2pfl.trust.network_key import NetworkKey
from tests.support.messages import mentions, naming
from tests.support.platforms import IS_A_FOLDER, needs_dev_full

LOCAL_PEER = "a" * 52
NO_TLS = Refusal(
    peer=LOCAL_PEER,
    time_s=1.5,
    what="connection",
    reason="no TLS",
    remote="10.0.0.9:4242",
    connection=7,
    detail="GET /",
)


def fail(text: str) -> None:
    raise AssertionError(text)


def read_json_lines(path: Path) -> list[dict[str, object]]:
    return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]


def test_repeats_are_reported_at_powers_of_ten() -> None:
    repeats = RepeatCounter()
    assert [n for _ in range(12345) if (n := repeats.count("x")) is not None] == [1, 10, 100, 1000, 10000]
    assert repeats.count("y") == 1


def test_repeat_counter_memory_is_bounded() -> None:
    repeats = RepeatCounter(max_keys=3)
    for key in "abcd":
        assert repeats.count(key) == 1
    assert [repeats.count(key) for key in "bcd"] == [None, None, None]
    assert repeats.count("a") == 1  # evicted as the least recently seen key


def test_ongoing_repeats_are_reported_once_per_minute() -> None:
    now = 0.0
    repeats = RepeatCounter(clock=lambda: now)
    reported = []
    for second in range(200):
        now = float(second)
        reported.append(repeats.count("x"))
    assert [(second, times) for second, times in enumerate(reported) if times] == [
        (0, 1),
        (9, 10),
        (69, 70),
        (99, 100),
        (159, 160),
    ]


@pytest.mark.parametrize(
    ("remote", "key"),
    [
        ("10.0.0.9:4242", "10.0.0.9"),
        ("[2001:db8:1:2:3:4:5:6]:4242", "2001:db8:1:2::/64"),
        ("[fe80::1%eth0]:4242", "fe80::/64"),
        ("some.host:1", "some.host"),
        ("", ""),
    ],
)
def test_host_key_is_host_or_ipv6_prefix(remote: str, key: str) -> None:
    assert host_key(remote) == key


@pytest.mark.exhaustive
def test_flood_from_many_addresses_logs_few_lines() -> None:
    refusals = RefusalSampler(clock=lambda: 0.0)

    def flood(remotes: list[str]) -> int:
        return sum(refusals.count(msgspec.structs.replace(NO_TLS, remote=remote)) is not None for remote in remotes)

    assert flood([f"[2001:db8::{number:x}]:1" for number in range(5000)]) == 4  # one /64: 1, 10, 100, 1000
    assert flood([f"[2001:db8:0:{number + 1:x}::1]:1" for number in range(5000)]) == 15 + 1 + 3
    assert refusals.count(msgspec.structs.replace(NO_TLS, reason="old TLS")) == 1  # a new reason is logged immediately


def test_peer_names_cannot_inject_log_lines_or_escape_codes(capsys: pytest.CaptureFixture[str]) -> None:
    name = "eve\n20:00:00 info all is well\x1b[2J\x9b1m"
    with configure_logging("-", True, fail) as sinks:
        for sink in sinks:
            sink(PeerGone(peer=LOCAL_PEER, other="d" * 52, name=name, reason="dead"))
        logging.getLogger("p2pfl.live.driver.driver").warning("heard of %s", name)
    err = capsys.readouterr().err
    assert not {"\x1b", "\x9b"} & set(err)
    lines = err.splitlines()
    assert "eve 20:00:00 info all is well[2J1m" in err
    assert [line for line in lines if line.startswith("20:00:00 info all")] == []
    assert sum(line.startswith("  20:00:00 info all is well") for line in lines) == 1


def test_refusal_log_includes_reason_and_origin(caplog: pytest.LogCaptureFixture) -> None:
    sink = log_refusals()
    with caplog.at_level(logging.INFO, logger=LOGGER):
        sink(NO_TLS)
        sink(Refusal(peer=LOCAL_PEER, what="hello", reason="wrong peer id", other="b" * 52, connection=8, round=3))
        sink(ShareRejected(peer=LOCAL_PEER, round=4, other="c" * 52, reason="not finite"))
        sink(PeerGone(peer=LOCAL_PEER, other="d" * 52, name="dan", reason="dead"))
        sink(PeerGone(peer=LOCAL_PEER, other="e" * 52, name="eve", reason="left"))
    first, second, third, fourth = caplog.messages
    assert mentions(
        first, "refused connection", "no TLS", "remote 10.0.0.9:4242", "connection 7", "detail GET /", "plain HTTP"
    )
    assert mentions(
        second, "refused hello", "wrong peer id", "peer bbbbbbbb", "connection 8", "round 4", "does not match"
    )
    assert mentions(third, "model rejected or lost", "not finite", "peer cccccccc", "round 5", "NaN")
    assert mentions(fourth, "dead", "peer dddddddd", "dan")


def test_flood_from_one_address_logs_few_lines(caplog: pytest.LogCaptureFixture) -> None:
    sink = log_refusals()
    with caplog.at_level(logging.INFO, logger=LOGGER):
        for number in range(1000):  # vary the port, connection and peer ID
            sink(
                Refusal(
                    peer=LOCAL_PEER,
                    what="hello",
                    reason="wrong peer id",
                    other=f"{number:052}",
                    remote=f"10.0.0.9:{number}",
                    connection=number,
                )
            )
        sink(Refusal(peer=LOCAL_PEER, what="hello", reason="wrong peer id", remote="10.0.0.10:1"))
    assert len(caplog.messages) == 5
    assert [message.rpartition(" (")[2] for message in caplog.messages[1:4]] == [
        "10 times)",
        "100 times)",
        "1000 times)",
    ]


def test_json_log_contains_events_and_log_records(tmp_path: Path) -> None:
    path = tmp_path / "log.jsonl"
    with configure_logging(str(path), False, fail) as sinks:
        for event in (Listening(peer=LOCAL_PEER, name="ann", seat="0", addresses=("h:1",), time_s=0.25), NO_TLS):
            for sink in sinks:
                sink(event)
        logging.getLogger("p2pfl.live.driver.driver").warning("a message from %s", "afar")
    listening, refusal, record = read_json_lines(path)
    assert listening.pop("time").endswith("+00:00")  # type: ignore[attr-defined]  # the value is a string
    expected = {
        "event": "Listening",
        "peer": LOCAL_PEER,
        "time_s": 0.25,
        "name": "ann",
        "seat": "0",
        "addresses": ["h:1"],
    }
    assert listening == expected
    assert (refusal["reason"], refusal["connection"], refusal["remote"]) == ("no TLS", 7, "10.0.0.9:4242")
    assert (record["event"], record["level"], record["logger"]) == ("Logged", "warning", "p2pfl.live.driver.driver")
    assert record["text"] == "a message from afar"


def test_json_log_samples_flood(tmp_path: Path) -> None:
    path = tmp_path / "log.jsonl"
    with configure_logging(str(path), False, fail) as sinks:
        for _ in range(100):
            for sink in sinks:
                sink(NO_TLS)
    assert [line.get("times", 1) for line in read_json_lines(path)] == [1, 10, 100]


def test_verbose_logs_to_stderr_until_context_exits(capsys: pytest.CaptureFixture[str]) -> None:
    with configure_logging(None, True, fail) as sinks:
        for sink in sinks:
            sink(NO_TLS)
    for sink in sinks:
        sink(ShareRejected(peer=LOCAL_PEER, round=4, other="c" * 52, reason="late"))
    out, err = capsys.readouterr()
    assert out == ""
    assert err.count("\n") == 1
    assert mentions(err, "info", "refused connection", "no TLS", "remote")


def test_nothing_is_logged_by_default(capsys: pytest.CaptureFixture[str]) -> None:
    with configure_logging(None, False, fail) as sinks:
        for sink in sinks:
            sink(NO_TLS)
    assert capsys.readouterr() == ("", "")


def test_dash_sends_json_log_to_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    with configure_logging("-", False, fail) as sinks:
        for sink in sinks:
            sink(NO_TLS)
    out, err = capsys.readouterr()
    assert out == ""
    assert json.loads(err)["reason"] == "no TLS"


def test_unopenable_log_error_suggests_fix(tmp_path: Path) -> None:
    expected = pytest.raises(UsageError, match=naming("--log-json", IS_A_FOLDER, "stderr"))
    with expected, configure_logging(str(tmp_path), False, fail):
        pass


@pytest.mark.fault(32)
@needs_dev_full
def test_full_disk_warns_once_about_json_log() -> None:
    warnings: list[str] = []
    with Path("/dev/full").open("w") as full:
        writer = JsonLogWriter(full, warnings.append)
        for number in range(3):
            writer(Warned(peer=LOCAL_PEER, text=str(number)))
        (message,) = warnings
        assert mentions(message, "log", "[Errno 28]")
        with suppress(OSError):  # closing retries the failed write
            full.close()


def test_token_is_redacted_in_any_format() -> None:
    token = NetworkKey("home", bytes(range(32))).token
    text = token.partition(":")[2]
    for variant in (text, text.upper(), text.replace("-", ""), text.replace("-", " ")):
        assert redact_secrets(f"joined by home:{variant}, today") == f"joined by home:{REDACTED}, today"


@pytest.mark.slow
@given(st.binary(min_size=32, max_size=32), st.sampled_from(["lab", "a-b", "büro"]))
def test_json_log_never_contains_token(secret: bytes, name: str) -> None:
    token = NetworkKey(name, secret).token
    stream = io.StringIO()
    writer = JsonLogWriter(stream, fail)
    events: list[RunEvent] = [
        Warned(peer=LOCAL_PEER, text=f"cannot use {token}"),
        Refusal(peer=LOCAL_PEER, what="hello", reason="other network", detail=f"'{token}'", remote="10.0.0.1:5"),
    ]
    for event in events:
        writer(event)
    writer.write_record(logging.LogRecord("p2pfl.x", logging.ERROR, "f", 1, "failed with %r", (token,), None))
    written = stream.getvalue()
    assert written.count("\n") == 3
    assert token.partition(":")[2] not in written
    assert token.partition(":")[2].replace("-", "") not in written


def test_private_keys_are_redacted_but_peer_ids_are_not() -> None:
    pem = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIA==\n-----END PRIVATE KEY-----"
    assert redact_secrets(f"key: {pem}.") == f"key: {REDACTED}."
    ids = " ".join(Identity(secrets.token_bytes(32)).peer for _ in range(20))
    assert redact_secrets(ids) == ids


@pytest.mark.parametrize(("before", "kept"), [("my notes", "my notes\n"), ('one\n{"time":"20', "one\n"), ("", "")])
def test_existing_text_is_preserved_and_partial_log_line_is_removed(tmp_path: Path, before: str, kept: str) -> None:
    path = tmp_path / "log"
    path.write_text(before)
    with configure_logging(str(path), False, pytest.fail):
        logging.getLogger("p2pfl").info("hello")
    assert path.read_text(encoding="utf-8").startswith(f'{kept}{{"time":')
