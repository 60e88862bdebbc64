"""Truncates the files of a resumed run, so that no round is recorded twice.

A simulation writes its rows in round order, and all its peers resume together. Live peers interleave their rows and
resume individually, so only the rows of one peer are removed.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from p2pfl.storage.files import atomic_files
from p2pfl.storage.files.permissions import open_private
from p2pfl.storage.files.sharing import replace_path
from p2pfl.storage.files.temporaries import temporary_path
from p2pfl.storage.run_layout import EVENTS_FILE, SIMULATION_TABLES
from p2pfl.telemetry.csv_text import read_rows
from p2pfl.telemetry.run_folder.folder import SIMULATION
from p2pfl.telemetry.run_folder.tables import EDGES_COLUMNS, TAIL_BYTES


def truncate_peer(metrics: Path, peer: str, round: int) -> int:
    """Remove a peer's metric rows from `round` onward, and return its step count before that round.

    A peer that resumes at `round` repeats these rounds, so their rows would otherwise appear twice. `round` can be
    later than the peer's checkpoint, because a peer that rejoins a running network starts at the network's round.

    Raises:
        OSError: The file cannot be read or written.
    """
    with metrics.open("r+b") as file:
        end, window = file.seek(0, 2), TAIL_BYTES
        while True:
            rows = list(_iter_rows(file, max(0, end - window)))
            peer_rows = [(offset, line, cells) for offset, line, cells in rows if cells[2] == peer]
            earlier_steps = [int(cells[1]) for _, _, cells in peer_rows if int(cells[0]) < round]
            if earlier_steps or window >= end:
                break
            window *= 8
        repeated = {offset for offset, _, cells in peer_rows if int(cells[0]) >= round}
        if repeated:
            first = min(repeated)
            retained = b"".join(line for offset, line, _ in rows if offset > first and offset not in repeated)
            file.truncate(first)
            file.seek(first)
            file.write(retained)
        return earlier_steps[-1] if earlier_steps else 0


def _iter_rows(file: BinaryIO, start: int) -> Iterator[tuple[int, bytes, list[str]]]:
    """Yield (offset, line, cells) for each complete CSV row after byte `start` that starts with a round number."""
    offset = file.seek(start)
    for line in file:
        cells = next(read_rows(line), [])
        if (
            line.endswith(b"\n")
            and len(cells) >= len(EDGES_COLUMNS)
            and cells[0].isdecimal()
            and (offset > start or not start)
        ):
            yield offset, line, cells
        offset += len(line)


class _Event(msgspec.Struct, frozen=True):
    """The fields of an event that are needed for truncation."""

    peer: str = ""
    event: str = ""
    round: int = -1


def truncate_simulation(folder: Path, round: int, events: int | None = None) -> None:
    """Remove the table rows and events that a resumed simulation will write again.

    Args:
        round: The first round that will be repeated.
        events: The number of peer events to keep. If None, the events of earlier rounds are kept.

    Raises:
        OSError: The files cannot be written.
    """
    for name in SIMULATION_TABLES:
        path = folder / name
        if not path.exists():
            continue
        retained_bytes = 0
        with path.open("rb") as file:
            for line in file:
                first_cell = line.partition(b",")[0]
                # Also remove an incomplete line left by a killed process.
                if not line.endswith(b"\n") or (first_cell.isdigit() and int(first_cell) >= round):
                    break
                retained_bytes += len(line)
        with path.open("r+b") as file:
            file.truncate(retained_bytes)
    log = folder / EVENTS_FILE
    if log.exists():
        with temporary_path(log) as temp_path:
            with log.open("rb") as file, open(temp_path, "wb", opener=open_private) as temp_file:
                temp_file.writelines(_filter_events(file, round, events))
                temp_file.flush()
                atomic_files.sync(temp_file.fileno())  # otherwise, a power failure could leave an empty log
            replace_path(temp_path, log)


def _filter_events(lines: Iterable[bytes], round: int, events: int | None) -> Iterator[bytes]:
    """Yield the event lines that `truncate_simulation` keeps, including events without a round."""
    for line in lines:
        try:
            event = msgspec.json.decode(line, type=_Event)
        except msgspec.DecodeError, RecursionError:
            if line.endswith(b"\n"):
                yield line  # keep the corrupt line, so that readers report it
            continue
        if events is None or event.peer == SIMULATION:
            # A Finished event stores the next round.
            event_round = event.round - 1 if event.event == "Finished" else event.round
            should_keep = event_round < round
        else:
            should_keep = events > 0
            events = events - 1
        if should_keep and line.endswith(b"\n"):
            yield line
