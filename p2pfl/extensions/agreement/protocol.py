"""Attaches the agreement on a common model to a peer: sets it up at the start, pauses the run, and delays the end."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import msgspec

from p2pfl.events import Started
from p2pfl.extensions.agreement.comparison import HashComparison
from p2pfl.extensions.agreement.consensus.board import Board
from p2pfl.extensions.agreement.consensus.notices import (
    STATUS_TOPIC,
    State,
    Status,
    decode,
)
from p2pfl.extensions.agreement.consensus.timing import LONG_AGO, NEVER
from p2pfl.extensions.agreement.runs.config import AgreementConfig
from p2pfl.extensions.agreement.runs.handover import END
from p2pfl.extensions.agreement.runs.identity import RunIdentity
from p2pfl.extensions.agreement.runs.records import CheckpointedRun, Lineage, RunEnd
from p2pfl.extensions.agreement.runs.setup import SETTING, RunSetup
from p2pfl.extensions.agreement.stages.transfers import MODEL_ORIGIN, MODEL_REQUEST
from p2pfl.protocol.extension.hooks import ProtocolExtension, RoundDecision, TransferStep
from p2pfl.protocol.messages import Extension, ModelReady, RunDescriptor
from p2pfl.protocol.participant import Effect, Emit, TrainRound
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.model_history import ModelHistory, RoundModel
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector

if TYPE_CHECKING:
    from p2pfl.extensions.agreement.consensus.quorum import Quorum
    from p2pfl.extensions.agreement.ending import Ending

_POLL_S = 0.5  # for timeouts and suspicions
_LARGE_NETWORK_INTERVAL_S = 0.05  # minimum time between two updates, each of which visits every member
_MAX_ROUNDS_ALONE = 2  # after these, a peer waits to learn whether it or its neighbors are cut off


@dataclass
class _StandingInputs:
    """The values from which a peer's standing was derived."""

    peer_state: str
    running: RunDescriptor | None
    agreed_state: State | None


class Agreement(ProtocolExtension):
    """An extension that ends a run with a common model, or else compares the members' models.

    Attributes:
        identity: Which run the peer belongs to, also across restarts.
        ending: The agreement, once the peer is in a run with a common model.
        comparison: The comparison, once the peer has finished another run.
    """

    def __init__(self, config: AgreementConfig, components: PeerComponents) -> None:
        self._config = config
        self._components = components
        self._lifecycle = components.lifecycle
        self._board = Board(components, self._schedule_update)
        self._context: RoundContext | None = None
        self._last_update_at = LONG_AGO
        self._last_poll_at = LONG_AGO
        self._next_update_at = NEVER
        self._standing_inputs: _StandingInputs | None = None
        self._needed_links: list[PeerId] = []
        self.identity = RunIdentity(config, components)
        self._setup = RunSetup(config, components, self.identity)
        self.me = components.table.me.peer
        self.signer = components.config.member.identity
        self.quorum: Quorum | None = None
        self.ending: Ending | None = None
        self.comparison: HashComparison | None = None

    @property
    def saved_round(self) -> int:
        """The round that the weights of this peer's final model are from, or 0 if it has no final model."""
        if self._context is None:
            return 0
        final = self._lifecycle.final_model
        return 0 if final is None else final.round

    @property
    def end(self) -> RunEnd | None:
        """The end of the peer's run with a common model, if the peer knows it."""
        current = self.ending or self.identity.resumption
        return None if current is None else current.end

    @property
    def has_result(self) -> bool:
        """Whether the peer has the agreed model, in memory or in the folder that it has resumed."""
        resumption = self.identity.resumption
        return self.final_model() is not None or (resumption is not None and resumption.has_obtained_result)

    @property
    def problem(self) -> str:
        """Why the peer has given up on the common model, or an empty string."""
        current = self.ending or self.identity.resumption
        return "" if current is None else current.problem

    @property
    def is_optional(self) -> bool:
        """Whether the peer's run has a common model only by default."""
        if self.ending is not None:
            return self.ending.is_optional
        return self._config.resumed is not None and self._config.is_optional(self._config.resumed.run.state)

    @property
    def lineage(self) -> Lineage:
        """The run that the peer's model is from."""
        return self.identity.tracker.lineage if self.end is None else self.end.lineage

    @property
    def discarded_rounds(self) -> int:
        """The number of rounds that this peer has trained, but whose training is missing from its final model."""
        if self._context is None:
            return 0
        history = self._context.history
        result = self.final_model()
        if result is None or self._context.rules.is_open_ended:  # a loop reports its last rounds itself
            return history.discarded_rounds
        rounds_after_result = history.count_rounds_after(result.round)
        uses_early_stopping = self._context.rules.stop_after > 0
        if uses_early_stopping:  # it drops the rounds after the best one on purpose, so only those trained alone count
            if len(self.identity.participants()) == 1:  # the only member has missed no average
                return history.discarded_rounds
            return history.discarded_rounds + min(rounds_after_result, history.rounds_alone)
        return history.discarded_rounds + rounds_after_result

    def describe_for_checkpoint(self) -> tuple[CheckpointedRun, Vector | None]:
        """Return the run's part of a checkpoint, and the average of the last secure sum if there is one."""
        if self._agreed_state is None or self._context is None:
            return CheckpointedRun(self.lineage), None
        history = self._context.history
        run = CheckpointedRun(
            self.lineage,
            self._agreed_state,
            self.identity.participants(),
            partial_sums=tuple(history.partial_sums),
            private_sum=history.private_sum,
            sums=history.group_sums(),
            planned_rounds=self._context.rules.rounds,
        )
        last = history.last_complete_sum
        if last is None:
            return run, None
        run = msgspec.structs.replace(run, senders=history.senders(last.round), sum_round=last.round)
        return run, last.vector

    def _restore_sums(self, history: ModelHistory) -> None:
        """Add the secure sums from before a restart to `history`. They decide whether a model may become the result."""
        folder = self._config.resumed
        prepared = self._components.lobby.prepared
        if folder is None or prepared is None:
            return
        stored = folder.run
        is_same_run = self.lineage.includes(stored.lineage.id)
        if not is_same_run:
            return
        history.partial_sums += stored.partial_sums
        history.private_sum = stored.private_sum
        history.restore_origins(stored.sums_by_round())
        stored_average = prepared.secure_average  # loaded from the checkpoint together with the model
        if stored.senders and stored_average is not None:
            history.restore_sum(RoundModel(stored_average, stored.sum_round), stored.senders)

    def record_ends(self) -> None:
        """Write to disk which runs have ended. This blocks, so the driver calls it once the peer has left."""
        sender = self.identity.result_sender  # keeps the results for members that have missed the end of a run
        if self.end is not None:
            result = self.final_model()
            sender.add(self.end, None if result is None else result.vector)
        elif self._has_ended_without_agreement() and self.lineage.id:
            self._config.memory.save_end(self.lineage.id, None)
        sender.store()

    def _has_ended_without_agreement(self) -> bool:
        """Return whether this peer's run has no common model, and has ended for all of its members."""
        if self.ending is not None or self._context is None:
            return False
        if self._context.rules.is_open_ended:  # each member decides when it finishes, so others may still train
            return False
        return self._lifecycle.has_reached_end

    def _schedule_update(self) -> None:
        """Schedule an update of the agreement as soon as the minimum interval between updates allows."""
        if self._context is not None:
            self._next_update_at = max(self._last_update_at + _LARGE_NETWORK_INTERVAL_S, self._last_poll_at)

    # The start

    @property
    def delays_start(self) -> bool:  # type: ignore[override]  # the lobby only reads it
        return self.identity.delays_start

    def on_model_built(self, prepared: Prepared) -> Prepared | None:
        """Note whether the recipe implies a common model, and start from a result that this peer has fetched."""
        self._setup.recipe_implies_common_model |= prepared.rules.common_model
        return self.identity.with_missed_result(prepared)

    def describe_model(self, ready: ModelReady, prepared: Prepared) -> ModelReady:
        """Add to the lobby announcement that this peer can vote, its `common_model`, and the run that it resumes."""
        ready = msgspec.structs.replace(ready, votes=True, common_model=self._config.requested)
        return self.identity.describe_model(ready)

    def describe_run(self, running: RunDescriptor, members: Mapping[PeerId, ModelReady]) -> RunDescriptor:
        return self._setup.describe_run(running, members)

    def before_entering(self, members: Sequence[PeerId] | None) -> tuple[list[Effect], bool]:
        """Return the effects, and whether to enter the run. The peer fails if its `common_model` contradicts it."""
        if error := self._setup.find_conflict():
            return self._lifecycle.fail(error, "run differs"), False
        return [], True

    def on_run_entered(self, context: RoundContext) -> None:
        """On the first entry, adopt the run's ID, and start the agreement if the run has a common model."""
        running = self._components.lobby.running
        has_entered_before = self._context is not None
        only_sums_statistics = context.rules.totals
        if has_entered_before or running is None or only_sums_statistics:
            return
        self._context = context
        self.identity.enter(running)
        self._restore_sums(context.history)
        if (state := decode(running.agreement, State)) is not None:
            self._join_agreement(state)

    def _join_agreement(self, state: State) -> None:
        """Take part in the agreement with this state. An earlier one is abandoned, which Paxos treats as a crash."""
        # Imported here, so that only runs with a common model load the agreement.
        from p2pfl.extensions.agreement.consensus.quorum import Quorum
        from p2pfl.extensions.agreement.ending import Ending

        context = self._context
        config = self._config
        components = self._components
        assert context is not None
        if context.rules.exchange == "pairs":  # asynchronous pairwise averaging has no common rounds
            return
        self.quorum = self.quorum or Quorum(components, context.rules)
        self.identity.tracker.merge_into(state.run, state.size)  # the agreement may be that of another run
        self.ending = Ending(state, config, components, context, self._board, self.quorum, self.identity)
        self.reviews_rounds = True  # enables the hook `review_round`
        self._schedule_update()

    def _merge_runs(self) -> None:
        """Continue in the larger run if two with the same recipe have met, unless this one has its result."""
        own = self._agreed_state
        if own is None or own.record is not None:  # an agreed result is final
            return
        target = self._merge_target(own)
        if target is not None:
            self._join_agreement(target)

    def _merge_target(self, own: State) -> State | None:
        """Return the state of the agreement that should replace this peer's `own`, or None if there is none."""
        announced_end = self.identity.result_receiver.end
        if announced_end is not None:
            has_merged_without_this_peer = announced_end.state.run != own.run
            return announced_end.state if has_merged_without_this_peer else None
        candidates = self._merge_candidates(own)
        larger = [state for state in candidates if _merge_rank(state) > _merge_rank(own)]
        return max(larger, key=_merge_rank, default=None)

    def _merge_candidates(self, own: State) -> list[State]:
        """Return the published states of other runs that this peer's run could merge into."""
        others = [state for state in self._board.states.values() if state.run != own.run]
        larger = self.identity.tracker.larger_run() if others else None
        if larger is None:
            return []
        return [state for state in others if state.run == larger.id]

    # During the run

    def review_round(self, now: float) -> tuple[list[Effect], RoundDecision]:
        """Pause this peer after a round while too few members are present, or while it may be cut off from them."""
        assert self.ending is not None  # this hook is only enabled in a run with a common model
        assert self.quorum is not None
        assert self._context is not None
        if self._context.rules.is_open_ended or self.quorum.has_given_up:  # a user's own loop never pauses
            return [], "continue"
        state = self.ending.voter.state
        is_alone = self._context.history.rounds_alone >= _MAX_ROUNDS_ALONE
        may_be_cut_off = is_alone and self.quorum.is_any_voter_unresponsive(state, now)
        lacks_members = not self.quorum.is_majority_present(state, now) or self.quorum.lacks_senders(now)
        if may_be_cut_off or lacks_members:
            return [], "wait"
        return [], "continue"

    def on_woken(self, suspended_s: float, now: float) -> None:
        """Publish a new standing after a suspension, during which the run may have ended."""
        self.identity.tracker.record_sleep(suspended_s, now)
        self.identity.publish_membership(self._agreed_state, self._has_majority(now), now)

    def on_member_finished(self, peer: PeerId, rounds: int) -> None:
        if self.ending is not None:
            self.ending.remove_from_topology(peer, rounds)

    def on_disconnected(self, peer: PeerId) -> None:
        if self.quorum is not None:
            self.quorum.on_disconnected(peer)

    def on_message(self, peer: PeerId, kind: str, body: bytes) -> None:
        """Pass the announcement of a run's end to the handover, and messages about final models to the transfers."""
        link = self._components.links.active_link(peer)
        links_with_stated_run = self._components.separation.contacts
        if kind == END and link is not None and link in links_with_stated_run:
            self.identity.on_message(link, Extension(kind, body))
        if self.ending is not None and kind in (MODEL_REQUEST, MODEL_ORIGIN):
            self.ending.transfers.on_message(peer, kind, body)

    def on_transfer(self, peer: PeerId, step: TransferStep) -> None:
        self.identity.result_receiver.on_transfer(step)
        if self.ending is not None:
            self.ending.transfers.on_transfer(peer, step)

    def needed_links(self) -> Iterable[PeerId]:
        return self._needed_links

    def final_model(self) -> RoundModel | None:
        """Return the agreed model, if this peer has it."""
        current = self.ending or self.identity.resumption
        return None if current is None else current.result

    def delays_end(self) -> bool:
        """Return whether the agreement, or the comparison that follows a run without one, is still in progress."""
        if self.ending is not None:
            return not self.ending.is_over
        if self._lifecycle.state != "finished" or self._context is None:
            return False
        return self.comparison is None or not self.comparison.is_over

    @property
    def _agreed_state(self) -> State | None:
        return None if self.ending is None else self.ending.voter.state

    def _has_majority(self, now: float) -> bool:
        """Return whether a majority of the voters is present. True for a run without voters."""
        if self._agreed_state is None or self.quorum is None:
            return True
        return self.quorum.is_majority_present(self._agreed_state, now)

    def poll(self, effects: list[Effect], now: float) -> list[Effect]:
        """Advance the agreement and the handover after an event. Once the result is agreed, no round is trained."""
        if self._lifecycle.state == "left":
            return effects
        self._last_poll_at = now
        was_delaying = self.delays_end()
        own_effects = self._update_agreement(now) + self._update_identity(now) + self._poll_handover()
        adjusted = self._adjust_effects(effects + own_effects)
        self.deadline = self._next_poll_time(now)
        return adjusted + self._leave_if_over(was_delaying, now)

    def _poll_handover(self) -> list[Effect]:
        """Advance the transfers of a finished run's result to or from a peer that has missed the end of that run."""
        identity = self.identity
        is_resuming_or_meeting_other_run = identity.needs_timer
        if is_resuming_or_meeting_other_run or identity.result_sender.is_busy:
            return identity.result_sender.poll() + identity.result_receiver.poll()
        return []

    def _adjust_effects(self, effects: list[Effect]) -> list[Effect]:
        """Report `common_model` in a run with an agreement, and drop further training once the result is agreed."""
        has_agreement = self.ending is not None
        is_result_agreed = self.end is not None
        if has_agreement:
            effects = [_with_common_model_setting(effect) for effect in effects]
        if is_result_agreed:
            return [effect for effect in effects if not isinstance(effect, TrainRound)]
        return effects

    def _next_poll_time(self, now: float) -> float | None:
        """Return when `poll` must run even if no event arrives, or None if no update is scheduled."""
        due_at = self._next_update_at
        if self.identity.needs_timer:
            due_at = min(due_at, self.identity.next_update_at)
        return None if due_at == NEVER else max(now, due_at)

    def _leave_if_over(self, was_delaying: bool, now: float) -> list[Effect]:
        """Leave if this peer has given up or a resumed run needs nothing more. Finish if the delay has just ended.

        Args:
            was_delaying: What `delays_end` returned before the current event.
        """
        resumption = self.identity.resumption
        if self._lifecycle.state == "left":
            return []
        ends_with_own_model = self.ending is not None and self.ending.is_optional
        if self.problem and not ends_with_own_model:
            return self._lifecycle.leave("stopped")
        if resumption is not None and resumption.is_over:
            return self._lifecycle.leave("rounds")  # the reason for a normal end: all rounds are done
        if was_delaying and not self.delays_end():
            return self._lifecycle.finish(now)
        return []

    def _update_identity(self, now: float) -> list[Effect]:
        """Update what this peer announces about its run (its standing) and `waiting_reason`, if outdated or due."""
        identity = self.identity
        running = self._components.lobby.running
        inputs = _StandingInputs(self._lifecycle.state, running, self._agreed_state)
        is_due = now >= identity.next_update_at or identity.resumption is not None
        if inputs == self._standing_inputs and not is_due:
            return []
        self._standing_inputs = inputs
        if running is not None:
            self._merge_without_agreement(running)
        effects = identity.update(self._agreed_state, self._has_majority(now), now)
        if self.ending is not None:
            self.waiting_reason = self.ending.describe_wait(now)
        else:
            self.waiting_reason = identity.describe_wait()
        return effects

    def _merge_without_agreement(self, running: RunDescriptor) -> None:
        """In a run without an agreement, take the ID of a larger linked run. `_merge_runs` handles the other runs."""
        if running.agreement or self.ending is not None:
            return
        larger = self.identity.tracker.larger_run()
        if larger is not None:
            self.identity.tracker.merge_into(larger.id, larger.size)

    def _update_agreement(self, now: float) -> list[Effect]:
        """Advance the agreement or the comparison if an update is due, and schedule the next one."""
        running = self._components.lobby.running
        if running is None or self._lifecycle.state == "observer":
            return []
        if self._context is None:
            self._post_lobby_status(running)
            return []
        if now >= self._next_update_at:
            return self._advance(running, self._context, now)
        if self._lifecycle.state != "finished":
            return []
        # A finished peer updates after every event, except in a large network, where updates are costly.
        if self._components.table.is_large:
            self._schedule_update()
            return []
        return self._advance(running, self._context, now)

    def _advance(self, running: RunDescriptor, context: RoundContext, now: float) -> list[Effect]:
        """Update the agreement or, after a run without one, the comparison. Poll again while it is in progress."""
        self._last_update_at = now
        self._merge_runs()
        if self.ending is not None:
            effects = self._update_ending(self.ending, now)
            deadline = self.ending.voter.deadline
        elif self.delays_end():
            if self.comparison is None:
                self.comparison = HashComparison(self._components, context, self._board, self._config)
            effects = self.comparison.update(now)
            deadline = self.comparison.deadline
        else:
            effects = []
            deadline = NEVER
        is_still_in_progress = self.delays_end()
        self._next_update_at = min(now + _POLL_S, deadline) if is_still_in_progress else NEVER
        return effects + self._board.flush()

    def _post_lobby_status(self, running: RunDescriptor) -> None:
        """Report that this peer is still in the lobby of a run with a common model, so that the members wait for it."""
        if self._lifecycle.state != "lobby" or not running.agreement:
            return
        first_state = decode(running.agreement, State)
        if first_state is not None:
            self._board.post(STATUS_TOPIC, msgspec.msgpack.encode(Status(first_state.run, "lobby")))

    def _update_ending(self, ending: "Ending", now: float) -> list[Effect]:
        """Learn the latest agreed state, run the stages, and ask for the links that they need."""
        if ending.is_over:
            return ending.answer_requests()
        states = list(self._board.states.values())
        if (end := self.identity.result_receiver.end) is not None:
            states.append(end.state)
        ending.voter.learn(states, self._board.votes)
        effects = ending.update(now)
        if ending.needed_links != self._needed_links:
            self._needed_links = ending.needed_links
            self._components.overlay.invalidate(is_urgent=True)
        return effects


def _merge_rank(state: State) -> tuple[int, str]:
    """Return the key that decides which of two runs continues: the larger one, or the one with the higher ID."""
    return state.size, state.run


def _with_common_model_setting(effect: Effect) -> Effect:
    """Add `common_model` to the settings that a `Started` event reports. Other effects are returned unchanged."""
    if isinstance(effect, Emit) and isinstance(event := effect.event, Started):
        return replace(effect, event=msgspec.structs.replace(event, settings={**event.settings, SETTING: True}))
    return effect
