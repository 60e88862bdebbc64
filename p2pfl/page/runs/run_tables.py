"""Reads the per-round metrics and the edges of a run from its CSV files into a `RunView`."""

import math
import re
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import compress
from pathlib import Path

from p2pfl.page.runs.file_tailer import FileTailer
from p2pfl.page.runs.run_view import COLUMNS, RunView
from p2pfl.telemetry.run_folder.tables import parse_csv_lines

# Matches the consecutive lines of one round. A regex is used for speed, because there can be millions of lines.
_ROUND_BLOCK = re.compile(rb"^(\d{1,9}),.*+\n(?:\1,.*+\n)*+", re.MULTILINE)
_TIME_COLUMNS = ("train_s", "wait_s", "mix_s")
MAX_ROWS = 200_000  # rows sent to the page for a finished run; above this, rounds are subsampled
MAX_EDGES_PER_ROUND = 20_000  # per round; larger graphs are unreadable when drawn
_MAX_TOTAL_EDGES = 300_000
_LAYOUT_ROUNDS = 16

_SOURCE_COLUMNS: Mapping[str, str] = {"accuracy": "test_accuracy"}  # page column -> CSV column, where the names differ


class MetricsTableReader:
    """An incremental reader that loads metrics.csv into a `RunView`.

    Args:
        peer_index: A function that maps a peer name to its index, or to None to omit the peer.
        rounds: The total number of rounds, or 0 for an unlimited run. The last round is always displayed.
        evaluated_every: The number of rounds between evaluations. Subsampling prefers evaluated rounds.
    """

    def __init__(
        self,
        path: Path,
        view: RunView,
        peer_index: Callable[[str], int | None],
        *,
        simulated: bool = False,
        rounds: int = 0,
        evaluated_every: int = 1,
    ) -> None:
        self._file = FileTailer(path)
        self._view = view
        self._peer_index = peer_index
        self._simulated = simulated
        self._source_columns = {
            **_SOURCE_COLUMNS,
            "distance": "consensus_distance" if simulated else "neighbor_distance",
        }
        self._last_round = max(0, rounds - 1)
        self._evaluated_every = max(1, evaluated_every)
        self._header: list[str] = []
        self.round_stride = 1  # every n-th round is displayed

    def read(self) -> None:
        """Add the new rows to the view. Raise `FileReplacedError` if the file was truncated or replaced."""
        for lines in self._file.read_new_lines():
            if not self._header:
                first, _, lines = lines.partition(b"\n")
                self._header = next(iter(parse_csv_lines(first.rstrip(b"\r"))), [])
                self._choose_stride(max(1, len(lines)) / max(1, lines.count(b"\n")))
            if self.round_stride > 1 and self._header[:1] == ["round"]:
                lines = b"".join(block for round, block in _split_by_round(lines) if self._is_shown(round))
            self._add_lines(lines)

    def _choose_stride(self, row_bytes: float) -> None:
        try:
            rows = self._file.path.stat().st_size / row_bytes
        except OSError:
            return
        if rows > MAX_ROWS:
            step = self._evaluated_every
            self.round_stride = step * math.ceil(rows / MAX_ROWS / step)

    def _is_shown(self, round: int) -> bool:
        return (round - self._last_round) % self.round_stride == 0

    def _add_lines(self, lines: bytes) -> None:
        """Parse CSV lines into columns of floats for the view, and skip rows without a valid round and peer."""
        width = len(self._header)
        rows = [row for row in parse_csv_lines(lines) if len(row) == width]
        if not rows or not {"round", "peer"} <= set(self._header):
            return
        cells_by_column = zip(*rows, strict=True)
        table = dict(zip(self._header, cells_by_column, strict=True))

        index_by_name = {name: self._peer_index(name) for name in dict.fromkeys(table["peer"])}
        indices = {name: math.nan if index is None else float(index) for name, index in index_by_name.items()}
        columns = {
            "round": _parse_floats(table["round"]),
            "peer": array("d", [indices[name] for name in table["peer"]]),
        }
        # Without simulated time, the timings only measure the host machine and do not describe the peers.
        ignored_columns = _TIME_COLUMNS if self._simulated and not any(table.get("simulated_time_s", ())) else ()
        for column in COLUMNS:
            cells = None if column in ignored_columns else table.get(self._source_columns.get(column, column))
            if cells is not None and column not in columns and any(cells):
                columns[column] = _parse_floats(cells)

        # NaN marks an invalid round or peer, and is the only value that differs from itself.
        is_valid = [
            index == index and round == round for index, round in zip(columns["peer"], columns["round"], strict=True)
        ]
        if not all(is_valid):
            columns = {column: array("d", compress(values, is_valid)) for column, values in columns.items()}
        self._view.add_rows(columns)


class EdgesTableReader:
    """An incremental reader that loads a simulation's edges.csv, which is ordered by round, into a `RunView`.

    Args:
        peer_index: A function that maps a peer name to its index, or to None to omit the peer.
    """

    def __init__(self, path: Path, view: RunView, peer_index: Callable[[str], int | None]) -> None:
        self._file = FileTailer(path)
        self._view = view
        self._peer_index = peer_index
        self._round = -1
        self._round_lines = b""  # lines of the current round, without the round number
        self._previous_lines = b""
        self._total_edges = 0
        self.oversized_edge_count = 0  # edge count of the round that exceeded the limit, or 0
        self.layout_edges: set[tuple[int, int]] = set()  # edges of the first rounds, used for the layout
        self._rounds = 0  # number of rounds whose edges differ from the previous round

    def read(self) -> None:
        """Add the edges of new rounds to the view. Raise `FileReplacedError` if the file was truncated or replaced."""
        if self.oversized_edge_count:
            return
        has_new_lines = False
        for lines in self._file.read_new_lines():
            has_new_lines = True
            for round, block in _split_by_round(lines):
                if round != self._round:
                    self._add_round()
                    self._round = round
                    self._previous_lines = self._round_lines
                    self._round_lines = b""
                prefix = b"\n%d," % round
                self._round_lines += (b"\n" + block).replace(prefix, b"\n")[1:]
                if self._round_lines.count(b"\n") > 2 * MAX_EDGES_PER_ROUND:
                    self.oversized_edge_count = self._round_lines.count(b"\n")
                    return
        if has_new_lines:
            self._add_round()

    def _add_round(self) -> None:
        if not self._round_lines or self._round_lines == self._previous_lines:
            return
        rows = parse_csv_lines(self._round_lines)
        ends = ((self._peer_index(row[0]), self._peer_index(row[1])) for row in rows if len(row) == 3)
        edges = {(min(a, b), max(a, b)) for a, b in ends if a is not None and b is not None}
        self._total_edges += len(edges)
        self._rounds += 1
        if self._rounds <= _LAYOUT_ROUNDS:
            self.layout_edges |= edges
        if self._total_edges > _MAX_TOTAL_EDGES:
            self.oversized_edge_count = len(edges)
            return
        self._view.set_edges(self._round, edges)


def _split_by_round(lines: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield (round, lines) for each block of consecutive CSV lines with the same round number.

    Lines that do not start with a number are skipped.
    """
    for block in _ROUND_BLOCK.finditer(lines):
        yield int(block[1]), block[0]


def _parse_floats(cells: Sequence[str]) -> "array[float]":
    """Convert CSV cells to floats, using NaN for empty or non-numeric cells."""
    try:
        return array("d", map(float, cells))
    except ValueError:
        return array("d", map(_parse_float, cells))


def _parse_float(cell: str) -> float:
    try:
        return float(cell)
    except ValueError:
        return math.nan
