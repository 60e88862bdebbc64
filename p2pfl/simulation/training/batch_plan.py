"""Plans the batches of a block of peers for many rounds at once. They are the batches of live peers."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.learning.learner import shuffle_seeds
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.permutations import permutation_prefixes

_Integers: TypeAlias = npt.NDArray[np.int64]

_MAX_PLANNED_ROUNDS = 1024
_MAX_PLANNED_INDICES = 1 << 18  # of all peers together


class BatchGroup(NamedTuple):
    """The peers whose batches have the same size in one step."""

    members: list[int]  # ascending positions within the block
    size: int


@dataclass(frozen=True, eq=False)
class BatchLayout:
    """The place of each batch of a block in its peer's shuffled samples, which is the same in every round.

    Attributes:
        steps: The number of steps of each peer.
        sizes: The batch sizes [steps, peers], which are 0 after a peer's last step.
        epochs: The epoch [steps, peers] of each batch.
        positions: The positions [steps, peers, width] in the epoch's order. A smaller batch repeats its last one.
    """

    steps: list[int]
    sizes: _Integers
    epochs: _Integers
    positions: _Integers

    @cached_property
    def active(self) -> list[list[int]]:
        """The positions within the block of the peers that take each step."""
        return [np.flatnonzero(sizes).tolist() for sizes in self.sizes]

    def mean_losses(self, totals: Sequence[float]) -> list[float]:
        """Return each peer's mean loss, given the sum over its steps."""
        return [total / steps for total, steps in zip(totals, self.steps, strict=True)]

    @cached_property
    def groups(self) -> list[list[BatchGroup]]:
        """The groups of each step, by ascending batch size."""
        return [
            [BatchGroup(np.flatnonzero(sizes == size).tolist(), size) for size in sorted({*sizes.tolist()} - {0})]
            for sizes in self.sizes
        ]


class _PlannedRounds(NamedTuple):
    layout: BatchLayout
    rounds: range
    indices: _Integers  # [rounds, steps, peers, width]


class BatchPlan:
    """The upcoming batches of each block."""

    def __init__(self, problem: Problem, skips_single_samples: bool = False) -> None:
        """With `skips_single_samples`, a last batch of one sample is left out, as by a learner with buffers."""
        self._problem = problem
        train = problem.data.train
        self._is_like_loader = isinstance(train, LazyExamples) and train.shuffles_like_loader
        self._min_last_size = 2 if skips_single_samples else 1
        if problem.recipe.drop_last or (isinstance(train, LazyExamples) and train.loader.drop_last):
            self._min_last_size = problem.recipe.batch_size
        self._plans: dict[tuple[int, ...], _PlannedRounds] = {}

    def batches(
        self, round: int, peers: Sequence[int], steps: Sequence[int] | None = None
    ) -> tuple[BatchLayout, _Integers]:
        """Return the layout and the sample indices [steps, peers, width] of a block's batches in a round.

        `steps` optionally overrides the recipe's number of steps for each peer.
        """
        if steps is not None or self._problem.recipe.participation < 1:  # the next round has other blocks
            layout = self.layout(peers, steps)
            return layout, self._draw(range(round, round + 1), peers, layout)[0]
        block = tuple(peers)
        plan = self._plans.get(block)
        if plan is None or round not in plan.rounds:
            layout = self.layout(peers) if plan is None else plan.layout
            rounds = self._rounds_to_plan(round, layout)
            plan = self._plans[block] = _PlannedRounds(layout, rounds, self._draw(rounds, peers, layout))
        return plan.layout, plan.indices[round - plan.rounds.start]

    def layout(self, peers: Sequence[int], steps: Sequence[int] | None = None) -> BatchLayout:
        """Return the layout of a block's batches. See `batches`."""
        recipe = self._problem.recipe
        counts = np.array([len(self._problem.parts[peer]) for peer in peers])
        if steps is None:
            steps = [self._problem.steps(peer) for peer in peers]
        full_batches, last_sizes = np.divmod(counts, recipe.batch_size)
        uses_last_batch = last_sizes >= self._min_last_size
        batches_per_epoch = np.maximum(1, np.where(uses_last_batch, full_batches + 1, full_batches))
        step_numbers = np.arange(max(steps)).reshape(-1, 1)
        epochs, batch_numbers = np.divmod(step_numbers, batches_per_epoch)
        starts = batch_numbers * recipe.batch_size
        sizes = np.where(step_numbers < np.array(steps), np.minimum(recipe.batch_size, counts - starts), 0)
        width = min(recipe.batch_size, int(counts.max()))
        positions = np.minimum(starts[:, :, None] + np.arange(width), counts[:, None] - 1)
        return BatchLayout(list(steps), sizes, epochs, positions)

    def _rounds_to_plan(self, first: int, layout: BatchLayout) -> range:
        steps, _, width = layout.positions.shape
        fitting = _MAX_PLANNED_INDICES // (self._problem.peers * steps * width)
        # A run may be stopped early, so a plan is never longer than the run so far.
        count = min(fitting, _MAX_PLANNED_ROUNDS, first, self._problem.recipe.rounds - first)
        return range(first, first + max(1, count))

    def _draw(self, rounds: range, peers: Sequence[int], layout: BatchLayout) -> _Integers:
        """Return the sample indices [rounds, steps, peers, width]. A finished peer repeats its first sample."""
        parts = [self._problem.parts[peer] for peer in peers]
        counts = np.array([len(part) for part in parts])
        is_taken = layout.sizes > 0
        shuffled = np.zeros((len(rounds), *layout.positions.shape), dtype=np.int64)  # positions in the peers' parts
        for epoch in range(layout.epochs[is_taken].max() + 1):
            steps, columns = np.nonzero(is_taken & (layout.epochs == epoch))
            members, member_by_batch = np.unique(columns, return_inverse=True)
            positions = layout.positions[steps, columns]
            seats = [str(peers[member]) for member in members.tolist()]
            seeds = shuffle_seeds(self._problem.recipe.seed, seats, rounds, epoch)
            length = int(positions.max()) + 1
            orders = permutation_prefixes(seeds, counts[members].tolist(), length, self._is_like_loader)
            shuffled[:, steps, columns] = orders.swapaxes(0, 1)[:, member_by_batch[:, None], positions]
        part_starts = counts.cumsum() - counts
        samples: _Integers = np.concatenate(parts, dtype=np.int64)[part_starts[:, None] + shuffled]
        return samples
