"""Detects missing models from neighbors and the isolation of this peer, and diagnoses the cause.

The detector is a state machine without I/O. `observe` consumes the events of a run, and `pop_messages` returns messages
for the user. Each cause is reported once, followed by one more message when it is resolved. Entering and leaving
isolation is reported every time. Information that requires a network probe is passed in as a `PeerStatus`.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from p2pfl.events import (
    PeerGone,
    PeerJoined,
    Refusal,
    RoundFinished,
    RunEvent,
    ShareReceived,
    ShareRejected,
    Started,
    ViewTaken,
)
from p2pfl.printable import format_names
from p2pfl.reasons import explain_reason
from p2pfl.types import PeerId

MIN_FAILED_ROUNDS = 5  # consecutive rounds without a model before a warning (fewer would cause false alarms)
WARNING_DELAY_S = 3.0  # minimum duration before a warning, so that peers can reconnect if rounds are short
_MAX_ROUNDS_WITHOUT_NEIGHBOR = (
    20  # consecutive rounds without a neighbor before a warning (some topologies skip a peer for 8)
)
_REPEAT_INTERVAL_S = 3600.0  # minimum interval between two reports of the same cause
_STATE_CHANGE_BURST = 20  # number of changes of the isolation state that are reported immediately
_STATE_CHANGE_INTERVAL_S = 60.0  # further changes are reported at most once in this interval, if they still apply
_MAX_NAMED_PEERS = 3  # maximum number of peers named in one message
_MAX_PROBES = 8  # maximum number of peers probed concurrently
_MAX_DEPARTED_PEERS = 32  # maximum number of departed peers to track
_MAX_TRACKED = 1024  # maximum number of reported causes and of neighbors to track
# network-level reasons, which may hide another cause
_NETWORK_REASONS = frozenset({"missing", "unreachable", "wrong peer", "broken off", "late"})

PortStatus = Literal["", "answers", "mute", "closed", "silent"]


@dataclass(frozen=True)
class PeerStatus:
    """The current membership state and reachability of another peer.

    Attributes:
        state: The state in the peer's member record: lobby, member, left or dead.
        connected: Whether there is a control connection to the peer.
        port: The result of probing `address`. The value "mute" means that connections are accepted but not answered.
        transfer_timed_out: Whether the peer's last model was still being transferred at the round deadline.
        banned: Whether the peer is banned from the network.
        has_finished: Whether the peer has finished its training, and only waits for the result.
    """

    name: str
    state: str = "member"
    connected: bool = True
    address: str = ""
    port: PortStatus = ""
    transfer_timed_out: bool = False
    banned: bool = False
    has_finished: bool = False


@dataclass
class _Streak:
    """A series of consecutive rounds in which a model transfer failed."""

    start_time: float
    rounds: int = 0
    next_check: int = MIN_FAILED_ROUNDS  # length at which to diagnose, doubled each time since the cause may change
    last_round: int = 0  # the last round of the series
    reasons: Counter[str] = field(default_factory=Counter)

    def add(self, reason: str, round: int) -> None:
        self.rounds, self.last_round = self.rounds + 1, round
        self.reasons[reason] += 1

    def is_due(self, now: float) -> bool:
        return self.rounds >= self.next_check and now - self.start_time >= WARNING_DELAY_S


class IsolationDetector:
    """A detector for neighbors that send no models to this peer or do not accept its models.

    Attributes:
        isolated: Whether this peer has not averaged with any other peer for several rounds.
        mixed_rounds: The number of rounds in which this peer averaged with another peer.
        offers: The number of models that this peer has offered to its neighbors. The caller updates it.
    """

    def __init__(self, network: str) -> None:
        self._network = network
        self.isolated = False
        self.mixed_rounds = self.offers = 0
        self._member_count = 1
        self._round_outcomes: dict[PeerId, str] = {}  # rejection reason of each neighbor's share, empty if accepted
        self._late: set[PeerId] = set()
        self._declined: dict[PeerId, str] = {}
        self._silent: dict[PeerId, _Streak] = {}  # peers whose models do not arrive
        self._refusing: dict[PeerId, _Streak] = {}  # peers that reject this peer's models
        self._neighbors: dict[PeerId, int] = {}  # last round in which each peer was a neighbor
        self._departed: dict[PeerId, bool] = {}  # departed peers, True for neighbors that vanished without a goodbye
        self._unfetched: _Streak | None = None  # rounds in which models arrived but the local one was not fetched
        self._offers_before = 0  # value of `offers` at the end of the previous round
        self._isolation_streak: _Streak | None = None
        self._unmixed_rounds = 0  # consecutive rounds without a model from another peer
        self._period_start = 0  # first round of the current period with or without models
        self._reported_isolated = False  # the isolation state last reported to the user
        self._next_report_time = (
            -math.inf
        )  # rate limit, advanced by `_STATE_CHANGE_INTERVAL_S` with each reported change
        self._recovery_messages: dict[tuple[PeerId, str], str] = {}  # recovery messages, by peer and direction
        self._resolved_messages: list[str] = []
        self._report_times: dict[tuple[PeerId, str], float] = {}

    @property
    def undelivered(self) -> bool:
        """Whether the warning that no other peer downloads this peer's models was due, and still applies."""
        return self._unfetched is not None and self._unfetched.next_check > MIN_FAILED_ROUNDS

    @property
    def ends_isolated(self) -> bool:
        """Whether the peer counts as isolated if the run ends now, which leaves no time for others to reconnect."""
        streak = self._isolation_streak
        return self.isolated or (streak is not None and streak.rounds >= MIN_FAILED_ROUNDS)

    # Event tracking

    def observe(self, event: RunEvent, now: float) -> None:
        match event:
            case ShareReceived(other=other):
                self._round_outcomes[other] = ""
            case ShareRejected(other=other, reason="late"):
                self._late.add(other)
            case ShareRejected(other=other, reason=reason):
                self._round_outcomes[other] = reason
            case Refusal(what="offer", other=other, reason=reason):
                self._declined[other] = reason
            case PeerGone(other=other, reason=reason):
                self._refusing.pop(other, None)
                if reason == "left":
                    self._silent.pop(other, None)
                self._departed[other] = reason != "left" and other in self._neighbors
                if len(self._departed) > _MAX_DEPARTED_PEERS:
                    self._silent.pop(next(iter(self._departed)), None)
                    del self._departed[next(iter(self._departed))]
            case PeerJoined(other=other):
                self._departed.pop(other, None)
            case Started(members=members) | ViewTaken(members=members):
                self._member_count = len(members)
            case RoundFinished():
                self._finish_round(event, now)
            case _:
                pass

    def _finish_round(self, event: RoundFinished, now: float) -> None:
        """Update the failure streaks of each neighbor and the isolation state at the end of a round."""
        senders = [peer for peer, reason in self._round_outcomes.items() if not reason]
        self._neighbors.update(dict.fromkeys(self._round_outcomes, event.round))
        if len(self._neighbors) > _MAX_TRACKED:
            cutoff_round = event.round - _MAX_ROUNDS_WITHOUT_NEIGHBOR
            self._neighbors = {peer: last for peer, last in self._neighbors.items() if last > cutoff_round}

        self._track_incoming_models(senders, event.round, now)
        self._track_outgoing_models(event, now, has_received=bool(senders))

        expected_models = bool(self._round_outcomes or event.neighbors or self._member_count == 1)
        self._round_outcomes = {}
        self._declined = {}
        self._late = set()
        self._update_isolation(mixed=bool(senders), expected_models=expected_models, round=event.round, now=now)

    def _track_incoming_models(self, senders: list[PeerId], round: int, now: float) -> None:
        """End the failure streaks of `senders`, and extend those of the neighbors whose model was not accepted."""
        for peer in senders:
            self._silent.pop(peer, None)
            self._mark_resolved(peer, "in")
        for peer, has_vanished in self._departed.items():
            if has_vanished:
                self._round_outcomes.setdefault(peer, "missing")
        for peer, reason in self._round_outcomes.items():
            if reason == "missing" and peer in self._late:
                reason = "late"
            if reason:
                self._silent.setdefault(peer, _Streak(now)).add(reason, round)

    def _track_outgoing_models(self, event: RoundFinished, now: float, *, has_received: bool) -> None:
        """Update the streaks of rounds in which a peer declined this peer's model, or no peer downloaded it."""
        for peer, reason in self._declined.items():
            self._refusing.setdefault(peer, _Streak(now)).add(reason, event.round)
        no_longer_refusing = [peer for peer, streak in self._refusing.items() if streak.last_round < event.round - 1]
        for peer in no_longer_refusing:
            del self._refusing[peer]
            self._mark_resolved(peer, direction="out")

        if event.bytes_sent:
            self._unfetched = None
            self._mark_resolved(peer="", direction="out")
        elif has_received and self.offers > self._offers_before:
            self._unfetched = self._unfetched or _Streak(now)
            self._unfetched.add(reason="", round=event.round)
        self._offers_before = self.offers

    def _update_isolation(self, mixed: bool, expected_models: bool, round: int, now: float) -> None:
        """Update the isolation state according to whether the round averaged with another peer."""
        if mixed:
            self.mixed_rounds += 1
            self._period_start = round if self._unmixed_rounds else self._period_start
            self._unmixed_rounds = 0
            self._isolation_streak = None
            self.isolated = False
            return
        self._period_start = self._period_start if self._unmixed_rounds else round
        self._unmixed_rounds += 1
        if not expected_models and self._unmixed_rounds < _MAX_ROUNDS_WITHOUT_NEIGHBOR:
            return
        self._isolation_streak = self._isolation_streak or _Streak(now)
        self._isolation_streak.add("", round)
        if not self.isolated and (
            self._isolation_streak.is_due(now)
            or (not expected_models and self._unmixed_rounds >= _MAX_ROUNDS_WITHOUT_NEIGHBOR)
        ):
            self.isolated = True

    def _mark_resolved(self, peer: PeerId, direction: str) -> None:
        if message := self._recovery_messages.pop((peer, direction), ""):
            self._resolved_messages.append(message)

    # Reporting

    def peers_to_probe(self, now: float) -> list[PeerId]:
        """Return the peers whose addresses should be probed before the next call of `pop_messages`."""
        due = [peer for peer, streak in self._silent.items() if streak.is_due(now)]
        if self.isolated and self._should_report_change(now):
            due = [*self._silent, *self._departed]
        return list(dict.fromkeys(due))[:_MAX_PROBES]

    def has_messages(self, now: float) -> bool:
        """Return whether there may be new warnings or recovery messages to report."""
        streaks = (*self._silent.values(), *self._refusing.values(), *filter(None, [self._unfetched]))
        return (
            self._should_report_change(now)
            or bool(self._resolved_messages)
            or any(streak.is_due(now) for streak in streaks)
        )

    def _should_report_change(self, now: float) -> bool:
        """Return whether the isolation state has changed and the rate limit allows reporting the change now."""
        return self.isolated != self._reported_isolated and self._next_report_time <= now

    def pop_messages(self, statuses: Mapping[PeerId, PeerStatus], now: float) -> list[str]:
        """Return the warnings and recovery messages that have not yet been shown to the user.

        Args:
            statuses: The status of every other known peer.
        """
        messages, self._resolved_messages = self._resolved_messages, []
        self._silent = {peer: streak for peer, streak in self._silent.items() if peer in statuses}
        self._refusing = {peer: streak for peer, streak in self._refusing.items() if peer in statuses}
        if self._should_report_change(now):
            self._reported_isolated = self.isolated
            self._next_report_time = (
                max(self._next_report_time, now - _STATE_CHANGE_BURST * _STATE_CHANGE_INTERVAL_S)
                + _STATE_CHANGE_INTERVAL_S
            )
            recovery_message = (
                "this peer is no longer isolated: it has been receiving models from other peers since round "
                f"{self._period_start + 1}"
            )
            messages.append(self._isolation_warning(statuses, now) if self.isolated else recovery_message)
        for peer, streak in self._silent.items():
            if streak.is_due(now):
                streak.next_check = 2 * streak.rounds
                key, explanation = diagnose_missing_models(statuses[peer], streak.reasons)
                name = statuses[peer].name
                text = f"received no model from {name} for {streak.rounds} rounds: {explanation}"
                messages += self._report_once(peer, "in", key, text, f"receiving models from {name} again", now)
        for peer, streak in self._refusing.items():
            if streak.is_due(now):
                streak.next_check = 2 * streak.rounds
                [(reason, _)] = streak.reasons.most_common(1)
                name = statuses[peer].name
                text = (
                    f"{name} has rejected this peer's models for {streak.rounds} rounds ({reason}): "
                    f"{_explain_reason(reason)}."
                )
                messages += self._report_once(
                    peer, "out", reason, text, f"{name} accepts this peer's models again", now
                )
        if self._unfetched is not None and self._unfetched.is_due(now):
            self._unfetched.next_check = 2 * self._unfetched.rounds
            text = (
                f"no other peer has downloaded this peer's model for {self._unfetched.rounds} rounds. The other peers "
                "are offered it too late, or have no path to this peer. Run  p2pfl doctor  to test both directions."
            )
            messages += self._report_once(
                "", "out", "", text, "other peers are downloading this peer's models again", now
            )
        return messages

    def _isolation_warning(self, statuses: Mapping[PeerId, PeerStatus], now: float) -> str:
        """Return the warning that this peer is isolated, including the likely cause for each missing neighbor."""
        causes = {
            peer: diagnose_missing_models(statuses[peer], self._reasons(peer)) for peer in self._missing_peers(statuses)
        }
        for peer, (key, _) in causes.items():
            self._record_report(peer, f"in {key}", now)
            self._recovery_messages[peer, "in"] = ""  # a single message reports the end of the isolation
            if peer in self._silent:
                self._silent[peer].next_check = 2 * self._silent[peer].rounds
        if causes:
            details = [
                f"{statuses[peer].name}: {explanation}"
                for peer, (_, explanation) in list(causes.items())[:_MAX_NAMED_PEERS]
            ]
            overflow = (
                [f"Models are also missing from {len(causes) - _MAX_NAMED_PEERS} more of the peers."]
                if len(causes) > _MAX_NAMED_PEERS
                else []
            )
            explanation = " ".join([*details, *overflow])
        elif finished := [status.name for status in statuses.values() if status.has_finished]:
            explanation = f"Training has already ended at {format_names(finished, _MAX_NAMED_PEERS)}."
        elif any(status.state == "member" for status in statuses.values()):
            explanation = (
                "The topology assigns no neighbor to this peer. "
                "Choose another --topology"
                ", or connect more of the peers."
            )
        else:
            explanation = (
                f"There is no other member in network {self._network!r}. Run  p2pfl doctor  to check for connection "
                "problems."
            )
        rounds = f"{self._unmixed_rounds} rounds, since round {self._period_start + 1}"
        return f"this peer is isolated and has mixed with no other peer for {rounds}. {explanation}"

    def _missing_peers(self, statuses: Mapping[PeerId, PeerStatus]) -> Iterable[PeerId]:
        """Return the neighbors whose models do not arrive or, if there are none, the peers that have departed."""
        return list(self._silent) or [p for p in self._departed if p in statuses]

    def _reasons(self, peer: PeerId) -> Counter[str]:
        return self._silent[peer].reasons if peer in self._silent else Counter()

    def _report_once(
        self, peer: PeerId, direction: str, key: str, text: str, recovery_message: str, now: float
    ) -> list[str]:
        """Return `[text]`, or an empty list if the same cause was reported recently for this peer.

        The message `recovery_message` is stored and reported when the problem is resolved.
        """
        if not self._record_report(peer, f"{direction} {key}", now):
            return []
        self._recovery_messages[peer, direction] = recovery_message
        if len(self._recovery_messages) > _MAX_TRACKED:
            del self._recovery_messages[next(iter(self._recovery_messages))]
        return [text]

    def _record_report(self, peer: PeerId, key: str, now: float) -> bool:
        last_time = self._report_times.pop((peer, key), None)
        is_new = last_time is None or now - last_time >= _REPEAT_INTERVAL_S
        self._report_times[peer, key] = now if last_time is None or is_new else last_time
        if len(self._report_times) > _MAX_TRACKED:
            del self._report_times[next(iter(self._report_times))]
        return is_new


def diagnose_missing_models(status: PeerStatus, reasons: Counter[str]) -> tuple[str, str]:
    """Diagnose why a peer's models do not arrive, and return a short key and an explanation for the user.

    Args:
        reasons: The counts of the reasons for which the peer's model shares were not used.
    """
    reason = reasons.most_common(1)[0][0] if reasons else "missing"
    if status.banned:
        return "banned", "that peer was banned from the network."
    if status.state == "left":
        return "left", "that peer has left the network."
    if reason not in _NETWORK_REASONS:
        return reason, f"the models of that peer were rejected ({reason}): {_explain_reason(reason)}."
    at_address = f" at {status.address}" if status.address else ""
    if status.port == "mute":
        return "frozen", (
            f"that peer accepts connections{at_address} but does not respond, so it is suspended or hanging. Resume or "
            "restart it."
        )
    if status.state == "dead" or not status.connected:
        return _diagnose_disconnected(status, at_address)
    if reason == "late":
        return "late", (
            "that peer is too slow, so its models arrive after the round has ended. Give it fewer local steps or a "
            "faster connection."
        )
    if status.port in ("closed", "silent"):
        fix = "Run  p2pfl doctor  on its machine."
        return "fetch", f"that peer is connected, but its models cannot be downloaded{at_address}. {fix}"
    if status.transfer_timed_out:
        return "slow link", "the connection to that peer is too slow to transfer its models before the round deadline."
    return reason, f"that peer is connected, but its model transfers fail ({reason}): {_explain_reason(reason)}."


def _diagnose_disconnected(status: PeerStatus, at_address: str) -> tuple[str, str]:
    """Diagnose why there is no connection to a peer, and return a short key and an explanation for the user."""
    if status.port == "closed":
        return "ended", f"that peer has exited, and it is no longer listening{at_address}. Start it again."
    if status.state == "dead" and not status.port:
        return "dead", "that peer has stopped responding."
    if status.state == "dead":
        return "no answer", (
            f"that peer's machine does not respond{at_address}. It is turned off, asleep, or disconnected from the "
            "network."
        )
    if status.port == "answers":
        return "no link", (
            f"that peer responds{at_address}, but connections to it keep dropping. Run  p2pfl doctor  on its machine "
            "to look for the cause."
        )
    return (
        "no link",
        f"that peer is in the network, but this machine cannot reach it{at_address}, and no member forwards between "
        "the two. Run  p2pfl doctor  on both machines.",
    )


def _explain_reason(reason: str) -> str:
    """Return the explanation of a reason code, starting in lower case and without the final period."""
    text = explain_reason(reason).rstrip(".")
    return text[:1].lower() + text[1:]
