"""Runs one job of a grid node in a child process forked by `child.process`.

The first message on the pipe is the job, encoded as msgpack. Events and replies are sent back as JSON. The node may
then send the commands in `child.commands`. A closed pipe is treated as `stop`, so that a child never outlives
its node for long.
"""

import asyncio
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from multiprocessing.connection import Connection

import msgspec

from p2pfl.errors import BudgetError, Denied, NetworkError, P2pflError, ProtocolError
from p2pfl.events import RunEvent, to_json
from p2pfl.grid.child.jobs import (
    CheckProposalJob,
    ChildJob,
    FitJob,
    FitReply,
    JobDone,
    JobFailed,
    JobReply,
    ReleaseModelJob,
    StatisticsJob,
    StatisticsReply,
    StatusReply,
    TrainJob,
)
from p2pfl.live.driver.driver import use_single_thread
from p2pfl.runtime.processes import listen_to_parent, read_messages
from p2pfl.telemetry.streams import escape_streams

_STOP_TIMEOUT_S = 10.0  # time allowed for the run to end after `stop`


class _ParentConnection:
    """A child process's connection to the parent node that started it."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._write_lock = threading.Lock()

    def send(self, message: JobReply | RunEvent) -> None:
        """Send a reply or event to the parent node, or do nothing if the node has exited."""
        with self._write_lock, suppress(OSError):
            self._pipe.send_bytes(to_json(message) if isinstance(message, RunEvent) else msgspec.json.encode(message))

    def listen(self, on_command: Callable[[list[str]], None]) -> None:
        """Start a thread that passes each command from the parent node to `on_command`, split into words.

        A closed pipe is treated as the command `stop`.
        """
        listen_to_parent(
            self._pipe,
            lambda message: on_command(message.decode().split()),
            lambda: on_command(["stop"]),
            _STOP_TIMEOUT_S,
        )


def main(pipe: Connection) -> None:
    """Read one job from the pipe, execute it, send the reply to the parent node, and exit the process."""
    escape_streams()
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # keep prints from third-party code out of the node's stdout
    if "OMP_NUM_THREADS" not in os.environ:
        use_single_thread()
    encoded = next(read_messages(pipe), None)
    if encoded is None:
        sys.exit(1)  # the node exited before sending the job
    parent, job = _ParentConnection(pipe), msgspec.msgpack.decode(encoded, type=ChildJob)
    del encoded  # may contain a complete model
    try:
        parent.send(_execute_job(job, parent))
    except Denied as error:
        parent.send(JobFailed(error.reason, error.detail))
    except ProtocolError as error:
        parent.send(JobFailed(error.reason, error.detail or error.reason))
    except BudgetError as error:
        parent.send(JobFailed("not allowed", str(error)))
    except NetworkError as error:
        parent.send(JobFailed("others lost", str(error)))
    except P2pflError as error:
        parent.send(JobFailed("not ready", str(error)))
    except Exception as error:  # an untrusted model can raise anything; report one line without a traceback
        parent.send(JobFailed("broke down", f"{type(error).__name__}: {error}"[:500]))
    os._exit(0)  # all output is written, and PyTorch's normal shutdown takes a second or more


def _execute_job(job: ChildJob, parent: _ParentConnection) -> JobReply:
    from p2pfl.grid.policy.queue import RequestQueue

    now = datetime.now(UTC)
    match job:
        case CheckProposalJob():
            from p2pfl.grid.training.proposal_checks import check_proposal
            from p2pfl.grid.training.status import build_proposal_status

            return StatusReply(build_proposal_status(check_proposal(job, RequestQueue(), now), None, now))
        case ReleaseModelJob(request=request, recipient=recipient):
            from p2pfl.budget.model_files import provenance_to_check
            from p2pfl.grid.policy.approval import ApprovedRun
            from p2pfl.grid.training.training_records import read_training, trained_model_metadata

            training_request, training = RequestQueue().get(request), read_training(request)
            if training is None:
                raise ProtocolError("no model", "this owner did not train the requested model")
            approved = ApprovedRun(
                RequestQueue(),
                training_request.id,
                training_request.proposal,
                training_request.proposer,
                training_request.asked.samples,
            )
            provenance = provenance_to_check(trained_model_metadata(request))
            approved.release_final_model(training.round, recipient, provenance)
        case TrainJob():
            from p2pfl.grid.training.owner_training import run_approved_training

            asyncio.run(run_approved_training(job, parent.send, parent.listen))
        case StatisticsJob():
            from p2pfl.grid.questions.worker import answer_query

            return StatisticsReply(asyncio.run(answer_query(job, parent.send, parent.listen)))
        case FitJob():
            from p2pfl.grid.questions.worker import answer_fit

            return FitReply(asyncio.run(answer_fit(job, parent.send, parent.listen)))
    return JobDone()
