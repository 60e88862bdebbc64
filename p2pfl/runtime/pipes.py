"""Creates the pipes between a process and its children (see `processes`), and adapts them to asyncio."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from multiprocessing.connection import Connection
from weakref import WeakSet

from p2pfl.errors import NetworkError


class AsyncPipe:
    """An asyncio version of the parent's end of a pipe. Messages are length-prefixed, as in `Connection`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    @classmethod
    async def from_connection(cls, pipe: Connection) -> "AsyncPipe":
        """Create an asynchronous pipe on the running event loop from a `Connection`, and close the original."""
        with pipe:
            end = socket.socket(fileno=socket.dup(pipe.fileno()))
        return cls(*await asyncio.open_connection(sock=end))

    def send(self, message: bytes) -> None:
        """Send a message to the child process without blocking. Do nothing if the child has exited."""
        size = len(message)
        with suppress(OSError, RuntimeError):
            self._writer.write((size.to_bytes(4) if size < 1 << 31 else b"\xff" * 4 + size.to_bytes(8)) + message)

    async def messages(self, max_bytes: int) -> AsyncIterator[bytes]:
        """Yield messages from the child process until it exits. Raises NetworkError if one exceeds `max_bytes`."""
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while (size := int.from_bytes(await self._reader.readexactly(4))) <= max_bytes:
                yield await self._reader.readexactly(size)
            raise NetworkError(
                f"a child process sent a message of {size} bytes, which exceeds the limit of {max_bytes} bytes"
            )

    def close(self) -> None:
        """Close the pipe, which signals the child process to exit."""
        self._writer.close()


def loopback_pair() -> tuple[socket.socket, socket.socket]:
    """Return a pair of loopback TCP sockets, after verifying that they are connected to each other."""
    with socket.create_server(("127.0.0.1", 0), backlog=1) as server:
        client = socket.create_connection(server.getsockname())
        accepted, client_address = server.accept()
    if client_address != client.getsockname():
        client.close()
        accepted.close()
        raise NetworkError(
            "cannot create a local socket pair because another program on this machine connected to the port first. "
            "Try again."
        )
    for sock in (client, accepted):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return client, accepted


_parent_ends: WeakSet[Connection] = WeakSet()


def create_pipe() -> tuple[Connection, Connection]:
    """Create a pipe and return the parent's and the child's end. Both are sockets, so that asyncio can use them."""
    ends = socket.socketpair() if hasattr(socket, "AF_UNIX") else loopback_pair()
    for end in ends:
        end.setblocking(True)  # override any `socket.setdefaulttimeout`
    parent_end, child_end = (Connection(end.detach()) for end in ends)
    _parent_ends.add(parent_end)
    return parent_end, child_end


def _close_parent_ends() -> None:
    """Close a forked child's copies of the parent's pipe ends, so that the pipes close when the parent exits."""
    for pipe in _parent_ends:
        with suppress(OSError):  # another thread was closing the pipe at the time of the fork
            pipe.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_parent_ends)
