"""Runs Python programs to completion in processes forked from a server that has already imported torch.

Use this module to test what a program does. Tests of interpreter startup or signal handling should use `subprocess`.
"""

import atexit
import concurrent.futures.thread
import gc
import multiprocessing
import multiprocessing.forkserver
import multiprocessing.util
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
import warnings
import weakref
from collections.abc import Mapping, Sequence
from itertools import takewhile
from multiprocessing.context import BaseContext
from pathlib import Path
from subprocess import CompletedProcess, TimeoutExpired
from types import FrameType

from p2pfl.runtime.random_state import DEFAULT_RNG_LOCK
from tests.support.slack import SLACK
from tests.support.strict_warnings import WARNING_ACTION

USES_FORK_SERVER = sys.platform == "linux"  # Windows has no fork, and the system libraries of macOS do not survive it
PRELOADED = [
    "p2pfl.live.peer",
    "p2pfl.learning.training.learner_builder",
    "p2pfl.cli.app",
    "p2pfl.cli.peer.start",
    "aiohttp",
    "zeroconf",
    "tests.support.quiet_opacus",
    "torchvision",
    "matplotlib.pyplot",
    "torch._dynamo",  # `torch.func` imports this on the first private training step, which takes 2 s
    "pandas",
    "pydantic",  # imported by typer
    "scipy.stats",
    "p2pfl.simulation.simulate",
]
_IMPORT_S = 10.0  # time that a new interpreter needs to import what the fork server has preloaded


def fork_context() -> BaseContext:
    """Return the multiprocessing context of the fork server that all tests in this process share.

    The server starts on first use, and preloads the modules in `PRELOADED`. On systems other than Linux, the context
    starts a new interpreter for each process.
    """
    if not USES_FORK_SERVER:
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    return context


def start_fork_server() -> None:
    """Start the fork server and wait for its imports. Only the main thread can start it without new imports."""
    process = fork_context().Process(target=int)
    process.start()
    process.join()


def python(
    *arguments: str, within_s: float, cwd: Path | None = None, env: Mapping[str, str] | None = None
) -> CompletedProcess[str]:
    """Run the equivalent of `python -W ACTION ARGUMENTS…` for a script or `-m MODULE`, and capture the output.

    Raises:
        TimeoutExpired: The program ran longer than `within_s` times `SLACK` and was killed.
    """
    if not USES_FORK_SERVER:
        return subprocess.run(
            [sys.executable, "-W", WARNING_ACTION, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            cwd=cwd,
            env={**(os.environ if env is None else env), "PYTHONIOENCODING": "utf-8"},
            timeout=(_IMPORT_S + within_s) * SLACK,
        )
    with tempfile.TemporaryDirectory() as folder:
        output_files = [Path(folder, name) for name in ("out", "err")]
        cwd_and_env = (str(cwd or Path.cwd()), dict(os.environ if env is None else env))
        process = fork_context().Process(
            target=_child_main, args=(("-W", WARNING_ACTION, *arguments), *map(str, output_files), *cwd_and_env)
        )
        process.start()
        try:
            process.join(within_s * SLACK)
            timed_out = process.is_alive()
        finally:
            process.kill()
            process.join()
        out, err = (path.read_text(encoding="utf-8") if path.exists() else "" for path in output_files)
        if timed_out:
            raise TimeoutExpired(arguments, within_s, out, err)
        assert process.exitcode is not None
        return CompletedProcess(arguments, process.exitcode, out, err)


def _child_main(arguments: Sequence[str], out: str, err: str, cwd: str, env: dict[str, str]) -> None:
    reset_process_state([os.open(path, os.O_RDWR | os.O_CREAT, 0o600) for path in (os.devnull, out, err)])
    emulate_interpreter(arguments, cwd, env)


def reset_process_state(streams: Sequence[int]) -> None:
    """Make a forked process act like a new program, with its own standard streams, Ctrl-C and child processes."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    _open_streams()
    # Children of the fork server in `p2pfl.runtime.processes` inherit blocked SIGINT and SIGHUP. Programs that a shell
    # starts in the background ignore SIGINT. Undo both.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT, signal.SIGHUP})
    signal.signal(signal.SIGINT, signal.default_int_handler)
    multiprocessing.current_process()._config["daemon"] = False
    multiprocessing.util.spawnv_passfds = _start_server


def _open_streams() -> None:
    """Reopen `sys.stdin`, `sys.stdout` and `sys.stderr` on descriptors 0 to 2, replacing pytest's capture."""
    sys.stdin = os.fdopen(0, encoding="utf-8", closefd=False)
    sys.stdout, sys.stderr = (os.fdopen(number, "w", buffering=1, encoding="utf-8", closefd=False) for number in (1, 2))


def _reset_warning_filters() -> None:
    """Replace pytest's warning filters with those of a new interpreter."""
    warnings.resetwarnings()
    for category in (DeprecationWarning, PendingDeprecationWarning, ImportWarning, ResourceWarning):
        warnings.simplefilter("ignore", category)
    warnings.filterwarnings("default", category=DeprecationWarning, module="__main__")
    if os.environ.get("PYTHONWARNINGS") == "ignore":
        warnings.simplefilter("ignore")


def emulate_interpreter(arguments: Sequence[str], cwd: str, env: Mapping[str, str]) -> None:
    """Emulate `python ARGUMENTS…` in this process.

    The supported arguments are `[-u] [-W ACTION]`, followed by a script, `-m MODULE` or `-c PROGRAM`.
    """
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    if arguments[0] == "-u":
        arguments = arguments[1:]
    sys.path[:0] = [path for path in env.get("PYTHONPATH", "").split(os.pathsep) if path and path not in sys.path]
    _reset_warning_filters()
    if arguments[0] == "-W":
        warnings.simplefilter(arguments[1])
        arguments = arguments[2:]
    sys.argv = list(arguments)
    try:
        if arguments[0] == "-m":
            sys.argv = list(arguments[1:])
            sys.path.insert(0, cwd)
            sys.modules.pop(arguments[1], None)  # runpy warns if the module is already imported
            runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
        elif arguments[0] == "-c":
            exec(compile(arguments[1], "<string>", "exec"), {"__name__": "__main__"})
        else:
            sys.path.insert(0, str(Path(arguments[0]).resolve().parent))
            runpy.run_path(arguments[0], run_name="__main__")
    finally:
        atexit._run_exitfuncs()  # multiprocessing does not run exit handlers


_spawn = multiprocessing.util.spawnv_passfds


def _start_server(path: str, arguments: Sequence[str], descriptors: Sequence[int]) -> int:
    """Start a program's own fork server by forking the program, so that the server needs no imports either."""
    program = arguments[arguments.index("-c") + 1]  # newer Pythons append the parent's `sys.argv`
    # After a fork from another thread, CPython 3.14 and 3.15 only notice signals that interrupt a system call.
    if "multiprocessing.forkserver" not in program or threading.current_thread() is not threading.main_thread():
        return _spawn(path, arguments, descriptors)
    with warnings.catch_warnings():  # the server uses neither the other threads nor their locks
        warnings.filterwarnings("ignore", "This process .* is multi-threaded")
        process = os.fork()
    if process == 0:
        try:
            gc.freeze()  # keep the GC from closing descriptors that are closed by number below
            multiprocessing.forkserver._forkserver.__init__()  # its lock was held at the time of the fork
            DEFAULT_RNG_LOCK._at_fork_reinit()  # if it was held, the threads of every child would wait for it
            atexit._clear()  # the parent's exit handlers must not run here or in children
            weakref.finalize._registry.clear()
            weakref.finalize._registered_with_atexit = False
            concurrent.futures.thread._threads_queues.clear()  # these threads exist only in the parent
            keep_open = sorted({0, 1, 2, *descriptors})
            for low, high in zip(keep_open, [*keep_open[1:], os.sysconf("SC_OPEN_MAX")], strict=True):
                os.closerange(low + 1, high)
            _open_streams()
            _hide_callers(sys._getframe())
            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, signal.SIG_DFL)
            sys.argv = ["-c", *arguments[arguments.index(program) + 1 :]]
            # The preloaded libraries start threads. A new interpreter would not have inherited pytest's filters.
            warnings.filterwarnings("ignore", "This process .* is multi-threaded", module="multiprocessing.forkserver")
            exec(program, {})
        except Exception:  # as an interpreter does; the client only sees the end of a pipe
            traceback.print_exc()
        finally:
            os._exit(0)
    return process


def _hide_callers(bottom: FrameType) -> None:
    """End the visible stack at a frame. A fork keeps the stack, and p2pfl words its errors by who has called it."""
    walk_stack = traceback.walk_stack
    traceback.walk_stack = lambda frame: takewhile(
        lambda entry: entry[0] is not bottom, walk_stack(frame or sys._getframe(1))
    )
