"""Tests for graceful shutdown when the terminal or output pipe closes, and for output in limited encodings."""

import asyncio
import io
import json
import os
import re
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from signal import raise_signal

import pytest

from p2pfl.cli.output import shutdown
from p2pfl.cli.output.printing import print_json
from p2pfl.cli.output.shutdown import graceful_shutdown, on_shutdown_signal
from p2pfl.runtime.signals import HANGUP, ShutdownRequests, handle_interrupts
from tests.support.platforms import needs_dev_full, windows_lacks
from tests.support.slack import SLACK

HUP, INT, TERM = HANGUP, signal.SIGINT, signal.SIGTERM


@contextmanager
def stdout_to(descriptor: int, encoding: str) -> Iterator[None]:
    """Redirect `sys.stdout` to a file descriptor with the given encoding."""
    original = sys.stdout
    sys.stdout = io.TextIOWrapper(io.FileIO(descriptor, "w"), encoding=encoding)
    try:
        yield
    finally:
        with suppress(OSError):
            sys.stdout.close()
        sys.stdout = original


@pytest.mark.fault(53)
@pytest.mark.parametrize(
    ("signals", "expected"),
    [
        ([INT, TERM], ["end", "quit"]),
        ([HUP, HUP, HUP], ["end", "nothing new", "nothing new"]),
        ([INT, HUP, TERM], ["end", "nothing new", "quit"]),
        ([HUP, TERM, INT], ["end", "nothing new", "quit"]),
    ],
)
def test_sighup_never_counts_as_second_signal(signals: list[int], expected: list[str]) -> None:
    requests = ShutdownRequests()
    assert [requests.record_signal(number) for number in signals] == expected


@pytest.mark.fault(53)
def test_broken_pipe_stops_run_gracefully() -> None:
    saved = []

    async def run() -> None:
        end = asyncio.Event()
        with on_shutdown_signal(end.set):
            print("round 1", flush=True)
            print("round 2", flush=True)
            await end.wait()
        saved.append("the model")

    reader, writer = os.pipe()
    os.close(reader)
    with stdout_to(writer, "utf-8"), graceful_shutdown():
        asyncio.run(run())
    assert saved == ["the model"]


@pytest.mark.system
@pytest.mark.fault(53)
@windows_lacks("select for pipes")
def test_run_continues_while_output_reader_is_paused() -> None:
    reader, writer = os.pipe()
    watchdog = threading.Timer(20.0, os.close, [reader])  # prevents a blocked run from hanging forever
    watchdog.start()

    async def run() -> None:
        with on_shutdown_signal(lambda: pytest.fail("shutdown was requested")):
            for number in range(2000):
                print(f"round {number}: {'.' * 40}", flush=True)
            os.read(reader, 1 << 20)
            print("and on", flush=True)

    with stdout_to(writer, "utf-8"), graceful_shutdown():
        asyncio.run(run())
    watchdog.cancel()
    os.set_blocking(reader, False)
    assert os.read(reader, 1 << 20) == b"and on\n"
    os.close(reader)


def test_broken_pipe_raises_if_no_run_is_active() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with stdout_to(writer, "utf-8"), graceful_shutdown(), pytest.raises(BrokenPipeError):
        print("a list", flush=True)


@pytest.mark.fault(53)
def test_sighup_interrupts_once_and_lets_command_save(monkeypatch: pytest.MonkeyPatch) -> None:
    saved, raised_signals = [], list[int]()
    monkeypatch.setattr(shutdown, "_received_signals", [])
    monkeypatch.setattr(signal, "raise_signal", raised_signals.append)
    reader, writer = os.pipe()
    os.close(reader)
    with stdout_to(writer, "utf-8"), graceful_shutdown():
        try:
            raise_signal(HUP)
            pytest.fail("the command was not interrupted")
        except KeyboardInterrupt:
            print("stopped", flush=True)
            raise_signal(HUP)
            saved.append("the summary")
    assert saved == ["the summary"]
    assert raised_signals[-1] == HUP


@pytest.mark.fault(53)
def test_sighup_is_ignored_under_nohup() -> None:
    original = signal.signal(HUP, signal.SIG_IGN)
    try:
        with graceful_shutdown(), handle_interrupts(lambda: pytest.fail("a stop was requested"), None, ""):
            signal.raise_signal(HUP)
        assert signal.getsignal(HUP) == signal.SIG_IGN
    finally:
        signal.signal(HUP, original)


@pytest.mark.parametrize(
    ("encoding", "expected"),
    [
        ("latin-1", "\\u5c0f\\u660e, é and \\ud83d\\ude00 ..."),
        ("ascii", "\\u5c0f\\u660e, \\u00e9 and \\ud83d\\ude00 ..."),
    ],
)
def test_unencodable_characters_are_escaped(tmp_path: Path, encoding: str, expected: str) -> None:
    path = tmp_path / "terminal"
    with stdout_to(os.open(path, os.O_WRONLY | os.O_CREAT), encoding), graceful_shutdown():
        print("小明, é and 😀 …")
    assert path.read_text(encoding) == f"{expected}\n"


def test_json_with_unencodable_characters_stays_valid(tmp_path: Path) -> None:
    path = tmp_path / "terminal"
    with stdout_to(os.open(path, os.O_WRONLY | os.O_CREAT), "latin-1"), graceful_shutdown():
        print_json({"name": "小明, é and 😀"})
    assert json.loads(path.read_text("latin-1")) == {"name": "小明, é and 😀"}


@needs_dev_full
def test_output_to_full_disk_fails_after_command_finishes(capfd: pytest.CaptureFixture[str]) -> None:
    done = []

    def command() -> None:
        with stdout_to(os.open("/dev/full", os.O_WRONLY), "utf-8"), graceful_shutdown():
            print("round 1", flush=True)
            done.append("the rest")
            sys.exit(0)

    with pytest.raises(SystemExit) as exit_info:
        command()
    assert (exit_info.value.code, done) == (1, ["the rest"])
    assert re.fullmatch(r"p2pfl: .*\boutput\b.*No space left on device.*\n", capfd.readouterr().err)


@windows_lacks("signals for threads")
def test_signal_that_another_thread_receives_wakes_an_idle_event_loop() -> None:
    async def wait_for_signal() -> None:
        stopped = asyncio.Event()
        next_event = asyncio.Event()
        sender = threading.Timer(0.05, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGTERM))
        with on_shutdown_signal(stopped.set):
            sender.start()
            asyncio.get_running_loop().call_later(2 * SLACK, next_event.set)
            await stopped.wait()
            assert not next_event.is_set()

    asyncio.run(wait_for_signal())
