"""Runs synchronous rounds that overlap training with communication.

The peer offers the round's initial model and trains while the shares are transferred. It averages when both have
finished. An extra exchange ends the run by averaging the last round's models. This final exchange has its own round
number in the protocol. Users do not see that number, because its metrics are reported as part of the last round.
"""

from msgspec.structs import replace

from p2pfl.events import Finished, RoundFinished, RoundsSkipped, RunEvent, Started, StateChanged
from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.participant import Effect, OverlapTrained, Trained, TrainRound
from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.protocol.rounds.round_state import RoundState
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

_BETWEEN_ROUNDS = ("joining", "finished", "left")  # states whose events refer to the upcoming round


class OverlapRound(SynchronousRound):
    """Synchronous rounds in which the peer trains while the shares are transferred.

    `Trained` carries the round's initial model, and `OverlapTrained` reports the end of training.
    """

    _is_training = False  # whether the current round's training is still running
    _training_result: OverlapTrained | None = None  # of the current round
    _last_training_report: RoundFinished | None = None  # held back until the final exchange has finished

    @property
    def _final_exchange(self) -> int:
        return self._context.rules.timetable.final_exchange

    def _is_final_exchange(self, round: int) -> bool:
        """Return whether the given round is the final model exchange, in which no peer trains."""
        return 0 < self._final_exchange == round

    # Training during the exchange

    def _open_round(
        self, current: RoundState, early_offers: list[tuple[PeerId, ModelOffer]], now: float
    ) -> list[Effect]:
        """Learn the neighbors' training times from their buffered offers before the training budget is chosen."""
        self._is_training, self._training_result = False, None
        for peer, offer in early_offers:
            if peer in current.sources:
                self._times.record_reported_times(peer, offer, len(current.sources))
        return super()._open_round(current, early_offers, now)

    def _request_training(self, current: RoundState, training: TrainRound) -> list[Effect]:
        self._is_training = training.plan.trains_during_exchange
        current.should_evaluate = not self._is_final_exchange(current.number + 1)
        return super()._request_training(current, training)

    def _finish_training(self, current: RoundState, event: Trained | OverlapTrained, now: float) -> list[Effect]:
        return [] if self._is_training else super()._finish_training(current, event, now)

    def on_overlap_trained(self, event: OverlapTrained, now: float) -> list[Effect]:
        """Handle the end of training that ran during the model exchange, and average if all models have arrived."""
        current = self._current
        if current is None or event.round != current.number or not self._is_training:
            return []
        self._is_training, self._training_result = False, event
        return [*self._finish_training(current, event, now), *self.advance(now)]

    def advance(self, now: float) -> list[Effect]:
        return self._served.release_unneeded() if self._is_training else super().advance(now)

    def next_deadline(self) -> float | None:
        return None if self._is_training else super().next_deadline()

    @property
    def computation(self) -> str:
        return "training" if self._is_training else super().computation

    # The final exchange

    def _report_state(self, state: str) -> list[Effect]:
        """Report the final exchange as gathering from its start, because it has no training."""
        if self._is_final_exchange(self.round):
            if state == "gathering":
                return []
            if state == "training":
                state = "gathering"
        return super()._report_state(state)

    def _next_round(self, current: RoundState) -> int:
        """Never skip the final exchange, because the other peers have completed it and still serve their models."""
        proposed_round = super()._next_round(current)
        return self._final_exchange if current.number < self._final_exchange < proposed_round else proposed_round

    def _record_round(self, report: RoundFinished, next_round: int, model: Vector) -> list[Effect]:
        """Report the last training round together with the final exchange."""
        if (result := self._training_result) is not None:
            report = replace(report, steps=result.steps, train_loss=result.loss, train_s=result.seconds)
        if self._is_final_exchange(self.round + 1):
            self._last_training_report = report
            return []  # while the final exchange is pending, a resume uses the previous checkpoint
        if self._is_final_exchange(self.round):
            report = _merge_reports(self._last_training_report, report)
        return super()._record_round(report, next_round, model)


def _merge_reports(trained: RoundFinished | None, exchange: RoundFinished) -> RoundFinished:
    """Combine the report of the last training round, if the peer took part in it, with that of the final exchange."""
    if trained is None:
        return replace(exchange, round=exchange.round - 1, steps=0)
    return replace(
        trained,
        neighbors=exchange.neighbors,
        missing=min(exchange.neighbors, max(trained.missing, exchange.missing)),  # do not count a departed peer twice
        test_loss=exchange.test_loss,
        test_accuracy=exchange.test_accuracy,
        neighbor_distance=exchange.neighbor_distance,
        metrics=exchange.metrics,
        wait_s=trained.wait_s + exchange.wait_s,
        mix_s=trained.mix_s + exchange.mix_s,
    )


def with_displayed_round(event: RunEvent, rules: ProtocolRules | None) -> RunEvent:
    """Return an event with the round number that users see, counting the final exchange as part of the last round."""
    if rules is None or not rules.timetable.final_exchange:
        return event
    if isinstance(event, RoundsSkipped):
        return replace(event, next=min(event.next, rules.rounds - 1))
    round = getattr(event, "round", None)
    if round is None or round < rules.rounds:
        return event
    starts_after_end = isinstance(event, Started) and round > rules.rounds
    is_between_rounds = isinstance(event, StateChanged) and event.state in _BETWEEN_ROUNDS
    is_after_last_round = isinstance(event, Finished) or starts_after_end or is_between_rounds
    return replace(event, round=rules.rounds if is_after_last_round else rules.rounds - 1)
