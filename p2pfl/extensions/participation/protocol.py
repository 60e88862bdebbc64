"""Exchanges the members' counts of steps and averages, and warns once about each member that falls well short."""

from contextlib import suppress
from math import inf

import msgspec

from p2pfl.events import FELL_SHORT, Warned
from p2pfl.extensions.participation.record import (
    MAX_REPORTED_NEIGHBORS,
    Participation,
    ParticipationLog,
    TallyReport,
    describe_shortfalls,
    summarize,
)
from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.membership.table import distinct_names
from p2pfl.protocol.messages import Extension
from p2pfl.protocol.participant import Effect, Emit
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.tally import TrainingCounts
from p2pfl.types import PeerId

TALLY_REPORT = "participation"
_REPORT_INTERVAL_S = 10.0
_REPORT_GROWTH = 1.5  # short rounds are also reported whenever their number has grown by this factor
_ROUNDS_BEFORE_WARNING = 10  # before the end of a run, in which a member may still make up for a slow start


class ParticipationExchange(ProtocolExtension):
    """The protocol part of the participation record. It keeps `log` up to date."""

    def __init__(self, log: ParticipationLog, components: PeerComponents) -> None:
        self._log = log
        self._components = components
        self._lifecycle = components.lifecycle
        self._me = components.table.me.peer
        self._context: RoundContext | None = None
        self._progress = ("", 0)  # the peer's state and round at the last poll
        self._reported_at = -inf
        self._reported_rounds = 0
        self._warned_about: set[str] = set()
        components.lifecycle.count_rounds_in(log.own)

    def on_run_entered(self, context: RoundContext) -> None:
        if not context.rules.totals:
            self._context = context

    def on_message(self, peer: PeerId, kind: str, body: bytes) -> None:
        if kind != TALLY_REPORT:
            return
        member = self._components.table.get(peer)
        if member is not None and member.since is not None:
            with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                self._log.reports[peer] = msgspec.msgpack.decode(body, type=TallyReport)

    def poll(self, effects: list[Effect], now: float) -> list[Effect]:
        context = self._context
        state = self._lifecycle.state
        progress = (state, self._lifecycle.round)
        if context is None or progress == self._progress:
            return effects
        self._progress = progress
        self._record_names(context)
        rounds = self._log.own.training.rounds
        is_due = now >= self._reported_at + _REPORT_INTERVAL_S or rounds > _REPORT_GROWTH * self._reported_rounds
        if state == "running" and not is_due:
            return effects
        self._reported_at = now
        self._reported_rounds = rounds
        warnings = self._warn(context) if state == "left" or rounds >= _ROUNDS_BEFORE_WARNING else []
        return self._report(context) + warnings + effects  # the counts must precede the notice that ends the run

    def _record_names(self, context: RoundContext) -> None:
        """List all members of a small network, or else only this peer and its neighbors."""
        peers = {self._me, *self._log.own.averages, *self._log.reports}
        if not context.is_large() and self._lifecycle.state == "running":
            peers.update(context.view(self._lifecycle.round).positions)
        for member in filter(None, map(self._components.table.get, sorted(peers))):
            self._log.names[member.peer] = member.name

    def _report(self, context: RoundContext) -> list[Effect]:
        own = self._log.own
        training = TrainingCounts(own.training.rounds) if context.rules.hides_size else own.training
        effects: list[Effect] = []
        for peer in self._log.names:
            if not self._components.links.is_connected(peer) or context.withholds(peer):
                continue
            averages = own.averages
            if context.is_large() or len(averages) > MAX_REPORTED_NEIGHBORS:
                averages = {peer: averages[peer]} if peer in averages else {}
            body = msgspec.msgpack.encode(TallyReport(training, averages))
            effects += context.send(peer, Extension(TALLY_REPORT, body))
        return effects

    def _warn(self, context: RoundContext) -> list[Effect]:
        short = {
            name: entry
            for name, entry in self.entries().items()
            if entry["shortfall"] and name not in self._warned_about
        }
        if not short:
            return []
        self._warned_about.update(short)
        return [Emit(Warned(peer=self._me, text=describe_shortfalls(short, context), reason=FELL_SHORT))]

    def entries(self) -> dict[str, Participation]:
        """Return the participation of each member by name."""
        prepared = self._components.lobby.prepared
        hides_steps = prepared is None or prepared.rules.hides_size
        entries = summarize(self._log, self._me, hides_steps=hides_steps, expects_presence=self._expects_presence())
        names = distinct_names(self._log.names)
        return {names[peer]: entries[peer] for peer in sorted(entries, key=names.__getitem__)}

    def _expects_presence(self) -> bool:
        """Return whether a small run with a common model has ended. In other runs, members come and go by design."""
        context = self._context
        running = self._components.lobby.running
        if context is None or running is None or context.rules.is_open_ended or context.is_large():
            return False
        return bool(running.agreement) and self._lifecycle.has_reached_end and self._lifecycle.state == "left"
