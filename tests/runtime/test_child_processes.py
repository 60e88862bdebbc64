"""Tests for starting, messaging and stopping child processes."""

import _thread
import asyncio
import multiprocessing
import os
import signal
import threading
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess

import pytest

from p2pfl.errors import NetworkError
from p2pfl.runtime.pipes import AsyncPipe
from p2pfl.runtime.processes import (
    Supervisor,
    can_fork,
    listen_to_parent,
    multiprocessing_context,
    read_messages,
    start_child,
    stop_children,
    wait_for_children,
)

pytestmark = pytest.mark.skipif(not can_fork(), reason="only forks start quickly enough")


def echo(pipe: Connection) -> None:
    for message in read_messages(pipe):
        pipe.send_bytes(message)


def hang(pipe: Connection) -> None:
    threading.Event().wait()


def test_children_are_spawned_if_fork_server_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    assert multiprocessing_context("linux").get_start_method() == "forkserver"
    monkeypatch.setattr(multiprocessing, "get_all_start_methods", lambda: ["spawn"])
    assert multiprocessing_context("win32").get_start_method() == "spawn"


@pytest.mark.slow
@pytest.mark.parametrize("has_unix_sockets", [True, False])
def test_child_ignores_terminal_signals_and_exits_when_pipe_closes(
    has_unix_sockets: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_unix_sockets:
        monkeypatch.delattr("socket.AF_UNIX")
    first, second = (start_child(echo, method="fork") for _ in range(2))
    for number in (signal.SIGINT, signal.SIGHUP):
        os.kill(first.process.pid, number)
    first.send(b"hello")
    assert wait_for_children([first, second]) == [first]
    assert first.receive() == b"hello"
    stop_children([first])  # the later fork must not keep this pipe open
    stop_children([second])
    assert (first.wait(), second.wait()) == (0, 0)


def test_ctrl_c_that_another_thread_receives_follows_the_start_of_a_child(monkeypatch: pytest.MonkeyPatch) -> None:
    started = []

    def start(process: BaseProcess) -> None:
        _thread.interrupt_main()
        started.append(process)

    monkeypatch.setattr(BaseProcess, "start", start)
    monkeypatch.setattr("multiprocessing.resource_tracker.ensure_running", lambda: None)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores SIGINT
    try:
        with pytest.raises(KeyboardInterrupt):
            start_child(echo)
    finally:
        assert signal.signal(signal.SIGINT, previous) is signal.default_int_handler
    assert started


@pytest.mark.slow
def test_hanging_child_is_killed() -> None:
    child = start_child(hang, method="fork")
    assert child.wait(0.0) is None
    stop_children([child], 0.01)
    assert child.wait() == -signal.SIGKILL
    child.send(b"too late")
    assert child.receive() is None


@pytest.mark.slow
def test_supervisor_reports_a_crash_and_kills_the_others_at_ctrl_c() -> None:
    with suppress(KeyboardInterrupt), Supervisor(grace_s=None) as supervisor:
        hanging = supervisor.add(start_child(hang, method="fork"))
        crashing = supervisor.add(start_child(lambda pipe: os._exit(3), method="fork"))
        assert list(supervisor.poll()) == [(crashing, None)]
        with pytest.raises(TimeoutError):
            hanging.request(b"", 0.0)
        raise KeyboardInterrupt
    assert (crashing.wait(0.0), hanging.wait(0.0)) == (3, -signal.SIGKILL)


@pytest.mark.slow
def test_listening_child_exits_after_grace_period() -> None:
    def listen(pipe: Connection) -> None:
        listen_to_parent(pipe, pipe.send_bytes, lambda: None, grace_s=0.0)
        hang(pipe)

    child = start_child(listen, method="fork")
    child.send(b"")
    assert child.receive() == b""
    stop_children([child])
    assert child.wait() == 1


@pytest.mark.slow
def test_async_pipe_exchanges_messages_and_rejects_oversized_one() -> None:
    child = start_child(echo, method="fork")
    sent = [b"", b"a\nb", bytes(100_000)]

    async def exchange() -> None:
        pipe = await AsyncPipe.from_connection(child.pipe)
        for message in (*sent, bytes(100_001)):
            pipe.send(message)
        replies = pipe.messages(max_bytes=100_000)
        assert [await anext(replies) for _ in sent] == sent
        with pytest.raises(NetworkError, match="100001"):
            await anext(replies)
        stop_children([child], 0.0)
        pipe.close()

    asyncio.run(exchange())
