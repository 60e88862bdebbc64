"""Trains simulated peers one at a time with separate learners, giving results bitwise identical to live peers."""

import math
from collections.abc import Sequence
from functools import partial
from itertools import count

import numpy as np
import torch

from p2pfl.errors import TrainingError
from p2pfl.learning.learner import Evaluation
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.simulation.event.tasks import TrainingTask
from p2pfl.simulation.setup.engine_interface import StateTensors
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import participants
from p2pfl.simulation.training.trainers import allocate_learner_states, discards_learners
from p2pfl.vectors.layout import ModelLayout, Vector


class SequentialTrainer:
    """A trainer that has one `TorchLearner` per peer, configured in the same way as on a live peer.

    If `discards_learners` applies, a peer's learner is created whenever it is needed, and a table keeps its state.
    """

    def __init__(self, problem: Problem, first_round: int = 0) -> None:
        """Create the learners, and charge each for the rounds before `first_round` for which it was drawn."""
        dtype = torch.float64 if problem.recipe.dtype == "float64" else torch.float32
        device = problem.choose_device()
        self._make_learner = partial(problem.make_learner, dtype=dtype, device=device)
        self._learners = [] if discards_learners(problem) else list(map(self._make_learner, range(problem.peers)))
        first = self._learners[0] if self._learners else self._make_learner(0)
        self.layout: ModelLayout = first.layout
        self._learner_state = allocate_learner_states("learners", problem, first.model)
        if problem.recipe.privacy is not None:
            earlier_rounds = np.zeros(problem.peers, dtype=np.int64)
            for round in range(first_round):
                earlier_rounds += participants(problem.recipe, problem.peers, round)
            for learner, rounds in zip(self._learners, earlier_rounds.tolist(), strict=True):
                learner.start_accounting(rounds)

    @property
    def largest_epsilon(self) -> float | None:
        """The largest privacy budget that a peer has spent, or None if no peer has trained with noise."""
        return max((learner.epsilon for learner in self._learners if learner.epsilon is not None), default=None)

    @property
    def privacy_notes(self) -> tuple[str, ...]:
        """Messages that describe the differential privacy noise used in training, or an empty tuple if it is off."""
        plans = [learner.plan for learner in self._learners if learner.plan is not None]
        if not plans:
            return ()
        smallest_plan = min(plans, key=lambda plan: plan.units)
        suffix = (
            (" (values for the peer with the fewest samples)")
            if any(plan.units > smallest_plan.units for plan in plans)
            else ""
        )
        if smallest_plan.noise:
            suffix += ". This holds for a live run"
            if self._learners[0].noise_seed is not None:
                suffix += ". This simulation's noise follows from the seed, and gives no protection"
        return (f"{smallest_plan}{suffix}", *([smallest_plan.warning] if smallest_plan.warning else []))

    @property
    def checkpoint_warning(self) -> str:
        """A warning about learner state that checkpoints cannot store, or an empty string."""
        return self._learner_state.warning

    def _learner_of(self, peer: int) -> TorchLearner:
        if self._learners:
            return self._learners[peer]
        learner = self._make_learner(peer)
        self._learner_state.load_into(peer, learner)
        return learner

    def train(self, round: int, tasks: Sequence[TrainingTask]) -> list[float | None]:
        return [self._train(round, task) for task in tasks]

    def _train(self, round: int, task: TrainingTask) -> float | None:
        learner = self._learner_of(task.peer)
        learner.load(task.vector)
        learner.steer(task.step_correction)
        step_counter = count(1)
        try:
            result = learner.train(round, None, lambda: next(step_counter) >= task.steps)
        except TrainingError:
            if not task.may_have_diverged:
                raise
            task.out.fill_(math.nan)
            return None
        learner.parameters(task.out)
        if not self._learners:
            self._learner_state.store_from(task.peer, learner)
        return result.loss

    def skip(self, round: int, tasks: Sequence[TrainingTask]) -> None:
        """Charge the training steps taken before the run was resumed to each peer's privacy budget."""
        for task in tasks:
            self._learners[task.peer].count(round, task.steps)

    def state_dict(self) -> StateTensors:
        for peer, learner in enumerate(self._learners):
            self._learner_state.store_from(peer, learner)
        return self._learner_state.checkpoint_state()

    def load_state_dict(self, memory: StateTensors) -> None:
        self._learner_state.restore(memory)
        for peer, learner in enumerate(self._learners):
            self._learner_state.load_into(peer, learner)

    def reset_optimizer(self, peer: int) -> None:
        if self._learners:
            self._learners[peer].forget_steps()
        else:
            self._learner_state.reset_optimizer_state(peer)

    def local_loss(self, peer: int, vector: Vector) -> float:
        self._learners[peer].load(vector)
        return self._learners[peer].own_loss()

    def evaluate(self, peers: Sequence[int], vectors: torch.Tensor) -> list[Evaluation]:
        return [self._evaluate(peer, vector) for peer, vector in zip(peers, vectors, strict=True)]

    def _evaluate(self, peer: int, vector: torch.Tensor) -> Evaluation:
        learner = self._learner_of(peer)
        learner.load(vector)
        return learner.evaluate()
