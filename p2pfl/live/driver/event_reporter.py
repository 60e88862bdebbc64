"""Adds timestamps and byte counts to a live peer's events, and accumulates totals across restarts of a run."""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import msgspec

from p2pfl.events import (
    Finished,
    RoundFinished,
    RunEvent,
    ShareReceived,
    ShareRejected,
    Sink,
    Started,
    Warned,
)
from p2pfl.live.driver.control_links import TrafficCounters
from p2pfl.network.transport import Rejected
from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.protocol.rounds.synchronous.overlap_round import with_displayed_round
from p2pfl.storage.models.model_files import CheckpointMetadata, RunTotals
from p2pfl.types import PeerId


class EventReporter:
    """A reporter that adds timing and traffic measurements to a peer's events and passes them to a sink.

    Attributes:
        traffic: The bytes transferred since the start, updated by the users of the transport.
        failures: The counts of rejected or lost model shares, by reason.
        timed_out_peers: The peers whose last model was still being transferred at the round deadline.
        stopped_by: The source of the stop request, such as a signal, if known.
        is_stopped: Whether the peer has left before the end of the run.
    """

    def __init__(self, me: PeerId, sink: Sink, row_sum: Callable[[], float | None]) -> None:
        """Create the reporter.

        Args:
            row_sum: Function that returns the sum of the mixing weights in the last averaging step.
        """
        self._me = me
        self._sink = sink
        self._row_sum = row_sum
        self._start_time = self._round_start_time = time.monotonic()
        self._reported_traffic = TrafficCounters()  # counters at the end of the previous round
        self.traffic = TrafficCounters()
        self.failures: Counter[str] = Counter()
        self.timed_out_peers: set[PeerId] = set()
        self.stopped_by = ""
        self.is_stopped = False
        self.rules: ProtocolRules | None = None  # the run's rules, once known

    def start_round_timer(self) -> None:
        """Start measuring the duration of a new round."""
        self._round_start_time = time.monotonic()

    def emit(self, event: RunEvent) -> None:
        """Add timing and traffic fields to an event and pass it to the sink. Must be called on the event loop."""
        event = with_displayed_round(event, self.rules)
        fields: dict[str, object] = {"time_s": time.monotonic() - self._start_time}
        if isinstance(event, RoundFinished):
            previous, current = self._reported_traffic, self.traffic
            fields |= {
                "wall_time_s": time.monotonic() - self._round_start_time,
                "bytes_sent": current.sent - previous.sent,
                "bytes_received": current.received - previous.received,
                "control_bytes_sent": current.control_sent - previous.control_sent,
                "control_bytes_received": current.control_received - previous.control_received,
                "row_sum": self._row_sum(),
            }
            self._reported_traffic = replace(current)
        if isinstance(event, Finished) and event.reason == "stopped":
            self.is_stopped = True
            fields["stopped_by"] = self.stopped_by
        if isinstance(event, ShareRejected):
            self.failures[event.reason] += 1
        elif isinstance(event, ShareReceived):
            self.timed_out_peers.discard(event.other)
        self._sink(msgspec.structs.replace(event, **fields))

    def warn(self, text: str, reason: str = "") -> None:
        self.emit(Warned(peer=self._me, text=text, reason=reason))

    def report_rejection(self, rejection: Rejected) -> None:
        """Emit a `Refusal` event for a connection or request that the transport rejected."""
        self.emit(rejection.to_event(self._me))


class RunCounters:
    """The running totals of rounds, time and bytes for a run, including the totals restored from a checkpoint."""

    def __init__(self, checkpoint: CheckpointMetadata | None, reporter: EventReporter) -> None:
        """Start counting from the totals in `checkpoint`, or from zero if it is None."""
        self._restored = (checkpoint.tally if checkpoint is not None else None) or RunTotals()
        self._rounds = 0
        self._start_time: float | None = None  # None while the peer waits for its first round
        self._reporter = reporter

    def observe(self, event: RunEvent) -> None:
        if isinstance(event, Started) and self._start_time is None:
            self._start_time = time.monotonic()
        elif isinstance(event, RoundFinished):
            self._rounds += 1

    def totals(self, mixed_rounds: int) -> RunTotals:
        """Return the totals for the entire run, including the periods before any restart.

        Args:
            mixed_rounds: The number of rounds since the last start in which the peer averaged with another peer.
        """
        restored, traffic = self._restored, self._reporter.traffic
        elapsed_s = 0.0 if self._start_time is None else time.monotonic() - self._start_time
        return RunTotals(
            rounds=restored.rounds + self._rounds,
            mixed=restored.mixed + mixed_rounds,
            wall_s=restored.wall_s + elapsed_s,
            sent=restored.sent + traffic.sent,
            received=restored.received + traffic.received,
            control_sent=restored.control_sent + traffic.control_sent,
            failures=dict(Counter(restored.failures) + self._reporter.failures),
        )
