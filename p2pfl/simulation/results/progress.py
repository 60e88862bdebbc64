"""Estimates the progress of a running simulation, and passes it to a callback or to live training curves."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from p2pfl.telemetry.progress import create_progress_display

_BASELINE_LABELS = {"alone": "each peer alone", "pooled": "all data in one place", "fedavg": "exact average (FedAvg)"}


@dataclass(frozen=True)
class SimulationProgress:
    """The progress of a simulation, as passed to progress displays.

    Attributes:
        run: The name of the baseline that is running (alone, pooled or fedavg), or "" for the main run.
        round: The number of completed rounds.
        rounds: The total number of rounds.
        accuracy: The peers' mean test accuracy at the last evaluation, or None if there is none.
        worst: The lowest test accuracy of any peer at the last evaluation, or None if there is none.
        loss: The mean training loss of the last round.
        consensus_distance: The mean squared distance between the peers' models and their average.
        elapsed_s: The elapsed time in seconds.
        left_s: The estimated remaining time in seconds.
        test_loss: The peers' mean test loss at the last evaluation, or None before the first evaluation.
    """

    run: str
    round: int
    rounds: int
    accuracy: float | None
    worst: float | None
    loss: float | None
    consensus_distance: float | None
    elapsed_s: float
    left_s: float
    test_loss: float | None = None


@dataclass(frozen=True)
class DisplayCallback:
    """A progress callback that cannot influence the run, and may therefore receive small rounds a moment later."""

    show: Callable[[SimulationProgress], None]

    def __call__(self, progress: SimulationProgress) -> None:
        self.show(progress)


class ProgressEstimator:
    """A source of progress updates, which remembers the latest test scores and the duration of the first round."""

    def __init__(self, run_name: str, total_rounds: int) -> None:
        self._run_name = run_name
        self._total_rounds = total_rounds
        self._first_round_s = 0.0
        self._last_accuracy_row: Mapping[str, float | None] | None = None  # the latest row that has a test accuracy
        self._last_test_loss: float | None = None

    def progress(
        self, rows: Sequence[Mapping[str, float | None]], done: int, first_round: int, elapsed_s: float
    ) -> SimulationProgress:
        """Return the progress after the first `done` rows of rounds.csv, which begin at `first_round`."""
        latest = rows[done - 1]
        if latest["test_loss"] is not None:
            self._last_test_loss = latest["test_loss"]
        if latest["test_accuracy"] is not None:
            self._last_accuracy_row = latest
        evaluated = self._last_accuracy_row or latest
        remaining_rounds = self._total_rounds - first_round - done
        return SimulationProgress(
            run=self._run_name,
            round=first_round + done,
            rounds=self._total_rounds,
            accuracy=evaluated["test_accuracy"],
            worst=evaluated["worst_accuracy"],
            loss=latest["train_loss"],
            consensus_distance=latest["consensus_distance"],
            elapsed_s=elapsed_s,
            left_s=self._mean_round_s(len(rows), elapsed_s) * remaining_rounds,
            test_loss=self._last_test_loss,
        )

    def _mean_round_s(self, recorded_rounds: int, elapsed_s: float) -> float:
        """Return the mean duration of a round in seconds, excluding the first (warm-up) round once there are others."""
        if recorded_rounds == 1:
            self._first_round_s = elapsed_s
            return elapsed_s
        return (elapsed_s - self._first_round_s) / (recorded_rounds - 1)


@contextmanager
def progress_callback(
    requested: Callable[[SimulationProgress], None] | bool | None, peers: int
) -> Iterator[Callable[[SimulationProgress], None] | None]:
    """Provide the callback to call after each round, or None if no progress is shown.

    Args:
        requested: A callback, or a bool that turns live training curves on or off. With None, curves are shown in
            notebooks.
        peers: The number of simulated peers.
    """
    if callable(requested):
        yield requested
        return
    progress = create_progress_display(requested)
    if progress is None:
        yield None
        return

    progress.loss_name = "local training loss"

    def on_round(moment: SimulationProgress) -> None:
        progress.rounds = moment.rounds
        name = _BASELINE_LABELS.get(moment.run, f"mean of {peers} peers" if peers > 1 else "single peer")
        progress.add(name, moment.round, moment.accuracy, moment.loss)
        if not moment.run and peers > 1:
            progress.add("worst peer", moment.round, moment.worst, None)

    with progress:
        yield DisplayCallback(on_round)
