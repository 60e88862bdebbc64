"""Implements `sweep`, which simulates a parameter grid or runs it on the LAN, and skips finished runs."""

import logging
import re
import time
import warnings
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from p2pfl.errors import UsageError
from p2pfl.migrations.sweeps.corrected_runs import set_aside_wrong_runs
from p2pfl.migrations.sweeps.earlier_defaults import has_earlier_defaults, with_earlier_defaults
from p2pfl.migrations.sweeps.earlier_runs import find_earlier_runs
from p2pfl.migrations.sweeps.reading_version import with_stored_reading_version
from p2pfl.migrations.sweeps.released_keys import update_released_keys
from p2pfl.migrations.sweeps.unobserved_runs import adopt_unobserved_runs
from p2pfl.recipe.folds import expand_folds
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.toml import Sweep
from p2pfl.recipe.user_code.fresh_state import isolated, rewind
from p2pfl.runtime.signals import handle_interrupts
from p2pfl.setting_references import PYTHON
from p2pfl.simulation.identity.digests import WEIGHTS
from p2pfl.simulation.results.warning_output import WarningOutput
from p2pfl.simulation.setup.arguments import warn_unused
from p2pfl.simulation.sweeps.changed_inputs import check_observed_inputs, mark_outdated_runs
from p2pfl.simulation.sweeps.jobs import Row, SweepJob, load_finished_result
from p2pfl.simulation.sweeps.on_ray import run_on_ray
from p2pfl.simulation.sweeps.plan import Cell, Plan, as_grids, build_plan, check_total_size
from p2pfl.simulation.sweeps.processes import ORPHAN_GRACE_S, run_in_processes
from p2pfl.simulation.sweeps.results_table import ResultsTable
from p2pfl.simulation.sweeps.unused_settings import UnusedSweepSettings
from p2pfl.specs.arguments import COLLECTION, COUNT, FUNCTION, INTEGER, PATH, STRING, instance_of, with_method
from p2pfl.storage.files.permissions import make_run_folder
from p2pfl.storage.run_layout import SWEEP_PLAN_FILE
from p2pfl.storage.run_lock import lock_run_folder, wait_until_unlocked
from p2pfl.sweeps.placement import check_is_not_live, read_placement
from p2pfl.telemetry.trackers.resolve import resolve_tracker
from p2pfl.telemetry.trackers.tracker import Tracker
from p2pfl.types import Setting

if TYPE_CHECKING:
    import pandas as pd

_STOPPING_MESSAGE = "stopping after the current rounds and saving progress (press Ctrl-C again to quit immediately)"
_STOPPING_LAN_MESSAGE = "ending the current run on all machines. The same command continues the sweep."


@dataclass(frozen=True)
class Step:
    """The progress of a sweep, as passed to the `progress` callback.

    Attributes:
        done: The number of runs that have ended.
        total: The total number of runs, including baselines.
        repeated: The number of runs in `done` that were skipped because they had already finished.
        row: The result of the latest run, or None at the start.
        elapsed_s: The elapsed time in seconds.
        left_s: The estimated remaining time in seconds, or None before the first run ends.
    """

    done: int
    total: int
    repeated: int
    row: Row | None
    elapsed_s: float
    left_s: float | None


@dataclass(frozen=True)
class _Runner:
    """Where the jobs run. `run` takes the jobs and a function that returns whether to stop, and yields their rows."""

    run: Callable[[Sequence[SweepJob], Callable[[], bool]], Generator[Row]]
    stopping_message: str


@isolated()
@PYTHON.entry_point
def sweep(
    base: Sweep | Recipe | Mapping[str, Any] | str | Path | None = None,
    grid: Mapping[str, Any] | Sequence[Mapping[str, Any]] | None = None,
    *,
    out: str | Path,
    workers: int = 0,
    on: Literal["cores", "ray", "lan"] = "cores",
    address: str | None = None,
    network: str | None = None,
    track: str | Tracker | None = None,
    references: Sequence[str] | None = None,
    folds: int | str = 0,
    progress: Callable[[Step], None] | None = None,
    say: Callable[[str], None] | None = None,
    shard: str | tuple[int, int] | None = None,
    **settings: Any,
) -> "pd.DataFrame":
    """Simulate every combination of settings in a parameter grid, and write the results to `out`/results.csv.

    Each run gets its own folder, whose name is derived from its settings and from the content of its files, functions
    and objects. Finished runs are skipped, and interrupted runs resume from their checkpoint. results.csv also keeps
    the rows of earlier calls, unless their inputs have changed. `out`/plan.json is written at the start, and lists the
    runs, so that an analysis can name those that are missing.

    In the main thread, the first Ctrl-C stops the active runs after their current round and starts no new runs. A
    second Ctrl-C stops them immediately. Completed work is kept.

    Args:
        base: The settings common to all runs, as a recipe, a mapping, or the .toml file of a recipe or sweep. A mapping
            may contain the objects that `simulate` accepts, such as `model`, `train` and `clients`.
        grid: The values of each setting that varies, such as {"topology": ["ring", "torus"], "seed": [0, 1, 2]}.
            `epochs` overrides the `steps` of `base`, and vice versa. Values may also be objects, such as graphs, models
            and clients. To name them in the results, pass a dict in place of the list. Graphs are saved in
            `out`/topologies. A list of grids runs the combinations of each, which compares methods that have their
            own settings. A single value needs no list.
        out: The folder for the runs and results.csv.
        workers: The number of concurrent runs, each on one core. Use 0 for as many as the available cores and memory
            allow, but up to four per GPU for runs that use a GPU. Use 1 to run in this process.
        on: "cores" to simulate on this machine, or "ray" to simulate on a Ray cluster, whose nodes need no shared disk.
            "lan" runs live peers on the machines that were started with `p2pfl start --standby`, one run at a time.
        address: The address of the Ray cluster. By default, a local cluster is started. With "lan", the host:port of
            one machine, for networks without multicast.
        network: With "lan", the name of the network. Defaults to the only network with a key on this machine.
        track: A tracker that receives each run's per-round metrics: tensorboard:DIR, or a function such as
            mine.py:tracker.
        references: The baselines to run ("alone", "pooled" or "fedavg"). Runs that differ only in topology and mixing
            weights use the same baseline run.
        folds: The number of cross-validation folds. Each fold gets separate runs, so means and deviations also cover
            the folds. `5:by=patient` keeps rows with the same value in that column together. With 0, all runs use the
            same test set.
        progress: A callback that is called after every run.
        say: A callback that receives status messages, and each distinct warning of the runs once. By default, notes on
            repeated runs are Python warnings, and the warnings of the runs go to the logger "p2pfl".
        shard: "I/N" to execute only every N-th run, starting with run I. N processes can share `out` in this way.
        settings: Settings and objects that override `base`, as for `simulate`.

    Returns:
        The rows of results.csv for this grid. Each run that has ended has one row with its varied settings, final
        metrics, error and folder.

    Raises:
        RecipeError: A setting is unknown or has an invalid value. An incompatible combination, or an error within a
            run, is reported in its row instead.
        UsageError: The folder is not writable or is in use by another run, or Ray is not installed. With "lan", also
            if a setting only applies to simulations, or too few machines fit.
        NetworkError: A machine of a sweep on the LAN has not been ready for ten minutes.
    """
    FUNCTION.check(progress=progress, say=say)
    PATH.check(out=out)
    INTEGER.check(workers=workers)
    COLLECTION.check(grid=grid)
    (FUNCTION | STRING).check(track=track)
    (COUNT | STRING).check(folds=folds)
    instance_of('a string such as "2/4", or a pair', Iterable).check(shard=shard)
    (PATH | with_method("a dict", "keys") | instance_of("a Recipe", Recipe, Sweep)).check(base=base)
    if references is not None:
        references = STRING.to_tuple("references", references)
    STRING.check(network=network)
    if on not in ("cores", "ray", "lan"):
        raise UsageError(f"on is {on!r}. Choose from: cores, ray, lan.")
    if on == "lan" and (workers > 1 or shard is not None):
        raise UsageError("a sweep on the LAN makes one run at a time, so it cannot use shards or parallel runs")
    if on == "lan" and track is not None:
        raise UsageError("a tracker only receives simulated runs. To watch a sweep on the LAN, use its page.")
    grids = as_grids(grid)
    if folds and any("fold" in each for each in grids):
        raise UsageError("folds and the grid's fold both define the folds. Remove one of them.")
    if address is not None and on == "cores":
        warn_unused("address", "the sweep does not run on ray")
    if network is not None and on != "lan":
        warn_unused("network", "the sweep does not run on the LAN")
    if track is not None:
        resolve_tracker(track)  # fail early if the tracker is invalid
    folder = Path(out)
    index, count = _parse_shard(shard)
    if folds:
        grids = [{**each, "fold": expand_folds(folds)} for each in grids]
    overrides = settings if isinstance(track, str) else settings | {"track": track}

    def build_plans(**more: Setting) -> list[Plan]:
        by_name = on == "lan" and read_placement(folder).has_current_defaults
        built = [
            build_plan(base, overrides | more, each, references, folder, is_placed_by_name=by_name) for each in grids
        ]
        return list(map(with_earlier_defaults, built)) if has_earlier_defaults(folder) else built

    with lock_run_folder(folder if count == 1 else folder / f".shard-{index}-of-{count}"), ExitStack() as resources:
        plans = build_plans()
        check_total_size(plans)
        note = partial(_show_note, say)
        if on == "lan":
            from p2pfl.standby.messages import OWN_DATA
            from p2pfl.sweeps.on_lan import LanSweep

            lan = LanSweep(folder, network, address, say or logging.getLogger("p2pfl").warning)
            resources.callback(lan.close)
            plans = lan.prepare(plans, partial(build_plans, data=OWN_DATA))
            runner = _Runner(partial(lan.run, note), _STOPPING_LAN_MESSAGE)
        else:
            check_is_not_live(folder)
            if not (folder / SWEEP_PLAN_FILE).exists():
                for plan in plans:
                    plan.check_default_model()
            runner = _Runner(partial(_simulate, on, folder, workers, address, say, note), _STOPPING_MESSAGE)
        table, jobs = _prepare(plans, folder, slice(index - 1, None, count), note)
        if on == "lan":
            lan.set_aside_outdated_runs(jobs, note)
        jobs = [msgspec.structs.replace(job, track=track) if isinstance(track, str) else job for job in jobs]
        typed = {name for plan in plans for name in (*plan.sweep.base, *plan.axes)}
        unused = UnusedSweepSettings(table.jobs, typed, say)
        unused.warn()
        rewind()  # workers receive the user's code as it is now
        frame = _run_jobs(jobs, table, runner, progress, say)
        unused.warn()
        if table.device_note:
            note(table.device_note)
        return frame


def _show_note(say: Callable[[str], None] | None, text: str) -> None:
    """Pass a note to the user's callback, or issue it as a warning if there is none."""
    if say:
        say(f"note: {text}")
    else:
        warnings.warn(text, stacklevel=5)


def _parse_shard(shard: str | tuple[int, int] | None) -> tuple[int, int]:
    text = "1/1" if shard is None else shard if isinstance(shard, str) else "/".join(map(str, shard))
    numbers = re.fullmatch(r"\s*([0-9]{1,9})\s*/\s*([0-9]{1,9})\s*", text)
    if numbers is None or not 1 <= int(numbers[1]) <= int(numbers[2]):
        raise UsageError(f"shard {text!r} is invalid. Use I/N with I from 1 to N, such as 2/4 for the second of four.")
    return int(numbers[1]), int(numbers[2])


def _prepare(
    plans: Sequence[Plan], folder: Path, share: slice, note: Callable[[str], None]
) -> tuple[ResultsTable, list[SweepJob]]:
    """Create the sweep's folder and results table, and return the table with this shard's share of the jobs."""
    planned = [(plan, list(plan.cells(folder))) for plan in plans]
    try:
        make_run_folder(folder)
    except OSError as error:
        raise UsageError(
            f"cannot create the folder {folder}: {error.strerror}. Choose another output folder."
        ) from error
    cells: list[Cell] = []
    for plan, grid_cells in planned:
        known = {cell.job.folder for cell in cells}  # grids may overlap
        cells += [cell for cell in update_released_keys(plan, grid_cells, folder) if cell.job.folder not in known]
    cells = with_stored_reading_version(find_earlier_runs(cells, folder, note), folder)
    all_jobs = [*(cell.job for cell in cells), *(job for cell in cells for job in cell.baselines.values())]
    jobs = dict(list({job.folder: job for job in all_jobs}.items())[share])
    mark_outdated_runs(cells, folder, note)
    if share.step > 1:  # the workers of this shard's killed predecessor may still be finishing their rounds
        wait_until_unlocked(map(Path, jobs), ORPHAN_GRACE_S)
    for key, reason in {key: reason for job in jobs.values() for key, reason in job.unidentified.items()}.items():
        if key != WEIGHTS:
            note(f"runs with this {key} are never reused, because {reason}")
    set_aside_wrong_runs(list(jobs.values()), folder, note)
    observed = check_observed_inputs(list(jobs.values()), folder, note)
    adopt_unobserved_runs(observed, note)
    axes = list(dict.fromkeys(key for plan in plans for key in plan.axes))
    first = plans[0]
    table = ResultsTable(folder, cells, axes, first.sweep.references, has_current_defaults=first.has_current_defaults)
    return table, observed


def _simulate(
    on: str,
    folder: Path,
    workers: int,
    address: str | None,
    log: Callable[[str], None] | None,
    warn: Callable[[str], None],
    jobs: Sequence[SweepJob],
    is_stopped: Callable[[], bool],
) -> Generator[Row]:
    if on == "ray" and jobs:
        return run_on_ray(jobs, folder, workers, address, is_stopped, log)
    return run_in_processes(jobs, workers, is_stopped, warn)


def _run_jobs(
    jobs: Sequence[SweepJob],
    table: ResultsTable,
    runner: _Runner,
    progress: Callable[[Step], None] | None,
    log: Callable[[str], None] | None,
) -> "pd.DataFrame":
    """Execute the unfinished jobs of a sweep and return the results table. The caller must hold the folder's lock."""
    output = WarningOutput(log)

    def add_result(job: SweepJob, row: Row) -> None:
        table.add(job, row)
        summary = row["summary"] or {}
        for text in (*row.get("warnings", ()), *summary.get("warnings", ())):
            output.show(text, prefix=f"warning (first in run {Path(job.folder).name}): ")

    by_folder, pending = {job.folder: job for job in jobs}, []
    for job in jobs:
        if (finished := load_finished_result(job)) is None:
            pending.append(job)
        else:
            add_result(job, finished)
    reporter = _ProgressReporter(len(jobs), len(jobs) - len(pending), progress)
    stopped = False

    def stop() -> bool:
        nonlocal stopped
        was_stopped, stopped = stopped, True
        return not was_stopped

    def on_result(row: Row) -> None:
        add_result(by_folder[row["folder"]], row)
        table.refresh()
        reporter.report(row)

    with handle_interrupts(stop, log, runner.stopping_message):
        try:
            reporter.report(None)
            with closing(runner.run(pending, lambda: stopped)) as results:
                for row in results:
                    on_result(row)
        finally:
            frame = table.write()
    return frame


class _ProgressReporter:
    """Tracks the finished runs and the elapsed time of a sweep for the `progress` callback."""

    def __init__(self, total: int, skipped: int, progress: Callable[[Step], None] | None) -> None:
        self._total = total
        self._skipped = skipped
        self._progress = progress
        self._done = skipped
        self._start_time = time.monotonic()

    def report(self, row: Row | None) -> None:
        """Report progress after a run has ended, or at the start of the sweep if `row` is None."""
        if row is not None:
            self._done += 1
        elapsed = time.monotonic() - self._start_time
        executed = self._done - self._skipped
        remaining_s = elapsed / executed * (self._total - self._done) if executed else None
        if self._progress is not None:
            self._progress(Step(self._done, self._total, self._skipped, row, elapsed, remaining_s))
