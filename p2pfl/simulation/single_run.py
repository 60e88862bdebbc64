"""Runs a single simulation from the start or from a checkpoint, and writes its output files."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import numpy as np
import torch
from msgspec import structs
from torch import nn

from p2pfl.budget.module_origin import module_provenance, record_training_data
from p2pfl.data.partition import union_of_partitions
from p2pfl.data.sources.builtin import is_builtin_data
from p2pfl.data.sources.seen_rows import record_split
from p2pfl.errors import FastPathMismatch, TrainingError, UsageError
from p2pfl.learning.devices import DeviceChoice, explain_device_errors
from p2pfl.learning.models.pretrained import hub_revision
from p2pfl.printable import pluralize
from p2pfl.recipe.from_settings import build_recorded_recipe
from p2pfl.recipe.recipe import learning_rate_increase_warning
from p2pfl.recipe.saved_rounds import parse_keep_setting
from p2pfl.recipe.settings.conditions import RunFacts
from p2pfl.recipe.unused import describe_unused, find_unused
from p2pfl.recipe.user_code.fresh_state import StateMark
from p2pfl.simulation.baselines import drop_incomplete_baselines
from p2pfl.simulation.early_stopping import run_supervised
from p2pfl.simulation.engines import describe_engine_reason, is_built_in_engine, select_engine
from p2pfl.simulation.event.engine import EventEngine
from p2pfl.simulation.results.final_evaluation import check_final_models, score_final_models
from p2pfl.simulation.results.final_scores import adapt_to_local_data, collect_final_scores
from p2pfl.simulation.results.model_snapshots import ModelSnapshotWriter
from p2pfl.simulation.results.outcome import describe_end, with_files, with_models, with_progress
from p2pfl.simulation.results.progress import SimulationProgress
from p2pfl.simulation.results.record import SimulationRecorder
from p2pfl.simulation.results.run_warnings import state_warnings, warn_after_training, warn_before_training
from p2pfl.simulation.results.simulated_run import SimulatedRun, each_is_written, write_models
from p2pfl.simulation.results.summary import (
    RunContext,
    adaptation_entries,
    build_failure_summary,
    build_summary,
    with_new_end,
)
from p2pfl.simulation.results.warning_output import WarningOutput, is_in_sweep
from p2pfl.simulation.setup.engine_interface import Engine, FinalState, InitialState
from p2pfl.simulation.setup.memory import check_models_fit
from p2pfl.simulation.setup.pooled import with_pooled_steps
from p2pfl.simulation.setup.problem import OWN, Problem
from p2pfl.simulation.setup.round_topologies import is_adaptive
from p2pfl.simulation.state import checkpoints
from p2pfl.simulation.state.function_memory import unpack_memories, unsaved_state, without_memories
from p2pfl.simulation.state.resuming import churn_resume_error, emitted_event_count, read_replay_position
from p2pfl.simulation.training.state_trial import find_hidden_state
from p2pfl.specs import is_function_reference
from p2pfl.storage.files.permissions import open_private
from p2pfl.storage.models.model_files import constant_buffers, read_checkpoint_metadata
from p2pfl.storage.models.training_records import TrainingRecord
from p2pfl.storage.run_layout import EVENTS_FILE
from p2pfl.telemetry.run_folder.endings import reason_code_of
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.outcome import Outcome, early_end, with_end
from p2pfl.telemetry.run_folder.outcome_from_folder import model_files
from p2pfl.telemetry.run_folder.outcome_from_summary import read_outcome
from p2pfl.telemetry.trackers.tracker import Tracker
from p2pfl.vectors.layout import ModelLayout, load_constants

_MAX_LOGGED_PEER_ROUNDS = (
    50_000  # maximum peers × rounds for which events.jsonl records every event (100 bytes or more each)
)


@dataclass(frozen=True)
class SimulationOptions:
    """The options for executing a simulation, such as its output folder, callbacks and engine."""

    folder: Path | None
    resume: bool
    progress: Callable[[SimulationProgress], None] | None
    log: Callable[[str], None] | None
    save_models: bool | None
    stopped: Callable[[], bool] | None
    engine: Engine | None
    address: str | None
    tracker: Tracker | None = None
    baseline: str = ""
    warnings: WarningOutput = field(default_factory=WarningOutput)
    given: Sequence[str] = ()  # see `given_settings`
    facts: RunFacts = field(default_factory=RunFacts)


@explain_device_errors()
def run_problem(problem: Problem, options: SimulationOptions, records: list[SimulationRecorder]) -> SimulatedRun:
    """Run one simulation from the start or from its checkpoint, and write its output files.

    The caller must hold the lock on the output folder. If a fast training path differs from the reference step, the
    run restarts from its first round without fast paths.

    Args:
        records: A list to which the run's recorder is appended at the start, so that the caller can stop the run.

    Raises:
        UsageError: The engine cannot run the problem, the folder is not writable, or there is nothing to resume.
        TrainingError: Training has diverged.
    """
    if options.resume and options.folder is not None:
        problem = replace(problem, fast_path_mismatch=checkpoints.read_mismatch(options.folder))
    start = StateMark()
    try:
        return _run_once(problem, options, records)
    except FastPathMismatch as mismatch:
        problem = replace(problem, fast_path_mismatch=f"the run was restarted, because {mismatch}")
    start.restore()
    if records.pop().stopped:
        options = replace(options, stopped=lambda: True)
    if options.folder is not None:
        try:
            if options.resume:
                _keep_copy(options.folder)
            checkpoints.checkpoint_path(options.folder).unlink(missing_ok=True)
            RunFolder(options.folder).clear()
        except OSError as error:
            raise _unwritable_folder_error(options.folder, error) from error
    return _run_once(problem, replace(options, resume=False), records)


def _keep_copy(folder: Path) -> None:
    """Archive the stored rounds of a resumed run, which a restart replaces."""
    files = [path for path in folder.rglob("*") if path.is_file() and path.suffix not in (".zip", ".lock")]
    with (
        open(folder / "before-restart.zip", "wb", opener=open_private) as file,
        ZipFile(file, "w", strict_timestamps=False) as archive,
    ):
        for path in files:
            if not path.name.startswith("."):
                archive.write(path, path.relative_to(folder))


def _run_once(problem: Problem, options: SimulationOptions, records: list[SimulationRecorder]) -> SimulatedRun:
    layout = problem.recipe.model_layout(module := problem.build())
    if options.engine is not None and not is_built_in_engine(options.engine):
        layout = layout.whole or layout  # a custom engine's vectors include the frozen parameters
    begin, steps, previous_summary = _load_starting_state(problem, options, layout)
    if revision := hub_revision(module):
        problem = replace(problem, revision=revision)
    del module
    if begin.round:
        problem = _with_frozen_parameters(problem, layout)
    problem, record_warnings = _with_training_record(problem, options)
    hidden = find_hidden_state(problem)
    problem = replace(
        problem, memories=unpack_memories(begin.memory), shared_state=hidden.shared, model_state=hidden.in_model
    )
    if not options.baseline:
        record_warnings += state_warnings(problem, hidden, unsaved_state(begin.memory))
    begin = replace(begin, memory=without_memories(begin.memory))
    record = _create_recorder(problem, options, layout)
    record.unsaved_state = hidden.in_model
    for warning in record_warnings:
        record.warn(warning)
    if begin.round and options.folder is not None:
        _warn_if_learning_rate_rises(options.folder, record, begin.round)
    log_all_events = options.folder is not None and problem.peers * problem.recipe.rounds <= _MAX_LOGGED_PEER_ROUNDS
    engine, name, engine_reason = _choose_engine(problem, options, record if log_all_events else None)
    if name == "ray":  # otherwise, scoring and fine-tuning would open a GPU
        problem.keep_on_cpu()
    if name == "event" or (name == "matrix" and problem.choose_device().type == "cpu"):
        check_models_fit(problem, layout)
    position = read_replay_position(begin.memory, problem.recipe.rounds)
    is_replay = isinstance(engine, EventEngine) and position is not None and position.event_count > 0
    if is_replay:
        previous_summary = _without_replayed_failures(previous_summary)
        if options.log is not None:
            options.log(f"replaying the simulated events up to the end of round {begin.round}, without training")
    _create_folder(options.folder)
    records.append(record)
    if options.folder is not None and begin.round and not previous_summary.get("alone"):
        _delete_local_only_models(options.folder, problem)
    try:
        if options.folder is not None and not options.resume:
            checkpoints.write_mismatch(options.folder, problem.fast_path_mismatch)
        record.open(begin.round, steps, emitted_event_count(begin.memory) if is_replay else None)
    except OSError as error:
        raise _unwritable_folder_error(options.folder, error) from error
    if name == "event" and options.folder is not None and not log_all_events:
        record.warn(
            f"{EVENTS_FILE} records only the start and end of this run, because peers × rounds exceeds "
            f"{_MAX_LOGGED_PEER_ROUNDS:,} and the file would be too large"
        )
    recipe = problem.recipe
    if name in ("matrix", "event") and recipe.device != "cpu" and not options.baseline:
        _report_device(problem, options, record)
    unused = {} if options.baseline else find_unused(recipe, options.given, replace(options.facts, engine=name))
    for warning in () if is_in_sweep() else describe_unused(unused):
        record.warn(warning)
    warn_before_training(problem, record)
    unused_reasons = {setting: condition.reason for setting, condition in unused.items()}
    context = RunContext(layout, name, engine_reason, previous_summary, unused_reasons)
    ending = _train(engine, record, begin, context)
    if options.log is not None and not options.baseline and (note := record.diagnostics_note):
        options.log(note)
    return _finish(record, ending, context, options.save_models)


def _train(engine: Engine, record: SimulationRecorder, begin: InitialState, context: RunContext) -> FinalState:
    """Run the engine and score its final models. If training fails, write a summary before raising the error."""
    problem, layout = record.problem, context.layout
    reason = ""
    try:
        with explain_device_errors():  # so that the summary records the error
            ending = run_supervised(engine, with_pooled_steps(problem), record, begin, layout)
            score_final_models(record, ending, layout)
            check_final_models(record, ending, layout)
        warn_after_training(problem, record, ending, layout)
        reason = "rounds" if ending.round >= problem.recipe.rounds or record.has_converged else "stopped"
    except TrainingError as error:
        if not record.stopped:  # otherwise, the signal may have caused the error, and resuming repeats any other
            failure = early_end(reason_code_of(error), str(error))
            outcome = with_progress(failure, record, begin.round + len(record.rounds))
            outcome = _with_earlier_baselines(outcome, _read_earlier_part(record)[1], context)
            record.write_summary(build_failure_summary(record, context, outcome))
        raise
    finally:
        record.close(reason)
    return ending


def _finish(
    record: SimulationRecorder, ending: FinalState, context: RunContext, save_models: bool | None
) -> SimulatedRun:
    """Adapt and save the final models, and write the summary and the last checkpoint."""
    problem = record.problem
    folder = record.folder
    layout = context.layout
    scores = collect_final_scores(record, ending.epsilon)
    adapted = adapt_to_local_data(record, ending, layout)
    earlier_summary, earlier = _read_earlier_part(record)
    outcome = with_progress(describe_end(record, ending), record, ending.round)
    outcome = _with_earlier_baselines(with_models(outcome, record, scores, adapted), earlier, context)
    summary = {**build_summary(record, ending, context, outcome, scores), **adaptation_entries(problem, adapted)}
    if not record.rounds and earlier.model is not None and earlier.rounds == outcome.rounds:  # nothing was scored again
        outcome = earlier if record.stopped else with_end(earlier, outcome)
        summary = dict(earlier_summary) if record.stopped else with_new_end(earlier_summary, summary)
    run = SimulatedRun(
        problem, summary, ending.vectors, layout, folder, record, {}, adapted.tuned, ending.memory, adapted.personalized
    )
    write_models(run, save_models, outcome)
    if folder is not None and record.models_saved:
        outcome = with_files(outcome, model_files(folder))
    summary["outcome"] = outcome.to_dict()
    record.write_summary(summary)
    # Save the checkpoint last, so that a run with a final checkpoint always has a summary, even if it is killed.
    record.save(ending.round, ending.vectors, ending.memory)
    return run


def _read_earlier_part(record: SimulationRecorder) -> tuple[Mapping[str, Any], Outcome]:
    """Return the summary and the outcome from before a resume. A new run has an empty and an unfinished one."""
    folder = record.folder
    if folder is None or not record.first_round or not (summary := RunFolder(folder).summary_or_empty()):
        return {}, Outcome("unfinished")
    return summary, read_outcome(summary, structs.asdict(record.problem.recipe), model_files(folder))


def _with_earlier_baselines(outcome: Outcome, earlier: Outcome, context: RunContext) -> Outcome:
    """Add the baselines from before a resume that are still complete."""
    baselines = {name: scores for name, scores in earlier.baselines.items() if context.previous.get(name)}
    return structs.replace(outcome, baselines=baselines)


def _warn_if_learning_rate_rises(folder: Path, record: SimulationRecorder, first_round: int) -> None:
    previous_recipe = build_recorded_recipe(read_checkpoint_metadata(checkpoints.checkpoint_path(folder)).settings)
    if warning := learning_rate_increase_warning(previous_recipe, record.problem.recipe, first_round):
        record.warn(warning)


def _without_replayed_failures(summary: dict[str, Any]) -> dict[str, Any]:
    """Remove the failures that a replay counts again. Divergence stays, because it depends on the model values."""
    failures = summary.get("failures", {})
    kept = {reason: count for reason, count in failures.items() if reason in ("exploded", "exploded sum")}
    return {**summary, "failures": kept}


def load_run_missing_baselines(
    problem: Problem, options: SimulationOptions, records: list[SimulationRecorder], references: Sequence[str]
) -> SimulatedRun | None:
    """Load a resumed run that has completed all rounds but lacks some requested baselines, or return None."""
    if not options.resume or options.folder is None or not references:
        return None
    layout = problem.recipe.model_layout(problem.build())
    begin = checkpoints.read(options.folder, problem.recipe, layout, problem.peers, allow_finished=True)
    summary = drop_incomplete_baselines(
        RunFolder(options.folder).summary_or_empty(), options.folder, problem.recipe.rounds
    )
    missing = [name for name in references if not summary.get(name)]
    is_complete = begin.round == problem.recipe.rounds or summary.get("converged")
    if not is_complete or begin.vectors is None or not summary or not missing:
        return None
    checkpoints.check_digests(options.folder, checkpoints.input_digests(problem))
    problem = _with_frozen_parameters(problem, layout)
    record = _create_recorder(problem, options, layout)
    record.first_round = begin.round
    records.append(record)
    if options.log is not None:
        options.log(
            f"the run has already completed its {pluralize(begin.round, 'round')}, so only the missing baselines are "
            f"run: {' and '.join(missing)}"
        )
    return SimulatedRun(problem, summary, begin.vectors, layout, options.folder, record)


def _choose_engine(
    problem: Problem, options: SimulationOptions, event_log: SimulationRecorder | None
) -> tuple[Engine, str, str]:
    """Return the engine, its name and the reason for the choice. `event_log` receives the event engine's events."""
    if options.engine is not None:
        engine = options.engine
        name = type(options.engine).__name__
        reason = "given"
        unsupported_reason = engine.objection(problem)
        if not is_built_in_engine(engine) and (problem.recipe.participation < 1 or is_adaptive(problem.recipe)):
            unsupported_reason = "only the built-in engines support participation and adaptive topologies"
        if unsupported_reason:
            raise UsageError(f"the {name} engine cannot run this simulation: {unsupported_reason}")
    else:
        engine, name, reason = select_engine(
            problem, sink=None if event_log is None else event_log.take, address=options.address
        )
    if options.log is not None and not options.baseline:
        options.log(f"using the {name} engine: {describe_engine_reason(reason)}")
    return engine, name, reason


def _report_device(problem: Problem, options: SimulationOptions, record: SimulationRecorder) -> None:
    """Report the device that trains, and the reason if `auto` cannot use the GPU."""
    if warning := problem.try_device().warning:
        record.warn(warning)
    if options.log is not None:
        device = DeviceChoice(str(problem.choose_device()))
        options.log(f"device: {device.description}")


def _with_training_record(problem: Problem, options: SimulationOptions) -> tuple[Problem, list[str]]:
    """Record the rows and datasets of a run that saves models. Return the problem with that record, and warnings."""
    warnings: list[str] = []
    record, data = TrainingRecord(warnings.append), problem.data
    if options.folder is not None and problem.files:
        for file in problem.files:
            record_split(record, file.train, file.test)
    elif options.folder is not None and not is_builtin_data(data):
        validation = None
        if problem.validation is not None:
            validation = data.train.subset(torch.from_numpy(union_of_partitions(problem.parts))), problem.validation
        record_split(record, data.train, data.test, validation)
    provenance = None
    if options.folder is not None:
        with record.guarded():
            known = record_training_data(problem.data_paths)
            if problem.recipe.model == OWN or is_function_reference(problem.recipe.model):
                known |= module_provenance(problem.build())
            provenance = known if known.runs else None
    return replace(problem, record_ids=record.ids, provenance=provenance), [] if options.baseline else warnings


def _load_starting_state(
    problem: Problem, options: SimulationOptions, layout: ModelLayout
) -> tuple[InitialState, "np.typing.NDArray[np.int64] | None", dict[str, Any]]:
    """Return a run's starting round and models, each peer's completed steps, and the summary so far."""
    if not options.resume or options.folder is None:
        if options.resume:
            raise UsageError("resume requires 'out', the folder of the run to resume")
        return InitialState(0), None, {}
    begin = checkpoints.read(options.folder, problem.recipe, layout, problem.peers)
    if not begin.round:
        return begin, None, {}
    if RunFolder(options.folder).summary_or_empty().get("converged"):
        raise UsageError(
            f"the run in {options.folder} has converged after {pluralize(begin.round, 'round')}. To train longer, "
            "start a new run with a larger stop_after."
        )
    if problem.recipe.churn and read_replay_position(begin.memory, problem.recipe.rounds) is None:
        raise UsageError(churn_resume_error(begin.memory, begin.round))  # fail before modifying any of the run's files
    checkpoints.check_digests(options.folder, checkpoints.input_digests(problem))
    steps, previous_summary = checkpoints.read_totals(options.folder, begin.round, problem.names)
    begin = replace(begin, simulated_s=previous_summary.get("simulated_s") or 0.0)
    if options.engine is not None and begin.vectors is not None:  # a custom engine may write to each row
        begin = replace(begin, vectors=begin.vectors.contiguous())
    return begin, steps, drop_incomplete_baselines(previous_summary, options.folder, problem.recipe.rounds)


def _with_frozen_parameters(problem: Problem, layout: ModelLayout) -> Problem:
    """Return a copy of the problem whose models are built with the layout's frozen parameters and buffers."""
    return (
        replace(
            problem,
            build=partial(_build_with_frozen_parameters, problem.build, {**layout.frozen, **constant_buffers(layout)}),
        )
        if layout.frozen
        else problem
    )


def _build_with_frozen_parameters(build: Callable[[], nn.Module], frozen: Mapping[str, torch.Tensor]) -> nn.Module:
    module = build()
    with torch.no_grad():
        for name, tensor in module.named_parameters():
            if name in frozen:
                tensor.copy_(frozen[name])
    load_constants(module, frozen)
    return module


def _delete_local_only_models(folder: Path, problem: Problem) -> None:
    """Delete the saved local-only baseline models, which were trained for fewer rounds than this run will have."""
    for peer in problem.names:
        with suppress(OSError):
            RunFolder(folder).local_baseline_file(peer).unlink()


def _create_recorder(problem: Problem, options: SimulationOptions, layout: ModelLayout) -> SimulationRecorder:
    log = options.log
    if log is None and not is_in_sweep():  # a sweep would show the note only after the run
        log = options.warnings.show
    return SimulationRecorder(
        problem,
        layout,
        folder=options.folder,
        name=options.baseline,
        progress=options.progress,
        warn=options.warnings.show,
        log=log,
        stopped=options.stopped,
        checkpointed=not options.baseline,
        snapshots=_create_model_saver(problem, options, layout),
        tracker=None if options.baseline else options.tracker,
    )


def _create_model_saver(
    problem: Problem, options: SimulationOptions, layout: ModelLayout
) -> ModelSnapshotWriter | None:
    if options.baseline or not problem.recipe.keep:
        return None
    if options.folder is None:
        raise UsageError(
            f"keep = {problem.recipe.keep} requires an output folder in which to save the models. Specify one with "
            "'out'."
        )
    rounds = parse_keep_setting(problem.recipe.keep, problem.recipe.validation)
    return ModelSnapshotWriter(problem, layout, options.folder, rounds, each_is_written(problem, options.save_models))


def _create_folder(folder: Path | None) -> None:
    try:
        if folder is not None:
            folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise _unwritable_folder_error(folder, error) from error


def _unwritable_folder_error(folder: Path | None, error: OSError) -> UsageError:
    return UsageError(f"cannot write to the folder {folder}: {error.strerror}. Choose another output folder.")
