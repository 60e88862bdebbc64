"""Exchanges validation losses among all members, so that they stop in the same round and keep the same best round.

After each round, a peer reports its validation loss to all members. It finishes the next round only when it has all
reports, and then applies the `StoppingRule` to them. On a complete graph the reports arrive before the next models, so
nobody waits. A member whose report misses the deadline is not waited for again until it has caught up.

In a large network, only the members in `reporting_seats` report, and their reports spread as notices.

With secure aggregation, each report is masked, and only the sum of all reports of a round can be read. If a
report is missing, or the members have changed, each peer compares its own losses instead.
"""

from collections.abc import Callable
from dataclasses import replace
from math import inf

import msgspec

from p2pfl.optimization.stopping import LOCAL, Losses, StoppingRule, reporting_seats
from p2pfl.privacy.aggregation.differencing import DifferencingGuard
from p2pfl.privacy.aggregation.masks import MIN_SENDERS, KeyExchange, SecureSumSender, SecureSumSpec, derive_masking
from p2pfl.protocol.loss_reports import LOSS_BYTES, LOSS_TOPICS, VALIDATION_LOSS, LossReport
from p2pfl.protocol.membership.table import RoundView
from p2pfl.protocol.messages import Extension
from p2pfl.protocol.messages.fields import MAX_ROUND
from p2pfl.protocol.participant import Effect, Mixed
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

_MODULUS = 1 << 8 * LOSS_BYTES
_SCALE = 1 << 48  # of the fixed-point loss
_MAX_LOSS = 2.0**64  # so that the sum over all members fits
_MAX_ROUNDS_AHEAD = 64  # reports for later rounds are dropped, which limits the memory that a peer can occupy


class ConvergenceMonitor:
    """One peer's record of the members' validation losses, and its decision when to stop.

    Attributes:
        rule: The stopping rule, which holds the best round and this peer's model of that round.
        best_average: With secure aggregation, the plain average of the best round, if this process has computed it.
        deadline: The time until which the held round waits for reports, or None if no round is held.
        round_start: The time at which the current round started. The wait for reports grows with a round's duration.
    """

    def __init__(
        self, context: RoundContext, network: str, exchange: KeyExchange | None, post: Callable[[str, bytes], None]
    ) -> None:
        """Create the monitor. `post` publishes a notice, given its topic and body."""
        self._context = context
        self._network = network
        self._exchange = exchange
        self._post = post
        self.rule: StoppingRule[Vector] = StoppingRule(context.rules.stop_after, context.rules.is_robust)
        if (saved := context.prepared.selection) is not None:
            self.rule.best_round, self.rule.best_losses = saved.facts["best_round"], saved.facts["best_losses"]
            self.rule.best_model = saved.tensors["best"]
            self.rule.next_round = saved.facts.get("next_round", context.prepared.round)
            self.rule.gaps = [(start, stop) for start, stop in saved.facts.get("gaps", ())]
        self._record_absence()
        self.best_average: Vector | None = None
        self.deadline: float | None = None
        self._latest_deadline = -inf  # up to which working members can postpone `deadline`
        self._reports: dict[int, dict[PeerId, LossReport]] = {}
        self._undecided: tuple[Mixed, RoundView] | None = None  # the last reported round and its members
        self._held: Mixed | None = None
        self._late: set[PeerId] = set()
        self._last_rounds: dict[PeerId, int] = {}  # the round count of each member that has finished
        self._guard = DifferencingGuard()
        self.round_start = inf

    def on_report(self, peer: PeerId, report: LossReport, current_round: int) -> None:
        """Store a member's first report for a round that is still undecided."""
        first_round = current_round if self._undecided is None else self._undecided[0].round
        if first_round <= report.round <= current_round + _MAX_ROUNDS_AHEAD and self._context.takes_part(
            peer, report.round
        ):
            self._reports.setdefault(report.round, {}).setdefault(peer, report)
            self._late.discard(peer)

    def on_finished(self, peer: PeerId, rounds: int) -> None:
        """Record that a member has finished the run after the given number of rounds."""
        self._last_rounds[peer] = rounds

    def hold(self, event: Mixed, now: float) -> None:
        """Hold the end of a round back until `advance` has the reports of the previous round."""
        rules = self._context.rules
        wait_s = max(rules.min_deadline_s, rules.patience * (now - self.round_start))
        self._held, self.deadline = event, now + min(wait_s, rules.max_wait_s)
        self._latest_deadline = now + rules.max_wait_s

    def drop_held_round(self) -> None:
        """Discard the held round, because this peer has fallen behind and rejoins the run."""
        self._held = None
        self.deadline = None
        self._undecided = None
        self.round_start = inf
        self._record_absence()

    def _record_absence(self) -> None:
        """Count all further rounds as unscored, until this peer has decided on one."""
        self._context.history.unscored_rounds = (*self.rule.gaps, (self.rule.next_round, MAX_ROUND))

    def advance(self, now: float) -> tuple[list[Effect], Mixed | None]:
        """Decide on the previous round if its reports are complete or overdue, and then report the held round.

        Returns:
            The effects that send this peer's report, and the held round if it may now end. The last round of a run
            only ends once it has been decided too.
        """
        event, rule = self._held, self.rule
        if event is None or not self._decide(now):
            return [], None
        self._reports = {round: reports for round, reports in self._reports.items() if round >= event.round}
        view, me = self._context.view(event.round), self._context.me
        is_last = 0 < self._context.rules.exchange_rounds <= event.round + 1
        rule.has_converged = not is_last and (rule.has_converged or self._have_most_finished(event.round + 1, view))
        effects: list[Effect] = []
        if not rule.has_converged and event.candidate is not None and me in view.positions:
            seats = reporting_seats([member.seat for member in view.members])
            reporters = RoundView(tuple(member for member in view.members if member.seat in seats))
            self._undecided = event, reporters
            effects = self._report(event, view, reporters) if me in reporters.positions else []
            if is_last:
                self.hold(replace(event, candidate=None), now)
                return effects, self.advance(now)[1]
        self._held = None
        self.deadline = None
        self.round_start = now
        return effects, event

    def _report(self, event: Mixed, view: RoundView, reporters: RoundView) -> list[Effect]:
        """Send this peer's loss to the members. A notice reaches everyone, so it has no loss if anyone is excluded."""
        context = self._context
        receivers = [peer for peer in view.positions if peer != context.me and not context.withholds(peer)]
        is_withheld = context.is_large() and any(map(context.withholds, context.active_peers()))
        report = LossReport(event.round) if is_withheld else self._make_report(event, reporters)
        self._reports.setdefault(event.round, {})[context.me] = report
        body = msgspec.msgpack.encode(report)
        if context.is_large():
            self._post(LOSS_TOPICS[event.round % len(LOSS_TOPICS)], body)
        return [effect for peer in receivers for effect in context.send(peer, Extension(VALIDATION_LOSS, body))]

    def _decide(self, now: float) -> bool:
        """Record the last reported round in the stopping rule, and return False if its reports are still awaited."""
        if self._undecided is None:
            return True
        event, view = self._undecided
        round, own_loss = event.round, event.validation_loss
        assert event.candidate is not None  # other rounds are not reported
        reports = self._reports.get(round, {})
        ahead = {peer for later in self._reports if later > round for peer in self._reports[later]}
        missing = view.positions.keys() - reports.keys() - ahead - self._late - self._last_rounds.keys()
        if self.deadline is not None:
            self.deadline = max(self.deadline, min(self._context.working.busy_until(round), self._latest_deadline))
        if self.deadline is not None and now < self.deadline and any(map(self._context.reachable, missing)):
            return False
        self._late, self._undecided = self._late | missing, None
        local = {} if own_loss is None else {LOCAL: own_loss}
        if round == self._context.rules.timetable.final_exchange == self.rule.next_round + 1:
            self.rule.next_round = round  # no gap: with overlap, the last round is only scored in the final exchange
        self.rule.record(round, {**self._losses(round, reports, view), **local}, event.candidate)
        self._context.history.unscored_rounds = tuple(self.rule.gaps)
        if self._context.rules.secure and self.rule.best_round == round:
            self.best_average = event.vector if event.average is None else event.average
        return True

    def _have_most_finished(self, rounds: int, view: RoundView) -> bool:
        """Return whether most other members have stopped, so that a peer with other reports should not train on."""
        members = [peer for peer in view.positions if self._context.is_linked(peer)]
        others = {*members, *self._last_rounds} - {self._context.me}
        finished = sum(last_round <= rounds for last_round in self._last_rounds.values())
        return rounds > self.rule.patience and 2 * finished > len(others)

    def _make_report(self, event: Mixed, view: RoundView) -> LossReport:
        if event.validation_loss is None:  # a masked 0 would hide nobody's loss, and would look like an improvement
            return LossReport(event.round)
        value = round(max(-_MAX_LOSS, min(event.validation_loss, _MAX_LOSS)) * _SCALE)
        if not self._context.rules.secure:
            return LossReport(event.round, _to_bytes(value))
        assert self._exchange is not None  # secure aggregation requires it
        if len(view.members) <= MIN_SENDERS or not self._guard.record_if_safe(event.round, view.positions.keys()):
            return LossReport(event.round)
        spec = self._sum_spec(event.round, view)
        try:
            masking = derive_masking(spec, self._context.me, self._exchange)
        except ValueError:  # a member's key is malformed
            return LossReport(event.round)
        value += sum(map(int.from_bytes, masking.add_seeds)) - sum(map(int.from_bytes, masking.subtract_seeds))
        return LossReport(event.round, _to_bytes(value), spec.digest, len(view))

    def _sum_spec(self, round: int, view: RoundView) -> SecureSumSpec:
        senders = tuple(SecureSumSender(member.peer, member.exchange, 1.0) for member in view.members)
        return SecureSumSpec(self._network, "", round, VALIDATION_LOSS, senders)

    def _losses(self, round: int, reports: dict[PeerId, LossReport], view: RoundView) -> Losses:
        """Return the losses by peer or, with secure aggregation, their sum under the digest of the members."""
        reports = {peer: report for peer, report in reports.items() if report.loss and peer in view.positions}
        digest = self._sum_spec(round, view).digest if self._context.rules.secure else b""
        values = {peer: int.from_bytes(report.loss) for peer, report in reports.items() if report.sum == digest}
        if self._context.rules.secure:
            values = {view.digest: sum(values.values())} if len(values) == len(view.members) else {}
        return {key: ((value + _MODULUS // 2) % _MODULUS - _MODULUS // 2) / _SCALE for key, value in values.items()}


def _to_bytes(value: int) -> bytes:
    return (value % _MODULUS).to_bytes(LOSS_BYTES)
