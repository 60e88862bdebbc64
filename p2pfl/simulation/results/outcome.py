"""Builds the record of a simulation's outcome."""

import math
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

import numpy as np
from msgspec.structs import replace

from p2pfl.simulation.results.final_scores import AdaptedModels, FinalScores
from p2pfl.simulation.results.record import SimulationRecorder
from p2pfl.simulation.setup.engine_interface import FinalState
from p2pfl.storage.run_layout import MEAN_MODEL, PERSONALIZED_DIR
from p2pfl.telemetry.run_folder.outcome import (
    Outcome,
    Participant,
    SavedModel,
    Score,
    choose_metric,
    combine_scores,
    early_end,
)
from p2pfl.telemetry.run_folder.tables import TRAIN_OBJECTIVE

_MAX_LISTED_PEERS = 1000  # more would make summary.json too large to read


def describe_end(record: SimulationRecorder, ending: FinalState) -> Outcome:
    """Return an outcome that states only why a simulation has ended without an error."""
    rounds = record.problem.recipe.rounds
    if record.has_converged:
        return Outcome("converged")
    if ending.round >= rounds:
        return Outcome("completed")
    if record.stopped:
        return early_end("interrupted", f"stopped after round {ending.round} of {rounds}")
    reason = ending.facts.get("ended", f"the simulation engine ended the run after round {ending.round}")
    return early_end(ending.reason_code, f"{reason} of {rounds}")


def with_progress(end: Outcome, record: SimulationRecorder, rounds: int) -> Outcome:
    """Add the number of completed rounds and each peer's steps to the end of a simulation."""
    problem = record.problem
    participants: tuple[Participant, ...] = ()
    if problem.peers <= _MAX_LISTED_PEERS:
        steps = record.steps.tolist()
        participants = tuple(Participant(name, steps=steps[peer]) for peer, name in enumerate(problem.names))
    return replace(end, rounds=rounds, planned_rounds=problem.recipe.rounds or None, participants=participants)


def with_models(outcome: Outcome, record: SimulationRecorder, scores: FinalScores, adapted: AdaptedModels) -> Outcome:
    """Add the peers' models, their average and the personalized models to an outcome, without their files."""
    if not outcome.rounds:
        return outcome
    problem = record.problem
    round = record.final_best_round or outcome.rounds
    is_common = problem.recipe.common_model and outcome.reason_code != "interrupted"
    model = SavedModel("common" if is_common else "own", round, _of_peers(scores, adapted))
    if adapted.tuned is not None:
        model = SavedModel("fine-tuned", round, _of_tuned(adapted), scores_before_tuning=model.scores)
    if problem.peers <= _MAX_LISTED_PEERS:
        model = replace(model, accuracies=_accuracies(record, adapted))

    average = {**(scores.average or {}), TRAIN_OBJECTIVE: scores.average_objective}
    others = [SavedModel("average", round, combine_scores([average]))]
    if adapted.personalized:
        others.append(SavedModel("personalized", round, _of_personalized(adapted)))

    preferred = [metric.name for metric in problem.metrics if metric.gets == "outputs"]
    if problem.optimum is not None:  # the targets of a synthetic objective have no unit
        preferred.append("loss")
    return replace(outcome, model=model, other_models=tuple(others), metric=choose_metric(model.scores, preferred))


def with_files(outcome: Outcome, files: Sequence[str]) -> Outcome:
    """Assign the model files of a run folder to the models of its outcome."""
    if outcome.model is None:
        return outcome
    by_kind = {
        "personalized": tuple(file for file in files if PurePosixPath(file).parent.name == PERSONALIZED_DIR),
        "average": tuple(file for file in files if PurePosixPath(file).stem == MEAN_MODEL),
    }
    own = tuple(file for file in files if file not in (*by_kind["personalized"], *by_kind["average"]))
    others = tuple(replace(other, files=by_kind[other.kind]) for other in outcome.other_models)
    return replace(outcome, model=replace(outcome.model, files=own), other_models=others)


def _of_peers(scores: FinalScores, adapted: AdaptedModels) -> dict[str, Score]:
    result = _finite(scores.test) | combine_scores([scores.metrics]) | dict(scores.objective)
    if adapted.own is not None:
        result |= _finite(adapted.own.scores)
    if adapted.tuned is None and adapted.own_personalized is None:
        result |= _own_validation(adapted)
    return result


def _of_tuned(adapted: AdaptedModels) -> dict[str, Score]:
    result = _finite(adapted.tuned_scores) | combine_scores([adapted.tuned_validation or {}])
    if adapted.own_tuned is not None:
        result |= _finite(adapted.own_tuned.scores)
    return result | _own_validation(adapted)


def _of_personalized(adapted: AdaptedModels) -> dict[str, Score]:
    if adapted.own_personalized is None:
        return {}
    result = _finite(adapted.own_personalized.scores)
    return result | _own_validation(adapted) if adapted.tuned is None else result


def _own_validation(adapted: AdaptedModels) -> dict[str, Score]:
    return combine_scores([{f"own_{name}": value for name, value in (adapted.own_validation or {}).items()}])


def _finite(scores: Mapping[str, Score]) -> dict[str, Score]:
    return {name: score for name, score in scores.items() if math.isfinite(score.mean)}


def _accuracies(record: SimulationRecorder, adapted: AdaptedModels) -> dict[str, float]:
    """Return the test accuracy of each peer's final model, or nothing if metrics.csv has these values."""
    names, report = record.problem.names, record.last_evaluated
    if record.last is None:
        return {}
    if adapted.tuned is not None:
        values = {names[peer]: adapted.tuned.evaluations[peer].accuracy for peer in record.honest_peers(record.last)}
        return {name: accuracy for name, accuracy in values.items() if accuracy is not None}
    if report is None or report is record.last or report.test_accuracy is None:
        return {}
    accuracies = zip(names, report.test_accuracy.tolist(), strict=True)
    return {name: accuracy for name, accuracy in accuracies if not np.isnan(accuracy)}
