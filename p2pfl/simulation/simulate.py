"""Implements `simulate`, which runs a recipe and its baselines on this machine and supports resuming."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import torch
from torch import nn

from p2pfl.averaging.method import CustomComponent
from p2pfl.data.lazy_examples import stop_loader_workers
from p2pfl.data.sources.builtin import is_builtin_data
from p2pfl.data.sources.fields import check_read_options
from p2pfl.data.sources.frames import with_frames_as_files
from p2pfl.data.sources.load import check_default_model, mixed_writers
from p2pfl.data.tables.summary import summarize_table
from p2pfl.errors import RecipeError, UsageError
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.learning.decision import describe_decision
from p2pfl.learning.learner import DatasetLike, Loss, ScheduleFactory
from p2pfl.learning.models.named import Builder
from p2pfl.learning.modules import check_single_optimizer
from p2pfl.learning.training.custom_metrics import MetricFunctions, load_custom_metrics
from p2pfl.learning.training.default_lr import describe_lowered_lr, table_shape
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
)
from p2pfl.printable import format_names
from p2pfl.recipe.auto import AUTOMATIC_SETTINGS, describe_choices, explicit_settings, is_auto
from p2pfl.recipe.from_settings import build_run_recipe, check_attackers, recipe_to_settings
from p2pfl.recipe.read_options import AUTO_OPTIONS, read_options
from p2pfl.recipe.recipe import AVERAGED_STATISTICS_NOTE, Recipe, RecipeWithDefaultClip, with_default_lr
from p2pfl.recipe.toml import (
    Sweep,
    is_sweep_file,
    read_recipe,
    read_sweep,
    without_default_seed,
)
from p2pfl.recipe.topology_files import TopologyLike, as_topology, with_peer_count
from p2pfl.recipe.unused import given_settings
from p2pfl.recipe.user_code.fresh_state import StateMark, isolated, seeded_run, watch
from p2pfl.recipe.user_code.loading import register_custom_functions, unload_modified_files
from p2pfl.recipe.user_code.objects import register_object
from p2pfl.runtime.signals import handle_interrupts
from p2pfl.runtime.thread_limits import limit_threads
from p2pfl.setting_references import PYTHON
from p2pfl.simulation.baselines import BASELINE_NAMES, attach_baselines, build_baseline_problem
from p2pfl.simulation.engines import select_engine
from p2pfl.simulation.event.duration import with_rounds_for_duration
from p2pfl.simulation.identity.run import identify
from p2pfl.simulation.results.progress import SimulationProgress, progress_callback
from p2pfl.simulation.results.record import SimulationRecorder
from p2pfl.simulation.results.simulated_run import SimulatedRun, write_each
from p2pfl.simulation.results.warning_output import WarningOutput
from p2pfl.simulation.setup.arguments import split_arguments, warn_unused, with_named_data
from p2pfl.simulation.setup.baseline_checks import check_references
from p2pfl.simulation.setup.engine_interface import Engine
from p2pfl.simulation.setup.noise_seed import may_seed_noise
from p2pfl.simulation.setup.problem import OWN, Problem
from p2pfl.simulation.setup.resolve import resolve
from p2pfl.simulation.setup.stated_settings import RecipeSource, is_set, saved_defaults
from p2pfl.simulation.setup.unused_settings import simulation_facts
from p2pfl.simulation.single_run import SimulationOptions, load_run_missing_baselines, run_problem
from p2pfl.simulation.state.checkpoints import stored_reading_version
from p2pfl.specs import plugins
from p2pfl.specs.arguments import COLLECTION, FLAG, FUNCTION, PATH, STRING, instance_of, with_method
from p2pfl.storage.run_layout import BASELINES_DIR, RECIPE_FILE
from p2pfl.storage.run_lock import lock_run_folder
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.trackers.resolve import resolve_tracker
from p2pfl.telemetry.trackers.tracker import Tracker
from p2pfl.types import Setting

if TYPE_CHECKING:
    import pandas as pd

_STOPPING_MESSAGE = "stopping after this round and saving progress (press Ctrl-C again to quit immediately)"


@isolated()
@PYTHON.entry_point
def simulate(
    recipe: Recipe | Mapping[str, Any] | str | Path | None = None,
    *,
    out: str | Path | None = None,
    model: nn.Module | Builder | str | None = None,
    train: "DatasetLike | str | Path | pd.DataFrame | None" = None,
    test: DatasetLike | None = None,
    clients: Any = None,
    loss: Loss | str | None = None,
    topology: TopologyLike | Callable[..., TopologyLike] | None = None,
    engine: Engine | str | None = None,
    address: str | None = None,
    metrics: MetricFunctions | None = None,
    track: str | Tracker | None = None,
    references: Sequence[str] | None = None,
    resume: bool = False,
    progress: Callable[[SimulationProgress], None] | bool | None = None,
    say: Callable[[str], None] | None = None,
    save_models: bool | None = None,
    stopped: Callable[[], bool] | None = None,
    schedule: ScheduleFactory | None = None,
    **settings: Any,
) -> SimulatedRun:
    """Simulate decentralized training of an entire network on this machine, using the same code as live peers.

    In the main thread, if `out` is set, the first Ctrl-C stops the run after the current round and saves its progress.
    A second Ctrl-C stops it immediately. Without `out`, the first Ctrl-C stops it immediately.

    Args:
        recipe: The settings, in any form that `sweep` accepts as its `base`. A mapping may contain objects, such as
            `model`, `train` and `topology`. If the .toml file of a sweep lists several values of a setting, select one
            with a keyword argument. If None, the defaults are used.
        out: The folder for the run's files. If None, nothing is written.
        model: A module whose weights all peers start from, a function that builds a module, or a model name.
        train: Custom training data to use instead of the recipe's dataset, in any form that `Peer` accepts. A name, a
            path or a pandas DataFrame is the same as the setting `data`.
        test: Custom test data, in any form that `Peer` accepts.
        clients: Your own clients, each of which becomes a named peer. This is a list or dict of `Client` objects,
            Datasets, (inputs, targets) pairs, files, DataFrames or lists of indices, a key of the data such as
            "writer_id", a partitioning function, or a partitioner of Flower Datasets. See the manual page "Simulate
            your own clients".
        loss: A function (outputs, targets) -> scalar mean, or a loss name. By default, the loss is chosen from the
            targets.
        topology: A name, a file, a networkx graph, a matrix, a p2pfl object, or a function that returns a topology.
            The function can ask for the number of peers, the clients' label counts, or each round's models.
        engine: The name of a simulation engine, or a custom engine.
        address: The address of the cluster for the Ray engine. By default, a local cluster is started.
        metrics: Custom metric functions, each of which adds a column to the run's tables. See `custom_metrics`.
        track: A tracker that receives the metrics of each round: tensorboard:DIR, or a custom function. See
            the manual page "Track metrics".
        references: The baselines ("alone", "pooled" or "fedavg") to run afterward and add to the summary. The default
            is none, or those that a sweep's file lists.
        resume: Whether to resume from the last checkpoint in `out`. If `recipe` is None, the recipe saved there is
            used.
        progress: A callback that is called after every round, or a bool that turns live training curves on or off. With
            None, curves are shown in notebooks.
        say: A callback that receives status messages and warnings, such as which engine was selected and why.
            Without it, warnings and notes about the data go to the logger "p2pfl", which prints them by default.
        save_models: Whether to save each peer's model. With None, they are saved for up to 16 peers. The average model
            is always saved.
        stopped: A callback that is polled after every round. If it returns True, the run saves its progress and stops.
        schedule: A function that creates a learning rate scheduler, as in `Peer`. It requires a function as the
            `optimizer` setting.
        settings: Settings that override the recipe, such as `topology="torus", peers=64`. The algorithm, compressor,
            optimizer and robust rule may also be custom objects, or functions that create them. None selects the
            default, or the value in the recipe's file.

    Raises:
        RecipeError, DataError, ModelError, TopologyError, UsageError: An argument or setting is invalid.
        TrainingError: Training has diverged.
    """
    (PATH | with_method("a dict", "keys") | instance_of("a Recipe", Recipe, Sweep)).check(recipe=recipe)
    keywords = {"model": model, "train": train, "test": test, "clients": clients, "loss": loss, "topology": topology}
    keywords |= {"engine": engine, "metrics": metrics, "track": track, "save_models": save_models, "schedule": schedule}
    keywords |= {"references": references}
    recipe, given = _combine_arguments(recipe, keywords, settings)
    model, train, test, clients, loss, topology, engine, metrics, track, save_models, schedule, references = (
        given.pop(name, None) for name in keywords
    )

    FUNCTION.check(say=say, stopped=stopped, schedule=schedule)
    FLAG.check(resume=resume, save_models=save_models)
    PATH.check(out=out)
    (FUNCTION | STRING).check(loss=loss, track=track)
    (FUNCTION | FLAG).check(progress=progress)
    (FUNCTION | STRING | COLLECTION).check(metrics=metrics)
    (STRING | with_method("an Engine", "objection")).check(engine=engine)
    references = _baseline_names(references)
    model = str(model) if isinstance(model, Path) else model
    folder = Path(out) if out is not None else None

    # Separate the settings, which form the recipe, from the Python objects.
    watch([model, train, test, clients, loss, topology, metrics, schedule, given])
    watch(recipe if isinstance(recipe, Mapping) else None)
    inputs = {"train": train, "test": test, "clients": clients, "schedule": schedule, "model": model}
    inputs |= {"topology": topology, "engine": engine, "metrics": metrics, "loss": loss}
    settings, objects = _split_inputs(recipe, given, inputs)
    if isinstance(objects.get("topology"), Topology | Schedule) and not resume and not is_set("peers", recipe):
        settings.setdefault("peers", objects["topology"].nodes)
    full_recipe = _resumed_recipe(recipe, settings, folder) if resume else _new_recipe(recipe, settings, objects)
    _check_unused(full_recipe, settings, objects.get("train"), address)
    check_references(full_recipe, references)
    if save_models and folder is None:
        warn_unused("save_models", "there is no output folder. Pass one as out")

    with seeded_run(full_recipe.seed, full_recipe.seed_for("data")):
        with limit_threads():
            problem = resolve_with_objects(full_recipe, objects, folder if resume else None)
        problem = _complete_problem(problem, full_recipe, settings, objects)
        if resume and folder is not None and (folder / RECIPE_FILE).exists():
            has_seed = may_seed_noise({}, folder)  # the noise stays as secret as it was at the start
        else:
            has_seed = may_seed_noise({**settings, **objects}, recipe)
        problem = replace(problem, has_secret_noise=_uses_private_noise(problem) and not has_seed)

        options = SimulationOptions(
            folder, resume, None, say, save_models, stopped, objects.get("engine"), address, warnings=WarningOutput(say)
        )
        _show_setup(full_recipe, problem, options)
        facts = simulation_facts(problem, has_module=isinstance(model, nn.Module))
        facts = replace(facts, has_other_rounds=problem.recipe.rounds != full_recipe.rounds)
        typed = _typed_settings(recipe, settings)
        options = replace(options, given=given_settings(msgspec.structs.asdict(full_recipe), typed), facts=facts)
        return _run_with_baselines(problem, options, references, progress, track)


def _split_inputs(
    recipe: object, settings: Mapping[str, Any], inputs: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the settings with the inputs that a recipe can name, and the other inputs, which are Python objects."""
    settings, train = with_named_data(settings, inputs["train"], inputs["test"])
    settings, clients = with_clients(recipe, settings, inputs["clients"])
    topology = inputs["topology"]
    if callable(topology):
        settings["topology"] = topology
        topology = None
    elif topology is not None:
        topology = as_topology(topology)
    objects = {}
    for name, value in {**inputs, "train": train, "clients": clients, "topology": topology}.items():
        if isinstance(value, str):
            settings[name] = value
        elif value is not None:
            objects[name] = value
    check_single_optimizer(settings.get("optimizer"))
    return settings, objects


def _typed_settings(recipe: object, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that the caller has written in Python, and not in a file or a `Recipe`."""
    return {**recipe, **settings} if isinstance(recipe, Mapping) else dict(settings)


def _uses_private_noise(problem: Problem) -> bool:
    """Return whether a simulation adds privacy noise to training on the user's own data."""
    return problem.recipe.privacy is not None and (bool(problem.files) or not is_builtin_data(problem.data))


def _new_recipe(recipe: RecipeSource, settings: Mapping[str, Any], objects: Mapping[str, Any]) -> Recipe:
    """Return the recipe of a new run. If no argument gives a model, check that the default suits the data."""
    merged = merge_recipe(recipe, settings)
    has_model = "model" in settings or "model" in objects or isinstance(recipe, Recipe)
    if not has_model and "train" not in objects:
        file = Path(recipe) if isinstance(recipe, str | Path) else None
        check_default_model(_typed_settings(recipe, settings), file)
    return merged


def _resumed_recipe(recipe: RecipeSource, settings: Mapping[str, Any], folder: Path | None) -> Recipe:
    """Return the recipe of a resumed run, which is the saved one unless the caller gives another."""
    if recipe is None:
        merged = merge_recipe(_read_saved_recipe(folder), settings)
    else:
        merged = merge_recipe(recipe, {**saved_defaults(recipe, settings, folder), **settings})
    return _with_saved_choices(merged, _read_saved_recipe(folder)) if is_auto(merged.model) else merged


def _complete_problem(
    problem: Problem, requested: Recipe, settings: Mapping[str, Any], objects: Mapping[str, Any]
) -> Problem:
    """Add the rounds for a duration, the metrics, the scheduler and the identity, and check that they are usable."""
    if requested.duration_s:
        select_engine(problem)  # raises if the event engine cannot run the problem
        problem = with_rounds_for_duration(problem)
    if settings.get("buffers") == "refuse":  # a recipe cannot tell this request from its default
        requested.model_layout(problem.build())
    metrics = (*load_custom_metrics(requested.metrics), *load_custom_metrics(objects.get("metrics")))
    identity = identify(requested, objects)
    problem = replace(problem, metrics=metrics, scheduler=objects.get("schedule"), identity=identity)
    _check_scheduler(problem)
    return problem


def _show_setup(requested: Recipe, problem: Problem, options: SimulationOptions) -> None:
    """Report the whole setup if the caller takes status messages, or else only the notes on the data."""
    if options.log is not None:
        _report_setup(requested, problem, options.log)
    else:
        for note in problem.data.notes:
            options.warnings.show(note)


def _combine_arguments(
    recipe: Recipe | Sweep | Mapping[str, Any] | str | Path | None,
    keywords: Mapping[str, Any],
    settings: Mapping[str, Any],
) -> tuple[RecipeSource, dict[str, Any]]:
    """Move the objects in `recipe` to the keyword arguments, which take precedence. Return both, without any None.

    Args:
        keywords: The arguments that `simulate` declares.
        settings: Its other keyword arguments, for which None removes the recipe's value, as it does in `sweep`.
    """
    given = {key: value for key, value in with_frames_as_files({**keywords, **settings}).items() if value is not None}
    unset = dict.fromkeys(settings.keys() - given.keys())
    if isinstance(recipe, str | Path) and is_sweep_file(Path(recipe)):
        recipe = read_sweep(Path(recipe))
    if isinstance(recipe, Sweep):
        return _select_run(recipe, given), {"references": recipe.references, **given}
    if isinstance(recipe, Recipe) and (unset or _has_objects(recipe)):
        recipe = without_default_seed(recipe)
    if not isinstance(recipe, Mapping):
        return recipe, given
    recipe, arguments = split_arguments(with_frames_as_files({**recipe, **unset}))
    return recipe, arguments | given


def _has_objects(recipe: Recipe) -> bool:
    """Return whether a recipe holds its data itself, such as a DataFrame, instead of naming it."""
    return not (isinstance(recipe.data, str) and isinstance(recipe.clients, str))


def _select_run(sweep: Sweep, given: Collection[str]) -> dict[str, Any]:
    """Return the settings of a sweep that are not `given`, or raise `RecipeError` if one has several values."""
    axes = {key: values for key, values in sweep.grid.items() if key not in given}
    if varied := [key for key, values in axes.items() if len(values) > 1]:
        raise RecipeError(
            f"the recipe lists several values of {format_names(varied, conjunction='and')}, but a single run needs a "
            f"single value. Select one, as in {varied[0]}={axes[varied[0]][0]!r}, or use p2pfl.sweep to run them all."
        )
    return {**sweep.base, **{key: values[0] for key, values in axes.items()}}


def _baseline_names(references: Sequence[str] | None) -> list[str]:
    names = list(dict.fromkeys(STRING.to_tuple("references", references)))
    if unknown := [name for name in names if name not in BASELINE_NAMES]:
        raise UsageError(f"unknown baseline {unknown[0]!r} in references. Choose from: {', '.join(BASELINE_NAMES)}.")
    return names


def _run_with_baselines(
    problem: Problem,
    options: SimulationOptions,
    references: list[str],
    progress: Callable[[SimulationProgress], None] | bool | None,
    track: str | Tracker | None,
) -> SimulatedRun:
    """Lock the output folder, and run the problem and then its baselines."""
    folder = options.folder
    records: list[SimulationRecorder] = []
    # A caller that passes `stopped` handles Ctrl-C itself. Without a folder, Ctrl-C must raise, or a script would
    # mistake a partial run for a complete one.
    interrupt_handler = (
        nullcontext()
        if options.stopped is not None or folder is None
        else handle_interrupts(partial(_stop_runs, records), options.log, _STOPPING_MESSAGE)
    )
    with lock_run_folder(folder), limit_threads(), ExitStack() as on_exit:
        on_exit.callback(stop_loader_workers, problem.data.train, problem.data.test)
        if folder is not None and not options.resume and RunFolder(folder).has_run:
            raise UsageError(
                f"{folder} already contains a run. Choose another output folder with --out, or add --resume to "
                "continue that run."
            )
        options = replace(options, tracker=None if track is None else resolve_tracker(track))
        with interrupt_handler, progress_callback(progress, problem.peers) as on_round:
            options = replace(options, progress=on_round)
            after_setup = StateMark()
            run = load_run_missing_baselines(problem, options, records, references)
            run = run or run_problem(problem, options, records)
            baselines = {}
            if not records[0].stopped:
                baselines = _run_baselines(problem, references, options, records, run.summary, after_setup)
        return attach_baselines(run, baselines)


def with_clients(recipe: object, settings: Mapping[str, Any], clients: Any) -> tuple[dict[str, Any], Any]:
    """Return the settings with the `clients` that a recipe can name, and the clients if it cannot (or else None)."""
    if not isinstance(settings.get("split", ""), str):
        raise UsageError("split takes the name of a built-in split. Pass your own partition as clients=.")
    if clients is None and isinstance(recipe, Mapping):
        clients = recipe.get("clients")
    if callable(clients) or isinstance(clients, str | Path):
        return {**settings, "clients": register_object(clients) if callable(clients) else str(clients)}, None
    return {**settings, **({} if clients is None else {"clients": OWN})}, clients


def merge_recipe(
    recipe: Recipe | Mapping[str, Setting | CustomComponent] | str | Path | None,
    settings: Mapping[str, Setting | CustomComponent],
) -> Recipe:
    """Build a recipe from a `Recipe`, mapping or file, with `settings` overriding its values.

    Raises:
        RecipeError, UsageError: The file or a setting is invalid.
    """
    has_lr = is_set("lr", recipe, settings)
    has_clip = is_set("clip", recipe, settings)
    if isinstance(recipe, str | Path):
        from_file = recipe_to_settings(read_recipe(Path(recipe)))
        if not is_set("peers", recipe):
            from_file.pop("peers", None)
        recipe = from_file
    if isinstance(recipe, Recipe):
        recipe = recipe_to_settings(recipe)
    if settings.get("steps") and "epochs" in settings:
        raise UsageError("epochs and steps cannot both be set. Specify only one of them.")
    if "epochs" in settings and "steps" not in settings:
        settings = {**settings, "steps": 0}  # otherwise the recipe's steps would override the requested epochs
    merged = {**(recipe or {}), **settings}
    if isinstance(merged.get("device"), torch.device):
        merged["device"] = str(merged["device"])
    if not merged.get("attack"):
        check_attackers(settings)
    unload_modified_files()
    plugins.forget_components()
    built = build_run_recipe(register_custom_functions(with_peer_count(merged)))
    if has_lr:
        return built
    return with_default_lr(built) if has_clip else RecipeWithDefaultClip(**msgspec.structs.asdict(built))


def _with_saved_choices(recipe: Recipe, saved: Recipe) -> Recipe:
    """Resolve `auto` as the saved run did, so that a resumed run keeps its choices."""
    explicit = explicit_settings(msgspec.structs.asdict(recipe)).keys() - {"model", *AUTO_OPTIONS}
    names = {"model", *AUTO_OPTIONS, *AUTOMATIC_SETTINGS} - explicit
    return msgspec.structs.replace(recipe, **{name: getattr(saved, name) for name in names})


def _read_saved_recipe(folder: Path | None) -> Recipe:
    if folder is None:
        raise UsageError("resume requires 'out', the folder of the run to resume")
    if not (folder / RECIPE_FILE).exists():
        raise UsageError(f"cannot resume a run from {folder}, because the folder does not contain a {RECIPE_FILE}")
    return read_recipe(folder / RECIPE_FILE)


def resolve_with_objects(recipe: Recipe, objects: Mapping[str, Any], resumed: Path | None) -> Problem:
    """Resolve a recipe with the arguments that are Python objects. The recipe already contains those given by name."""
    if not objects.keys() & {"model", "train"} and OWN in (recipe.model, "" if recipe.clients else recipe.data):
        raise UsageError(
            "this recipe was created with a Python object as its model or data, which a recipe cannot store. Pass "
            "the object again as model= or train=."
        )
    names = ("model", "train", "test", "clients", "loss", "topology")
    version = CURRENT_READING if resumed is None else stored_reading_version(resumed)
    return resolve(recipe, **{name: objects.get(name) for name in names}, reading_version=version)


def _check_unused(recipe: Recipe, settings: Mapping[str, Any], train: object, address: str | None) -> None:
    """Warn about arguments that other arguments leave without effect, or raise `DataError` if that is harmful."""
    if address is not None and recipe.engine != "ray":
        warn_unused("address", "the engine setting is not ray", depth=1)
    if train is None:
        return
    if settings.get("data", OWN) not in (OWN, getattr(train, "name", OWN)):
        warn_unused("data", "train replaces it", depth=1)
    check_read_options(train, read_options(msgspec.structs.asdict(recipe)))


def _check_scheduler(problem: Problem) -> None:
    recipe = problem.recipe
    if problem.scheduler and (recipe.optimizer_config.optimizer.own is None or recipe.lr_schedule != "constant"):
        raise UsageError(
            "schedule= needs a function as optimizer=, such as torch.optim.Adam, and cannot be combined with "
            "lr_schedule=."
        )


def _report_setup(requested: Recipe, problem: Problem, say: Callable[[str], None]) -> None:
    """Report the settings that `auto` chose, and how the data was read and split."""
    if is_auto(requested.model):
        say(describe_choices(recipe_to_settings(problem.recipe)))
    elif problem.recipe.clip != requested.clip:
        say(f"note: this table gets the clipping norm {problem.recipe.clip:g} and learning rate {problem.recipe.lr:g}.")
    elif problem.recipe.lr < requested.lr and (table := table_shape(problem.data)):
        say(f"note: {describe_lowered_lr(problem.recipe.lr, table)}")
    if problem.recipe.buffers != requested.buffers:
        say(f"note: {AVERAGED_STATISTICS_NOTE}")
    if problem.recipe.clients and problem.peers > 1:
        sizes = [f"{name} ({count:,})" for name, count in zip(problem.names, problem.counts.tolist(), strict=True)]
        summary = f"{problem.peers} clients (training samples): {format_names(sizes)}"
        if problem.own_tests:
            summary += f"; {len(problem.own_tests)} with their own test data"
        if problem.test is None:
            summary += "; there is no test data, so no scores are reported"
        say(summary)
    if problem.recipe.has_server and problem.recipe.weighting == "peers" and np.ptp(problem.counts) > 1:
        say("note: the server weights all clients equally. To weight them by their samples, add --weighting examples.")
    for title, text in summarize_table(problem.data):
        say(f"{title}: {text}" if title else text)
    if rule := describe_decision(problem.data.labels, problem.decision_weights):
        say(f"note: {rule}")
    if problem.data.preparation.get("kind") != "table":  # a table's summary already includes the notes
        for note in problem.data.notes:
            say(f"note: {note}")
    if not problem.recipe.clients:
        writers_note = mixed_writers(problem.data, problem.peers, requested.alpha or None)
        if writers_note:
            say(f"note: {writers_note}")


def _stop_runs(records: Sequence[SimulationRecorder]) -> bool:
    """Ask the runs to stop after the current round. Return False if none has started, or if they were already asked."""
    if not records or records[-1].stopped:
        return False
    for record in records:
        record.stop()
    return True


def _run_baselines(
    problem: Problem,
    names: Sequence[str],
    options: SimulationOptions,
    records: list[SimulationRecorder],
    summary: Mapping[str, Any],
    after_setup: StateMark,
) -> dict[str, SimulatedRun]:
    """Run the baselines that the main run's `summary` lacks, until one is stopped, and return the finished ones.

    Args:
        after_setup: The state of the user's code before the main run, from which each baseline starts.
    """
    runs: dict[str, SimulatedRun] = {}
    for name in names:
        if options.resume and summary.get(name):
            continue  # this baseline has already been run
        folder = options.folder / BASELINES_DIR / name if options.folder is not None else None
        baseline_options = replace(options, folder=folder, resume=False, save_models=False, engine=None, baseline=name)
        with lock_run_folder(folder):
            if folder is not None:
                RunFolder(folder).clear()
            after_setup.restore()
            run = run_problem(build_baseline_problem(problem, name), baseline_options, records)
        if run.summary["stopped"]:
            if options.log is not None and options.folder is not None:
                options.log(
                    f"the baseline '{name}' was stopped before it finished. To run it again, resume with the same "
                    "references."
                )
            break
        runs[name] = run
        if name == "alone" and options.folder is not None:
            write_each(run, options.save_models, run.outcome, RunFolder(options.folder).local_baseline_file)
    return runs
