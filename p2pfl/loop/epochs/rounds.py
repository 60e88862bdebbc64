"""Averages a loop at the same points of its epochs as the other loops, and at the end of each epoch."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import inf, sqrt
from typing import Any

from p2pfl.loop.epochs.agreement import EpochAgreement
from p2pfl.loop.member import LoopMember

_MAX_GAIN = 2.0  # a larger factor can overshoot the optimum by more than the update has gained
_MAX_STRETCH = 4  # a pass with more than this many times its len() may be endless


@dataclass(frozen=True)
class LoopActions:
    """What `EpochRounds` asks of the loop's peer. For `postpone`, see `LateSteps`."""

    average: Callable[[], None]
    postpone: Callable[[], None]
    warn: Callable[[str], None]


@dataclass
class _Pass:
    """One iteration over a prepared loader. It is an epoch if the loop takes steps in it."""

    declared: int  # the loader's len()
    length: int  # the expected number of batches
    thread: int
    position: int = 0  # the number of the current batch, from 1
    stepped_at: int = 0  # the position of the latest step
    total_steps: int = 0  # of the loop, up to that step
    steps_on_batch: int = 0  # of all optimizers, at that position
    late_steps: int = 0  # after the pass
    rounds: int = 0
    has_ended: bool = False


class EpochRounds:
    """Follows the batches of a prepared loader, and the optimizer steps between them.

    Rounds are measured in batches, so that neither a skipped step nor gradient accumulation moves the loops apart.

    Attributes:
        averaged_epoch: The number of the epoch whose average the model has, or 0 once the loop has taken another step.
        has_trained: Whether the loop has taken a step.
        is_used: Whether the loop has iterated over the loader.
    """

    def __init__(self, agreement: EpochAgreement, member: LoopMember, actions: LoopActions) -> None:
        self.agreement = agreement
        self._member = member
        self._average = actions.average
        self._postpone = actions.postpone
        self._warn = actions.warn
        self._current: _Pass | None = None
        self._just_completed: _Pass | None = None  # until its late steps or the next pass
        self._unfinished: _Pass | None = None  # the first pass with steps since the end of an epoch
        self._observed_lengths: dict[int, int] = {}  # by len(), which is only an estimate for a stream
        self._steps = 0  # the batches after which the loop has stepped
        self._gaps: Counter[int] = Counter()  # the batches between two steps; 0 for a further step on one batch
        self._least_accumulation = 0  # of all loops, once it is known
        self._epochs = 0
        self.averaged_epoch = 0
        self.has_trained = False
        self.is_used = False

    @property
    def accumulation(self) -> int:
        """The usual number of batches in one of this loop's steps."""
        return max(sorted(self._gaps.keys() - {0}), key=self._gaps.__getitem__, default=1)

    @property
    def gain(self) -> float:
        """The factor for the updates of a loop that takes fewer steps than another. See `Pace.gain`."""
        if not 0 < self._least_accumulation < self.accumulation:
            return 1.0
        return min(_MAX_GAIN, sqrt(self.accumulation / self._least_accumulation))

    @property
    def is_in_epoch(self) -> bool:
        """Whether the calling thread iterates over the loader. A thread that only prefetches must not average."""
        return self._current is not None and self._current.thread == threading.get_ident()

    @property
    def patience(self) -> float:
        """The rounds' worth of steps after which the loop must average without waiting for the loader."""
        epoch = self._current
        if epoch is None or not self.is_in_epoch:
            return 1
        if epoch.length < epoch.position <= _MAX_STRETCH * epoch.declared:
            return inf
        return 2 * max(1, epoch.length / epoch.declared)  # the loop may break off its epochs early

    @property
    def step_limit(self) -> int:
        """The steps after which the loop has broken off an epoch, or 0 if it has completed one since."""
        return 0 if self._unfinished is None else self._unfinished.total_steps

    def follow(self, batches: Iterator[Any], declared: int) -> Iterator[Any]:
        """Yield the batches of one pass, and average between them. `declared` is the loader's len()."""
        length = self._observed_lengths.get(declared, declared)
        epoch = _Pass(declared, length, threading.get_ident())
        self._just_completed = None
        self.is_used = True
        try:
            for batch in batches:
                epoch.position += 1
                self._current = epoch
                if epoch.position == _MAX_STRETCH * declared + 1 and epoch.stepped_at:
                    self._warn(
                        f"the training loader has a len() of {declared}, but has yielded {epoch.position} batches, so "
                        "this site's epochs differ from the others'. Correct the length, or end the stream after it."
                    )
                yield batch
                if epoch.stepped_at == epoch.position < length and self._is_round_complete(epoch):
                    epoch.rounds += 1
                    self._average()
            epoch.length = epoch.position
            if epoch.stepped_at and epoch.length <= _MAX_STRETCH * declared:
                self._observed_lengths[declared] = epoch.length
            if epoch.stepped_at and not self.averaged_epoch:
                self._end_epoch(epoch)
        finally:
            if epoch.position >= epoch.length > 0:
                self._just_completed = epoch
            if self._current is epoch:
                self._current = None

    def record_step(self) -> None:
        """Record a step of any optimizer, and end the epoch if it is the last one."""
        self.has_trained = True
        self.averaged_epoch = 0
        if self._current is not None and self.is_in_epoch:
            self._record_step_in_pass(self._current)
        elif self._just_completed is not None:
            self._record_step_after_pass(self._just_completed)

    def _record_step_after_pass(self, epoch: _Pass) -> None:
        """Record a step for leftover or prefetched batches. Each of the loop's optimizers may take one."""
        epoch.late_steps += 1
        if epoch.late_steps >= epoch.steps_on_batch:
            self._just_completed = None
        if epoch.thread != threading.get_ident():
            return
        if not epoch.stepped_at:  # the loop accumulates the gradients of the whole epoch
            self._gaps[epoch.length] += 1
        if epoch.late_steps == 1:
            self._steps += 1
        self._end_epoch(epoch)

    def _record_step_in_pass(self, epoch: _Pass) -> None:
        is_last_batch = epoch.position == epoch.length
        gap = epoch.position - epoch.stepped_at
        if epoch.stepped_at and not (is_last_batch and gap):  # the last step may have fewer batches
            self._gaps[gap] += 1
        if gap:
            self._steps += 1
            epoch.steps_on_batch = 0
        epoch.steps_on_batch += 1
        epoch.stepped_at = epoch.position
        epoch.total_steps = self._steps
        if epoch.has_ended:  # the pass is longer than expected
            return
        self._unfinished = self._unfinished or epoch
        has_one_step_per_batch = epoch.length > 1 and 0 not in self._gaps
        if is_last_batch and has_one_step_per_batch:  # the loop may never ask for another batch
            self._end_epoch(epoch)

    def _is_round_complete(self, epoch: _Pass) -> bool:
        def has_reached_end(rounds: int) -> bool:
            return epoch.position * rounds >= (epoch.rounds + 1) * epoch.length

        # The steps are observed for as long as possible, which is until a round without accumulation would end.
        is_observed = bool(self._gaps) or self.agreement.every == 1
        return is_observed and has_reached_end(self.agreement.count_rounds()) and has_reached_end(self._count_rounds())

    def _count_rounds(self) -> int:
        if not self._least_accumulation and self._member.is_open:
            self.agreement.publish_accumulation(self.accumulation)
            self._least_accumulation = self.agreement.wait_for_least_accumulation()
        return self.agreement.count_rounds(self._least_accumulation or 1)

    def _end_epoch(self, epoch: _Pass) -> None:
        """Give the model the epoch's last average, also if the loop has stepped again since."""
        if epoch.has_ended:
            self._postpone()
        else:
            self._average_remaining_rounds(epoch)
            epoch.has_ended = True
            self._epochs += 1
        self._unfinished = None
        self.averaged_epoch = self._epochs

    def _average_remaining_rounds(self, epoch: _Pass) -> None:
        rounds = max(1, self._count_rounds() - epoch.rounds)  # a loop with very few steps catches up
        if self._member.state.has_overlap:  # each round sends the training of the previous one
            rounds += 1
        for _ in range(rounds):
            self._average()
        epoch.rounds += rounds
