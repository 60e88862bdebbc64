"""Implements the simplest possible simulation engine, as a reference for testing the faster engines."""

import time
from collections.abc import Callable

import numpy as np
import torch

from p2pfl.averaging.mixing.kernel import mix
from p2pfl.graphs.mixing import mixing_weights
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.simulation.setup.engine_interface import FinalState, InitialState, Recorder, RoundReport
from p2pfl.simulation.setup.problem import Problem
from p2pfl.vectors.layout import module_layout


class LoopEngine:
    """An engine that trains, mixes and evaluates one peer at a time, with the same code as live peers.

    The callback `between` is called before each round.
    """

    def __init__(self, between: Callable[[int], None] = lambda round: None, refuses: str = "") -> None:
        self._before_round = between
        self._refusal = refuses

    def objection(self, problem: Problem) -> str:
        return self._refusal

    def run(self, problem: Problem, recorder: Recorder, begin: InitialState) -> FinalState:
        recipe, n = problem.recipe, problem.peers
        learners = [
            TorchLearner(
                problem.build(),
                problem.examples(peer),
                problem.test,
                loss=problem.loss,
                lr=recipe.lr,
                batch_size=recipe.batch_size,
                epochs=recipe.epochs,
                steps=recipe.steps or None,
                seed=recipe.seed,
                seat=str(peer),
            )
            for peer in range(n)
        ]
        layout = module_layout(problem.build())
        x = torch.empty(n, layout.size, dtype=layout.torch_dtype)
        for learner, row in zip(learners, x, strict=True):
            learner.parameters(row)
        if begin.vectors is not None:
            x.copy_(begin.vectors)
        round = begin.round
        for round in range(begin.round, recipe.rounds):
            self._before_round(round)
            recorder.keep(round, lambda x=x: x)  # type: ignore[misc]  # binds this round's models
            start_time = time.perf_counter()
            trained = []
            for learner, row in zip(learners, x, strict=True):
                learner.load(row)
                trained.append(learner.train(round, None, lambda: False))
                learner.parameters(row)
            topology = problem.schedule.at(round)
            arcs = [(a, b) for a, b in topology.arcs] if recipe.averages_models else []
            mixed = x.clone()
            if recipe.averages_models:
                for node in range(n):
                    weights = mixing_weights(topology, node)
                    received = [(w, x[other]) for other, w in weights.items() if other != node]
                    mix(x[node], weights[node], received, mixed[node])
            elif recipe.algorithm == "fedavg":
                mixed[:] = x.mean(dim=0)
            x = mixed
            results = []
            for learner, row in zip(learners, x, strict=True):
                learner.load(row)
                results.append(learner.evaluate())
            degree = np.array([topology.degree(i) for i in range(n)]) if arcs else np.zeros(n, dtype=np.int64)
            mean = x.double().mean(dim=0)
            not_measured = np.full(n, np.nan)
            recorder.report(
                RoundReport(
                    round=round,
                    present=np.ones(n, dtype=bool),
                    steps=np.array([t.steps for t in trained]),
                    train_loss=np.array([t.loss for t in trained]),
                    neighbors=degree,
                    neighbor_distance=not_measured,
                    arcs=np.array(arcs, dtype=np.int64).reshape(-1, 2),
                    share_bytes=layout.framed_bytes,
                    bytes_sent=degree * layout.framed_bytes,
                    bytes_received=degree * layout.framed_bytes,
                    consensus_distance=float((x.double() - mean).square().sum(dim=1).mean()),
                    norm=float(mean.norm()),
                    wall_s=time.perf_counter() - start_time,
                    train_s=np.array([t.seconds for t in trained]),
                    wait_s=not_measured,
                    mix_s=not_measured,
                    simulated_time_s=not_measured,
                    evaluated=problem.test is not None,
                    test_loss=np.array([np.nan if r.loss is None else r.loss for r in results]),
                    test_accuracy=np.array([np.nan if r.accuracy is None else r.accuracy for r in results]),
                )
            )
            if recorder.stopped:
                return FinalState(x, round + 1)
        return FinalState(x, recipe.rounds, {"late": 1})
