"""Starts child processes, watches them and ends them. No other module does.

`start_child` and `start_interpreter` start a child. A `Supervisor` then receives its messages, notices its exit and
ends it, or `supervise_async` does so on an event loop. `run_program` runs a command that has no pipe to its parent.

Every child has one pipe to its parent. A child that reads or watches the pipe exits when the pipe closes, even if the
parent was killed. Benchmark and audit children finish their work first. Messages are raw bytes, and nothing that a
child sends is unpickled here. Children ignore Ctrl-C and terminal hangups, which the parent handles for them.
"""

import asyncio
import importlib
import multiprocessing
import multiprocessing.connection
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeAlias

from p2pfl.errors import suppress_warnings
from p2pfl.runtime.pipes import AsyncPipe, create_pipe
from p2pfl.runtime.signals import HANGUP, postpone_shutdown_handlers

if TYPE_CHECKING:
    from multiprocessing.context import ForkServerContext, SpawnContext

StartMethod: TypeAlias = Literal["server", "server if running", "spawn", "fork"]

EXIT_GRACE_S = 5.0  # time allowed for a child to exit on its own
MAX_WORKERS = 61 if sys.platform == "win32" else sys.maxsize  # Windows limits the pipes that one call can wait for
_MAX_OPEN_FILES = 8192  # open file limit to request for a process with many connections
_TERMINAL_SIGNALS = {signal.SIGINT, HANGUP}  # signals sent to every process of a terminal


def multiprocessing_context(platform: str) -> "ForkServerContext | SpawnContext":
    """Return the `forkserver` multiprocessing context, or `spawn` on Windows (no fork) and macOS (unsafe fork)."""
    if platform == "darwin" or "forkserver" not in multiprocessing.get_all_start_methods():
        return multiprocessing.get_context("spawn")
    return multiprocessing.get_context("forkserver")


CONTEXT = multiprocessing_context(sys.platform)


class _Subprocess(subprocess.Popen[bytes]):
    """A subprocess that runs in its own session and has the interface of a `multiprocessing` process."""

    @property
    def exitcode(self) -> int | None:
        return self.poll()

    def join(self, timeout: float | None = None) -> None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(timeout)

    def kill(self) -> None:
        """Kill the subprocess and, on POSIX, all of its children."""
        if sys.platform != "win32" and self.poll() is None:
            with suppress(ProcessLookupError, PermissionError):  # the process has just exited
                os.killpg(self.pid, signal.SIGKILL)
        super().kill()


@dataclass(frozen=True, eq=False)
class ChildProcess:
    """A child process together with the parent's end of the pipe that connects them."""

    process: BaseProcess | _Subprocess
    pipe: Connection

    def send(self, message: bytes) -> None:
        """Send a message to the child process. Do nothing if the child has exited, which `receive` reports."""
        with suppress(OSError):
            self.pipe.send_bytes(message)

    def receive(self) -> bytes | None:
        """Wait for the next message from the child process, or return None if the child has exited."""
        return next(read_messages(self.pipe), None)

    def request(self, message: bytes, timeout_s: float | None = None) -> bytes | None:
        """Send a message and return the reply, or None if the child has exited. Raises TimeoutError."""
        self.send(message)
        if not wait_for_children([self], timeout_s):
            raise TimeoutError
        return self.receive()

    def wait(self, timeout_s: float | None = EXIT_GRACE_S) -> int | None:
        """Wait for the child process to exit and return its exit code, negative for a signal, or None on timeout."""
        self.process.join(timeout_s)
        return self.process.exitcode


def start_child(function: Callable[..., None], *arguments: object, method: StartMethod = "server") -> ChildProcess:
    """Start a child process that calls `function(pipe, *arguments)`.

    Args:
        method: How to start the child. "server" forks it from the fork server (see `ensure_fork_server`) in
            milliseconds, or spawns it if the platform has no fork server. "server if running" does the same but spawns
            the child if the server is not running yet. "spawn" starts a new interpreter, which takes seconds. "fork"
            copies this process with all its Python objects (see `can_fork`).
    """
    if method == "server if running":
        method = "server" if _running_fork_server() else "spawn"
    context: Any = CONTEXT if method == "server" else multiprocessing.get_context(method)
    parent_end, child_end = create_pipe()
    process = context.Process(target=_run_child, args=(function, child_end, *arguments), daemon=True)
    with child_end, _block_terminal_signals(needs_tracker=method != "fork"):
        if method == "fork":
            # Python warns about forking with threads, but the child uses neither the threads nor their locks.
            with suppress_warnings("This process .* is multi-threaded"):
                process.start()
        else:
            with postpone_shutdown_handlers():  # a child that gets no arguments prints a traceback
                process.start()
    return ChildProcess(process, parent_end)


def start_interpreter(
    function: Callable[..., None], *arguments: str, environment: Mapping[str, str], descriptors: Sequence[int] = ()
) -> ChildProcess:
    """Start a new Python interpreter that calls `function(pipe, *words)` without importing the main script.

    Unlike with "spawn", the user's script needs no `if __name__ == "__main__"` guard.

    Args:
        environment: Environment variables to set in addition to those of this process.
        descriptors: The file descriptors that the child inherits. On Windows, these must be sockets.
    """
    parent_end, child_end = create_pipe()
    paths = os.pathsep.join(path or os.getcwd() for path in sys.path)  # noqa: PTH109  # the environment needs a str
    options: dict[str, Any]
    if sys.platform == "win32":
        descriptor, handles = child_end.fileno(), [child_end.fileno(), *descriptors]
        for handle in handles:
            os.set_handle_inheritable(handle, True)
        options = {
            "startupinfo": subprocess.STARTUPINFO(lpAttributeList={"handle_list": handles}),
            "stdin": subprocess.DEVNULL,  # only with a redirection does Python add stdout and stderr to the handles
            "creationflags": subprocess.CREATE_NEW_PROCESS_GROUP,  # such a process ignores Ctrl-C from its start
        }
    else:
        descriptor, options = 0, {"stdin": child_end.fileno(), "pass_fds": descriptors, "start_new_session": True}
    command = [sys.executable, "-m", __name__, function.__module__, function.__name__, str(descriptor), *arguments]
    # Without PYTHONSAFEPATH, a file in the working directory could shadow a library.
    variables = {**os.environ, "PYTHONPATH": paths, "PYTHONSAFEPATH": "1", **environment}
    with child_end:
        return ChildProcess(_Subprocess(command, env=variables, **options), parent_end)


def wait_for_children(children: Iterable[ChildProcess], timeout_s: float | None = None) -> list[ChildProcess]:
    """Wait until at least one child process has sent a message or exited, and return the children that have."""
    by_pipe: dict[Any, ChildProcess] = {child.pipe: child for child in children}
    return [by_pipe[pipe] for pipe in multiprocessing.connection.wait(list(by_pipe), timeout_s)]


def stop_children(children: Collection[ChildProcess], grace_s: float | None = EXIT_GRACE_S) -> None:
    """Close the pipes to the child processes, and kill any child that is still running after the grace period.

    If `grace_s` is None, wait indefinitely instead of killing.
    """
    for child in children:
        child.pipe.close()
    if grace_s is not None:
        deadline = time.monotonic() + grace_s
        for child in [child for child in children if child.wait(max(0.0, deadline - time.monotonic())) is None]:
            child.process.kill()  # kill all before waiting, or the children would report each other's exit
    for child in children:
        child.wait(None)


class Supervisor:
    """The owner of some child processes. It ends them on `stop`, or at the end of a `with` block.

    Attributes:
        children: The children that have not been stopped or found to have exited, in the order of `add`.
        is_terminated: Whether `terminate` was called.
    """

    def __init__(self, grace_s: float | None = EXIT_GRACE_S, error_grace_s: float | None = 0.0) -> None:
        """Create a supervisor without children.

        Args:
            grace_s: The time in which a child may exit by itself before it is killed, or None to wait indefinitely.
            error_grace_s: The same time if the `with` block raises, as it does at Ctrl-C.
        """
        self.children: list[ChildProcess] = []
        self.is_terminated = False
        self._grace_s = grace_s
        self._error_grace_s = error_grace_s

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop_all(self._grace_s if kind is None else self._error_grace_s)

    def add(self, child: ChildProcess) -> ChildProcess:
        """Take over a child that has just been started, and return it."""
        self.children.append(child)
        if self.is_terminated:
            child.process.terminate()
        return child

    def poll(
        self, timeout_s: float | None = None, among: Iterable[ChildProcess] | None = None, *, drain: bool = False
    ) -> Iterator[tuple[ChildProcess, bytes | None]]:
        """Wait up to `timeout_s` for a message, and yield each child that has sent one, with its message.

        The message is None if the child has exited. Its `wait` then returns the exit code at once.

        Args:
            among: The children to watch, by default all.
            drain: Whether to yield all waiting messages of a child instead of only the first.
        """
        for child in wait_for_children(self.children if among is None else among, timeout_s):
            while True:
                message = child.receive()
                if message is None:
                    self.stop(child)
                yield child, message
                if message is None or not drain or not child.pipe.poll():
                    break

    def stop(self, child: ChildProcess) -> None:
        """Close the pipe of one child, and kill the child if it does not exit in time."""
        stop_children([child], self._grace_s)
        with suppress(ValueError):  # another thread has called `kill`, as happens at exit
            self.children.remove(child)

    def kill(self) -> None:
        """Kill all children at once, and wait for their exit."""
        self._stop_all(0.0)

    def terminate(self) -> None:
        """Send SIGTERM to all children, and to any that is added later. Any thread may call this. It does not wait."""
        self.is_terminated = True
        for child in list(self.children):
            child.process.terminate()

    def _stop_all(self, grace_s: float | None) -> None:
        stop_children(self.children, grace_s)
        self.children.clear()


@asynccontextmanager
async def supervise_async(child: ChildProcess, *, kill_on_cancel: bool = False) -> AsyncIterator[AsyncPipe]:
    """Yield the pipe of a child. Afterward, close it, and kill the child if it does not exit in `EXIT_GRACE_S`.

    Args:
        kill_on_cancel: Whether a cancellation during the grace period kills the child at once.
    """
    try:
        with closing(await AsyncPipe.from_connection(child.pipe)) as pipe:
            yield pipe
    finally:
        try:
            await asyncio.to_thread(stop_children, [child])
        finally:
            if kill_on_cancel:
                stop_children([child], 0.0)


@contextmanager
def run_program(command: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[Any]]:
    """Start a command with the options of `subprocess.Popen`, and kill it if it outlasts the `with` block."""
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()
            process.wait()


def describe_exit(code: int | None) -> str:
    """Format a process exit code as text, such as "signal 9" or "status 1"."""
    return f"signal {-code}" if code is not None and code < 0 else f"status {code}"


def is_worker_process() -> bool:
    """Return whether this is a daemon process, such as a worker of p2pfl or of a `multiprocessing.Pool`."""
    return multiprocessing.current_process().daemon


def can_fork() -> bool:
    """Return whether the "fork" start method is safe, which requires Linux and a non-daemon process.

    A process that has connected to Ray keeps Ray's threads after the connection has ended. Its forks can crash, because
    Ray's objects refer to the memory of those threads.
    """
    return sys.platform == "linux" and not is_worker_process() and not _has_thread(b"gcs_client_io", b"grpc_global")


def can_train_in_fork() -> bool:
    """Return whether a forked process can use autograd, which fails once autograd has started its device threads.

    Autograd starts these threads for a GPU. A CUDA build of PyTorch also starts them without one, after `torch.export`.
    """
    import torch

    return can_fork() and not torch.cuda.is_available() and not _has_thread(b"pt_autograd")


def _has_thread(*prefixes: bytes) -> bool:
    """Return whether the name of a native thread of this process starts with one of the prefixes. Needs Linux."""
    for file in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):  # the thread has just ended
            if file.read_bytes().startswith(prefixes):
                return True
    return False


# Fork server


def ensure_fork_server(preloaded: Sequence[str]) -> None:
    """Start the multiprocessing fork server with the given modules preloaded, unless it is running or unsupported."""
    if CONTEXT.get_start_method() == "forkserver":
        from multiprocessing import forkserver

        CONTEXT.set_forkserver_preload(list(preloaded))
        with _block_terminal_signals(needs_tracker=True):
            forkserver.ensure_running()


def stop_fork_server() -> None:
    """Stop the multiprocessing fork server to free its memory. Starting another child restarts the server."""
    server = _running_fork_server()
    if server is not None:
        server._stop()


class ForkServerLease:
    """Keeps the fork server running for the tasks of an event loop, and stops it when they have not used it lately."""

    def __init__(self, preloaded: Sequence[str], idle_timeout_s: float) -> None:
        self.idle_timeout_s = idle_timeout_s
        self._preloaded = preloaded
        self._is_ready = False
        self._user_count = 0
        self._idle_timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def keep_running(self) -> AsyncIterator[None]:
        """Keep the fork server running while the context is open, starting it if necessary."""
        self._user_count += 1
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        try:
            if not self._is_ready:
                await asyncio.to_thread(self._start)
            yield
        finally:
            self._user_count -= 1
            if not self._user_count:
                self._idle_timer = asyncio.get_running_loop().call_later(self.idle_timeout_s, self._stop)

    def _start(self) -> None:
        ensure_fork_server(self._preloaded)
        stop_children([start_child(_do_nothing)], None)  # waits for the server's imports, which take seconds
        self._is_ready = True

    def _stop(self) -> None:
        self._is_ready = False
        stop_fork_server()


def _do_nothing(pipe: Connection) -> None:
    """Exit immediately."""


def _running_fork_server() -> Any:
    """Return the multiprocessing fork server if it is running, otherwise None.

    This uses private attributes, because `multiprocessing` has no public API to query or stop the server.
    """
    module = sys.modules.get("multiprocessing.forkserver")
    if module is None or module._forkserver._forkserver_pid is None:
        return None
    return module._forkserver


@contextmanager
def _block_terminal_signals(*, needs_tracker: bool) -> Iterator[None]:
    """Block SIGINT and SIGHUP in this thread, so that a new child process is not interrupted before it ignores them."""
    if not hasattr(signal, "pthread_sigmask"):
        yield
        return
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _TERMINAL_SIGNALS)
    try:
        if needs_tracker:  # start the resource tracker first, because starting it unblocks SIGINT
            from multiprocessing import resource_tracker

            resource_tracker.ensure_running()
            signal.pthread_sigmask(signal.SIG_BLOCK, _TERMINAL_SIGNALS)
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


# Child side


def read_messages(pipe: Connection) -> Iterator[bytes]:
    """Yield the messages received from a pipe until its other end is closed."""
    while True:
        try:
            message = pipe.recv_bytes()
        except EOFError, OSError:
            return
        yield message


def listen_to_parent(
    pipe: Connection, on_message: Callable[[bytes], None], on_close: Callable[[], None], grace_s: float = EXIT_GRACE_S
) -> None:
    """Start a thread that passes each message from the parent process to `on_message`.

    When the pipe closes, the thread calls `on_close`, waits for the grace period and then exits the process.
    """

    def listen() -> None:
        for message in read_messages(pipe):
            on_message(message)
        on_close()
        time.sleep(grace_s)
        os._exit(1)

    threading.Thread(target=listen, name="p2pfl-parent", daemon=True).start()


def describe_exception(error: BaseException) -> str:
    """Format an exception as one line that includes its type, message, file name and line number."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__}: {' '.join(str(error).split())} ({frame.filename}, line {frame.lineno})"


def nice(increment: int) -> int:
    """Lower the process priority and return the new niceness, like `os.nice`. On Windows, do nothing and return 0."""
    return os.nice(increment) if hasattr(os, "nice") else 0


def adopt_socket(descriptor: int) -> int:
    """Return a usable descriptor for a socket that this process has inherited from `start_interpreter`."""
    if sys.platform == "win32":
        os.set_handle_inheritable(descriptor, False)
        return socket.dup(descriptor)  # Winsock may reject an inherited handle, but it knows its own duplicate
    return descriptor


def _run_child(function: Callable[..., None], pipe: Connection, *arguments: object) -> None:
    for signal_number in _TERMINAL_SIGNALS:
        signal.signal(signal_number, signal.SIG_IGN)
    if hasattr(signal, "pthread_sigmask"):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _TERMINAL_SIGNALS)
    function(pipe, *arguments)


def _run_interpreter(module: str, function: str, descriptor: str, *arguments: str) -> None:
    handle = int(descriptor)
    if sys.platform == "win32":
        handle = adopt_socket(handle)
    elif handle == 0:  # move the pipe to another descriptor, so that code that reads stdin cannot consume it
        handle, devnull = os.dup(0), os.open(os.devnull, os.O_RDONLY)
        os.dup2(devnull, 0)
        os.close(devnull)
    _run_child(lambda pipe: getattr(importlib.import_module(module), function)(pipe, *arguments), Connection(handle))


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files to `_MAX_OPEN_FILES`, or to the hard limit if that is lower."""
    try:
        import resource
    except ImportError:  # Windows has no such limit
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(_MAX_OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


if __name__ == "__main__":
    _run_interpreter(*sys.argv[1:])
