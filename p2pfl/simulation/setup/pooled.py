"""Turns the problem of many peers into that of one model, which trains on the data of all of them."""

from dataclasses import replace

import msgspec

from p2pfl.data.partition import union_of_partitions
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.setup.problem import Problem


def pool_peers(problem: Problem) -> Problem:
    """Return the problem with a single peer that has the training samples of all peers."""
    part = union_of_partitions(problem.parts)
    steps = 0
    if problem.recipe.fair_baselines:
        steps = _steps_for_equal_samples(problem.recipe, problem.counts.tolist(), len(part))
    schedule = Schedule.from_topology(Topology("pooled", 1, ()))
    return replace(problem, parts=(part,), schedule=schedule, names=("pooled",), pooled_steps=steps)


def with_pooled_steps(problem: Problem) -> Problem:
    """Return the problem as an engine runs it. The run's files keep the `steps` of a peer, which the user has set."""
    if not problem.pooled_steps:
        return problem
    return replace(problem, recipe=msgspec.structs.replace(problem.recipe, steps=problem.pooled_steps))


def _steps_for_equal_samples(recipe: Recipe, sizes: list[int], pooled_size: int) -> int:
    """Return the steps in which one model sees as many samples as the participants of an average round together."""
    all_samples = sum(_samples_per_round(recipe, size) for size in sizes)
    samples = all_samples * recipe.participant_count(len(sizes)) / len(sizes)
    epochs, rest = divmod(samples, pooled_size)
    steps = int(epochs) * _batch_count(recipe, pooled_size) + round(rest / recipe.batch_size)
    return max(1, steps)


def _samples_per_round(recipe: Recipe, size: int) -> int:
    if not recipe.steps:
        return recipe.epochs * size
    epochs, full_batches = divmod(recipe.steps, _batch_count(recipe, size))
    return epochs * size + full_batches * recipe.batch_size


def _batch_count(recipe: Recipe, size: int) -> int:
    return max(1, -(-size // recipe.batch_size))
