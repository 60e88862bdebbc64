"""Scores the models that a simulation ends with if its last round has not done so, and rejects diverged ones."""

from dataclasses import replace

import numpy as np
import torch

from p2pfl.learning.learner import Evaluation
from p2pfl.learning.training.exploded_loss import check_final_model, may_have_exploded
from p2pfl.recipe.user_code.fresh_state import without_traces
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.simulation.results.record import SimulationRecorder, mean_extra_metrics
from p2pfl.simulation.setup.engine_interface import FinalState, PeerFloats, RoundReport
from p2pfl.simulation.state.learner_state import integer_buffers, integer_buffers_of_all
from p2pfl.simulation.state.one_model import have_equal_buffers, is_repeated, mean_model, repeat_if_equal
from p2pfl.storage.run_layout import VALIDATION_COLUMNS
from p2pfl.vectors.layout import ModelLayout, load_constants, module_to_vector

_MAX_PEERS_FOR_TASK_METRICS = 256  # with more, scoring the peers one by one could take longer than the run


def score_final_models(record: SimulationRecorder, ending: FinalState, layout: ModelLayout) -> None:
    """Make the record's final scores those of `ending`, and add the task's metrics that the engine has skipped."""
    last, problem = record.last, record.problem
    if last is None:
        return
    honest = record.honest_peers(last)
    if last.train_objective is not None and not record.has_replaced_models:
        record.final_objective = last
    elif record.objective.is_measurable and not record.stopped:
        record.final_objective = record.objective.add_to(
            replace(last, memory=lambda: ending.memory), ending.vectors, honest
        )
    if record.has_replaced_models or (problem.test is not None and not last.evaluated):
        _replace_scores(record, last, ending, layout)
    elif problem.test is not None and problem.optimum is None:
        skipped = problem.task_metrics.keys() - {"accuracy", *last.metrics}
        if skipped and (problem.peers <= _MAX_PEERS_FOR_TASK_METRICS or _has_one_model(ending)):
            metrics = _task_metrics(_evaluate(record, ending, layout, honest)[0], problem.peers)
            record.figures |= mean_extra_metrics(metrics, last.present)


def check_final_models(record: SimulationRecorder, ending: FinalState, layout: ModelLayout) -> None:
    """Raise `TrainingDiverged` if the worst final model has diverged. Under attack, that damage is the result."""
    last, problem = record.last, record.problem
    if last is None or record.stopped or problem.recipe.attack or not last.present.any():
        return
    losses = last.train_loss
    if record.last_evaluated is not None and record.last_evaluated.test_loss is not None:
        losses = np.nan_to_num(record.last_evaluated.test_loss, nan=np.inf)
    present = np.flatnonzero(last.present)
    peer = int(present[np.nan_to_num(losses[present], nan=-np.inf).argmax()])  # an idle peer has no training loss
    if not may_have_exploded([losses[peer]]):
        return
    with single_threaded(), without_traces():
        learner = problem.make_learner(peer, layout.torch_dtype, problem.scoring_device)
        learner.leave_out_frozen(layout.whole is not None)
        untrained = module_to_vector(problem.build(), layout)
        is_table = problem.data.preparation.get("kind") == "table"
        check_final_model(learner, ending.vectors[peer], untrained, problem.recipe.lr, is_table=is_table)


def _replace_scores(record: SimulationRecorder, last: RoundReport, ending: FinalState, layout: ModelLayout) -> None:
    problem = record.problem
    present, honest = np.flatnonzero(last.present).tolist(), record.honest_peers(last)
    if not honest:
        return
    best = record.best if record.best is not None and record.best.is_final else None
    custom = record.own.evaluate(record.final_best_round or ending.round, present, ending.vectors, honest)
    report = replace(last, metrics=custom.per_peer)
    if problem.test is not None:
        peers, average = _evaluate(record, ending, layout, honest)
        report = replace(
            report,
            evaluated=True,
            test_accuracy=_per_peer({peer: each.accuracy for peer, each in peers.items()}, problem.peers),
            test_loss=_per_peer({peer: each.loss for peer, each in peers.items()}, problem.peers),
            mean_accuracy=average.accuracy,
            mean_loss=average.loss,
            metrics={**_task_metrics(peers, problem.peers), **custom.per_peer},
        )
    if last.gradient_norm is not None:
        report = replace(report, average=_average(ending, last), suboptimality=None, gradient_norm=None)
        report = record.optimality.add_metrics(report, is_stopping=True)
    if problem.test is not None or report.suboptimality is not None:
        record.last_evaluated = report
    record.figures = {**mean_extra_metrics(report.metrics, last.present), **custom.network}
    if best is not None:
        scores = {name: best.figures[name] for name in VALIDATION_COLUMNS}
        record.figures |= {name: score for name, score in scores.items() if score is not None}
        means = {"test_accuracy": _mean(report.test_accuracy), "test_loss": _mean(report.test_loss)}
        record.best = replace(best, figures=scores | means)


def _evaluate(
    record: SimulationRecorder, ending: FinalState, layout: ModelLayout, peers: list[int]
) -> tuple[dict[int, Evaluation], Evaluation]:
    """Return the test results of the given peers' models, and of the average model."""
    problem = record.problem
    assert record.last is not None
    learner = problem.make_learner(int(problem.counts.argmax()), layout.torch_dtype, problem.choose_device())
    learner.leave_out_frozen(layout.whole is not None)

    def evaluate(vector: torch.Tensor, peer: int) -> Evaluation:
        assert problem.test is not None
        learner.load(vector)
        load_constants(learner.model, integer_buffers(ending.memory, peer))
        return learner.evaluate_on(problem.test)

    with single_threaded():
        if _has_one_model(ending):
            result = evaluate(ending.vectors[0], 0)
            return dict.fromkeys(peers, result), result
        results = {peer: evaluate(ending.vectors[peer], peer) for peer in peers}
        return results, evaluate(_average(ending, record.last), 0)


def _average(ending: FinalState, last: RoundReport) -> torch.Tensor:
    return mean_model(ending.vectors, np.flatnonzero(last.present).tolist())


def _has_one_model(ending: FinalState) -> bool:
    return is_repeated(repeat_if_equal(ending.vectors)) and have_equal_buffers(integer_buffers_of_all(ending.memory))


def _task_metrics(results: dict[int, Evaluation], peers: int) -> dict[str, PeerFloats]:
    names = dict.fromkeys(name for result in results.values() for name in result.metrics)
    return {name: _per_peer({peer: each.metrics.get(name) for peer, each in results.items()}, peers) for name in names}


def _per_peer(values: dict[int, float | None], peers: int) -> PeerFloats:
    """Return one value for every peer, with NaN where there is none."""
    return np.array([values.get(peer) for peer in range(peers)], dtype=np.float64)


def _mean(values: PeerFloats | None) -> float | None:
    return None if values is None or np.isnan(values).all() else float(np.nanmean(values))
