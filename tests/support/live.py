"""Runs peers as separate processes, with real sockets and real mDNS.

The processes are forked from a server that has already imported torch, so a peer starts in milliseconds instead of
seconds. If a host is specified, the child first enters that host's network namespace. Background threads read the
output of each process, and tests wait for conditions on that output with a timeout.
"""

import asyncio
import json
import os
import secrets
import signal
import subprocess
import sys
import threading
import time
import uuid
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TextIO, TypeAlias

import psutil

from p2pfl.live.processes.pool import enter_namespace
from p2pfl.storage.files.home import create_and_lock_folder
from p2pfl.trust.network_key import KEY_BYTES, NetworkKey
from tests.support import programs
from tests.support.messages import mentions
from tests.support.namespaces import Host
from tests.support.slack import SLACK

TIMEOUT_S = 30.0 * SLACK  # generous timeout for waits whose duration is not under test
LOOPBACK = "127.0.0.1"
STEP_PAUSED = "a step is held"
_PAUSE_LOCK_FILE = "steps.lock"  # name of the lock file in the peers' P2PFL_HOME
_POLL_INTERVAL_S = 0.2  # polling interval for conditions that produce no output, such as files
_MAX_LIFETIME_S = int(150 * SLACK)  # maximum lifetime, so that a killed test run leaves no process behind
_ROOT = Path(__file__).resolve().parents[2]

Event: TypeAlias = dict[str, Any]


class LiveProcess:
    """A handle to a child process, with its captured output and parsed events."""

    def __init__(
        self,
        name: str,
        process: "BaseProcess | subprocess.Popen[str]",
        out: TextIO,
        err: TextIO,
        new_output: threading.Condition,
    ) -> None:
        self.name = name
        self.out: list[str] = []
        self.err: list[str] = []
        self.events: list[Event] = []
        self._process = process
        self._streams = (out, err)
        self._new_output = new_output
        self._open_streams = 2
        self._readers = [
            threading.Thread(target=self._read, args=pair, daemon=True) for pair in ((out, self.out), (err, self.err))
        ]
        for reader in self._readers:
            reader.start()

    @property
    def id(self) -> str:
        """The peer's id, available once the peer is listening."""
        return str(self.find_events("Listening")[0]["peer"])

    @property
    def address(self) -> str:
        """The peer's first address as host:port, available once the peer is listening."""
        return str(self.find_events("Listening")[0]["addresses"][0])

    def find_events(self, event: str, **fields: Any) -> list[Event]:
        """Return the process's events that have the given type and field values, oldest first."""
        return [record for record in list(self.events) if record["event"] == event and fields.items() <= record.items()]

    def has_event(self, event: str, **fields: Any) -> bool:
        """Return whether the process has reported an event with the given type and field values."""
        return bool(self.find_events(event, **fields))

    def rounds(self) -> list[int]:
        """Return the numbers of the rounds that the peer has finished, in order of completion."""
        return [event["round"] for event in self.find_events("RoundFinished")]

    def output_contains(self, text: str) -> bool:
        """Return whether any line of the process's stdout or stderr contains a string."""
        return any(text in line for line in [*self.out, *self.err])

    def logged(self, *facts: object) -> bool:
        """Return whether a single line of the process's output contains all the given names, numbers or terms."""
        return any(mentions(line, *facts) for line in [*self.out, *self.err])

    def signal(self, number: signal.Signals) -> float:
        """Send a signal to the process, and return the monotonic time at which it was sent."""
        os.kill(self.pid, number)
        return time.monotonic()

    @property
    def pid(self) -> int:
        """The process id."""
        assert self._process.pid is not None
        return self._process.pid

    @property
    def ended(self) -> bool:
        """Whether the process has closed both output streams, which happens when it exits."""
        return self._open_streams == 0

    def wait_for_exit(self, within_s: float = TIMEOUT_S) -> int:
        """Wait for the process to exit, and return its exit status (the negated signal number if it was killed)."""
        deadline = time.monotonic() + within_s
        for reader in self._readers:
            reader.join(max(0.0, deadline - time.monotonic()))
        assert self.ended, f"{self.name} is still running after {within_s:g} s\n{self.output_tail()}"
        if isinstance(self._process, subprocess.Popen):
            return self._process.wait(5.0)
        self._process.join(5.0)
        assert self._process.exitcode is not None
        return self._process.exitcode

    def kill(self) -> None:
        """Kill the process, wait for it to exit, and close its output streams."""
        self._process.kill()
        if isinstance(self._process, subprocess.Popen):
            self._process.wait()
        else:
            self._process.join()
        for reader in self._readers:
            reader.join()
        for stream in self._streams:
            stream.close()

    def output_tail(self) -> str:
        """Return the last lines of the process's stdout and stderr, for use in a failure message."""
        return "\n".join(f"  {self.name}: {line}" for line in [*self.out[-12:], *self.err[-12:]])

    def _read(self, stream: TextIO, lines: list[str]) -> None:
        with suppress(ValueError):  # the stream was closed
            for line in stream:
                with self._new_output:
                    lines.append(line.rstrip("\n"))
                    if line.startswith('{"at":'):
                        self.events.append(json.loads(line))
                    self._new_output.notify_all()
        with self._new_output:
            self._open_streams -= 1
            self._new_output.notify_all()


class Live:
    """A context manager that starts the processes of one test.

    On exit, it kills all processes, and fails the test if any of them printed a traceback.
    """

    def __init__(self, folder: Path, beside: "Live | None" = None, *, has_key: bool = True) -> None:
        """Create a home folder and a network key. With `beside`, act as a second machine in that network."""
        self.network = f"n-{uuid.uuid4().hex[:12]}"  # unique, so that concurrent tests do not interfere
        self.key = NetworkKey(self.network, secrets.token_bytes(KEY_BYTES))
        if beside is not None:
            self.network, self.key = beside.network, beside.key
        self.folder = folder
        self.home = folder / "home"  # P2PFL_HOME of all processes that this object starts
        folder.mkdir(parents=True, exist_ok=True)
        if has_key:
            network_folder = self.home / "networks" / self.network
            network_folder.mkdir(parents=True, mode=0o700)
            (network_folder / "key").touch(0o600)
            (network_folder / "key").write_text(f"{self.key.token}\n")
        self._processes: list[LiveProcess] = []
        # All machines of a network share one condition variable, so that a test can wait for output from any of them.
        self._new_output = threading.Condition() if beside is None else beside._new_output
        self._context = programs.fork_context()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self._processes:
            process.kill()
        if error is None:
            for process in self._processes:
                assert not process.output_contains("Traceback"), "\n".join([*process.out, *process.err])

    def peer(self, name: str, host: Host | None = None, **settings: Any) -> LiveProcess:
        """Start a peer process that fits a single scalar weight.

        `settings` are arguments of `run_scalar_peer` or recipe settings. Connections are encrypted unless `insecure` is
        set.
        """
        interface = LOOPBACK if host is None else None
        spec = {"name": name, "network": self.network, "interface": interface, **settings}
        if not settings.get("insecure"):
            # If the test overrides the network name, reuse the same secret under that name.
            spec.setdefault("key", NetworkKey(spec["network"], self.key.secret).token)
        return self.fork(name, _peer_main, spec, host)

    def command(
        self, name: str, *arguments: str, host: Host | None = None, fork: bool = True, package: Path | None = None
    ) -> LiveProcess:
        """Start a `p2pfl` command as a child process. `name` identifies the process in failure messages.

        Args:
            package: Folder that contains another release of p2pfl. That release runs in a new interpreter instead of a
                fork.
        """
        if package is not None or not fork or not programs.USES_FORK_SERVER:
            return self._start(name, [sys.executable, "-m", "p2pfl.cli.app", *arguments], package or _ROOT)
        return self.fork(name, _run_cli, arguments, host)

    def start(
        self, name: str, *flags: str, host: Host | None = None, fork: bool = True, package: Path | None = None
    ) -> LiveProcess:
        """Run `p2pfl start` in this test's network, with a separate output folder for the peer."""
        arguments = ["start", "--name", name, "--network", self.network, "--device", "cpu", "--threads", "1"]
        if "--out" not in flags:
            arguments += ["--out", str(self.folder / name)]
        if host is None:
            arguments += ["--interface", LOOPBACK]
        return self.command(name, *arguments, *flags, host=host, fork=fork, package=package)

    @contextmanager
    def pause_training(self) -> Iterator[None]:
        """Pause peers that use the model `pausable_model` in their next training step, until the `with` block ends.

        Each peer prints `STEP_PAUSED` when it pauses.
        """
        import fcntl

        with (self.home / _PAUSE_LOCK_FILE).open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def suspend(self, process: LiveProcess) -> float:
        """Suspend a peer as if its own machine slept, and return the monotonic time of the signal.

        The test's peers share one home folder, so the peer must not hold the release log's lock when it stops.
        """
        with create_and_lock_folder(self.home / "log"):
            sent_at = process.signal(signal.SIGSTOP)
            status = psutil.Process(process.pid).status
            self.wait_until(f"{process.name} is suspended", lambda: status() == psutil.STATUS_STOPPED)
        return sent_at

    def wait_until(self, description: str, condition: Callable[[], bool], within_s: float = TIMEOUT_S) -> float:
        """Wait until a condition is true, and return the monotonic time at which this was observed.

        The condition is checked periodically and whenever a process prints a line. After `within_s` seconds, an
        `AssertionError` is raised that includes `description` and the latest output.
        """
        deadline = time.monotonic() + within_s
        with self._new_output:
            while (remaining_s := deadline - time.monotonic()) > 0:
                if self._new_output.wait_for(condition, min(remaining_s, _POLL_INTERVAL_S)):
                    return time.monotonic()
        output = "\n".join(process.output_tail() for process in self._processes)
        raise AssertionError(f"timed out after {within_s:g} s waiting for: {description}\n{output}")

    def wait_for_event(
        self, processes: Iterable[LiveProcess], event: str, within_s: float = TIMEOUT_S, **fields: Any
    ) -> float:
        """Wait until every process has reported a matching event, and return the time at which this was observed."""
        processes = list(processes)
        description = f"event {event} with {fields} from {', '.join(process.name for process in processes)}"
        return self.wait_until(
            description, lambda: all(process.has_event(event, **fields) for process in processes), within_s
        )

    def _start(self, name: str, command: Sequence[str], package: Path) -> LiveProcess:
        path = os.pathsep.join((str(package), str(_ROOT)))
        environment = {**os.environ, "PYTHONPATH": path, "COLUMNS": "400", "P2PFL_HOME": str(self.home)}
        environment["PYTHONSAFEPATH"] = "1"  # otherwise the package in the working directory takes precedence
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, encoding="utf-8", env=environment
        )
        assert process.stdout is not None
        assert process.stderr is not None
        return self._register(LiveProcess(name, process, process.stdout, process.stderr, self._new_output))

    def fork(self, name: str, function: Callable[..., None], argument: Any, host: Host | None = None) -> LiveProcess:
        """Start a child process that calls `function(argument)`."""
        pipes = [self._context.Pipe(duplex=False) for _ in range(2)]
        writers = [writer for _, writer in pipes]
        namespace = None if host is None else host.namespace
        environment = {"P2PFL_HOME": str(self.home), **({} if host is None else host.environment)}
        arguments = (*writers, function, argument, environment, namespace)
        process = self._context.Process(target=_child_main, args=arguments, daemon=True)
        process.start()
        streams = []
        for reader, writer in pipes:
            streams.append(os.fdopen(os.dup(reader.fileno()), encoding="utf-8"))
            reader.close()
            writer.close()
        return self._register(LiveProcess(name, process, *streams, self._new_output))

    def _register(self, process: LiveProcess) -> LiveProcess:
        self._processes.append(process)
        return process


# Code that runs in the child processes


def _child_main(
    out: Connection,
    err: Connection,
    function: Callable[[Any], None],
    argument: Any,
    environment: dict[str, str],
    namespace: str | None,
) -> None:
    signal.alarm(_MAX_LIFETIME_S)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the inherited handler ignores SIGHUP if pytest runs under nohup
    if namespace is not None:
        enter_namespace(namespace)
    os.environ.update(environment, COLUMNS="400")
    programs.reset_process_state([os.open(os.devnull, os.O_RDONLY), os.dup(out.fileno()), os.dup(err.fileno())])
    out.close()
    err.close()
    function(argument)


def _run_cli(arguments: Sequence[str]) -> None:
    from p2pfl.cli import app
    from p2pfl.errors import ProposalWarning

    warnings.simplefilter("default", ProposalWarning)  # it is part of the command's output
    sys.argv = ["p2pfl", *arguments]
    app.main()


def _print_event(event: str, **fields: Any) -> None:
    print(json.dumps({"at": time.monotonic(), "event": event, **fields}), flush=True)


def _peer_main(spec: dict[str, Any]) -> None:
    asyncio.run(run_scalar_peer(**spec))


def _task_names() -> list[str]:
    return [getattr(task.get_coro(), "__qualname__", "") for task in asyncio.all_tasks()]


async def run_scalar_peer(
    name: str,
    network: str,
    *,
    key: str | None = None,
    target: float = 1.0,
    goal: float = 1.0,
    step_s: float = 0.01,
    ballast: int = 0,
    slow_reader: bool = False,
    curious: str = "",
    rounds: int | None = None,
    **settings: Any,
) -> None:
    """Run a peer that fits a single weight to `target`, and print its events as JSON lines.

    SIGTERM and SIGINT make the peer leave gracefully. SIGUSR1 makes it print the names of its asyncio tasks.

    Args:
        goal: Target value of the test set. The test loss is the squared distance from this value.
        step_s: Duration of a training step, which is spent sleeping.
        ballast: Number of unused weights that are added to make the model large.
        slow_reader: Whether to download models at 40 kB/s, and print an event when each download starts.
        curious: Folder in which to save every downloaded body, named by sender and token.
    """
    import msgspec

    from p2pfl.errors import P2pflError
    from p2pfl.live.driver.driver import use_single_thread
    from p2pfl.live.peer import Peer
    from p2pfl.trust.identity import Identity

    use_single_thread()
    transport = None
    if curious:
        assert key is not None
        settings["identity"] = Identity(secrets.token_bytes(32))
        transport = _saving_transport(settings["interface"], key, settings["identity"], Path(curious))
    if slow_reader:
        assert key is not None
        settings["identity"] = Identity(secrets.token_bytes(32))
        transport = _slow_transport(settings["interface"], key, settings["identity"])

    def sink(event: Any) -> None:
        fields = msgspec.to_builtins(event)
        _print_event(fields.pop("event"), **fields)

    train, test = _constant_dataset(target, goal)
    peer = Peer(
        name,
        paced_model(step_s, ballast),
        train,
        test,
        network=network,
        key=key,
        transport=transport,
        sinks=(sink,),
        **settings,
    )
    peer.use_plain_defaults()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, peer.stop)
    loop.add_signal_handler(signal.SIGUSR1, lambda: _print_event("Pulse", tasks=_task_names()))
    try:
        result = await peer.run(rounds)
    except P2pflError as error:
        _print_event("Failed", kind=type(error).__name__, text=str(error))
        return
    _print_event("Result", round=result.round, failures=dict(result.failures), members=list(result.members))


def _saving_transport(interface: str, key: str, identity: Any, folder: Path) -> Any:
    """Create an honest-but-curious transport that saves every downloaded body in a folder."""
    from p2pfl.network.http.transport import HttpTransport

    class Curious(HttpTransport):
        async def fetch(self, address: str, token: str, peer: str, into: memoryview, owner: str = "") -> None:
            await super().fetch(address, token, peer, into, owner)
            (folder / f"{owner}-{token}").write_bytes(into)

    return Curious((interface,), None, credentials=_credentials(key, identity))


def paced_model(step_s: float, ballast: int = 0, *, holdable: bool = False) -> Any:
    """Build a module with one weight and `ballast` unused weights, whose training steps take `step_s` seconds.

    Deep copies of the module, which a peer uses to validate the first batch, do not sleep.
    """
    import torch
    from torch import nn

    class Paced(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.step_s, self.holdable = step_s, holdable
            self.layer = nn.Linear(1, 1, bias=False)
            nn.init.zeros_(self.layer.weight)
            if ballast:
                self.ballast = nn.Parameter(torch.zeros(ballast))

        def forward(self, inputs: torch.Tensor) -> torch.Tensor:
            if self.training:
                threading.Event().wait(self.step_s)
                if self.holdable:
                    _wait_while_paused()
            outputs: torch.Tensor = self.layer(inputs)
            return outputs

        def __deepcopy__(self, memo: dict[int, Any]) -> "Paced":
            copied = Paced()
            copied.step_s, copied.holdable = 0.0, False
            return copied

    return Paced()


def _wait_while_paused() -> None:
    """Print `STEP_PAUSED` and block if the test is currently inside `Live.pause_training`."""
    import fcntl

    with Path(os.environ["P2PFL_HOME"], _PAUSE_LOCK_FILE).open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            print(STEP_PAUSED, flush=True)
            fcntl.flock(lock, fcntl.LOCK_SH)


def _constant_dataset(target: float, goal: float = 1.0) -> Any:
    import torch

    inputs = torch.ones(8, 1)
    return (inputs, torch.full((8, 1), target)), (inputs, torch.full((8, 1), goal))


# Datasets and models for `p2pfl start --data tests.support.live:… --model tests.support.live:…`


def row_one() -> Any:
    """Return a dataset whose training targets are all 1."""
    return _constant_dataset(1.0)


def row_one_again() -> Any:
    """Return the same dataset as `row_one`, under a different name."""
    return row_one()


def row_two() -> Any:
    """Return a dataset whose training targets are all 2."""
    return _constant_dataset(2.0)


LARGE_MODEL_WEIGHTS = 16_000_000  # number of weights (64 MB), which exceeds a connection's socket buffers


def large_model() -> Any:
    """Build a 64 MB model."""
    return paced_model(0.01, LARGE_MODEL_WEIGHTS)


def wide_digits() -> Any:
    """Build a digit classifier that is large enough to be averaged by slices."""
    from torch import nn

    return nn.Sequential(nn.Flatten(), nn.Linear(784, 2700), nn.ReLU(), nn.Linear(2700, 10))


def small_model() -> Any:
    """Build a small model whose training steps take 20 ms each."""
    return paced_model(0.02)


def pausable_model() -> Any:
    """Build a small model whose training steps block while the test is inside `Live.pause_training`."""
    return paced_model(0.02, holdable=True)


def _credentials(key: str, identity: Any) -> Any:
    from p2pfl.network.http.tls import TlsCredentials
    from p2pfl.trust.network_key import KeyRing

    return TlsCredentials(identity, KeyRing(NetworkKey.of_token(key)))


def _slow_transport(interface: str, key: str, identity: Any) -> Any:
    from p2pfl.errors import FetchError
    from p2pfl.network.addresses.host_port import split_address
    from p2pfl.network.http.transport import HttpTransport

    credentials = _credentials(key, identity)
    ((tag, context),) = credentials.client_contexts()

    class SlowReader(HttpTransport):
        async def fetch(self, address: str, token: str, peer: str, into: memoryview, owner: str = "") -> None:
            total = 0
            with suppress(OSError):
                host, port = split_address(address)
                reader, writer = await asyncio.open_connection(host, port, limit=4096, ssl=context, server_hostname=tag)
                try:
                    writer.write(f"GET /v1/body/{token}?peer={peer} HTTP/1.1\r\nHost: peer\r\n\r\n".encode())
                    while data := await reader.read(4096):
                        total += len(data)
                        if total <= 4096:
                            _print_event("Reading", token=token)
                        await asyncio.sleep(0.1)  # limits the rate to 40 kB/s
                finally:
                    writer.close()
            raise FetchError("broken off", f"after {total} bytes")

    return SlowReader((interface,), None, credentials=credentials)
