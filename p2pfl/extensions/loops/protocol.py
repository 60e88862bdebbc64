"""Exchanges the notices of users' loops, and keeps a loop's roster up to date."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import replace as replace_fields

import msgspec
from msgspec.structs import replace

from p2pfl.events import Warned
from p2pfl.extensions.loops.arrivals import Arrivals
from p2pfl.extensions.loops.lengths import LengthMonitor, find_lost_site
from p2pfl.extensions.loops.weights import describe_weights, warn_of_equal_weights
from p2pfl.printable import format_names
from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.loop_roster import LoopNotice, LoopRoster
from p2pfl.protocol.membership.notices import LOOP_TOPIC
from p2pfl.protocol.membership.table import display_names
from p2pfl.protocol.messages import MAX_MESH_MEMBERS, MemberRecord, ModelReady
from p2pfl.protocol.participant import Effect, Emit
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.types import JSON, PeerId

_MIN_SWITCHING_MEMBERS = 4  # a smaller ring is complete
_MAX_NAMES = 12


class LoopExchange(ProtocolExtension):
    """The protocol part of a user's loop."""

    def __init__(self, roster: LoopRoster, components: PeerComponents) -> None:
        self._roster = roster
        self._components = components
        self._me = components.table.me.peer
        self._arrivals = Arrivals(components, roster)
        self._lengths = LengthMonitor(self._me)
        self._context: RoundContext | None = None
        self._run = ""
        self._notices: dict[PeerId, LoopNotice] = {}  # they stay when their authors depart
        self._participants: dict[PeerId, MemberRecord] = {}
        self._effects: list[Effect] = []
        self._posted: LoopNotice | None = None
        self._round = -1
        self._has_news = False
        self._has_warned_of_weights = False
        components.notices.subscribe(LOOP_TOPIC, self._on_notice)
        components.table.observers.append(self._on_member_changed)
        components.separation.avoid_runs(roster.completed_runs, roster.own.experiment)

    def on_model_built(self, prepared: Prepared) -> Prepared:
        prepared = replace_fields(prepared, rules=replace_fields(prepared.rules, uses_complete=self._uses_complete))
        if prepared.rules.sample_weights is not None:
            return prepared
        return replace_fields(prepared, count_examples=lambda: self._roster.own.weight)

    def _uses_complete(self, members: Collection[PeerId], round: int) -> bool:
        """Return whether the members of a round replace the default topology, so that each average includes all.

        A loop prepares within its first round, so the switch follows that round. If a notice is late, a member uses
        another topology than the others for one round, and they stop waiting for it once it offers its next model.
        """
        if not (self._roster.has_default_topology and _MIN_SWITCHING_MEMBERS <= len(members) <= MAX_MESH_MEMBERS):
            return False
        notices = [self._roster.own if peer == self._me else self._notices.get(peer, LoopNotice()) for peer in members]
        is_prepared = any((notice.weighting or notice.epoch) and notice.first_round < round for notice in notices)
        return is_prepared and all(notice.allows_complete for notice in notices)

    def describe_model(self, ready: ModelReady, prepared: Prepared) -> ModelReady:
        if not self._roster.shares_init:
            return ready
        return replace(ready, init=prepared.init, frozen=prepared.frozen.digest, buffers=prepared.frozen.buffers)

    def on_run_entered(self, context: RoundContext) -> None:
        running = self._components.lobby.running
        assert running is not None  # the peer enters it
        if self._context is None:
            self._run = running.id
            self._effects += map(Emit, self._arrivals.describe_start(context.prepared, running))
        self._context = context

    def _on_notice(self, author: PeerId, body: bytes, now: float) -> list[Effect]:
        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            self._notices[author] = msgspec.msgpack.decode(body, type=LoopNotice)
            self._has_news = True
        return []

    def _on_member_changed(self, old: MemberRecord | None, new: MemberRecord | None) -> None:
        self._has_news = True
        if new is not None and new.since is not None:
            self._participants[new.peer] = new

    def poll(self, effects: list[Effect], now: float) -> list[Effect]:
        components = self._components
        if components.lifecycle.state == "left":
            return effects
        own = self._own_notice()
        has_news = self._has_news or own != self._posted
        self._has_news = False
        if has_news:
            self._posted = own
            components.notices.post(LOOP_TOPIC, msgspec.msgpack.encode(own))
        if self._context is not None and components.lifecycle.state == "running":
            self._record_average(self._context)
            self._context.history.idle_rounds = self._roster.idle_rounds
            if has_news or self._round != components.lifecycle.round:
                self._update_roster(self._context, own)
                self._warn_of_equal_weights()
        else:
            self.waiting_reason = ""
        if has_news and self._context is not None:
            self._effects += map(Emit, self._arrivals.describe_changes(own, self._current_notices()))
            notices = self._notices_by_name()
            self._effects += map(Emit, self._lengths.describe(notices, own))
            if not self._roster.is_robust:
                self._roster.lost_site = find_lost_site(notices, own)
        if has_news and not components.table.is_large:  # a finished loop waits for a notice in every round
            self._effects += components.gossip.flush()
        effects = effects + self._effects
        self._effects = []
        return effects

    def _warn_of_equal_weights(self) -> None:
        if self._has_warned_of_weights or self._round < 1:  # the notices of the first round have arrived by then
            return
        asks_adaptive = self._roster.chosen_weighting == "adaptive"
        notices = self._notices_by_name()
        for peer, name in display_names(self._participants.values()).items():
            if self._has_taken_part(peer):  # a member that is not a loop has no notice
                notices.setdefault(name, LoopNotice())
        if text := warn_of_equal_weights(notices, self._roster.unweighted_reason, asks_adaptive=asks_adaptive):
            self._has_warned_of_weights = True
            self._effects.append(Emit(Warned(peer=self._me, text=text)))

    def _has_taken_part(self, peer: PeerId) -> bool:
        """Return whether a present member has been in the run for a whole round."""
        member = self._components.table.get(peer)
        if member is None or member.state != "member" or member.since is None:
            return False
        return member.since < self._round

    def describe_weights(self, missing: Collection[str]) -> JSON:
        """Return the run's rule for weighting, and the last weight of each member that has taken part."""
        return describe_weights(self._notices_by_name(), missing)

    def _own_notice(self) -> LoopNotice:
        diverged_round = max(
            self._roster.own.diverged_round, self._context.history.diverged_round if self._context else 0
        )
        own = replace(self._roster.own, run=self._run, diverged_round=diverged_round)
        is_awaited = own.is_finished or any(notice.is_finished for notice in self._notices.values())
        return own if is_awaited else replace(own, trained=0.0)

    def _current_notices(self) -> dict[PeerId, LoopNotice]:
        """Return the notices whose authors have neither departed nor restarted since."""
        authors = self._components.notices.bodies(LOOP_TOPIC)
        return {peer: notice for peer, notice in self._notices.items() if peer in authors}

    def _notices_by_name(self) -> dict[str, LoopNotice]:
        """Return the last notice of each member that has taken part, including this one."""
        current = self._current_notices()
        # A loop that has departed before it began to train would remain undecided for good.
        notices = {peer: notice for peer, notice in self._notices.items() if peer in current or not notice.may_prepare}
        notices[self._me] = self._own_notice()
        if self._roster.mean_request is not None:  # the loops may stop together, long before their plans end
            notices = {peer: replace(notice, planned=0.0) for peer, notice in notices.items()}
        names = display_names(self._participants.values())
        return {name: notices[peer] for peer, name in names.items() if peer in notices}

    def _record_average(self, context: RoundContext) -> None:
        latest = self._components.lifecycle.final_model
        if latest is not None:
            self._roster.latest_average = latest.vector
            if not context.history.rounds_alone:
                self._roster.last_shared = latest.vector

    def _update_roster(self, context: RoundContext, own: LoopNotice) -> None:
        components = self._components
        self._round = components.lifecycle.round
        view = components.table.view(self._round)
        notices = self._current_notices()
        others = {peer: notices[peer] for peer in view.positions if peer in notices}
        self._roster.others = tuple(others.values())
        present = [member.peer for member in components.table if member.state == "member" and member.peer != self._me]
        self._roster.has_all_notices = all(peer in others for peer in present if peer in view.positions)
        self._roster.is_complete = len(context.history.senders(context.history.round)) + 1 >= len(view)
        self._roster.has_switched = self._uses_complete(view.positions, self._round)
        self._roster.wake_loop()
        if not own.is_distinct:
            return
        training = [components.table.display_name(peer) for peer, notice in others.items() if not notice.is_finished]
        self.waiting_reason = f"waiting for {format_names(training, _MAX_NAMES)} to finish training" if training else ""
        # Only on the complete graph do all members have the same sum, so that an earlier one reveals nothing new.
        context.history.is_indispensable = context.rules.secure and self._roster.is_complete

    def find_missing(self, round: int, contributors: Collection[str]) -> Iterator[tuple[str, LoopNotice]]:
        """Yield the name and the last notice of each member whose training is not in the average of a round."""
        notices = {**self._notices, self._me: self._own_notice()}
        # A secure sum lists only one neighborhood, and the list of a large network may be cut off.
        is_secure = self._context is not None and self._context.rules.secure
        is_list_partial = is_secure or self._components.table.is_large
        for peer, name in display_names(self._participants.values()).items():
            notice = notices.get(peer, LoopNotice())
            has_shared = (self._participants[peer].since or 0) < round <= notice.shared
            is_included = name in contributors or (is_list_partial and has_shared)
            if not is_included or 0 < notice.diverged_round == round:
                yield name, notice
