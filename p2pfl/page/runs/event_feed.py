"""Updates the web page's view of a live run from peer events.

A peer's events provide its own metrics, but only the name, state, round and shared score of other peers. If the feed
receives events from several peers, as in a demo, each peer's own events take precedence.
"""

from collections import deque
from collections.abc import Sequence

import msgspec

from p2pfl.events import (
    NOT_ENCRYPTED,
    Finished,
    IsolationChanged,
    LinkChanged,
    Listening,
    PeerGone,
    PeerJoined,
    RoundFinished,
    RoundsSkipped,
    RunEvent,
    ScoreShared,
    ShareReceived,
    ShareRejected,
    Started,
    StateChanged,
    Told,
    ViewTaken,
    Warned,
)
from p2pfl.page.runs.live_graph import LiveGraphBuilder
from p2pfl.page.runs.path_settings import strip_directories
from p2pfl.page.runs.run_view import Metadata, RunView, planned_rounds
from p2pfl.printable import format_path, printable
from p2pfl.telemetry.event_messages import event_message
from p2pfl.telemetry.shared_scores import CurvePoint, to_curve_point
from p2pfl.types import PeerId, Seat, Setting

_MAX_DEPARTED_PEERS = 200  # departed peers to display; above this, new peers reuse their indices
_MAX_BUFFERED_EVENTS = 100  # buffered events of peers that are not identified yet
_MAX_EARLY_POINTS = 1000  # shared scores of rounds that this peer has not finished yet
_MAX_PEERS_FOR_JOIN_NOTICES = 8  # largest demo in which each new connection is reported
_MAX_SETTING_LENGTH = 200  # maximum characters per setting, because a custom graph lists every edge
_MAX_LISTED_NAMES = 12  # maximum number of member names per message


class EventFeed:
    """An event sink that writes the events of one or more live peers to a `RunView`."""

    def __init__(self, view: RunView, *, include_metrics: bool = True, names: Sequence[str] = ()) -> None:
        """Create the feed, and add the expected peers to the view.

        Args:
            include_metrics: Whether to add each round's metrics to the view. A `FolderFeed` reads them from metrics.csv
                instead.
            names: The names of the expected peers, for seats 0, 1, and so on.
        """
        self._view = view
        self._include_metrics = include_metrics
        self._graph = LiveGraphBuilder(view)
        self._index: dict[PeerId, int] = {}
        self._buffered_events: deque[RunEvent] = deque(maxlen=_MAX_BUFFERED_EVENTS)
        self._seats: dict[Seat, int] = {str(index): index for index in range(len(names))}
        self._names: list[str] = []  # by peer index
        self._local_rounds: dict[int, int] = {}  # finished rounds of each peer that sends events to this feed
        self._ended: set[int] = set()  # peers in `_local_rounds` whose run has ended
        self._local_states: dict[int, str] = {}  # the latest phase of those peers
        self._paused: dict[int, str] = {}  # peers in `_local_rounds` that wait for a quorum, with the reason
        self._departed: dict[int, None] = {}  # other peers that have left, oldest first
        self._problems: dict[int, dict[tuple[str, int], str]] = {}  # peer -> (kind, reporter) -> message
        self._connected_pairs: set[tuple[int, int]] = set()
        self._settings: dict[str, Setting] = {}
        self._members: tuple[int, ...] = ()
        self._topology = ""
        self._last_change = 0  # first round with the current members
        self._rounds = 0
        self._early_points: deque[tuple[int, CurvePoint]] = deque(maxlen=_MAX_EARLY_POINTS)  # with the peer's index
        self._start_point = (0, 0.0)  # first round of this feed, and its start time
        self._global_warnings: set[str] = set()
        self._is_multi_peer = bool(names)
        for name in names:
            self._add_peer(name, state="starting")

    def __call__(self, event: RunEvent) -> None:
        """Apply an event to the view. Exceptions are reported on the page and do not stop the run."""
        try:
            self._handle_or_buffer(event)
        except Exception as error:
            self._view.report_error(error, event.time_s)

    def _handle_or_buffer(self, event: RunEvent) -> None:
        if event.peer not in self._index and not isinstance(event, Listening | Started | RoundFinished):
            self._buffered_events.append(event)  # the peer is not identified yet
            return
        self._handle(event)
        if self._buffered_events:
            buffered, self._buffered_events = self._buffered_events, deque(maxlen=_MAX_BUFFERED_EVENTS)
            for buffered_event in buffered:
                self(buffered_event)

    def _handle(self, event: RunEvent) -> None:
        """Update the view with one event. `local_index` is the view's index of the peer that emitted the event."""
        if isinstance(event, Listening):
            local_index = self._register_peer(event.peer, printable(event.name), event.seat)
        else:
            local_index = self._peer_index(event.peer)
        match event:
            case Listening():
                self._local_rounds.setdefault(local_index, 0)
                self._ended.discard(local_index)
                self._set_pause(local_index, "")
                self._view.update_peer(local_index, state="waiting")
                if self._view.run_metadata().get("me") == local_index:
                    self._view.update_peer(local_index, me=True)
            case PeerJoined(other=other, name=name, seat=seat):
                self._on_peer_joined(local_index, self._register_peer(other, printable(name), seat), event.time_s)
            case PeerGone(other=other):
                self._on_peer_left(local_index, self._peer_index(other), event)
            case LinkChanged(other=other) if other in self._index and not self._is_multi_peer:
                path = format_path(event.kind, event.forwarder, event.address)
                self._view.update_peer(self._index[other], link=printable(path))
            case StateChanged(state=state, round=round):
                self._local_states[local_index] = state
                if local_index not in self._ended and local_index not in self._paused and state != "left":
                    self._view.update_peer(local_index, state=state, round=round)
                    self._graph.on_round_started(round)
            case Started():
                self._on_started(local_index, event)
            case ViewTaken():
                self._on_view_taken(event)
            case ShareReceived(other=other, round=round):
                sender = self._peer_index(other)
                self._view.add_transfer(sender, local_index, round)
                self._set_problem(sender, "model", local_index, "")
                if sender not in self._local_rounds and not self._paused:
                    self._view.update_peer(sender, state="training", round=round)
            case ShareRejected(other=other, reason=reason):
                sender = self._peer_index(other)
                if reason != "late" and sender not in self._departed:
                    problem = f"its models are not reaching {self._names[local_index]}: {reason}"
                    self._set_problem(sender, "model", local_index, problem, event)
            case RoundFinished():
                self._on_round_finished(local_index, event)
            case ScoreShared(other=other) if other in self._index:
                self._on_score_shared(self._index[other], event)
            case RoundsSkipped():
                self._view.add_notice(event_message(event), event.time_s, peer=local_index)
            case IsolationChanged(isolated=isolated):
                problem = "training alone, without averaging with any other peer" if isolated else ""
                self._set_problem(local_index, "alone", local_index, problem)
            case Warned(text=text, reason=reason):
                is_global = reason == NOT_ENCRYPTED  # every peer emits this warning
                if text not in self._global_warnings:
                    self._view.add_notice(
                        printable(text),
                        event.time_s,
                        peer=-1 if is_global else local_index,
                        warning=True,
                        reason=reason,
                    )
                if is_global:
                    self._global_warnings.add(text)
            case Told(text=text, auto_choices=choices, pause=pause):
                if pause is not None:
                    self._set_pause(local_index, printable(pause))
                if choices and "auto_choices" not in self._view.run_metadata():
                    self._view.update_run(auto_choices=printable(choices))
                self._view.add_notice(printable(text), event.time_s, peer=local_index)
            case Finished(reason=reason):
                self._mark_ended(local_index, "finished")
                if reason == "rounds" or any(map(self._has_finished, self._view.peer_metadata())):
                    self._set_remote_states("finished")
                if not self._is_multi_peer:
                    self._view.update_run(state="finished" if reason == "rounds" else "stopped", left_s=None)
            case _:
                pass

    def mark_died(self, name: str, reason: str) -> None:
        """Mark a peer as having died unexpectedly, and display the reason."""
        index = self._names.index(name)
        self._mark_ended(index, "died")  # must be set first, because `viewer` hides the reason based on this state
        self._set_problem(index, "died", index, reason)

    # Peer identification

    def _peer_index(self, peer: PeerId) -> int:
        """Return the index of a peer. An unknown peer is added with a prefix of its ID as its name."""
        index = self._index.get(peer)
        return self._register_peer(peer, peer[:8], "") if index is None else index

    def _register_peer(self, peer: PeerId, name: str, seat: Seat) -> int:
        """Register a peer and return its index. A peer that rejoins its seat with a new ID keeps its index."""
        old_index = self._index.get(peer)
        index = self._seats.get(seat, old_index) if seat else old_index
        if index is None:
            index = next((departed for departed in self._departed if self._names[departed] == name), None)
        if index is None:
            index = self._add_peer(name)
        if index != old_index:
            for old_id in [other for other, stored_index in self._index.items() if stored_index == index]:
                del self._index[old_id]
            self._index[peer] = index
        if seat and self._seats.get(seat) != index:
            self._seats = {
                other: stored_index for other, stored_index in self._seats.items() if stored_index != index
            } | {seat: index}
        if self._names[index] != name:
            self._names[index] = name
            self._view.update_peer(index, name=name)
        return index

    def _add_peer(self, name: str, **metadata: str) -> int:
        """Add a peer to the view and return its index, reusing a departed peer's index if there are too many."""
        if len(self._departed) > _MAX_DEPARTED_PEERS:
            index = next(iter(self._departed))
            del self._departed[index]
            self._seats = {seat: stored_index for seat, stored_index in self._seats.items() if stored_index != index}
            self._problems.pop(index, None)
            self._names[index] = name
            self._view.update_peer(index, name=name, state="waiting", round=0, trouble="", score=None)
            return index
        self._names.append(name)
        self._view.update_peer(len(self._names) - 1, name=name, **metadata)
        self._graph.on_peer_added()
        return len(self._names) - 1

    def _member_indices(self, members: Sequence[str]) -> tuple[int, ...]:
        """Return a distinct peer index for each member name, adding unknown names to the view.

        While two members have the same name, their names carry a suffix with the first characters of their IDs. The
        suffix is dropped once one of them leaves.
        """
        ids = {index: peer for peer, index in self._index.items()}
        indices: list[int] = []
        for name in map(printable, members):
            matches = []
            for index, known_name in enumerate(self._names):
                suffix = f"-{ids.get(index, '')[:4]}"
                if index not in indices and name in (
                    known_name,
                    f"{known_name}{suffix}",
                    known_name.removesuffix(suffix),
                ):
                    matches.append(index)
            matches.sort(key=lambda index: (index in self._departed, self._names[index] != name))
            indices.append(matches[0] if matches else self._add_peer(name))
        return tuple(indices)

    def _format_names(self, indices: Sequence[int]) -> str:
        names = [self._names[index] for index in indices[:_MAX_LISTED_NAMES]]
        more = len(indices) - len(names)
        return ", ".join(names) + (f" and {more} more" if more else "")

    # Event handlers

    def _on_peer_joined(self, local_index: int, other: int, time_s: float) -> None:
        """Update the view when two peers connect."""
        self._set_problem(other, "gone", local_index, "")
        if other in self._departed:
            del self._departed[other]
            self._view.update_peer(other, state="waiting", trouble="")
            self._view.add_notice(f"{self._names[other]} has reconnected", time_s)
            return
        if other not in self._local_rounds:
            self._view.update_peer(other, state="waiting" if not self._members else "joining")
        pair = (min(local_index, other), max(local_index, other))
        if (
            len(self._local_rounds) <= _MAX_PEERS_FOR_JOIN_NOTICES
            and pair not in self._connected_pairs
            and not self._rounds_done()
        ):
            self._connected_pairs.add(pair)
            self._view.add_notice(f"{self._names[local_index]} found {self._names[other]}", time_s)

    def _on_peer_left(self, local_index: int, other: int, event: PeerGone) -> None:
        """Update the view when a peer disconnects. A peer that sends its own events keeps its reported state."""
        if other in self._ended or other in self._departed or local_index in self._ended:
            return
        if other in self._local_rounds:
            if event.reason == "dead":
                self._set_problem(other, "gone", local_index, f"not responding to {self._names[local_index]}")
            return
        self._departed[other] = None
        self._problems.pop(other, None)
        if self._has_finished(self._view.peer_metadata()[other]):
            self._view.update_peer(other, state="finished", trouble="")
            return
        is_dead = event.reason == "dead"
        message = event_message(event) or f"{self._names[other]} has left"
        self._view.update_peer(other, state=event.reason, trouble="stopped responding" if is_dead else "")
        self._view.add_notice(printable(message), event.time_s, peer=local_index, warning=is_dead)

    def _on_started(self, local_index: int, event: Started) -> None:
        """Update the view when a peer starts its first round."""
        for peer, name in zip(event.ids, event.members, strict=False):
            self._register_peer(peer, printable(name), "")
        indices = tuple(map(self._peer_index, event.ids)) if event.ids else self._member_indices(event.members)
        settings = {key: value for key, value in event.settings.items() if not _is_too_long(value)}
        topology = str(event.settings.get("topology", ""))
        if not self._settings:
            self._settings = event.settings
            self._rounds = planned_rounds(*(int(event.settings.get(name, 0)) for name in ("rounds", "stop_after")))
            self._start_point = (event.round, event.time_s)
            previous_settings = self._view.run_metadata().get("settings", {})
            self._view.update_run(
                state="running",
                rounds=self._rounds,
                topology=strip_directories("topology", topology).partition(":edges")[0][:_MAX_SETTING_LENGTH],
                settings={**previous_settings, **settings},
            )
            self._view.add_notice(f"round {event.round + 1} started with {self._format_names(indices)}", event.time_s)
        if event.round and self._local_rounds.get(local_index):
            self._view.mark_resumed(event.round)
        self._view.update_peer(local_index, round=event.round)
        if not self._members or event.round >= self._last_change:
            self._set_members(event.round, indices, topology)

    def _on_view_taken(self, event: ViewTaken) -> None:
        indices = self._member_indices(event.members)
        has_other_members = indices != self._members
        has_switched = (self._topology, event.topology) == ("ring", "complete")  # as prepared loops do
        if has_switched:
            self._view.update_run(topology=event.topology)
        if has_other_members or has_switched:
            self._set_members(event.round, indices, event.topology)
        if has_other_members and event.round > 0:
            self._view.add_notice(f"members from round {event.round + 1}: {self._format_names(indices)}", event.time_s)

    def _set_members(self, round: int, members: tuple[int, ...], topology: str) -> None:
        """Set the members and topology that apply from `round` onward."""
        self._last_change = round
        self._members = members
        self._topology = topology
        seats = {index: seat for seat, index in self._seats.items()}
        self._graph.set_members(round, {i: seats.get(i, str(i)) for i in members}, topology, self._settings)
        self._set_remote_states("paused" if self._paused else "training")

    def _on_score_shared(self, member: int, event: ScoreShared) -> None:
        self._view.update_peer(member, score=msgspec.to_builtins(event))
        if member not in self._local_rounds and (point := to_curve_point(event, self._settings)):
            self._early_points.append((member, point))
            self._add_shared_points()

    def _add_shared_points(self) -> None:
        """Add the shared scores of the rounds that this peer has finished. Later rounds would move the page ahead."""
        done = max(self._local_rounds.values(), default=0)
        for _ in range(len(self._early_points)):
            member, point = self._early_points.popleft()
            if point.round < done:
                self._view.add_row(round=point.round, peer=member, **{f"shared_{point.column}": point.value})
            else:
                self._early_points.append((member, point))

    def _on_round_finished(self, local_index: int, event: RoundFinished) -> None:
        view, done = self._view, event.round + 1
        self._local_rounds[local_index] = done
        if self._early_points:
            self._add_shared_points()
        view.update_peer(local_index, round=done)
        self._set_problem(local_index, "slow", local_index, event_message(event), event)
        if self._include_metrics:
            view.add_row(
                round=event.round,
                peer=local_index,
                accuracy=event.test_accuracy,
                test_loss=event.test_loss,
                train_loss=event.train_loss,
                distance=event.neighbor_distance,
                train_s=event.train_s,
                wait_s=event.wait_s,
                mix_s=event.mix_s,
                bytes_sent=event.bytes_sent,
                bytes_received=event.bytes_received,
            )
            self._update_progress(event.time_s)

    def _update_progress(self, time_s: float) -> None:
        """Update the view with the number of finished rounds and the estimated remaining time."""
        done = self._rounds_done()
        remaining_s = None
        first_round, start_s = self._start_point
        if self._rounds and done > first_round:
            remaining_s = round((time_s - start_s) / (done - first_round) * (self._rounds - done), 1)
        self._view.update_run(round=done, elapsed_s=round(time_s, 1), left_s=remaining_s)

    def _rounds_done(self) -> int:
        """Return the number of rounds finished by the slowest active peer that sends events to this feed."""
        return min((done for peer, done in self._local_rounds.items() if peer not in self._ended), default=0)

    def _set_pause(self, peer: int, reason: str) -> None:
        """Show that a peer waits for more members, or that it continues if `reason` is empty."""
        if reason:
            self._paused[peer] = reason
        elif self._paused.pop(peer, None) is None:
            return
        self._view.update_peer(peer, state="paused" if reason else self._local_states.get(peer, "training"))
        self._set_remote_states("paused" if self._paused else "training")
        self._view.update_run(pause=next(iter(self._paused.values()), ""), left_s=None)

    def _mark_ended(self, peer: int, state: str) -> None:
        """Mark a peer's run as ended, with the given final state."""
        self._set_pause(peer, "")
        self._ended.add(peer)
        self._view.update_peer(peer, state=state)

    def _has_finished(self, metadata: Metadata) -> bool:
        """Return whether a remote peer has sent its model for the last round, or its final score."""
        score = metadata.get("score") or {}
        has_last_model = bool(self._rounds) and metadata.get("round", -1) >= self._rounds - 1
        return has_last_model or bool(score.get("is_final") and score.get("round"))

    def _set_remote_states(self, state: str) -> None:
        """Set the state of all connected members that do not send their own events to this feed."""
        for index in self._members:
            if index not in self._local_rounds and index not in self._departed:
                self._view.update_peer(index, state=state)

    def _set_problem(self, peer: int, kind: str, reporter: int, text: str, event: RunEvent | None = None) -> None:
        """Set the problem displayed for a peer, such as being slow or unreachable. An empty `text` clears it.

        Args:
            reporter: The index of the peer that detected the problem.
            event: An event to report as a notice when the problem first occurs.
        """
        problems = self._problems.setdefault(peer, {}) if text else self._problems.get(peer)
        if problems is None:
            return
        previous = problems.pop((kind, reporter), "")
        if text:
            problems[kind, reporter] = text
        if event is not None and text and not previous:
            self._view.add_notice(printable(event_message(event, self._names[peer])), event.time_s, peer=reporter)
        self._view.update_peer(peer, trouble=printable(next(reversed(problems.values()), "")))


def _is_too_long(value: Setting) -> bool:
    return isinstance(value, str) and len(value) > _MAX_SETTING_LENGTH
