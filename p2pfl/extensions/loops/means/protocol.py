"""Answers a loop's requests for means, and tells the other sites where the loop is."""

import numpy as np

from p2pfl.errors import NetworkError, P2pflError, UsageError
from p2pfl.events import Warned
from p2pfl.extensions.agreement.consensus.notices import MAX_VOTERS, Tag, split_tags
from p2pfl.extensions.loops.means.board import MeanBoard, MeanCall, MeanStatus, MeanTotals
from p2pfl.extensions.loops.means.matching import check_preparation, name_sites
from p2pfl.extensions.loops.means.open_call import MeanRules, OpenCall, Release
from p2pfl.extensions.loops.means.sums import FLOAT
from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.loop_roster import LoopRoster
from p2pfl.protocol.mean_request import MeanPlace, MeanRequest
from p2pfl.protocol.messages import MAX_ROUND
from p2pfl.protocol.participant import Effect, Emit
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.rounds.context import RoundContext

_LATE_ERROR = (
    "this site has joined the run after its start, so it cannot take part in mean(). Set min_peers to the number of "
    "sites, and start all of them again."
)
_OUT_OF_STEP_ERROR = (
    "this site has lost contact with the others and has missed rounds, so its calls of mean() no longer match theirs. "
    "Start all sites again."
)


class MeanExchange(ProtocolExtension):
    """The protocol part of `LoopPeer.mean`. After an error, the peer must leave the run.

    Attributes:
        decision: The totals of the latest call that has succeeded.
    """

    _rules: MeanRules  # set when the peer enters a run

    def __init__(self, roster: LoopRoster, release: Release, components: PeerComponents) -> None:
        self._roster = roster
        self._release = release
        self._components = components
        self._board = MeanBoard(components)
        self._run = ""
        self._round = 0  # the latest one that the peer has been in
        self._absence: P2pflError | None = None  # why this site takes no part
        self._call: MeanCall | None = None
        self._place: MeanPlace | None = None
        self._open: OpenCall | None = None
        self._reported: set[Tag] = set()
        self.decision: MeanTotals | None = None

    def on_run_entered(self, context: RoundContext) -> None:
        if self._board.first_round is not None:
            return
        components = self._components
        running = components.lobby.running
        assert running is not None  # the peer enters it
        self._run = running.id
        self._round = running.start
        self._board.start(running.start)
        size = running.size or len(self._board.sites)
        exchange = components.config.exchange if context.rules.secure else None
        assert exchange is not None or not context.rules.secure
        network = components.config.member.network
        self._rules = MeanRules(network, size, context.rules.max_wait_s, exchange, self._release)
        if size > MAX_VOTERS:
            self._absence = UsageError(f"mean() supports up to {MAX_VOTERS} sites, but the run has {size}.")

    def poll(self, effects: list[Effect], now: float) -> list[Effect]:
        if self._components.lifecycle.state == "left":
            return effects
        self._follow_rounds()
        request = self._roster.mean_request
        if request is not None and not request.is_answered:
            effects = effects + self._serve(request, now)
        self._post_status()
        self.deadline = None if self._open is None else self._open.deadline
        return effects + self._board.flush()

    def _follow_rounds(self) -> None:
        """Notice if this site has missed the run's first round, or a later one."""
        lifecycle = self._components.lifecycle
        if self._absence is not None:
            return
        if self._board.me in self._board.sites:
            has_rejoined = self._components.table.me.since != self._board.first_round
            if has_rejoined or lifecycle.round > self._round + 1:
                self._absence = NetworkError(_OUT_OF_STEP_ERROR)
            self._round = lifecycle.round
        elif lifecycle.state == "running":
            self._absence = UsageError(_LATE_ERROR)

    def _post_status(self) -> None:
        own = self._roster.own
        trained = float(MAX_ROUND) if own.is_finished else own.trained
        is_awaited = self._board.most_calls > (0 if self._call is None else self._call.number)
        status = MeanStatus(self._call, trained if is_awaited else 0.0, self._absence is None, self._place)
        if status != self._board.own.status:
            self._board.post(status)

    def _serve(self, request: MeanRequest, now: float) -> list[Effect]:
        effects: list[Effect] = []
        try:
            effects = self._advance(request, now)
        except P2pflError as error:
            request.error = error
        if request.is_answered:
            self._open = None
            self._roster.wake_loop()
        return effects

    def _advance(self, request: MeanRequest, now: float) -> list[Effect]:
        if self._absence is not None:
            raise self._absence
        if self._open is None:
            number = 1 if self._call is None else self._call.number + 1
            self._call = MeanCall(self._run, number, request.round, request.layout)
            is_known_as_empty = not request.sums[-1] and self._rules.exchange is None  # secure sums hide the weight
            self._place = None if is_known_as_empty else self._roster.mean_place
            self._open = OpenCall(self._board, self._rules, self._call, request.sums, now)
            self._post_status()
        effects: list[Effect] = []
        if self._board.has_news or now >= self._open.deadline:
            effects = self._open.advance(now)
            self._board.has_news = False
        if self._open.totals is not None:
            self.decision = self._open.totals
            effects += self._report_missing(self.decision)
            request.totals = np.frombuffer(self.decision.numbers, FLOAT)
        elif not self._open.has_senders:
            check_preparation(self._roster)
        return effects

    def _report_missing(self, totals: MeanTotals) -> list[Effect]:
        """Warn of the sites that a mean lacks, unless the previous one has lacked them too."""
        missing = self._board.sites.keys() - split_tags(totals.contributors)
        is_new = not missing <= self._reported
        self._reported = missing
        if not is_new:
            return []
        text = (
            f"the mean in round {totals.call.round + 1} leaves out {name_sites(self._board, missing)}, which had "
            f"failed, left, or not called mean() within {self._rules.wait_s:g} s. Check the output there."
        )
        return [Emit(Warned(peer=self._board.own.record.peer, text=text))]
