"""Presents a user's loop to a peer as its learner, by passing control between their two threads.

The loop runs only while the peer's worker thread waits in `train`. At all other times, the loop waits, and executes
what the worker asks of the model. The loop's thread is therefore the only one that uses the model.
"""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from typing import Literal

from torch import nn

from p2pfl.learning.learner import Evaluation, Training, TrainingFinished
from p2pfl.loop.logged_values import LoggedValues
from p2pfl.loop.settings import complete_settings
from p2pfl.loop.weights import LoopWeights
from p2pfl.protocol.messages import Settings
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.vectors.layout import ModelLayout, Vector

_POLL_S = 0.5  # for stop requests, and for Ctrl-C on Windows


class LoopLearner:
    """The learner of a user's loop, and its own `OpenEndedBuilder`.

    Attributes:
        logged: The values that the loop has logged in this round.
        has_ended: Whether the peer has left the network, as far as the loop knows.
    """

    data = ""
    _weights: LoopWeights  # set when the learner is built

    def __init__(self, model: nn.Module, defaults: Settings) -> None:
        self._model, self._defaults = model, defaults
        self._requests: SimpleQueue[Callable[[], None] | Literal["train", "ended"]] = SimpleQueue()  # to the loop
        self._replies: SimpleQueue[Training | None] = SimpleQueue()  # to the worker; None only wakes it
        self._is_closed = threading.Event()  # set once the loop takes no more steps
        self._loaded: Vector | None = None  # the last vector from the peer, until the loop has trained it
        self._is_written = self._overlaps = self.has_ended = False
        self._evaluation, self._resumed_at = Evaluation(), 0.0
        self.logged = LoggedValues()

    # The peer's side

    def complete_settings(self, settings: Settings) -> Settings:
        return complete_settings(self._defaults, settings)

    def __call__(self, recipe: NetworkRecipe) -> "LoopLearner":
        self._overlaps = recipe.overlap
        self._ask_loop(lambda: setattr(self, "_weights", LoopWeights(self._model, recipe.buffers)))
        return self

    @property
    def layout(self) -> ModelLayout:
        # A run's result would hold a copy of the frozen parameters, which may be most of the model.
        return replace(self._weights.layout, whole=None) if self._is_closed.is_set() else self._weights.layout

    def leave_out_frozen(self, leave: bool = True) -> None:
        self._weights.layout = self._weights.trained if leave else self._weights.complete

    def parameters(self, out: Vector) -> None:
        self._ask_loop(self._write_loaded)
        self._ask_loop(partial(self._weights.read, out))

    def load(self, vector: Vector) -> None:
        self._loaded, self._is_written = vector, False  # written when the loop resumes

    def train(self, round: int, budget_s: float | None, stopped: Callable[[], bool]) -> Training:
        self._requests.put("train")
        while not (self._is_closed.is_set() or stopped()):
            if training := self._wait_for_reply():
                self._loaded = None
                return training
        raise TrainingFinished

    def evaluate(self) -> Evaluation:
        """Return what the loop logged in the round. It is returned once, since it describes no other model."""
        evaluation, self._evaluation = self._evaluation, Evaluation()
        return evaluation

    def end(self) -> None:
        """Release the loop for good, because the peer has left the network."""
        self._requests.put("ended")

    def _wait_for_reply(self) -> Training | None:
        with suppress(Empty):
            return self._replies.get(timeout=_POLL_S)
        return None

    def _ask_loop(self, work: Callable[[], None]) -> None:
        """Run a function in the loop's thread. An exception is raised there, and the loop then calls `close`."""
        done: Future[None] = Future()

        def request() -> None:
            work()
            done.set_result(None)

        self._requests.put(request)
        while not self._is_closed.is_set():
            with suppress(TimeoutError):
                return done.result(_POLL_S)
        raise TrainingFinished

    # The loop's side

    def wait_for_round(self, deadline: float = inf) -> None:
        """Serve the peer until a round starts or the peer has left. After `close`, wait only for the latter."""
        while not self.has_ended and (left_s := deadline - time.monotonic()) > 0:
            try:
                request = self._requests.get(timeout=min(left_s, _POLL_S))
            except Empty:
                continue
            if request == "ended":
                self.has_ended = True
            elif self._is_closed.is_set():
                continue
            elif request == "train":
                self._write_loaded()
                self._weights.check_unshared()
                self._resumed_at = time.perf_counter()
                return
            else:
                request()
                del request  # it refers to a whole model, which must not be kept while waiting

    def end_round(self, steps: int, deadline: float = inf) -> None:
        """Hand the trained weights to the peer, and return once the model holds the average."""
        self._weights.check_unshared()
        values, seconds = self.logged.pop_means(), time.perf_counter() - self._resumed_at
        loss, test_loss, accuracy = (values.pop(name, None) for name in ("loss", "test_loss", "test_accuracy"))
        self._evaluation = Evaluation(test_loss, accuracy, values)
        self._replies.put(Training(steps, steps, loss, seconds))
        self.wait_for_round(deadline)

    def share_remaining_training(self, steps: int, deadline: float) -> None:
        """Take part in the rounds that are needed to average everything that the loop has trained."""
        if not self.has_ended and (steps or self._loaded is None or self._weights.differs_from(self._loaded)):
            self.end_round(steps, deadline)
        if not self.has_ended and self._overlaps:  # each round sends the training of the previous one
            self.end_round(0, deadline)

    def close(self) -> None:
        """Report that the loop takes no more steps. May be called from any thread."""
        self._is_closed.set()
        self._replies.put(None)

    def write(self, vector: Vector) -> None:
        """Copy the run's result into the model."""
        self._weights.write(vector)

    def _write_loaded(self) -> None:
        if self._loaded is not None and not self._is_written:
            self._weights.write(self._loaded)
            self._is_written = True
