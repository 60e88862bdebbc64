"""Implements `load_curves`, which loads runs and sweeps as one tidy data frame for the user's own scripts."""

import os
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from p2pfl.analysis import measures
from p2pfl.analysis.loading.find import RunSearchResult, search_run_folders
from p2pfl.analysis.loading.interface import Measured, is_on_lan, is_simulated
from p2pfl.analysis.loading.run import Run
from p2pfl.analysis.loading.time_axis import finish_times
from p2pfl.analysis.loading.traffic import bytes_sent
from p2pfl.analysis.missing_records import CSV_COLUMN, describe_missing_records, list_missing_records
from p2pfl.analysis.settings.varying import (
    MODE,
    SEEDS,
    display_names,
    label_settings,
    requested_settings,
    varying_settings,
)
from p2pfl.errors import DataError, UsageError
from p2pfl.printable import format_names
from p2pfl.recipe.recipe import NetworkRecipe, Recipe
from p2pfl.specs.arguments import FLAG
from p2pfl.telemetry.run_folder.folder import RunFolder

if TYPE_CHECKING:
    import pandas as pd

Source: TypeAlias = "str | os.PathLike[str] | Measured | pd.DataFrame | Iterable[Source]"

_SCORE_NAMES = {"test_accuracy": "accuracy", "own_test_accuracy": "own_accuracy"}  # metrics.csv -> `measures.curves`
_COSTS_OF_ONE_ROUND = ("step", "steps", "bytes_sent", "bytes_received", "wall_time_s", "simulated_time_s")
# A setting's column always has the setting's name, so metrics of the same name need another one.
_METRIC_NAMES = {"steps": "cumulative_steps", "peers": "active_peers", "epsilon": "epsilon_spent"}
_RESERVED_NAMES = {*Recipe.__struct_fields__, "run", MODE, CSV_COLUMN}


def load_curves(*sources: Source, per_peer: bool = False) -> "pd.DataFrame":
    """Load the learning curves of runs and sweeps as one data frame, with a row for each run and round.

    The columns are:

    - `run`: The run's folder, or a name such as "in memory 1".
    - Each setting that differs between the runs, such as `topology`, with the values that `p2pfl analyze` shows. It
      is empty for a live run that has not recorded it, such as `data`.
    - `seed`, and the other seeds and `fold` if they differ.
    - `mode`: "simulation", "lan" for a sweep on the LAN, or "live" for other live peers.
    - `missing_records`: The live peers whose folders were not passed. It exists only if a record is missing.
    - `round`: The number of completed rounds, which starts at 1.
    - The metrics and costs of `p2pfl.analysis.curves`, such as `accuracy`, `test_loss`, `bytes` and `wall_s`. Values
      that were not measured are NaN. Because settings keep their names, `steps` is called `cumulative_steps`, `peers`
      is called `active_peers`, and a custom metric with the name of a setting gets the prefix `metric_`.

    A warning names the runs that are left out because they failed or have not finished, those that ended early, and
    the peers whose records are missing. To include a failed run, or a baseline that was requested with `references`,
    also pass its own folder. A sweep's subfolder `references` stands for all of its baselines.

    Args:
        sources: Folders of runs or sweeps, results of `simulate`, `sweep` or `load_run`, or lists of these. The folders
            of the peers of a live run are joined into one run.
        per_peer: Whether to return a row for each run, round and `peer`. It has the peer's own metrics and cumulative
            costs under the same names, and the other metrics of metrics.csv. `epsilon` is called `epsilon_spent`.

    Raises:
        DataError: If a folder contains no usable run, or no run has completed a round.
        UsageError: If there is no source, or one has another type.
    """
    import pandas as pd

    FLAG.check(per_peer=per_peer)
    notes: list[str] = []
    found = _find_runs(sources, notes.append)
    names = _name_runs(found.runs)
    tables = []
    for run, name, settings in zip(found.runs, names, _setting_columns(found), strict=True):
        if run.metrics.empty:
            notes.append(f"{name} is left out because it completed no round")
            continue
        labels = {"run": name, **settings, MODE: _mode(run), CSV_COLUMN: list_missing_records([run])}
        curve = _peer_curves(run) if per_peer else _network_curves(run)
        curve = curve.rename(columns=_metric_name)
        tables.append(pd.concat([pd.DataFrame(labels, index=curve.index), curve], axis="columns"))
    if not tables:
        raise DataError("no run has completed a round, so there are no curves to load")
    table = pd.concat(tables, ignore_index=True)
    if missing_records := describe_missing_records(found.runs):
        notes.append(missing_records)
    else:
        table = table.drop(columns=CSV_COLUMN)
    for note in notes:
        warnings.warn(note, stacklevel=2)
    return table


def _find_runs(sources: Iterable[Source], warn: Callable[[str], None]) -> RunSearchResult:
    """Return the runs of all sources, each once: first those in folders, and then those in memory."""
    paths: list[Path] = []
    in_memory: dict[int, Any] = {}
    for source in _flatten(sources, warn):
        if isinstance(source, Path):
            paths.append(source)
        else:
            in_memory[id(source)] = source
    if not paths and not in_memory:
        raise UsageError("there are no runs to load. Pass the output folder of a run or a sweep, or a simulated run.")
    found = search_run_folders(paths, warn)
    for line in found.roster.describe(with_error=True):
        warn(f"Runs without a result are left out. {line}")
    references = {entry.folder for entry in found.roster.entries if entry.is_baseline}
    runs = [run for run in found.runs if run.folder not in references or {run.folder, run.folder.parent} & {*paths}]
    loaded = {run.folder.resolve() for run in runs}
    for run in in_memory.values():
        folder = getattr(run, "folder", None)
        if folder is None or folder.resolve() not in loaded:
            runs.append(run)
    return replace(found, runs=runs, failed=[run for run in found.failed if run.folder not in references])


def _flatten(sources: Iterable[Any], warn: Callable[[str], None]) -> Iterator[Path | Measured]:
    """Yield the folders that the sources stand for, and the runs that are in memory."""
    import pandas as pd

    for source in sources:
        if isinstance(source, str | os.PathLike):
            yield Path(source)
        elif isinstance(source, Run):
            yield from (part.folder for part in getattr(source, "parts", [source]))
        elif isinstance(source, pd.DataFrame) and {"folder", "error"} <= {*source.columns}:
            has_failed = source["error"].notna()
            if has_failed.any():
                warn(f"Failed runs are left out: {format_names(source['folder'][has_failed].tolist())}.")
            yield from map(Path, source["folder"][~has_failed])
        elif isinstance(source, Iterable) and not isinstance(source, pd.DataFrame):
            yield from _flatten(source, warn)
        elif hasattr(source, "recipe") and isinstance(getattr(source, "metrics", None), pd.DataFrame):
            yield source
        else:
            raise UsageError(
                f"cannot load curves from an object of type {type(source).__name__}. Pass the output folder of a run "
                "or a sweep, or the result of simulate, sweep or load_run."
            )


def _name_runs(runs: Iterable[Measured]) -> list[str]:
    names = []
    unnamed = 0
    for run in runs:
        if folder := getattr(run, "folder", None):
            names.append(str(folder))
        else:
            unnamed += 1
            names.append(f"in memory {unnamed}")
    return names


def _setting_columns(found: RunSearchResult) -> list[dict[str, Any]]:
    """Return each run's seed and its values of the settings that vary, also among the runs without a result."""
    runs: Sequence[Measured] = [*found.runs, *found.failed, *found.missing]
    requests = requested_settings(runs, found.roster)
    for index, run in enumerate(runs):
        if not run.recipe.averages_models and not requests[index]:  # label every baseline as if a grid listed it
            requests[index] = {"algorithm": run.recipe.algorithm}
    settings = label_settings(runs, requests, roles={"algorithm"})
    short_names = display_names(runs, settings)
    for run, entry in zip(runs, settings, strict=True):
        entry.update((key, getattr(run.recipe, key)) for key in (*SEEDS, "fold"))
    keys = [key for key in varying_settings(settings) if key not in (MODE, "seed")] + ["seed"]
    columns = []
    for run, entry in zip(found.runs, settings, strict=False):  # the runs with a result come first
        unknown = _unrecorded_settings(run)
        columns.append({key: None if key in unknown else short_names.get(entry[key], entry[key]) for key in keys})
    return columns


def _unrecorded_settings(run: Measured) -> set[str]:
    """Return the settings that live peers choose locally, for which the run's recipe shows a simulation's defaults."""
    if not isinstance(run, Run) or _mode(run) != "live":
        return set()
    known = {*NetworkRecipe.__struct_fields__, *RunFolder(run.folder).read_settings(), "peers"}
    return {*Recipe.__struct_fields__} - known


def _mode(run: Measured) -> str:
    if is_simulated(run) or getattr(run, "rounds", None) is not None:  # a killed simulation has no summary
        return "simulation"
    return "lan" if is_on_lan(run) else "live"


def _network_curves(run: Measured) -> "pd.DataFrame":
    return measures.curves(run).reset_index(drop=True).rename(columns={"rounds": "round"})


def _peer_curves(run: Measured) -> "pd.DataFrame":
    """Return the rows of metrics.csv in the order of the rounds, with the names and costs of `measures.curves`."""
    import pandas as pd

    rows = run.metrics.assign(bytes_sent=bytes_sent(run)).sort_values("round", kind="stable")
    by_peer = rows.groupby("peer")
    curve = pd.DataFrame(
        {
            "round": rows["round"] + 1,
            "peer": rows["peer"],
            "steps": by_peer["steps"].cumsum(),
            "bytes": by_peer["bytes_sent"].cumsum(),
            "wall_s": finish_times(rows),
            "simulated_s": rows["simulated_time_s"],
        },
        index=rows.index,
    )
    replaced = [*curve.columns, *_COSTS_OF_ONE_ROUND, *_SCORE_NAMES.values()]
    return curve.join(rows.drop(columns=replaced, errors="ignore").rename(columns=_SCORE_NAMES))


def _metric_name(name: str) -> str:
    return _METRIC_NAMES.get(name, f"metric_{name}") if name in _RESERVED_NAMES else name
