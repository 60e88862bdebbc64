"""Presents a user's loop to a peer as its learner, by passing control between their two threads.

The loop runs only while the peer's worker thread waits in `train`. At all other times, the loop waits, and executes
what the worker asks of the model. The loop's thread is therefore the only one that changes the model. While
it waits, the peer may read the trained weights in place. See `vectors.borrowed`.
"""

import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from typing import Literal

from torch import nn

from p2pfl.learning.learner import Evaluation, Training, TrainingFinished
from p2pfl.loop.drift import DriftMeter, parameter_count
from p2pfl.loop.final_scores import held_out_names
from p2pfl.loop.logged_values import LoggedValues
from p2pfl.loop.optimizers.copies import Replacement
from p2pfl.loop.optimizers.watcher import OptimizerWatcher
from p2pfl.loop.settings import complete_settings, has_default_topology, why_unweighted
from p2pfl.loop.weights import LoopWeights
from p2pfl.protocol.loop_roster import LoggedScores, LoopNotice, LoopRoster
from p2pfl.protocol.messages import Settings
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.vectors.borrowed import BorrowedVector
from p2pfl.vectors.layout import ModelLayout, Vector
from p2pfl.vectors.wire import round_to_dtypes

_POLL_S = 0.5  # for stop requests, and for Ctrl-C on Windows
_OVERLAP_PULL = 0.25  # with overlap, an update takes effect a round late, so a full one would oscillate
_RECOVERED_CHANGE = 0.6  # of the weights' norm in one round, which healthy training hardly exceeds


class LoopLearner:
    """The learner of a user's loop, and its own `OpenEndedBuilder`.

    Attributes:
        logged: The values that the loop has logged in this round.
        has_ended: Whether the peer has left the network, as far as the loop knows.
        round: The index of the round that the loop trains.
        roster: What the loop and the protocol know about the run's loops.
    """

    data = ""
    recipe: NetworkRecipe  # set when the learner is built
    weights: LoopWeights  # likewise
    drift: DriftMeter  # set at the start of the first round

    def __init__(self, model: nn.Module, defaults: Settings, optimizers: OptimizerWatcher) -> None:
        self.loop_module = model
        self._defaults = defaults
        self._optimizers = optimizers
        self._requests: SimpleQueue[Callable[[], None] | Literal["train", "ended"]] = SimpleQueue()  # to the loop
        self._replies: SimpleQueue[Training | None] = SimpleQueue()  # to the worker; None only wakes it
        self._is_closed = threading.Event()  # set once the loop takes no more steps
        self._has_news = threading.Event()  # wakes the loop while it waits
        self._has_left = False
        self._has_started = False
        self._has_shared = False  # whether the peer has read the weights of a trained round
        self._loaded: Vector | None = None  # the weights with which the round starts
        self._is_written = False  # whether the module has the weights in `_loaded`
        self._anchor: Vector | None = None  # the weights toward which the previous round has trained
        self._gain = 1.0  # the factor for the change of the parameters in this round
        self._missing_part = 0.0  # the fraction of this round's steps that `_anchor` replaces
        self._is_round_trained = False
        self._is_excluded = False  # from a round in which the model has diverged until it recovers
        self._evaluation = Evaluation()
        self._resumed_at = 0.0
        self.logged = LoggedValues()
        self.has_ended = False
        self.round = 0
        self.roster = LoopRoster(LoopNotice(), wake_loop=self._has_news.set)

    # The peer's side

    def complete_settings(self, settings: Settings) -> Settings:
        return complete_settings(self._defaults, settings)

    def __call__(self, recipe: NetworkRecipe) -> "LoopLearner":
        self.recipe = recipe
        self.roster.unweighted_reason = why_unweighted(recipe)
        self.roster.is_robust = recipe.method.rule is not None
        self.roster.has_default_topology = has_default_topology(recipe) and not self.roster.unweighted_reason
        self._ask_loop(self._build_weights)
        return self

    def _build_weights(self) -> None:
        self.weights = LoopWeights(self.loop_module, self.recipe.buffers)

    @property
    def layout(self) -> ModelLayout:
        layout = self.weights.sent_layout
        # A run's result would hold a copy of the frozen parameters, which may be most of the model.
        return replace(layout, whole=None) if self._is_closed.is_set() else layout

    @property
    def quantized_digest(self) -> str:
        return self.weights.quantized_digest

    @property
    def examples(self) -> int:
        return max(1, self.roster.examples)  # the loop reports the number before its first average

    def leave_out_frozen(self, leave: bool = True) -> None:
        self.weights.layout = self.weights.trained if leave else self.weights.complete

    def parameters(self, out: Vector) -> None:
        self._ask_loop(self._write_loaded)
        self._ask_loop(partial(self.weights.read, out))
        if self._is_round_trained:
            self._complete_update(out)
        else:  # the peer does not load the weights that it has read
            self._loaded = out
            self._is_written = True

    def lend_parameters(self) -> BorrowedVector | None:
        """Return the trained weights without copying them, or None if they must be read with `parameters`."""
        if self._corrects_update or self.recipe.overlap or self._is_excluded:
            return None
        trained = self._ask_loop(self.weights.lend)
        if trained is not None:
            self._complete_update(trained)
        return trained

    @property
    def _corrects_update(self) -> bool:
        return self._gain != 1 or self._anchor is not None

    def _complete_update(self, trained: Vector) -> None:
        """Make up for the steps that this loop lacks in a round. See `end_round`."""
        self._is_round_trained = False
        self._has_shared = True
        start = self._loaded
        assert start is not None  # the round has started
        size = parameter_count(self.weights.layout)
        if self._is_excluded and self._has_recovered(start[:size], trained[:size]):
            self._is_excluded = False
        if self._is_excluded:
            trained.copy_(start)
            self.roster.publish(diverged_round=self.round + 1)
        if self._gain != 1:
            trained[:size].lerp_(start[:size], 1 - self._gain)
        if self._anchor is not None:
            pull = self._missing_part * _OVERLAP_PULL if self.recipe.overlap else self._missing_part
            trained.sub_(start, alpha=pull).add_(self._anchor, alpha=pull)
        if self._corrects_update:
            round_to_dtypes(self.weights.layout, trained)
        self.drift.record_training(start, trained)
        self._anchor = trained
        if self.recipe.overlap:  # which overwrites `trained`. A more distant anchor makes up for the weaker pull.
            self._anchor = trained.clone()
            self._anchor[:size].lerp_(start[:size], 1 - 1 / _OVERLAP_PULL)

    def forget_steps(self) -> None:
        """Discard the following updates too, because a nearly diverged model would pass the neighbors' check."""
        self._is_excluded = True

    def _has_recovered(self, start: Vector, trained: Vector) -> bool:
        if all(other.diverged_round >= self.round for other in self.roster.others):  # no site would move the model
            return True
        is_full_round = not self.roster.own.is_finished
        return is_full_round and bool(0 < trained.dist(start) <= _RECOVERED_CHANGE * start.norm())

    def load(self, vector: Vector) -> None:
        self._loaded = vector
        self._is_written = False  # it is written when the loop resumes
        if self._has_shared:
            self.drift.record_average(vector)
            if not (self.drift.is_distinct or self.roster.own.is_distinct):
                self._anchor = None  # only a loop with distinct data needs it. See `finishing`.

    def train(self, round: int, budget_s: float | None, stopped: Callable[[], bool]) -> Training:
        self.round = round
        self._requests.put("train")
        while not (self._is_closed.is_set() or stopped()):
            if training := self._wait_for_reply():
                self._is_round_trained = True
                return training
        raise TrainingFinished

    def evaluate(self) -> Evaluation:
        """Return what the loop logged in the round. It is returned once, since it describes no other model."""
        evaluation, self._evaluation = self._evaluation, Evaluation()
        return evaluation

    def end(self) -> None:
        """Release the loop for good, because the peer has left the network."""
        self._requests.put("ended")
        self._has_left = True
        self._has_news.set()

    def _wait_for_reply(self) -> Training | None:
        with suppress(Empty):
            return self._replies.get(timeout=_POLL_S)
        return None

    def _ask_loop[T](self, work: Callable[[], T]) -> T:
        """Run a function in the loop's thread. An exception is raised there, and the loop then calls `close`."""
        done: Future[T] = Future()

        def request() -> None:
            done.set_result(work())

        self._requests.put(request)
        while not self._is_closed.is_set():
            with suppress(TimeoutError):
                return done.result(_POLL_S)
        raise TrainingFinished

    # The loop's side

    def wait_for_round(self, deadline: float = inf) -> None:
        """Serve the peer until a round starts or the peer has left. After `close`, wait only for the latter."""
        while not self.has_ended and (left_s := deadline - time.monotonic()) > 0:
            if self.roster.refusal is not None and not self._has_started:  # before any weights are replaced
                raise self.roster.refusal
            try:
                request = self._requests.get(timeout=min(left_s, _POLL_S))
            except Empty:
                continue
            if request == "ended":
                self.has_ended = True
            elif self._is_closed.is_set():
                continue
            elif request == "train":
                self._start_round()
                return
            else:
                request()
                del request  # it refers to a whole model, which must not be kept while waiting

    def wait_for_news(self, deadline: float) -> None:
        """Wait briefly within a round, or until the roster has changed."""
        self._has_news.wait(min(_POLL_S, deadline - time.monotonic()))
        self._has_news.clear()
        self.has_ended = self._has_left

    def _start_round(self) -> None:
        assert self._loaded is not None  # the peer has read or loaded weights
        self._write_loaded()
        self.weights.check_unshared()
        if not self._has_started:
            self._has_started = True
            self.drift = DriftMeter(self.weights.layout)
        self._resumed_at = time.perf_counter()

    def end_round(self, steps: int, deadline: float = inf, *, gain: float = 1.0, missing_part: float = 0.0) -> None:
        """Hand the trained weights to the peer, and return once the model holds the average.

        Args:
            gain: The factor for the round's change of the parameters.
            missing_part: The part of the round for which the weights of the previous round stand in.
        """
        self._gain = gain
        self._missing_part = missing_part
        if not missing_part:
            self._anchor = None  # frees its buffer for this round
        self.weights.check_unshared()
        values, seconds = self.logged.pop_means(), time.perf_counter() - self._resumed_at
        self.record_scores(values, self.round + 1)
        loss, test_loss, accuracy = (values.pop(name, None) for name in ("loss", "test_loss", "test_accuracy"))
        self._evaluation = Evaluation(test_loss, accuracy, values)
        self._replies.put(Training(steps, steps, loss, seconds))
        try:
            self.wait_for_round(deadline)
        finally:
            self.weights.end_loans()

    def record_scores(self, values: Mapping[str, float], round: int, *, is_of_average: bool = False) -> None:
        """Keep the held-out scores among logged values, for `share_scores`."""
        if scores := {name: values[name] for name in held_out_names(values)}:
            self.roster.scores = LoggedScores(scores, round, is_of_average)

    def has_changed_weights(self) -> bool:
        """Return whether the model differs from the one with which the round has started, or was never averaged."""
        return not self._has_shared or self._loaded is None or self.weights.differs_from(self._loaded)

    def can_stand_in(self) -> bool:
        """Return whether the last weights may be sent again. In a secure sum, they would not hide the other models."""
        return not self.recipe.secure and self._anchor is not None and bool(self._anchor.isfinite().all())

    def release_models(self) -> None:
        """Free the weights that only a training peer needs."""
        self._anchor = None
        self.roster.latest_average = None

    def close(self) -> None:
        """Report that the loop takes no more steps. May be called from any thread."""
        self._is_closed.set()
        self._replies.put(None)

    def write(self, vector: Vector, kind: Replacement) -> None:
        """Copy weights into the model for good, and adapt the optimizers to them."""
        self.weights.end_loans()  # an optimizer may change the model first
        with self._optimizers.replacing_weights(kind):
            self.weights.write(vector)

    def _write_loaded(self) -> None:
        if self._loaded is not None and not self._is_written:
            self.write(self._loaded, "average" if self._has_started else "start")
            self._is_written = True
