"""Retains the model shares that other peers may still fetch, and limits how far a peer runs ahead of them.

A share is retained until each of its recipients has passed its round, declined it or timed out. With a time-varying or
directed topology, recipients may need a share for several rounds. A round therefore does not start until the share from
`MAX_ROUNDS_AHEAD` rounds earlier is released, so at most `MAX_ROUNDS_AHEAD` shares are retained. With a static
undirected topology, a neighbor is at most one round behind and at most two shares are retained.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

import msgspec

from p2pfl.privacy.aggregation.masks import MaskingParams, SecureSumSpec
from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.participant import Drop, Effect, Serve
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

MAX_ROUNDS_AHEAD = 4  # a larger value tolerates longer stalls of other peers, but costs one model of memory per round


@dataclass(frozen=True)
class MaskedShare:
    """The parameters for masking a model so that it can be included in one receiver's secure sum."""

    secure_sum: SecureSumSpec
    masking: MaskingParams
    secret_shares: tuple[
        bytes, ...
    ]  # secret shares for the other senders, in seat order; see `recovery.encrypt_seed_shares`


@dataclass
class _StoredShare:
    offer: ModelOffer | None  # None with slices, and in a round without neighbors, which only sets the pace
    pending: set[PeerId] = field(default_factory=set)  # peers that may still need the share or set the pace
    tokens: tuple[str, ...] = ()  # download tokens of the payloads
    # full-model offers for peers that lack the delta's base
    full_offers: Mapping[PeerId, ModelOffer] = field(default_factory=dict)
    masked: Mapping[PeerId, MaskedShare] = field(default_factory=dict)  # masking for each target, if any
    included_peers: Collection[PeerId] = ()  # peers whose previous share is included in this share
    slice_offers: dict[PeerId, list[ModelOffer]] = field(default_factory=dict)  # a part, then an averaged slice

    def offer_to(self, peer: PeerId) -> ModelOffer:
        assert self.offer is not None
        if peer in self.full_offers:
            return self.full_offers[peer]
        if peer in self.included_peers:
            return msgspec.structs.replace(self.offer, echo=True)
        if not self.masked:
            return self.offer
        return msgspec.structs.replace(
            self.offer, masked=self.masked[peer].secure_sum.digest, dealt=self.masked[peer].secret_shares
        )


class ServedShares:
    """The store of models that other peers may download: round shares, and snapshots for joining peers."""

    def __init__(self) -> None:
        self._shares: dict[int, _StoredShare] = {}  # keyed by round, in increasing order
        self._snapshots: dict[str, int] = {}  # maps each token to its round
        self._snapshot_recipients: dict[str, set[PeerId]] = {}  # by token, the peers that may still need it

    def serve_share(
        self,
        offer: ModelOffer,
        vector: Vector,
        targets: tuple[PeerId, ...],
        pending: set[PeerId],
        masked: Mapping[PeerId, MaskedShare] | None = None,
        included_peers: Collection[PeerId] = (),
        full_share: tuple[ModelOffer, Vector, Collection[PeerId]] | None = None,
    ) -> list[Effect]:
        """Make a model share available for download, and evict shares at least `MAX_ROUNDS_AHEAD` rounds old.

        Args:
            pending: The targets that may need the share. The other targets have already passed the round.
            masked: The masking parameters for each target.
            included_peers: The peers whose previous share is included in this share.
            full_share: The offer and payload of the full model, and the targets that receive it instead of a delta.
        """
        effects = self._evict_stale(offer.round)
        masking = {peer: share.masking for peer, share in (masked or {}).items()}
        bodies, full_offers = [Serve(offer.token, vector, targets, masking)], {}
        if full_share is not None:
            full_offer, body, full_targets = full_share
            full_offers = dict.fromkeys(full_targets, full_offer)
            delta_targets = tuple(peer for peer in targets if peer not in full_offers)
            bodies = [Serve(offer.token, vector, delta_targets)] if delta_targets else []
            bodies.append(Serve(full_offer.token, body, tuple(peer for peer in targets if peer in full_offers)))
        tokens = (*self.tokens_of(offer.round), *(body.token for body in bodies))  # slices may have been offered
        self._shares[offer.round] = _StoredShare(offer, pending, tokens, full_offers, masked or {}, included_peers)
        return [*effects, *bodies]

    def serve_slice(self, offers: Mapping[PeerId, ModelOffer], vector: Vector, pending: set[PeerId]) -> list[Effect]:
        """Add a slice to the payloads of its round. All of `offers` name that slice. See `serve_share`."""
        first = next(iter(offers.values()))
        effects = self._evict_stale(first.round)
        share = self._shares.setdefault(first.round, _StoredShare(None))
        share.pending |= pending
        share.tokens += (first.token,)
        for peer, offer in offers.items():
            share.slice_offers.setdefault(peer, []).append(offer)
        return [*effects, Serve(first.token, vector, tuple(offers), slice=first.slice)]

    def release_part(self, round: int, owner: PeerId) -> list[Effect]:
        """Stop serving the part of a slice that its owner has averaged. Each part keeps the whole share in memory."""
        share = self._shares.get(round)
        if share is None:
            return []
        offers = share.slice_offers.get(owner, [])
        parts = [offer.token for offer in offers if offer.slice is not None and not offer.slice.is_average]
        share.slice_offers[owner] = [offer for offer in offers if offer.token not in parts]
        share.tokens = tuple(token for token in share.tokens if token not in parts)
        return [*map(Drop, parts)]

    def tokens_of(self, round: int) -> tuple[str, ...]:
        """Return the download tokens of a round's payloads."""
        return self._shares[round].tokens if round in self._shares else ()

    def round_for_token(self, token: str) -> int | None:
        """Return the round of the model share with this download token, or None if no such share is stored."""
        return next((round for round, share in self._shares.items() if token in share.tokens), None)

    def offer_to(self, peer: PeerId, round: int) -> ModelOffer:
        """Return the offer that announces this peer's model share of a round to the given recipient."""
        return self._shares[round].offer_to(peer)

    def add_pacing_round(self, round: int, pacing_peers: set[PeerId]) -> list[Effect]:
        """Record the peers that limit how far this peer may run ahead, for a round in which it sends no model."""
        effects = self._evict_stale(round)
        self._shares[round] = _StoredShare(None, pacing_peers)
        return effects

    def mark_passed(self, peer: PeerId, round: int) -> None:
        """Record that a peer no longer needs the model shares of rounds before `round`."""
        for share_round, share in self._shares.items():
            if share_round < round:
                share.pending.discard(peer)
        self.mark_started(peer, round - 1)

    def mark_started(self, peer: PeerId, round: int) -> None:
        """Record that a peer has a model for `round`, and needs no snapshot of that round or an earlier one."""
        for token, recipients in self._snapshot_recipients.items():
            if self._snapshots[token] <= round:
                recipients.discard(peer)

    def mark_snapshot_sent(self, peer: PeerId, token: str) -> None:
        """Record that a snapshot has been sent to a peer completely."""
        if token in self._snapshot_recipients:
            self._snapshot_recipients[token].discard(peer)

    def mark_declined(self, peer: PeerId, token: str) -> None:
        """Record that a peer will not download the model share with this token."""
        for share in self._shares.values():
            if token in share.tokens:
                share.pending.discard(peer)

    def release_unneeded(self) -> list[Effect]:
        """Release the stored model shares and snapshots that no peer needs any longer."""
        delivered = self._drop_snapshots([token for token, peers in self._snapshot_recipients.items() if not peers])
        if all(share.pending for share in self._shares.values()):
            return [*delivered]
        unneeded = {round: share for round, share in self._shares.items() if not share.pending}
        self._shares = {round: share for round, share in self._shares.items() if share.pending}
        return [*delivered, *_drop_effects(unneeded.values())]

    def peers_blocking_round(self, round: int) -> set[PeerId]:
        """Return the peers that still need a model share which starting `round` would evict."""
        return {
            peer
            for share_round, share in self._shares.items()
            if share_round <= round - MAX_ROUNDS_AHEAD
            for peer in share.pending
        }

    def has_pending_peers(self) -> bool:
        """Return whether any peer may still need one of the stored model shares."""
        return any(share.pending for share in self._shares.values())

    def pending_offers(self, peer: PeerId) -> list[ModelOffer]:
        """Return the offers for the stored model shares that a peer may still need, in round order."""
        offers: list[ModelOffer] = []
        for share in self._shares.values():
            if peer in share.pending:
                offers += share.slice_offers.get(peer, []) if share.offer is None else [share.offer_to(peer)]
        return offers

    def serve_snapshot(
        self,
        round: int,
        token: str,
        vector: Vector,
        complete: bool = False,
        recipient: PeerId = "",
        omitted: frozenset[str] = frozenset(),
    ) -> list[Effect]:
        """Make a round's initial model available to joining peers, unless it is already being served.

        Args:
            complete: Whether to include the frozen parameters. See `Serve`.
            recipient: The peer that needs the snapshot until it has received it or has started the round.
            omitted: See `Serve`.
        """
        self._snapshot_recipients.setdefault(token, set()).add(recipient)
        if token in self._snapshots:
            return []
        self._snapshots[token] = round
        return [Serve(token, vector, include_frozen=complete, omitted=omitted)]

    def release_snapshots(self, before: int) -> list[Drop]:
        """Release the model snapshots of all rounds before the round `before`."""
        return self._drop_snapshots([token for token, round in self._snapshots.items() if round < before])

    def _drop_snapshots(self, tokens: Collection[str]) -> list[Drop]:
        for token in tokens:
            del self._snapshots[token], self._snapshot_recipients[token]
        return [Drop(token) for token in tokens]

    def release_all(self) -> list[Effect]:
        return [*_drop_effects(self._shares.values()), *map(Drop, self._snapshots)]

    def _evict_stale(self, round: int) -> list[Effect]:
        stale = {
            share_round: share for share_round, share in self._shares.items() if share_round <= round - MAX_ROUNDS_AHEAD
        }
        for share_round in stale:
            del self._shares[share_round]
        return _drop_effects(stale.values())


def _drop_effects(shares: Iterable[_StoredShare]) -> list[Effect]:
    return [Drop(token) for share in shares for token in share.tokens]
