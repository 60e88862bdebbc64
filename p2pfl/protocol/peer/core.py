"""Implements the top-level state machine of a peer, which routes each event to the responsible component.

The components form layers. From the bottom, `membership` manages connections, member records and failure detection.
`starting` manages the lobby and joining peers, and `rounds` trains and averages. `lifecycle` moves the peer through
these phases. Each component owns its state and does not depend on higher layers.

Messages from other peers pass through `dispatch`, which verifies their signatures before any component sees them. The
state machine performs no I/O (see `participant`).
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf

from p2pfl.protocol.extension.hooks import EXTENSION_TOKEN, ProtocolExtension
from p2pfl.protocol.membership.notices import LOBBY_TOPIC
from p2pfl.protocol.messages import AdmissionRecord, MemberRecord, ModelOffer, Settings, SignedLedgerHead
from p2pfl.protocol.participant import (
    Computed,
    DialFailed,
    Effect,
    Event,
    Fetched,
    FetchFailed,
    FinishTraining,
    LinkLost,
    LinkOpened,
    LinksPinned,
    LocalKeyChange,
    MessageReceived,
    Mixed,
    OverlapTrained,
    PeerDiscovered,
    PeersAdmitted,
    PostNotice,
    PrepareDeferred,
    ShareRequested,
    SliceAveraged,
    SnapshotAllowed,
    SnapshotSent,
    Stop,
    Summed,
    Terminated,
    Tick,
    Trained,
)
from p2pfl.protocol.peer import connections
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.peer.config import CoreConfig
from p2pfl.protocol.peer.connections import rejoin_run
from p2pfl.protocol.peer.dispatch import absorb_duplicate, dispatch, handle_lobby_notice
from p2pfl.protocol.peer.waits import Wait, find_wait
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.protocol.schema_types import ScalesMasked
from p2pfl.types import PeerId, Seat
from p2pfl.vectors.layout import Vector

_DEADLINE_TOLERANCE_S = 1e-6


class SuspendAwareClock:
    """A monotonic clock that excludes the time during which the process was suspended.

    When a stopped process or a sleeping machine resumes, all of its deadlines have passed, and it would declare every
    other peer dead. This clock instead continues from the first missed deadline. It also never runs backward.
    """

    def __init__(self, lag_s: float) -> None:
        """Create a clock that starts at the first time passed to `read`.

        Args:
            lag_s: Delay after a deadline beyond which the process is considered to have been suspended.
        """
        self._lag_s = lag_s
        self._offset_s = 0.0  # driver time minus the time of this clock
        self._deadline = inf
        self.now = -inf
        self.suspended_s = 0.0  # duration of the most recently detected suspension

    def read(self, driver_time: float) -> tuple[float, bool]:
        """Return this clock's time for a driver time, and whether a suspension or time jump was detected."""
        now = driver_time - self._offset_s
        if now < self.now <= now + _DEADLINE_TOLERANCE_S:
            now = self.now  # the last reading was rounded up to a deadline
        lagged = now < self.now or now > self._deadline + self._lag_s
        if lagged:
            resume_at = self.now if now < self.now else max(self.now, self._deadline)
            self.suspended_s = now - resume_at
            self._offset_s += self.suspended_s
            now = resume_at
        if now < self._deadline <= now + _DEADLINE_TOLERANCE_S:
            now = self._deadline  # otherwise a rounding error could postpone the deadline forever
        self.now = now
        return now, lagged

    def set_deadline(self, deadline: float | None) -> None:
        """Set the next deadline, in this clock's time. Missing it by a wide margin counts as a suspension."""
        self._deadline = inf if deadline is None else deadline

    def to_driver_time(self, time: float) -> float:
        """Convert a time on this clock to the driver's time."""
        return time + self._offset_s


class PeerCore:
    """The I/O-free state machine of one peer, used for all training algorithms.

    Pass events to `handle`, and execute the effects that it returns.
    """

    def __init__(self, config: CoreConfig) -> None:
        """Create a peer in the lobby state, where it waits for a run to start."""
        self._clock = SuspendAwareClock(config.swim.lag_s)
        self._started_at = inf  # time of the first event
        self._deadline: float | None = None  # time of the next `Tick`, updated after each event
        self._components = PeerComponents(config)
        self._components.notices.subscribe(LOBBY_TOPIC, partial(handle_lobby_notice, self._components))

    def attach[ExtensionT: ProtocolExtension](self, build: Callable[[PeerComponents], ExtensionT]) -> ExtensionT:
        """Build an extension, add it to the peer before the first event, and return it. Hooks run in this order."""
        extension = build(self._components)
        self._components.extensions.append(extension)
        return extension

    # Queries for the driver

    @property
    def state(self) -> str:
        """The peer's lifecycle state: "lobby", "joining", "running", "observer", "finished" or "left"."""
        return self._components.lifecycle.state

    @property
    def round(self) -> int:
        """The index of the current round, or of the next round if none is in progress."""
        return self._components.lifecycle.rounds_done

    @property
    def final_round_count(self) -> int:
        """The number of rounds to report if the peer stops now."""
        return self._components.lifecycle.final_round_count

    @property
    def model(self) -> Vector | None:
        """The parameter vector with which the current round starts, or None if no model has been built."""
        return self._components.lifecycle.model

    @property
    def has_entered_run(self) -> bool:
        """Whether the peer has started or joined a run. Until then, its model may still be rebuilt."""
        return self._components.lifecycle.rounds is not None

    @property
    def is_ready_to_leave(self) -> bool:
        """Whether the run is over, and the peer only stays because of an extension."""
        return self._components.lifecycle.is_ready_to_leave

    @property
    def final_model(self) -> RoundModel | None:
        """The model to save and the round that it is from, or None if the peer has none from a run."""
        return self._components.lifecycle.final_model

    @property
    def settings(self) -> Settings:
        """The training settings of the run or, before it starts, the settings that the peers have requested."""
        return self._components.lifecycle.settings

    @property
    def members(self) -> tuple[MemberRecord, ...]:
        """The member records of all known peers, including this peer and departed peers."""
        return tuple(self._components.table)

    def current_wait(self, phase: str) -> Wait | None:
        """Return what the peer waits for, or None if it is computing. `phase` is from the latest `StateChanged`."""
        return find_wait(self._components, phase)

    @property
    def bridged_peers(self) -> set[PeerId]:
        """The connected peers that belong to other runs."""
        return {contact.member.peer for contact in self._components.separation.contacts.values() if contact.is_bridge}

    def is_connected(self, peer: PeerId) -> bool:
        return self._components.links.is_connected(peer)

    def is_observer(self, peer: PeerId) -> bool:
        return (member := self._components.table.get(peer)) is not None and member.state == "observer"

    def has_finished(self, peer: PeerId) -> bool:
        return self._components.progress.all_done([peer])

    def needs_link(self, peer: PeerId) -> bool:
        """Return whether this peer tries to stay connected to a member. In a large network, that applies to few."""
        return self._components.overlay.needs_link(peer)

    def notices(self, topic: str) -> Mapping[PeerId, bytes]:
        """Return the body of each member's notice on a topic. The bodies of other members are untrusted."""
        return self._components.notices.bodies(topic)

    def seats(self, round: int) -> tuple[Seat, ...]:
        """Return the sorted seats of the members that take part in a given round."""
        return tuple(sorted(member.seat for member in self._components.table.view(round).members))

    @property
    def ledgers(self) -> Mapping[PeerId, SignedLedgerHead]:
        """The latest signed privacy ledger head of each other peer, for the driver to save.

        The mapping is replaced on update and never mutated.
        """
        return self._components.ledgers.known_heads

    @property
    def admissions(self) -> Sequence[AdmissionRecord]:
        """The records of which member admitted which peer to the network, for the driver to save.

        The sequence is replaced on update and never mutated.
        """
        return self._components.admissions.known

    @property
    def rollback_proof(self) -> SignedLedgerHead | None:
        """A ledger head signed by this peer that proves its privacy ledger was rolled back, or None."""
        return self._components.ledgers.rollback_proof

    # The `Participant` interface

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        """Process an event that occurred at time `now`, and return the effects for the driver to execute."""
        if self.state == "left":
            return []
        now, lagged = self._clock.read(now)
        is_timer_due = self._deadline is not None and self._deadline <= now
        if lagged:
            self._components.prober.restart_timeouts(now)
            self._components.lifecycle.record_suspension(self._clock.suspended_s, now)
        elif isinstance(event, MessageReceived) and not is_timer_due and absorb_duplicate(self._components, event, now):
            return []
        self._started_at = min(self._started_at, now)
        effects = self._handle(event, now)
        if self._components.lifecycle.fell_behind_while_suspended(now):
            effects += rejoin_run(self._components, now)
        effects = effects + self._run_timers(now)
        for extension in self._components.extensions:
            effects = extension.poll(effects, now)
        if self.state == "left":
            effects = self._components.gossip.flush(is_leaving=True) + effects
            return sorted(
                effects, key=lambda effect: isinstance(effect, Terminated)
            )  # `Terminated` must be the last effect
        effects = self._components.separation.poll(effects + self._components.poll(now))
        self._deadline = self._next_deadline()
        self._clock.set_deadline(self._deadline)
        return effects

    def next_deadline(self) -> float | None:
        """Return the time at which the driver must deliver the next `Tick`, or None if no timer is pending."""
        if self.state == "left":
            return None
        return None if self._deadline is None else self._clock.to_driver_time(self._deadline)

    def _next_deadline(self) -> float | None:
        components = self._components
        times = (
            *components.deadlines(self._clock.now),
            components.prober.next_deadline(),
            *(extension.deadline for extension in components.extensions),
            components.frontier.next_deadline(),
            components.lifecycle.next_deadline(),
        )
        return min((t for t in times if t is not None), default=None)

    def _run_timers(self, now: float) -> list[Effect]:
        components = self._components
        if self.state == "left":
            return []
        before = components.table.me
        effects = components.disseminator.refute_if_due(now)
        if components.table.me != before:
            effects += components.lifecycle.handle_local_record_change(before, components.table.me, now)
        effects += components.prober.poll(
            now, lambda peer: components.declare_dead(peer, now), is_starting=not self.has_entered_run
        ) + components.handover.apply_deferred_changes(now)
        effects += components.connectivity_check.send_replies() + components.lifecycle.run_timers(now)
        return effects + components.frontier.poll(now)

    def _handle(self, event: Event, now: float) -> list[Effect]:
        components, lifecycle = self._components, self._components.lifecycle
        match event:
            case MessageReceived(link, message):
                return dispatch(components, link, message, now)
            case LinkOpened():
                return components.start_handshake(
                    event, now - self._started_at, lifecycle.round, components.lobby.running
                )
            case LinkLost(link):
                components.provenance.forget(link)
                return connections.handle_link_lost(components, link, now)
            case DialFailed(key, refused):
                refused = refused and not components.links.is_dial_outdated(key)
                components.links.record_dial_failure(key, now, refused=refused)
                if refused and components.prober.handle_refused_dial(key, now):
                    return components.declare_dead(key, now)
                return components.introducer.report_unreachable(key)
            case PeerDiscovered() | LocalKeyChange() | PeersAdmitted() | PostNotice() | LinksPinned():
                return components.handle(event, now)
            case Prepared(ledger=chain):
                if chain is not None:
                    components.ledgers.record_release(chain)
                return components.starter.handle_model_built(event, now)
            case PrepareDeferred():
                components.lobby.defer_model(event)
                return components.starter.update_lobby(now)
            case ScalesMasked():
                return components.starter.broadcast_masked_scales(event, now)
            case Computed(request, result):
                request.on_result(result)
                return []
            case (
                Fetched(offer=ModelOffer(kind="snapshot"))
                | FetchFailed(offer=ModelOffer(kind="snapshot"))
                | SnapshotAllowed()
            ):
                return self._handle_snapshot_event(event, now)
            case Stop(refusal):
                self._components.lobby.schema_negotiation.own_refusal = refusal
                return lifecycle.leave("stopped")
            case FinishTraining():
                return lifecycle.finish(now)
            case Tick():
                return components.starter.update_lobby(now)  # the first tick starts the lobby
            case _:
                return self._handle_round_event(event, now)

    def _handle_snapshot_event(self, event: Fetched | FetchFailed | SnapshotAllowed, now: float) -> list[Effect]:
        components, lifecycle = self._components, self._components.lifecycle
        if isinstance(event, SnapshotAllowed) and event.ledger is not None:
            components.ledgers.record_release(event.ledger)
        if (event.token if isinstance(event, SnapshotAllowed) else event.offer.token).startswith(EXTENSION_TOKEN):
            for extension in components.extensions:
                extension.on_transfer(event.peer, event)
            return []
        match event:
            case Fetched():
                return lifecycle.handle_snapshot_fetched(event, now)
            case FetchFailed():
                return lifecycle.handle_snapshot_failure(event.reason, now)
            case SnapshotAllowed():
                return [] if lifecycle.rounds is None else lifecycle.rounds.on_admitted(event)

    def _handle_round_event(self, event: Event, now: float) -> list[Effect]:
        """Pass the result of a driver operation, such as training or a download, to the current round."""
        lifecycle, rounds = self._components.lifecycle, self._components.lifecycle.rounds
        if rounds is None:
            return []
        if isinstance(event, Trained) and event.ledger is not None:
            self._components.ledgers.record_release(event.ledger)
        match event:
            case Trained():
                return rounds.on_trained(event, now)
            case OverlapTrained() if isinstance(rounds, SynchronousRound):
                return rounds.on_overlap_trained(event, now)
            case Mixed():
                return lifecycle.handle_mixed(event, now)
            case Fetched():
                return rounds.on_fetched(event, now)
            case FetchFailed():
                return rounds.on_fetch_failed(event, now)
            case Summed() if isinstance(rounds, SynchronousRound):
                return rounds.on_summed(event)
            case SliceAveraged() if isinstance(rounds, SynchronousRound):
                return rounds.on_slice_averaged(event, now)
            case ShareRequested() if isinstance(rounds, SynchronousRound):
                rounds.on_requested(event)
            case SnapshotSent(peer, token) if isinstance(rounds, SynchronousRound):
                rounds.on_snapshot_sent(peer, token)
        return []
