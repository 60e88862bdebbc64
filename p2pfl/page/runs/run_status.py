"""Determines the status of a run from the ends of its files, fast enough to list hundreds of runs."""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypeAlias

import msgspec

from p2pfl.errors import DataError
from p2pfl.page.runs.file_tailer import to_finite_float
from p2pfl.page.runs.member_metrics import parse_display_terms
from p2pfl.page.runs.path_settings import strip_directories
from p2pfl.page.runs.run_view import State, planned_rounds
from p2pfl.printable import pluralize, printable
from p2pfl.storage.run_layout import EVENTS_FILE, METRICS_FILE, RECIPE_FILE, ROUNDS_FILE, SUMMARY_FILE
from p2pfl.storage.run_lock import is_run_folder_locked
from p2pfl.telemetry.run_folder.folder import SIMULATION, RunFolder
from p2pfl.telemetry.run_folder.machines import read_machines
from p2pfl.telemetry.run_folder.outcome import Outcome
from p2pfl.telemetry.run_folder.outcome_from_folder import load_outcome
from p2pfl.telemetry.run_folder.tables import read_last_rows, read_tail

RunKind: TypeAlias = Literal["demo", "lan", "peer", "simulation"]  # "lan" is a run of a sweep on the LAN

_FILES = (RECIPE_FILE, SUMMARY_FILE, EVENTS_FILE, METRICS_FILE, ROUNDS_FILE)
_EVENT_WINDOW_BYTES = 1 << 16  # bytes read from the start or end of the event log
_MAX_DOCUMENT_BYTES = 16 << 20  # maximum size of a recipe or summary; a recipe may list every edge of a custom graph
_ENDED_RECHECK_INTERVAL_S = 10.0  # interval for rechecking an ended run, which may be resumed
_STALE_TIMEOUT_S = 20.0  # minimum time without output before a run counts as interrupted
_STALE_TIMEOUT_ROUNDS = 5.0  # the same timeout as a multiple of the round duration; the longer one applies
_FIRST_ROUND_TIMEOUT_S = 120.0  # timeout before the first round ends, while peers load data and wait for each other


class _Event(msgspec.Struct):
    """The fields of an event that are needed to determine a run's status."""

    event: str = ""
    peer: str = ""
    name: str = ""
    reason: str = ""
    seat: str = ""


class RunStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of a run's state and progress.

    Attributes:
        title: The display name of the run.
        names: The names of the peers of a demo or a sweep on the LAN, for seats 0, 1, and so on. Empty until all are
            known.
        round: The number of finished rounds.
        rounds: The total number of rounds, or 0 for a run that is unlimited or may stop early.
        accuracy: The mean test accuracy of the saved models if there is an `outcome`, and otherwise of the latest
            models. None if it is unknown.
        began: The Unix time at which the recipe was written.
        written: The Unix time of the last write to the run's files.
        elapsed_s: The duration of the run, once it is known.
        left_s: The estimated remaining time of an active run.
        settings: The settings in the recipe.
        summary: The contents of `summary.json`, or an empty mapping until it is written.
        outcome: The outcome of a run that has ended and has a summary. Otherwise None.
        trouble: A warning about a corrupt file, or an empty string.
    """

    kind: RunKind
    title: str
    state: State
    names: tuple[str, ...] = ()
    round: int = 0
    rounds: int = 0
    accuracy: float | None = None
    loss: float | None = None
    began: float = 0.0
    written: float = 0.0
    elapsed_s: float | None = None
    left_s: float | None = None
    settings: Mapping[str, Any] = {}
    summary: Mapping[str, Any] = {}
    outcome: Outcome | None = None
    trouble: str = ""


def subfolders(folder: Path) -> list[Path]:
    """Return the non-hidden subfolders of a folder sorted by name, or an empty list if it is unreadable."""
    try:
        with os.scandir(folder) as entries:
            names = sorted(entry.name for entry in entries if entry.name[0] != "." and entry.is_dir())
    except OSError:
        return []
    return [folder / name for name in names]


class StatusReader:
    """A reader for the status of a run, which rereads the run's files only if they have changed."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._run = RunFolder(folder)
        self._stamps: dict[str, tuple[int, int] | None] = {}  # size and modification time, by file name
        self._status: RunStatus | None = None
        self._round_s = 0.0  # longest duration among the recent rounds
        self._has_ended = False
        self._last_check_time = 0.0

    def cached_status(self) -> RunStatus:
        """Return the status of the run, rechecking an ended run at most every ten seconds."""
        if (
            self._status is not None
            and self._has_ended
            and time.monotonic() - self._last_check_time < _ENDED_RECHECK_INTERVAL_S
        ):
            return self._status
        return self.status()

    def status(self, now: float | None = None) -> RunStatus:
        """Return the status of the run at the Unix time `now`, which defaults to the current time."""
        self._last_check_time = time.monotonic()
        stamps = {name: _file_stamp(self.folder / name) for name in _FILES}
        if self._status is None or stamps != self._stamps:
            self._stamps = stamps
            self._status = self._read(max((stamp[1] / 1e9 for stamp in stamps.values() if stamp), default=0.0))
        if self._has_ended:
            return self._status
        running = self._is_active(self._status, time.time() if now is None else now)
        state: State = "running" if running else "broken off"
        if state != self._status.state:
            left_s = self._status.left_s if running else None
            self._status = msgspec.structs.replace(self._status, state=state, left_s=left_s)
        return self._status

    def _read(self, written: float) -> RunStatus:
        """Read the status from the run's files, of which the newest was modified at the Unix time `written`."""
        settings, recipe_warning = self._read_document(RECIPE_FILE, self._run.read_settings)
        summary, summary_warning = self._read_document(SUMMARY_FILE, self._run.read_summary)
        simulated = self._stamps[ROUNDS_FILE] is not None
        rows = read_last_rows(self.folder / (ROUNDS_FILE if simulated else METRICS_FILE))
        final_state = self._final_state(summary)
        self._has_ended = final_state is not None

        # The slowest peer sets the progress, and the latest rows give the time that is left.
        peer_rows = _last_row_per_peer(rows)
        done = min((int(row["round"]) + 1 for row in peer_rows), default=0)
        durations = [to_finite_float(row.get("wall_time_s")) or 0.0 for row in rows[-50:]]
        self._round_s = max(durations, default=0.0)
        rounds = planned_rounds(_to_count(settings.get("rounds")), _to_count(settings.get("stop_after")))
        left_s = None
        if durations and rounds and not self._has_ended:
            left_s = sum(durations) / len(durations) * (rounds - done)

        kind, title, names = self._identify(simulated, settings, summary)
        recipe_stamp = self._stamps[RECIPE_FILE]
        status = RunStatus(
            kind=kind,
            title=title,
            names=names,
            state=final_state or "running",
            round=done,
            rounds=rounds,
            accuracy=_mean([_latest_value(rows, row, "test_accuracy") for row in peer_rows]),
            loss=_mean([_latest_value(rows, row, "test_loss") for row in peer_rows]),
            began=recipe_stamp[1] / 1e9 if recipe_stamp else written,
            written=written,
            left_s=left_s,
            settings=settings,
            summary=summary,
            trouble=recipe_warning or summary_warning,
        )
        if self._has_ended and summary:
            return self._with_final_results(status)
        return status

    def _with_final_results(self, status: RunStatus) -> RunStatus:
        """Replace the progress of a run that has ended by the results in its summary."""
        outcome = load_outcome(self.folder, status.summary, status.settings)
        return msgspec.structs.replace(
            status,
            round=_to_count(status.summary.get("rounds")),
            accuracy=outcome.mean("accuracy"),
            loss=outcome.mean("loss"),
            elapsed_s=to_finite_float(status.summary.get("wall_s")),
            outcome=outcome,
        )

    def _read_document(self, name: str, read: Callable[[int], dict[str, Any]]) -> tuple[Mapping[str, Any], str]:
        """Return the contents of the recipe or summary, and a warning if the file is corrupt."""
        try:
            return read(_MAX_DOCUMENT_BYTES), ""
        except OSError:
            return {}, ""
        except DataError:
            return {}, f"{self.folder / name} is corrupt, so its contents are not displayed."

    def _final_state(self, summary: Mapping[str, Any]) -> State | None:
        """Return the final state of the run, or None if it has not ended.

        The summary determines the state, unless the run was resumed after the summary was written.
        """
        events_stamp = self._stamps[EVENTS_FILE]
        summary_stamp = self._stamps[SUMMARY_FILE]
        event_state = _final_state_from_events(_parse_events(read_tail(self.folder / EVENTS_FILE, _EVENT_WINDOW_BYTES)))
        if not summary:
            return event_state
        is_summary_current = events_stamp and summary_stamp and summary_stamp[1] >= events_stamp[1]
        if event_state is None and not is_summary_current:
            return None
        return "stopped" if summary.get("stopped") or summary.get("stopped_by") else "finished"

    def _is_active(self, status: RunStatus, now: float) -> bool:
        """Return whether a process may still be writing the run's files, allowing for long rounds."""
        if now - status.written < 3:
            return True
        if (is_locked := is_run_folder_locked(self.folder)) is not None:
            return is_locked
        timeout_s = (
            max(_STALE_TIMEOUT_S, _STALE_TIMEOUT_ROUNDS * self._round_s) if status.round else _FIRST_ROUND_TIMEOUT_S
        )
        return now - status.written < timeout_s

    def _identify(
        self, simulated: bool, settings: Mapping[str, Any], summary: Mapping[str, Any]
    ) -> tuple[RunKind, str, tuple[str, ...]]:
        """Return the kind of the run, its title, and the names of its peers if a demo or LAN run has them all."""
        topology = str(summary.get("topology") or settings.get("topology") or "")
        topology = printable(strip_directories("topology", topology))[:40]
        on_topology = f" on {topology}" if topology and not topology.startswith("graph:") else ""
        if simulated:
            peers = _to_count(summary.get("peers") or settings.get("peers"))
            return "simulation", f"{peers:,} simulated peers{on_topology}", ()

        first_events = _parse_events(_read_head(self._run.event_files()))
        # Peers are keyed by seat, because a peer's ID can change during a run.
        by_seat = {event.seat: printable(event.name) for event in first_events if event.event == "Listening"}
        peers = _to_count(summary.get("peers")) or len(by_seat)
        names = tuple(by_seat.get(str(seat), "") for seat in range(peers))
        if read_machines(self.folder, summary):
            title = f"{pluralize(peers, 'live peer')}{on_topology}" if peers else printable(self.folder.name)
            return "lan", title, names if all(names) else ()
        if len(by_seat) > 1 or "alone_by_peer" in summary:
            title = parse_display_terms(summary).get("title") or f"demo of {peers} peers{on_topology}"
            return "demo", title, names if all(names) and settings else ()

        name = summary.get("peer") or next(iter(by_seat.values()), "") or self.folder.name
        network = summary.get("network")
        return "peer", printable(f"{name} in network {network}" if network else str(name)), ()


def _final_state_from_events(events: Sequence[_Event]) -> State | None:
    """Return the final state of a run according to its last events, or None if a peer has not finished."""
    last: dict[str, _Event] = {}
    for event in events:
        if event.event in ("Listening", "Started", "RoundFinished", "Finished"):
            last[event.peer] = event
    last = {SIMULATION: last[SIMULATION]} if SIMULATION in last else last
    if not last or any(event.event != "Finished" for event in last.values()):
        return None
    return "stopped" if any(event.reason == "stopped" for event in last.values()) else "finished"


def _parse_events(lines: bytes) -> list[_Event]:
    events = []
    for line in lines.splitlines():
        try:
            events.append(msgspec.json.decode(line, type=_Event))
        except msgspec.MsgspecError, RecursionError:
            continue  # incomplete line written by a killed process
    return events


def _read_head(files: Sequence[Path]) -> bytes:
    try:
        with files[0].open("rb") as file:
            return file.read(_EVENT_WINDOW_BYTES)
    except OSError, IndexError:
        return b""


def _last_row_per_peer(rows: Sequence[Mapping[str, str]]) -> list[Mapping[str, str]]:
    """Return the last row of each peer. A table without a peer column yields only its last row."""
    return list({row.get("peer", ""): row for row in rows}.values())


def _latest_value(rows: Sequence[Mapping[str, str]], peer_row: Mapping[str, str], column: str) -> float | None:
    """Return a peer's most recent value in a column, skipping rounds that were not evaluated."""
    values = (to_finite_float(row.get(column)) for row in reversed(rows) if row.get("peer") == peer_row.get("peer"))
    return next((value for value in values if value is not None), None)


def _file_stamp(path: Path) -> tuple[int, int] | None:
    try:
        stat = path.stat()
    except OSError:
        return None
    return stat.st_size, stat.st_mtime_ns


def _to_count(value: Any) -> int:
    parsed = to_finite_float(value)
    return max(0, int(parsed)) if parsed is not None else 0


def _mean(values: Sequence[float | None]) -> float | None:
    valid = [value for value in values if value is not None]
    return sum(valid) / len(valid) if valid else None
