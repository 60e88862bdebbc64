"""Reports the steps of all optimizers in this process, including optimizers that are created later.

PyTorch iterates over its global hooks without a lock, and a loop waits inside a hook while it averages. Adding or
removing a hook would raise an error in that loop. One pair of hooks is therefore installed once, and never removed.
"""

import inspect
import threading
from collections.abc import Iterator
from functools import cache
from types import FrameType
from typing import Any, Protocol

from torch._compile import _disable_dynamo
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

_HOOKED_STEP = Optimizer.profile_hook_step(lambda: None).__code__.co_qualname


class StepListener(Protocol):
    """Is called around each step of any optimizer, in the thread that takes the step."""

    def before_step(self, optimizer: Optimizer) -> None: ...

    def after_step(self, optimizer: Optimizer) -> None: ...


_listeners: list[StepListener] = []
_lock = threading.Lock()


def add_listener(listener: StepListener) -> None:
    """Start reporting steps to a listener, after the existing ones."""
    with _lock:
        _install_hooks()
        if listener not in _listeners:
            _listeners.append(listener)


def remove_listener(listener: StepListener) -> None:
    """Stop reporting steps to a listener, if it was added."""
    with _lock:
        if listener in _listeners:
            _listeners.remove(listener)


def is_nested_step() -> bool:
    """Return whether the step that is being reported runs inside another step that will be reported."""
    # A depth counter would be wrong after a step that raises, because PyTorch then skips the second hook.
    steps = [frame for frame in _frames() if frame.f_code.co_qualname == _HOOKED_STEP]
    return len(steps) > 1


def calling_optimizers() -> list[Optimizer]:
    """Return the optimizers whose `step` is running. A wrapper that skips `Optimizer.__init__` runs no hooks."""
    callers = [frame.f_locals.get("self") for frame in _frames() if frame.f_code.co_name == "step"]
    return [caller for caller in callers if isinstance(caller, Optimizer)]


def _frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


@cache
def _install_hooks() -> None:
    # A compiled optimizer must not trace the averaging. The variant that PyTorch's own optimizers use imports the
    # compiler only at the first step, which saves seconds and 150 MB in a loop without an optimizer.
    untraced: Any = _disable_dynamo
    report_before = untraced(_report_before)
    report_after = untraced(_report_after)
    register_optimizer_step_pre_hook(lambda optimizer, *_: report_before(optimizer) if _listeners else None)
    register_optimizer_step_post_hook(lambda optimizer, *_: report_after(optimizer) if _listeners else None)


def _report_before(optimizer: Optimizer) -> None:
    for listener in _listeners.copy():
        listener.before_step(optimizer)


def _report_after(optimizer: Optimizer) -> None:
    for listener in _listeners.copy():
        listener.after_step(optimizer)
