"""Expands the arguments of `sweep`, which may include Python objects, into one job per combination."""

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import FunctionType
from typing import Any

import msgspec

from p2pfl.data.sources.frames import frame_as_file, with_frames_as_files
from p2pfl.data.sources.load import check_default_model
from p2pfl.errors import RecipeError, UsageError
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.recipe.from_settings import build_run_recipe, convert_types
from p2pfl.recipe.recipe import EXACT_BASELINES, Recipe, with_default_lr
from p2pfl.recipe.size_limits import MAX_RUNS, check_grid_size
from p2pfl.recipe.toml import Sweep, normalize_axis, read_sweep, states_seed, without_default_seed
from p2pfl.recipe.topology_files import as_topology, node_names, with_peer_count
from p2pfl.recipe.topology_writing import portable_topology, save_topology
from p2pfl.recipe.user_code.fresh_state import rewind, watch
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS, register_custom_functions, unload_modified_files
from p2pfl.recipe.user_code.objects import readable_name
from p2pfl.simulation.baselines import BASELINE_NAMES
from p2pfl.simulation.identity.digests import UNKNOWN, short_digest
from p2pfl.simulation.identity.files import FileHasher
from p2pfl.simulation.identity.run import identify_object
from p2pfl.simulation.setup.arguments import OBJECT_ARGUMENTS, is_object, with_named_data
from p2pfl.simulation.setup.baseline_checks import check_references
from p2pfl.simulation.setup.problem import OWN
from p2pfl.simulation.sweeps.jobs import TOPOLOGIES_DIR, SweepJob, baseline_recipe, create_job
from p2pfl.specs import plugins
from p2pfl.specs.matching import unused_name


@dataclass(frozen=True)
class Cell:
    """One combination of a sweep's values.

    Attributes:
        settings: All settings as the results table shows them, with a label for each object.
        baselines: The jobs of the baselines by name.
    """

    settings: Mapping[str, Any]
    job: SweepJob
    baselines: Mapping[str, SweepJob]


@dataclass(frozen=True)
class Plan:
    """A sweep together with its Python objects.

    Attributes:
        fixed: The objects that all runs have in common, by argument name.
        axes: The values of everything that varies, by their labels. The label of a setting's value is the value.
        has_current_defaults: See `migrations.sweeps.earlier_defaults`.
        add_defaults: Adds to a run's settings the defaults that depend on where it runs.
    """

    sweep: Sweep
    fixed: Mapping[str, Any]
    axes: Mapping[str, Mapping[Any, Any]]
    has_current_defaults: bool = True
    add_defaults: Callable[[dict[str, Any]], dict[str, Any]] = dict

    def check_default_model(self) -> None:
        """Raise `DataError` if the default model would be huge for one of the datasets."""
        first = {**self.sweep.base, **self.fixed, **{key: next(iter(axis)) for key, axis in self.axes.items()}}
        for data in self.axes.get("data", [first.get("data")]):
            check_default_model({**first, "model": "model" in self.fixed or first.get("model"), "data": data})

    def cells(self, out: Path, hasher: Callable[[], FileHasher] = FileHasher) -> Iterator[Cell]:
        """Yield every combination, with the last axis varying fastest. Incompatible settings make a job that fails."""
        known: dict[Any, str] = {}
        baseline_folders: set[str] = set()
        for labels in itertools.product(*self.axes.values()):
            chosen = dict(zip(self.axes, labels, strict=True))
            values = {**self.sweep.base, **self.fixed, **{key: self.axes[key][label] for key, label in chosen.items()}}
            objects = {key: value for key, value in values.items() if is_object(key, value)}
            names = {key: label for key, label in chosen.items() if key in objects or label != values[key]}
            settings = with_peer_count({key: value for key, value in values.items() if key not in objects})

            ignores_topology = "algorithm" in chosen and settings["algorithm"] in EXACT_BASELINES
            if ignores_topology:  # the topologies are meant for the other algorithms
                settings.pop("topology", None)
                names.pop("topology", None)
            settings = self.add_defaults(settings)
            try:
                recipe, references = build_run_recipe(settings), self.sweep.references
            except RecipeError:
                recipe, references = convert_types(settings, Recipe), ()
            check_references(recipe, references)
            if self.has_current_defaults and "lr" not in settings:
                recipe = with_default_lr(recipe)
            rewind()  # checking the settings has called the user's code, whose state is part of a run's identity

            inputs = {key: value for key, value in objects.items() if key != "engine"}
            has_seed = states_seed(settings)
            baselines = {
                name: create_job(baseline_recipe(recipe, name), out, inputs, names, known, hasher, has_seed=has_seed)
                for name in references
            }

            # A cell's settings show an object by its label, or as `OWN` if it has none.
            shown = {**msgspec.structs.asdict(recipe), **dict.fromkeys(objects.keys() - {"track"}, OWN), **names}
            if "workers" not in chosen:
                shown["workers"] = 0  # every run has one core
            job = create_job(recipe, out, objects, names, known, hasher, has_seed=has_seed)
            if job.folder not in baseline_folders:
                yield Cell(shown, job, baselines)
            if ignores_topology:  # the other topologies would repeat this run
                baseline_folders.add(job.folder)


def as_grids(grid: object) -> list[Mapping[str, Any]]:
    """Return the `grid` argument of `sweep` as a list of at least one grid, or raise `UsageError`."""
    if grid is None:
        return [{}]
    grids: list[Any] = list(grid) if isinstance(grid, list | tuple) else [grid]
    for each in grids:
        if not isinstance(each, Mapping):
            raise UsageError(
                f'a grid must be a dict, got {type(each).__name__}. Pass one such as {{"lr": [0.1, 0.3]}}, or a list '
                "of them."
            )
    return grids or [{}]


def check_total_size(plans: Sequence[Plan]) -> None:
    """Raise `RecipeError` if the grids together have too many combinations."""
    runs = sum(math.prod(map(len, plan.axes.values())) for plan in plans)
    if runs > MAX_RUNS:
        raise RecipeError(f"the grids have {runs:,} runs in total, but the limit is {MAX_RUNS:,}. Use fewer values.")


def build_plan(
    base: Sweep | Recipe | Mapping[str, Any] | str | Path | None,
    overrides: Mapping[str, Any],
    grid: Mapping[str, Any],
    references: Sequence[str] | None,
    out: Path,
    *,
    is_placed_by_name: bool = False,
) -> Plan:
    """Check the arguments of `sweep`, and save their graphs in `out`.

    Args:
        is_placed_by_name: Whether the names of a graph's nodes choose the machines of a sweep on the LAN.

    Raises:
        RecipeError, UsageError: A setting is unknown or has an invalid value, or the folder is not writable.
    """
    if isinstance(base, str | Path):
        base = read_sweep(Path(base))
    if isinstance(base, Recipe | Mapping):
        base = without_default_seed(base)
    unload_modified_files()
    plugins.forget_components()
    if isinstance(base, Sweep):
        start = base
    else:
        start = Sweep({})
        overrides = {**(base or {}), **overrides}
    common, grid = _normalize_data_arguments(overrides, grid)
    everything = {**start.base, **start.grid, **common, **grid}
    has_names = "clients" in everything or "column" in str(everything.get("split"))
    save = partial(_save_topology, out=out, has_names=has_names, is_placed_by_name=is_placed_by_name)

    fixed = {key: value for key, value in common.items() if is_object(key, value)}
    settings = {key: value for key, value in common.items() if key not in fixed}
    if "topology" in settings:
        settings["topology"] = save(settings["topology"])
    if not isinstance(base, Sweep):
        start = Sweep(register_custom_functions(settings))
        settings = {}

    labeled, plain = _split_axes(grid, save)
    sweep = start.with_overrides(settings, plain)
    axes = _ordered_axes(sweep, fixed, labeled, grid)
    check_grid_size(axes)
    baselines = _baseline_names(sweep.references if references is None else references)
    return Plan(replace(sweep, references=baselines), fixed, axes)


def _normalize_data_arguments(
    overrides: Mapping[str, Any], grid: Mapping[str, Any]
) -> tuple[dict[str, Any], Mapping[str, Any]]:
    """Return the arguments that all runs have in common and the grid, with the data named by `data` where possible."""
    given = {key: value for key, value in overrides.items() if value is not None and key not in grid}
    common = with_frames_as_files(given)
    if "data" in grid:
        grid = {**grid, "data": _map_axis(frame_as_file, grid["data"])}
    watch([value for key, value in [*common.items(), *grid.items()] if key not in ("engine", "track")])
    if isinstance(common.get("train"), str | Path) and "data" in grid:
        raise UsageError(f"train is {common['train']}, but the grid varies data. Specify only one of them.")
    common, train = with_named_data(common, common.get("train"), common.get("test"))
    if train is None:
        common.pop("train", None)
    return common, grid


def _map_axis(function: Callable[[Any], Any], values: Any) -> Any:
    """Apply a function to each value of a grid's axis, which is a list or a single value."""
    if isinstance(values, list | tuple):
        return [function(value) for value in values]
    return function(values)


def _split_axes(
    grid: Mapping[str, Any], save: Callable[[Any], Any]
) -> tuple[dict[str, Mapping[Any, Any]], dict[str, Any]]:
    """Return the axes whose values have labels, and the axes of plain settings. `save` stores a graph in a file."""
    labeled: dict[str, Mapping[Any, Any]] = {}
    plain = {}
    for key, values in grid.items():
        axis = _labeled_axis(key, values, save)
        if axis:
            labeled[key] = axis
        else:
            plain[key] = values
    if "topology" in plain:
        plain["topology"] = _map_axis(save, plain["topology"])
    return labeled, plain


def _ordered_axes(
    sweep: Sweep, fixed: Mapping[str, Any], labeled: Mapping[str, Mapping[Any, Any]], grid: Mapping[str, Any]
) -> dict[str, Mapping[Any, Any]]:
    """Return the values of each axis by their labels: first the axes of the sweep's file, then those of `grid`."""
    axes: dict[str, Mapping[Any, Any]] = {}
    for key, values in sweep.grid.items():
        if key not in fixed:
            axes[key] = {value: value for value in values}
    axes.update(labeled)
    file_keys = [key for key in axes if key not in grid]
    return {key: axes[key] for key in (*file_keys, *grid)}


def _baseline_names(references: Sequence[str]) -> tuple[str, ...]:
    """Return the distinct names of the baselines, or raise `UsageError` if one is unknown."""
    for name in references:
        if name not in BASELINE_NAMES:
            raise UsageError(f"unknown baseline {name!r} in references. Choose from: {', '.join(BASELINE_NAMES)}.")
    return tuple(dict.fromkeys(references))


def _labeled_axis(key: str, values: Any, save_topology: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the values of an axis by label if it is a dict or has objects, and otherwise nothing.

    The keys of a dict are the labels. In a list, a function has its name, and another object its type and digest.
    """
    if key not in (*OBJECT_ARGUMENTS, *PLUGIN_SETTINGS):
        return {}
    is_data = key in ("train", "test")
    items: Sequence[Any]
    if isinstance(values, Mapping):
        items = list(values.values())
    elif isinstance(values, list) or (isinstance(values, tuple) and not is_data):
        items = values
    else:
        items = [values]  # a single value, such as an (inputs, targets) pair
    if is_data and any(isinstance(item, str | Path) for item in items):
        raise UsageError(
            f"the grid's {key} contains a name or a file. List those under data, as in {{'data': ['a.csv', 'b.csv']}}. "
            "Each provides its own test split."
        )
    if not isinstance(values, Mapping) and not any(is_object(key, item) or _is_anonymous(item) for item in items):
        return {}

    labeled: dict[str, Any] = {}
    for index, item in enumerate(items):
        value = item
        if not is_object(key, item):
            [value] = normalize_axis(key, [save_topology(item) if key == "topology" else item])
        if isinstance(values, Mapping):
            label = str(list(values)[index])
        elif is_object(key, item) or _is_anonymous(item):
            label = _object_label(key, item)
        else:
            label = value
        labeled[unused_name(label, labeled)] = value
    return labeled


def _is_anonymous(value: object) -> bool:
    """Return whether a value is a lambda, a closure or a partial function, whose name does not identify it."""
    return isinstance(value, partial) or (isinstance(value, FunctionType) and not value.__qualname__.isidentifier())


def _object_label(key: str, value: object) -> str:
    if getattr(value, "__qualname__", "").isidentifier():
        return readable_name(value)
    digest = identify_object(value, weights=key != "model")
    return readable_name(value) if digest.startswith(UNKNOWN) else f"{readable_name(value)} {short_digest(digest)}"


def _save_topology(topology: Any, out: Path, has_names: bool, is_placed_by_name: bool) -> Any:
    """Save a graph as a file in the sweep's folder, and return the setting that refers to it.

    Args:
        has_names: Whether the peers may have names, so that the file needs the names of the nodes.
    """
    if callable(topology):
        return topology
    topology = as_topology(topology)
    if isinstance(topology, Schedule) and topology.static:
        topology = topology.at(0)
    if isinstance(topology, Schedule) and is_placed_by_name and node_names(topology.at(0)):
        raise UsageError(
            f"the names in the schedule {topology.name!r} cannot choose machines. Save its graphs, and pass "
            "cycle:files=A+B, or number the nodes."
        )
    if not isinstance(topology, Topology):
        return portable_topology(topology) if isinstance(topology, Schedule) else topology
    names = topology.labels if has_names else ()
    if is_placed_by_name:
        names = node_names(topology)
    try:
        return str(save_topology(out / TOPOLOGIES_DIR, topology, names))
    except OSError as error:
        raise UsageError(
            f"cannot write to the folder {out}: {error.strerror}. Choose another output folder."
        ) from error
