"""Stores the requests, records and ends of a standby machine's runs, so that they outlive the waiting process."""

import math
import os
import shutil
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import msgspec

from p2pfl.standby.messages import RecordPart, RunSpec, StartSweepRun
from p2pfl.standby.record import MAX_PART_BYTES, Failure
from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.permissions import make_run_folder, open_private
from p2pfl.types import PeerId

REQUEST_FILE = "request.json"
RECORD_FILE = "record.jsonl"
END_FILE = "end.json"
MIN_FREE_BYTES = 1 << 20


class StoredRequest(msgspec.Struct, frozen=True):
    """Who has started a run, and what the machine was asked to do."""

    submitter: PeerId
    submitter_name: str
    spec: RunSpec
    seats: tuple[int, ...]


class RunEnd(msgspec.Struct, frozen=True):
    """How a run has ended on this machine."""

    failure: Failure | None = None


@dataclass(frozen=True)
class StoredRun:
    """The folder of one run."""

    folder: Path

    @classmethod
    def create(cls, parent: Path, request: StartSweepRun, submitter: PeerId, submitter_name: str) -> "StoredRun":
        """Create a new folder for a run, or raise `OSError`."""
        folder = parent / f"{time.strftime('%Y%m%d-%H%M%S')}-{request.id}"
        make_run_folder(folder, exist_ok=False)
        stored = StoredRequest(submitter, submitter_name, request.spec, request.seats)
        atomic_files.write(folder / REQUEST_FILE, msgspec.json.format(msgspec.json.encode(stored)), b"\n")
        return cls(folder)

    @classmethod
    def find(cls, parent: Path, run_id: str) -> "StoredRun | None":
        """Return the stored run with a validated ID, if there is one."""
        return next((cls(folder) for folder in parent.glob(f"*-{run_id}")), None)

    def read_submitter(self) -> PeerId:
        """Return the ID of the member that has started the run, or an empty string if it is unknown."""
        try:
            return msgspec.json.decode((self.folder / REQUEST_FILE).read_bytes(), type=StoredRequest).submitter
        except OSError, msgspec.DecodeError:
            return ""

    def open_record(self) -> BinaryIO:
        """Open the record for appending."""
        return open(self.folder / RECORD_FILE, "ab", opener=open_private)

    def read_part(self, offset: int, end: RunEnd | None) -> RecordPart:
        """Return as many complete lines of the record, from a byte offset, as fit in one response.

        Args:
            end: How the run has ended, or None while it is in progress.
        """
        lines = b""
        with suppress(OSError), (self.folder / RECORD_FILE).open("rb") as file:  # it may have recorded nothing yet
            file.seek(offset)
            lines = file.read(MAX_PART_BYTES)
        lines = lines[: lines.rfind(b"\n") + 1]
        if lines or end is None:
            return RecordPart(lines)
        return RecordPart(b"", is_last=True, failure=end.failure)

    def read_end(self) -> RunEnd:
        """Return the end of a run that is no longer in progress. If none is stored, the machine was killed."""
        try:
            return msgspec.json.decode((self.folder / END_FILE).read_bytes(), type=RunEnd)
        except OSError, msgspec.DecodeError:
            return RunEnd(Failure("killed"))

    def write_end(self, end: RunEnd) -> None:
        with suppress(OSError):  # the waiting process remembers the end of its latest run
            atomic_files.write(self.folder / END_FILE, msgspec.json.encode(end), b"\n")


def folder_bytes(folder: Path) -> int:
    """Return the total size of the files below a folder."""
    total = 0
    for directory, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):  # a peer has just replaced the file
                total += Path(directory, name).lstat().st_size
    return total


def free_bytes(folder: Path) -> float:
    """Return the free space on the disk of a folder, or infinity if it is unknown."""
    try:
        return shutil.disk_usage(folder).free
    except OSError:  # the owner has deleted the folder, which the next run creates again
        return math.inf


def is_disk_full(folder: Path) -> bool:
    """Return whether the disk of a folder has no room for any run."""
    return free_bytes(folder) < MIN_FREE_BYTES
