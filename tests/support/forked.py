"""Provides `p2pfl` and `python` executables that start quickly by forking a server with torch preloaded.

Each executable is a small client. It sends its arguments, working directory, environment, standard streams and network
namespace to the server, forwards signals to the forked program, and exits with that program's status.
"""

import atexit
import ctypes
import json
import multiprocessing
import os
import select
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support import programs

_CLIENT = """#!{python} -IS
import json, os, signal, socket, sys
server = socket.socket(socket.AF_UNIX)
server.connect({address!r})
with open("/proc/self/ns/net") as network:
    socket.send_fds(server, [b"."], [0, 1, 2, network.fileno()])
server.sendall(json.dumps([{name!r}, sys.argv[0], sys.argv[1:], os.getcwd(), dict(os.environ)]).encode() + b"\\n")
program = int(server.recv(20))
def pass_on(number, _):
    try:
        os.kill(program, number)
    except ProcessLookupError:
        pass  # the program has just exited
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, pass_on)
server.sendall(b"go")
sys.exit(int(server.recv(20)))
"""

# A child that multiprocessing forks drops the exit handlers. Without this reference, it would then delete the folder.
_UNTIL_EXIT = ExitStack()


@cache
def python() -> str:
    """Return the path of a fast-starting `python` executable that works until this process exits.

    On platforms other than Linux, this is `sys.executable`. The path can be passed to `subprocess` either way. Signals
    are forwarded to the program but not to its children, so use `sys.executable` to signal a whole process group.
    """
    if sys.platform != "linux":
        return sys.executable
    atexit.register(_UNTIL_EXIT.close)
    folder = Path(_UNTIL_EXIT.enter_context(TemporaryDirectory()))
    _UNTIL_EXIT.enter_context(commands(folder))
    return str(folder / "python")


@contextmanager
def commands(folder: Path) -> Iterator[None]:
    """Write the `p2pfl` and `python` executables into a folder, and run their server inside the `with` block.

    Put the folder first on the PATH to use the executables from a shell.
    """
    address = str(folder / "socket")
    for name in ("p2pfl", "python"):
        path = folder / name
        path.write_text(_CLIENT.format(python=sys.executable, address=address, name=name), encoding="utf-8")
        path.chmod(0o755)
    context = programs.fork_context()
    reader, writer = context.Pipe(duplex=False)
    process = context.Process(target=_serve, args=(address, writer))
    process.start()
    multiprocessing.process._children.discard(process)  # hide the server from tests that count child processes
    writer.close()
    try:
        assert reader.recv() == "ready"
        yield
    finally:
        reader.close()
        process.kill()
        process.join()


def _serve(address: str, ready: Connection) -> None:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen(64)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap the request handlers automatically
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C should stop the programs, not the server
        ready.send("ready")
        while True:
            client, _ = listener.accept()
            if os.fork() == 0:
                listener.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                _handle_client(client)
            client.close()


def _handle_client(client: socket.socket) -> None:
    """Start the requested program, and send the client its process id and later its exit status."""
    _, streams, _, _ = socket.recv_fds(client, 1, 4)
    with client.makefile("rb") as lines:
        request = json.loads(lines.readline())
    # Unlike a plain fork, a `Process` exits without tearing down all modules, which is slower than most commands.
    program = multiprocessing.get_context("fork").Process(target=_run_program, args=(client, streams, *request))
    program.start()
    client.sendall(str(program.pid).encode())
    _wait_for_program(program, client)
    code = program.exitcode or 0
    with suppress(BrokenPipeError):  # the client was killed
        client.sendall(str(code if code >= 0 else 128 - code).encode())
    os._exit(0)


def _wait_for_program(program: BaseProcess, client: socket.socket) -> None:
    """Wait for a program to exit, and kill it if its client disconnects first."""
    poll = select.poll()
    poll.register(client, select.POLLRDHUP)
    poll.register(program.sentinel, select.POLLIN)
    if any(descriptor == client.fileno() for descriptor, _ in poll.poll()):
        program.kill()
    program.join()


def _run_program(
    client: socket.socket,
    streams: list[int],
    name: str,
    command: str,
    arguments: list[str],
    folder: str,
    environment: dict[str, str],
) -> None:
    """Run the requested program in this process, after the client has installed its signal handlers."""
    client.recv(2)
    client.close()
    network = streams.pop()
    in_other_namespace = os.fstat(network).st_ino != Path("/proc/self/ns/net").stat().st_ino
    if in_other_namespace and ctypes.CDLL(None, use_errno=True).setns(network, 0):
        raise OSError(ctypes.get_errno(), "cannot enter the client's network namespace")
    os.close(network)
    programs.reset_process_state(streams)
    if name == "p2pfl":
        arguments = ["-m", "p2pfl.cli.app", *arguments]
    if "-c" not in arguments:  # pytest workers use -c, and their tests may need fresh interpreters
        sys.executable = str(Path(command).with_name("python"))  # fork the program's subprocesses too
    programs.emulate_interpreter(arguments, folder, environment)
