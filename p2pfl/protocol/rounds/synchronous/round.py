"""Runs synchronous rounds (D-PSGD): train, offer the model to the neighbors, collect their models and average.

The view and the edges of a round are fixed when it starts. A model share is accepted if it comes from a neighbor in
that view, matches the round, recipe, view and layout, and is complete and finite. Offers for future rounds are
buffered. All other offers are rejected with a recorded reason. The peer averages when every neighbor's share has
arrived or failed, or at the deadline. The weight of a missing share goes to the local model. The rows of the mixing
matrix then still sum to one, but the network's average drifts slightly.

Neighbors may change in every round, and edges may be directed. A peer can then get ahead of a neighbor that still needs
its share. To limit the number of stored shares, it runs at most `MAX_ROUNDS_AHEAD` rounds ahead. See `served_shares`.
For this, the caller passes in the rounds of other peers (`on_peer_round`, followed by `advance`) and reports this
peer's round to the peers in `peers_to_notify`. A peer that has never reported a round is not waited for in this way.

The work is divided among these modules:

- `setup` determines the neighbors.
- `outgoing_shares` offers this peer's model.
- `incoming_shares` receives the neighbors' models.
- `waiting` decides when to proceed.

Other kinds of exchange are subclasses that override single steps of the round: `secure_round`, `overlap_round` and
`sliced_round`. The `kinds` module chooses the class.
"""

from math import isfinite

from p2pfl.events import RoundFinished, RoundsSkipped, StateChanged
from p2pfl.protocol.messages import ModelOffer, OfferDeclined, UnmaskRequest, UnmaskResponse
from p2pfl.protocol.participant import (
    Effect,
    Emit,
    Fetched,
    FetchFailed,
    Mixed,
    OverlapTrained,
    SaveCheckpoint,
    ShareRequested,
    SliceAveraged,
    SnapshotAllowed,
    Summed,
    Trained,
    TrainRound,
)
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.divergence import report_divergence, warn_diverged_peers
from p2pfl.protocol.rounds.known_rounds import KnownRounds
from p2pfl.protocol.rounds.model_history import RoundModel, SumOrigin
from p2pfl.protocol.rounds.neighborhood import Neighborhood
from p2pfl.protocol.rounds.round_state import RoundState, is_norm_excessive
from p2pfl.protocol.rounds.served_shares import ServedShares
from p2pfl.protocol.rounds.snapshots import SnapshotProvider
from p2pfl.protocol.rounds.synchronous.incoming_shares import IncomingShares
from p2pfl.protocol.rounds.synchronous.missing_shares import MissingShareWarnings
from p2pfl.protocol.rounds.synchronous.outgoing_shares import OutgoingShares
from p2pfl.protocol.rounds.synchronous.round_times import RoundTimes
from p2pfl.protocol.rounds.synchronous.setup import RoundSetup
from p2pfl.protocol.rounds.synchronous.share_records import ShareRecords
from p2pfl.protocol.rounds.synchronous.waiting import WaitPolicy
from p2pfl.protocol.warnings import WarningDeduplicator
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector


class SynchronousRound:
    """The state machine that runs a peer's synchronous rounds of training and averaging, from first to last."""

    def __init__(self, context: RoundContext) -> None:
        self._context = context
        self._times = RoundTimes(context.rules)
        self._known_rounds = KnownRounds(context.me, context.is_large)
        self._warnings = WarningDeduplicator(context.me)
        self._missing_shares = MissingShareWarnings(context, self._warnings)
        self._served = ServedShares()
        self._records = ShareRecords.create(context.prepared)
        self._neighborhood = Neighborhood(context.me, context.rules, context.placement, context.unlinked_seats)
        self._snapshots = SnapshotProvider(context, self._served)
        self._setup = RoundSetup(context, self._neighborhood, self._records, self._times, self._warnings)
        self._incoming = IncomingShares(context, self._records, self._times)
        self._outgoing = OutgoingShares(
            context, self._served, self._neighborhood, self._records, self._times, self._known_rounds
        )
        self._wait_policy = WaitPolicy(context, self._served, self._neighborhood, self._times, self._known_rounds)
        self._current: RoundState | None = None
        self._norm: float | None = None  # norm of the last trained model
        self.model: Vector | None = None  # model at the start of the current round
        self.average: Vector | None = None  # `model` without this peer's unshared training progress, if any
        self.peers_to_notify: tuple[PeerId, ...] = ()  # peers that may be waiting to learn of the new round
        self.round = context.prepared.round
        self.finished = False

    # Starting a round

    def start_round(
        self,
        round: int,
        vector: Vector,
        now: float,
        *,
        is_private: bool = False,
        joined: bool = False,
        average: Vector | None = None,
        ends_run: bool = False,
    ) -> list[Effect]:
        """Start a round from the model `vector`, or finish the run if no rounds remain.

        Args:
            is_private: Whether the model may reveal this peer's training, for example because it was not averaged.
            joined: Whether the other peers have run earlier rounds without this peer, which takes part from now on.
            average: The average of the previous round's shares, if `vector` is that average plus local training.
            ends_run: Whether the previous round has ended the run, before its maximum number of rounds.
        """
        self.round = round
        self.model = vector
        self.average = average
        self._update_snapshot(is_private)
        if self._current is not None:
            self._end_round(self._current)
        self._current = None
        effects = [*self._served.release_unneeded(), *self._snapshots.start_round(round)]
        if ends_run or (self._context.rules.rounds and round >= self._context.rules.exchange_rounds):
            self.finished = True
            return effects
        current, setup_effects = self._create_state(now)
        self._setup.prepare_shares(current, joined=joined)
        self._current = current
        effects += setup_effects
        if self._wait_policy.lagging_peers(current):
            effects += self._report_state("waiting")
        return effects + self._open_round(current, self._incoming.early_offers.pop_round(round), now)

    def _create_state(self, now: float) -> tuple[RoundState, list[Effect]]:
        """Return the initial state of the round that is starting, and the events and warnings about it."""
        return self._setup.create_round(self.round, now, self._norm)

    def _open_round(
        self, current: RoundState, early_offers: list[tuple[PeerId, ModelOffer]], now: float
    ) -> list[Effect]:
        """Start training, and handle the offers and notices that arrived before the round started."""
        effects = self._start_training(current, now)
        for peer, offer in early_offers:
            effects += self.on_offer(peer, offer, now)
        return effects + self._incoming.skip_withheld(current)

    def _end_round(self, finished_round: RoundState) -> None:
        """Clean up after a finished round, and determine the peers to notify of the next round."""
        self._incoming.record_finished_round(finished_round)
        self._wait_policy.record_finished_round(finished_round)
        for peer in finished_round.sources:
            self._served.mark_passed(peer, finished_round.number)  # the peer has offered its share or has timed out
        self.peers_to_notify = self._neighborhood.peers_to_notify(
            finished_round.view, finished_round.number, self.round
        )

    def _start_training(self, current: RoundState, now: float) -> list[Effect]:
        """Start local training, unless this peer must first wait for lagging peers to catch up."""
        if not self._wait_policy.may_train(current, now):
            return []
        budget = self._wait_policy.training_budget_s()
        current.phase = "training"
        current.start_time = now
        current.has_reduced_steps = budget is not None
        assert self.model is not None  # set when the round started
        training = TrainRound(
            current.number,
            self.model,
            budget,
            current.targets,
            needs_full_model=self._outgoing.needs_full_model(current),
            members_changed=current.members_changed,
            relayed=self._records.included_peers,
            plan=self._context.rules.timetable.at(current.number),
        )
        return self._request_training(current, training)

    def _request_training(self, current: RoundState, training: TrainRound) -> list[Effect]:
        """Return the effects that start the round's local training."""
        return [*self._report_state("training"), training]

    def _report_state(self, state: str) -> list[Effect]:
        """Report that the current round has entered a state. See `StateChanged`."""
        return [Emit(StateChanged(peer=self._context.me, state=state, round=self.round))]

    def _round_in_phase(self, phase: str) -> RoundState | None:
        """Return the current round if it is in the given phase, otherwise None."""
        return self._current if self._current is not None and self._current.phase == phase else None

    # Events

    def on_trained(self, event: Trained, now: float) -> list[Effect]:
        """Handle the end of local training by offering the model to the neighbors."""
        current = self._round_in_phase("training")
        if current is None or event.round != current.number:
            return []
        current.trained, current.phase = event, "gathering"
        current.sample_count = self._context.prepared.sample_count
        diverged_peers = tuple(current.peers_with_excessive_norm(event))
        return [
            *self._finish_training(current, event, now),
            *warn_diverged_peers(self._context, self._warnings, current.number, diverged_peers),
            *self._incoming.reject_excessive_norms(current, event),
            *self._outgoing.withhold_model(current, event),
            *self._offer_model(current, event),
            *self.advance(now),
        ]

    def _offer_model(self, current: RoundState, event: Trained) -> list[Effect]:
        """Offer the trained model to the neighbors that are allowed to receive it."""
        self._norm = event.norm
        return self._outgoing.offer_model(current, event, current.targets)

    def _finish_training(self, current: RoundState, event: Trained | OverlapTrained, now: float) -> list[Effect]:
        """Record the local training time and start waiting for the neighbors' model shares."""
        current.gathering_since = now
        current.arrivals_s.append(now - current.start_time)
        self._times.record_training(event)
        if self._context.tally is not None and event.full_steps:  # a final exchange repeats the last round's steps
            skipped_steps = max(0, event.full_steps - event.steps) if current.has_reduced_steps else 0
            self._context.tally.training.add_round(event.steps, skipped_steps)
        return self._report_state("gathering")

    def on_reconnected(self, peer: PeerId) -> list[Effect]:
        """Resend recent acknowledgements and pending model offers to a peer that has reconnected."""
        return self._outgoing.on_reconnected(peer)

    def on_requested(self, event: ShareRequested) -> None:
        """Record that a neighbor has started to download one of this peer's model shares."""
        self._outgoing.on_requested(event)

    def on_acknowledged(self, peer: PeerId, round: int) -> None:
        """Record a neighbor's acknowledgement that it has averaged in this peer's model share of a round."""
        if self._records.acknowledgements is not None:
            self._records.acknowledgements.record_acknowledgement(peer, round)

    def on_declined(self, peer: PeerId, answer: OfferDeclined) -> None:
        """Record that a neighbor declined one of this peer's model shares."""
        self._outgoing.on_declined(peer, answer)

    def on_withheld(self, peer: PeerId, round: int, now: float) -> list[Effect]:
        """Stop waiting for a neighbor that announced that it will not send its model share for a round."""
        self._incoming.record_withheld(peer, round)
        return [] if self._current is None else [*self._incoming.skip_withheld(self._current), *self.advance(now)]

    def on_peer_round(self, peer: PeerId, round: int, *, is_delayed: bool = False) -> None:
        """Record the round that a peer reports to be in, and whether other peers hold it up there.

        The report implies that the peer has already sent all its offers for earlier rounds.
        """
        self._known_rounds.record_round(peer, round)
        self._mark_passed(peer, round)
        if is_delayed:
            self._wait_policy.record_delay(peer, round)

    def on_disconnected(self, peer: PeerId) -> None:
        """Discard the round, offers and requests of a disconnected peer, which resends them when it reconnects."""
        self._known_rounds.forget(peer)
        self._wait_policy.forget(peer)
        self._incoming.forget(peer)
        self._snapshots.forget(peer)

    def _mark_passed(self, peer: PeerId, round: int) -> None:
        """Record that a peer has reached the given round and no longer needs earlier model shares."""
        self._outgoing.mark_passed(peer, round)
        self._wait_policy.record_peer_round(peer, round, self.round)

    def on_offer(self, peer: PeerId, offer: ModelOffer, now: float) -> list[Effect]:
        """Handle a neighbor's model offer: download the model, buffer the offer for a later round, or reject it."""
        current = self._current
        if self._incoming.is_duplicate(peer, offer):
            return []
        if self.finished or (current is None and offer.round < self.round):
            return self._incoming.send_rejection(peer, offer, "late")
        if current is None or offer.round > current.number:
            max_round = self._known_rounds.max_plausible_round(
                self._context.view(self.round) if current is None else current.view, self.round
            )
            if rejection := self._incoming.buffer_offer(peer, offer, max_round):
                return rejection
            self._known_rounds.record_early_offer(peer, offer.round, max_round)
            self._mark_passed(peer, offer.round)
            return self.advance(now)
        reason = self._offer_rejection_reason(current, peer, offer)
        if reason == "duplicate":
            return []
        if reason:
            return [*self._incoming.reject_offer(current, peer, offer, reason, now), *self.advance(now)]
        fetch = self._incoming.accept(current, peer, offer, now)
        # A peer that offers this round has finished the previous one. Release the old share before downloading a new
        # one.
        self._mark_passed(peer, offer.round)
        self._served.mark_started(peer, offer.round)
        return [*self._served.release_unneeded(), fetch]

    def _offer_rejection_reason(self, current: RoundState, peer: PeerId, offer: ModelOffer) -> str:
        """Return why a model offer for this or an earlier round is rejected, or an empty string if it is valid."""
        reason = current.offer_rejection_reason(peer, offer, self._context.prepared)
        if not reason and self._records.deltas is not None:
            reason = self._records.deltas.rejection_reason(peer, offer)
        if not reason and self._records.tree_sums is not None:
            reason = self._records.tree_sums.rejection_reason(offer)
        return reason

    def on_fetched(self, event: Fetched, now: float) -> list[Effect]:
        """Handle the completed download of a neighbor's model share, and average if the round is complete."""
        current = self._current
        if current is None or not current.expects_share(event.peer, event.offer):
            return [self._incoming.rejection_event(event.peer, event.offer.round, "late")]
        reason = self._share_rejection_reason(current, event)
        diverged_peers = (event.peer,) if reason == "absurd norm" else ()
        effects = warn_diverged_peers(self._context, self._warnings, current.number, diverged_peers)
        return [*effects, *self._incoming.on_fetched(current, event, reason, now), *self.advance(now)]

    def _share_rejection_reason(self, current: RoundState, event: Fetched) -> str:
        """Return the reason for rejecting a downloaded model share, or an empty string if its values are acceptable."""
        if not event.finite:
            return "not finite"
        local_norm = current.norm if current.trained is None else current.trained.norm
        is_excessive = local_norm is not None and is_norm_excessive(event.norm, local_norm, event.vector.shape[0])
        return "absurd norm" if is_excessive else ""

    def on_fetch_failed(self, event: FetchFailed, now: float) -> list[Effect]:
        """Retry the failed download of a neighbor's model share, or continue the round without that share."""
        current = self._current
        if current is None or not current.expects_share(event.peer, event.offer):
            return []
        if retry := self._incoming.retry_fetch(current, event):
            return [retry]
        return [*self._incoming.abandon_fetch(current, event), *self.advance(now)]

    def on_mixed(self, event: Mixed, now: float, *, ends_run: bool = False) -> list[Effect]:
        """Handle the averaged model: report the round's metrics, save a checkpoint and start the next round."""
        current = self._round_in_phase("mixing")
        if current is None or event.round != current.number:
            return []
        effects = report_divergence(
            self._context, self._warnings, current.number, event, is_share_withheld=current.is_share_withheld
        )
        if self._records.tree_sums is not None:
            self._records.tree_sums.record_mixed(
                current.number, current.received_peers if event.relayed is None else event.relayed
            )
        self._times.record_round_duration(now - current.start_time)
        next_round = self._next_round(current)
        effects += self._record_round(self._build_report(current, event), next_round, event.vector)
        self._record_origin(current, event)
        if self._context.tally is not None:
            history = self._context.history
            self._context.tally.record_round(current, history.senders(history.round))
        is_local_only = not current.received or bool(event.diverged)  # a secure sum is excluded as a whole
        is_private = is_local_only or self._reveals_own_update(current, event)
        return effects + self.start_round(
            next_round,
            event.vector,
            now,
            is_private=is_private,
            average=event.average,
            ends_run=ends_run,
        )

    def _reveals_own_update(self, current: RoundState, event: Mixed) -> bool:
        """Return whether the average lacks an update of this peer that its neighbors' secure sums may contain."""
        return self._context.rules.secure and event.fell_back and not current.is_share_withheld

    def _record_origin(self, current: RoundState, event: Mixed) -> None:
        rules, senders = self._context.rules, tuple(p for p in current.received_peers if p not in event.diverged)
        model = RoundModel(event.vector if event.average is None else event.average, rules.completed(current.number))
        is_complete_sum = 0 < len(senders) == len(current.sources) if rules.secure else None
        history = self._context.history
        # The privacy checks of secure sums must count the model that replaces a withheld one.
        includes_own = not event.fell_back or current.is_share_withheld
        history.record(model, senders, is_complete_sum=is_complete_sum, includes_own=includes_own)
        if current.summed_peers:
            has_all_senders = len(current.summed_peers) == len(current.sources)
            history.record_sum(SumOrigin(model.round, current.summed_peers), is_complete=has_all_senders)
        assert current.trained is not None  # averaging always follows training
        is_overlapped = event.average is not None
        if event.fell_back and is_overlapped:  # the next round would have sent the discarded training
            history.diverged_round = model.round + 1
        elif current.is_share_withheld or not isfinite(current.trained.norm):  # neighbors may accept other large models
            history.diverged_round = model.round

    def _next_round(self, current: RoundState) -> int:
        """Return the round to continue with, skipping rounds if this peer has fallen behind."""
        return self._wait_policy.next_round(current)

    def _record_round(self, report: RoundFinished, next_round: int, model: Vector) -> list[Effect]:
        """Report the finished round and any rounds that are skipped after it, and save a checkpoint."""
        effects: list[Effect] = [Emit(report)]
        if next_round > self.round + 1:
            effects.append(Emit(RoundsSkipped(peer=self._context.me, after=self.round, next=next_round)))
        rules = self._context.rules
        return [*effects, SaveCheckpoint(rules.completed(next_round - 1), model, rules.completed(self.round))]

    def _build_report(self, current: RoundState, event: Mixed) -> RoundFinished:
        trained = current.trained
        assert trained is not None  # averaging always follows training
        neighbors = len(current.sources) - len(current.unlinked_sources)
        return RoundFinished(
            peer=self._context.me,
            round=current.number,
            steps=trained.steps,
            neighbors=neighbors,
            missing=neighbors - len(current.received) + len(event.diverged),
            train_loss=trained.loss,
            test_loss=event.test_loss,
            test_accuracy=event.test_accuracy,
            neighbor_distance=event.distance,
            train_s=trained.seconds,
            wait_s=max(0.0, current.mixing_since - current.gathering_since),
            mix_s=event.seconds,
            metrics=event.metrics,
            reduced=current.has_reduced_steps,
        )

    # Joining peers

    def _update_snapshot(self, is_private: bool) -> None:
        """Choose the model that joining peers receive from now on. See `start_round` for the argument."""
        self._snapshots.model, self._snapshots.model_round = self.model, self._context.history.round

    def on_snapshot_request(
        self, peer: PeerId, round: int, frozen_digest: str = "", hashes: bytes = b""
    ) -> list[Effect]:
        """Handle a joining peer's request for the model from the start of `round` or of a later round.

        A run that computes totals never sends a snapshot, because a peer without a sum still holds its private values.
        """
        if self._context.rules.totals:
            return []
        self._snapshots.add_request(peer, round, frozen_digest, hashes)
        return self._snapshots.serve_requests(self.round) if self._current is not None or self.finished else []

    def on_admitted(self, event: SnapshotAllowed) -> list[Effect]:
        """Send the pending snapshot offer to a joining peer, once the snapshot's hash has been computed."""
        return self._snapshots.on_admitted(event)

    def on_snapshot_sent(self, peer: PeerId, token: str) -> None:
        """Stop keeping a snapshot for a peer. If its download still fails, the peer requests another."""
        self._served.mark_snapshot_sent(peer, token)

    # Advancing the round

    def advance(self, now: float) -> list[Effect]:
        """Start training or averaging if the current round is ready for it.

        Call this method after every event that may have ended a wait.
        """
        effects = self._served.release_unneeded()
        current = self._current
        if current is None:
            return effects
        if current.phase == "waiting":
            if training := self._start_training(current, now):
                return effects + training
            return effects + self._wait_policy.announce_delay(current, now)
        if current.phase != "gathering":
            return effects
        if not self._wait_policy.should_stop_waiting(current, now):
            effects += self._wait_policy.name_slow_members(current, now)
            return effects + self._wait_policy.announce_delay(current, now)
        current.disconnected_peers |= self._context.finished_peers()  # their models are not missing
        return effects + self._finish_gathering(current, now)

    def _finish_gathering(self, current: RoundState, now: float) -> list[Effect]:
        """Give up on the shares that are still missing, and combine the others."""
        effects = self._incoming.abandon_missing(current)
        effects += self._missing_shares.warn_about_corrections(current)
        current.mixing_since = now
        return effects + self._report_state("mixing") + self._combine_shares(current, now)

    def _combine_shares(self, current: RoundState, now: float) -> list[Effect]:
        """Average the local model with the shares that have arrived, once the round has stopped waiting."""
        current.phase = "mixing"
        return self._missing_shares.warn_if_starved(current) + self._incoming.mix(current)

    def next_deadline(self) -> float | None:
        """Return the time at which `advance` must be called next, or None if the round is not waiting."""
        return None if self._current is None else self._wait_policy.next_deadline(self._current)

    # Events of other kinds of exchange, which a plain round ignores

    def on_overlap_trained(self, event: OverlapTrained, now: float) -> list[Effect]:
        return []

    def on_unmasking_request(self, peer: PeerId, request: UnmaskRequest) -> list[Effect]:
        return []

    def on_unmasking_reply(self, peer: PeerId, reply: UnmaskResponse) -> list[Effect]:
        return []

    def on_summed(self, event: Summed) -> list[Effect]:
        return []

    def on_slice_averaged(self, event: SliceAveraged, now: float) -> list[Effect]:
        return []

    # Ending the run

    def end_now(self) -> None:
        """Abandon the current round and finish. Shares that were offered stay available."""
        self._current, self.finished = None, True

    @property
    def is_in_progress(self) -> bool:
        """Whether a round has started and not yet finished."""
        return self._current is not None

    @property
    def computation(self) -> str:
        """The phase of the current round if the driver is computing for it, or else an empty string."""
        if self._current is None or self._current.phase in ("waiting", "gathering", "unmasking"):
            return ""
        return self._current.phase

    @property
    def is_downloading(self) -> bool:
        """Whether the current round waits for a download that deserves extra time."""
        current = self._round_in_phase("gathering")
        return current is not None and self._wait_policy.is_downloading(current)

    @property
    def pending_sources(self) -> list[PeerId]:
        """The neighbors whose model share for the current round has neither arrived nor failed."""
        return [] if self._current is None else self._current.pending_sources()

    @property
    def outstanding_weight(self) -> float:
        """The total weight of this peer's unacknowledged push-sum parts, where a full model share has weight 1."""
        return 0.0 if self._records.acknowledgements is None else self._records.acknowledgements.outstanding_weight

    def linger_s(self) -> float:
        """Return how many seconds to stay online after the last round so that lagging peers can finish.

        The estimate allows for a peer that is `MAX_ROUNDS_AHEAD` rounds behind.
        """
        return self._wait_policy.linger_s()

    def stop_serving(self) -> list[Effect]:
        """Stop serving all model shares and snapshots to other peers."""
        return self._served.release_all()
