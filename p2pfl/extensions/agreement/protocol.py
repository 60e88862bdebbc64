"""Attaches the agreement on a common model to a peer: sets it up at the start, pauses the run, and delays the end."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import TYPE_CHECKING

import msgspec

from p2pfl.events import Started
from p2pfl.extensions.agreement.board import Board
from p2pfl.extensions.agreement.comparison import Comparison
from p2pfl.extensions.agreement.notices import (
    STATUS_TOPIC,
    SavedVote,
    State,
    Status,
    decode,
    join_tags,
    short_digest,
    tag_of,
)
from p2pfl.extensions.agreement.transfers import MODEL_ORIGIN, MODEL_REQUEST
from p2pfl.extensions.agreement.weights import SharedWeights
from p2pfl.protocol.extension.hooks import ProtocolExtension, RoundDecision, TransferStep
from p2pfl.protocol.messages import ModelReady, RunDescriptor
from p2pfl.protocol.participant import Effect, Emit
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from p2pfl.extensions.agreement.ending import Ending
    from p2pfl.extensions.agreement.quorum import Quorum

SETTING = "common_model"
_POLL_S = 0.5  # for timeouts and suspicions
_LARGE_NETWORK_INTERVAL_S = 0.05  # minimum time between two updates, each of which visits every member
_MAX_ROUNDS_ALONE = 2  # after these, a peer waits to learn whether it or its neighbors are cut off
_CONFLICT_ERROR = "the run has common_model = {}, but this peer asks for the opposite. Omit the setting to join it."
_UNSAFE_ERROR = (
    "with --secure on this topology, a member could subtract its own sum from any common model and be left with one "
    "peer's model. Choose the topology complete, or remove --common-model."
)


@dataclass(frozen=True)
class AgreementConfig:
    """What the driver provides for the agreement."""

    weights: SharedWeights
    requested: bool | None = None  # the value of `common_model` that the user chose
    quorum_wait_s: float = 600.0
    saved_votes: Mapping[str, SavedVote] = field(default_factory=dict)  # by run
    save_vote: Callable[[SavedVote], bool] = lambda saved: True  # see `Voter`
    resumed_voters: int = 0  # the number of voters of the unfinished run that this peer resumes
    resumed_run: str = ""  # the ID of that run

    @property
    def may_have_result(self) -> bool:
        """Whether this peer voted for a result of the resumed run, which absent members may then have saved."""
        saved = self.saved_votes.get(self.resumed_run) if self.resumed_voters else None
        return saved is not None and any(state and state.record for state in (saved.state, saved.vote.value))


class Agreement(ProtocolExtension):
    """An extension that ends a run with a common model, or else compares the members' models.

    Attributes:
        ending: The agreement, once the peer is in a run with a common model.
        comparison: The comparison, once the peer has finished another run.
    """

    def __init__(self, config: AgreementConfig, components: PeerComponents) -> None:
        self._config, self._components, self._lifecycle = config, components, components.lifecycle
        self._board = Board(components, self._wake)
        self._context: RoundContext | None = None
        self._is_implied = False  # whether `auto` has asked for a common model
        self._updated_at = self._polled_at = -inf
        self._links: list[PeerId] = []
        self.me = components.table.me.peer
        self.quorum: Quorum | None = None
        self.ending: Ending | None = None
        self.comparison: Comparison | None = None

    @property
    def saved_round(self) -> int:
        """The round that the weights of this peer's final model are from."""
        return final.round if self._context and (final := self._lifecycle.final_model) else 0

    def _wake(self) -> None:
        if self._context is not None:
            self.deadline = max(self._updated_at + _LARGE_NETWORK_INTERVAL_S, self._polled_at)

    # The start

    @property
    def delays_start(self) -> bool:  # type: ignore[override]  # the lobby only reads it
        return self._components.table.active_count < self.members_to_resume

    @property
    def members_to_resume(self) -> int:
        """The number of members that cannot agree on a second result of their run.

        If the run has a result, every majority includes a voter that accepted it. That voter waits for all others.
        """
        requests = (ready.awaits for ready in self._components.lobby.ready_messages.values())
        return max(self._config.resumed_voters // 2 + 1, self._awaited, *requests)

    @property
    def lacks_min_peers(self) -> bool:
        """Whether fewer members are present than the recipe needs to start a run."""
        lobby, present = self._components.lobby, self._components.table.active_count
        return lobby.running is None and lobby.prepared is not None and present < lobby.prepared.rules.min_peers

    @property
    def _awaited(self) -> int:
        return self._config.resumed_voters if self._config.may_have_result else 0

    def on_model_built(self, prepared: Prepared) -> Prepared | None:
        self._is_implied |= prepared.rules.common_model
        return prepared

    def describe_model(self, ready: ModelReady, prepared: Prepared) -> ModelReady:
        return msgspec.structs.replace(ready, votes=True, common_model=self._config.requested, awaits=self._awaited)

    def describe_run(self, running: RunDescriptor, members: Mapping[PeerId, ModelReady]) -> RunDescriptor:
        """Add the first state. The setting itself is left out, because earlier releases would reject it."""
        settings = {name: value for name, value in running.settings.items() if name != SETTING}
        state = self._first_state(running, members, self._components.config.member.instance)
        return msgspec.structs.replace(
            running, settings=settings, agreement=msgspec.msgpack.encode(state) if state else b""
        )

    def _first_state(self, running: RunDescriptor, members: Mapping[PeerId, ModelReady], salt: object) -> State | None:
        choices = {ready.common_model for ready in members.values()} - {None}
        if not (any(choices) if choices else self._is_implied) or self._would_reveal_models(running):
            return None
        voters = join_tags(tag_of(peer) for peer, ready in members.items() if ready.votes)
        return State(short_digest(voters, running.start, salt), _recipe_digest(running), len(members), voters)

    def _would_reveal_models(self, running: RunDescriptor) -> bool:
        """Return whether secure sums leave no member a model that it may send as the result."""
        prepared = self._components.lobby.prepared
        if prepared is None or not prepared.rules.secure or not running.size:
            return False
        from p2pfl.extensions.agreement.proposals import has_safe_model

        return not has_safe_model(prepared.rules.topology(running.size, running.start))

    def before_entering(self, members: Sequence[PeerId] | None) -> tuple[list[Effect], bool]:
        running, requested = self._components.lobby.running, self._config.requested
        if running is None or not running.size or requested in (None, bool(running.agreement)):
            return [], True
        is_unsafe = requested and self._would_reveal_models(running)
        error = _UNSAFE_ERROR if is_unsafe else _CONFLICT_ERROR.format("false" if requested else "true")
        return self._lifecycle.fail(error, "run differs"), False

    def _initial_state(self, running: RunDescriptor) -> State | None:
        """Return the run's first state. If an earlier release has started the run, each initial member derives it."""
        table, lobby = self._components.table, self._components.lobby
        if running.size or table.me.since != running.start or lobby.prepared is None:
            return decode(running.agreement, State)
        ready = {**lobby.ready_messages, table.me.peer: lobby.ready_message(lobby.prepared)}
        members = [member for member in table.view(running.start).members if member.peer in ready]
        return self._first_state(running, {m.peer: ready[m.peer] for m in members}, [m.exchange for m in members])

    def on_run_entered(self, context: RoundContext) -> None:
        running = self._components.lobby.running
        if self._context is not None or running is None or context.rules.totals:
            return
        self._context = context
        if (state := self._initial_state(running)) is not None:
            self._begin(state)

    def _begin(self, state: State) -> None:
        """Take part in the agreement of a run. Leaving another run's agreement is as safe as a crash."""
        # Imported here, so that only runs with a common model load the agreement.
        from p2pfl.extensions.agreement.ending import Ending
        from p2pfl.extensions.agreement.quorum import Quorum
        from p2pfl.extensions.agreement.voting import Voter

        context, config, components = self._context, self._config, self._components
        assert context is not None
        if context.rules.exchange == "pairs":
            return
        self.quorum = self.quorum or Quorum(components)
        voter = Voter(tag_of(context.me), state, config.saved_votes.get(state.run), config.save_vote, self._board.post)
        self.ending = Ending(components, context, self._board, self.quorum, voter, config.weights, config.quorum_wait_s)
        self.reviews_rounds = True
        self._wake()

    def _merge_runs(self, running: RunDescriptor) -> None:
        """Continue in the larger run if two with the same recipe have met, unless this one has its result."""
        own = None if self.ending is None else self.ending.voter.state
        states = [state for state in self._board.states.values() if state.recipe == _recipe_digest(running)]
        largest = max(states, key=lambda state: (state.size, state.run), default=None)
        if largest is None:
            return
        if own is None:
            may_merge = not running.size and self._config.requested is not False  # see `_initial_state`
        else:
            may_merge = own.record is None and (largest.size, largest.run) > (own.size, own.run)
        if may_merge:
            self._begin(largest)

    # During the run

    def review_round(self, now: float) -> tuple[list[Effect], RoundDecision]:
        assert self.ending is not None  # see `reviews_rounds`
        assert self.quorum is not None
        assert self._context is not None
        if self._context.rules.is_open_ended:
            return [], "continue"
        state = self.ending.voter.state
        is_uncertain = self._context.history.rounds_alone >= _MAX_ROUNDS_ALONE and self.quorum.is_in_doubt(state, now)
        return [], "wait" if is_uncertain or self.quorum.absent_voters(state, now) else "continue"

    def on_member_finished(self, peer: PeerId, rounds: int) -> None:
        if self.ending is not None:
            self.ending.retire(peer, rounds)

    def on_disconnected(self, peer: PeerId) -> None:
        if self.quorum is not None:
            self.quorum.on_disconnected(peer)

    def on_message(self, peer: PeerId, kind: str, body: bytes) -> None:
        if self.ending is not None and kind in (MODEL_REQUEST, MODEL_ORIGIN):
            self.ending.transfers.on_message(peer, kind, body)

    def on_transfer(self, peer: PeerId, step: TransferStep) -> None:
        if self.ending is not None:
            self.ending.transfers.on_transfer(peer, step)

    def needed_links(self) -> Iterable[PeerId]:
        return self._links

    def final_model(self) -> RoundModel | None:
        return None if self.ending is None else self.ending.result

    def delays_end(self) -> bool:
        if self.ending is not None:
            return not self.ending.is_over
        return (
            self._lifecycle.state == "finished"
            and self._context is not None
            and not (self.comparison and self.comparison.is_over)
        )

    def poll(self, effects: list[Effect], now: float) -> list[Effect]:
        running, state = self._components.lobby.running, self._lifecycle.state
        self._polled_at = now
        if running is None or state in ("left", "observer"):
            return effects
        if self._context is None:
            if state == "lobby" and running.agreement and (first := decode(running.agreement, State)):
                self._board.post(STATUS_TOPIC, msgspec.msgpack.encode(Status(first.run, "lobby")))  # so the others wait
            return effects
        if self.ending is not None:
            effects = [*map(_with_setting, effects)]
        is_urgent = state == "finished" and not self._components.table.is_large
        if is_urgent or now >= (self.deadline if self.deadline is not None else inf):
            effects = effects + self._update(running, now)
        elif state == "finished":
            self._wake()
        return effects

    def _update(self, running: RunDescriptor, now: float) -> list[Effect]:
        assert self._context is not None
        self._updated_at, was_delaying = now, self.delays_end()
        self._merge_runs(running)
        self.deadline = None
        effects: list[Effect] = []
        if (ending := self.ending) is not None and not ending.is_over:
            ending.voter.learn([*self._board.states.values()], self._board.votes)
            effects = ending.update(now)
            self.deadline = min(now + _POLL_S, ending.voter.deadline)
            if ending.links != self._links:
                self._links = ending.links
                self._components.overlay.invalidate(is_urgent=True)
        elif ending is not None:
            effects = ending.serve()
        elif was_delaying:
            self.comparison = self.comparison or Comparison(
                self._components, self._context, self._board, self._config.weights
            )
            effects = self.comparison.update(now)
            self.deadline = min(now + _POLL_S, self.comparison.deadline)
        effects += self._board.flush()
        if not was_delaying or self.delays_end():
            return effects
        self.deadline = None
        return effects + (
            self._lifecycle.leave("stopped") if ending and ending.problem else self._lifecycle.finish(now)
        )


def _recipe_digest(running: RunDescriptor) -> str:
    return short_digest(running.fingerprint, running.layout, running.frozen, running.meaning)


def _with_setting(effect: Effect) -> Effect:
    """Add the setting to the run's recipe as the user sees it."""
    if isinstance(effect, Emit) and isinstance(event := effect.event, Started):
        return replace(effect, event=msgspec.structs.replace(event, settings={**event.settings, SETTING: True}))
    return effect
