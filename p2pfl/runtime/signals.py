"""Shuts down long-running work gracefully on Ctrl-C, SIGTERM or SIGHUP, and immediately on a repeated request."""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from types import FrameType
from typing import Literal

# The signal that is sent when the terminal closes. Windows also sends it for Ctrl-Break.
if sys.platform == "win32":
    HANGUP = signal.SIGBREAK
else:
    HANGUP = signal.SIGHUP

_SAME_REQUEST_S = 2.0  # a scheduler and a wrapper such as `timeout` or `srun` may both deliver one SIGTERM

_has_deferred_sigterm = False


def shutdown_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that request a shutdown, excluding SIGHUP if it is ignored, as under `nohup`."""
    if signal.getsignal(HANGUP) == signal.SIG_IGN:
        return (signal.SIGINT, signal.SIGTERM)
    return (signal.SIGINT, signal.SIGTERM, HANGUP)


class ShutdownRequests:
    """A tracker of shutdown signals that decides between a graceful and an immediate exit.

    SIGHUP never causes an immediate exit, because a closing terminal may send it several times.

    Attributes:
        is_requested: Whether any shutdown signal has been received.
        first_signal: A description of the first signal received, or an empty string.
    """

    def __init__(self) -> None:
        self.is_requested = self._was_interrupted = False
        self.first_signal = ""

    def record_signal(self, signal_number: int) -> Literal["end", "quit", "nothing new"]:
        """Record a shutdown signal and return the action to take.

        The first signal returns "end" (shut down gracefully), and a second SIGINT or SIGTERM returns "quit" (exit
        immediately). Any other signal returns "nothing new".
        """
        is_repeated, self.is_requested = self.is_requested, True
        self.first_signal = self.first_signal or _describe_signal(signal_number)
        if signal_number == HANGUP:
            return "nothing new" if is_repeated else "end"
        should_quit, self._was_interrupted = self._was_interrupted, True
        return "quit" if should_quit else "nothing new" if is_repeated else "end"


def _describe_signal(signal_number: int) -> str:
    """Return the name of a shutdown signal together with its usual cause, such as "SIGINT: Ctrl-C"."""
    name = signal.Signals(signal_number).name
    if signal_number == HANGUP:
        cause = "the terminal or the output pipe was closed"
        return f"{name}: Ctrl-Break, or {cause}" if sys.platform == "win32" else f"{name}: {cause}"
    return f"{name}: Ctrl-C" if signal_number == signal.SIGINT else name


@contextmanager
def handle_interrupts(stop: Callable[[], bool], report: Callable[[str], None] | None, message: str) -> Iterator[None]:
    """Handle the first shutdown signal in the `with` block by calling `stop` and passing `message` to `report`.

    A second signal raises KeyboardInterrupt, unless it is a SIGTERM that immediately follows another. So does the first
    if `stop` returns False, which means that there is nothing to stop. An error after SIGTERM also becomes a
    KeyboardInterrupt, because a scheduler ends the processes that the work depends on, such as a DataLoader's workers.

    If the program has no handler of its own for SIGTERM or SIGHUP, the signal is raised again after the block and
    terminates the program. Only the main thread receives signals, so this has no effect in other threads.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    # Print from a separate thread, because the signal may arrive in the middle of other output. Start the thread in
    # advance: if the handler started it, a second Ctrl-C could interrupt the start and corrupt the lock that it takes.
    stopping: SimpleQueue[bool] = SimpleQueue()
    requests, received = ShutdownRequests(), list[int]()
    sigterm_time: float | None = None

    def report_stop() -> None:
        if stopping.get() and report is not None:
            report(message)

    def handle(signal_number: int, frame: FrameType | None) -> None:
        nonlocal sigterm_time
        if signal_number == signal.SIGTERM:
            if sigterm_time is not None and time.monotonic() < sigterm_time + _SAME_REQUEST_S:
                return
            sigterm_time = time.monotonic()
        received.append(signal_number)
        action = requests.record_signal(signal_number)
        if action == "quit" or (action == "end" and not stop()):
            raise KeyboardInterrupt
        if action == "end":
            stopping.put(True)

    reporter = threading.Thread(target=report_stop, daemon=True)
    reporter.start()
    previous_handlers = {signal_number: signal.signal(signal_number, handle) for signal_number in shutdown_signals()}
    try:
        yield
    except Exception as error:  # the signal may have ended a child process, which can cause any error
        if signal.SIGTERM in received:
            raise KeyboardInterrupt from error
        raise
    finally:
        for signal_number, handler in previous_handlers.items():
            signal.signal(signal_number, handler if handler is not None else signal.SIG_DFL)
        stopping.put(False)
        reporter.join()
        for signal_number, handler in previous_handlers.items():
            if signal_number in received and handler == signal.SIG_DFL:
                signal.raise_signal(signal_number)


@contextmanager
def postpone_shutdown_handlers() -> Iterator[None]:
    """Run the Python handlers of shutdown signals only after the block, which they could otherwise break off.

    A signal mask is not enough. Another thread then receives the signal, and the main thread still runs the handler.
    """
    is_main = threading.current_thread() is threading.main_thread()
    current = {int(number): signal.getsignal(number) for number in shutdown_signals() if is_main}
    handlers = {number: handler for number, handler in current.items() if callable(handler)}
    received: list[int] = []
    try:
        for number in handlers:
            signal.signal(number, lambda signal_number, frame: received.append(signal_number))
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        for number in received:
            handlers[number](number, None)


# Workers. A scheduler sends SIGTERM to every process of a job, but a worker must live until its progress is saved.


@contextmanager
def block_sigterm() -> Iterator[None]:
    """Protect the workers that start inside the block from SIGTERM. Each of them must call `defer_sigterm`."""
    if not hasattr(signal, "pthread_sigmask"):
        yield
        return
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def defer_sigterm() -> None:
    """Make this worker only note SIGTERM, including one that has arrived since its start."""
    worker = os.getpid()

    def note_signal(signal_number: int, frame: FrameType | None) -> None:
        global _has_deferred_sigterm
        _has_deferred_sigterm = True
        if os.getpid() != worker:  # the user's code has forked, and `multiprocessing` ends its forks with SIGTERM
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)

    signal.signal(signal.SIGTERM, note_signal)
    if hasattr(signal, "pthread_sigmask"):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


def has_deferred_sigterm() -> bool:
    """Return whether this process is a worker that has received SIGTERM."""
    return _has_deferred_sigterm
