"""Shows the training progress of the peers in this process.

A small network gets one curve per peer. A large network gets curves for the mean and the worst peer.
"""

import math
from collections import defaultdict
from collections.abc import Sequence

from p2pfl.events import (
    Finished,
    Listening,
    PeerJoined,
    RoundFinished,
    RunEvent,
    Started,
)
from p2pfl.setting_references import PEER
from p2pfl.telemetry.peer_warnings import WarningSelector
from p2pfl.telemetry.progress import ProgressDisplay, create_progress_display

_MAX_INDIVIDUAL_CURVES = 8  # maximum number of peers that are plotted individually


class LocalProgress:
    """An adapter that feeds the accuracy and loss from peers' events into a progress display."""

    def __init__(self, progress: ProgressDisplay, names: Sequence[str]) -> None:
        self._progress = progress
        self._peer_count = len(names)
        progress.names = names
        progress.loss_name = "training loss"  # until a peer reports a test loss
        # The results of rounds that are still in progress.
        self._pending_rounds: defaultdict[int, list[RoundFinished]] = defaultdict(list)
        self._last_rounds: dict[str, float] = {}  # last finished round of each peer, infinite once it has stopped

    def observe(self, name: str, event: RunEvent) -> None:
        if isinstance(event, RoundFinished) and event.test_loss is not None:
            self._progress.loss_name = "test loss"
        if isinstance(event, Started):
            rounds = event.settings["rounds"]
            assert isinstance(rounds, int)
            self._progress.rounds = rounds
        elif isinstance(event, RoundFinished) and self._peer_count <= _MAX_INDIVIDUAL_CURVES:
            self._progress.add(name, event.round + 1, event.test_accuracy, _plotted_loss(event))
        elif isinstance(event, RoundFinished):
            self._pending_rounds[event.round].append(event)
            self._advance(name, event.round)
        elif isinstance(event, Finished):
            self._advance(name, math.inf)

    def _advance(self, name: str, last_round: float) -> None:
        """Record the round that a peer has reached, and plot every round that all peers have now passed.

        A peer that skipped a round or stopped earlier counts as having passed it.
        """
        self._last_rounds[name] = last_round
        if len(self._last_rounds) == self._peer_count:
            for round in sorted(round for round in self._pending_rounds if round <= min(self._last_rounds.values())):
                self._plot_summary(round, self._pending_rounds.pop(round))

    def _plot_summary(self, round: int, finished: list[RoundFinished]) -> None:
        accuracies = [event.test_accuracy for event in finished if event.test_accuracy is not None]
        losses = [loss for event in finished if (loss := _plotted_loss(event)) is not None]
        mean = [sum(values) / len(values) if values else None for values in (accuracies, losses)]
        self._progress.add(f"mean of {self._peer_count} peers", round + 1, *mean)
        self._progress.add("worst peer", round + 1, min(accuracies, default=None), max(losses, default=None))


class PeerProgressSink:
    """An event sink that shows a single peer's training progress and, before training, the peers it has found."""

    def __init__(self, enabled: bool | None, name: str, network: str, *, shows_warnings: bool = True) -> None:
        """Create the sink. `enabled` selects whether progress is shown, as described in `create_progress_display`."""
        self._enabled = enabled
        self._name = name
        self._network = network
        self._warnings = WarningSelector() if shows_warnings else None
        self._peer_names: dict[str, str] = {}
        self._display: tuple[ProgressDisplay, LocalProgress] | None = None  # set while the peer is running

    def __call__(self, event: RunEvent) -> None:
        if isinstance(event, Listening):  # the output notebook cell is only known once the run starts
            display = create_progress_display(self._enabled)
            self._display = None if display is None else (display, LocalProgress(display, (self._name,)))
            self._peer_names.clear()
        if self._display is None:
            return
        display, curves = self._display
        if self._warnings is not None and (text := self._warnings.select(self._name, event)):
            display.add_note(PEER.render(text))
        match event:
            case Listening():
                display.show_waiting(f"{self._name} is waiting for other peers in network {self._network!r}")
            case PeerJoined(other=other, name=name):
                self._peer_names[other] = name
                display.show_waiting(f"{self._name} found {', '.join(self._peer_names.values())}")
            case Finished():
                display.end()
                self._display = None
            case _:
                curves.observe(self._name, event)


def _plotted_loss(event: RoundFinished) -> float | None:
    """Return the test loss of a round, or the training loss if there is no test loss."""
    return event.train_loss if event.test_loss is None else event.test_loss
