"""Chooses, fine-tunes and saves the model that a live peer ends its run with, and builds the result.

The functions block, so they are called outside the event loop.
"""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import torch
from torch import nn

from p2pfl.averaging.shares.frozen_weights import complete_vector
from p2pfl.budget.model_files import save_model_source
from p2pfl.budget.module_origin import ModuleOrigin, add_origin, file_origin, join_origins, read_origin, trained_module
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import ModelError, TrainingDiverged, UsageError
from p2pfl.learning.learner import Evaluation
from p2pfl.learning.training.exploded_loss import check_final_model, may_have_exploded
from p2pfl.learning.training.fine_tuning import fine_tune
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.computation import device_lock
from p2pfl.live.driver.driver import RunOutcome
from p2pfl.live.earlier_result import find_earlier_outcome
from p2pfl.live.extension import RunState
from p2pfl.live.result import Result, mark_stopped
from p2pfl.live.state.peer_files import ModelSaveResult, PeerFiles
from p2pfl.protocol.membership.table import display_names
from p2pfl.storage.models.model_files import read_vector
from p2pfl.storage.models.model_metadata import ModelMetadata
from p2pfl.storage.models.replaced_models import keep_replaced_model
from p2pfl.telemetry.run_folder.endings import reason_code_of
from p2pfl.vectors.layout import ModelLayout, Vector


def final_result(run: RunState, outcome: RunOutcome) -> Result:
    """Save the final model unless an earlier call has done so, and return the result of the run."""
    learner = run.driver.learner if run.driver.is_idle else None  # a hanging step keeps the device lock
    with run.save_lock, device_lock(learner):
        run.result = run.result or _build_result(run, outcome)
    return run.result


def save_before_leaving(run: RunState, vector: Vector, metadata: ModelMetadata) -> bool:
    """Save the final model before the peer confirms it to the members, and return whether the user now has it.

    `final_result` saves it again, with the metadata that is known only at the very end.
    """
    files, learner = run.config.output.files, run.driver.learner
    if files is None or learner is None:
        return True  # the model is returned in memory
    with run.save_lock, device_lock(learner):
        if run.result is not None:  # the peer was stopped in the meantime
            return False
        run.saved_early = _write(run, files, vector, learner.layout, metadata)
        return run.saved_early.file is not None


def _origin(run: RunState) -> ModuleOrigin:
    """Return what the run has taught the model. Without a release gate, the ledger does not know the run."""
    if run.gate is not None:
        return ModuleOrigin(run.provenance.current.runs)
    examples = getattr(run.driver.learner, "own_examples", None)
    return ModuleOrigin(datasets=() if examples is None else (examples.origin,))


def _inherited_origin(run: RunState) -> ModuleOrigin:
    """Return what the `init` file or the checkpoint had learned, unless a release gate has adopted its provenance."""
    earlier = run.config.earlier
    if run.gate is not None or earlier is None:
        return ModuleOrigin()
    return file_origin(earlier.file, earlier.metadata)


def model_origin(run: RunState) -> ModuleOrigin:
    """Return everything that the model of a run without a release gate has learned at this peer."""
    origins = [_origin(run), _inherited_origin(run)]
    if (module := trained_module(run.driver.learner)) is not None:
        origins.append(read_origin(module))
    return join_origins(origins)


def _build_result(run: RunState, outcome: RunOutcome) -> Result:
    """Fine-tune if requested, save the final model, and collect everything that the run returns to its caller."""
    peer = run.config
    learner = run.driver.learner
    inherited = _inherited_origin(run)  # saving may replace the file that the run has started from
    vector = _final_vector(run)
    tuned = _fine_tune(run, outcome, vector)
    evaluation: Evaluation | None
    if tuned:
        vector, evaluation = tuned
    else:
        evaluation = _evaluate_if_changed(run)

    # Like the checkpoint, the file records how far the run has come, which includes skipped rounds.
    reached_round = outcome.round if run.core is None or not run.history else run.core.round
    if divergence := _find_divergence(run, outcome, vector, evaluation):
        outcome = replace(outcome, exception=divergence)
        saved_model = _discard_saved_model(run)
    else:
        saved_model = _save(run, vector, reached_round)
    run.model_file = saved_model.file
    for extension in run.extensions.values():
        extension.on_model_saved(vector, outcome)

    # Hand the module back to the caller, marked with the runs that it was trained in.
    module = getattr(learner, "model", None)
    tally = run.counters.totals(run.isolation.mixed_rounds)
    trained = trained_module(learner)
    if trained is not None:
        add_origin(trained, _origin(run))
        add_origin(trained, inherited)
    if isinstance(learner, TorchLearner):
        learner.release_model(restores_device=peer.training.restores_device)

    full_vector = vector
    if learner is not None and vector is not None:
        full_vector = complete_vector(learner.layout, vector)
    participants = [member for member in run.members if member.since is not None]
    final_model = None if run.core is None else run.core.final_model
    error = ""
    if outcome.exception is not None:
        error = str(outcome.exception) or type(outcome.exception).__name__
    has_all_rounds = run.recipe is not None and len(run.history) == run.recipe.rounds
    facts = peer.output.facts()
    result = Result(
        name=peer.name,
        round=outcome.round,
        history=tuple(run.history),
        failures=outcome.failures,
        settings=run.core.settings if run.core is not None else {},
        members=tuple(display_names(participants).values()),
        model=module if isinstance(module, nn.Module) else None,
        vector=full_vector,
        tuned=evaluation,
        file=saved_model.file,
        not_saved=saved_model.error,
        mixed=tally.mixed,
        isolated=run.isolation.ends_isolated or not tally.mixed,
        error=error,
        tally=tally,
        resumed=peer.checkpoint is not None,
        best=run.best,
        share_bytes=run.driver.averaging.exact_share_bytes if run.history else None,
        undelivered=run.isolation.is_undelivered(tally.sent, has_all_rounds),
        budget=_final_budget(run),
        model_round=None if final_model is None else final_model.round,
        stopped=run.driver.reporter.is_stopped,
        model_kind="own" if tuned is None else "fine-tuned",
        preparation=facts.preparation,
        labels=facts.labels,
    )
    for extension in run.extensions.values():
        result = extension.on_result(result)
    return _with_earlier_outcome(run, _with_cause(run, outcome, result))


def _find_divergence(
    run: RunState, outcome: RunOutcome, vector: Vector | None, evaluation: Evaluation | None
) -> TrainingDiverged | None:
    """Return the error of a run whose final model has diverged. It depends on the samples, so no member learns it."""
    learner, recipe = run.driver.learner, run.recipe
    if not (may_fine_tune(run, outcome) and isinstance(learner, TorchLearner)) or vector is None or recipe is None:
        return None
    losses = [] if evaluation is None else [evaluation.loss]
    if run.history:
        losses += [run.history[-1].train_loss, run.history[-1].test_loss]
    if may_have_exploded(losses):
        is_table = run.config.output.facts().preparation.get("kind") == "table"
        try:  # the initial weights are gone, and an untrained model's outputs are near 0 too
            check_final_model(learner, vector, torch.zeros_like(vector), recipe.lr, is_table=is_table)
        except TrainingDiverged as error:
            return error
    return None


def _discard_saved_model(run: RunState) -> ModelSaveResult:
    """Delete the file that `save_before_leaving` has written, if any."""
    if run.saved_early is not None and run.saved_early.file is not None:
        with suppress(OSError):  # the outcome still records the failure
            run.saved_early.file.unlink()
    return ModelSaveResult(None)


def _with_cause(run: RunState, outcome: RunOutcome, result: Result) -> Result:
    """Record why the run has ended early. An extension's cause counts only if the peer itself knows none."""
    if stopped_by := run.driver.reporter.stopped_by:
        result = mark_stopped(result, "interrupted", stopped_by)
    elif run.driver.has_spent_budget:
        result = replace(result, reason_code="budget spent")
    elif not result.stopped_by and (named := result.extras.get("stopped_by")):
        result = mark_stopped(result, "ended by extension", str(named))
    return result if outcome.exception is None else replace(result, reason_code=reason_code_of(outcome.exception))


def _with_earlier_outcome(run: RunState, result: Result) -> Result:
    checkpoint, files = run.config.checkpoint, run.config.output.files
    if checkpoint is None or files is None:
        return result
    earlier = find_earlier_outcome(result, files.folder, checkpoint.round, checkpoint.settings)
    return replace(result, earlier_outcome=earlier)


def _final_vector(run: RunState) -> Vector | None:
    """Return the model that the protocol has ended with."""
    if run.core is None or run.core.final_model is None:
        return run.driver.loaded_vector  # before training starts, the learner may be newer than the protocol's model
    return run.core.final_model.vector


def _evaluate_if_changed(run: RunState) -> Evaluation | None:
    """Return the evaluation of the final model, or None if it is the model that the last round has evaluated."""
    if run.core is None or (final := run.core.final_model) is None:
        return None
    if final.vector is run.core.model and not _has_changed_since_evaluation(run, final.round):
        return None
    return _evaluate(run, final.vector)


def _has_changed_since_evaluation(run: RunState, model_round: int) -> bool:
    """Return whether the last round has scored other weights than the peer's current ones, which are of a round."""
    if not run.history or run.recipe is None:
        return False
    is_averaged_between_rounds = run.recipe.method.algorithm.exchange == "pairs"
    has_scored_moving_average = run.recipe.stops_early
    return is_averaged_between_rounds or has_scored_moving_average or run.history[-1].round + 1 != model_round


def _metadata(run: RunState, rounds: int) -> ModelMetadata:
    """Return the metadata of the final model of a run that has completed a number of rounds."""
    final = None if run.core is None else run.core.final_model
    metadata = run.config.model_metadata(rounds, run.recipe, run.gate).of_round(
        rounds if final is None else final.round
    )
    for extension in run.extensions.values():
        metadata = extension.describe_model(metadata)
    return metadata


def _save(run: RunState, vector: Vector | None, round: int) -> ModelSaveResult:
    """Load the final model into the learner, and save it unless a resumed run has left it unchanged."""
    files, learner = run.config.output.files, run.driver.learner
    if learner is not None and vector is not None:
        learner.load(vector)
    if files is None:
        return ModelSaveResult(None)
    metadata = _metadata(run, round)
    if _keeps_saved_model(run, files, metadata, round):
        return ModelSaveResult(files.model_path)
    if learner is None or vector is None:
        return ModelSaveResult(None)
    early, saved = run.saved_early, _write(run, files, vector, learner.layout, metadata)
    if early is None or early.file is None:
        return saved
    if saved.file is None and _has_same_weights(early.file, vector, learner.layout):
        return early
    if saved.file is not None and early.file != files.model_path:
        with suppress(OSError):  # a second rescued copy does no harm
            early.file.unlink()
    return saved


def _has_same_weights(file: Path, vector: Vector, layout: ModelLayout) -> bool:
    try:
        return torch.equal(read_vector(file, layout), vector)
    except ModelError:
        return False


def _keeps_saved_model(run: RunState, files: PeerFiles, metadata: ModelMetadata, round: int) -> bool:
    """Return whether the peer has trained no round, and has nothing better than the model that its folder has."""
    checkpoint, saved = run.config.checkpoint, files.saved_metadata()
    if run.history or saved is None:
        return False
    if metadata.result_of:
        return run.saved_early is None and saved.result_of == metadata.result_of
    if saved.common_model:
        return True
    # The saved model may be newer than the checkpoint, or an average.
    return checkpoint is not None and round == checkpoint.round <= saved.rounds_done


def _write(
    run: RunState, files: PeerFiles, vector: Vector, layout: ModelLayout, metadata: ModelMetadata
) -> ModelSaveResult:
    replaced = files.saved_metadata()
    if replaced is not None and (run.config.checkpoint is not None or replaced.result_of):
        is_rewrite = run.saved_early is not None and run.saved_early.file == files.model_path
        if not is_rewrite or replaced.result_of != metadata.result_of:
            keep_replaced_model(files.model_path, run.warn)
    saved = files.save_final_model(vector, layout, metadata)
    record_model_source(run, saved.file)
    return saved


def may_fine_tune(run: RunState, outcome: RunOutcome) -> bool:
    """Return whether the run ended with a trained model that will not be released to another party."""
    is_trained = outcome.round > 0 and outcome.exception is None and run.driver.is_idle
    return is_trained and run.config.release.gate is None


def record_model_source(run: RunState, model: Path | None) -> None:
    """Record which dataset and run the saved model was trained on, for later privacy checks."""
    gate = run.gate
    if gate is not None and model is not None:
        run_id = gate.source.run if gate.has_noise else ""
        try:
            save_model_source(model, ReleaseSource(gate.source.data, run_id, pretrained=gate.source.pretrained))
        except UsageError as error:
            run.warn(f"cannot record which data {model} was trained on: {error}")
    elif model is not None:
        for data in filter(None, _origin(run).datasets):
            with suppress(UsageError):  # a run without a ledger must work without a home folder
                save_model_source(model, ReleaseSource(data))


def _evaluate(run: RunState, model: Vector) -> Evaluation:
    """Return the scores of a model, or none if a hanging step still occupies the learner."""
    learner = run.driver.learner
    if learner is None or not run.driver.is_idle:
        return Evaluation()
    learner.load(model)
    return learner.evaluate()


def _fine_tune(run: RunState, outcome: RunOutcome, model: Vector | None) -> tuple[Vector, Evaluation] | None:
    """Fine-tune the final model on the local data, and return the new parameters and their evaluation.

    The result is None if fine-tuning was not requested, or if the model will be released to another party.
    """
    recipe, learner = run.recipe, run.driver.learner
    if recipe is None or learner is None or model is None:
        return None
    if not recipe.tune or not may_fine_tune(run, outcome):
        return None
    learner.load(model)
    fine_tune(learner, outcome.round, recipe.tune)
    vector = torch.empty_like(model)
    learner.parameters(vector)
    return vector, learner.evaluate()


def _final_budget(run: RunState) -> dict[str, float]:
    if run.gate is None or not run.gate.has_noise:
        return {}
    metrics = run.gate.update_metrics(run.history[-1].metrics if run.history else {})
    return {name: metrics[name] for name in ("epsilon", "epsilon_left") if name in metrics}
