"""Offers joining peers a snapshot of the model from the start of a round.

A model share is hashed when it is trained, but a snapshot is hashed only on request, which is slow for a large model. A
snapshot is offered only after it has been hashed and its recipient has been recorded.
"""

import hashlib
from collections.abc import Callable

from msgspec.structs import replace

from p2pfl.protocol.membership.table import RoundView
from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.participant import AllowSnapshot, Effect, SnapshotAllowed
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.served_shares import ServedShares
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector


class SnapshotProvider:
    """The pending requests of joining peers for a model snapshot, and the offers being prepared for them."""

    def __init__(self, context: RoundContext, served: ServedShares) -> None:
        self._context = context
        self._served = served
        self.model: Vector | None = None  # latest model that others may see; with masking, never one peer's model
        self.model_round: int | None = None  # the round that it is from, if that is known
        self.requests: dict[PeerId, int] = {}  # earliest round that each joining peer accepts
        self._peers_needing_frozen: dict[PeerId, frozenset[str]] = {}  # with the frozen tensors that each already has
        self._pending_offers: dict[tuple[str, PeerId], ModelOffer] = {}  # offers awaiting their hash, by token and peer

    def add_request(self, peer: PeerId, round: int, frozen_digest: str, tensor_hashes: bytes = b"") -> None:
        """Record a joining peer's request for a model snapshot.

        Args:
            peer: The joining peer.
            round: The earliest round whose model the peer accepts.
            frozen_digest: The digest of the joining peer's frozen parameters.
            tensor_hashes: See `SnapshotRequest`.
        """
        self.requests[peer] = round
        digest = self._context.prepared.frozen.digest
        if digest and frozen_digest != digest:
            self._peers_needing_frozen[peer] = self._context.prepared.frozen.find_equal(tensor_hashes)
        else:
            self._peers_needing_frozen.pop(peer, None)

    def start_round(self, round: int) -> list[Effect]:
        """Release old model snapshots at the start of a round, and offer the current model to waiting peers."""
        stale = self._served.release_snapshots(before=round - 1)
        for drop in stale:
            self._requeue_requests(drop.token)
        return [*stale, *self.serve_requests(round)]

    def serve_requests(self, round: int) -> list[Effect]:
        """Start serving the current model to each joining peer that requested this round or an earlier one.

        The offer itself is sent once the model's hash has been computed.
        """
        if self.model is None:
            return []  # no model may be shared until the next secure sum
        effects: list[Effect] = []
        for peer in [peer for peer, requested_round in self.requests.items() if requested_round <= round]:
            del self.requests[peer]
            if not self._context.withholds(peer):
                complete = peer in self._peers_needing_frozen
                omitted = self._peers_needing_frozen.get(peer, frozenset())
                token = f"{_snapshot_kind(complete, omitted)}-{round}.{self._context.instance}"
                offer = snapshot_offer(self._context.prepared, round, token, complete=complete, omitted=omitted)
                if self.model_round is not None:
                    offer = replace(offer, steps=max(0, round - self.model_round))
                self._pending_offers[offer.token, peer] = offer
                served = self._served.serve_snapshot(round, offer.token, self.model, complete, peer, omitted)
                effects += [*served, AllowSnapshot(offer.token, peer, round)]
        return effects

    def on_admitted(self, event: SnapshotAllowed) -> list[Effect]:
        """Send the pending snapshot offer to a joining peer, once the snapshot's hash has been computed."""
        offer = self._pending_offers.pop((event.token, event.peer), None)
        return [] if offer is None else self._context.send(event.peer, replace(offer, payload=event.payload))

    def _requeue_requests(self, token: str) -> None:
        """Cancel the pending offers for a released snapshot, and queue their recipients for a later snapshot."""
        for offer_token, peer in [key for key in self._pending_offers if key[0] == token]:
            self.requests.setdefault(peer, self._pending_offers.pop((offer_token, peer)).round)

    def forget(self, peer: PeerId) -> None:
        """Discard the snapshot request of a disconnected peer, which repeats the request when it reconnects."""
        self.requests.pop(peer, None)
        self._peers_needing_frozen.pop(peer, None)
        for key in [key for key in self._pending_offers if key[1] == peer]:
            del self._pending_offers[key]


def _snapshot_kind(complete: bool, omitted: frozenset[str]) -> str:
    """Return the start of a token, which differs between snapshots with different tensors."""
    if omitted:
        return "part" + hashlib.sha256(repr(sorted(omitted)).encode()).hexdigest()[:12]
    return "complete" if complete else "snapshot"


def snapshot_offer(
    prepared: Prepared, round: int, token: str, *, complete: bool, omitted: frozenset[str] = frozenset()
) -> ModelOffer:
    """Return the offer for a model snapshot, without its hash.

    Args:
        complete: Whether to include all parameters, instead of only those that peers share in every round.
        omitted: The frozen tensors that a complete snapshot leaves out, because its receiver has them.
    """
    return ModelOffer(
        kind="snapshot",
        round=round,
        token=token,
        bytes=prepared.frozen.bytes_without(omitted) if complete else prepared.bytes,
        layout=prepared.frozen.complete if complete else prepared.layout,
        recipe=prepared.fingerprint,
    )


def choose_snapshot_sender(newcomer: PeerId, first_round: int, view: Callable[[int], RoundView]) -> PeerId | None:
    """Return the only member that may send a joining peer its initial model under secure aggregation.

    Every peer computes the same member. There must be only one, because a peer with the averaged models of all members
    could recover the individual models. The result is None if no member qualifies.

    Args:
        first_round: The first round of the joining peer.
        view: A function that returns the members of a round.
    """
    first_view = view(first_round)
    unlinked = {other for member in first_view.members if member.peer == newcomer for other in member.unlinked}
    candidates = (view(first_round - 1).positions.keys() & first_view.positions.keys()) - {newcomer} - unlinked
    return min(
        candidates, key=lambda peer: hashlib.sha256(f"{newcomer} {first_round} {peer}".encode()).digest(), default=None
    )
