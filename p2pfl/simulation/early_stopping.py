"""Runs a simulation engine with the settings `stop_after`, `rollback` and `common_model`, which engines ignore."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property

import msgspec
import numpy as np
import torch

from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.data.examples import Examples
from p2pfl.errors import TrainingDiverged, TrainingError
from p2pfl.learning.learner import Evaluation
from p2pfl.learning.training.converged import MovingAverage, total_loss
from p2pfl.learning.training.rollback import LR_FACTOR, MAX_ROLLBACKS, has_diverged, rollback_warning
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.optimization.stopping import StoppingRule, reporting_seats
from p2pfl.recipe.saved_rounds import BestRound
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.simulation.results.record import SimulationRecorder
from p2pfl.simulation.setup.engine_interface import (
    Engine,
    FinalState,
    InitialState,
    PeerFloats,
    RoundReport,
    StateTensors,
)
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.state.checkpoints import read_rounds_before
from p2pfl.simulation.state.one_model import copy_models, is_repeated, mean_model, select_models, stored_rows
from p2pfl.storage.run_layout import VALIDATION_COLUMNS
from p2pfl.vectors.layout import ModelLayout, module_to_vector

_STATE_PREFIX = "selection/"  # of the tensors that this module adds to a checkpoint


def run_supervised(
    engine: Engine, problem: Problem, record: SimulationRecorder, begin: InitialState, layout: ModelLayout
) -> FinalState:
    """Run an engine until the run converges, and return the models of the best round.

    Unlike live peers, which roll back one by one, all simulated peers return to the last good round together.

    Raises:
        TrainingError: The loss is not finite, and a lower learning rate is not allowed or does not help.
    """
    recipe = problem.recipe
    if not (recipe.stops_early or recipe.rollback or recipe.common_model):
        return engine.run(problem, record, begin)
    supervisor = _Supervisor(problem, record, begin, layout)
    begin = supervisor.last_good
    for _ in range(MAX_ROLLBACKS if recipe.rollback else 0):
        try:
            return supervisor.with_best_models(engine.run(problem, supervisor, begin))
        except TrainingError:
            recipe = msgspec.structs.replace(recipe, lr=recipe.lr * LR_FACTOR)
            begin = supervisor.last_good
            if recipe.churn and begin.vectors is not None:  # churn cannot be repeated from the middle of a run
                facts = {"ended": f"training diverged, so the run keeps a model from before round {begin.round + 1}"}
                ending = FinalState(begin.vectors, begin.round, facts=facts, reason_code="diverged")
                return supervisor.with_best_models(ending)
            problem = replace(problem, recipe=recipe)
            supervisor.pending_warning = rollback_warning(begin.round, recipe.lr)
    return supervisor.with_best_models(engine.run(problem, supervisor, begin))


class _Supervisor:
    """A `Recorder` that checks each round for divergence and convergence before it passes the round on."""

    def __init__(self, problem: Problem, record: SimulationRecorder, begin: InitialState, layout: ModelLayout) -> None:
        """Set up the stopping rules, and restore their state if `begin` comes from a checkpoint that has it."""
        self._problem = problem
        self._record = record
        self._layout = layout
        memory = {name: tensor for name, tensor in begin.memory.items() if not name.startswith(_STATE_PREFIX)}
        self.last_good = replace(begin, memory=memory)
        self.pending_warning = ""

        recipe = problem.recipe
        peers = list(range(problem.peers))
        groups = [[peer] for peer in peers] if recipe.algorithm == "alone" else [peers]  # alone, each peer decides
        is_robust = recipe.method.rule is not None
        self._rules = [(group, StoppingRule[torch.Tensor](recipe.stop_after, is_robust)) for group in groups]
        self._average = MovingAverage()
        self._validation = [problem.validation_of(peer) for peer in peers]
        self._first_loss = self._previous_loss = self._training_loss(module_to_vector(problem.build(), layout))

        has_saved_state = len(memory) < len(begin.memory)
        if has_saved_state:
            self._restore({name.removeprefix(_STATE_PREFIX): tensor for name, tensor in begin.memory.items()})

    def _state(self) -> StateTensors:
        """Return the moving averages and the best rounds of all peers for a checkpoint."""
        best = self._best_models()
        if self._average.average is None or best is None:
            return {}
        losses = [rule.best_losses.get(peer, np.nan) for group, rule in self._rules for peer in group]
        state = {
            "average": self._average.average,
            "count": torch.tensor([self._average.count]),
            "best": stored_rows(best).clone(),
            "losses": torch.tensor(losses, dtype=torch.float64),
            "rules": torch.tensor([(rule.best_round, rule.has_converged) for _, rule in self._rules]),
        }
        return {_STATE_PREFIX + name: tensor for name, tensor in state.items()}

    def _best_models(self) -> torch.Tensor | None:
        best = [rule.best_model for _, rule in self._rules if rule.best_model is not None]
        if not best:
            return None
        return best[0] if len(best) == 1 else torch.cat(best)

    def _restore(self, state: StateTensors) -> None:
        self._average = MovingAverage(state["average"], int(state["count"]))
        losses = state["losses"].tolist()
        for (group, rule), (best_round, has_converged) in zip(self._rules, state["rules"].tolist(), strict=True):
            rule.best_round = best_round
            rule.has_converged = bool(has_converged)
            rule.best_model = select_models(state["best"].expand(self._problem.peers, -1), group)
            rule.best_losses = {peer: losses[peer] for peer in group if not np.isnan(losses[peer])}

    @property
    def _has_converged(self) -> bool:
        return all(rule.has_converged for _, rule in self._rules)

    @property
    def stopped(self) -> bool:
        return self._has_converged or self._record.stopped

    def warn(self, text: str) -> None:
        self._record.warn(text)

    def keep(self, round: int, vectors: Callable[[], torch.Tensor], memory: Callable[[], StateTensors] = dict) -> None:
        self._record.keep(round, vectors, lambda: {**memory(), **self._state()})

    def report(self, report: RoundReport) -> None:
        """Check a round for divergence and convergence, and record it.

        Raises:
            TrainingDiverged: Rollback is enabled, and the training loss of the average model has diverged.
        """
        if not (self._problem.recipe.stops_early or self._problem.recipe.rollback):
            self._record.report(report)
            return
        if report.models is None:
            self.warn("this simulation engine does not provide intermediate models, so stop_after has no effect")
            self._record.report(report)
            return
        models = copy_models(report.models())
        present = np.flatnonzero(report.present).tolist()

        if self._problem.recipe.rollback and present:
            loss = self._training_loss(mean_model(models, present))
            diverged = has_diverged(loss, self._first_loss, self._previous_loss, is_retry=bool(self.pending_warning))
            if diverged and not self._problem.recipe.attack:  # a lower learning rate does not help against an attack
                raise TrainingDiverged(f"the loss became {loss:.3g} in round {report.round + 1}. Check the data.")
            elapsed_s = float(np.nan_to_num(report.simulated_time_s).max())
            self.last_good = InitialState(report.round + 1, models, simulated_s=elapsed_s)
            self._previous_loss = loss

        if self.pending_warning:
            self.warn(self.pending_warning)
            self.pending_warning = ""
        if self._problem.recipe.stops_early:
            self._validate_and_report(report, self._average.update(stored_rows(models)).expand_as(models), present)
        else:
            self._record.report(report)

    def _validate_and_report(self, report: RoundReport, candidates: torch.Tensor, present: Sequence[int]) -> None:
        """Evaluate each peer's moving average on its own validation samples, and add the results to the report."""
        results: dict[int, Evaluation] = {}
        sample_counts: dict[int, int] = {}
        with single_threaded():
            for peer in present:
                samples = self._validation[peer]
                if samples is not None:
                    results[peer] = self._evaluate(candidates[peer], samples)
                    sample_counts[peer] = len(samples)
        totals = {peer: total_loss(result.loss, sample_counts[peer]) for peer, result in results.items()}
        self._record_losses(report, totals, candidates)
        scores = dict(zip(VALIDATION_COLUMNS, self._per_peer(results), strict=True))
        self._record.report(replace(report, metrics={**report.metrics, **scores}), _pool_scores(scores, sample_counts))

    def _record_losses(self, report: RoundReport, totals: Mapping[int, float | None], candidates: torch.Tensor) -> None:
        """Pass each group's validation losses to its stopping rule, from the peers that would report them live."""
        for group, rule in self._rules:
            if rule.has_converged:  # like live peers, an engine runs one more round before it stops
                continue
            seats = [str(peer) for peer in group if report.present[peer]]
            losses = {}
            for peer in map(int, reporting_seats(seats)):
                loss = totals.get(peer)
                if loss is not None:
                    losses[peer] = loss
            rule.record(report.round, losses, select_models(candidates, group))

    def with_best_models(self, ending: FinalState) -> FinalState:
        """Replace the last round's models by those that validated best, or by one common model if the recipe asks."""
        record = self._record
        last = self._record.last
        recipe = self._problem.recipe
        has_best = all(rule.best_model is not None for _, rule in self._rules)
        if last is None or record.stopped or not (has_best or recipe.common_model):
            return replace(ending, memory={**ending.memory, **self._state()})  # a stopped run may be resumed

        best = self._best_models()
        if best is None or not has_best:
            best = ending.vectors
        present = np.flatnonzero(last.present).tolist()
        if recipe.common_model and present and not is_repeated(best):
            best = self._with_common_model(best, present)

        # Look up the metrics of the best round, which may be from before the run was resumed.
        rows = record.rounds
        if record.first_round and record.folder is not None:
            rows = [*read_rounds_before(record.folder, record.first_round), *rows]
        best_round = max(rule.best_round for _, rule in self._rules)
        row = next((dict(row) for row in rows if row["round"] == best_round), {})

        record.has_replaced_models = True
        if has_best:
            record.best = BestRound.of(row, is_final=True)
            record.has_converged = self._has_converged and ending.round < recipe.rounds
        return replace(ending, vectors=best)

    def _with_common_model(self, models: torch.Tensor, present: list[int]) -> torch.Tensor:
        """Give the present peers the shared weights that live peers agree on if nothing fails at the end.

        That is the average of the closing rounds or, with secure aggregation, one member's model.
        """
        recipe, models = self._problem.recipe, models.clone()
        shared = select_shared_tensors(self._layout, recipe.share, recipe.buffers)
        values = shared.extract(models[present])
        are_equal = bool((values == values[0]).all())
        if recipe.duration_s and not (recipe.secure or are_equal):
            self.warn(
                "the closing rounds of the common model take no simulated time and no traffic, which favors this run. "
                "To compare methods in equal time, turn off common_model (--no-common-model)."
            )
        if recipe.secure or are_equal:
            common = values[0]
        elif recipe.weighting == "examples":
            counts = self._problem.counts[present]
            common = torch.from_numpy(counts / counts.sum()).to(values) @ values
        else:
            common = values.mean(0)
        for peer in present:
            shared.copy_into(common, models[peer])
        return models

    def _per_peer(self, results: dict[int, Evaluation]) -> tuple[PeerFloats, PeerFloats]:
        """Return the accuracy and the loss of every peer, with NaN where there is none."""
        rows = [results.get(peer, Evaluation()) for peer in range(self._problem.peers)]
        accuracies, losses = np.array([(row.accuracy, row.loss) for row in rows], dtype=np.float64).T
        return accuracies, losses

    @cached_property
    def _learner(self) -> TorchLearner:
        peer = int(self._problem.counts.argmax())
        learner = self._problem.make_learner(peer, self._layout.torch_dtype)
        learner.leave_out_frozen(self._layout.whole is not None)
        return learner

    def _evaluate(self, model: torch.Tensor, examples: Examples) -> Evaluation:
        self._learner.load(model)
        return self._learner.validate(examples)

    def _training_loss(self, model: torch.Tensor) -> float:
        self._learner.load(model)
        return self._learner.own_loss()


def _pool_scores(scores: Mapping[str, PeerFloats], sample_counts: Mapping[int, int]) -> dict[str, float]:
    """Return each score over all validation samples, given its value per peer. An unknown score is omitted."""
    if not sample_counts:
        return {}
    pooled = {}
    for name, values in scores.items():
        mean = float(np.average(values[list(sample_counts)], weights=list(sample_counts.values())))
        if not np.isnan(mean):
            pooled[name] = mean
    return pooled
