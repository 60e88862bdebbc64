"""Reports this peer's progress within a round to the members, and records their reports in `WorkingMembers`."""

from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from math import inf

import msgspec

from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.messages import Extension
from p2pfl.protocol.messages.fields import Count
from p2pfl.protocol.participant import Effect
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.protocol.rounds.working_members import REPORT_INTERVAL_S
from p2pfl.types import PeerId

WORK_REPORT = "working"
_FIRST_PAUSE_S = 60.0  # time allowed for a step or an evaluation whose usual duration is not known yet
_PAUSE_FACTOR = 3
_REMEMBERED_ROUNDS = 3


class WorkReport(msgspec.Struct, frozen=True, array_like=True):
    """A member's claim that it is computing, or else downloading, in a round. It has no number of steps."""

    round: Count
    is_computing: bool


class HangDetector:
    """Distinguishes a slow computation from one that hangs, by the pauses between its steps in recent rounds."""

    def __init__(self) -> None:
        self._pauses_s: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=_REMEMBERED_ROUNDS))  # by task
        self._task = ""
        self._step_count = 0
        self._advanced_at = 0.0
        self._longest_pause_s = 0.0  # in the current task

    def observe(self, task: str, step_count: int, now: float) -> None:
        """Record the current task, which is empty between computations, and a number that grows with each step."""
        if (task, step_count) == (self._task, self._step_count):
            return
        # Steps are only sampled, so a pause may seem one interval longer than it was.
        self._longest_pause_s = max(self._longest_pause_s, now - self._advanced_at - REPORT_INTERVAL_S)
        if task != self._task:
            self._pauses_s[self._task].append(self._longest_pause_s)
            self._longest_pause_s = 0.0
        self._task = task
        self._step_count = step_count
        self._advanced_at = now

    def is_advancing(self, now: float) -> bool:
        """Return whether a task is running, and its last step is recent enough."""
        if not self._task:
            return False
        earlier_s = self._pauses_s[self._task]
        allowed_s = _PAUSE_FACTOR * max(self._longest_pause_s, *earlier_s) if earlier_s else _FIRST_PAUSE_S
        return now - self._advanced_at <= REPORT_INTERVAL_S + allowed_s


class WorkReports(ProtocolExtension):
    """The protocol part of the pacing. `step_count` returns a number that grows with each training step."""

    def __init__(self, step_count: Callable[[], int], components: PeerComponents) -> None:
        self._step_count = step_count
        self._components = components
        self._context: RoundContext | None = None  # None unless the run has a common model
        self._hangs = HangDetector()
        self._received: dict[PeerId, WorkReport] = {}
        self._reported_at = -inf
        self._refresh_at = -inf

    def on_run_entered(self, context: RoundContext) -> None:
        running = self._components.lobby.running
        if running is not None and running.agreement:
            self._context = context

    def on_message(self, peer: PeerId, kind: str, body: bytes) -> None:
        if kind == WORK_REPORT and self._context is not None:
            with suppress(msgspec.DecodeError, RecursionError):
                self._received[peer] = msgspec.msgpack.decode(body, type=WorkReport)

    def poll(self, effects: list[Effect], now: float) -> list[Effect]:
        context = self._context
        rounds = self._components.lifecycle.rounds
        if context is None or not isinstance(rounds, SynchronousRound):
            return effects
        for peer, report in self._received.items():
            if context.takes_part(peer, rounds.round):
                context.working.record_report(peer, report.round, report.is_computing, now)
        self._received.clear()
        if now >= self._refresh_at:
            self._refresh_at = now + REPORT_INTERVAL_S
            context.working.discard_expired(now)
            context.working.is_enabled = self._do_all_members_wait(context, rounds.round)
            self.deadline = self._refresh_at if context.working.is_enabled else None
        if not context.working.is_enabled or self._components.lifecycle.state != "running":
            return effects
        return effects + self._report(context, rounds, now)

    def _do_all_members_wait(self, context: RoundContext, round: int) -> bool:
        return context.rules.may_wait_for_progress(len(context.view(round).positions))

    def _report(self, context: RoundContext, rounds: SynchronousRound, now: float) -> list[Effect]:
        is_under_review = self._components.lifecycle.attached.review is not None
        task = "" if is_under_review else rounds.computation
        self._hangs.observe(task, self._step_count(), now)
        if now < self._reported_at + REPORT_INTERVAL_S:
            return []
        is_working = self._hangs.is_advancing(now) if task else rounds.is_downloading
        if not is_working:
            return []
        self._reported_at = now
        message = Extension(WORK_REPORT, msgspec.msgpack.encode(WorkReport(rounds.round, is_computing=bool(task))))
        return [effect for peer in context.view(rounds.round).positions for effect in context.send(peer, message)]
