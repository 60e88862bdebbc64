"""Takes a finished loop through its last rounds, so that the result contains its training.

If the loop's data resembles the others', it shares its last steps and retires. Otherwise, the others would undo its
training within a few rounds, so its last weights stand in for it. They also hold the model back, so they stand in only
for a time in proportion to the loop's own length.
"""

import time
from collections.abc import Callable
from math import ceil

from p2pfl.loop.learner import LoopLearner
from p2pfl.loop.pace import Pace

# The rounds in which a finished loop resends its last weights, as a fraction of the rounds that it has trained.
_RESEND_FRACTION = 1 / 3
_OPPOSED_RESEND_FRACTION = 1.0
_MIN_ESSENTIAL_ROUNDS = 16  # with fewer, the average of opposed sites is often worse than the largest site alone


def share_remaining_training(
    learner: LoopLearner, pace: Pace, deadline: float, on_standing_in: Callable[[], None]
) -> None:
    """Take part in the rounds that need this loop, until the `time.monotonic` deadline at the latest."""
    part = min(1.0, pace.steps / pace.due)
    if not part and learner.has_changed_weights():  # by an uncounted optimizer, for example
        part = 1.0
    trained = learner.round + part
    learner.roster.publish(
        is_finished=True, is_distinct=learner.drift.is_distinct, trained=trained, shared=learner.round
    )
    if part:
        _share(learner, pace.steps, max(0.0, _needed_part(learner, deadline) - part), deadline)
    needed = _needed_part(learner, deadline)
    fraction = _OPPOSED_RESEND_FRACTION if learner.drift.is_opposed else _RESEND_FRACTION
    last_round = ceil(trained + trained * fraction)
    if needed and learner.round < last_round and learner.can_stand_in():
        on_standing_in()
        while needed and learner.round < last_round:
            _share(learner, 0, needed, deadline)
            needed = _needed_part(learner, deadline)
    is_essential = learner.drift.is_opposed and trained >= _MIN_ESSENTIAL_ROUNDS
    if not is_essential:
        learner.roster.idle_rounds = max(0, learner.round - round(trained))
        learner.roster.wake_peer()
    if learner.recipe.overlap:  # each round sends the training of the previous one
        _share(learner, 0, 0.0, deadline)


def _needed_part(learner: LoopLearner, deadline: float) -> float:
    """Wait until it is known which part of the current round the others train, if that would undo this loop's work."""
    roster = learner.roster
    roster.publish(is_distinct=roster.own.is_distinct or learner.drift.is_distinct, is_opposed=learner.drift.is_opposed)
    roster.wake_peer()
    while roster.own.is_distinct and _may_continue(learner, deadline):
        part = roster.trained_by_others(learner.round)
        if part is not None:
            return part
        learner.wait_for_news(deadline)
    return 0.0


def _share(learner: LoopLearner, steps: int, missing_part: float, deadline: float) -> None:
    if _may_continue(learner, deadline):
        learner.roster.publish(shared=learner.round + 1)
        learner.end_round(steps, deadline, missing_part=missing_part)


def _may_continue(learner: LoopLearner, deadline: float) -> bool:
    return not learner.has_ended and time.monotonic() < deadline
