"""Checks the fault tolerance guarantees of a soak test against the peers' events, without I/O or clock access.

The guarantees correspond to fault 48 in the fault table of tests/README.md:

- The rows of the mixing matrix sum to 1, and every model share that is averaged was received completely.
- A rejected share is never accepted.
- The round numbers of a process always increase.
- A healthy peer never stalls for longer than the maximum wait of a round.
- Only unreachable peers are declared dead, and no process exits unexpectedly.
- Memory use and the numbers of tasks and file descriptors do not grow.
- Peers that report the common model have saved identical weights.
"""

from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median

from p2pfl.bench.chaos.plan import FAULT_KINDS, Injection
from p2pfl.events import (
    CHECKPOINT_LOST,
    CHECKPOINTS_RESUMED,
    LOCAL_MODEL_DIVERGED,
    Listening,
    PeerGone,
    PeerJoined,
    Refusal,
    RoundFinished,
    RunEvent,
    ShareReceived,
    ShareRejected,
    ViewTaken,
    Warned,
)
from p2pfl.types import PeerId

GRACE_S = 6.0  # time after a fault during which its effects may still be reported
# network faults, whose target may legitimately declare other peers dead
_NETWORK_FAULTS = frozenset({"link", "split", "pair", "loss", "bandwidth", "renumber"})
_WARM_UP_S = 10.0  # initial period in which a process loads libraries and allocates buffers and connections
_MIN_OBSERVATION_S = 40.0  # minimum observation time needed to detect a resource leak
_MAX_GROWTH_MB = 16.0
_MAX_GROWTH_FRACTION = 0.06
_MAX_EXTRA_FDS = 6
_MAX_EXTRA_TASKS = 8
_INBOUND_TASKS = (
    2  # extra tasks of an inbound connection; a restarted peer turns outbound connections into inbound ones
)
_TRANSIENT_REASONS = frozenset(
    {"late", "missing", "foreign", "gone", "unreachable", "too slow", "broken off", "refused"}
)
_MAX_MESSAGES = 12  # maximum number of violation messages stored per guarantee
# The text shown to users for each guarantee. The keys appear in the JSON report and must not change.
_DESCRIPTIONS = {
    "no process ends by itself": "no process may exit unexpectedly",
    "no refused share is taken in": "a rejected model must not be accepted later",
    "rounds only grow": "round numbers must increase",
    "what was received is what was mixed": "a peer must average exactly the models that it received",
    "rows sum to one": "mixing weights must sum to 1",
    "no stall is longer than a round may wait": "a healthy peer must not stall longer than a round's maximum wait",
    "nobody is declared dead who can be reached": "a reachable peer must not be declared dead",
    "all views are equal, and whole, in the end": "every peer must list all peers as members at the end",
    "who had a fault is back in time": "a peer must recover from a fault within the time limit",
    "memory, tasks and descriptors are flat": "a peer must not leak memory, tasks or file descriptors",
    "who is asked to leave goes": "a peer must exit when it is stopped",
    "who says nothing is closed within 5 s": "idle connections must be closed within 5 s",
    "dials of who never answers are bounded": "connection attempts to unresponsive addresses must be bounded",
    "strangers are refused, and learn nothing": "unauthorized clients must receive no information",
    "each fault is counted": "every injected fault must have an observable effect",
    "the model is as good as without faults": "test accuracy must match that of a run without faults",
    "the common model is identical": "peers that report the common model must have saved identical weights",
}


@dataclass(frozen=True)
class ResourceSnapshot:
    """A snapshot of the memory use, open file descriptors and asyncio tasks of a process."""

    at_s: float
    memory_mb: float
    descriptors: int  # without the connections that peers keep to each other; see `count_descriptors`
    tasks: int


@dataclass
class ProcessRecord:
    """The observed state of one peer process, from its start to its exit."""

    position: int
    started_s: float
    peer: PeerId = ""
    incarnation: int = 0  # number of earlier processes at this position
    ended_s: float | None = None
    is_exit_expected: bool = False
    round: int = -1
    rounds: int = 0
    finished_s: float | None = None  # time at which the latest round finished
    members: tuple[str, ...] = ()
    accuracies: deque[float] = field(default_factory=lambda: deque(maxlen=5))
    snapshots: list[ResourceSnapshot] = field(default_factory=list)
    received: set[tuple[int, PeerId]] = field(default_factory=set)  # (round, sender) since the latest round
    known_incarnations: dict[PeerId, int] = field(default_factory=dict)  # last known incarnation of each other peer
    rejected: set[tuple[int, PeerId]] = field(default_factory=set)
    round_ends_s: deque[float] = field(default_factory=lambda: deque(maxlen=64))  # end times of the latest rounds


@dataclass
class FaultRecord:
    """The record of an injected fault: its timing, the evidence that it occurred, and any violated guarantees."""

    injection: Injection
    started_s: float
    ended_s: float | None = None
    evidence: Counter[str] = field(default_factory=Counter)  # number of observations per kind of evidence
    violations: list[str] = field(default_factory=list)
    recovery_s: float | None = None  # time from the end of the fault until its targets have rejoined

    @property
    def was_observed(self) -> bool:
        """Whether there is any evidence that the injected fault took effect."""
        return any(self.evidence.values())

    def is_active_at(self, at_s: float, after_s: float = GRACE_S) -> bool:
        """Return whether the fault is active at time `at_s` or ended at most `after_s` seconds earlier."""
        return self.started_s <= at_s and (self.ended_s is None or at_s <= self.ended_s + after_s)


class GuaranteeChecker:
    """A monitor that consumes the events of all peers in a soak test and records violated guarantees."""

    def __init__(self, names: Sequence[str], max_stall_s: float, max_recovery_s: float) -> None:
        """Create a checker with no recorded processes or faults.

        Args:
            max_stall_s: Maximum allowed time between two rounds of a healthy peer.
            max_recovery_s: Maximum allowed time for a peer to rejoin after its fault has ended.
        """
        self.names = tuple(names)
        self.max_stall_s = max_stall_s
        self.max_recovery_s = max_recovery_s
        self.process_history: list[list[ProcessRecord]] = [[] for _ in names]
        self.faults: list[FaultRecord] = []
        self.violations: Counter[str] = Counter()
        self.violation_messages: list[str] = []
        self.refusals: Counter[str] = Counter()
        self.rejected_shares: Counter[str] = Counter()  # number of rejected shares per reason
        self.longest_gap_s = 0.0
        self.rounds = 0
        self.rows_checked = 0  # number of mixing matrix rows whose sum was checked

    # Processes

    def record_start(self, position: int, at_s: float) -> ProcessRecord:
        """Record the start of a peer process and return its new record."""
        process = ProcessRecord(position, at_s, incarnation=len(self.process_history[position]))
        self.process_history[position].append(process)
        return process

    def record_exit(self, process: ProcessRecord, at_s: float, error: str) -> None:
        """Record the exit of a peer process. `error` is the error message, or empty after a clean exit."""
        process.ended_s = at_s
        if error and not process.is_exit_expected:
            self.record_violation("no process ends by itself", f"{self.names[process.position]}: {error}", at_s)

    def current_process(self, position: int) -> ProcessRecord:
        """Return the record of the current or most recent process of the peer at `position`."""
        return self.process_history[position][-1]

    def find_process(self, peer: PeerId) -> ProcessRecord | None:
        """Return the record of the latest process that used a peer ID, or None if the ID is unknown."""
        matches = [process for history in self.process_history for process in history if process.peer == peer]
        return matches[-1] if matches else None

    # Events

    def handle_event(self, process: ProcessRecord, event: RunEvent, at_s: float) -> None:
        """Update the record of a peer process with one of its events, and check the event against the guarantees."""
        match event:
            case Listening():
                process.peer = event.peer
            case ShareReceived(round=round, other=other):
                process.received.add((round, other))
                if (round, other) in process.rejected:
                    self.record_violation(
                        "no refused share is taken in",
                        f"{self._process_label(process)} accepted a previously rejected model in round {round + 1}",
                        at_s,
                    )
            case ShareRejected(round=round, other=other, reason=reason):
                self.rejected_shares[reason] += 1
                if reason not in _TRANSIENT_REASONS:  # the share is invalid, whereas a lost share may still arrive
                    process.rejected.add((round, other))
                    process.received.discard((round, other))  # the norm check can reject a share after it was received
                self._record_evidence(at_s, self.find_process(other), "shares missed")
                if reason not in _TRANSIENT_REASONS:
                    self._record_evidence(at_s, self.find_process(other), "shares refused", ("explode",))
            case RoundFinished():
                self._check_round(process, event, at_s)
            case ViewTaken(members=members):
                process.members = members
            case PeerJoined(other=other):
                joined_process = self.find_process(other)
                if joined_process is not None:
                    process.known_incarnations[other] = joined_process.incarnation
            case PeerGone(other=other, reason=reason):
                self._check_departure(process, self.find_process(other), reason, at_s)
            case Refusal(reason=reason):
                self.refusals[reason] += 1
                self._record_evidence(at_s, process, "refusals", ("garbage", "half-open", "stranger", "liar", "ghosts"))
            case Warned(reason=reason):
                if reason in (CHECKPOINT_LOST, CHECKPOINTS_RESUMED):
                    self._record_evidence(at_s, process, "warnings", ("disk", "full"))
                if (
                    reason == LOCAL_MODEL_DIVERGED
                ):  # the neighbors cannot reject the diverged share if it never reached them
                    self._record_evidence(at_s, process, "warnings", ("explode",))

    def _check_round(self, process: ProcessRecord, event: RoundFinished, at_s: float) -> None:
        self.rounds += 1
        if event.round <= process.round:
            self.record_violation(
                "rounds only grow",
                f"{self._process_label(process)} finished round {event.round + 1} after round {process.round + 1}",
                at_s,
            )
        received_count = sum(round == event.round for round, _ in process.received)  # ignore shares of abandoned rounds
        if event.neighbors - event.missing != received_count:
            mixed = event.neighbors - event.missing
            text = (
                f"{self._process_label(process)} averaged {mixed} models in round {event.round + 1} but received "
                f"{received_count}"
            )
            self.record_violation("what was received is what was mixed", text, at_s)
        if event.row_sum is not None:
            self.rows_checked += 1
            if abs(event.row_sum - 1.0) > 1e-9:
                self.record_violation(
                    "rows sum to one",
                    f"the mixing weights of {self._process_label(process)} sum to {event.row_sum!r} in round "
                    f"{event.round + 1}",
                    at_s,
                )
        if process.finished_s is not None:
            self._check_stall(process, process.finished_s, at_s)
        process.round, process.finished_s = event.round, at_s
        process.rounds += 1
        process.round_ends_s.append(at_s)
        process.received.clear()
        process.rejected = {(round, other) for round, other in process.rejected if round >= event.round}
        if event.test_accuracy is not None:
            process.accuracies.append(event.test_accuracy)
        for fault in self.faults:
            if fault.ended_s is not None and fault.recovery_s is None and self._has_recovered(fault):
                fault.recovery_s = at_s - fault.ended_s

    def _has_recovered(self, fault: FaultRecord) -> bool:
        """Return whether the peers affected by a fault have recovered.

        They have recovered when they finish rounds again, and they and all healthy peers list each other as members.
        """
        ended_s = fault.ended_s
        targets = [self.current_process(position) for position in self._affected_positions(fault)]
        if ended_s is None or any(process.finished_s is None or process.finished_s < ended_s for process in targets):
            return False

        # Peers that still suffer from another fault are not expected to be members.
        disrupted: set[int] = set()
        for other in self.faults:
            if other is not fault and FAULT_KINDS[other.injection.kind].is_disruptive and other.recovery_s is None:
                disrupted.update(self._affected_positions(other))

        latest_processes = [history[-1] for history in self.process_history if history]
        running = [process for process in latest_processes if process.ended_s is None and process.rounds]
        healthy = [process for process in running if process.position not in disrupted or process in targets]
        names = {self.names[process.position] for process in healthy}
        return all(names <= set(process.members) for process in healthy)

    def _has_recovered_in_time(self, fault: FaultRecord) -> bool:
        """Return whether a recovery has met its time limit, which starts again if another disruptive fault begins.

        A peer rejoins in a later round, and rounds wait for a newly frozen member until its failure is detected.
        """
        if fault.ended_s is None or fault.recovery_s is None:
            return False
        limit_s = self.max_recovery_s
        delays_s = [
            other.started_s - fault.ended_s for other in self.faults if FAULT_KINDS[other.injection.kind].is_disruptive
        ]
        interrupted_after_s = max((delay_s for delay_s in delays_s if 0 < delay_s < limit_s), default=0.0)
        return fault.recovery_s <= interrupted_after_s + limit_s

    def _affected_positions(self, fault: FaultRecord) -> Sequence[int]:
        return range(len(self.names)) if FAULT_KINDS[fault.injection.kind].affects_all else fault.injection.targets

    def _check_stall(self, process: ProcessRecord, before_s: float, at_s: float) -> None:
        """Record a violation if a healthy peer took too long between two consecutive rounds."""
        peer_faults = [
            fault
            for fault in self.faults
            if self._affects(fault, process.position) and fault.is_active_at(at_s, self.max_recovery_s)
        ]
        peer_faults += [
            fault for fault in self.faults if self._affects(fault, process.position) and fault.is_active_at(before_s)
        ]
        if any(FAULT_KINDS[fault.injection.kind].is_disruptive for fault in peer_faults):
            return
        self.longest_gap_s = max(self.longest_gap_s, at_s - before_s)
        if at_s - before_s > self.max_stall_s:
            self.record_violation(
                "no stall is longer than a round may wait",
                f"{self._process_label(process)} stalled for {at_s - before_s:.1f} s",
                at_s,
            )

    def _check_departure(self, process: ProcessRecord, other: ProcessRecord | None, reason: str, at_s: float) -> None:
        if other is None:
            return
        self._record_evidence(at_s, other, reason)
        if reason != "dead" or other.ended_s is not None:
            return
        if process.known_incarnations.get(other.peer, other.incarnation) < other.incarnation:
            return  # the report refers to the peer's previous process, as the restarted one has not connected yet
        explanations = [
            fault for fault in self.faults if fault.is_active_at(at_s) and self._explains_death(fault, process, other)
        ]
        if not explanations:
            text = f"{self._process_label(process)} declared {self.names[other.position]} dead"
            self.record_violation("nobody is declared dead who can be reached", text, at_s)

    def _explains_death(self, fault: FaultRecord, process: ProcessRecord, other: ProcessRecord) -> bool:
        kind = fault.injection.kind
        if kind in _NETWORK_FAULTS and self._affects(fault, process.position):
            return True
        return FAULT_KINDS[kind].is_disruptive and self._affects(fault, other.position)

    def has_network_fault(self, first: int, second: int) -> bool:
        """Return whether a network fault currently affects the path between the hosts of two peers."""
        network_faults = [
            fault for fault in self.faults if fault.injection.kind in _NETWORK_FAULTS and fault.ended_s is None
        ]
        return any(self._affects(fault, position) for fault in network_faults for position in (first, second))

    @staticmethod
    def _affects(fault: FaultRecord, position: int) -> bool:
        return FAULT_KINDS[fault.injection.kind].affects_all or position in fault.injection.targets

    def _record_evidence(
        self, at_s: float, process: ProcessRecord | None, observation: str, kinds: Sequence[str] = ()
    ) -> None:
        """Count an observation about a peer as evidence for each active fault that could have caused it."""
        for fault in self.faults:
            if process is None or not self._affects(fault, process.position) or not fault.is_active_at(at_s):
                continue
            if kinds and fault.injection.kind not in kinds:
                continue
            if kinds or FAULT_KINDS[fault.injection.kind].is_disruptive or fault.injection.kind == "pair":
                fault.evidence[observation] += 1

    # Results

    def record_violation(self, guarantee: str, text: str, at_s: float) -> None:
        """Record the violation of a guarantee and attribute it to all active and recent faults.

        Args:
            guarantee: Key of the guarantee in the JSON report. See `_DESCRIPTIONS`.
            text: Details of the violation.
        """
        self.violations[guarantee] += 1
        if self.violations[guarantee] <= _MAX_MESSAGES:
            self.violation_messages.append(f"{at_s:.1f} s: {_DESCRIPTIONS.get(guarantee, guarantee)}: {text}")
        for fault in self.faults:
            if fault.is_active_at(at_s, self.max_recovery_s):
                fault.violations.append(guarantee)

    def run_final_checks(self, at_s: float) -> None:
        """Run the final checks on membership, recovery times and resource leaks.

        Call this when all faults have ended and all peers are still running.
        """
        views = {self.names[history[-1].position]: history[-1].members for history in self.process_history if history}
        for name, members in views.items():
            if set(members) != set(self.names):
                text = f"the member list of {name} is {', '.join(members) or 'empty'}"
                self.record_violation("all views are equal, and whole, in the end", text, at_s)
        for fault in self.faults:
            kind = FAULT_KINDS[fault.injection.kind]
            if kind.is_disruptive and not self._has_recovered_in_time(fault):
                outcome = "did not recover" if fault.recovery_s is None else f"recovered after {fault.recovery_s:.1f} s"
                names = ", ".join(self.names[target] for target in fault.injection.targets)
                self.record_violation(
                    "who had a fault is back in time", f"{names} {outcome} (fault: {fault.injection.kind})", at_s
                )
                fault.violations.append("back")
        for history in self.process_history:
            for process in history:
                for text in find_leaks(process.snapshots, len(self.names) - 1):
                    self.record_violation(
                        "memory, tasks and descriptors are flat", f"{self._process_label(process)}: {text}", at_s
                    )

    def check_common_model(self, weights: Mapping[str, Mapping[str, bytes]], at_s: float) -> None:
        """Record a violation unless two or more peers have saved the common model, and their tensors are identical.

        Args:
            weights: The saved tensors of each peer that reports the common model.
        """
        if len(weights) < 2:
            text = f"there is nothing to compare, because {len(weights)} of {len(self.names)} peers saved that model"
            self.record_violation("the common model is identical", text, at_s)
        for first, second in pairwise(weights):
            if weights[first] != weights[second]:
                self.record_violation("the common model is identical", f"{first} and {second} differ", at_s)

    @property
    def accuracy(self) -> float | None:
        """The test accuracy averaged over the last few rounds of all peers, or None if none was reported."""
        means = [
            sum(process.accuracies) / len(process.accuracies)
            for (*_, process) in self.process_history
            if process.accuracies
        ]
        return sum(means) / len(means) if means else None

    def _process_label(self, process: ProcessRecord) -> str:
        return f"{self.names[process.position]} (process {process.incarnation + 1})"


def find_leaks(snapshots: Sequence[ResourceSnapshot], connected_peers: int = 0) -> Iterator[str]:
    """Yield a message for each resource of a process that appears to leak.

    After a warm-up, the first third of the snapshots is compared with the last third. File descriptors and tasks are
    compared by their minimum, because a peer temporarily needs more during a fault, whereas leaked ones persist.

    Args:
        connected_peers: Number of peers that the process is connected to.
    """
    if not snapshots:
        return
    steady = [snapshot for snapshot in snapshots if snapshot.at_s >= snapshots[0].at_s + _WARM_UP_S]
    if not steady or steady[-1].at_s - steady[0].at_s < _MIN_OBSERVATION_S:
        return

    # Compare the first third of the snapshots after the warm-up with the last third.
    third = max(1, len(steady) // 3)
    first, last = steady[:third], steady[-third:]

    before = median(snapshot.memory_mb for snapshot in first)
    after = median(snapshot.memory_mb for snapshot in last)
    if after - before > max(_MAX_GROWTH_MB, _MAX_GROWTH_FRACTION * before):
        yield f"memory use grew from {before:.0f} to {after:.0f} MB"

    before = min(snapshot.descriptors for snapshot in first)
    after = min(snapshot.descriptors for snapshot in last)
    if after - before > _MAX_EXTRA_FDS:
        yield f"open file descriptors grew from {before:.0f} to {after:.0f}"

    before = min(snapshot.tasks for snapshot in first)
    after = min(snapshot.tasks for snapshot in last)
    if after - before > _MAX_EXTRA_TASKS + _INBOUND_TASKS * connected_peers:
        yield f"asyncio tasks grew from {before:.0f} to {after:.0f}"
