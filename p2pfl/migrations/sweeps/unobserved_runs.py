"""Adopts the runs of releases that did not record which data and files the user's code has read."""

from collections.abc import Callable, Sequence
from pathlib import Path

from p2pfl.printable import pluralize
from p2pfl.simulation.identity.observed import ObservedInputs, read_inputs, write_inputs
from p2pfl.simulation.sweeps.jobs import SweepJob
from p2pfl.telemetry.run_folder.folder import RunFolder


def adopt_unobserved_runs(jobs: Sequence[SweepJob], note: Callable[[str], None]) -> None:
    """Store the current inputs for such runs, so that later changes are noticed.

    Args:
        jobs: The result of `check_observed_inputs`, which has set aside the runs whose known files have changed.
    """
    count = 0
    for job in jobs:
        folder = Path(job.folder)
        if job.observed is None or not RunFolder(folder).has_events:
            continue
        stored = read_inputs(folder) or ObservedInputs(is_released=True)
        if not stored.is_released:
            continue
        count += 1
        has_loaded_data = all(job.observed.data.values())
        if has_loaded_data:
            files = {stored.locate(name).absolute(): state for name, state in stored.files.items()}
            write_inputs(folder, job.observed.with_files(files))
    if count:
        note(
            f"keeping {pluralize(count, 'run')} of an earlier release, which did not record the files "
            "that your code opened. To repeat a run, delete its folder."
        )
