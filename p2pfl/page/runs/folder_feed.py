"""Loads a finished, interrupted or ongoing run from its folder into the web page's view."""

import math
import threading
import time
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.command_lines import command_line
from p2pfl.errors import DataError, P2pflError
from p2pfl.events import RunEvent, Started, Warned, from_json
from p2pfl.migrations.events import upgrade_event
from p2pfl.page.runs.event_feed import EventFeed
from p2pfl.page.runs.file_tailer import FileReplacedError, RotatedFileTailer, to_finite_float
from p2pfl.page.runs.member_metrics import (
    describe_results,
    parse_display_terms,
    parse_member_results,
    parse_peer_results,
    parse_privacy_results,
)
from p2pfl.page.runs.path_settings import strip_directories
from p2pfl.page.runs.run_status import RunStatus, StatusReader
from p2pfl.page.runs.run_tables import EdgesTableReader, MetricsTableReader
from p2pfl.page.runs.run_view import RunView, RunViewUpdate
from p2pfl.printable import printable
from p2pfl.runtime.poller import Poller
from p2pfl.storage.run_layout import BASELINES_DIR, EDGES_FILE, EVENTS_FILE, METRICS_FILE, PARTITION_FILE
from p2pfl.telemetry.run_folder.folder import SIMULATION, RunFolder
from p2pfl.telemetry.run_folder.machines import describe_shared_machines, read_machines
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.run_folder.tables import parse_csv_lines, read_last_rows

MAX_DISPLAYED_PEERS = 2_000  # maximum number of displayed peers; larger runs are subsampled
_BASELINE_DESCRIPTIONS = {
    "alone": "training each peer alone",
    "pooled": "training one model with all data in one place",
    "fedavg": "training with all models averaged in every round",
}
_POLL_INTERVAL_S = 1.0
_IDLE_TIMEOUT_S = 5.0  # long enough for a page to reconnect without stopping the updates
_MAX_PARTITION_BYTES = 64 << 20
_MAX_PEERS_FOR_LIVE_STATE = 100  # maximum number of simulated peers whose state is updated every round
_MAX_ROW_BYTES = 300  # maximum size of a row in metrics.csv
_MAX_SETTING_LENGTH = 200  # maximum characters per setting, because a custom graph lists every edge


class FolderFeed:
    """A reader that loads a run folder into a `RunView` and keeps it up to date.

    Attributes:
        view: The view that pages subscribe to.
    """

    def __init__(self, folder: Path, id: str | None = None) -> None:
        """Create the feed. No files are read until `read` or `follow` is called.

        Args:
            id: The ID of the run in URLs. Defaults to the folder name.

        Raises:
            DataError: The folder contains no run.
        """
        if not RunFolder(folder).has_events:
            raise DataError(f"{folder} is not a run folder: {EVENTS_FILE} is missing")
        self.folder = folder
        self.view = RunView(id or folder.resolve().name, folder=str(folder), state="running", title=folder.name)
        self._status_reader = StatusReader(folder)
        self._reader: _RunReader | None = None
        self._read_lock = threading.Lock()
        self._poller = Poller(
            self.refresh, _POLL_INTERVAL_S, idle_timeout_s=_IDLE_TIMEOUT_S, is_in_use=lambda: self.view.has_subscribers
        )

    def read(self) -> None:
        """Read the new content of the run's files into the view."""
        with self._read_lock:
            status = self._status_reader.status()
            if status.kind == "lan" and not status.names:
                self._show_discarded_attempt(status)
                return
            try:
                self._reader = self._reader or _RunReader(self.folder, self.view, status)
                self._reader.read(status)
            except FileReplacedError:  # the run has resumed from a checkpoint, or its sweep is repeating it
                self.view.clear()
                self._reader = _RunReader(self.folder, self.view, status)
                self._reader.read(status)

    def _show_discarded_attempt(self, status: RunStatus) -> None:
        """Remove the curves of an attempt whose files the sweep has deleted."""
        if self._reader is not None:
            self._reader = None
            self.view.clear()
        for index in range(len(self.view.peer_metadata())):
            self.view.update_peer(index, state="waiting", round=0, trouble="")
        headline = "This attempt ended early, and its records were discarded."
        if status.state == "running":
            headline += " Waiting for the next attempt."
        state = "waiting" if status.state == "running" else status.state
        self.view.update_run(state=state, headline=headline, round=0, left_s=None, next=[])

    def refresh(self) -> None:
        """Update the view from the run's files, reporting any exception on the page instead of raising it."""
        try:
            self.read()
        except Exception as error:
            self.view.report_error(error)

    def follow(self) -> RunView:
        """Return the view, and keep it up to date for as long as a page is subscribed to it."""
        self._poller.keep_alive()
        return self.view


def load_snapshot(folder: Path) -> RunViewUpdate:
    """Load a run folder as one complete page update, for example to embed it in an HTML report.

    Raises `DataError` if the folder contains no run.
    """
    feed = FolderFeed(folder)
    feed.read()
    update, _ = feed.view.changes_since()
    assert update is not None  # the first update is always a full snapshot
    return update


class _RunReader:
    """An incremental reader for the files of one run."""

    def __init__(self, folder: Path, view: RunView, status: RunStatus) -> None:
        self._folder = folder
        self._view = view
        self._simulated = status.kind == "simulation"
        self._events = RotatedFileTailer(folder / EVENTS_FILE)
        self._feed = EventFeed(view, include_metrics=False, names=status.names)
        self._caught_up = False
        self._seats: dict[str, int] = {}  # seats of simulated peers, by name
        self._peer_stride = 1  # every n-th simulated peer is displayed
        self._laid_out = False
        self._metrics = MetricsTableReader(
            folder / METRICS_FILE,
            view,
            self._simulated_peer_index if self._simulated else self._live_peer_index,
            simulated=self._simulated,
            rounds=status.rounds,
            evaluated_every=int(to_finite_float(status.settings.get("evaluate_every")) or 1),
        )
        self._edges = EdgesTableReader(folder / EDGES_FILE, view, self._simulated_peer_index)
        self._last_read: dict[str, Any] = {}  # last summary and file stamps, to detect changes
        self._sent_notices: set[str] = set()

    def read(self, status: RunStatus) -> None:
        """Read new file content into the view. Raise `FileReplacedError` if a file was truncated or replaced."""
        self._update_metadata(status)
        for lines in self._events.read_new_lines():
            for line in lines.splitlines():
                self._handle_line(line)
        self._caught_up = True
        self._metrics.read()
        if self._simulated:
            self._edges.read()
            self._update_peer_states(status)
        self._update_class_counts()
        self._update_results(status)
        self._report_omissions(status)
        is_starting = status.kind == "lan" and status.state == "running" and not status.settings
        # The events of a killed run would leave the state at "running".
        self._view.update_run(state="starting" if is_starting else status.state)
        if self._simulated:
            self._update_positions(status)  # done last, because its imports take a second

    def _update_metadata(self, status: RunStatus) -> None:
        metadata: dict[str, Any] = {
            "kind": status.kind,
            "title": status.title,
            "rounds": status.rounds,
            "round": status.round,
            "topology": strip_directories("topology", str(status.settings.get("topology", "")))[:_MAX_SETTING_LENGTH],
            "elapsed_s": status.elapsed_s,
            "left_s": status.left_s,
            "written": round(status.written),
            "headline": _headline(status, self._folder),
            "settings": {
                name: value
                for name, value in status.settings.items()
                if not isinstance(value, str) or len(value) <= _MAX_SETTING_LENGTH
            },
            "next": [command_line("analyze", self._folder)],
        }
        if status.accuracy is not None or status.loss is not None:
            metadata["measure"] = "loss" if status.accuracy is None else "accuracy"
        if status.kind == "peer" and status.settings:  # until then, this could be a demo whose other peers are starting
            metadata["me"] = 0
        if status.kind == "lan":
            machines = dict(islice(read_machines(self._folder, status.summary).items(), len(status.names)))
            metadata["shared_machines"] = describe_shared_machines([machines])
        self._view.update_run(**metadata)

    def _handle_line(self, line: bytes) -> None:
        # Skip transfers that happened before the page was opened. They are not displayed and make up most of the lines.
        if not self._caught_up and line.startswith((b'{"event":"ShareReceived"', b'{"event":"ShareSent"')):
            return
        try:
            event = from_json(line)
        except msgspec.MsgspecError:
            return  # incomplete line written by a killed process
        if not self._simulated:
            self._feed(upgrade_event(event))
        elif event.peer == SIMULATION:
            self._handle_simulation_event(event)

    def _handle_simulation_event(self, event: RunEvent) -> None:
        match event:
            case Started(members=members) if not self._seats:
                self._peer_stride = math.ceil(len(members) / MAX_DISPLAYED_PEERS)
                self._seats = {name: seat for seat, name in enumerate(members)}
                for seat in range(0, len(members), self._peer_stride):
                    self._view.update_peer(seat // self._peer_stride, name=printable(members[seat]), state="training")
            case Started(round=round) if round:
                self._view.mark_resumed(round)
            case Warned(text=text, reason=reason):
                self._view.add_notice(printable(text), event.time_s, warning=True, reason=reason)
            case _:
                pass

    def _simulated_peer_index(self, name: str) -> int | None:
        seat = self._seats.get(name)
        return None if seat is None or seat % self._peer_stride else seat // self._peer_stride

    def _live_peer_index(self, name: str) -> int | None:
        """Return the index of a live peer by name, ignoring the ID suffix that tables add to duplicate names."""
        indices = {str(metadata.get("name")): index for index, metadata in enumerate(self._view.peer_metadata())}
        return indices.get(name, indices.get(name.rpartition("-")[0]))

    def _update_positions(self, status: RunStatus) -> None:
        """Compute the positions of the simulated peers once their edges are known."""
        has_edges = self._edges.layout_edges or self._edges.oversized_edge_count or status.state != "running"
        if self._laid_out or not self._seats or not has_edges:
            return
        self._laid_out = True
        from p2pfl.graphs.topology import Topology
        from p2pfl.page.runs.layout import layout

        peers = len(self._view.peer_metadata())
        topology_spec = str(status.settings.get("topology", ""))
        name, edges = (
            (topology_spec, self._edges.layout_edges)
            if self._peer_stride == 1 and self._edges.layout_edges
            else ("complete", set())
        )
        try:
            positions = layout(Topology(name, peers, edges))
        except P2pflError, ValueError:  # the recipe file was edited
            positions = layout(Topology("complete", peers, ()))
        for index, (x, y) in enumerate(positions):
            self._view.update_peer(index, x=x, y=y)

    def _update_peer_states(self, status: RunStatus) -> None:
        """Update the state and round of each simulated peer. Large simulations are updated only after they end."""
        peers = len(self._view.peer_metadata())
        if status.state != "running" or peers <= _MAX_PEERS_FOR_LIVE_STATE:
            state = "training" if status.state == "running" else status.state
            for index in range(peers):
                self._view.update_peer(index, state=state, round=status.round)

    def _update_class_counts(self) -> None:
        """Update the view with the number of samples of each class at each peer."""
        data = self._read_if_changed(PARTITION_FILE, _MAX_PARTITION_BYTES)
        if data is None:
            return
        peer_index = self._simulated_peer_index if self._simulated else self._live_peer_index
        classes: dict[int, dict[str, int]] = {}
        for row in parse_csv_lines(data):
            if len(row) == 3 and row[2].isdecimal() and row[2] != "0" and (index := peer_index(row[0])) is not None:
                classes.setdefault(index, {})[row[1]] = int(row[2])
        for index, counts in classes.items():
            self._view.set_class_counts(index, counts)

    def _update_results(self, status: RunStatus) -> None:
        summary = status.summary
        if status.outcome is None or self._last_read.get("summary") is summary:
            return
        self._last_read["summary"] = summary
        peer_index = self._simulated_peer_index if self._simulated else self._live_peer_index
        outcome = status.outcome
        if status.kind == "peer":  # a peer's baseline is part of its verdict
            outcome = msgspec.structs.replace(outcome, baselines={})
        metadata = describe_results(outcome, peer_index)
        results = metadata["results"]
        by_peer = summary.get("alone_by_peer")
        if self._simulated and "alone" in results:
            by_peer = self._read_local_baseline(summary)
        if isinstance(by_peer, dict):
            results["alone_by_peer"] = {
                index: value for name, value in by_peer.items() if (index := peer_index(name)) is not None
            }
        self._view.update_run(**metadata, words=parse_display_terms(summary), **parse_peer_results(summary))
        self._view.update_run(
            members=parse_member_results(summary, self._live_peer_index), privacy=parse_privacy_results(summary)
        )

    def _read_local_baseline(self, summary: Mapping[str, Any]) -> dict[str, float]:
        """Return each simulated peer's final test metric in the local-only baseline, keyed by peer name."""
        baseline_dirs = summary.get("references")
        default_dir = f"{BASELINES_DIR}/alone"
        path = str(baseline_dirs.get("alone", default_dir)) if isinstance(baseline_dirs, dict) else default_dir
        baseline = read_outcome(RunFolder(self._folder / path).summary_or_empty(), {})
        model = baseline.model
        if model is not None and model.kind == "own" and (model.accuracies or not baseline.has_last_round_model):
            return model.accuracies  # the peers have kept their best rounds
        rows = read_last_rows(self._folder / path / METRICS_FILE, _MAX_ROW_BYTES * len(self._seats))
        column = "test_accuracy" if summary.get("accuracy") else "test_loss"
        scores = ((row.get("peer", ""), to_finite_float(row.get(column))) for row in rows)
        return {name: value for name, value in scores if value is not None}

    def _report_omissions(self, status: RunStatus) -> None:
        """Add a one-time notice for each kind of data that the page omits."""
        if status.trouble:
            # a warning, because it contains a path that viewers must not see
            self._notify_once(status.trouble, warning=True)
        if self._peer_stride > 1:
            self._notify_once(
                f"Showing 1 in {self._peer_stride:,} of the {len(self._seats):,} peers. The tables in the run folder "
                "include all peers."
            )
        if self._metrics.round_stride > 1:
            self._notify_once(
                f"Showing 1 in {self._metrics.round_stride:,} rounds. {METRICS_FILE} in the run folder includes all "
                "rounds."
            )
        if self._edges.oversized_edge_count:
            self._notify_once(
                f"There are too many links between peers to draw ({self._edges.oversized_edge_count:,} in one round)."
            )

    def _notify_once(self, text: str, *, warning: bool = False) -> None:
        if text not in self._sent_notices:
            self._sent_notices.add(text)
            self._view.add_notice(text, 0.0, warning=warning)

    def _read_if_changed(self, name: str, max_bytes: int) -> bytes | None:
        """Return the contents of a file, or None if it is unchanged since the last call, too large or unreadable."""
        path = self._folder / name
        try:
            stat = path.stat()
            stamp = (stat.st_size, stat.st_mtime_ns)
            if self._last_read.get(name) == stamp or stat.st_size > max_bytes:
                return None
            data = path.read_bytes()
        except OSError:
            return None
        self._last_read[name] = stamp
        return data


def _headline(status: RunStatus, folder: Path) -> str:
    """Return the page headline for an interrupted run or a running baseline.

    In all other cases, return an empty string so that the page generates its own headline.
    """
    if status.state == "finished" and status.kind == "simulation":
        return _baseline_progress(folder)
    if status.state != "broken off":
        return ""
    last_update = time.strftime("%Y-%m-%d %H:%M", time.localtime(status.written))
    progress = f"{status.round:,} of {status.rounds:,} rounds" if status.rounds else f"{status.round:,} rounds"
    return f"This run was interrupted after {progress}. Its files were last updated at {last_update}."


def _baseline_progress(folder: Path) -> str:
    """Describe the progress of a simulation's running baseline, or return an empty string if none is running."""
    for name, description in _BASELINE_DESCRIPTIONS.items():
        baseline = RunFolder(folder / BASELINES_DIR / name)
        if baseline.has_events and not baseline.has_summary:
            status = StatusReader(baseline.path).status()
            if status.state == "running":
                progress = f"round {status.round:,} of {status.rounds:,}"
                return f"Training together has finished. Now {description} for comparison ({progress})."
    return ""
