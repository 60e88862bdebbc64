"""Turns the problem of many peers into that of one model, which trains on the data of all of them."""

from dataclasses import replace
from typing import NamedTuple

import msgspec

from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.partition import union_of_partitions
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.simulation.setup.problem import Problem


def pool_peers(problem: Problem) -> Problem:
    """Return the problem with a single peer that has the training samples of all peers."""
    part = union_of_partitions(problem.parts)
    steps = 0
    if problem.recipe.fair_baselines:
        steps = _steps_for_equal_samples(problem, len(part))
    schedule = Schedule.from_topology(Topology("pooled", 1, ()))
    return replace(problem, parts=(part,), schedule=schedule, names=("pooled",), pooled_steps=steps)


def with_pooled_steps(problem: Problem) -> Problem:
    """Return the problem as an engine runs it. The run's files keep the `steps` of a peer, which the user has set."""
    if not problem.pooled_steps:
        return problem
    return replace(problem, recipe=msgspec.structs.replace(problem.recipe, steps=problem.pooled_steps))


def _steps_for_equal_samples(problem: Problem, pooled_size: int) -> int:
    """Return the steps in which one model sees as many samples as the participants of an average round together."""
    recipe = problem.recipe
    all_samples = sum(_samples_per_round(problem, peer) for peer in range(problem.peers))
    samples = all_samples * recipe.participant_count(problem.peers) / problem.peers
    epoch = _epoch_of(problem, pooled_size)
    epochs, rest = divmod(samples, epoch.samples)
    return max(1, int(epochs) * epoch.batches + round(rest / epoch.batch_size))


def _samples_per_round(problem: Problem, peer: int) -> int:
    if not len(problem.parts[peer]):
        return 0
    epoch = _epoch_of(problem, len(problem.parts[peer]))
    epochs, full_batches = divmod(problem.steps(peer), epoch.batches)
    return epochs * epoch.samples + full_batches * epoch.batch_size


class _Epoch(NamedTuple):
    batches: int
    samples: int
    batch_size: int


def _epoch_of(problem: Problem, size: int) -> _Epoch:
    """Return what one pass over `size` samples trains on."""
    train = problem.data.train
    loader = train.loader if isinstance(train, LazyExamples) else None
    if loader is not None and loader.is_batched:  # each sample is a whole batch
        return _Epoch(size, size, 1)
    batch_size = min(problem.recipe.batch_size, size)
    if problem.recipe.drop_last or (loader is not None and loader.drop_last):
        size -= size % batch_size
    return _Epoch(-(-size // batch_size), size, batch_size)
