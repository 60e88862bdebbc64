"""Holds each round of a run with `stop_after` for the members' validation losses, and ends a converged run."""

from contextlib import suppress
from typing import TYPE_CHECKING

from p2pfl.errors import ProtocolError
from p2pfl.optimization.stopping import StoppingRule
from p2pfl.protocol.extension.hooks import ProtocolExtension, RoundDecision
from p2pfl.protocol.loss_reports import LOSS_TOPICS, VALIDATION_LOSS, LossReport, decode_report
from p2pfl.protocol.participant import Effect, Mixed
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

if TYPE_CHECKING:
    from p2pfl.extensions.stopping.monitor import ConvergenceMonitor


class StoppingExtension(ProtocolExtension):
    """An extension that holds each round until the members' losses have arrived, and ends a converged run."""

    def __init__(self, components: PeerComponents) -> None:
        self._components = components
        self._monitor: ConvergenceMonitor | None = None  # retained across rejoins
        self._early_reports: dict[PeerId, LossReport] = {}  # reports that arrived before the run was entered
        for topic in LOSS_TOPICS:
            components.notices.subscribe(topic, self._on_notice)

    @property
    def rule(self) -> StoppingRule[Vector] | None:
        """The best round and model so far, or None unless the peer is in a run with `stop_after`."""
        return None if self._monitor is None else self._monitor.rule

    def on_run_entered(self, context: RoundContext) -> None:
        if self._monitor is not None:
            self._monitor.drop_held_round()
            self.deadline = None
        elif context.rules.stop_after:
            from p2pfl.extensions.stopping.monitor import ConvergenceMonitor

            config, post = self._components.config, self._components.notices.post
            self._monitor = ConvergenceMonitor(context, config.member.network, config.exchange, post)
            self.reviews_rounds = True
            while self._early_reports:
                self._record(*self._early_reports.popitem())

    def on_round_mixed(self, event: Mixed, now: float) -> None:
        assert self._monitor is not None  # see `reviews_rounds`
        self._monitor.hold(event, now)
        self.deadline = self._monitor.deadline

    def review_round(self, now: float) -> tuple[list[Effect], RoundDecision]:
        assert self._monitor is not None  # see `reviews_rounds`
        reports, event = self._monitor.advance(now)
        self.deadline = self._monitor.deadline
        return reports, "wait" if event is None else "end" if self._monitor.rule.has_converged else "continue"

    def poll(self, effects: list[Effect], now: float) -> list[Effect]:
        if self._components.lifecycle.attached.review is None:
            self.deadline = None  # also if the run has ended in the middle of a review
        elif self._monitor is not None and self._monitor.deadline is None:
            self._monitor.round_start = now  # another extension has paused the run
        return effects

    def final_model(self) -> RoundModel | None:
        rule, prepared = self.rule, self._components.lobby.prepared
        if self._monitor is None or rule is None or rule.best_model is None or prepared is None:
            return None
        round = prepared.rules.completed(rule.best_round)
        return RoundModel(rule.best_model, round, is_smoothed=True, unsmoothed=self._monitor.best_average)

    def on_message(self, peer: PeerId, kind: str, body: bytes) -> None:
        if kind == VALIDATION_LOSS:
            self._record(peer, decode_report(body))

    def on_member_finished(self, peer: PeerId, rounds: int) -> None:
        if self._monitor is not None:
            self._monitor.on_finished(peer, rounds)

    def on_disconnected(self, peer: PeerId) -> None:
        self._early_reports.pop(peer, None)

    def _on_notice(self, peer: PeerId, body: bytes, now: float) -> list[Effect]:
        with suppress(ProtocolError):  # the sender only relayed it
            self._record(peer, decode_report(body))
        return []

    def _record(self, peer: PeerId, report: LossReport) -> None:
        if self._monitor is None:
            self._early_reports[peer] = report
        else:
            self._monitor.on_report(peer, report, self._components.lifecycle.round)
