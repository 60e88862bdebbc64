"""Runs synchronous rounds with secure aggregation, in which a peer learns only the sum of its neighbors' models.

The `secure` module plans the sums of each round. If all masked shares have arrived, their masks cancel when they are
added. If the recipe enables dropout recovery, the senders are asked for the data that unmasks the sum of the received
shares. See `privacy.aggregation.recovery`. If no sum can be obtained, the peer continues with its locally trained
model.

These steps add two phases between gathering and mixing: "unmasking" and "adding up".
"""

from dataclasses import replace

from p2pfl.privacy.aggregation.fixed_point import MAX_VALID_RMS
from p2pfl.privacy.aggregation.masks import SecureSumSpec
from p2pfl.privacy.aggregation.recovery_responses import RecoveryResponse
from p2pfl.protocol.messages import ModelOffer, UnmaskRequest, UnmaskResponse
from p2pfl.protocol.participant import Effect, Fetched, SumMaskedShares, Summed, Trained, TrainRound
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.round_state import RoundState, is_norm_excessive
from p2pfl.protocol.rounds.secure import MaskSeeds, SecureSumPlan, SecureSums
from p2pfl.protocol.rounds.snapshots import choose_snapshot_sender
from p2pfl.protocol.rounds.synchronous.overlap_round import OverlapRound
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.types import PeerId


class SecureRound(SynchronousRound):
    """Synchronous rounds in which the peer masks its model for each receiver, and averages with a secure sum."""

    _plan: SecureSumPlan  # this peer's role in the sums of the current round
    _replies: dict[PeerId, RecoveryResponse]  # the senders' replies, in the unmasking phase
    _unmasking_deadline: float  # deadline for those replies

    def __init__(self, context: RoundContext, sums: SecureSums) -> None:
        super().__init__(context)
        self._sums = sums

    def _create_state(self, now: float) -> tuple[RoundState, list[Effect]]:
        """Plan the round's sums, and omit the neighbors whose sums are skipped."""
        current, effects = super()._create_state(now)
        plan = self._plan = self._sums.plan_round(current.view, current.neighbors, current.number)
        current.neighbors, current.min_shares = plan.neighbors, plan.min_shares
        return current, effects + self._warnings.warn(plan.warning)

    # Sending

    def _request_training(self, current: RoundState, training: TrainRound) -> list[Effect]:
        min_sum_size = self._sums.min_sum_size(self._plan, current.targets)
        return super()._request_training(current, replace(training, min_sum_size=min_sum_size))

    def _offer_model(self, current: RoundState, event: Trained) -> list[Effect]:
        """Offer a masked model to each receiver, or withhold the model from all sums if it has diverged."""
        outgoing_sums = {peer: spec for peer, spec in self._plan.outgoing_sums.items() if peer in current.targets}
        effects: list[Effect] = []
        # Receivers cannot detect divergence in a masked model, so the sender has to check. It has no other model
        # to compare with yet, and healthy models can grow many times in one round, so only extreme norms are withheld.
        if not self._context.rules.totals and is_norm_excessive(event.norm, self._norm or 0.0, event.vector.shape[0]):
            effects = self._warnings.warn(
                "this peer's model has diverged and is excluded from secure averaging. Lower --lr."
            ) + self._outgoing.notify_withheld(current.number, outgoing_sums)
            outgoing_sums = {}
            current.is_share_withheld = True
        else:
            self._norm = event.norm
        masked = self._sums.masked_shares(outgoing_sums)
        # The offer has no payload hash, because masked payloads are created per receiver when they are sent.
        return effects + self._outgoing.offer_model(current, replace(event, payload=b""), tuple(masked), masked)

    def on_unmasking_request(self, peer: PeerId, request: UnmaskRequest) -> list[Effect]:
        """Answer a receiver's request for the data needed to unmask its secure sum."""
        reply = self._sums.answer_unmasking_request(peer, request)
        return [] if reply is None else self._context.send(peer, reply)

    # Receiving

    def _offer_rejection_reason(self, current: RoundState, peer: PeerId, offer: ModelOffer) -> str:
        """Also reject a share if this peer receives no sum, or if the share was masked for a different sum."""
        reason = super()._offer_rejection_reason(current, peer, offer)
        if self._plan.sum is None:
            return "no sum" if reason == "foreign" else reason  # without a sum, the round has no sources
        matches = offer.masked == self._plan.sum.digest and len(offer.dealt) == self._plan.secret_share_count
        return reason or ("" if matches else "other masks")

    def _share_rejection_reason(self, current: RoundState, event: Fetched) -> str:
        return ""  # masked values cannot be inspected

    # Unmasking

    def _combine_shares(self, current: RoundState, now: float) -> list[Effect]:
        """Sum the received masked shares, or first request the unmasking data if dropout recovery is enabled.

        The sum is abandoned if too few shares have arrived.
        """
        secure_sum, senders = self._plan.sum, current.received_peers
        if secure_sum is None or len(senders) < current.min_shares:
            return self._abandon_sum(current, "incomplete sum")
        if not self._sums.recover:
            return _add_up(current, secure_sum, ((), ()))
        if not self._sums.permit_partial_sum(current.number, senders):
            return self._abandon_sum(current, "incomplete sum")
        current.phase, self._replies = "unmasking", {}
        self._unmasking_deadline = now + self._context.rules.min_deadline_s
        indices = {sender.peer: index for index, sender in enumerate(secure_sum.senders)}
        effects: list[Effect] = []
        for recipient in senders:
            secret_shares = tuple((peer, current.offers[peer].dealt[indices[recipient]]) for peer in senders)
            effects += self._context.send(recipient, UnmaskRequest(secure_sum.digest, secret_shares))
        return effects

    def on_unmasking_reply(self, peer: PeerId, reply: UnmaskResponse) -> list[Effect]:
        """Store a sender's unmasking reply, and compute the secure sum once all senders have replied."""
        current = self._round_in_phase("unmasking")
        if current is None or peer not in current.received:
            return []
        secure_sum = self._plan.sum
        if secure_sum is None or reply.sum != secure_sum.digest:
            return []
        self._replies[peer] = RecoveryResponse(reply.answer, dict(reply.pads))
        if len(self._replies) < len(current.received_peers):
            return []
        mask_seeds = self._sums.residual_mask_seeds(secure_sum, current.received_peers, self._replies)
        if mask_seeds is None:
            return self._abandon_sum(current, "masks stay")
        return _add_up(current, secure_sum, mask_seeds)

    def advance(self, now: float) -> list[Effect]:
        """Also abandon the secure sum if the deadline for the senders' unmasking replies has passed."""
        current = self._round_in_phase("unmasking")
        if current is None or now < self._unmasking_deadline:
            return super().advance(now)
        return self._served.release_unneeded() + self._abandon_sum(current, "masks not told")

    def next_deadline(self) -> float | None:
        return self._unmasking_deadline if self._round_in_phase("unmasking") else super().next_deadline()

    def on_summed(self, event: Summed) -> list[Effect]:
        """Average the computed secure sum with the local model, or abandon the sum if it is noise.

        The sum is noise if a sender did not send a correctly masked model.
        """
        current = self._round_in_phase("adding up")
        if current is None or event.round != current.number:
            return []
        current.summed_peers = current.received_peers
        if not event.rms <= MAX_VALID_RMS:
            return self._abandon_sum(current, "masks stay")
        mix, total_weight = current.build_mix(), 0.0
        for weight, _ in mix.received:  # not `sum`, whose rounding depends on the Python version
            total_weight += weight
        current.phase = "mixing"
        return [replace(mix, received=(), total=(total_weight, event.vector), echoing=(), whole=(), neighbors=())]

    def _abandon_sum(self, current: RoundState, reason: str) -> list[Effect]:
        """Reject all received shares and continue with the local model, because the secure sum cannot be unmasked."""
        rejections = [self._incoming.rejection_event(peer, current.number, reason) for peer in current.received]
        current.received.clear()
        current.phase = "mixing"
        return [*rejections, current.build_mix()]

    # Joining peers

    def _update_snapshot(self, is_private: bool) -> None:
        """Serve the latest average that does not reveal this peer's training."""
        if not is_private:
            self._snapshots.model = self.model if self.average is None else self.average
            self._snapshots.model_round = self._context.history.round

    def on_snapshot_request(
        self, peer: PeerId, round: int, frozen_digest: str = "", hashes: bytes = b""
    ) -> list[Effect]:
        """Send a model only to a new member, and only if this peer is the member designated to send it.

        Otherwise members could use each other's models to decompose the sums.
        """
        if not self._is_snapshot_sender(peer, round):
            return []
        return super().on_snapshot_request(peer, round, frozen_digest, hashes)

    def _is_snapshot_sender(self, newcomer: PeerId, round: int) -> bool:
        """Return whether the requesting peer is new and this peer is the member designated to send it a model."""
        if not round:
            return self.round == 0  # the initial model reveals no training data
        view, me = self._context.view, self._context.me
        return not self._context.takes_part(newcomer, round - 1) and choose_snapshot_sender(newcomer, round, view) == me


class SecureOverlapRound(SecureRound, OverlapRound):
    """Synchronous rounds with secure aggregation, in which the peer trains while the masked shares are transferred."""


def _add_up(current: RoundState, secure_sum: SecureSumSpec, mask_seeds: MaskSeeds) -> list[Effect]:
    """Return the effect that sums the received masked shares and removes the remaining masks."""
    current.phase = "adding up"
    weights = {sender.peer: sender.weight for sender in secure_sum.senders}
    return [
        SumMaskedShares(
            current.number,
            tuple(current.received[peer] for peer in current.received_peers),
            tuple(weights[peer] for peer in current.received_peers),
            secure_sum.limit,
            mask_seeds,
        )
    ]
