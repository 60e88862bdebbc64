"""Keeps repeated scores of one average from using up the patience of early stopping and of schedulers."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from p2pfl.loop.peer import LoopPeer
from p2pfl.loop.wrapping import wrap_method

_PLATEAU_SCHEDULERS = {"ReduceLROnPlateau", "GreedyLR"}


@dataclass(frozen=True)
class _ScoredAverage:
    average: int
    step: int


class PatienceGuard:
    """Passes only the first score of each average to the objects that wait for an improvement."""

    def __init__(self, peer: LoopPeer, stack: ExitStack) -> None:
        """Guard objects until the stack is closed."""
        self._peer = peer
        self._stack = stack
        self._latest: _ScoredAverage | None = None
        self._has_warned = False

    def record_validation(self, step: int) -> None:
        """Record that a validation starts after this optimizer step."""
        previous = self._latest
        self._latest = _ScoredAverage(self._peer.averages, step) if self._peer.is_open else None
        if previous is not None and self._repeats(previous) and not self._has_warned:
            self._has_warned = True
            self._peer.warn(
                f"the validations after steps {previous.step} and {step} score the same average. Early stopping and "
                f"ReduceLROnPlateau count each average once. Lower `every` to {step - previous.step} or less."
            )

    def guard_method(self, owner: object, name: str) -> None:
        """Skip the calls of a method that would count another validation of the same average."""
        counted: _ScoredAverage | None = None

        def count_once(method: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> None:
            nonlocal counted
            if counted is None or not self._repeats(counted):
                counted = self._latest
                method(*arguments, **keywords)

        wrap_method(self._stack, owner, name, count_once)

    def guard_scheduler(self, scheduler: object) -> None:
        """Guard a learning rate scheduler, if it follows a score."""
        if any(kind.__name__ in _PLATEAU_SCHEDULERS for kind in type(scheduler).__mro__):
            self.guard_method(scheduler, "step")
            wrap_method(self._stack, scheduler, "state_dict", _state_without_wrappers)

    def _repeats(self, earlier: _ScoredAverage) -> bool:
        latest = self._latest
        return latest is not None and latest.average == earlier.average and latest.step > earlier.step


def _state_without_wrappers(state_dict: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Return a scheduler's state, which would otherwise include every attribute of the object."""
    return {name: value for name, value in state_dict().items() if name not in ("step", "state_dict")}
