"""Moves one peer through its lifecycle states, from the lobby until it leaves the network.

    lobby ──Start──▶ running ──last round──▶ finished ──neighbors done──▶ left
      │                 ▲  │ declared dead                                 ▲
      └─run exists───▶ joining ◀┘            (a stop leads to "left" from any state)
      └─different layout──▶ observer

In the lobby, each peer builds a model for the settings that the peers present have requested, and announces that it is
ready. The peer with the lowest seat starts the run once enough peers are ready. A peer that arrives later asks a member
for a first round, and downloads a snapshot of that round's model.

All state transitions are in this module. `run_starter` acts in the lobby, and `connections` processes connection
events, member records and join requests.
"""

from collections.abc import Sequence

from p2pfl.events import Finished, Started, StateChanged, Warned
from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.frozen_weights import FROZEN_MISMATCH_WARNING
from p2pfl.protocol.membership.membership import MembershipLayer
from p2pfl.protocol.messages import (
    MemberRecord,
    MembershipUpdate,
    ModelOffer,
    ProgressUpdate,
    RunDescriptor,
    SnapshotRequest,
)
from p2pfl.protocol.participant import Effect, Emit, Fetched, Mixed, SettingsMismatch, Terminated
from p2pfl.protocol.peer.config import CoreConfig
from p2pfl.protocol.peer.newcomer import (
    OLDER_MODEL_WARNING,
    RUN_ENDED_ERROR,
    RunJoiner,
    observer_warning,
)
from p2pfl.protocol.peer.round_factory import RoundFactory
from p2pfl.protocol.peer.run_members import RunMembers
from p2pfl.protocol.peer.run_position import RunPosition
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.recipe_agreement import SettingConflict
from p2pfl.protocol.rounds.early_offers import EarlyOffers
from p2pfl.protocol.rounds.frontier import RoundFrontier
from p2pfl.protocol.rounds.pairwise.round import PairwiseRounds
from p2pfl.protocol.rounds.progress import PeerProgress
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.protocol.rounds.tally import RoundTally
from p2pfl.protocol.starting.introducer import Introducer
from p2pfl.protocol.starting.joining import is_snapshot_recent
from p2pfl.protocol.starting.lobby import Lobby
from p2pfl.protocol.starting.lobby_gossip import LobbyAnnouncer
from p2pfl.protocol.starting.start_barrier import StartBarrier
from p2pfl.protocol.warnings import WarningDeduplicator
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

LINGER_S = 60.0  # minimum time for which a finished peer serves its last shares; longer if rounds are slow
_OLDER_CHECKPOINT_WARNING = (
    "the run resumes after round {}, but this peer continues from its own model of round {}, because secure "
    "aggregation does not allow a member to send its checkpoint"
)
_ALREADY_COMPLETE_WARNING = "this peer's model has already completed the run's last round ({}), so it is left unchanged"


class Lifecycle(RunPosition):
    """The state machine for a peer's lifecycle: waiting in the lobby, joining, training, finishing and leaving.

    The handlers return effects, and ignore input that does not apply to the current state.
    """

    def __init__(
        self,
        config: CoreConfig,
        layer: MembershipLayer,
        progress: PeerProgress,
        frontier: RoundFrontier,
        lobby: Lobby,
        introducer: Introducer,
        barrier: StartBarrier,
        extensions: Sequence[ProtocolExtension],
    ) -> None:
        members = RunMembers(layer.table, layer.messenger, layer.disseminator, progress, frontier, lobby)
        self._round_factory = RoundFactory(config, layer, introducer, progress)
        super().__init__(lobby, members, self._round_factory.history, extensions)
        self._resumed_round = config.resumed_round
        self._layer = layer
        self._frontier = frontier
        self._id = layer.table.me.peer
        self._table = layer.table
        self._messenger = layer.messenger
        self._progress = progress
        self._barrier = barrier
        self.announcer = LobbyAnnouncer(layer, lobby)
        self._joiner = RunJoiner(layer.table, layer.messenger, layer.disseminator, introducer, lobby, members)
        self._early_offers = EarlyOffers()
        self._early_requests: dict[PeerId, SnapshotRequest] = {}  # requests that arrived before the run was entered
        self._linger_until: float | None = None
        self.is_ready_to_leave = False  # whether only an extension keeps the peer in the network
        self.is_end_delayed = False  # whether the peer would have left, had its result not been open
        self.has_reached_end = False  # whether the run has had its last round, or was ended for all members
        self._is_rejoining = False  # whether this peer is rejoining a run for which it already has a model
        self.warnings = WarningDeduplicator(self._id)

    def next_deadline(self) -> float | None:
        """Return the time of the earliest pending lobby, join or round timer, or None if there is none."""
        times = [self._joiner.retry_at, self._linger_until]
        if self.rounds is not None:
            times.append(self.rounds.next_deadline())
        if self.state == "lobby":
            times += [self._lobby.wait_until, self.announcer.next_check_time, self._barrier.deadline]
        return min((t for t in times if t is not None), default=None)

    def run_timers(self, now: float) -> list[Effect]:
        """Handle the lobby, join and round timers that have expired."""
        effects: list[Effect] = []
        retry_at = self._joiner.retry_at
        if self.state == "joining" and retry_at is not None and retry_at <= now:
            effects += self._retry_join(now)
        if self.state == "finished" and self._linger_until is not None and self._linger_until <= now:
            return effects + self.leave("rounds")
        if self.state == "lobby" and self._lobby.wait_until is not None and self._lobby.wait_until <= now:
            reason = self.attached.waiting_reason()
            return effects + self.fail(
                self._lobby.timeout_message(self._messenger.peak_connected, self._messenger.rejection_warnings, reason)
            )
        effects += self.start_if_ready(now)
        if self.rounds is None:
            return effects
        effects += self._advance_review(now) + self.rounds.advance(now)
        # In pairwise mode, a failed exchange can also finish the run or clear this peer's last pending exchange.
        return self.after_round(effects, now) if self.rounds.finished else effects

    @property
    def join_contact(self) -> PeerId | None:
        """The member from which this peer expects a first round or a model, if any."""
        return self._joiner.contact if self.state == "joining" else None

    # Entering a run

    def count_rounds_in(self, tally: RoundTally) -> None:
        """Add the steps and averages of all rounds to a tally. Call this before the peer enters a run."""
        self._round_factory.tally = tally

    def start_if_ready(self, now: float) -> list[Effect]:
        """Enter the run once all initial members are connected or the wait for them has timed out."""
        running = self._lobby.running
        if self.state != "lobby" or running is None or self._barrier.deadline is None:
            return []
        others_advanced = any(
            self._progress.last_round(member.peer) > running.start for member in self._messenger.connected_members()
        )
        if others_advanced and self._table.me.since is None:
            self._barrier.clear()  # the others started without this peer and would otherwise wait for it at the end
        return [] if self._barrier.should_wait(now) else self.enter_run(now)

    def enter_run(self, now: float) -> list[Effect]:
        """Enter the run as an initial member, a joining peer or an observer, once the settings and model are ready."""
        prepared, running = self._lobby.prepared, self._lobby.running
        if prepared is None or running is None or (self.state == "lobby" and self._barrier.should_wait(now)):
            return []
        if self.state == "lobby" and (text := self._lobby.code_mismatch_error()):
            return self.fail(text, "run differs")
        me = self._table.me
        # With secure aggregation, no member may send the model of its checkpoint, so a peer keeps an older one.
        keeps_older_model = prepared.rules.secure and 0 < prepared.round < running.start
        has_first_model = prepared.round == running.start or keeps_older_model
        is_initial_member = self.state == "lobby" and me.since == running.start and has_first_model
        if prepared.layout != running.layout:
            self._barrier.clear()
            return self._become_observer(prepared, running)
        is_model_source = self.attached.model_source(running) == self._id
        cannot_join_later = prepared.rules.totals or is_model_source  # totals are summed only once
        is_undecided = self.state == "lobby" and not is_initial_member
        if cannot_join_later and is_undecided and self._barrier.should_wait_for_start(now):
            return []  # wait until this peer's membership is certain
        if self.state != "lobby":
            return self._create_rounds(prepared, running, now, can_start=False)
        effects, may_enter = self.attached.before_entering(
            self._members.earlier_members() if is_initial_member else None
        )
        if not may_enter:
            return effects
        if text := prepared.frozen.buffers_error(running):
            return self.fail(text, "run differs")
        can_start = is_initial_member and prepared.has_start_of(running) and prepared.vector is not None
        if can_start and keeps_older_model:
            effects += self.warnings.warn(_OLDER_CHECKPOINT_WARNING.format(running.start, prepared.round))
        effects += self._create_rounds(prepared, running, now, can_start=can_start)
        requests, self._early_requests = self._early_requests, {}
        for peer, request in requests.items():
            effects += self.handle_snapshot_request(peer, request)
        return effects

    def _create_rounds(
        self, prepared: Prepared, running: RunDescriptor, now: float, *, can_start: bool
    ) -> list[Effect]:
        """Create the round state machine, and either start training or ask the members for a round and a model."""
        me = self._table.me
        self._barrier.clear()
        # These three values are kept until a snapshot arrives.
        model = self.model
        round = self.round
        rounds_done = self.rounds_done
        dropped = self.rounds.stop_serving() if self.rounds is not None else []
        self.attached.review = None
        if self.rounds is None:
            self._history.begin(rounds_done if prepared.model_round is None else prepared.model_round)
        self.rounds, context = self._round_factory.create(prepared, running)
        for peer, reported_round in self._progress.reported_rounds:
            self.rounds.on_peer_round(peer, reported_round)
        for extension in self._extensions:
            extension.on_run_entered(context)
        if self.attached.reviewers() and isinstance(self.rounds, PairwiseRounds):
            return self.fail("an extension reviews common rounds, but pairwise gossip has none. Change --algorithm.")
        if model is not None:
            self.rounds.model, self.rounds.round = model, round
        if can_start:
            assert prepared.vector is not None
            return self._start_training(running.start, prepared.vector, now, alone=running.start > 0, joined=False)
        if prepared.rules.totals:
            return [*dropped, *self.leave("rounds")]
        if prepared.rules.rounds and rounds_done >= prepared.rules.rounds:
            if self.attached.delays_end():
                return dropped + self.finish(now)
            text = _ALREADY_COMPLETE_WARNING.format(prepared.rules.rounds)
            return [*dropped, Emit(Warned(peer=self._id, text=text)), *self.leave("rounds")]
        self.state = "joining"
        if self._rounds_before_gap is None:
            self._rounds_before_gap = rounds_done
        state: list[Effect] = [Emit(StateChanged(peer=self._id, state="joining", round=running.start))]
        if prepared.frozen.digest != running.frozen and not self.attached.model_source(self._lobby.running):
            state.append(Emit(Warned(peer=self._id, text=FROZEN_MISMATCH_WARNING)))
        return dropped + state + (self._request_first_round(now) if me.since is None else self._request_snapshot(now))

    def _become_observer(self, prepared: Prepared, running: RunDescriptor) -> list[Effect]:
        self.state = "observer"
        me = self._table.update(self._id, state="observer")
        warning = Warned(peer=self._id, text=observer_warning(prepared, running))
        state = StateChanged(peer=self._id, state="observer", round=running.start)
        return [Emit(warning), Emit(state), *self._messenger.broadcast(MembershipUpdate((me,)))]

    def handle_local_record_change(self, old: MemberRecord | None, new: MemberRecord, now: float) -> list[Effect]:
        """React to a change in this peer's member record, such as a granted first round or a report of its death."""
        if self.state == "joining" and new.since is not None and (old is None or new.since != old.since):
            return self.resume_if_others_caught_up(now) or self._request_snapshot(now)
        if self.state == "joining" and new.since is None:
            return self._request_first_round(now)
        if self.state == "observer" and new.state != "observer":
            return self._messenger.broadcast(MembershipUpdate((self._table.update(self._id, state="observer"),)))
        if self.state == "running" and (new.since is None or new.since > self.round):
            self._is_rejoining = True
            return self.enter_run(now)  # the run continued without this peer, so rejoin as a newcomer
        return []

    # Joining

    def _request_first_round(self, now: float) -> list[Effect]:
        reached = self.rounds.round if self.rounds is not None else 0  # a rejoining peer never repeats a round
        return self._joiner.request_first_round(reached, now)

    def _request_snapshot(self, now: float) -> list[Effect]:
        since = self._table.me.since
        assert since is not None
        if self.rounds is not None:
            self.rounds.round = since  # offers for earlier rounds do not apply to this peer
        self._layer.overlay.invalidate()
        return self._joiner.request_snapshot(since, self.attached.model_source(self._lobby.running), now)

    def _retry_join(self, now: float) -> list[Effect]:
        if effects := self.resume_if_others_caught_up(now):
            return effects
        error = self._joiner.timeout_error(now)
        if error and not self.attached.delays_end():
            return self.leave("rounds") if self._is_rejoining and error == RUN_ENDED_ERROR else self.fail(error)
        since = self._table.me.since
        if since is None or any(round > since for round in self._members.reported_rounds()):
            return self._repeat_join(now)
        return self._request_snapshot(now)

    def _repeat_join(self, now: float) -> list[Effect]:
        """Ask for a new first round, after no model has arrived for the granted one.

        In a large network, that would change rounds that slower members are still in, so the peer asks for the model of
        any later round instead. With secure aggregation, only the granted round has a model.
        """
        is_secure = self._lobby.prepared is not None and self._lobby.prepared.rules.secure
        keeps_round = self._table.is_large and not is_secure and self._table.me.since is not None
        return self._request_snapshot(now) if keeps_round else self._request_first_round(now)

    def handle_snapshot_request(self, peer: PeerId, request: SnapshotRequest) -> list[Effect]:
        """Pass a request for a model snapshot to the rounds, or buffer it until this peer enters the run."""
        if self.rounds is not None:
            return self.rounds.on_snapshot_request(peer, request.round, request.frozen, request.tensor_hashes)
        self._early_requests[peer] = request
        return []

    def handle_snapshot_offer(self, peer: PeerId, offer: ModelOffer) -> list[Effect]:
        """Download the model snapshot that a member offers, if this peer is joining the run."""
        if self.state != "joining":
            return []
        effects = self._joiner.handle_snapshot_offer(peer, offer)
        return self.fail(self._joiner.model_error, "run differs") if self._joiner.model_error else effects

    def handle_snapshot_fetched(self, event: Fetched, now: float) -> list[Effect]:
        """Start training from a downloaded model snapshot, unless the snapshot is no longer needed.

        If the snapshot contains non-finite values, the peer requests a new first round instead. If the run starts from
        such values, the peer fails.
        """
        if self.state != "joining" or not is_snapshot_recent(event.offer, self._table.me.since):
            return []
        if not event.finite and event.offer.round == 0:
            sender = self._table.display_name(event.peer)
            return self.fail(f"the initial weights from {sender} contain NaN or infinity. Check the model there.")
        if not event.finite:
            return self._request_first_round(now)
        assert self._lobby.prepared is not None
        round = max(0, event.offer.round - event.offer.steps)
        self._history.discard_rounds_alone()
        self._history.round = self._lobby.prepared.rules.completed(round - 1)
        self._history.downloaded = event.vector
        self._rounds_before_gap = None
        return self._start_training(event.offer.round, event.vector, now)

    def handle_snapshot_failure(self, reason: str, now: float) -> list[Effect]:
        """Try to join again after the download of the model snapshot has failed."""
        if reason == "wrong payload":  # as when this peer stores the frozen parameters in another dtype
            self._joiner.record_unusable_snapshot()
        if self.state != "joining":
            return []
        if reason == "gone" and self._joiner.take_second_attempt():
            return self._request_snapshot(now)
        return self._repeat_join(now)

    def resume_if_others_caught_up(self, now: float) -> list[Effect]:
        """Resume training with the local model if this peer is rejoining and the others have reached its first round.

        This applies if the recipe heals network partitions by averaging, or if all others wait for this peer's model.
        """
        since = self._table.me.since
        model = self.model
        prepared = self._lobby.prepared
        if self.state != "joining" or not self._is_rejoining:
            return []
        if since is None or model is None or prepared is None:
            return []
        others_are_close = any(round + 1 >= since for round in self._members.reported_rounds())
        if prepared.rules.healing == "average" and others_are_close:
            return self._start_training(since, model, now, alone=True)
        if not self._members.is_awaited_by_all():
            return []
        return [*self.warnings.warn(OLDER_MODEL_WARNING), *self._start_training(since, model, now, alone=True)]

    # Rounds and shutdown

    def handle_share_offer(self, peer: PeerId, offer: ModelOffer, now: float) -> list[Effect]:
        """Pass a neighbor's model offer to the current round, or buffer it until this peer starts training."""
        if self.rounds is not None and self.state != "joining":
            return self.rounds.on_offer(peer, offer, now)
        if self._table.may_participate(peer, offer.round):
            self._early_offers.add(peer, offer)
        return []

    def forget(self, peer: PeerId) -> None:
        """Discard the buffered offers and round state of a peer that has disconnected."""
        self._early_offers.forget(peer)
        self._early_requests.pop(peer, None)
        if self.state == "joining":
            self._joiner.on_disconnected(peer)
        for extension in self._extensions:
            extension.on_disconnected(peer)
        if self.rounds is not None:
            self.rounds.on_disconnected(peer)

    def _start_training(
        self, round: int, vector: Vector, now: float, *, alone: bool = False, joined: bool = True
    ) -> list[Effect]:
        assert self.rounds is not None  # created by `enter_run`
        assert self._lobby.running is not None
        self.state = "running"
        if isinstance(self.rounds, PairwiseRounds):  # each peer counts its own rounds, with or without an exchange
            self._rounds_before_gap = None
        self._members.mark_caught_up()
        self._joiner.cancel_retry()
        view = self._table.view(round)
        ids = tuple(view.positions)
        started = Started(peer=self._id, settings=self.settings, round=round, members=view.names, ids=ids)
        self._lobby.release_model_vector()
        effects = self.rounds.start_round(round, vector, now, is_private=alone, joined=joined)
        for peer, offer in self._early_offers.items():
            effects += self.rounds.on_offer(peer, offer, now)
        self._early_offers = EarlyOffers()
        # This peer may be connected to lobby peers that the peer that started the run cannot reach.
        waiting = [member.peer for member in self._messenger.connected_members() if member.state == "lobby"]
        return [Emit(started), *self.announcer.send_start(waiting), *self.after_round(effects, now)]

    def handle_mixed(self, event: Mixed, now: float) -> list[Effect]:
        """End a round with its averaged model. If extensions review it, `run_timers` does so once they have decided."""
        assert self.rounds is not None  # only rounds request averaging
        if isinstance(self.rounds, PairwiseRounds):
            return self.after_round(self.rounds.on_mixed(event, now), now)
        if not self.attached.reviewers():
            return self._end_round(event, now)
        if self.state == "running" and event.round == self.rounds.round:
            self.attached.start_review(event, now)
        return []

    def _advance_review(self, now: float) -> list[Effect]:
        if (review := self.attached.review) is None:
            return []
        effects = review.advance(now)
        if review.undecided:
            return effects
        self.attached.review = None
        return effects + self._end_round(review.event, now, ends_run=review.ends_run)

    def _end_round(self, event: Mixed, now: float, *, ends_run: bool = False) -> list[Effect]:
        """Continue with an averaged model, and note whether the peer skips rounds to do so."""
        assert isinstance(self.rounds, SynchronousRound)
        round = self.round
        effects = self.rounds.on_mixed(event, now, ends_run=ends_run)
        if self.round > round + 1:
            self._rounds_before_gap = round + 1
        elif self.round > round:
            self._rounds_before_gap = None
        return self.after_round(effects, now)

    def handle_member_finished(self, peer: PeerId, rounds: int) -> list[Effect]:
        """Record that a member has finished, and give up joining a run that has ended early without this peer."""
        self._progress.mark_done(peer)
        for extension in self._extensions:
            extension.on_member_finished(peer, rounds)
        others = (m.peer for m in self._messenger.connected_members() if m.state != "observer")
        may_give_up = self.attached.reviewers() and not self.attached.delays_end()  # else it still obtains the result
        if self.state != "joining" or not may_give_up or not self._progress.all_done(others):
            return []
        if self._is_rejoining:
            return self.leave("rounds")
        return self.fail(RUN_ENDED_ERROR)

    def after_round(self, effects: list[Effect], now: float) -> list[Effect]:
        """Broadcast this peer's progress after a round, and enter the "finished" state after the last round."""
        rounds = self.rounds
        if rounds is None or self.state != "running":
            return [*effects, *self.leave_if_neighbors_done()]
        if self._lobby.running is not None and rounds.round > self._lobby.running.start:
            self.announcer.received_start = None
        self._frontier.record_own_round(rounds.round, now)
        self._layer.overlay.invalidate(is_urgent=True)
        status = self.finish(now) if rounds.finished else self._messenger.broadcast(ProgressUpdate(rounds.round))
        return effects + status

    def finish(self, now: float) -> list[Effect]:
        """Stop training or joining, and leave once no neighbor and no extension needs this peer."""
        assert self.rounds is not None
        if self.state in ("finished", "left"):
            return self.leave("rounds") if self.state == "finished" and self.is_end_delayed else []
        if not self.rounds.finished:
            assert isinstance(self.rounds, SynchronousRound)  # only common rounds can be ended early
            self.rounds.end_now()
        self.state = "finished"
        self.attached.review = None
        self._linger_until = now + max(LINGER_S, self.rounds.linger_s())
        self.has_reached_end = True
        self._joiner.cancel_retry()
        return [
            *self._messenger.broadcast(ProgressUpdate(self.rounds.round, finished=True)),
            Emit(StateChanged(peer=self._id, state="finished", round=self.rounds_done)),
            *self.leave_if_neighbors_done(),
        ]

    def leave_if_neighbors_done(self) -> list[Effect]:
        """Leave the network if this peer has finished and no connected peer can still need its last model share."""
        has_pending_exchange = isinstance(self.rounds, PairwiseRounds) and not self.rounds.is_quiescent
        if self.state not in ("finished", "observer") or has_pending_exchange:
            return []
        last_round = self.round if isinstance(self.rounds, SynchronousRound) else None
        return [] if self._members.is_needed(last_round) else self.leave("rounds")

    def _delays_leaving(self) -> bool:
        return self.is_ready_to_leave or self.attached.delays_leaving()

    def end_early(self, now: float) -> list[Effect]:
        """Leave a run before its last round. As after that round, an extension may keep the peer in the network."""
        self.has_reached_end = self.rounds is not None
        if self.attached.delays_end():
            return self.finish(now)
        if self.state not in ("running", "finished") or not self._delays_leaving():
            return self.leave("stopped")
        self.state = "finished"
        return self.leave("rounds")

    def leave(
        self,
        reason: str,
        error: str = "",
        mismatch: SettingsMismatch | None = None,
        conflict: SettingConflict | None = None,
    ) -> list[Effect]:
        """Leave the network from any state, and emit the final events.

        Args:
            reason: The reason reported in the `Finished` event.
            error: Error message for the user, or an empty string.
            mismatch: Why the requested settings were rejected, if that is the cause.
            conflict: The setting that differs, if that is the cause.
        """
        if reason == "rounds" and self.attached.delays_end():
            self.is_end_delayed, self._linger_until = True, None
            return []
        if reason == "rounds" and self.state == "finished" and self._delays_leaving():
            self.is_ready_to_leave, self._linger_until = True, None
            return []
        reason = "rounds" if self.is_ready_to_leave and self.rounds and self.rounds.finished else reason
        me = self._table.me
        until = None if me.since is None else max(me.since, self.earliest_change_round())
        self._table.update(self._id, state="left", until=until)
        self.state = "left"
        has_model = self.rounds is not None or self._lobby.prepared is not None
        rounds_done = self.final_round_count if has_model else self._resumed_round
        return [
            *self._messenger.disconnect_all(self._lobby.schema_negotiation.own_refusal),
            Emit(StateChanged(peer=self._id, state="left", round=rounds_done)),
            Emit(Finished(peer=self._id, round=rounds_done, reason=reason)),
            Terminated(rounds_done, error, mismatch, conflict),
        ]

    def fail(
        self, error: str, mismatch: SettingsMismatch | None = None, conflict: SettingConflict | None = None
    ) -> list[Effect]:
        """Leave the network because of an error that the user has to fix."""
        return self.leave("stopped", error, mismatch, conflict)
