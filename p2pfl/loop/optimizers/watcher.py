"""Connects a loop's peer to the optimizers that train its model."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor, nn
from torch.optim import Optimizer

from p2pfl.loop.optimizers import hooks
from p2pfl.loop.optimizers.copies import Replacement
from p2pfl.loop.optimizers.counter import StepCounter
from p2pfl.loop.optimizers.finder import CopyFinder
from p2pfl.loop.optimizers.iteration import IterationTracker
from p2pfl.loop.optimizers.resets import (
    adapts_to_local_data,
    has_diverged_settings,
    has_vanishing_epsilon,
    overestimates_step_size,
    reset_diverged_state,
    reset_history,
)
from p2pfl.loop.optimizers.samples import Samples, sample_weights
from p2pfl.loop.optimizers.structure import (
    has_skipped_step,
    inner_optimizers,
    parameters_of,
    train_mode,
    unwrap_optimizer,
)
from p2pfl.printable import pluralize


class OptimizerWatcher:
    """Counts the steps of a loop, and corrects the state of its optimizers when p2pfl replaces the weights.

    Args:
        model: The module that is averaged.
        optimizer: The optimizer whose steps are counted, or None to count no steps.
        on_step: Called after each step of any optimizer of the model, with the number of steps to count for it.
        warn: Called once with each warning.

    Raises:
        UsageError: If `optimizer` is not one optimizer.
        ModelError: If it updates no parameter of the model.
    """

    def __init__(
        self, model: nn.Module, optimizer: object | None, on_step: Callable[[int], None], warn: Callable[[str], None]
    ) -> None:
        self._parameters: set[Tensor] = set(model.parameters())
        self._on_step = on_step
        self._warn = cache(warn)
        self._finders: WeakKeyDictionary[Optimizer, CopyFinder] = WeakKeyDictionary()
        self._discarded: Samples = {}  # the weights before the run
        self._stepped: dict[int, list[Optimizer]] = {}  # by thread, until the outermost step ends
        self._counter: StepCounter | None = None
        self._iteration = IterationTracker(self._parameters)
        if optimizer is not None:
            given = unwrap_optimizer(optimizer, model)
            self._counter = StepCounter(given, self._warn)
            self._warn_about_outside_tensors(given)
            self.add(optimizer)

    @property
    def known(self) -> list[Optimizer]:
        """The optimizers that were given, or have taken a step."""
        return list(self._finders)

    @property
    def counts_steps(self) -> bool:
        """Whether an optimizer was given."""
        return self._counter is not None

    def start(self) -> None:
        """Start watching steps."""
        hooks.add_listener(self)

    def stop(self) -> None:
        """Stop watching steps. `replacing_weights` still corrects the optimizers that are known."""
        hooks.remove_listener(self)

    def add(self, optimizer: object) -> None:
        """Make an optimizer and those inside it known, without counting them. Ignores optimizers of other models."""
        if not isinstance(optimizer, Optimizer) or not self._is_new(optimizer):
            return
        finder = CopyFinder(self._parameters)
        finder.replace_discarded(optimizer, self._discarded)
        finder.find(optimizer)
        self._finders[optimizer] = finder
        for inner in inner_optimizers(optimizer):
            self.add(inner)

    @contextmanager
    def replacing_weights(self, kind: Replacement) -> Iterator[None]:
        """Adapt the state of all known optimizers to the weights that are written inside the block."""
        if kind == "start" and not self._discarded:
            self._discarded = sample_weights(self._parameters)
        copies = [found for optimizer, finder in self._finders.items() for found in finder.find(optimizer)]
        for copy, tensors in copies:
            copy.end_round(tensors)
        copied = {parameter for _, tensors in copies for parameter in tensors}
        old = {parameter: parameter.detach().to("cpu", copy=True) for parameter in copied}
        yield
        moved: set[Tensor] = set()  # a wrapper may share its state with the inner optimizer
        for copy, tensors in copies:
            for parameter, tensor in tensors.items():
                if tensor not in moved:
                    copy.move(tensor.detach(), _like(tensor, old[parameter]), _like(tensor, parameter), kind)
                    moved.add(tensor)
            copy.start_round(tensors)
        for optimizer in self._finders:
            reset_history(optimizer)
            reset_diverged_state(optimizer, self._parameters, moved)
            self._warn_about_uncorrected_state(optimizer)

    @contextmanager
    def keeping_modes(self) -> Iterator[None]:
        """Restore the modes of schedule-free optimizers after a block. A change of mode moves the weights."""
        modes: dict[Any, bool | None] = {optimizer: train_mode(optimizer) for optimizer in self._finders}
        try:
            yield
        finally:
            for optimizer, mode in modes.items():
                if mode is not None and train_mode(optimizer) != mode:
                    restore = optimizer.train if mode else optimizer.eval
                    restore()

    @property
    def is_within_iteration(self) -> bool:
        """Whether an average must wait for the step of another optimizer."""
        return self._counter is not None and self._iteration.expects_step

    def warn_about_distinct_data(self) -> None:
        """Warn of the optimizers that lose accuracy if the sites have different data."""
        for optimizer in filter(adapts_to_local_data, self._finders):
            self._warn(
                f"this site's updates oppose the others', and {type(optimizer).__name__} fits its steps to this site's "
                "data. The common model may be far worse than with SGD or Adam, so compare it with one of them."
            )

    def before_step(self, optimizer: Optimizer) -> None:
        """Discover an optimizer that is about to step, and its wrappers."""
        if self._is_new(optimizer):
            for found in (optimizer, *hooks.calling_optimizers()):
                self.add(found)
        if optimizer in self._finders:
            self._finders[optimizer].before_step(optimizer)

    def after_step(self, optimizer: Optimizer) -> None:
        """Count a step once the outermost optimizer has finished it."""
        thread = threading.get_ident()
        if optimizer in self._finders:
            self._stepped.setdefault(thread, []).append(optimizer)
        if thread not in self._stepped or hooks.is_nested_step():
            return
        stepped = self._stepped.pop(thread)
        for known in stepped:
            self._finders[known].after_step(known)
        steps = 0
        if self._counter is not None:
            steps = 0 if has_skipped_step(optimizer) else self._counter.count(stepped)
            self._iteration.record_step(parameters_of(stepped[-1]), steps)
        self._on_step(steps)

    def _is_new(self, optimizer: Optimizer) -> bool:
        return optimizer not in self._finders and not self._parameters.isdisjoint(parameters_of(optimizer))

    def _warn_about_uncorrected_state(self, optimizer: Optimizer) -> None:
        if overestimates_step_size(optimizer):
            self._warn(
                f"{type(optimizer).__name__} estimates its step size from this site's gradients, and can diverge if "
                "the sites have different data. In that case, use an optimizer with a learning rate, such as Adam."
            )
        if has_vanishing_epsilon(optimizer):
            self._warn(
                f"the eps of {type(optimizer).__name__} is 0 in float16, so its steps can produce NaN at any learning "
                "rate. Keep the trainable weights in bfloat16 or float32."
            )
        if has_diverged_settings(optimizer):
            self._warn(
                f"the parameter groups of {type(optimizer).__name__} contain NaN, which p2pfl cannot reset. "
                "Create a new optimizer, and check the data and the learning rate."
            )

    def _warn_about_outside_tensors(self, optimizer: Optimizer) -> None:
        trained = {parameter for parameter in parameters_of(optimizer) if parameter.requires_grad}
        if outside := len(trained - self._parameters):
            self._warn(
                f"the optimizer trains {pluralize(outside, 'tensor')} outside the model, which will differ between "
                "peers. To average everything, pass a list of all modules as the model."
            )


def _like(tensor: Tensor, weights: Tensor) -> Tensor:
    """Return weights with the device, type and shape of a state tensor."""
    return weights.detach().to(tensor.device, tensor.dtype).reshape(tensor.shape)
