"""Appends to the tables and event log of a run.

`RunWriter` formats the lines of any run, and `RunFolderSink` derives them from the events of live peers.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl.events import (
    Listening,
    PeerJoined,
    RoundFinished,
    RunEvent,
    ShareReceived,
    ShareRejected,
    ShareSent,
    Sink,
    Started,
    ViewTaken,
    to_json,
)
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.recipe import NetworkRecipe, to_toml
from p2pfl.storage.files.rotation import Rotation
from p2pfl.storage.run_layout import (
    ARGUMENTS_FILE,
    EDGES_FILE,
    EVENTS_FILE,
    LIVE_FILES,
    METRICS_FILE,
    RECIPE_FILE,
    SIMULATION_FILES,
)
from p2pfl.telemetry.append_only_files import AppendOnlyFiles
from p2pfl.telemetry.csv_text import FLOAT_FORMAT, format_csv_cell, format_csv_row
from p2pfl.telemetry.log_sampling import LogSampler
from p2pfl.telemetry.run_folder.outcome import is_own_loop
from p2pfl.telemetry.run_folder.tables import (
    EDGES_COLUMNS,
    METRICS_COLUMNS,
    append_columns,
    count_last_edges,
    extra_columns,
)
from p2pfl.telemetry.run_folder.truncation import truncate_peer
from p2pfl.telemetry.version import installed_version

_EDGE_CACHE_SIZE = 1 << 12  # both ends report a share at about the same time, so older rounds can be dropped


def tee(*sinks: Sink) -> Sink:
    """Return an event sink that forwards each event to all of `sinks`."""

    def forward(event: RunEvent) -> None:
        for sink in sinks:
            sink(event)

    return forward


def format_recipe_file(recipe: NetworkRecipe, *, has_secret_noise: bool = False) -> bytes:
    """Return the contents of a run's recipe.toml, with the p2pfl version in a leading comment."""
    return f"# written by p2pfl {installed_version()}\n{to_toml(recipe, has_secret_noise=has_secret_noise)}".encode()


class RunWriter(AppendOnlyFiles):
    """A writer for the events and table rows of a live or simulated run. Lines are buffered until `flush`."""

    def __init__(
        self, folder: Path, warn: Callable[[str], None], *, is_simulated: bool, rotation: Rotation | None = None
    ) -> None:
        """Create the writer without opening any files. If `rotation` is None, the event log is not rotated."""
        rotated = {} if rotation is None else {EVENTS_FILE: rotation}
        super().__init__(folder, SIMULATION_FILES if is_simulated else LIVE_FILES, warn, rotated)
        self._line_end = "\n" if is_simulated else "\r\n"

    def write_event(self, event: RunEvent) -> None:
        self[EVENTS_FILE].write(to_json(event).decode() + "\n")

    def write_row(self, table: str, cells: Iterable[object]) -> None:
        """Append a row to the CSV file named `table`."""
        self[table].write(format_csv_row(cells) + self._line_end)

    def write_header(self, table: str, columns: Iterable[str]) -> None:
        """Write the header of a table, unless the table already has content."""
        if not self[table].tell():
            self.write_row(table, columns)

    def write_metrics(self, extra: Sequence[str], cells: Sequence[object]) -> None:
        """Append rows to metrics.csv, writing the header first if the file is empty.

        Values that are the same in all rows are formatted only once, which is faster for thousands of peers.

        Args:
            extra: The names of the learner's custom metrics, whose columns follow those in `METRICS_COLUMNS`.
            cells: One entry per column. Each entry is a single value for all rows, an array with one number per row, or
                a list with one CSV-quoted string per row.
        """
        self.write_header(METRICS_FILE, (*METRICS_COLUMNS, *extra))
        self.write_columns(METRICS_FILE, cells)

    def write_columns(self, table: str, cells: Sequence[object]) -> None:
        """Append rows to the CSV file named `table`. See `write_metrics` for `cells`."""
        count = max((len(column) for column in cells if isinstance(column, np.ndarray | list)), default=1)
        columns: list[list[str]] = []
        for column in cells:
            if isinstance(column, np.ndarray):
                columns.append(_format_numbers(column))
            elif isinstance(column, list):
                columns.append(column)
            else:
                columns.append([format_csv_cell(column)] * count)
        lines = map(",".join, zip(*columns, strict=True))
        self[table].write(self._line_end.join([*lines, ""]))


def _format_numbers(column: npt.NDArray[Any]) -> list[str]:
    """Return the CSV cells of a column, in which NaN is empty. A run of equal values is formatted only once."""
    is_new = np.ones(len(column), dtype=np.bool_)
    is_new[1:] = column[1:] != column[:-1]
    numbers = tuple(column[is_new].tolist())
    template = f"{FLOAT_FORMAT}," if column.dtype.kind == "f" else "%d,"
    texts = (template * len(numbers) % numbers).replace("nan", "").split(",")[:-1]
    if len(texts) < len(column):
        texts = np.array(texts, dtype=object)[is_new.cumsum() - 1].tolist()
    return texts


class RunFolderSink:
    """An event sink that writes the events, metrics, edges and recipe of live peers to a run folder.

    Each line is written immediately, so nothing is lost if the process is killed. While the disk is full, lines are
    kept in a bounded memory buffer and written once space is available. `warn` is called when writing fails and when it
    recovers.

    The event log is rotated when it grows large. Each part starts with the events that describe the peers and settings.
    If a run resumes in the same folder, repeated rounds replace the earlier records.
    """

    def __init__(self, folder: Path, warn: Callable[[str], None], rotation: Rotation = Rotation()) -> None:  # noqa: B008
        self.folder = folder
        self._writer = RunWriter(folder, warn, is_simulated=False, rotation=rotation)
        self._header_events: dict[tuple[type, str], RunEvent] = {}  # latest Listening and Started event of each peer
        self._names: dict[str, str] = {}  # peer id -> name
        self._seen_edges: set[tuple[int, str, str, int, int | None]] = set()
        self._flush_edge_counts: Counter[tuple[type[RunEvent], str, str]] = Counter()  # counts for `_flush_round`
        # last round of a run with overlap, which has two exchanges; see `overlap_round`
        self._flush_round: int | None = None
        self._max_seen_edges = _EDGE_CACHE_SIZE
        self._earlier_edges: Counter[tuple[int, str, str]] = Counter()  # rows written before the run was resumed
        self._is_resumed = False
        self._steps: dict[str, int] = {}
        self._extra_columns: tuple[str, ...] | None = None
        self._sampler = LogSampler()
        self._is_open = False
        self._created_files = False
        self._has_started = False
        self._unreported_bytes: dict[str, int] = {}  # bytes that each peer has sent since its last finished round
        self.failures: dict[str, int] = {}
        self.last_rounds: dict[str, RoundFinished] = {}
        self._bytes_sent = 0
        self.bytes_received = 0
        self.control_bytes_sent = 0
        self.settings: dict[str, Any] = {}
        self.recipe: NetworkRecipe | None = None  # to write instead of the agreed settings, such as with the data
        self.encoding_version: Callable[[], int] = int  # a local setting, which the recipe needs to repeat the run
        self.arguments: Mapping[str, Sequence[str]] | None = None  # of the command, from which another can be built

    def open(self) -> None:
        """Create the run folder and open its files.

        Raises:
            OSError: The folder is not writable. Opening is retried with each event.
        """
        # Check all files, because a full disk may have left the event log without its newest part.
        self._is_open, self._created_files = True, not any((self.folder / name).exists() for name in LIVE_FILES)
        try:
            self._writer.open()
        finally:
            self._writer.write_header(EDGES_FILE, EDGES_COLUMNS)
            with suppress(OSError):  # on failure, a round may be recorded twice
                self._earlier_edges = count_last_edges(self.folder / EDGES_FILE)
                self._extra_columns = extra_columns(self.folder / METRICS_FILE)
                self._is_resumed = self._extra_columns is not None
        self._writer.flush()

    def close(self) -> None:
        """Close the files. If the run never started, delete them so that the folder can be reused."""
        if self._is_open:
            self._is_open = False
            if self._created_files and not self._has_started:
                self._writer.remove()
            else:
                self._writer.close()

    @property
    def has_content(self) -> bool:
        """Whether the folder will be non-empty after `close`, because the run started or other files exist."""
        if not self.folder.is_dir():
            return False
        other_files = (
            entry for entry in self.folder.iterdir() if entry.name not in LIVE_FILES and entry.suffix != ".lock"
        )
        return self._has_started or not self._created_files or any(other_files)

    @property
    def bytes_sent(self) -> int:
        """The total number of model bytes that the peers have sent."""
        return self._bytes_sent + sum(self._unreported_bytes.values())

    def __call__(self, event: RunEvent) -> None:
        """Update the totals with an event, and write the event to the run's files."""
        self._update_totals(event)
        if not self._is_open:
            return
        sampled, _ = self._sampler.sample(event)
        if sampled is not None:
            header_events = () if self._writer[EVENTS_FILE].tell() else self._header_events.values()
            for pending_event in (*header_events, sampled):
                self._writer.write_event(pending_event)
            if isinstance(event, Listening | Started):
                self._header_events[type(event), event.peer] = event
            self._write_tables(event)
            self._writer.flush()

    def _update_totals(self, event: RunEvent) -> None:
        match event:
            case Listening():
                self._names[event.peer] = event.name
            case PeerJoined():
                self._names.setdefault(event.other, event.name)
            case ShareSent():
                self._unreported_bytes[event.peer] = self._unreported_bytes.get(event.peer, 0) + event.bytes
            case ShareRejected():
                self.failures[event.reason] = self.failures.get(event.reason, 0) + 1
            case RoundFinished():
                self.last_rounds[event.peer] = event
                self._bytes_sent += event.bytes_sent
                self._unreported_bytes[event.peer] = 0
                self.bytes_received += event.bytes_received
                self.control_bytes_sent += event.control_bytes_sent
            case Started():
                self.settings, self._has_started = dict(event.settings), True

    def _write_tables(self, event: RunEvent) -> None:
        match event:
            case Started():
                recipe = self.recipe or build_network_recipe(event.settings)
                self._flush_round = recipe.rounds - 1 if recipe.overlap else None
                version = self.encoding_version()
                local = b"auto_encoding = true\nencoding_version = %d\n" % version if version else b""
                self._writer.replace(RECIPE_FILE, format_recipe_file(recipe) + local)
                if self.arguments is not None:
                    self._writer.replace(ARGUMENTS_FILE, json.dumps(self.arguments).encode())
            case ViewTaken(topology="complete") if is_own_loop(self.settings) and self._has_ring:
                self.settings["topology"] = "complete"  # prepared loops switch after their first round
                self._writer.replace(RECIPE_FILE, format_recipe_file(build_network_recipe(self.settings)))
            case RoundFinished():
                self._write_metrics_row(event)
            case ShareReceived(peer=peer, other=other):
                self._write_edge(event, other, peer)
            case ShareSent(peer=peer, other=other):
                self._write_edge(event, peer, other)

    @property
    def _has_ring(self) -> bool:
        return bool(self.settings.get("topology", "ring") == "ring")

    def _write_edge(self, event: ShareReceived | ShareSent, sender: str, receiver: str) -> None:
        """Write a model transfer to edges.csv, unless the peer at the other end has already reported it."""
        round = event.round
        size = event.bytes
        exchange_index = 0
        if round == self._flush_round:
            exchange_index = min(1, self._flush_edge_counts[type(event), sender, receiver])
            self._flush_edge_counts[type(event), sender, receiver] += 1
        key = (round, sender, receiver, exchange_index, event.slice_index)
        if key not in self._seen_edges:
            self._seen_edges.add(key)
            named_edge = (round, self.peer_name(sender), self.peer_name(receiver))
            if self._earlier_edges[named_edge] <= exchange_index:
                self._writer.write_row(EDGES_FILE, (*named_edge, size))
            if len(self._seen_edges) > self._max_seen_edges:
                self._seen_edges = {seen for seen in self._seen_edges if seen[0] >= round - 1}
                self._max_seen_edges = max(_EDGE_CACHE_SIZE, 2 * len(self._seen_edges))

    def _write_metrics_row(self, event: RoundFinished) -> None:
        if self._extra_columns is None:
            self._extra_columns = tuple(sorted(event.metrics))
        elif new_columns := sorted(event.metrics.keys() - self._extra_columns):
            with suppress(OSError):  # the values are still in the event log
                self._writer[METRICS_FILE].close()  # reopened automatically on the next write
                append_columns(self.folder / METRICS_FILE, new_columns)
                self._extra_columns += tuple(new_columns)
        if event.peer not in self._steps:
            self._steps[event.peer] = self._truncate_repeated_rounds(event) if self._is_resumed else 0
        self._steps[event.peer] += event.steps
        fields = msgspec.structs.asdict(event)
        fields |= {"peer": self.peer_name(event.peer), "step": self._steps[event.peer]}
        cells = [fields.get(column) for column in METRICS_COLUMNS] + [
            event.metrics.get(name) for name in self._extra_columns
        ]
        self._writer.write_metrics(self._extra_columns, cells)

    def _truncate_repeated_rounds(self, event: RoundFinished) -> int:
        """Remove the metric rows that a resumed peer will repeat, and return the peer's earlier step count."""
        try:
            self._writer[METRICS_FILE].close()  # reopened automatically on the next write
            return truncate_peer(self.folder / METRICS_FILE, self.peer_name(event.peer), event.round)
        except OSError, ValueError:  # ValueError: the file was not written by p2pfl
            return 0

    def peer_name(self, peer: str) -> str:
        """Return the name used for a peer in the run's files, with an ID suffix if the name is not unique."""
        name = self._names.get(peer, peer[:8])
        name_count = sum(other == name for other in self._names.values())
        return name if name_count <= 1 else f"{name}-{peer[:4]}"
