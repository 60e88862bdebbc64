"""Handles the neighbors' model shares: buffers early offers, fetches valid shares and rejects the rest.

Every rejection has a reason, which is sent to the sender and reported as an event.
"""

from collections import deque

from p2pfl.events import ShareReceived, ShareRejected
from p2pfl.protocol.messages import ModelOffer, OfferDeclined, ShareCounted
from p2pfl.protocol.participant import CancelFetch, Effect, Emit, Fetch, Fetched, FetchFailed, Trained
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.early_offers import EarlyOffers
from p2pfl.protocol.rounds.round_state import RoundState, mismatch_reason
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.protocol.rounds.synchronous.round_times import RoundTimes
from p2pfl.protocol.rounds.synchronous.share_records import ShareRecords
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

_MAX_FETCH_ATTEMPTS = 3
_TIMEOUT_REASONS = ("too slow", "busy", "unreachable")  # failures that can take as long as the transport allows
_VIEW_SYNC_INTERVAL_S = 2.0  # minimum interval between view syncs with one neighbor, as in `probing`


class IncomingShares:
    """The receiving side of synchronous rounds, which validates, downloads and averages the neighbors' model shares."""

    def __init__(self, context: RoundContext, records: ShareRecords, times: RoundTimes) -> None:
        self._context = context
        self._records = records
        self._times = times
        self.early_offers = EarlyOffers()
        self._accepted: deque[dict[PeerId, ModelOffer]] = deque(
            maxlen=MAX_ROUNDS_AHEAD
        )  # offers are resent after a reconnection
        self._withheld_rounds: dict[PeerId, int] = {}  # latest round for which each peer withholds its share
        self._view_synced_at: dict[PeerId, float] = {}  # time of the last view sync with each neighbor

    def record_finished_round(self, finished_round: RoundState) -> None:
        """Remember the offers accepted in a finished round, so that resent copies can be recognized."""
        self._accepted.append(finished_round.offers)

    def forget(self, peer: PeerId) -> None:
        """Discard the offers and notices of a disconnected peer, which resends them when it reconnects."""
        self._view_synced_at.pop(peer, None)
        self._withheld_rounds.pop(peer, None)
        self.early_offers.forget(peer)

    # Offers

    def is_duplicate(self, peer: PeerId, offer: ModelOffer) -> bool:
        """Return whether a model offer duplicates one that was accepted in an earlier round."""
        return any(offer == accepted.get(peer) for accepted in self._accepted)

    def buffer_offer(self, peer: PeerId, offer: ModelOffer, max_round: int) -> list[Effect]:
        """Buffer a model offer for a future round, or reject it if it is invalid.

        The returned list of effects is empty unless the offer is rejected.

        Args:
            max_round: The latest round that another peer can plausibly have reached. Offers for later rounds are
                ignored.
        """
        reason = mismatch_reason(offer, self._context.prepared)
        if not reason and not self._context.takes_part(peer, offer.round):
            reason = "foreign"
        if reason:
            return self.send_rejection(peer, offer, reason)
        if offer.round <= max_round:
            self.early_offers.add(peer, offer)
        return []

    def reject_offer(
        self, current: RoundState, peer: PeerId, offer: ModelOffer, reason: str, now: float
    ) -> list[Effect]:
        """Reject a model offer, and stop waiting for its sender unless a valid offer may still arrive in this round."""
        effects = self.send_rejection(peer, offer, reason)
        if reason == "late" and offer.round + 1 >= current.number:
            self._times.reset_misses(peer)  # only slightly late: waiting once more lets the peer catch up
        last_sync_time = self._view_synced_at.get(peer, -_VIEW_SYNC_INTERVAL_S)
        if reason in ("view mismatch", "other masks") and now - last_sync_time >= _VIEW_SYNC_INTERVAL_S:
            self._view_synced_at[peer] = now
            effects += self._context.on_view_mismatch(peer)
        if reason not in ("late", "foreign", "no sum"):
            current.failed_peers.add(peer)
        return effects

    def accept(self, current: RoundState, peer: PeerId, offer: ModelOffer, now: float) -> Fetch:
        """Accept a valid model offer and return the effect that downloads the model share."""
        current.offers[peer], current.accepted_at[peer] = offer, now
        self._times.record_reported_times(peer, offer, len(current.sources))
        return self._fetch(current, peer, offer)

    def _fetch(self, current: RoundState, peer: PeerId, offer: ModelOffer) -> Fetch:
        current.fetch_attempts[peer] = current.fetch_attempts.get(peer, 0) + 1
        member = current.view.members[current.view.positions[peer]]
        return Fetch(peer, member.addresses, offer)

    def send_rejection(self, peer: PeerId, offer: ModelOffer, reason: str) -> list[Effect]:
        """Report a rejected model share as an event, and send the reason to its sender."""
        declined = OfferDeclined(token=offer.token, reason=reason)
        return [self.rejection_event(peer, offer.round, reason), *self._context.send(peer, declined)]

    def rejection_event(self, peer: PeerId, round: int, reason: str) -> Emit:
        """Return the event which reports that a peer's model share was rejected."""
        return Emit(ShareRejected(peer=self._context.me, round=round, other=peer, reason=reason))

    # Shares

    def on_fetched(self, current: RoundState, event: Fetched, reason: str, now: float) -> list[Effect]:
        """Store a downloaded model share for the current round, or reject it if `reason` is not empty."""
        if reason:
            return self._reject_values(current, event.peer, event.offer, event.vector, reason)
        current.received[event.peer], current.norms[event.peer] = event.vector, event.norm
        current.received_at[event.peer] = now
        arrived_s = now - current.start_time
        current.arrivals_s.append(arrived_s)
        self._times.record_arrival(event.peer, arrived_s, len(current.sources))
        self._context.working.record_delivery(event.peer)
        received = ShareReceived(
            peer=self._context.me,
            round=current.number,
            other=event.peer,
            bytes=event.offer.bytes,
            seconds=current.download_s(event.peer),
            model_bytes=0 if event.offer.slice is None else self._context.prepared.bytes,
            slice_index=None if event.offer.slice is None else event.offer.slice.index,
        )
        return [Emit(received)]

    def retry_fetch(self, current: RoundState, event: FetchFailed) -> Fetch | None:
        """Return the effect that retries an interrupted share download, or None if it should not be retried.

        A download is attempted at most `_MAX_FETCH_ATTEMPTS` times, and only while the sender is reachable.
        """
        attempts = current.fetch_attempts[event.peer]
        if event.reason == "broken off" and attempts < _MAX_FETCH_ATTEMPTS and self._context.reachable(event.peer):
            return self._fetch(current, event.peer, event.offer)
        return None

    def abandon_fetch(self, current: RoundState, event: FetchFailed) -> list[Effect]:
        """Mark a model share whose download failed as rejected, so that the round continues without it."""
        current.failed_peers.add(event.peer)
        if event.reason in _TIMEOUT_REASONS and self._context.reachable(event.peer):
            current.late_peers.add(event.peer)
            self._context.working.record_futile_wait([event.peer], current.number)
        return [
            self.rejection_event(event.peer, current.number, event.reason),
            *self._report_delta_gap(event.peer, event.offer),
        ]

    def reject_excessive_norms(self, current: RoundState, trained: Trained) -> list[Effect]:
        """Reject the received model shares whose norm is implausibly large compared with the local model."""
        effects: list[Effect] = []
        for peer in current.peers_with_excessive_norm(trained):
            share = current.received.pop(peer)
            effects += self._reject_values(current, peer, current.offers[peer], share, "absurd norm")
        return effects

    def _reject_values(
        self, current: RoundState, peer: PeerId, offer: ModelOffer, share: Vector, reason: str
    ) -> list[Effect]:
        """Reject a downloaded share, but keep its push-sum weight, which the sender would reclaim a round too late."""
        current.failed_peers.add(peer)
        if self._records.acknowledgements is not None:
            current.rejected[peer] = share
        return self.send_rejection(peer, offer, reason)

    def record_withheld(self, peer: PeerId, round: int) -> None:
        """Record a neighbor's notice that it will not send its model share for a round to this peer."""
        self._withheld_rounds[peer] = round

    def withholding_peers(self, round: int) -> set[PeerId]:
        """Return the neighbors that announced that they will not send a model share in a round."""
        return {peer for peer, latest_round in self._withheld_rounds.items() if latest_round >= round}

    def skip_withheld(self, current: RoundState) -> list[Effect]:
        """Stop waiting for the neighbors that announced that they will not send a model share in this round."""
        announced = self.withholding_peers(current.number)
        withholding_peers = [peer for peer in current.pending_sources() if peer in announced]
        current.failed_peers.update(withholding_peers)
        return [self.rejection_event(peer, current.number, "withheld") for peer in withholding_peers]

    def abandon_missing(self, current: RoundState) -> list[Effect]:
        """Report the model shares that are still missing when the round stops waiting, and cancel their downloads."""
        effects: list[Effect] = []
        for peer in current.pending_sources():
            # otherwise the peer was not given the full waiting time
            if not current.has_too_many_failures and peer not in current.unlinked_sources:
                self._times.record_miss(peer)
                if self._context.reachable(peer):
                    current.late_peers.add(peer)
                effects.append(self.rejection_event(peer, current.number, "missing"))
            if peer in current.offers:
                effects.append(CancelFetch(peer, current.offers[peer].token))
                effects += self._report_delta_gap(peer, current.offers[peer])
        return effects

    def _report_delta_gap(self, peer: PeerId, offer: ModelOffer) -> list[Effect]:
        """Notify a neighbor that its accepted model share was not applied, so that it sends the full model next.

        This is needed only if shares are delta-encoded.
        """
        if self._records.deltas is None:
            return []
        return self._context.send(peer, OfferDeclined(token=offer.token, reason="gap"))

    def mix(self, current: RoundState) -> list[Effect]:
        """Return the effects that average the received model shares and, for push-sum, acknowledge them."""
        if self._records.deltas is not None:
            self._records.deltas.record_mixed(current.number, current.received_peers, current.sources)
        current.weight_by_samples(self._context.rules)
        acknowledgements = self._records.acknowledgements
        if acknowledgements is None:
            return [current.build_mix()]
        senders = (*current.received_peers, *current.rejected)
        acknowledgements.record_mixed(current.number, senders)
        effects = [effect for peer in senders for effect in self._context.send(peer, ShareCounted(current.number))]
        return [*effects, current.build_mix(acknowledgements.pop_reclaimed())]
