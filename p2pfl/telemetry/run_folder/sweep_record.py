"""Reads and writes the record that a sweep keeps in the folder of each of its runs."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.permissions import make_run_folder
from p2pfl.storage.run_layout import BASELINES_DIR, SWEEP_RECORD_FILE
from p2pfl.telemetry.run_folder.endings import EndReason


class SweepRecord(msgspec.Struct, frozen=True):
    """What a sweep knows about one of its runs. See `SweepJob` for `key`, `identity` and `labels`.

    Attributes:
        settings: The requested settings as the results table shows them. Empty for a baseline, which has no row.
        time: When the run was first recorded, in seconds since the epoch. It orders the rows.
        is_outdated: Whether an input has changed since the run, so that results and analysis leave it out.
        is_adopted: Whether `migrations.sweeps` has given the run its key.
        reason_code: The code of `error`. None without an error, or if the code was not recorded.
    """

    key: str
    settings: dict[str, Any]
    identity: dict[str, str] = {}
    labels: dict[str, str] = {}
    time: float = 0.0
    error: str | None = None
    is_outdated: bool = False
    is_adopted: bool = False
    reason_code: EndReason | None = None


def read_record(folder: Path) -> SweepRecord | None:
    """Return the record in a run's folder, or None if it is missing or corrupt."""
    try:
        return msgspec.json.decode((folder / SWEEP_RECORD_FILE).read_bytes(), type=SweepRecord)
    except OSError, msgspec.MsgspecError, RecursionError:
        return None


def write_record(folder: Path, record: SweepRecord) -> None:
    """Write a run's record, creating its folder if necessary."""
    with suppress(OSError):  # writing the results table reports an unwritable folder
        make_run_folder(folder)
        atomic_files.write(folder / SWEEP_RECORD_FILE, msgspec.json.encode(record), b"\n")


def mark_outdated(folder: Path, record: SweepRecord) -> None:
    """Mark a run as outdated, unless another shard has replaced it since `record` was read."""
    if read_record(folder) == record:
        write_record(folder, msgspec.structs.replace(record, is_outdated=True))


def recorded_folders(out: Path) -> Iterator[Path]:
    """Yield the folders of the sweep's runs and baselines that have a record."""
    return (file.parent for root in (out, out / BASELINES_DIR) for file in root.glob(f"*/{SWEEP_RECORD_FILE}"))
