"""Leads a waiting peer to its run: applies the lobby's decisions, or adopts a run that another peer has started."""

from collections.abc import Sequence

from msgspec import structs

from p2pfl.events import INCOMPATIBLE, Warned
from p2pfl.protocol.membership.membership import MembershipLayer
from p2pfl.protocol.messages import (
    MAX_MESH_MEMBERS,
    MemberRecord,
    ModelReady,
    RunDescriptor,
    Settings,
    Start,
)
from p2pfl.protocol.participant import Effect, Emit, Prepare
from p2pfl.protocol.peer.lifecycle import Lifecycle
from p2pfl.protocol.peer.needed_links import NeededLinks
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.neighborhood import why_cannot_start
from p2pfl.protocol.schema_types import MaskScales, ScalesMasked
from p2pfl.protocol.starting.connectivity_check import ConnectivityCheck
from p2pfl.protocol.starting.introducer import Introducer
from p2pfl.protocol.starting.lobby import Lobby
from p2pfl.protocol.starting.lobby_actions import KeepWaiting, LobbyAction, LobbyConflict, StartDecision
from p2pfl.protocol.starting.other_runs import run_difference, run_rank
from p2pfl.protocol.starting.start_barrier import StartBarrier
from p2pfl.types import PeerId


class RunStarter:
    """The component that acts in the lobby state, until the lifecycle can enter a run."""

    def __init__(
        self,
        layer: MembershipLayer,
        lifecycle: Lifecycle,
        lobby: Lobby,
        introducer: Introducer,
        barrier: StartBarrier,
        connectivity_check: ConnectivityCheck,
        needed_links: NeededLinks,
    ) -> None:
        self._layer = layer
        self._table = layer.table
        self._messenger = layer.messenger
        self._id = layer.table.me.peer
        self._lifecycle, self._announcer = lifecycle, lifecycle.announcer
        self._lobby = lobby
        self._introducer = introducer
        self._barrier = barrier
        self._connectivity_check = connectivity_check
        self._needed_links, self._extensions = needed_links, lifecycle.attached.extensions

    def wait_for_initial_members(self, start: Start, member_count: int, now: float) -> None:
        """Delay the first round until all initial members are known, and those that this peer needs are connected."""
        links = self._layer.links

        def is_complete() -> bool:
            prepared = self._lobby.prepared
            needs_all = prepared is not None and prepared.rules.totals  # one missing link would spoil the only round
            return len(self._table.view(start.running.start)) >= member_count and all(
                links.is_connected(p) or (links.is_unreachable(p) and not needs_all)
                for p in self._needed_links.neighbors()
            )

        self._barrier.record_start(start, now, is_complete if self._table.is_large else None)

    def update_lobby(self, now: float) -> list[Effect]:
        """Rebuild the model or start the run if needed, after the lobby's peers or their settings have changed."""
        if self._lifecycle.state != "lobby" or self._lobby.running is not None:
            return []
        if not self._announcer.may_negotiate(now):
            return []
        is_large = self._table.is_large
        present = self._table.select(
            lambda m: m.peer == self._id or (m.state == "lobby" and self._introducer.is_present(m.peer))
        )
        requests = self._requested_settings(present)
        has_started = any(member.state == "member" for member in (self._table.me, *self._messenger.connected_members()))
        check_requests: list[Effect] = []

        def is_connectivity_known(peers: frozenset[PeerId]) -> bool:
            if is_large:  # pairs that cannot connect are not known in advance
                return True
            check_requests.extend(self._connectivity_check.send_queries(peers))
            return self._connectivity_check.is_complete(peers)

        decision = self._lobby.negotiate(
            requests,
            self._introducer.is_present,
            now,
            run_has_started=has_started,
            unreachable={} if is_large else self._introducer.unreachable_by_peer,
            is_connectivity_known=is_connectivity_known,
            is_delayed=any(extension.delays_start for extension in self._extensions),
        )
        self._announcer.publish_readiness(now)
        warning_effects: list[Effect] = [*map(Emit, self._lobby.pop_warnings())]
        return check_requests + warning_effects + self._apply_lobby_decision(decision, present, now)

    def _requested_settings(self, present: Sequence[MemberRecord]) -> list[tuple[MemberRecord, Settings]]:
        """Return each peer's settings. After a finished run, only those of the peers that continue it count."""
        own = self._layer.separation.own
        requesting = {member.peer for member in present}
        if own is not None and own.predecessor and not own.id:
            requesting = set(filter(self.asks_to_continue, requesting)) or {self._id}
        requests = [(m, self._introducer.requested_settings(m.peer) if m.peer in requesting else {}) for m in present]
        if own is None or own.phase == "waiting":
            return requests
        # What a user has stated takes precedence over what another peer only has from its checkpoint.
        stated = {member.peer: self._stated_names(member.peer, settings) for member, settings in requests}
        all_stated = {name for names in stated.values() for name in names}
        effective_requests: list[tuple[MemberRecord, Settings]] = []
        for member, settings in requests:
            overridden = all_stated.difference(stated[member.peer])
            remaining = {name: value for name, value in settings.items() if name not in overridden}
            effective_requests.append((member, remaining))
        return effective_requests

    def _stated_names(self, peer: PeerId, settings: Settings) -> set[str]:
        """Return which of a peer's settings its user is known to have stated."""
        if peer == self._id:
            return settings.keys() & self._lobby.stated_names
        ready = self._lobby.ready_messages.get(peer)
        if ready is None:
            return set()
        return set(settings) if ready.stated is None else settings.keys() & ready.stated

    def asks_to_continue(self, peer: PeerId) -> bool:
        """Return whether a waiting peer is known to want further rounds, and not just to serve a finished run."""
        if peer == self._id:
            own = self._layer.separation.own
            return own is None or own.phase != "serving"
        ready = self._lobby.ready_messages.get(peer)
        return ready is not None and ready.round > 0 and not ready.is_serving

    def _apply_lobby_decision(
        self,
        decision: LobbyAction,
        present: Sequence[MemberRecord],
        now: float,
    ) -> list[Effect]:
        """Convert the lobby's decision into effects: fail, build a model, announce readiness or start the run."""
        match decision:
            case LobbyConflict(message, conflict):
                return self._lifecycle.fail(message, "others differ", conflict)
            case Prepare() | MaskScales():
                return [decision]
            case ModelReady():
                return [*self._messenger.broadcast(decision), *self.update_lobby(now)]
            case StartDecision(running, initial_members):
                assert self._lobby.prepared is not None  # the lobby only starts a run once the model is built
                text = why_cannot_start(self._lobby.prepared.rules, len(initial_members), running.start)
                if text:
                    return self._lifecycle.fail(text, "cannot begin")
                members = tuple(
                    self._table.update(m.peer, state="member", since=running.start)
                    for m in present
                    if m.peer in initial_members
                )
                start = Start(running, members)
                if self._table.is_large:
                    self.wait_for_initial_members(start, len(members), now)
                    self._layer.overlay.invalidate(is_urgent=True)
                    return [*self._announcer.send_start(self._layer.links.peers), *self._lifecycle.enter_run(now)]
                return [*self._messenger.broadcast(start), *self._lifecycle.enter_run(now)]
            case KeepWaiting():
                text = self._lobby.model_mismatch_warning(len(present))
                return [Emit(Warned(peer=self._id, text=text, reason=INCOMPATIBLE))] if text else []

    def handle_model_built(self, prepared: Prepared, now: float) -> list[Effect]:
        """Handle a newly built model: announce readiness in the lobby, or enter the run if it has already started."""
        for extension in self._extensions:
            if (accepted := extension.on_model_built(prepared)) is None:
                return []
            prepared = accepted
        if not self._lobby.accept_model(prepared):
            return []
        self._needed_links.reset()
        self._layer.overlay.invalidate()
        if prepared.rules.min_peers > MAX_MESH_MEMBERS:
            self._table.mark_large()
        if self._lobby.running is None:
            text = why_cannot_start(prepared.rules, prepared.rules.min_peers, prepared.round)
            if text and prepared.settings == self._messenger.requested_settings(self._id):
                return self._lifecycle.fail(text, "cannot begin")
            if text:  # the settings came partly from peers that may still leave, so keep waiting
                self._lobby.discard_model()
                return [Emit(Warned(peer=self._id, text=text, reason=INCOMPATIBLE))]
        effects = [
            effect
            for peer, data in self._lobby.data_fingerprints.items()
            for effect in self.warn_if_same_data(peer, data)
        ]
        if self._lobby.running is not None:
            return effects + self._lifecycle.enter_run(now)
        return [*effects, *self._messenger.broadcast(self._lobby.ready_message(prepared)), *self.update_lobby(now)]

    def broadcast_masked_scales(self, contribution: ScalesMasked, now: float) -> list[Effect]:
        """Broadcast this peer's masked contribution to the secure sum of column scaling statistics."""
        ready = self._lobby.on_scales_added(contribution)
        return [] if ready is None else [*self._messenger.broadcast(ready), *self.update_lobby(now)]

    def warn_if_same_data(self, peer: PeerId, data_fingerprint: str) -> list[Effect]:
        """Warn the user if another peer's data fingerprint shows that it trains on the same data."""
        if not self._lobby.detect_duplicate_data(peer, data_fingerprint):
            return []
        text = (
            f"{self._layer.disseminator.display_name(peer)} trains on the same data as this peer. "
            "Give each peer different --data or --part I/N."
        )
        return [Emit(Warned(peer=self._id, text=text))]

    def _meet_other_run(self, own: RunDescriptor, other: RunDescriptor, name: str, difference: str) -> list[Effect]:
        """Stop if this peer's run is the smaller of two that cannot average their models.

        `run_separation` usually keeps such runs apart, but a peer without a standing can connect them.
        """
        met = f"this run has met {name} of another run, which was started separately, with {difference}."
        if self._lobby.prepared is not None and self._lobby.prepared.rules.is_robust:  # one liar must not stop the run
            hellos = filter(None, map(self._layer.links.latest_hello, self._layer.links.peers))
            size = sum(hello.running is not None and not run_difference(hello.running, other) for hello in hellos)
            other = structs.replace(other, size=min(other.size, size if size > 1 else 0))
        if run_rank(own) < run_rank(other):
            advice = "Start this peer again without --resume to join the other run, or add --run NAME to stay apart."
            return self._lifecycle.fail(f"{met} The other run continues. {advice}", "run differs")
        return self._lifecycle.warnings.warn(f"{met} Its peers stop.")

    def adopt_run(self, running: RunDescriptor, sender: PeerId, now: float) -> list[Effect]:
        """Adopt the training settings of a run that is starting or already in progress."""
        name = self._table.display_name(sender)
        own = self._lobby.running
        if (
            own is not None
            and self._lifecycle.state in ("joining", "running")
            and (difference := run_difference(own, running))
        ):
            return self._meet_other_run(own, running, name, difference)
        if self._lifecycle.state != "lobby" or (self._lobby.running is not None and self._lobby.prepared is None):
            return []
        decision = self._lobby.adopt_run(running, name)
        self._needed_links.reset()
        self._layer.overlay.invalidate(is_urgent=True)
        match decision:
            case LobbyConflict(message, conflict):
                return self._lifecycle.fail(message, "run differs", conflict)
            case Prepare():
                return [*map(Emit, self._lobby.pop_warnings()), decision]
            case None:
                return self._lifecycle.enter_run(now)
