"""Defines what a loop needs from its connection to the run."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from typing import NamedTuple

import msgspec

from p2pfl.live.result import Result
from p2pfl.loop.pace import Pace
from p2pfl.protocol.loop_roster import LoopNotice, LoopRoster
from p2pfl.protocol.mean_request import MeanLayout, Sums


class SiteData(NamedTuple):
    """What the weight of a site depends on.

    Attributes:
        rows: The site's training samples, or 0 if that number is unknown.
        batches: The batches in one pass over them.
        may_adapt: Returns whether the site may disclose its counts. Differential privacy rules that out.
    """

    rows: int
    batches: int
    may_adapt: Callable[[], bool]


class RunState(msgspec.Struct, frozen=True):
    """A snapshot of the run. A loop decides by nothing else, so that all ranks of a site decide alike.

    Attributes:
        round: The index of the round that the loop trains.
        others: The notices of the other loops.
        is_distinct: Whether the loop's data pulls the model in another direction than the others' data.
        has_overlap: Whether each round sends the training of the previous one.
        needs_examples: Whether models are weighted by their number of samples.
        is_robust: Whether the run guards against false models, so that no single member may be trusted.
        is_complete: Whether every member averages with all others.
    """

    round: int = 0
    others: tuple[LoopNotice, ...] = ()
    is_distinct: bool = False
    has_overlap: bool = False
    needs_examples: bool = False
    is_robust: bool = False
    is_complete: bool = True


class LoopMember(ABC):
    """A loop's connection to its run. After an exception from a method, the caller must call `leave`.

    Attributes:
        state: The run as of the latest call.
        resources: Closed when the member leaves.
    """

    def __init__(self, roster: LoopRoster) -> None:
        self.roster = roster
        self.state = RunState()
        self.resources = ExitStack()
        self.is_open = False
        self.result: Result | None = None

    @property
    def is_agreed(self) -> bool:
        """Whether the run has ended with a common model."""
        return self.result is not None and bool(self.result.common_model.get("agreed"))

    @abstractmethod
    def join(self) -> None:
        """Join a run, and put its weights into the model."""

    @abstractmethod
    def start_weighting(self, data: SiteData) -> None:
        """Publish how this site is weighted."""

    @abstractmethod
    def count_classes(self, batch: object) -> None:
        """Record the targets of the next training batch, if the site's weight depends on them."""

    @abstractmethod
    def wait_for_others(self, is_ready: Callable[[LoopNotice], bool]) -> None:
        """Send this loop's notice, and wait until those of the other loops meet a condition."""

    @abstractmethod
    def average(self, steps: int, gain: float) -> None:
        """End the round, and put the average into the model. `gain` is the factor for the round's update."""

    @abstractmethod
    def add_up(self, layout: MeanLayout, sums: Sums) -> Sums:
        """Wait for the other sites' calls of `mean`, and return the totals that all have agreed on."""

    @abstractmethod
    def finish(self, pace: Pace) -> None:
        """Wait for the end of the run, leave it, and put the common model into the model."""

    @abstractmethod
    def leave(self, cause: str = "") -> None:
        """Leave the run at once, from any thread."""

    @abstractmethod
    def show_result(self) -> None:
        """Write `result` to the run folder and the page."""
