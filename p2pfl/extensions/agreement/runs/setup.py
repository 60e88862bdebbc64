"""Decides the ID and the voters of a run at its start, and whether the run has a common model."""

from collections.abc import Mapping

import msgspec

from p2pfl.extensions.agreement.consensus.notices import State, decode, join_tags, short_digest, tag_of
from p2pfl.extensions.agreement.runs.config import AgreementConfig
from p2pfl.extensions.agreement.runs.identity import RunIdentity
from p2pfl.extensions.agreement.runs.records import Lineage
from p2pfl.extensions.agreement.runs.restart import choose_lineage
from p2pfl.extensions.agreement.runs.standing import recipe_digest
from p2pfl.protocol.messages import ModelReady, RunDescriptor
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.types import PeerId
from p2pfl.wording import worded

SETTING = "common_model"
_CONFLICT_ERROR = "the run has common_model = {}, but this peer asks for the opposite. " + worded(
    "Omit the setting to join it.", in_loop="Pass the same `common_model` on all peers."
)
_UNSAFE_ERROR = (
    worded("with --secure on this topology", in_loop="with secure=True on this topology")
    + ", a member could subtract its own sum from any common model and be left with one peer's model. Choose the "
    "topology complete, " + worded("or remove --common-model.", in_loop="or pass common_model=False.")
)


class RunSetup:
    """The agreement's part of a run's description.

    Attributes:
        is_implied: Whether `auto` has asked for a common model.
    """

    def __init__(self, config: AgreementConfig, components: PeerComponents, identity: RunIdentity) -> None:
        self._config = config
        self._components = components
        self._identity = identity
        self.is_implied = False

    def describe_run(self, running: RunDescriptor, members: Mapping[PeerId, ModelReady]) -> RunDescriptor:
        """Add the ID and the first state. The setting itself is left out, because earlier releases would reject it."""
        settings = {name: value for name, value in running.settings.items() if name != SETTING}
        instance, prepared = self._components.config.member.instance, self._components.lobby.prepared
        assert prepared is not None  # the lobby starts a run only once the model is built
        resumed = self._identity.resumed_state()
        state = resumed or self._first_state(running, members, instance)
        agreement = b"" if state is None else msgspec.msgpack.encode(state)
        running = msgspec.structs.replace(running, settings=settings, agreement=agreement)
        if resumed is not None:
            predecessors = (ready.predecessor for ready in members.values() if ready.run == resumed.run)
            lineage = Lineage(resumed.run, next(predecessors, ""))
        else:
            new_id = short_digest(self._components.table.me.peer, instance) if state is None else state.run
            has_rounds_left = not 0 < prepared.rules.rounds <= running.start
            lineage = choose_lineage(running, members, new_id, has_rounds_left=has_rounds_left)
        self._identity.tracker.is_confirmed = True
        return msgspec.structs.replace(running, id=lineage.id, predecessor=lineage.predecessor)

    def _first_state(self, running: RunDescriptor, members: Mapping[PeerId, ModelReady], salt: object) -> State | None:
        choices = {ready.common_model for ready in members.values()} - {None}
        if not (any(choices) if choices else self.is_implied) or self._would_reveal_models(running):
            return None
        voters = join_tags(tag_of(peer) for peer, ready in members.items() if ready.votes)
        return State(short_digest(voters, running.start, salt), recipe_digest(running), len(members), voters)

    def _would_reveal_models(self, running: RunDescriptor) -> bool:
        """Return whether secure sums leave no member a model that it may send as the result."""
        prepared = self._components.lobby.prepared
        if prepared is None or not prepared.rules.secure or not running.size:
            return False
        from p2pfl.extensions.agreement.consensus.proposals import has_safe_model

        return not has_safe_model(prepared.rules.topology(running.size, running.start))

    def find_conflict(self) -> str:
        """Return why this peer's `common_model` contradicts the run, or an empty string."""
        running = self._components.lobby.running
        requested = self._config.requested
        if running is None or not running.size or requested in (None, bool(running.agreement)):
            return ""
        if requested and self._would_reveal_models(running):
            return _UNSAFE_ERROR
        return _CONFLICT_ERROR.format("false" if requested else "true")

    def initial_state(self, running: RunDescriptor) -> State | None:
        """Return the run's first state. If an earlier release has started the run, each initial member derives it."""
        table, lobby = self._components.table, self._components.lobby
        if running.size or table.me.since != running.start or lobby.prepared is None:
            return decode(running.agreement, State)
        ready = {**lobby.ready_messages, table.me.peer: lobby.ready_message(lobby.prepared)}
        members = [member for member in table.view(running.start).members if member.peer in ready]
        return self._first_state(running, {m.peer: ready[m.peer] for m in members}, [m.exchange for m in members])
