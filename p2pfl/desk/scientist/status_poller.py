"""Polls the status of the training runs proposed from this machine, and downloads their trained models."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pfl.desk.scientist.trainings import all_owners_finished, describe_run
from p2pfl.desk.shared.console_tab import ConsoleContext
from p2pfl.errors import P2pflError, UsageError
from p2pfl.grid.training.run_records import TRAINED_STATES, RunRecord, fetch_model, read_run_records, refresh_run
from p2pfl.runtime.poller import Poller
from p2pfl.storage.keys.identities import IdentityInUse

if TYPE_CHECKING:
    from p2pfl.grid.node.node import GridNode

_POLL_INTERVAL_S = 2.0
_MAX_POLLED_RUNS = 16  # unfinished runs that are polled, newest first
_FOLLOWED_ELSEWHERE_WARNING = (
    "this status may be out of date, because another of your processes, such as p2pfl runs show, is following the "
    "training run"
)


class RunStatusPoller:
    """A poller that requests the status of proposed training runs from their owners every two seconds.

    Polling continues only while `keep_alive` is called regularly.

    Attributes:
        trainings: The runs, newest first (see `trainings.describe_run`). Each also has the key "trouble", with the
            error from its last status update or model download, or "".
        error_message: The error message if the runs cannot be listed, or "".
    """

    def __init__(self, context: ConsoleContext, on_stop: Callable[[], None] = lambda: None) -> None:
        """Create the poller. `on_stop` is called each time polling stops."""
        self.trainings: list[dict[str, Any]] = []
        self.error_message = ""
        self._context = context
        self._status_errors: dict[str, str] = {}  # last status update error, by run ID
        # Last model download error, by run ID. A failed download is only retried when the user requests it.
        self._download_errors: dict[str, str] = {}
        self._poller = Poller(self._poll, _POLL_INTERVAL_S, on_stop=on_stop)

    @property
    def is_running(self) -> bool:
        """Whether polling is active."""
        return self._poller.is_running

    def keep_alive(self, *, poll_now: bool = False) -> None:
        """Start polling or keep it active. If `poll_now` is true, also poll immediately."""
        self._poller.keep_alive()
        if poll_now:
            self._poller.wake()

    def close(self) -> None:
        """Stop polling the owners."""
        self._poller.close()

    def download_model(self, run: RunRecord) -> str:
        """Download the trained model of a run, and return the error message, or "" on success."""
        try:
            session = self._context.session(run.network, run.scientist)
            session.run_coroutine(lambda: fetch_model(session.node, run))
            self._download_errors.pop(run.id, None)
        except P2pflError as error:
            self._download_errors[run.id] = str(error)
        return self._download_errors.get(run.id, "")

    def _poll(self) -> None:
        try:
            records, self.error_message = {run.id: run for run in read_run_records()}, ""
        except UsageError as error:  # a corrupt run record
            self.error_message = str(error)
            return
        self._update_trainings(records)
        unfinished = [run for run in records.values() if not all_owners_finished(run)][:_MAX_POLLED_RUNS]
        for (network, name), scientist_runs in _group_by_scientist(unfinished).items():
            error_text = ""
            try:
                session = self._context.session(network, name)
                records |= {
                    run.id: run for run in session.run_coroutine(partial(_refresh_runs, session.node, scientist_runs))
                }
            except IdentityInUse:
                error_text = _FOLLOWED_ELSEWHERE_WARNING
            except P2pflError as error:
                error_text = str(error)
            self._status_errors |= dict.fromkeys((run.id for run in scientist_runs), error_text)
        self._update_trainings(records)
        for run in records.values():
            if run.state in TRAINED_STATES and not run.model_path.exists() and run.id not in self._download_errors:
                self.download_model(run)
                self._update_trainings(records)

    def _update_trainings(self, records: Mapping[str, RunRecord]) -> None:
        self.trainings = [
            {**describe_run(run), "trouble": self._download_errors.get(run_id) or self._status_errors.get(run_id, "")}
            for run_id, run in records.items()
        ]


def _group_by_scientist(proposed: Iterable[RunRecord]) -> dict[tuple[str, str], list[RunRecord]]:
    """Group training runs by their network and the name of the scientist who proposed them."""
    grouped: dict[tuple[str, str], list[RunRecord]] = {}
    for run in proposed:
        grouped.setdefault((run.network, run.scientist), []).append(run)
    return grouped


async def _refresh_runs(node: "GridNode", proposed: Iterable[RunRecord]) -> list[RunRecord]:
    return await asyncio.gather(*(refresh_run(node, run) for run in proposed))
