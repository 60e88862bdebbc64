"""Finds the number of rounds that fit into a simulated duration, by running the clock without any training.

If peers wait for each other, the run has the rounds that all of them finish in time. Otherwise, every peer trains until
the time is up. The run then has the rounds that the fastest peer starts, and the last one only evaluates all peers.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

import msgspec
import torch

from p2pfl.learning.learner import Evaluation
from p2pfl.migrations.simulations import PacingFeatures
from p2pfl.recipe.checks import setting_error
from p2pfl.recipe.protocol_rules import build_protocol_rules
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.event.assembly import make_averagers, make_work
from p2pfl.simulation.event.churn_driver import ChurnDriver
from p2pfl.simulation.event.exact_average import make_round_timer
from p2pfl.simulation.event.peers import SimulatedPeerGroup
from p2pfl.simulation.event.tasks import TrainingTask
from p2pfl.simulation.network.virtual_time import VirtualClock
from p2pfl.simulation.setup.churn import present_at
from p2pfl.simulation.setup.engine_interface import StateTensors
from p2pfl.simulation.setup.network_model import NetworkModel
from p2pfl.simulation.setup.pooled import with_pooled_steps
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import with_round_topologies
from p2pfl.vectors.layout import ModelLayout, Vector, module_to_vector

MAX_STEPS_IN_DURATION = 10_000_000  # of the fastest peer
_TIME_TOLERANCE = 1e-9  # relative, so that rounding errors do not exclude a round that ends exactly in time


def stops_mid_round(recipe: Recipe) -> bool:
    """Return whether a run ends at its duration with the peers in different rounds, because none waits for another."""
    never_waits = recipe.algorithm == "alone" or recipe.method.algorithm.exchange == "pairs"
    return bool(recipe.duration_s) and never_waits


def end_time_s(recipe: Recipe) -> float:
    """Return the time of the last events that belong to a run with a duration."""
    return recipe.duration_s * (1 + _TIME_TOLERANCE)


def with_unreachable_last_round(problem: Problem) -> Problem:
    """Return the problem with more rounds than any peer reaches within the duration."""
    return _with_rounds(problem, 2 * MAX_STEPS_IN_DURATION)


def with_rounds_for_duration(problem: Problem) -> Problem:
    """Return the problem with the number of rounds that its duration allows, or raise `RecipeError` if none fits."""
    recipe = problem.recipe
    network = NetworkModel(recipe, problem.names)
    shortest_step_s = min(network.step_s)
    if recipe.duration_s > MAX_STEPS_IN_DURATION * shortest_step_s:
        message = (
            f"at {shortest_step_s:g} s per step, a peer would take over {MAX_STEPS_IN_DURATION:,} steps. Raise step_s, "
            "or lower duration_s."
        )
        raise setting_error("duration_s", message, f"{recipe.duration_s:g}")
    module = problem.build_as(torch.float64 if recipe.dtype == "float64" else torch.float32)
    layout = recipe.model_layout(module)
    unlimited = with_unreachable_last_round(with_pooled_steps(problem))
    if recipe.has_server_or_ring:
        rounds = _count_baseline_rounds(unlimited, network, layout)
    else:
        rounds = _count_peer_rounds(unlimited, network, layout, module_to_vector(module, layout))
    is_deserted = not present_at(network.churn, problem.peers, recipe.duration_s).any()
    if rounds < 1 and not is_deserted:
        message = "no round ends within this time. Raise duration_s, or use fewer steps or a faster network."
        raise setting_error("duration_s", message, f"{recipe.duration_s:g}")
    has_unfinished_round = stops_mid_round(recipe) or is_deserted
    return _with_rounds(problem, rounds + 1 if has_unfinished_round else rounds)


def _with_rounds(problem: Problem, rounds: int) -> Problem:
    return replace(problem, recipe=msgspec.structs.replace(problem.recipe, rounds=rounds))


def _count_baseline_rounds(problem: Problem, network: NetworkModel, layout: ModelLayout) -> int:
    timer = make_round_timer(problem, network, layout)
    rounds = 0
    timed = timer.time_round(0, 0.0)
    while timed is not None and timed.end_s <= end_time_s(problem.recipe):
        rounds += 1
        timed = timer.time_round(rounds, timed.end_s)
    return rounds


def _count_peer_rounds(problem: Problem, network: NetworkModel, layout: ModelLayout, model: Vector) -> int:
    """Return the rounds that the slowest peer finishes in time, or the fastest one if the peers never wait."""
    recipe = problem.recipe
    problem = with_round_topologies(problem)[0]
    trainer = _IdleTrainer(layout)
    work = make_work(problem, trainer, make_averagers(problem, trainer, model))
    work.is_replaying = True
    clock = VirtualClock()
    peers = SimulatedPeerGroup(problem, network, clock, work, [model] * problem.peers, 0, False, PacingFeatures())
    peers.start_all()
    exchanges = build_protocol_rules(recipe.network).exchange_rounds
    ChurnDriver(peers, clock, exchanges, recipe.secure).schedule_changes(network.churn)
    released = 0

    def release_finished_rounds() -> bool:
        nonlocal released
        while released < peers.completed_rounds:
            work.complete(released)
            work.release_round(released)
            released += 1
        return False

    clock.run(release_finished_rounds, until=end_time_s(recipe))
    if stops_mid_round(recipe):
        return max((peer.round for peer in peers.contributors), default=peers.completed_rounds)
    return peers.completed_rounds - 1 if recipe.overlap else peers.completed_rounds  # the last round exchanges twice


class _IdleTrainer:
    """A `PeerTrainer` for a run in which only the clock advances."""

    def __init__(self, layout: ModelLayout) -> None:
        self.layout = layout

    def train(self, round: int, tasks: Sequence[TrainingTask]) -> Sequence[float | None]:
        return [None] * len(tasks)

    def skip(self, round: int, tasks: Sequence[TrainingTask]) -> None:
        pass

    def state_dict(self) -> StateTensors:
        return {}

    def load_state_dict(self, memory: StateTensors) -> None:
        pass

    def reset_optimizer(self, peer: int) -> None:
        pass

    def evaluate(self, peers: Sequence[int], vectors: torch.Tensor) -> list[Evaluation]:
        return [Evaluation() for _ in peers]

    def local_loss(self, peer: int, vector: Vector) -> float:
        return math.nan
