"""Shuts commands down gracefully on signals and closed output streams, and escapes unencodable output.

All long-running commands handle Ctrl-C. This module makes SIGTERM and SIGHUP behave like Ctrl-C, and turns a closed
output stream into a SIGHUP.
"""

import asyncio
import codecs
import errno
import io
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import TYPE_CHECKING, ClassVar

from p2pfl.runtime.signals import HANGUP, ShutdownRequests, shutdown_signals

_received_signals: list[int] = []  # signals that have interrupted the current command

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_WRITE_TIMEOUT_S = 1.0  # maximum wait for a stalled reader before output is dropped; applies at most once per minute
# Errors from writing to a closed pipe or terminal.
_CLOSED_STREAM_ERRNOS = (errno.EPIPE, errno.EINVAL) if os.name == "nt" else (errno.EPIPE, errno.EIO, errno.ENXIO)
_ERROR_HANDLER_NAME = "p2pfl.escapes"
_ASCII_FALLBACKS = {"…": "...", "–": "-", "—": "-", "×": "x", "±": "+-", "→": "->"}  # ASCII fallbacks


@contextmanager
def on_shutdown_signal(callback: Callable[[], None], *, exit_on_repeat: bool = False) -> Iterator[ShutdownRequests]:
    """Call `callback` on the running event loop at the first termination signal inside the `with` block.

    Yields the object that records the shutdown requests.

    Args:
        exit_on_repeat: Whether a second SIGINT or SIGTERM exits the process immediately.
    """
    loop, requests = asyncio.get_running_loop(), ShutdownRequests()

    def take(signum: int, frame: FrameType | None) -> None:
        match requests.record_signal(signum):
            case "end":
                loop.call_soon_threadsafe(callback)
            case "quit" if exit_on_repeat:
                os._exit(130)

    previous_handlers = {signum: signal.signal(signum, take) for signum in shutdown_signals()}
    ResilientOutput.is_blocking = os.name == "nt"  # on Windows, `select` cannot tell whether a pipe has room
    try:
        with _wake_on_signals(loop):
            yield requests
    finally:
        ResilientOutput.is_blocking = True
        # A closed terminal may resend SIGHUP while results are printed.
        for signum, handler in previous_handlers.items():
            signal.signal(signum, signal.SIG_IGN if signum == HANGUP and requests.is_requested else handler)


@contextmanager
def _wake_on_signals(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Make every signal wake the event loop, so that its Python handler runs at once.

    An idle loop would sleep through a signal that another thread receives, or that arrives just before it waits.
    """
    if os.name == "nt":  # its event loop does this itself
        yield
        return
    reader, writer = socket.socketpair()
    with reader, writer:
        writer.setblocking(False)
        previous = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
        loop.add_reader(reader, reader.recv, 4096)
        try:
            yield
        finally:
            signal.set_wakeup_fd(previous)
            loop.remove_reader(reader)


class ResilientOutput(io.FileIO):
    """A standard output stream that does not crash or stall a run when its reader blocks or disconnects.

    Attributes:
        is_blocking: Whether a write blocks until the pipe has room. If False, output that does not fit is dropped, for
            example when a pager is not scrolled. Other peers would consider a blocked peer dead.
        write_error: The error, such as a full disk, that caused output to be lost while the stream was still open.
    """

    is_blocking: ClassVar[bool] = True

    def __init__(self, descriptor: int) -> None:
        """Wrap a file descriptor, which stays open when this stream is closed."""
        super().__init__(descriptor, "wb", closefd=False)
        self.write_error = ""
        self._has_reader = True  # False once the reader is known to have disconnected
        self._next_wait_s = 0.0
        self._is_terminal = self.isatty()  # a terminal does not report whether it has enough room

    def write(self, data: "ReadableBuffer", /) -> int:
        """Write some of the data and return the number of bytes written. Dropped data counts as written.

        Raises:
            BrokenPipeError: The reader has closed the stream, and the current command has no state to save.
        """
        if self._has_reader and self._has_room():
            try:
                return super().write(data if self.is_blocking else memoryview(data).cast("B")[: select.PIPE_BUF])
            except OSError as error:
                if error.errno not in _CLOSED_STREAM_ERRNOS:
                    self.write_error = error.strerror or str(error)
                else:
                    self._has_reader = False
                    if signal.getsignal(HANGUP) is _raise_interrupt and not _received_signals:
                        raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error
                    signal.raise_signal(HANGUP)
        return memoryview(data).nbytes

    def _has_room(self) -> bool:
        if self.is_blocking or self._is_terminal:
            return True
        now_s = time.monotonic()
        room = bool(select.select([], [self], [], _WRITE_TIMEOUT_S if now_s >= self._next_wait_s else 0.0)[1])
        if not room:
            self._next_wait_s = now_s + 60.0
        return room


@contextmanager
def graceful_shutdown() -> Iterator[None]:
    """Run a command inside the `with` block with graceful signal handling and fault-tolerant output streams.

    Raises:
        SystemExit: With status 1, if the command succeeded but some of its output could not be written.
    """
    outputs: list[ResilientOutput] = []
    with _signals_as_interrupts():
        try:
            with _resilient_stream("stdout", outputs), _resilient_stream("stderr", outputs):
                yield
        except SystemExit as system_exit:
            write_error = next((output.write_error for output in outputs if output.write_error), "")
            if system_exit.code not in (0, None) or not write_error:
                raise
            with suppress(OSError):
                os.write(2, f"p2pfl: some output could not be written: {write_error}\n".encode())
            raise SystemExit(1) from None


def _raise_interrupt(signum: int, frame: FrameType | None) -> None:
    """Handle a signal by raising `KeyboardInterrupt`, as Ctrl-C does.

    A SIGHUP that follows an earlier signal is ignored, because a closing terminal may send several.
    """
    is_repeat = bool(_received_signals)
    _received_signals.append(signum)
    if signum != HANGUP or not is_repeat:
        raise KeyboardInterrupt


@contextmanager
def _signals_as_interrupts() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C inside the `with` block, unless they are ignored or already handled.

    After the block, the first received signal is raised again, so that it terminates the process.
    """
    handled_signals = []
    if threading.current_thread() is threading.main_thread():
        handled_signals = [signum for signum in shutdown_signals() if signal.getsignal(signum) == signal.SIG_DFL]
    for signum in handled_signals:
        signal.signal(signum, _raise_interrupt)
    try:
        yield
    finally:
        for signum in handled_signals:
            signal.signal(signum, signal.SIG_DFL)
        if _received_signals:
            signal.raise_signal(_received_signals[0])


@contextmanager
def _resilient_stream(name: str, outputs: list[ResilientOutput]) -> Iterator[None]:
    """Temporarily replace stdout or stderr with a stream that tolerates write errors and unencodable text.

    A stream that is not a plain `io.TextIOWrapper`, such as a test's capture stream, is left unchanged.
    """
    original = getattr(sys, name)
    if type(original) is not io.TextIOWrapper:
        yield
        return
    errors = original.errors
    is_windows_console = os.name == "nt" and original.isatty()  # takes text through its own API instead of bytes
    if is_windows_console:
        original.reconfigure(errors=_ERROR_HANDLER_NAME)
    else:
        original.flush()
        output = ResilientOutput(original.fileno())
        outputs.append(output)
        replacement = io.TextIOWrapper(
            io.BufferedWriter(output),
            encoding=original.encoding,
            errors=_ERROR_HANDLER_NAME,
            line_buffering=original.line_buffering,
            write_through=original.write_through,
        )
        setattr(sys, name, replacement)
    try:
        yield
    finally:
        if is_windows_console:
            original.reconfigure(errors=errors)
        else:
            with suppress(OSError):
                replacement.flush()
            setattr(sys, name, original)


def _escape_unencodable(error: UnicodeError) -> tuple[str | bytes, int]:
    """Handle an encoding error by replacing the unencodable characters with escapes that are also valid JSON."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    text = error.object[error.start : error.end]
    if all("\udc80" <= character <= "\udcff" for character in text):  # undecodable bytes from an argument
        return text.encode("ascii", "surrogateescape"), error.end
    return "".join(map(_escape_character, text)), error.end


def _escape_character(character: str) -> str:
    if character in _ASCII_FALLBACKS:
        return _ASCII_FALLBACKS[character]
    units = character.encode("utf-16-be", "surrogatepass")
    return "".join(f"\\u{units[offset : offset + 2].hex()}" for offset in range(0, len(units), 2))


codecs.register_error(_ERROR_HANDLER_NAME, _escape_unencodable)
