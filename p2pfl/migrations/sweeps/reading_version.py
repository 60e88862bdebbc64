"""Makes all runs of a sweep read and split their data by the same rules, whichever release has started the sweep."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from p2pfl.errors import DataError, UsageError
from p2pfl.migrations.table_reading import CURRENT_READING
from p2pfl.simulation.sweeps.jobs import SweepJob
from p2pfl.simulation.sweeps.plan import Cell
from p2pfl.storage.run_layout import RECIPE_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder


def with_stored_reading_version(cells: Sequence[Cell], out: Path) -> list[Cell]:
    """Return the cells with the `reading_version` of the runs that the folder `out` already has.

    Raises:
        UsageError: If the cells ask for an earlier version or for several. A run's key does not include its version.
    """
    requested = {int(cell.job.settings.get("reading_version", CURRENT_READING)) for cell in cells}
    stored = _stored_version(out) or max(requested, default=CURRENT_READING)
    if requested - {stored, CURRENT_READING} or len(requested) > 1:
        raise UsageError(f"all runs in {out} must have one reading_version. Use another output folder for each.")
    if requested == {stored}:
        return list(cells)

    def pin(job: SweepJob) -> SweepJob:
        return msgspec.structs.replace(job, settings={**job.settings, "reading_version": stored})

    pinned = []
    for cell in cells:
        baselines = {name: pin(job) for name, job in cell.baselines.items()}
        pinned.append(replace(cell, job=pin(cell.job), baselines=baselines))
    return pinned


def _stored_version(out: Path) -> int | None:
    for file in out.glob(f"*/{RECIPE_FILE}"):
        with suppress(OSError, DataError):
            if version := RunFolder(file.parent).read_settings().get("reading_version"):
                return int(version)
    return None
