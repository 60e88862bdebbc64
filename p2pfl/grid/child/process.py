"""Forks a child process for one job, reads its replies, and terminates it.

Children are forked from a server that has already imported PyTorch, so jobs start immediately and the node itself does
not need PyTorch. The server exits after ten idle minutes to free its memory.
"""

import asyncio
import importlib
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from multiprocessing.connection import Connection

import msgspec

from p2pfl.errors import Denied, NetworkError
from p2pfl.events import RunEvent
from p2pfl.grid.child.jobs import ChildJob, JobFailed, JobReply, decode_reply
from p2pfl.runtime.pipes import AsyncPipe
from p2pfl.runtime.processes import ChildProcess, ForkServerLease, start_child, supervise_async
from p2pfl.runtime.thread_limits import THREADS_VARIABLE, user_environment

_MAX_REPLY_BYTES = 1 << 22  # an event that lists 1,000 members needs about a tenth of this
_IDLE_TIMEOUT_S = 600.0
_MAIN_MODULE = "p2pfl.grid.child_main"  # imported by name to avoid a circular import through the services
_PRELOADED_MODULES = (
    _MAIN_MODULE,
    "p2pfl.grid.questions.worker",
    "p2pfl.grid.training.owner_training",
    "p2pfl.grid.training.proposal_checks",
)
_fork_server = ForkServerLease(_PRELOADED_MODULES, _IDLE_TIMEOUT_S)


class JobProcess:
    """A handle for receiving messages from a running child process and sending commands to it."""

    def __init__(self, process: ChildProcess, pipe: AsyncPipe) -> None:
        self._process, self._pipe = process, pipe

    async def messages(self) -> AsyncIterator[JobReply | RunEvent]:
        """Yield the events and replies of the child process until it exits.

        Raises:
            NetworkError: If the process exits without a reply, for example because it ran out of memory.
        """
        last: JobReply | RunEvent | None = None
        async for message in self._pipe.messages(_MAX_REPLY_BYTES):
            last = decode_reply(message)
            yield last
        if not isinstance(last, JobReply):
            code = await asyncio.to_thread(self._process.wait)
            raise NetworkError(f"the child process exited unexpectedly with status {code}")

    def send(self, *words: str) -> None:
        """Send a command to the child process. See `commands`."""
        self._pipe.send(" ".join(words).encode())


@asynccontextmanager
async def start_job(job: ChildJob) -> AsyncIterator[JobProcess]:
    """Start a job in a child process and yield its handle.

    When the context exits, the process is asked to stop, and is killed if it does not.
    """
    async with _fork_server.keep_running():
        process = start_child(_child_entry_point, user_environment())
        async with supervise_async(process, kill_on_cancel=True) as pipe:  # the child treats a closed pipe as `stop`
            pipe.send(msgspec.msgpack.encode(job))
            yield JobProcess(process, pipe)


def _child_entry_point(pipe: Connection, environment: dict[str, str]) -> None:
    os.environ.pop(THREADS_VARIABLE, None)  # only the user's own value may override the job's single thread
    os.environ.update(environment)  # the fork server's environment may be outdated
    importlib.import_module(_MAIN_MODULE).main(pipe)


async def run_job(job: ChildJob, timeout_s: float) -> JobReply:
    """Run a job in a child process until it completes, and return its final reply.

    Raises:
        Denied: If the job was rejected.
        NetworkError: If the process failed or timed out.
    """
    last: JobReply | RunEvent | None = None
    try:
        async with asyncio.timeout(timeout_s), start_job(job) as child:
            async for message in child.messages():
                last = message
    except TimeoutError:
        raise NetworkError(f"the child process timed out after {timeout_s:g} s") from None
    if isinstance(last, JobFailed):
        raise Denied(last.reason, last.detail)
    assert isinstance(last, JobReply)  # otherwise, `messages` would have raised
    return last
