"""Offers this peer's trained model to its neighbors, and serves it while they may still need it."""

from collections.abc import Iterable, Mapping

import msgspec

from p2pfl.protocol.messages import (
    MAX_SECONDS,
    Message,
    ModelOffer,
    OfferDeclined,
    ShareCounted,
    ShareWithheld,
    SliceHeader,
)
from p2pfl.protocol.participant import Effect, FullModelShare, ShareRequested, Trained
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.known_rounds import KnownRounds
from p2pfl.protocol.rounds.neighborhood import Neighborhood
from p2pfl.protocol.rounds.round_state import RoundState
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD, MaskedShare, ServedShares
from p2pfl.protocol.rounds.synchronous.round_times import RoundTimes
from p2pfl.protocol.rounds.synchronous.share_records import ShareRecords
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector


class OutgoingShares:
    """The sending side of synchronous rounds, which offers and serves this peer's recent model shares."""

    def __init__(
        self,
        context: RoundContext,
        served: ServedShares,
        neighborhood: Neighborhood,
        records: ShareRecords,
        times: RoundTimes,
        known_rounds: KnownRounds,
    ) -> None:
        self._context = context
        self._prepared = context.prepared
        self._served = served
        self._neighborhood = neighborhood
        self._records = records
        self._times = times
        self._known_rounds = known_rounds

    # Offering a share

    def needs_full_model(self, current: RoundState) -> bool:
        """Return whether any neighbor needs the full model because it cannot apply a delta in this round."""
        differences = self._records.deltas
        return differences is not None and bool(differences.peers_needing_full_model(current.number, current.targets))

    def withhold_model(self, current: RoundState, event: Trained) -> list[Effect]:
        """Notify the neighbors that must not receive the trained model, and keep their push-sum parts."""
        if self._records.acknowledgements is not None:
            self._records.acknowledgements.reclaim_withheld(event.vector, current.local_weight, len(current.withheld))
        return self.notify_withheld(current.number, current.withheld)

    def notify_withheld(self, round: int, peers: Iterable[PeerId]) -> list[Effect]:
        """Notify the given peers that they will not receive this peer's model share for a round."""
        return [effect for peer in peers for effect in self._context.send(peer, ShareWithheld(round))]

    def _skip_sharing(self, current: RoundState) -> list[Effect]:
        """Handle a round in which this peer sends no model share, while still limiting how far it runs ahead."""
        if self._records.deltas is not None:
            self._records.deltas.record_offer(current.number, (), has_full_model=False)
        pacing_peers = self._neighborhood.pacing_peer(current.view) if not current.sources else ()
        return self._served.add_pacing_round(current.number, self._peers_not_past(current.number, pacing_peers))

    def offer_model(
        self,
        current: RoundState,
        event: Trained,
        targets: tuple[PeerId, ...],
        masked: Mapping[PeerId, MaskedShare] | None = None,
    ) -> list[Effect]:
        """Send the offer for the trained model to the targets, and serve the model until they have downloaded it.

        Args:
            masked: The masking parameters for each target. By default, the model is sent unmasked.
        """
        if not targets:
            return self._skip_sharing(current)
        delta_base = None
        if self._records.deltas is not None:
            delta_base = self._records.deltas.record_offer(current.number, targets, event.whole is not None)
        offer = self._build_offer(current, event, None if delta_base is None else delta_base.version)
        if self._records.acknowledgements is not None:
            self._records.acknowledgements.reclaim_unfetched(before=current.number - MAX_ROUNDS_AHEAD + 1)
            self._records.acknowledgements.record_offer(current.number, event.vector, current.local_weight, targets)
        pending = self._peers_not_past(current.number, targets)
        body = event.vector if event.body is None else event.body
        full_share = None
        if delta_base is not None and delta_base.peers_without_base and event.whole is not None:
            full_share = self._full_model_offer(offer, event.whole), event.whole.body, delta_base.peers_without_base
        effects = self._served.serve_share(
            offer, body, targets, pending, masked, self._records.included_peers, full_share
        )
        offers = {peer: self._served.offer_to(peer, current.number) for peer in targets}
        self._times.record_sent_share({offer.token for offer in offers.values()}, len(targets))
        return [
            *effects,
            *(effect for peer, peer_offer in offers.items() for effect in self._context.send(peer, peer_offer)),
        ]

    def offer_slice(
        self, current: RoundState, headers: Mapping[PeerId, SliceHeader], vector: Vector, payload: bytes
    ) -> list[Effect]:
        """Offer one part or averaged slice to the peers in `headers`, and serve it while they may need it."""
        assert current.trained is not None
        assert self._prepared.slice_bytes is not None
        whole = self._build_offer(current, current.trained)
        offers = {
            peer: msgspec.structs.replace(
                whole,
                token=f"{whole.token}.slice{header.index}",
                bytes=self._prepared.slice_bytes(header.index, header.count),
                payload=payload,
                slice=header,
            )
            for peer, header in headers.items()
        }
        effects = self._served.serve_slice(offers, vector, self._peers_not_past(current.number, offers))
        self._times.record_sent_share(self._served.tokens_of(current.number), len(current.targets))
        return effects + [effect for peer, offer in offers.items() for effect in self._context.send(peer, offer)]

    def _build_offer(self, current: RoundState, event: Trained, follows: int | None = None) -> ModelOffer:
        offer = ModelOffer(
            kind="share",
            round=current.number,
            token=f"{current.number}.{self._context.instance}",
            bytes=event.bytes or self._prepared.share_bytes or self._prepared.bytes,
            layout=self._prepared.layout,
            recipe=self._prepared.fingerprint,
            view=current.view.digest,
            degree=len(current.sources),
            steps=event.steps,
            train_s=self._times.local_training_s,
            usual_s=min(MAX_SECONDS, self._times.median_training_s(len(current.sources))),
            payload=event.payload,
            follows=follows,
            examples=current.sample_count,
        )
        if self._prepared.rules.hides_size:
            offer = msgspec.structs.replace(offer, steps=0, train_s=0.0, usual_s=0.0)
        return offer

    def _full_model_offer(self, offer: ModelOffer, full_model: FullModelShare) -> ModelOffer:
        """Return a variant of an offer that announces the full model, for neighbors that cannot apply the delta."""
        token, size = f"{offer.token}.whole", self._prepared.full_share_bytes
        return msgspec.structs.replace(offer, token=token, bytes=size, payload=full_model.payload, follows=None)

    def _peers_not_past(self, round: int, peers: Iterable[PeerId]) -> set[PeerId]:
        """Return the subset of `peers` that are not known to have passed the given round."""
        return {peer for peer in peers if self._known_rounds.claimed_round(peer) <= round}

    # Tracking delivery

    def on_reconnected(self, peer: PeerId) -> list[Effect]:
        """Resend recent acknowledgements and pending model offers to a peer that has reconnected."""
        messages: list[Message] = []
        if self._records.acknowledgements is not None:
            messages += map(ShareCounted, self._records.acknowledgements.rounds_mixed_from(peer))
        messages += self._served.pending_offers(peer)
        return [effect for message in messages for effect in self._context.send(peer, message)]

    def on_requested(self, event: ShareRequested) -> None:
        """Record that a neighbor has started to download one of this peer's model shares."""
        round = self._served.round_for_token(event.token)
        if self._records.acknowledgements is not None and round is not None:
            self._records.acknowledgements.record_fetch(event.peer, round)

    def on_declined(self, peer: PeerId, answer: OfferDeclined) -> None:
        """Record that a neighbor declined one of this peer's model shares."""
        self._served.mark_declined(peer, answer.token)
        if self._records.deltas is not None:
            self._records.deltas.record_decline(peer)
        if answer.reason == "late":
            self._times.record_late_decline(peer, answer.token)

    def mark_passed(self, peer: PeerId, round: int) -> None:
        """Record that a peer has reached `round` and no longer needs the model shares of earlier rounds."""
        self._served.mark_passed(peer, round)
        if self._records.acknowledgements is not None:
            self._records.acknowledgements.reclaim_passed(peer, round)
