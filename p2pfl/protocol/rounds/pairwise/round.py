"""Runs asynchronous pairwise averaging (AD-PSGD), in which each peer trains at its own speed.

A round is a block of local steps. Each peer counts its own blocks and never waits for another peer's training. At the
end of a block, the peer proposes a `PairExchange` to one neighbor after another until one is free. A neighbor that is
in the middle of a block offers the model from the start of that block and continues training. Once both peers have both
models, each adds

    weight · (partner's offered model - own offered model)

to its current model, where the weight comes from `partner_weight`. The proposer does so immediately, and the partner at
the end of its block. An offered model is therefore at most one block old. If both peers have trained equally many
steps, the two updates cancel and the sum of all models is preserved. A peer takes part in one exchange per block.

A busy peer declines immediately. The exception is a peer that is itself awaiting a reply, which queues proposals from
peers with a lower ID. These waits all point in one direction, so they cannot deadlock. Every step has a deadline, and a
peer that misses one is skipped for a while.

Either both peers apply an exchange or neither does, even if messages are lost, with one exception: the partner has sent
`ExchangeAck`, and the connection breaks before the proposer's decision arrives. The proposer resends its decision after
reconnecting. If that does not happen in time, the partner keeps its model and records the reason `in doubt`. Usually
the proposer has crashed and nothing is lost. Otherwise the sum of all models shifts by half an exchange.

A freshly trained model is biased toward its peer's data. A peer therefore performs a few more exchanges after its last
block, except in an experiment, whose last round must be an ordinary one. It then keeps answering proposals, so that
slower peers still find a partner.

Source: Lian et al., "Asynchronous decentralized parallel stochastic gradient descent", ICML 2018, algorithm 1, with
    blocks of steps instead of single steps.
"""

from typing import Literal

from p2pfl.averaging.timetable import RoundPlan
from p2pfl.events import RoundFinished, StateChanged
from p2pfl.protocol.messages import ExchangeAck, ModelOffer, OfferDeclined
from p2pfl.protocol.participant import (
    Effect,
    Emit,
    Fetched,
    FetchFailed,
    Mix,
    Mixed,
    SaveCheckpoint,
    SnapshotAllowed,
    Trained,
    TrainRound,
)
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.divergence import report_divergence
from p2pfl.protocol.rounds.pairwise.exchanges import PairExchangeManager
from p2pfl.protocol.rounds.pairwise.pair_exchange import exchange_name
from p2pfl.protocol.rounds.pairwise.partners import PartnerSelector
from p2pfl.protocol.rounds.round_state import mismatch_reason
from p2pfl.protocol.rounds.served_shares import ServedShares
from p2pfl.protocol.rounds.snapshots import SnapshotProvider
from p2pfl.protocol.warnings import WarningDeduplicator
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

_MAX_FINAL_EXCHANGES = 8  # maximum number of exchanges in the last block


class PairwiseRounds:
    """The state machine that alternates blocks of local training with asynchronous pairwise model averaging.

    The peer drives it through the same interface as `SynchronousRound`.
    """

    peers_to_notify: tuple[PeerId, ...] = ()  # no peer waits for this peer to finish a block

    def __init__(self, context: RoundContext) -> None:
        self._context = context
        self._served = ServedShares()
        self._snapshots = SnapshotProvider(context, self._served)
        self._partners = PartnerSelector(context)
        self._exchanges = PairExchangeManager(context, self._partners)
        self._warnings = WarningDeduplicator(context.me)
        self._phase: Literal["", "training", "averaging", "mixing", "idle"] = ""
        self._trained: Trained | None = None  # result of the last training block
        self._mixed: Mixed | None = None  # latest averaging result in this block
        self._local_model: Vector | None = None  # current local model; during training, the block's initial model
        self._total_steps: int | None = None  # total training steps, or None until the first block has finished
        self._block_partners: list[PeerId] = []  # partners in this block
        self._queued_proposals: dict[PeerId, ModelOffer] = {}  # proposals queued until this peer's proposal is answered
        self._peer_rounds: dict[PeerId, int] = {}
        self._first_block: tuple[int, float] | None = None  # number and start time of the first block
        self._block_start_time = self._trained_at = self._mixing_since = 0.0
        self.model: Vector | None = None  # model at the start of the current block
        self.round = context.prepared.round
        self.finished = False

    @property
    def is_quiescent(self) -> bool:
        """Whether no model exchange or averaging step is in progress."""
        return self._exchanges.current is None and self._phase != "mixing"

    # Training blocks

    def start_round(
        self, round: int, vector: Vector, now: float, *, is_private: bool = False, joined: bool = False
    ) -> list[Effect]:
        """Start a training block from the model `vector`, or finish the run if no blocks remain.

        The arguments are the same as in `SynchronousRound`.
        """
        self.round = round
        self._set_model(vector)
        self._first_block = self._first_block or (round, now)
        self._block_start_time = now
        effects = self._snapshots.start_round(round)
        if self._context.rules.rounds and round >= self._context.rules.rounds:
            self._phase, self.finished = "idle", True
            return effects
        effects += self._partners.start_block(round)
        self._phase = "training"
        self._mixed = None
        self._block_partners = []
        plan = RoundPlan(trains=self._context.rules.timetable.at(round).trains)  # pairwise runs have no overlap
        return [*effects, self._state_event("training"), TrainRound(round, vector, None, plan=plan)]

    def _set_model(self, vector: Vector) -> None:
        self.model = self._local_model = self._snapshots.model = vector

    def _state_event(self, state: str) -> Emit:
        return Emit(StateChanged(peer=self._context.me, state=state, round=self.round))

    def on_trained(self, event: Trained, now: float) -> list[Effect]:
        """Handle the end of a training block by averaging the model with one neighbor.

        If this peer accepted an exchange while it was training, that exchange is used and no new one is proposed.
        """
        if self._phase != "training" or event.round != self.round:
            return []
        # Offers include the step count. If that would reveal the number of samples, each block counts as one step.
        steps, full_steps = (1, 1) if self._context.rules.hides_size else (event.steps, event.full_steps)
        if self._context.tally is not None:
            self._context.tally.training.add_round(event.steps)
        if self._total_steps is None:
            self._total_steps = self.round * full_steps  # a late joiner starts from a model trained for this long
            self._exchanges.update_timeout(now - self._block_start_time)
        self._total_steps += steps
        self._trained = event
        self._local_model = event.vector
        self._trained_at = now
        self._phase = "averaging"
        self._partners.shuffle(self.round, len(self._block_partners))
        return [self._state_event("gathering"), *self.advance(now)]

    @property
    def _wants_further_exchange(self) -> bool:
        rules = self._context.rules
        is_last_block = self.round + 1 == rules.rounds
        return is_last_block and rules.ends_with_extra_pairs and 0 < len(self._block_partners) < _MAX_FINAL_EXCHANGES

    def advance(self, now: float) -> list[Effect]:
        """Advance the state machine: end failed exchanges, answer queued proposals, and propose or average if ready.

        Call this method after every event that may have changed the state.
        """
        effects = self._exchanges.end_if_failed(now)
        if self._queued_proposals and not self._exchanges.is_awaiting_reply:
            queued, self._queued_proposals = self._queued_proposals, {}
            for peer, offer in queued.items():
                effects += self.on_offer(peer, offer, now)
        exchange = self._exchanges.current
        if self._phase in ("averaging", "idle") and exchange is not None and exchange.is_committed:
            return effects + self._mix(now)
        if self._phase != "averaging" or exchange is not None:
            return effects
        if proposal := self._propose(now):
            return effects + proposal
        return effects + (self._mix(now) if self._mixed is None else self._finish_block(now))

    def _propose(self, now: float) -> list[Effect]:
        """Propose a model exchange to the next available neighbor, if there is one."""
        assert self._local_model is not None  # set when the block started
        assert self._total_steps is not None
        peer = self._partners.next_partner(self.round)
        return (
            [] if peer is None else self._exchanges.propose(peer, self.round, self._local_model, self._total_steps, now)
        )

    def _mix(self, now: float) -> list[Effect]:
        """Average the local model with the partner's model, if there is one, and evaluate the result."""
        assert self._local_model is not None  # set when the block started
        self._phase, self._mixing_since = "mixing", now
        exchange, self._exchanges.current = self._exchanges.current, None
        if exchange is None:
            return [self._state_event("mixing"), Mix(self._block, self._local_model, 1.0, ())]
        self._block_partners.append(exchange.peer)
        return [self._state_event("mixing"), exchange.mix(self._local_model)]

    @property
    def _block(self) -> int:
        """The number of the current training block, or of the last block if the run has finished."""
        return self.round - 1 if self.finished else self.round

    def on_mixed(self, event: Mixed, now: float) -> list[Effect]:
        """Finish the training block after averaging, or start another model exchange if this is the last block."""
        if self._phase != "mixing" or event.round != self._block:
            return []
        effects = report_divergence(self._context, self._warnings, event.round, event)
        if self._context.tally is not None and self._block_partners:
            self._context.tally.record_average(self._block_partners[-1], is_included=not event.diverged)
        if self.finished:
            self._phase, self._block_partners = "idle", []
            self._set_model(event.vector)
            return [*effects, SaveCheckpoint(self.round, event.vector)]
        self._mixed = event
        if not self._wants_further_exchange:
            return effects + self._finish_block(now)
        self._phase, self._local_model = "averaging", event.vector
        self._partners.shuffle(self.round, len(self._block_partners))
        return effects + self.advance(now)

    def _finish_block(self, now: float) -> list[Effect]:
        """Report the metrics of the finished training block, save a checkpoint and start the next block."""
        trained, mixed = self._trained, self._mixed
        assert trained is not None  # averaging always follows training
        assert mixed is not None
        finished = RoundFinished(
            peer=self._context.me,
            round=self.round,
            steps=trained.steps,
            neighbors=len(set(self._block_partners)),
            missing=0,
            train_loss=trained.loss,
            test_loss=mixed.test_loss,
            test_accuracy=mixed.test_accuracy,
            neighbor_distance=mixed.distance,
            train_s=trained.seconds,
            wait_s=max(0.0, self._mixing_since - self._trained_at),
            mix_s=mixed.seconds,
            metrics=mixed.metrics,
        )
        next_round = self.round + 1
        return [
            Emit(finished),
            SaveCheckpoint(next_round, mixed.vector),
            *self.start_round(next_round, mixed.vector, now),
        ]

    # Model exchanges

    def on_admitted(self, event: SnapshotAllowed) -> list[Effect]:
        """Send the pending offer for an exchanged model or a snapshot, once the model's hash has been computed."""
        exchange = self._exchanges.current
        if exchange is None or exchange.token != event.token:
            return self._snapshots.on_admitted(event)
        return self._exchanges.on_admitted(exchange, event)

    def on_offer(self, peer: PeerId, offer: ModelOffer, now: float) -> list[Effect]:
        """Handle a peer's model offer, which either proposes an exchange or accepts this peer's proposal."""
        exchange, name = self._exchanges.current, exchange_name(offer.token)
        if exchange is not None and (exchange.peer, exchange.name) == (peer, name):
            if not exchange.is_awaiting_reply:
                return []
            return [*self._exchanges.on_accepted(exchange, offer, now), *self.advance(now)]
        effects: list[Effect] = []
        if exchange is not None and exchange.is_awaiting_reply and exchange.peer == peer:
            # The peers proposed to each other simultaneously. Both keep the proposal with the lower name and silently
            # drop the other.
            if name > exchange.name:
                return []
            effects += self._exchanges.close(exchange)
        reason = self._rejection_reason(peer, offer)
        if not reason:
            assert self._local_model is not None  # `_rejection_reason` has checked that this peer is ready
            assert self._total_steps is not None
            return effects + self._exchanges.accept(peer, offer, self._block, self._local_model, self._total_steps, now)
        if reason == "busy" and self._exchanges.is_awaiting_reply and peer < self._context.me:
            self._queued_proposals[peer] = offer
            return effects
        if reason not in ("busy", "late"):
            effects.append(self._exchanges.rejection_event(peer, offer.round, reason))
        return [*effects, *self._context.send(peer, OfferDeclined(offer.token, reason)), *self.advance(now)]

    def _rejection_reason(self, peer: PeerId, offer: ModelOffer) -> str:
        """Return the reason for declining a peer's exchange proposal, or an empty string to accept it."""
        if reason := mismatch_reason(offer, self._context.prepared):
            return reason
        if exchange_name(offer.token).startswith(f"{self._context.instance}."):
            return "late"  # a reply to a proposal that this peer has already aborted
        if not self._partners.is_neighbor(peer, offer.round):
            return "foreign"
        if self._context.withholds(peer):
            return "withheld"
        ready = self._phase in ("training", "averaging", "idle") and self._total_steps is not None
        return "" if ready and self._exchanges.current is None else "busy"

    def on_fetched(self, event: Fetched, now: float) -> list[Effect]:
        """Handle the completed download of the exchange partner's model."""
        exchange = self._exchanges.current
        if exchange is None or not exchange.matches(event.peer, event.offer) or exchange.partner_model is not None:
            return []
        norm = self._trained.norm if self._trained is not None else 0.0
        effects = self._exchanges.on_fetched(exchange, event, norm, now)
        return effects if exchange.is_in_doubt else effects + self.advance(now)

    def on_fetch_failed(self, event: FetchFailed, now: float) -> list[Effect]:
        """Abort the exchange whose model download failed, and continue with the next neighbor."""
        exchange = self._exchanges.current
        if exchange is None or not exchange.matches(event.peer, event.offer):
            return []
        return self._exchanges.abort(exchange, event.reason) + self.advance(now)

    def on_exchange_ack(self, peer: PeerId, message: ExchangeAck, now: float) -> list[Effect]:
        """Handle the partner's confirmation that it has received the local model.

        A confirmation from the proposer also means that the exchange is committed.
        """
        exchange = self._exchanges.current
        if exchange is None or (exchange.peer, exchange.name) != (peer, message.exchange) or exchange.is_committed:
            return []
        exchange.is_delivered = True
        if exchange.is_proposer or exchange.is_in_doubt:  # otherwise the confirmation is premature
            return [*self._exchanges.commit_if_ready(exchange, now), *self.advance(now)]
        return []

    def on_declined(self, peer: PeerId, answer: OfferDeclined) -> None:
        """Record that a peer declined or aborted a model exchange, which the next call to `advance` then ends."""
        exchange, name = self._exchanges.current, exchange_name(answer.token)
        if exchange is not None and (exchange.peer, exchange.name) == (peer, name):
            exchange.is_declined = True
        if peer in self._queued_proposals and exchange_name(self._queued_proposals[peer].token) == name:
            del self._queued_proposals[peer]

    # Connections and joining peers

    def on_peer_round(self, peer: PeerId, round: int, *, is_delayed: bool = False) -> None:
        """Record the round that a peer reports to be in. Delays do not matter, because no peer waits for a round."""
        self._peer_rounds[peer] = round

    def on_disconnected(self, peer: PeerId) -> None:
        """Discard the state of a disconnected peer, and mark any model exchange with it as interrupted."""
        self._peer_rounds.pop(peer, None)
        self._queued_proposals.pop(peer, None)
        self._snapshots.forget(peer)
        self._exchanges.on_disconnected(peer)

    def on_reconnected(self, peer: PeerId) -> list[Effect]:
        """Resend the outcome of the last proposed exchange to a peer that has reconnected."""
        return self._exchanges.on_reconnected(peer)

    def on_snapshot_request(
        self, peer: PeerId, round: int, frozen_digest: str = "", hashes: bytes = b""
    ) -> list[Effect]:
        """Handle a joining peer's request for the current model, regardless of the round that this peer is in."""
        self._snapshots.add_request(peer, round, frozen_digest, hashes)
        return self._snapshots.serve_requests(max(round, self.round)) if self._phase else []

    def linger_s(self) -> float:
        """Return how many seconds to stay online after the last round so that the slowest known peer can finish.

        The estimate is based on that peer's speed so far.
        """
        if self._first_block is None or not self._peer_rounds:
            return 0.0
        first_round, start_time = self._first_block
        slowest_round = min(self._peer_rounds.values())
        remaining_ratio = max(0, self.round - slowest_round) / max(1, slowest_round - first_round)
        return min(self._context.rules.max_wait_s, (self._trained_at - start_time) * remaining_ratio)

    def next_deadline(self) -> float | None:
        """Return the time at which the current model exchange times out, or None if no exchange is pending."""
        return self._exchanges.next_deadline()

    def stop_serving(self) -> list[Effect]:
        """Close any uncommitted model exchange and stop serving models to other peers."""
        exchange = self._exchanges.current
        effects = self._exchanges.close(exchange) if exchange is not None and not exchange.is_committed else []
        return [*effects, *self._served.release_all()]
