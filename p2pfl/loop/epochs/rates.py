"""Keeps the learning rate schedules of a run's loops together.

A loop whose rate stays high while the others' rates decay takes over the model. That happens when a script restarts
with its schedule, when a schedule was built for a shorter epoch, and when `ReduceLROnPlateau` reacts at only one site.
A *rate* here is a learning rate as a fraction of its peak, so sites may have different learning rates.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

from torch import nn
from torch.optim import Optimizer

from p2pfl.loop.member import LoopMember, RunState
from p2pfl.loop.optimizers.structure import parameters_of
from p2pfl.protocol.loop_roster import LoopNotice

_SIMILAR_RATIO = 1.5
_NEGLIGIBLE_RATE = 0.005
_REMEMBERED_ROUNDS = 16  # a notice may arrive after its round
_LATE_NOTE = (
    "this loop has joined late, so its learning rate is lowered to the point that the run's schedule has reached."
)
_FOLLOWING_NOTE = (
    "this loop's learning rate schedule differs from the run's, and follows the run's from now on. Otherwise, the site "
    "with the higher rate would take over the model."
)


class RateFollower:
    """A step listener that replaces the learning rate for the duration of a step. The script's scheduler is unchanged.

    Attributes:
        shares_epochs: Whether the loop has the same epochs as the others, so that their schedules should be equal.
    """

    def __init__(self, model: nn.Module, member: LoopMember, tell: Callable[[str], None]) -> None:
        self._parameters = set(model.parameters())
        self._member = member
        self._tell = cache(tell)
        self._optimizer_id = 0  # of the first optimizer that has stepped in this round
        self._peaks: WeakKeyDictionary[Optimizer, dict[int, float]] = WeakKeyDictionary()  # by parameter group
        self._rate = 1.0  # that the script has set
        self._past_rates: OrderedDict[int, float] = OrderedDict()  # by `LoopNotice.rate_round`
        self._limit = 1.0
        self._target: float | None = None
        self._replaced: list[tuple[dict[str, Any], float]] = []
        self.shares_epochs = False

    def end_round(self) -> None:
        """Publish the rate of the round's last step."""
        position = self._member.state.round + 1
        self._past_rates[position] = self._rate
        if len(self._past_rates) > _REMEMBERED_ROUNDS:
            self._past_rates.popitem(last=False)
        rate = float(f"{self._rate:.2g}")  # so that a slow decay needs few notices
        if self.shares_epochs or rate != self._member.roster.own.rate:
            self._member.roster.publish(rate=rate, rate_round=position)

    def start_round(self) -> None:
        """Choose the round's rate from those of the leading loops."""
        self._optimizer_id = 0
        own = self._member.roster.own
        leader = _choose_leader(own, self._member.state)
        is_late = leader.first_round < own.first_round
        self._limit = leader.rate if is_late else 1.0
        if is_late or leader is own or not self.shares_epochs:
            self._target = None
            return
        own_rate = self._past_rates.get(leader.rate_round, leader.rate)
        if self._target is not None or _exceeds(own_rate, leader.rate) or _exceeds(leader.rate, own_rate):
            self._target = leader.rate

    def before_step(self, optimizer: Optimizer) -> None:
        if not self._optimizer_id and not self._parameters.isdisjoint(parameters_of(optimizer)):
            self._optimizer_id = id(optimizer)
        if id(optimizer) != self._optimizer_id:
            return
        self.restore()  # a step may have raised, or may call the step of its base class
        groups = self._groups_with_peaks(optimizer)
        self._rate = max((max(0.0, group["lr"] / peak) for group, peak in groups), default=1.0)
        if self._target is not None:
            self._replace(groups, self._target)
            self._tell(_FOLLOWING_NOTE)
        elif _exceeds(self._rate, self._limit):
            self._replace(groups, self._limit)
            self._tell(_LATE_NOTE)

    def after_step(self, optimizer: Optimizer) -> None:
        if id(optimizer) == self._optimizer_id:
            self.restore()

    def restore(self) -> None:
        """Give the optimizer the script's learning rates again."""
        while self._replaced:
            group, learning_rate = self._replaced.pop()
            group["lr"] = learning_rate

    def _replace(self, groups: list[tuple[dict[str, Any], float]], rate: float) -> None:
        for group, peak in groups:
            self._replaced.append((group, group["lr"]))
            # Scaling keeps the proportions of groups with different schedules, such as a group that is not trained yet.
            group["lr"] = group["lr"] * rate / self._rate if self._rate else peak * rate

    def _groups_with_peaks(self, optimizer: Optimizer) -> list[tuple[dict[str, Any], float]]:
        """Return the groups whose learning rate is a number, with its highest value so far or before a resume."""
        peaks = self._peaks.setdefault(optimizer, {})
        groups = optimizer.param_groups
        default = getattr(optimizer, "defaults", {}).get("lr") if len(groups) == 1 else None
        found = []
        for index, group in enumerate(groups):
            if isinstance(group.get("lr"), int | float):
                values = (peaks.get(index), group["lr"], group.get("initial_lr", default), group.get("max_lr"))
                peaks[index] = max(value for value in values if isinstance(value, int | float))
                if peaks[index] > 0:
                    found.append((group, peaks[index]))
        return found


def _choose_leader(own: LoopNotice, state: RunState) -> LoopNotice:
    """Return the loop whose schedule counts. In a robust run, that is the one with the median rate."""
    loops = (own, *state.others)
    if state.is_robust:
        return sorted(loops, key=lambda notice: notice.rate)[len(loops) // 2]
    return max(loops, key=lambda notice: (_seniority(notice), notice.rate))


def _seniority(notice: LoopNotice) -> tuple[int, int]:
    """Return a key that is greatest for the loops that have started first, and have the most batches of those."""
    return -notice.first_round, notice.epoch.batches if notice.epoch else 0


def _exceeds(rate: float, other: float) -> bool:
    return rate > _SIMILAR_RATIO * other + _NEGLIGIBLE_RATE
