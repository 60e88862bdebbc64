"""Transports messages to a worker's tensor store: in-process, over a socket, or with simulated latency."""

import socket
import struct
import time
from collections.abc import Callable
from typing import Protocol

from p2pfl.errors import LinkClosed, ProtocolError
from p2pfl.grid.remote.messages import Buffer
from p2pfl.grid.remote.store import TensorStore
from p2pfl.runtime.worker_thread import DaemonExecutor as Thread

_LENGTH_PREFIX = struct.Struct("<Q")
_MAX_SINGLE_WRITE_BYTES = 1 << 16  # messages up to this size are sent in one write with their length prefix


class WorkerChannel(Protocol):
    """An ordered message channel to a single worker."""

    def send(self, message: bytes) -> None:
        """Send a message to the worker without waiting for a response. Raise `LinkClosed` if it has exited."""

    def request(self, message: bytes) -> Callable[[], Buffer]:
        """Send a request to the worker and return a function that blocks until the response arrives.

        This allows several workers to be queried concurrently. Call the returned function before the next `send`.
        """

    def close(self) -> None:
        """Close the connection to the worker, which also terminates the worker's process."""


class LocalChannel:
    """A channel that calls a tensor store in the current process directly."""

    def __init__(self, store: TensorStore) -> None:
        self._store: TensorStore | None = store

    def send(self, message: bytes) -> None:
        """Process a message synchronously in the local tensor store."""
        self._process(message)

    def request(self, message: bytes) -> Callable[[], Buffer]:
        """Process a request synchronously and return a function that returns the response."""
        response = self._process(message)
        return lambda: response

    def close(self) -> None:
        """Close the channel and release all tensors of the worker."""
        self._store = None

    def _process(self, message: bytes) -> bytes:
        if self._store is None:
            raise LinkClosed("this worker has been closed. Create a new one with p2pfl.workers.")
        return self._store.handle_request(message)


class SocketChannel:
    """A channel to a tensor store in another process, over a connected socket."""

    def __init__(self, connection: socket.socket, name: str, owner: object = None) -> None:
        """Wrap a connected socket. A reference to `owner` is held to keep it from being garbage-collected."""
        self._connection = connection
        self._name = name
        self._owner = owner
        self._requests_sent = 0
        self._responses_read = 0
        self._reader = MessageReader(connection)

    def send(self, message: bytes) -> None:
        """Send a message to the worker, blocking only if the worker has megabytes of unread messages."""
        # Drain responses left unread after Ctrl-C, since the worker may be blocked writing them.
        self._read_until(self._requests_sent)
        try:
            write_message(self._connection, message)
        except OSError as error:
            raise self._connection_lost_error(error) from error
        except BaseException:
            self.close()  # the message may have been sent only in part
            raise

    def request(self, message: bytes) -> Callable[[], Buffer]:
        self.send(message)
        self._requests_sent += 1
        number = self._requests_sent
        return lambda: self._read_until(number)

    def close(self) -> None:
        """Close the socket, which causes the worker process to exit."""
        self._connection.close()

    def _read_until(self, number: int) -> Buffer:
        response: bytearray | None = bytearray()
        while self._responses_read < number:
            try:
                response = self._reader.read_message(1 << 40)
            except OSError as error:
                raise self._connection_lost_error(error) from error
            if response is None:
                raise self._connection_lost_error("its process has exited")
            self._responses_read += 1
        assert response is not None
        return response

    def _connection_lost_error(self, cause: object) -> LinkClosed:
        return LinkClosed(
            f"lost the connection to worker {self._name} ({cause}). Create new workers with p2pfl.workers."
        )


class DelayedChannel:
    """A channel wrapper that simulates network latency."""

    def __init__(self, channel: WorkerChannel, latency_s: float) -> None:
        """Wrap a channel so that each message and each response is delayed by `latency_s` seconds."""
        self._channel = channel
        self._latency_s = latency_s
        self._sender = Thread("p2pfl-latency")

    def send(self, message: bytes) -> None:
        """Schedule a message for delayed delivery. Several messages can be in flight at the same time."""
        due = time.monotonic() + self._latency_s
        self._sender.submit(lambda: _send_at(due, self._channel.send, message))

    def request(self, message: bytes) -> Callable[[], Buffer]:
        due = time.monotonic() + self._latency_s
        future = self._sender.submit(lambda: (_send_at(due, self._channel.request, message)(), time.monotonic()))

        def wait() -> Buffer:
            response, response_time = future.result()
            time.sleep(max(0.0, response_time + self._latency_s - time.monotonic()))
            return response

        return wait

    def close(self) -> None:
        """Close the underlying channel and discard the messages that are still in flight."""
        self._channel.close()
        self._sender.shutdown(wait=False)


def _send_at[T](due: float, send: Callable[[bytes], T], message: bytes) -> T:
    time.sleep(max(0.0, due - time.monotonic()))
    return send(message)


def write_message(connection: socket.socket, message: bytes) -> None:
    """Write a length-prefixed message to a socket."""
    length = _LENGTH_PREFIX.pack(len(message))
    if len(message) <= _MAX_SINGLE_WRITE_BYTES:
        connection.sendall(length + message)
    else:
        connection.sendall(length)
        connection.sendall(message)


class MessageReader:
    """A reader of length-prefixed messages from a socket that can resume after a `KeyboardInterrupt`."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._buffer = bytearray(_LENGTH_PREFIX.size)
        self._bytes_read = 0
        self._in_body = False

    def read_message(self, max_bytes: int) -> bytearray | None:
        """Read the next message from the socket, or return None if the other end has closed the connection.

        Raises:
            ProtocolError: The message is longer than `max_bytes`.
        """
        while True:
            while self._bytes_read < len(self._buffer):
                count = self._connection.recv_into(memoryview(self._buffer)[self._bytes_read :])
                if not count:
                    return None
                self._bytes_read += count
            data = self._buffer
            in_body = self._in_body
            length = _LENGTH_PREFIX.size if in_body else _LENGTH_PREFIX.unpack(data)[0]
            if length > max_bytes:
                raise ProtocolError("message too long", f"{length} bytes")
            self._buffer = bytearray(length)
            self._bytes_read = 0
            self._in_body = not in_body
            if in_body:
                return data
