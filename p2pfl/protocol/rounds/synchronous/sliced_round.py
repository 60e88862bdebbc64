"""Runs synchronous rounds in which each member averages one slice of a large model (reduce-scatter, then all-gather).

Each member offers every other its *part* of that member's slice. The *owner* of the slice averages the parts, and
offers the result to all. Both phases use the offers, downloads and deadlines of a plain round. Between them lies the
phase "averaging slice". A slice that does not arrive keeps the local values.

Members do not vote on the kind of exchange. Each chooses the owners from what it knows, and names them in its offers.
A member that sees another choice, a whole model or suspicious values *falls back*: it repeats the round's exchange with
whole models. Its new offers make the other members fall back too.
"""

import math
from dataclasses import replace

from msgspec import structs

from p2pfl.events import RoundFinished
from p2pfl.graphs.slicing import MIN_SLICES, allows_slices
from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.participant import (
    CancelFetch,
    Effect,
    Fetched,
    Mixed,
    OverlapTrained,
    ShareWholeModel,
    SliceAveraged,
    Trained,
    TrainRound,
)
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.protocol.rounds.round_state import RoundState
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.protocol.rounds.synchronous.slice_exchange import SliceExchange
from p2pfl.types import PeerId

_NORM_TOLERANCE = 2.0  # a part's norm may exceed that of its model only through rounding


class SlicedRound(SynchronousRound):
    """Synchronous rounds that exchange slices where all members can, and whole models otherwise."""

    def __init__(self, context: RoundContext) -> None:
        super().__init__(context)
        self._exchange: SliceExchange | None = None  # None while the round exchanges whole models
        self._missed_peers: set[PeerId] = set()  # neighbors whose model or slice the previous round lacked

    # Choosing the kind of exchange

    def _create_state(self, now: float) -> tuple[RoundState, list[Effect]]:
        current, effects = super()._create_state(now)
        owners = self._choose_owners(current)
        self._exchange = SliceExchange(self._context.me, owners, current) if owners else None
        return current, effects

    def _choose_owners(self, current: RoundState) -> tuple[PeerId, ...]:
        """Return the members that average a slice in this round, or none if this peer needs whole models."""
        context = self._context
        others = set(filter(context.reachable, current.sources))
        if len(others) + 1 < MIN_SLICES or not allows_slices(current.neighbors.topology):
            return ()
        if others & self._missed_peers:  # the slice of a member that keeps failing would never be averaged
            return ()
        if any(map(context.withholds, others)) or not all(map(context.is_connected, others)):
            return ()
        return tuple(peer for peer in current.view.positions if peer in others or peer == context.me)

    def _fall_back(self, exchange: SliceExchange) -> list[Effect]:
        """Discard the slices, and continue the round with whole models. Offered slices stay available."""
        state = exchange.averages or exchange.parts
        downloading = [peer for peer in state.pending_sources() if peer in state.offers]
        effects: list[Effect] = [CancelFetch(peer, state.offers[peer].token) for peer in downloading]
        self._exchange = None
        current = self._current = exchange.parts.without_shares()
        current.ready_at = dict(exchange.parts.accepted_at)
        if current.trained is not None:
            current.phase = "training"  # until the driver replies
            effects.append(ShareWholeModel(current.trained))
        return effects + self._incoming.skip_withheld(current)

    def advance(self, now: float) -> list[Effect]:
        """Also fall back if an owner has announced that it sends no model, so that its slice is still averaged."""
        exchange = self._exchange
        if exchange is None or self._current is None or exchange.parts.is_closed:
            return super().advance(now)
        absent = self._context.finished_peers() | self._incoming.withholding_peers(self.round)
        effects = [] if absent.isdisjoint(exchange.others) else self._fall_back(exchange)
        return effects + super().advance(now)

    # Sending parts

    def _request_training(self, current: RoundState, training: TrainRound) -> list[Effect]:
        if self._exchange is not None:
            training = replace(training, slice_count=len(self._exchange.owners))
        return super()._request_training(current, training)

    def on_trained(self, event: Trained, now: float) -> list[Effect]:
        if self._round_in_phase("training") is None or event.round != self.round:
            return []
        effects: list[Effect] = []
        if self._exchange is not None and not _can_send_slices(event, len(self._exchange.owners)):
            effects = self._fall_back(self._exchange)
        if self._exchange is None and event.sliced is not None:
            return [*effects, ShareWholeModel(event)]
        return effects + super().on_trained(event, now)

    def _finish_training(self, current: RoundState, event: Trained | OverlapTrained, now: float) -> list[Effect]:
        if not current.gathering_since:
            return super()._finish_training(current, event, now)
        current.arrivals_s.append(now - current.start_time)  # the round has fallen back while it was gathering
        return []

    def _offer_model(self, current: RoundState, event: Trained) -> list[Effect]:
        exchange = self._exchange
        if exchange is None:
            return super()._offer_model(current, event)
        assert event.sliced is not None  # otherwise the round has fallen back
        self._norm = event.norm
        effects: list[Effect] = []
        for peer in exchange.others:
            header = exchange.part_header(peer)
            vector, payload = event.sliced.vectors[header.index], event.sliced.payloads[header.index]
            effects += self._outgoing.offer_slice(current, {peer: header}, vector, payload)
        return effects

    # Receiving

    def on_offer(self, peer: PeerId, offer: ModelOffer, now: float) -> list[Effect]:
        exchange, current = self._exchange, self._current
        if current is None or offer.round != current.number:
            return super().on_offer(peer, offer, now)
        if exchange is None:
            if offer.slice is not None and offer.view == current.view.digest:
                current.ready_at.setdefault(peer, now)
                return []  # the sender falls back when it receives this peer's offer
            return super().on_offer(peer, offer, now)
        if exchange.matches(peer, offer):
            return self._on_slice_offer(exchange, peer, offer, now)
        if self._still_needs(exchange, peer):
            return self._fall_back(exchange) + self.on_offer(peer, offer, now)
        reason = "late" if offer.view == current.view.digest else "view mismatch"
        return self._incoming.reject_offer(exchange.parts.without_shares(), peer, offer, reason, now)

    def _still_needs(self, exchange: SliceExchange, peer: PeerId) -> bool:
        """Return whether the exchange can no longer complete if a peer does not follow it."""
        if not exchange.parts.is_closed:
            return peer in exchange.parts.sources
        if exchange.averages is None:
            return exchange.awaits_average(peer)
        return not exchange.averages.is_closed and peer in exchange.averages.pending_sources()

    def _on_slice_offer(self, exchange: SliceExchange, peer: PeerId, offer: ModelOffer, now: float) -> list[Effect]:
        assert offer.slice is not None
        if not offer.slice.is_average:
            if not exchange.parts.is_closed:
                return super().on_offer(peer, offer, now)
            if peer in exchange.parts.offers:
                return []  # resent after a reconnection
            return self._incoming.reject_offer(exchange.parts, peer, offer, "late", now)
        released = self._served.release_part(offer.round, peer)
        if exchange.averages is None:
            exchange.early_averages[peer] = offer
            return released
        if exchange.averages.is_closed or peer not in exchange.averages.sources:
            return released
        return released + super().on_offer(peer, offer, now)

    def on_fetched(self, event: Fetched, now: float) -> list[Effect]:
        header, exchange = event.offer.slice, self._exchange
        if header is None:
            return super().on_fetched(event, now)
        if exchange is None or self._current is None or not self._current.expects_share(event.peer, event.offer):
            return []
        if header.is_average or (event.finite and event.norm <= _NORM_TOLERANCE * header.norm):
            return super().on_fetched(event, now)
        return self._fall_back(exchange)

    def _share_rejection_reason(self, current: RoundState, event: Fetched) -> str:
        if self._exchange is None or not event.finite:
            return super()._share_rejection_reason(current, event)
        return "exploded" if current.is_second_phase and event.norm > self._exchange.max_average_norm else ""

    # Averaging

    def _finish_gathering(self, current: RoundState, now: float) -> list[Effect]:
        exchange = self._exchange
        if exchange is None:
            self._missed_peers = set(current.sources) - current.received.keys()
            return super()._finish_gathering(current, now)
        if current.is_second_phase:
            for peer in current.pending_sources():
                self._wait_policy.forget(peer)  # an announced delay extends only one missed deadline
            return self._incoming.abandon_missing(current) + self._join_slices(exchange, current, now)
        if exchange.has_suspicious_norms():
            return self._fall_back(exchange)
        current.phase = "averaging slice"
        return [*self._incoming.abandon_missing(current), exchange.build_average(self._context.prepared, now)]

    def on_slice_averaged(self, event: SliceAveraged, now: float) -> list[Effect]:
        """Offer this peer's averaged slice, and download the others, which may overwrite the received parts."""
        exchange = self._exchange
        if exchange is None or self._round_in_phase("averaging slice") is None or event.round != self.round:
            return []
        averages = self._current = exchange.start_second_phase(event, now)
        headers = {peer: exchange.average_header(peer) for peer in exchange.others}
        effects = self._outgoing.offer_slice(exchange.parts, headers, event.vector, event.payload)
        for peer, offer in exchange.early_averages.items():
            if reason := self._offer_rejection_reason(averages, peer, offer):
                effects += self._incoming.reject_offer(averages, peer, offer, reason, now)
            else:
                effects.append(self._incoming.accept(averages, peer, offer, now))
        return effects + self.advance(now)

    def _join_slices(self, exchange: SliceExchange, averages: RoundState, now: float) -> list[Effect]:
        """Report the slices and members that the model lacks, and return the effect that builds the model."""
        current = self._current = exchange.parts
        current.phase = averages.phase = "mixing"
        current.mixing_since = now
        full, partial = exchange.contributors()
        self._missed_peers = set(current.sources) - full
        reasons = {peer: "partly averaged" for peer in exchange.others if peer in partial}
        reasons |= dict.fromkeys(exchange.lost_owners(), "missing slice")
        mix = replace(current.without_shares().build_mix(), slices=exchange.result())
        rejections = [self._incoming.rejection_event(peer, self.round, reason) for peer, reason in reasons.items()]
        return [*rejections, *self._report_state("mixing"), mix]

    # Reports

    def _build_report(self, current: RoundState, event: Mixed) -> RoundFinished:
        report = super()._build_report(current, event)
        if self._exchange is None:
            return report
        missing = len(self._missed_peers - current.unlinked_sources)
        return structs.replace(report, missing=missing)

    def _record_origin(self, current: RoundState, event: Mixed) -> None:
        if self._exchange is None:
            super()._record_origin(current, event)
            return
        context = self._context
        full, _ = self._exchange.contributors()
        model = RoundModel(event.vector, context.rules.completed(current.number))
        senders = tuple(peer for peer in current.sources if peer in full)
        context.history.record(model, senders, is_complete_sum=None, includes_own=context.me in full)

    # Releasing the exchange, which refers to two models

    def _end_round(self, finished_round: RoundState) -> None:
        self._exchange = None
        super()._end_round(finished_round)

    def end_now(self) -> None:
        self._exchange = None
        super().end_now()


def _can_send_slices(event: Trained, count: int) -> bool:
    return event.sliced is not None and len(event.sliced.vectors) == count and math.isfinite(event.norm)
