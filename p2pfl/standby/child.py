"""Contains the entry point of a run's child process, which imports PyTorch and the owner's code."""

import os
import sys
import threading
import time
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path

import msgspec

from p2pfl.errors import P2pflError
from p2pfl.lazy_torch import import_with_torch
from p2pfl.runtime.opened_files import skip_import_records
from p2pfl.runtime.processes import describe_exception, read_messages
from p2pfl.standby.child_messages import PULSE_INTERVAL_S, ChildEnded, FromChild, Pulse, RunJob
from p2pfl.standby.recording import failure_of
from p2pfl.telemetry.streams import escape_streams


@skip_import_records()
def run_peers(pipe: Connection) -> None:
    """Read a `RunJob` from the pipe, run its peers, and exit."""
    lock = threading.Lock()

    def send(message: FromChild) -> None:
        with lock, suppress(OSError):  # the closed pipe also stops the peers
            pipe.send_bytes(msgspec.msgpack.encode(message))

    def send_pulses() -> None:
        while True:
            send(Pulse())
            time.sleep(PULSE_INTERVAL_S)

    job = msgspec.msgpack.decode(read_first_message(pipe), type=RunJob)
    threading.Thread(target=send_pulses, name="p2pfl-pulse", daemon=True).start()
    try:
        import_with_torch("p2pfl.standby.hosted_peers")
        from p2pfl.standby.hosted_peers import HostedPeers

        send(HostedPeers(job, send).run(pipe))
    except (Exception, SystemExit) as error:  # the owner's code can raise anything
        project = None if job.terms.project is None else Path(job.terms.project)
        send(ChildEnded(failure_of(error, project), describe_error(error)))
    sys.stdout.flush()
    os._exit(0)  # PyTorch's normal shutdown takes a second or more


def read_first_message(pipe: Connection) -> bytes:
    """Prepare the output streams, and return the parent's first message."""
    escape_streams()
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # keep the prints of the owner's code out of --json
    message = next(read_messages(pipe), None)
    if message is None:
        sys.exit(1)
    return message


def describe_error(error: BaseException) -> str:
    """Return the message of an exception, for the owner."""
    text = str(error) if isinstance(error, P2pflError) else describe_exception(error)
    return text[:2000]
