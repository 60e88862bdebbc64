"""Tests for counting the file descriptors of peer processes, with idle processes that hold real sockets."""

import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import TypeAlias

import pytest

from p2pfl.bench.chaos.descriptors import DescriptorCount, count_descriptors

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

Hold: TypeAlias = Callable[..., int]
Connect: TypeAlias = Callable[[int], tuple[list[socket.socket], list[socket.socket]]]
STREAMS = 3  # stdin, stdout and stderr


@pytest.fixture
def hold() -> Iterator[Hold]:
    """Return a function that starts an idle process with the given sockets, and returns its process ID."""
    with ExitStack() as stack:

        def start(*sockets: socket.socket) -> int:
            descriptors = [sock.fileno() for sock in sockets]
            process = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=descriptors)
            stack.enter_context(process)
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write(b"ready\n")
            process.stdin.flush()
            process.stdout.readline()  # the process has closed the files that it needed to start
            return process.pid

        yield start


@pytest.fixture
def connect() -> Iterator[Connect]:
    """Return a function that opens a number of loopback connections, and returns their dialing and accepting ends."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

        def open_connections(count: int) -> tuple[list[socket.socket], list[socket.socket]]:
            dialed = [stack.enter_context(socket.create_connection(listener.getsockname())) for _ in range(count)]
            return dialed, [stack.enter_context(listener.accept()[0]) for _ in range(count)]

        yield open_connections


@pytest.mark.slow
@pytest.mark.parametrize(("count", "kept", "leaked"), [(1, 1, 0), (3, 3, 0), (4, 3, 1), (10, 3, 7)])
def test_only_three_connections_per_peer_are_expected(
    hold: Hold, connect: Connect, count: int, kept: int, leaked: int
) -> None:
    (to_second, from_first), (to_first, from_third) = connect(count), connect(2)
    first, second, third = hold(*to_second, *from_third), hold(*from_first), hold(*to_first)
    assert count_descriptors([first, second, third]) == {
        first: DescriptorCount(kept + 2, STREAMS + leaked),
        second: DescriptorCount(kept, STREAMS + leaked),
        third: DescriptorCount(2, STREAMS),
    }


def test_connections_that_no_other_peer_holds_count_as_leaked(hold: Hold, connect: Connect) -> None:
    (to_departed, departed), (to_stranger, _), (to_itself, from_itself) = connect(1), connect(1), connect(1)
    departed[0].close()
    peer, other = hold(*to_departed, *to_stranger, *to_itself, *from_itself), hold()
    assert count_descriptors([peer, other])[peer] == DescriptorCount(0, STREAMS + 4)


def test_exited_process_is_left_out(hold: Hold) -> None:
    with subprocess.Popen(["true"]) as exited:
        pass
    peer = hold()
    assert count_descriptors([exited.pid, peer]) == {peer: DescriptorCount(0, STREAMS)}
