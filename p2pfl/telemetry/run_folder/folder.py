"""Reads the folder of a live or simulated run, and atomically writes its summary and partition files."""

import io
import os
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from p2pfl.errors import DataError
from p2pfl.events import RunEvent, from_json
from p2pfl.migrations.settings import complete_settings
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.rotation import rotated_files
from p2pfl.storage.run_layout import (
    ARGUMENTS_FILE,
    CHECKPOINTS_DIR,
    EVENTS_FILE,
    LIVE_FILES,
    LOCAL_ONLY_DIR,
    MODEL_SUFFIX,
    MODELS_DIR,
    PARTITION_FILE,
    RECIPE_FILE,
    SIMULATION_FILES,
    SUMMARY_FILE,
)
from p2pfl.telemetry.csv_text import format_csv_row, unescape_formulas
from p2pfl.telemetry.json_values import to_indented_json
from p2pfl.telemetry.run_folder.tables import PARTITION_COLUMNS, TEXT_COLUMNS
from p2pfl.text_files import parse_toml

if TYPE_CHECKING:
    import pandas as pd

SIMULATION = "simulation"  # value of `peer` in events about the whole simulation


@dataclass(frozen=True)
class RunFolder:
    """The folder of a run, which may not exist yet.

    Nothing is cached. Use `RunWriter` to append to the tables and events. The `read_` methods raise `OSError` if a file
    is unreadable, and `DataError` if it is corrupt.
    """

    path: Path

    @property
    def has_events(self) -> bool:
        """Whether the folder contains an event log that the current user can access."""
        try:
            return (self.path / EVENTS_FILE).exists() or bool(self.event_files())
        except OSError:
            return False

    @property
    def has_run(self) -> bool:
        """Whether a new run would overwrite an earlier one. A `Peer` in Python saves models, but no event log."""
        saved = (self.path / name for name in (MODELS_DIR, CHECKPOINTS_DIR))
        return self.has_events or any(any(folder.glob(f"*{MODEL_SUFFIX}")) for folder in saved)

    @property
    def has_summary(self) -> bool:
        """Whether the folder contains a summary, which is written when a run finishes or is stopped."""
        return (self.path / SUMMARY_FILE).exists()

    def event_files(self) -> list[Path]:
        """Return the existing parts of the event log, oldest first."""
        return rotated_files(self.path / EVENTS_FILE)

    def model_file(self, name: str, snapshot: str = "") -> Path:
        """Return the path of a peer's final model, or of a saved snapshot such as `round-10` or `best`."""
        return self.path / MODELS_DIR / snapshot / _model_file_name(name)

    def model_files(self) -> list[Path]:
        """Return the paths of the existing final models, sorted by name."""
        return sorted((self.path / MODELS_DIR).glob(f"*{MODEL_SUFFIX}"))

    def local_baseline_file(self, name: str) -> Path:
        """Return the path of a peer's local-only baseline model."""
        return self.path / LOCAL_ONLY_DIR / _model_file_name(name)

    def checkpoint_file(self, name: str) -> Path:
        """Return the path of the newest checkpoint with this name."""
        return self.path / CHECKPOINTS_DIR / f"{name}{MODEL_SUFFIX}"

    def read_settings(self, max_bytes: int | None = None) -> dict[str, Any]:
        """Return the settings in the run's recipe without validating them.

        A file larger than `max_bytes` is treated as corrupt.
        """
        return complete_settings(self._read_document(RECIPE_FILE, lambda data: parse_toml(data.decode()), max_bytes))

    def read_summary(self, max_bytes: int | None = None) -> dict[str, Any]:
        """Return the run's summary without validating it, so any key may be absent."""
        return self._read_document(SUMMARY_FILE, partial(msgspec.json.decode, type=dict[str, Any]), max_bytes)

    def summary_or_empty(self) -> dict[str, Any]:
        """Return the run's summary, or an empty dict if the file is missing or corrupt."""
        try:
            return self.read_summary()
        except OSError, DataError:
            return {}

    def read_arguments(self) -> dict[str, list[str]] | None:
        """Return the command-line arguments of the peer by parameter, or None if they were not recorded."""
        try:
            return msgspec.json.decode((self.path / ARGUMENTS_FILE).read_bytes(), type=dict[str, list[str]])
        except OSError, ValueError, msgspec.DecodeError, RecursionError:
            return None

    def read_table(self, name: str) -> "pd.DataFrame":
        """Read one of the run's CSV files as a DataFrame, ignoring an incomplete last line from a killed process."""
        import pandas as pd

        data = (self.path / name).read_bytes()
        data = unescape_formulas(data[: data.rfind(b"\n") + 1])
        text_dtypes = dict.fromkeys(TEXT_COLUMNS[name], str)
        try:
            columns = pd.read_csv(io.BytesIO(data), nrows=0).columns
            na_values = {
                column: [""] if column in text_dtypes else ["", "nan"] for column in columns
            }  # a peer may be named "nan"
            return pd.read_csv(io.BytesIO(data), dtype=text_dtypes, keep_default_na=False, na_values=na_values)
        except (pd.errors.EmptyDataError, pd.errors.ParserError) as error:
            raise DataError(f"{self.path / name} is empty or corrupt: {error}") from error

    def read_events(self) -> tuple[RunEvent, ...]:
        """Return the run's events in order, ignoring an incomplete last line from a killed process."""
        data = b"".join(part.read_bytes() for part in self.event_files() or [self.path / EVENTS_FILE])
        try:
            return tuple(map(_decode_event, data.split(b"\n")[:-1]))
        except (msgspec.DecodeError, RecursionError) as error:
            raise DataError(f"{self.path / EVENTS_FILE} is corrupt: {error}") from error

    def write_summary(self, summary: Mapping[str, object]) -> None:
        """Write the run's summary atomically. Raise `OSError` on failure."""
        atomic_files.write(self.path / SUMMARY_FILE, to_indented_json(summary), b"\n")

    def write_partition(self, counts: Iterable[tuple[str, str, int]]) -> None:
        """Atomically write the number of samples per peer and label. Raise `OSError` on failure."""
        text = "".join(f"{format_csv_row(cells)}\r\n" for cells in (PARTITION_COLUMNS, *counts))
        atomic_files.write(self.path / PARTITION_FILE, text.encode())

    def sync_live_files(self) -> None:
        """Flush the event log and tables of a live run to disk, skipping files that are missing or fail to sync."""
        for name in LIVE_FILES:
            with suppress(OSError):
                descriptor = os.open(self.path / name, os.O_RDWR)
                try:
                    atomic_files.sync(descriptor)
                finally:
                    os.close(descriptor)

    def clear(self) -> None:
        """Delete the events, tables and summary of an earlier simulation. Raise `OSError` on failure."""
        for name in (*SIMULATION_FILES, SUMMARY_FILE):
            (self.path / name).unlink(missing_ok=True)

    def _read_document(
        self, name: str, decode: Callable[[bytes], dict[str, Any]], max_bytes: int | None
    ) -> dict[str, Any]:
        path = self.path / name
        with path.open("rb") as file:
            data = file.read(-1 if max_bytes is None else max_bytes + 1)
        if max_bytes is not None and len(data) > max_bytes:
            raise DataError(f"{path} is corrupt: it is larger than {max_bytes:,} bytes")
        try:
            return decode(data)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise DataError(f"{path} is corrupt: {error}") from error


def _model_file_name(peer: str) -> str:
    """Return the file name for a peer's model. A client's name may have characters that file names cannot."""
    return re.sub(r'[/\\:*?"<>|]', lambda match: f"%{ord(match[0]):02X}", peer) + MODEL_SUFFIX


def _decode_event(line: bytes) -> RunEvent:
    """Decode the event on a line, skipping any incomplete event that a killed process left before it."""
    try:
        return from_json(line)
    except msgspec.DecodeError:
        start = line.rfind(b'{"event"')
        if start <= 0:
            raise
        return from_json(line[start:])
