"""Runs privacy audits of training requests in child processes, and tracks their progress for the console.

The attacks run in `audit_process`, so this module does not import PyTorch. Results contain real rows, so they are kept
in memory and never written to disk.
"""

import threading
from collections.abc import Mapping
from multiprocessing.connection import Connection
from typing import Any

import msgspec

from p2pfl.runtime.processes import Supervisor, nice, read_messages, start_child

_MAX_STORED_AUDITS = 4  # results kept in memory; each may contain several images
_ACTIVE_STATES = ("waiting", "running")
_NICENESS = 5  # gives training runs priority over audits


class AuditRunner:
    """A thread-safe runner for the console's privacy audits, which runs one audit at a time."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._run_lock = threading.Lock()  # held by the running audit
        self._audits: dict[str, _AuditJob] = {}  # by request ID, oldest first

    def start(self, request_id: str) -> None:
        """Start a privacy audit of a training request, unless one is already queued or running for it.

        Raises:
            UsageError: If the request does not exist.
        """
        from p2pfl.grid.policy.queue import RequestQueue

        id = RequestQueue().get(request_id).id
        with self._lock:
            existing = self._audits.get(id)
            if existing is not None and existing.state["state"] in _ACTIVE_STATES:
                return
            self._audits.pop(id, None)
            finished_ids = [
                other_id for other_id, audit in self._audits.items() if audit.state["state"] not in _ACTIVE_STATES
            ]
            for other_id in finished_ids[: max(0, len(self._audits) + 1 - _MAX_STORED_AUDITS)]:
                del self._audits[other_id]
            audit = self._audits[id] = _AuditJob(id)
        threading.Thread(target=self._run, args=(audit,), name="p2pfl-audit", daemon=True).start()

    def stop(self, request_id: str) -> None:
        """Cancel the audit of a training request and discard its result."""
        with self._lock:
            audit = self._audits.pop(request_id, None)
        if audit is not None:
            audit.cancel()

    def state(self, request_id: str) -> Mapping[str, Any] | None:
        """Return the state of a request's audit as JSON values for `desk/web/audit.js`, or None without one.

        The key "state" is "waiting" (queued behind another audit), "running", "done" or "failed". A running audit
        reports its progress in "step" and "steps" once the attacks have started. A failed audit has the reason in
        "why". For the keys of a finished audit, see `audit_process.report_to_json`.
        """
        with self._lock:
            audit = self._audits.get(request_id)
        return None if audit is None else audit.state

    def close(self) -> None:
        with self._lock:
            audits = list(self._audits.values())
            self._audits.clear()
        for audit in audits:
            audit.cancel()

    def _run(self, audit: "_AuditJob") -> None:
        with self._run_lock:
            audit.run()


class _AuditJob:
    """A single privacy audit that runs in a child process.

    Attributes:
        state: The latest state (see `AuditRunner.state`). It is replaced on each update, never modified in place.
    """

    def __init__(self, request_id: str) -> None:
        self._request_id = request_id
        self._supervisor = Supervisor(grace_s=None)
        self.state: dict[str, Any] = {"state": "waiting"}

    def run(self) -> None:
        """Start the audit process and store each state that it reports, blocking until the process exits."""
        if self._supervisor.is_terminated:
            return
        with self._supervisor:
            # Use spawn, because a forked process cannot train if its fork server has already trained.
            child = self._supervisor.add(start_child(_audit_main, self._request_id, method="spawn"))
            self.state = {"state": "running"}
            for message in read_messages(child.pipe):
                self.state = msgspec.json.decode(message)
        if self.state["state"] == "running":
            self.state = {
                "state": "failed",
                "why": "the audit process exited unexpectedly, possibly because it ran out of memory",
            }

    def cancel(self) -> None:
        """Terminate the audit process, or prevent it from starting."""
        self._supervisor.terminate()


def _audit_main(pipe: Connection, request_id: str) -> None:
    nice(_NICENESS)
    from p2pfl.desk.requests.audit_process import run_audit_process

    run_audit_process(pipe, request_id)
