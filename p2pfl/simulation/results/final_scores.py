"""Collects the scores of a simulation's final models, also after adapting them to the peers' local data."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import numpy as np
import torch

from p2pfl.simulation.results.fine_tuning import TunedModels, fine_tune_models, personalize_models
from p2pfl.simulation.results.own_tests import OwnTestScores
from p2pfl.simulation.results.record import SimulationRecorder, mean_extra_metrics
from p2pfl.simulation.setup.engine_interface import FinalState, PeerFloats, RoundReport
from p2pfl.telemetry.run_folder.outcome import Score, combine_scores
from p2pfl.telemetry.run_folder.tables import TRAIN_OBJECTIVE
from p2pfl.vectors.layout import ModelLayout, Vector


@dataclass(frozen=True)
class FinalScores:
    """The latest scores of the models that the peers have trained together.

    Attributes:
        test: The peers' test `accuracy` and `loss`, as far as they are known.
        metrics: The mean of each additional metric over the peers, and the largest `epsilon`.
        average: The scores of the average model by name, or None if no round was evaluated.
        objective: The global training objective at the peers' models, if it was measured.
        average_objective: The same at the average model.
    """

    test: Mapping[str, Score]
    metrics: Mapping[str, float]
    average: Mapping[str, float | None] | None
    objective: Mapping[str, Score] = field(default_factory=dict)
    average_objective: float | None = None


@dataclass(frozen=True)
class AdaptedModels:
    """The models after adaptation to local data, and the scores on the clients' own data. None means not requested.

    Attributes:
        tuned_scores: The test scores of the fine-tuned models.
        personalized: The personalized models, by peer index.
        own: The scores of the models before any adaptation, on the clients' own test data.
        own_validation: The scores on the clients' own validation data. They are those of the fine-tuned models, or
            else of the personalized ones, or else of the models before any adaptation.
    """

    tuned: TunedModels | None = None
    tuned_scores: Mapping[str, Score] = field(default_factory=dict)
    tuned_validation: Mapping[str, float | None] | None = None
    personalized: Mapping[int, Vector] = field(default_factory=dict)
    own: OwnTestScores | None = None
    own_tuned: OwnTestScores | None = None
    own_personalized: OwnTestScores | None = None
    own_validation: Mapping[str, float | None] | None = None


def collect_final_scores(record: SimulationRecorder, epsilon: float | None) -> FinalScores:
    """Return the latest scores in a record. `epsilon` is the largest privacy budget that a peer has spent."""
    metrics = dict(record.figures)
    if record.problem.recipe.privacy is not None:
        metrics.pop("epsilon", None)  # after an error, the last value may be from an earlier round
    if epsilon is not None:
        metrics["epsilon"] = epsilon
    final = record.final_objective
    objective = _objective_scores(final), None if final is None else final.mean_objective
    report, last = record.last_evaluated, record.last
    if report is None and last is not None and last.suboptimality is not None:  # the run has no test set
        report = last
    if report is None:
        return FinalScores({}, metrics, None, *objective)
    average = {
        "accuracy": report.mean_accuracy,
        "loss": report.mean_loss,
        "suboptimality": report.suboptimality,
        "gradient_norm": report.gradient_norm,
    }
    accuracies = None if report.test_accuracy is None else report.test_accuracy[report.present]
    losses = None if report.test_loss is None else report.test_loss[report.present]
    return FinalScores(_test_scores(accuracies, losses), metrics, average, *objective)


def adapt_to_local_data(record: SimulationRecorder, ending: FinalState, layout: ModelLayout) -> AdaptedModels:
    """Fine-tune and personalize the final models if the recipe asks for that, and score them."""
    problem = record.problem
    adapted = _fine_tune(record, ending, layout) if problem.recipe.tune else AdaptedModels()
    if problem.recipe.personalize:
        adapted = replace(adapted, personalized=personalize_models(problem, ending.vectors, layout, ending.round))
    if problem.own_tests and record.last is not None:
        adapted = _with_own_scores(adapted, record, ending.vectors, record.honest_peers(record.last))
    return adapted


def _fine_tune(record: SimulationRecorder, ending: FinalState, layout: ModelLayout) -> AdaptedModels:
    """Fine-tune the final models on each peer's own data, and score those of the honest peers."""
    problem, last = record.problem, record.last
    tuned = fine_tune_models(problem, ending.vectors, layout, ending.round)
    honest = list(range(problem.peers)) if last is None else record.honest_peers(last)
    evaluations = [tuned.evaluations[peer] for peer in honest]
    scores = combine_scores(evaluation.scores for evaluation in evaluations)

    # Measure the custom metrics and the training objective again, at the tuned models.
    if last is not None and problem.metrics and honest:
        present = np.flatnonzero(last.present).tolist()
        custom = record.own.evaluate(record.final_best_round or ending.round, present, tuned.trained, honest)
        scores |= combine_scores([{**mean_extra_metrics(custom.per_peer, last.present), **custom.network}])
    if last is not None and record.final_objective is not None:
        report = replace(last, memory=lambda: ending.memory)
        scores |= _objective_scores(record.objective.add_to(report, tuned.trained, honest))

    accuracies = np.array([evaluation.accuracy for evaluation in evaluations], dtype=np.float64)
    losses = np.array([evaluation.loss for evaluation in evaluations], dtype=np.float64)
    has_validation = last is not None and problem.validation is not None
    validation = record.own.validate(tuned.trained, honest) if has_validation else None
    return AdaptedModels(tuned, tuned_scores=scores | _test_scores(accuracies, losses), tuned_validation=validation)


def _with_own_scores(
    adapted: AdaptedModels, record: SimulationRecorder, vectors: torch.Tensor, peers: list[int]
) -> AdaptedModels:
    """Add the scores of the final, the personalized and the fine-tuned models on the clients' own data."""
    adapted = replace(adapted, own=record.own_tests.summarize(vectors, peers))
    if adapted.personalized:
        vectors = torch.stack([adapted.personalized.get(peer, row) for peer, row in enumerate(vectors)])
        adapted = replace(adapted, own_personalized=record.own_tests.summarize(vectors, peers))
    if adapted.tuned is not None:
        vectors = adapted.tuned.trained
        adapted = replace(adapted, own_tuned=record.own_tests.summarize(vectors, peers))
    if record.problem.validation is not None:
        adapted = replace(adapted, own_validation=record.own.validate(vectors, peers, on_own_data=True))
    return adapted


def _objective_scores(report: RoundReport | None) -> dict[str, Score]:
    if report is None or report.train_objective is None:
        return {}
    return combine_scores({TRAIN_OBJECTIVE: value} for value in report.train_objective.tolist())


def _test_scores(accuracies: PeerFloats | None, losses: PeerFloats | None) -> dict[str, Score]:
    """Return the mean and the worst accuracy and loss, given each peer's value or NaN."""
    scores = {}
    for name, values, worst in (("accuracy", accuracies, np.min), ("loss", losses, np.max)):
        if values is not None and len(known := values[~np.isnan(values)]):
            scores[name] = Score(float(known.mean()), float(worst(known)))
    return scores
