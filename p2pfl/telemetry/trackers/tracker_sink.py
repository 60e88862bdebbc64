"""Forwards the metrics of live peers to an experiment tracker, with one tracked run per peer."""

from collections.abc import Callable
from pathlib import Path

import msgspec

from p2pfl.events import Finished, Listening, RoundFinished, RunEvent, Started
from p2pfl.telemetry.run_folder.tables import METRICS_COLUMNS
from p2pfl.telemetry.trackers.tracker import TrackedRun, Tracker, TrackerThread
from p2pfl.types import PeerId


class TrackerSink:
    """An event sink that forwards the metrics of live peers to a tracker. Call `close` after the peers finish."""

    def __init__(self, tracker: Tracker, warn: Callable[[str], object], folder: Path | None = None) -> None:
        """Create the sink. Tracking of each peer starts when that peer starts training.

        Args:
            warn: A callback that receives tracker errors from another thread. Such errors do not affect the peers.
            folder: The peers' run folder. Its name is the prefix of each tracked run's name.
        """
        self._tracker = tracker
        self._warn = warn
        self._folder = folder
        self._names: dict[PeerId, str] = {}
        self._runs: dict[PeerId, TrackerThread] = {}

    def __call__(self, event: RunEvent) -> None:
        match event:
            case Listening(peer=peer, name=name):
                self._names[peer] = name
            case Started(peer=peer) if peer not in self._runs:
                name = self._names.get(peer, peer[:8])
                prefix = f"{self._folder.resolve().name}-" if self._folder is not None else ""
                run = self._runs[peer] = TrackerThread(self._tracker, self._warn)
                run.start(TrackedRun(f"{prefix}{name}", event.settings, self._folder, event.round), wait=False)
            case RoundFinished(peer=peer) if peer in self._runs:
                fields = msgspec.structs.asdict(event)
                metrics = {
                    name: fields[name] for name in METRICS_COLUMNS if name in fields and name not in ("round", "peer")
                }
                self._runs[peer].log(event.round + 1, {**metrics, **event.metrics})
            case Finished(peer=peer) if peer in self._runs:
                self._runs[peer].request_stop()

    def close(self) -> None:
        """Finish all tracked runs, and block until the tracker has received their metrics."""
        for run in self._runs.values():
            run.request_stop()
        for run in self._runs.values():
            run.close()
        self._runs.clear()
