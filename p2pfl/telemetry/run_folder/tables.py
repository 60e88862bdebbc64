"""Defines the columns of a run's CSV files, and reads headers and last rows without loading entire files."""

import csv
import os
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from p2pfl.storage.files import atomic_files
from p2pfl.storage.run_layout import EDGES_FILE, METRICS_FILE, PARTITION_FILE, ROUNDS_FILE
from p2pfl.telemetry.csv_text import format_csv_row, read_rows, unescape_formulas

METRICS_COLUMNS = (  # followed by the learner's custom metrics
    "round",
    "step",
    "peer",
    "steps",
    "wall_time_s",
    "simulated_time_s",
    "train_loss",
    "test_loss",
    "test_accuracy",
    "consensus_distance",
    "neighbor_distance",
    "neighbors",
    "bytes_sent",
    "bytes_received",
    "train_s",
    "wait_s",
    "mix_s",
)
ROUNDS_COLUMNS = (
    "round",
    "peers",
    "steps",
    "wall_time_s",
    "simulated_time_s",
    "train_loss",
    "test_loss",
    "test_accuracy",
    "worst_accuracy",
    "consensus_distance",
    "relative_distance",
    "mean_model_loss",
    "mean_model_accuracy",
    "norm",
    "bytes_sent",
    "bytes_received",
    "suboptimality",
    "gradient_norm",
    "distance_before_mixing",
)
EDGES_COLUMNS = ("round", "from", "to", "bytes")
OWN_TEST_COLUMNS = ("own_test_accuracy", "own_test_loss")  # in metrics.csv, if clients have their own test data
TRAIN_OBJECTIVE = "train_objective"  # in metrics.csv, rounds.csv and the outcome of a simulation
OBJECTIVE_COLUMNS = (TRAIN_OBJECTIVE, "mean_model_objective")  # in rounds.csv, unless diagnostics are turned off
PARTITION_COLUMNS = ("peer", "label", "count")
TEXT_COLUMNS = {METRICS_FILE: ("peer",), ROUNDS_FILE: (), EDGES_FILE: ("from", "to"), PARTITION_FILE: ("peer", "label")}
TAIL_BYTES = 1 << 16  # enough for the last few rounds of a live run


def read_header(table: Path) -> tuple[str, ...]:
    """Return the column names of a CSV file, or an empty tuple if it is missing or empty.

    Raises `OSError` if the file cannot be read.
    """
    if not table.exists():
        return ()
    with table.open("rb") as file:
        header = file.readline()
        while header.count(b'"') % 2 and (more := file.readline()):  # a column name contains a line break
            header += more
    return tuple(next(read_rows(header), ()))


def extra_columns(metrics: Path) -> tuple[str, ...] | None:
    """Return the custom metric columns of metrics.csv, or None if the file has no header yet.

    Raises `OSError` if the file cannot be read.
    """
    header = read_header(metrics)
    return header[len(METRICS_COLUMNS) :] if header else None


def append_columns(table: Path, names: Sequence[str]) -> None:
    """Add columns to a live run's CSV file, with empty cells in the existing rows. Raises `OSError` on failure."""
    header, *rows = read_rows(table.read_bytes())
    padded = [[*header, *names], *(row + [""] * len(names) for row in rows)]
    atomic_files.write(table, "".join(f"{format_csv_row(row)}\r\n" for row in padded).encode())


def count_last_edges(edges: Path) -> Counter[tuple[int, str, str]]:
    """Count the last rows of edges.csv by (round, sender, receiver)."""
    rows = parse_csv_lines(read_tail(edges, TAIL_BYTES))
    return Counter(
        (int(row[0]), row[1], row[2]) for row in rows if len(row) >= len(EDGES_COLUMNS) and row[0].isdecimal()
    )


def read_tail(path: Path, max_bytes: int) -> bytes:
    """Return the complete lines in the last `max_bytes` bytes of a file, or empty bytes if it is unreadable."""
    try:
        with path.open("rb") as file:
            start = max(0, file.seek(0, os.SEEK_END) - max_bytes)
            file.seek(start)
            data = file.read(max_bytes)
    except OSError:
        return b""
    first = data.find(b"\n") + 1 if start else 0
    return data[first : data.rfind(b"\n") + 1]


def parse_csv_lines(lines: bytes) -> list[list[str]]:
    """Split CSV lines into cells. A malformed line does not affect the other lines."""
    text = unescape_formulas(lines).decode(errors="replace").replace("\r\n", "\n").removesuffix("\n")
    if not text:
        return []
    if '"' not in text:
        with suppress(csv.Error):  # a line is too long
            return list(csv.reader(text.split("\n")))
    return [_parse_line(line) for line in text.split("\n")]


def read_last_rows(path: Path, max_bytes: int = TAIL_BYTES) -> list[dict[str, str]]:
    """Return the last rows of a per-round CSV file as dicts, or an empty list if the file is unreadable."""
    try:
        with path.open("rb") as file:
            header = next(iter(parse_csv_lines(file.readline(TAIL_BYTES))), [])
    except OSError:
        return []
    rows = [
        dict(zip(header, row, strict=True))
        for row in parse_csv_lines(read_tail(path, max_bytes))
        if len(row) == len(header)
    ]
    return [row for row in rows if row.get("round", "").isdecimal()]


def _parse_line(line: str) -> list[str]:
    try:
        return next(csv.reader([line]), [])
    except csv.Error:
        return []
