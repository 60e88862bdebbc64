"""Converts a sweep's job into the run that standby machines receive, or refuses what only a simulation can do."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfl.errors import RecipeError, UsageError
from p2pfl.graphs import named
from p2pfl.recipe.checks import check_runs_live
from p2pfl.recipe.from_settings import MAX_SETTING_LENGTH, build_run_recipe, convert_types
from p2pfl.recipe.read_options import READ_SETTINGS
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.settings import SETTINGS, NetworkSettings
from p2pfl.recipe.topology_files import list_files, load_schedule, node_names
from p2pfl.recipe.topology_writing import portable_topology
from p2pfl.recipe.user_code.loading import import_user_function, loaded_user_modules
from p2pfl.simulation.setup.data_split import is_quadratic
from p2pfl.simulation.setup.dataset import with_quadratic_options
from p2pfl.simulation.sweeps.jobs import SweepJob
from p2pfl.specs import is_file_function_reference, parse, plugins, split_names
from p2pfl.standby.messages import OWN_DATA, ProjectCode, RunSpec
from p2pfl.standby.project_code import read_project_code
from p2pfl.standby.terms import CODE_SETTINGS, hash_columns, named_function, names_builtin_data, needs_drop_last
from p2pfl.telemetry.version import installed_version
from p2pfl.types import Setting

_LIVE_SETTINGS = {*NetworkSettings.__struct_fields__, "peers", "data", "validation", "metrics", "fair_baselines"}
_SET_BY_SWEEP = "workers"
_WAITING_SETTINGS = ("wait_for_all", "patience", "min_deadline_s", "max_wait_s")


def wait_by_default(settings: dict[str, Any]) -> dict[str, Any]:
    """Add `wait_for_all`, so that every peer takes all its steps, unless the settings say how to wait or exclude it."""
    if not settings.keys().isdisjoint(_WAITING_SETTINGS):
        return settings
    waiting = {**settings, "wait_for_all": True}
    try:
        build_run_recipe(waiting)
    except RecipeError:  # such as for an algorithm without common rounds
        return settings
    return waiting


def find_node_names(job: SweepJob) -> tuple[str, ...]:
    """Return the name of each node in the user's topology, or an empty tuple if the nodes are only numbered.

    Raises:
        UsageError: The graphs of a schedule have different names.
    """
    recipe = convert_types(job.settings, Recipe)
    spec = recipe.topology
    files = parse(spec).options.get("files", "").split("+") if named.is_cycle(spec) else [spec]
    if set(files) <= set(list_files()):  # the names in a bundled file are only examples
        return ()
    if named.is_buildable(spec) and not named.is_custom(spec) and "files=" not in spec:
        return ()
    schedule = load_schedule(spec, recipe.peers if named.is_custom(spec) else None, recipe.seed_for("topology"))
    names = {node_names(schedule.at(round)) for round in range(schedule.period or 1)}
    if len(names) > 1:
        raise UsageError(f"the graphs of topology {spec} name different machines. Use the same names in all of them.")
    return names.pop() if schedule.nodes == recipe.peers else ()  # the run reports a wrong number of nodes


def build_run_spec(job: SweepJob) -> RunSpec:
    """Return what the machines need to run a job.

    Raises:
        UsageError: The job has a setting that live peers cannot honor.
    """
    recipe = convert_types(job.settings, Recipe)
    _check_is_live(job, recipe)

    # Keep the settings that live peers share, without the alternatives that the job does not use.
    settings = {key: value for key, value in job.settings.items() if key in NetworkSettings.__struct_fields__}
    settings.pop("epochs" if recipe.steps else "steps", None)
    for key in ("epsilon", "noise"):
        if not settings.get(key):
            settings.pop(key, None)

    if recipe.data == OWN_DATA and job.has_default_lr:  # only the machines know the columns
        settings.pop("lr", None)
    if recipe.data == OWN_DATA and needs_drop_last(settings):
        settings["drop_last"] = True
    if is_quadratic(recipe):
        recipe = with_quadratic_options(recipe)
        settings["model"] = "point" if recipe.model == SETTINGS["model"].default else recipe.model

    # Paths on this machine mean nothing on the others.
    if "topology" in settings:
        settings["topology"] = _topology_as_data(recipe)
    settings |= {key: plugins.strip_directory(str(settings[key])) for key in CODE_SETTINGS if key in settings}
    return RunSpec(
        release=installed_version(),
        peers=recipe.peers,
        settings=settings | {"min_peers": recipe.peers},
        data=recipe.data,
        columns=hash_columns(job.settings),
        validation=recipe.validation,
        metrics=tuple(map(plugins.strip_directory, split_names(recipe.metrics))),
    )


@dataclass(frozen=True)
class CodeFile:
    """A file of the submitter's project. A machine may lack the file unless the sweep's code has imported it."""

    path: Path
    name: str
    digest: str
    is_imported: bool

    def is_same_in(self, code: ProjectCode) -> bool:
        if self.name not in code.digests:
            return not self.is_imported
        return code.digests[self.name] == self.digest


def read_code_files(jobs: Iterable[SweepJob]) -> list[CodeFile]:
    """Return the files in the submitter's folders that contain the code which the machines will run."""
    functions = sorted({function for job in jobs for function in _functions(job.settings)})
    imported: set[Path] = set()
    for function in functions:
        import_user_function(function)
        imported |= {Path(module.__file__).resolve() for module in loaded_user_modules() if module.__file__}
    folders = dict.fromkeys(Path(function.rpartition(":")[0]).expanduser().parent for function in functions)
    return [
        CodeFile(folder / name, name, digest, (folder / name).resolve() in imported)
        for folder in folders
        for name, digest in read_project_code(folder).digests.items()
    ]


def _functions(settings: Mapping[str, Setting]) -> list[str]:
    texts = [str(settings.get(key, "")) for key in CODE_SETTINGS if key != "topology"]
    texts += split_names(str(settings.get("metrics", "")))
    return list(filter(None, map(named_function, texts)))


def _check_is_live(job: SweepJob, recipe: Recipe) -> None:
    """Raise `UsageError` if a job needs code or data from this machine, or has a setting that live peers lack."""
    if objects := sorted(job.objects.keys() - {"track"}):
        raise UsageError(f"{objects[0]} is a Python object, but only settings travel to the machines. Name it instead.")
    for function in _functions(job.settings):
        if not is_file_function_reference(function):
            raise UsageError(
                f"no code travels to the machines, so they cannot run {function}. Define it in a file of a project "
                "that they have too, and name it as FILE.py:FUNCTION."
            )
    check_runs_live(recipe)
    if recipe.data != OWN_DATA and not names_builtin_data(recipe.data):
        raise UsageError(
            f"no data travels to the machines, so they cannot train on {recipe.data}. Choose a built-in dataset, or "
            f"set data to {OWN_DATA}, with which each machine uses the data that its owner has named."
        )
    allowed = {*_LIVE_SETTINGS, _SET_BY_SWEEP, *(READ_SETTINGS if recipe.data == OWN_DATA else ["reading_version"])}
    for key in sorted(job.settings.keys() - allowed):
        if job.settings[key] != SETTINGS[key].default:
            flag = "folds" if key == "fold" else key.replace("_", "-")
            raise UsageError(f"--{flag} is not available on the LAN. Remove it, or simulate.")
    if not recipe.rounds:
        raise UsageError("a run of a sweep needs a number of rounds, or auto")


def _topology_as_data(recipe: Recipe) -> str:
    """Return the recipe's topology as a built-in name, or as the edges of a file or of a function's graphs."""
    named.check_needs_no_clients(recipe.topology)
    if named.is_custom(recipe.topology):
        topology = named.to_inline_spec(recipe.unweighted_schedule(recipe.peers))
    else:
        topology = portable_topology(recipe.topology)
    if len(topology) > MAX_SETTING_LENGTH:
        raise UsageError(
            f"the edges of topology {recipe.topology} take {len(topology):,} characters, but at most "
            f"{MAX_SETTING_LENGTH:,} can be sent to the machines. Use a built-in topology."
        )
    return topology
