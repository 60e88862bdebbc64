"""Decides which peers are trained together.

Blocks keep a step within the CPU cache, and give several workers something to do. But each block repeats the overhead
of every call. Rounding depends on the blocks, so they depend only on the problem, and never on the number of workers.
On a GPU, they depend on its free memory instead.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from math import ceil
from typing import Protocol

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.learning.step_correction import split_step_correction, stack_step_corrections
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.batches import steps_per_round
from p2pfl.simulation.training.forward_cost import ForwardCost
from p2pfl.vectors.row_views import Vectors

_MAX_SMALL_ROUND_STEPS = 4
_MAX_FEW_PEERS = 32  # they form so few blocks that only small rounds gain much from merging them
_MAX_CHEAP_BLOCK_S = 0.01  # estimated arithmetic of a block's round, up to which a second worker does not pay off
_UPDATED_BYTES_PER_S = 5e9


class BlockTrainer(Protocol):
    """The interface for training a block of simulated peers for one round."""

    @property
    def peers_per_block(self) -> int:
        """The preferred number of peers per `train` call, which affects speed, and rounding if peers are batched."""
        ...

    def train(
        self, round: int, peers: Sequence[int], rows: Vectors, steering: StepCorrection | None = None
    ) -> list[float]:
        """Train the peers' flat parameter vectors [size] in place for one round, and return their mean training losses.

        The tensors of `steering` have shape [len(peers), size], with one row per peer. Its velocity is updated in
        place.
        """
        ...


def has_small_rounds(problem: Problem) -> bool:
    """Return whether peers take so few steps per round that the set-up of a round costs as much as its steps."""
    recipe = problem.recipe
    return bool(recipe.steps) and recipe.steps <= _MAX_SMALL_ROUND_STEPS


def cheap_block_size(problem: Problem, cost: ForwardCost, model_bytes: int) -> int:
    """Return how many peers have so little arithmetic in a round that they are best trained as one block, or 0."""
    if not cost.bytes or (problem.peers <= _MAX_FEW_PEERS and not has_small_rounds(problem)):
        return 0
    mean_steps = sum(steps_per_round(problem.recipe, len(part)) for part in problem.parts) / problem.peers
    step_s = cost.seconds + model_bytes / _UPDATED_BYTES_PER_S
    return min(problem.peers, int(_MAX_CHEAP_BLOCK_S / (mean_steps * step_s)))


def group_into_blocks(peers: int, block_size: int) -> list[list[int]]:
    """Split the peers into blocks of consecutive peers, of which the last may be smaller."""
    return [list(range(start, min(start + block_size, peers))) for start in range(0, peers, block_size)]


def equal_block_size(peers: int, max_size: int) -> int:
    """Return the size of the fewest equal blocks that have at most `max_size` peers, or 1 peer."""
    return ceil(peers / ceil(peers / max(1, max_size)))


def train_longest_first(
    train: Callable[[Sequence[int], Vectors, StepCorrection | None], list[float]],
    steps: list[int],
    peers: Sequence[int],
    rows: Vectors,
    steering: StepCorrection | None,
) -> list[float]:
    """Call `train` with the peers sorted by descending `steps`, and return the losses in the original order."""
    if steps == sorted(steps, reverse=True):
        return train(peers, rows, steering)
    order = sorted(range(len(peers)), key=steps.__getitem__, reverse=True)
    corrections = split_step_correction(steering, len(peers))
    with stack_step_corrections([corrections[k] for k in order]) as correction:
        losses = train([peers[k] for k in order], [rows[k] for k in order], correction)
    return [loss for _, loss in sorted(zip(order, losses, strict=True))]


def slice_step_correction(steering: StepCorrection | None, peer_slice: slice) -> StepCorrection | None:
    """Return the step correction for a slice of the peers, using views of the original tensors."""
    if steering is None:
        return None
    pull, velocity = (None if rows is None else rows[peer_slice] for rows in (steering.pull, steering.velocity))
    return replace(steering, pull=pull, velocity=velocity)
