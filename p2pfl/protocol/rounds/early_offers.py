"""Buffers model offers from neighbors that are ahead, until this peer reaches the round of the offer."""

from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.rounds.served_shares import MAX_ROUNDS_AHEAD
from p2pfl.types import PeerId


class EarlyOffers:
    """A buffer of model offers for future rounds, limited to the latest `MAX_ROUNDS_AHEAD` rounds per peer."""

    def __init__(self) -> None:
        self._offers_by_peer: dict[PeerId, dict[int, list[ModelOffer]]] = {}

    def add(self, peer: PeerId, offer: ModelOffer) -> None:
        """Buffer a peer's model offer, and drop that peer's oldest offers if the buffer is full.

        The oldest offers are useless, because a peer that is so far ahead no longer waits for this peer. An offer
        replaces the earlier ones of its round, except that an averaged slice follows the sender's part.
        """
        offers = self._offers_by_peer.setdefault(peer, {})
        parts = []
        if offer.slice is not None and offer.slice.is_average:
            parts = list(filter(_is_part, offers.get(offer.round, ())))
        offers[offer.round] = [*parts, offer]
        for stale_round in sorted(offers)[:-MAX_ROUNDS_AHEAD]:
            del offers[stale_round]

    def pop_round(self, round: int) -> list[tuple[PeerId, ModelOffer]]:
        """Remove and return the (peer, offer) pairs for a round, and discard those for earlier rounds."""
        round_offers = [
            (peer, offer) for peer, offers in self._offers_by_peer.items() for offer in offers.get(round, ())
        ]
        future_offers = {
            peer: {offer_round: held for offer_round, held in offers.items() if offer_round > round}
            for peer, offers in self._offers_by_peer.items()
        }
        self._offers_by_peer = {peer: offers for peer, offers in future_offers.items() if offers}
        return round_offers

    def forget(self, peer: PeerId) -> None:
        """Discard the buffered offers of a disconnected peer, which resends the valid ones when it reconnects."""
        self._offers_by_peer.pop(peer, None)

    def items(self) -> list[tuple[PeerId, ModelOffer]]:
        """Return all buffered offers as (peer, offer) pairs, in round order for each peer."""
        return [
            (peer, offer)
            for peer, offers in self._offers_by_peer.items()
            for round in sorted(offers)
            for offer in offers[round]
        ]


def _is_part(offer: ModelOffer) -> bool:
    return offer.slice is not None and not offer.slice.is_average
