"""Defines and executes sweep jobs, which are single runs that can be sent to another process or machine."""

import re
import shutil
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec
from torch import nn

from p2pfl.errors import FolderInUse, ModelError, P2pflError
from p2pfl.learning.models.named import Builder
from p2pfl.recipe.auto import is_auto
from p2pfl.recipe.from_settings import baseline_overrides, build_run_recipe, recipe_to_settings
from p2pfl.recipe.recipe import NETWORK_MODEL_SETTINGS, Recipe, RecipeWithDefaultLr, with_default_lr
from p2pfl.recipe.relative_paths import PATH_SETTINGS
from p2pfl.recipe.user_code.fresh_state import isolated, seeded_run, without_traces
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS, import_user_function, register_custom_functions
from p2pfl.recipe.user_code.objects import collect_custom_functions
from p2pfl.runtime.opened_files import watch_calls
from p2pfl.runtime.thread_limits import limit_threads
from p2pfl.simulation.identity.digests import GRAPH, GRAPH_FILE, UNKNOWN, Identity
from p2pfl.simulation.identity.files import FileHasher, hash_parts
from p2pfl.simulation.identity.model import ModelCall
from p2pfl.simulation.identity.observed import ObservedInputs
from p2pfl.simulation.identity.recorder import InputRecorder
from p2pfl.simulation.identity.run import identify, is_stored
from p2pfl.simulation.results.warning_output import collect_warnings
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state import checkpoints
from p2pfl.simulation.state.function_memory import unsaved_state
from p2pfl.specs import is_function_reference, plugins, split_names
from p2pfl.storage.files.memory_files import export_contents, import_contents
from p2pfl.storage.models.model_files import read_checkpoint_metadata, read_extra_tensors
from p2pfl.storage.run_layout import BASELINES_DIR, CHECKPOINTS_DIR
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.json_values import to_json
from p2pfl.telemetry.run_folder.endings import EndReason, reason_code_of
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.types import Setting

if TYPE_CHECKING:
    from p2pfl.simulation.results.progress import SimulationProgress
    from p2pfl.simulation.results.simulated_run import SimulatedRun

Row: TypeAlias = dict[str, Any]  # a job's result as JSON: folder, error, summary, and any reason_code and warnings

_MAX_NAME_CHARS = 40  # maximum characters of a topology name in a folder name
_MAX_PATH_CHARS = 4096  # maximum characters in a path
HASH_CHARS = 10  # characters of a job's key at the end of its folder name
TOPOLOGIES_DIR = "topologies"  # subfolder of a sweep for topologies that were passed as objects
_TOPOLOGY_SETTINGS = ("topology", "mixing", "topology_seed")  # settings that do not affect baselines
# The files that this process's runs have opened, by sweep and code. Code with a cache opens them only in its first run.
_opened_earlier: dict[tuple[Path, str], set[Path]] = {}


class SweepJob(msgspec.Struct, frozen=True):
    """One run of a sweep.

    Attributes:
        track: See `telemetry.trackers.tracker`.
        key: A hash of the settings and the identity. Jobs with the same key are the same run.
        identity: The digests of the run's inputs. See `simulation.identity.run`.
        labels: The names by which readers tell the swept objects and topology files apart.
        objects: The further arguments of `simulate`. A job that has any cannot be encoded as JSON.
        observed: The data and files that were read before the run, or None if the run need not record its inputs.
        has_seed: Whether the user has chosen the seed, so that it also determines the privacy noise.
        has_default_lr: Whether the user has not set `lr`, so that the run lowers it if the data needs that.
        frames: The rows of the DataFrame that `data` names, if any, which a worker cannot read from disk.
    """

    settings: dict[str, Setting]
    folder: str
    track: str | None = None
    key: str = ""
    identity: Identity = {}
    labels: dict[str, str] = {}
    objects: dict[str, Any] = {}
    observed: ObservedInputs | None = None
    has_seed: bool = False
    frames: dict[str, bytes] = {}
    has_default_lr: bool = False

    @property
    def functions(self) -> list[str]:
        """The references to functions in the settings, such as `model.py:net`."""
        texts = [str(self.settings.get(key, "")) for key in PATH_SETTINGS if key != "metrics"]
        texts += split_names(str(self.settings.get("metrics", "")))
        return [parsed[0] for parsed in map(plugins.split_function_spec, texts) if parsed]

    @property
    def model_key(self) -> str:
        """A name for the model's code, which is the same in the next sweep."""
        return f"{self.settings.get('model')} {self.identity.get('model')}"

    @property
    def unidentified(self) -> dict[str, str]:
        """The reason for each input whose content is unknown, because of which the run is never reused."""
        return {
            key: digest.removeprefix(UNKNOWN) for key, digest in self.identity.items() if digest.startswith(UNKNOWN)
        }


def create_job(
    recipe: Recipe,
    out: Path,
    objects: Mapping[str, Any] = MappingProxyType({}),
    labels: Mapping[str, str] = MappingProxyType({}),
    known: dict[Any, str] | None = None,
    hasher: Callable[[], FileHasher] = FileHasher,
    *,
    has_seed: bool = False,
) -> SweepJob:
    """Create the sweep job for a recipe, with an output folder whose name is derived from the run's identity.

    Args:
        known: The cache of `identify`.
    """
    recipe = msgspec.structs.replace(recipe, workers=1)  # runs execute in parallel, on one core each

    # The folder's name starts with a readable summary of the settings.
    topology = Path(recipe.topology[:_MAX_PATH_CHARS])
    topology_name = topology.stem if topology.parent == out / TOPOLOGIES_DIR else recipe.topology
    label = recipe.algorithm
    if recipe.averages_models:
        label = f"{topology_name[:_MAX_NAME_CHARS]} {recipe.averaging_summary}"
    slug = re.sub(r"[^\w=.]+", "-", label)[: 2 * _MAX_NAME_CHARS].strip("-.")

    # It ends with a hash of the settings and the inputs. An input without a digest is identified by its label.
    without_tracker = {name: value for name, value in objects.items() if name != "track"}
    identity = identify(recipe, without_tracker, known, hasher)
    inputs = [(name, digest, digest.startswith(UNKNOWN) and labels.get(name)) for name, digest in identity.items()]
    key = hash_parts([recipe.fingerprint, *inputs]) if inputs else recipe.fingerprint
    parent = out if recipe.averages_models else out / BASELINES_DIR
    folder = parent / f"{slug}-{key[:HASH_CHARS]}"

    # Stating the default learning rate gives the same run, unless that run has lowered the rate.
    settings = recipe_to_settings(recipe) if is_auto(recipe.model) else msgspec.structs.asdict(recipe)
    has_default_lr = isinstance(recipe, RecipeWithDefaultLr)
    if not has_default_lr and lowered_lr(folder, settings) is not None:
        key = hash_parts([key, "stated lr"])
        folder = parent / f"{slug}-{key[:HASH_CHARS]}"

    job_labels = dict(labels)
    if identity.get("topology", "").startswith(GRAPH):
        job_labels[GRAPH_FILE] = topology.stem
    frames = export_contents([recipe.data])
    return SweepJob(
        settings=settings,
        folder=str(folder),
        key=key,
        identity=identity,
        labels=job_labels,
        objects=dict(objects),
        has_seed=has_seed,
        frames=frames,
        has_default_lr=has_default_lr,
    )


def lowered_lr(folder: Path, requested: Mapping[str, Any]) -> float | None:
    """Return the learning rate of the run in a folder if it is below the requested one, and otherwise None."""
    with suppress(OSError, P2pflError):  # the run has not started
        lr = RunFolder(folder).read_settings().get("lr")
        if isinstance(lr, float) and lr < requested.get("lr", 0):
            return lr
    return None


def baseline_recipe(recipe: Recipe, algorithm: str) -> Recipe:
    """Return the recipe of a baseline, which is the same for recipes that differ only in how peers communicate."""
    defaults = msgspec.structs.asdict(Recipe())
    overrides = {key: defaults[key] for key in (*_TOPOLOGY_SETTINGS, *NETWORK_MODEL_SETTINGS, "engine")}
    overrides |= baseline_overrides(algorithm, recipe.fair_baselines)
    overrides["topology"] = "complete"  # which supports any number of peers
    return msgspec.structs.replace(recipe, **overrides)


def custom_functions(job: SweepJob) -> dict[str, Callable[..., Any]]:
    """Return the custom functions that a job's settings name."""
    return collect_custom_functions(job.settings, [key for key in PLUGIN_SETTINGS if key in job.settings])


def model_function(job: SweepJob) -> Builder | None:
    """Return the user's function that builds a job's model, or None for a module or a built-in model."""
    if "model" in job.objects:
        return None if isinstance(job.objects["model"], nn.Module) else job.objects["model"]
    name = str(job.settings.get("model"))
    return import_user_function(name) if is_function_reference(name) else None


def uses_in_memory_objects(job: SweepJob) -> bool:
    """Return whether a job needs Python objects that exist only in the current process."""
    return bool(job.objects) or any(map(plugins.was_passed_as_object, custom_functions(job)))


def resolve_job(job: SweepJob) -> Problem:
    """Load the data and the model of a job, without running it."""
    from p2pfl.simulation.simulate import resolve_with_objects

    import_contents(job.frames)
    with isolated([value for name, value in job.objects.items() if name not in ("engine", "track")]), without_traces():
        recipe = build_run_recipe(register_custom_functions(job.settings))
        with seeded_run(recipe.seed, recipe.seed_for("data")):
            return resolve_with_objects(recipe, job.objects, resumed=None)


def load_finished_result(job: SweepJob) -> Row | None:
    """Return a job's saved result if it has finished with the same inputs, or None if it has to be run or resumed."""
    summary = RunFolder(Path(job.folder)).summary_or_empty()
    if not summary or summary.get("stopped") or job.unidentified or not _has_same_inputs(job, summary):
        return None
    if summary.get("labels", {}) != job.labels:
        with suppress(OSError):  # the analysis then shows the earlier labels
            RunFolder(Path(job.folder)).write_summary(summary := add_identity(job, summary))
    return {"folder": job.folder, "error": None, "summary": summary}


def add_identity(job: SweepJob, summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's summary with the job's labels and identity.

    The digests of objects are those from the start of the sweep, because a run may change an object's state. The
    digests of files are those that the run itself has found, so that an edit during the sweep is noticed.
    """
    found = {
        key: digest
        for key, digest in summary.get("identity", {}).items()
        if is_stored(digest) and is_stored(job.identity.get(key, ""))
    }
    return {**summary, "identity": job.identity | found, "labels": job.labels}


def _has_same_inputs(job: SweepJob, summary: Mapping[str, Any]) -> bool:
    return bool(add_identity(job, summary)["identity"] == job.identity)


@limit_threads(1)  # runs execute in parallel, and their results must not depend on the number of workers
@isolated(shows_changes=False)  # a worker's next run may use other functions of the same file
def run_job(job: SweepJob, stopped: Callable[[], bool] | None = None) -> Row:
    """Run or resume a sweep job and return its result row. Exceptions are reported in the row's "error" entry.

    Args:
        stopped: A callback that is polled before every round. If it returns True, the run saves its progress and stops.
    """
    from p2pfl.averaging.algorithms.named import make_algorithm

    saved_result = load_finished_result(job)
    if saved_result is not None:
        return saved_result
    import_contents(job.frames)
    folder = RunFolder(Path(job.folder))
    row: Row = {"folder": job.folder, "error": None, "summary": None}
    warnings: list[str] = []
    try:
        register_custom_functions(job.settings)
        recipe = build_run_recipe(job.settings)
        if job.has_default_lr:
            recipe = with_default_lr(recipe)
        resume = _can_resume(job, recipe)
        if resume and (unsaved := unsaved_state(read_extra_tensors(checkpoints.checkpoint_path(folder.path)))):
            warnings.append(f"{unsaved}, so the run starts again. To resume runs, keep state in the parameter memory.")
            resume = False
        if folder.path.exists() and not resume:
            with lock_run_folder(folder.path):  # ensure that no other process is using the folder
                shutil.rmtree(folder.path)  # discard an attempt that cannot be resumed
        with collect_warnings(warnings):
            run = _simulate_job(job, recipe, resume, stopped)
        if not run.summary["stopped"]:
            shutil.rmtree(folder.path / CHECKPOINTS_DIR, ignore_errors=True)  # large, and no longer needed
        summary = add_identity(job, to_json_values(run.summary))
        if plugins.split_function_spec(recipe.algorithm):  # the analysis must not import the function to learn its name
            summary["algorithm_name"] = make_algorithm(recipe.algorithm).name
        row["summary"] = summary
    except FolderInUse as in_use:
        return {**failed_row(job, str(in_use)), "is_busy": True}
    except P2pflError as failure:
        row = failed_row(job, str(failure), reason_code_of(failure))
    except (Exception, SystemExit) as failure:  # an error, for example in user code, fails only this run
        row = failed_row(job, f"{type(failure).__name__}: {failure}")
    if written := row["summary"] or folder.summary_or_empty():
        with suppress(OSError):  # the run has reported that its folder is not writable
            folder.write_summary(add_identity(job, written))
    if warnings:
        row["warnings"] = warnings
    return row


def _simulate_job(job: SweepJob, recipe: Recipe, resume: bool, stopped: Callable[[], bool] | None) -> "SimulatedRun":
    """Simulate a job, and record the files that the user's code opens."""
    from p2pfl.simulation.simulate import simulate

    folder = Path(job.folder)
    arguments: dict[str, Any] = {"save_models": False, "track": job.track, **job.objects}
    arguments.update(out=folder, resume=resume, progress=False)
    if job.has_seed:
        arguments["seed"] = recipe.seed
    if job.observed is None:
        return simulate(recipe, stopped=stopped, **arguments)
    recorder = InputRecorder(folder, job.observed)
    out = folder.parent if recipe.averages_models else folder.parent.parent
    opened_earlier = _opened_earlier.setdefault((out.absolute(), str(job.identity)), set())

    def save_and_poll() -> bool:
        recorder.save_new_files()
        return stopped is not None and stopped()

    with recorder.record(opened_earlier), ExitStack() as watching:
        if _has_unhashed_results(job):
            watching.enter_context(watch_calls())
            arguments["progress"] = partial(_watch_last_round, watching)
        run = simulate(recipe, stopped=save_and_poll, **arguments)
        if function := model_function(job):
            data = run.problem.data
            call = ModelCall(job.model_key, tuple(data.input_shape), int(data.outputs), recipe.seed_for("init"))
            recorder.add_model(function, call)
    return run


def _watch_last_round(watching: ExitStack, progress: "SimulationProgress") -> None:
    """Pause the slow `watch_calls` until the last round, in which every metric is evaluated."""
    watching.close()
    if progress.round == progress.rounds - 1:
        watching.enter_context(watch_calls())


def _has_unhashed_results(job: SweepJob) -> bool:
    """Return whether a job has user code besides its data and model, such as a loss or a topology function."""
    functions = set(job.functions) - {job.settings.get("data"), job.settings.get("model")}
    objects = [job.objects.get(name) for name in ("metrics", "schedule")]
    return bool(functions) or any(objects) or callable(job.objects.get("clients"))


def failed_row(job: SweepJob, error: str, reason_code: EndReason = "other error") -> Row:
    """Return the row of a job that has no result."""
    return {"folder": job.folder, "error": error, "summary": None, "reason_code": reason_code}


def _can_resume(job: SweepJob, recipe: Recipe) -> bool:
    """Return whether a run's folder contains a checkpoint with rounds left to run.

    A run that completed all rounds but lost its summary cannot be resumed.
    """
    folder = Path(job.folder)
    if job.unidentified or not _has_same_inputs(job, RunFolder(folder).summary_or_empty()):
        return False
    try:
        checkpoint = read_checkpoint_metadata(checkpoints.checkpoint_path(folder))
    except ModelError:
        return False
    return checkpoint.round < (int(checkpoint.settings["rounds"]) if recipe.duration_s else recipe.rounds)


def to_json_values(summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's summary as plain JSON values, exactly as it would be read back from its file."""
    return msgspec.json.decode(to_json(summary), type=dict[str, Any])
