"""Decides the ID and the voters of a run at its start, and whether the run has a common model."""

from collections.abc import Mapping

import msgspec

from p2pfl.extensions.agreement.consensus.notices import State, join_tags, short_digest, tag_of
from p2pfl.extensions.agreement.runs.config import AgreementConfig
from p2pfl.extensions.agreement.runs.identity import RunIdentity
from p2pfl.extensions.agreement.runs.records import Lineage
from p2pfl.extensions.agreement.runs.restart import choose_lineage
from p2pfl.extensions.agreement.runs.standing import recipe_digest
from p2pfl.protocol.messages import ModelReady, RunDescriptor
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.types import PeerId

SETTING = "common_model"
_CONFLICT_ERROR = "the run has common_model = {}, but this peer asks for the opposite. Omit the setting to join it."
_UNSAFE_ERROR = (
    "with --secure on this topology, a member could subtract its own sum from any common model and be left with one "
    "peer's model. Choose the topology complete, or use --no-common-model."
)


class RunSetup:
    """The agreement's part of a run's description.

    Attributes:
        recipe_implies_common_model: Whether `auto` has asked for a common model.
    """

    def __init__(self, config: AgreementConfig, components: PeerComponents, identity: RunIdentity) -> None:
        self._config = config
        self._components = components
        self._identity = identity
        self.recipe_implies_common_model = False

    def describe_run(self, running: RunDescriptor, members: Mapping[PeerId, ModelReady]) -> RunDescriptor:
        """Return the description of a run that this peer starts, with its ID and the state of its agreement, if any.

        `common_model` is removed from the settings, because the agreement expresses it.
        """
        settings = {name: value for name, value in running.settings.items() if name != SETTING}
        process_id = self._components.config.member.instance
        resumed = self._identity.resumed_state()
        state = resumed or self._create_first_state(running, members, salt=process_id)
        agreement = b"" if state is None else msgspec.msgpack.encode(state)
        described = msgspec.structs.replace(running, settings=settings, agreement=agreement)
        if resumed is not None:
            predecessors = (ready.predecessor for ready in members.values() if ready.run == resumed.run)
            lineage = Lineage(resumed.run, predecessor=next(predecessors, ""))
        else:
            new_id = short_digest(self._components.table.me.peer, process_id) if state is None else state.run
            lineage = choose_lineage(described, members, new_id, has_rounds_left=self._has_rounds_left(running))
        self._identity.tracker.is_known_alive = True  # this peer starts the run itself
        return msgspec.structs.replace(described, id=lineage.id, predecessor=lineage.predecessor)

    def _has_rounds_left(self, running: RunDescriptor) -> bool:
        """Return whether a starting run has at least one round to train."""
        prepared = self._components.lobby.prepared
        assert prepared is not None  # the lobby starts a run only once the model is built
        is_unlimited = prepared.rules.rounds <= 0
        return is_unlimited or running.start < prepared.rules.rounds

    def _create_first_state(
        self, running: RunDescriptor, members: Mapping[PeerId, ModelReady], salt: object
    ) -> State | None:
        """Return the first state of a new run, or None if it has no common model. `salt` makes the run's ID unique."""
        choices = [ready.common_model for ready in members.values() if ready.common_model is not None]
        is_required = any(choices) if choices else self.recipe_implies_common_model
        is_optional = not (choices or is_required) and self._has_common_model_by_default(running)
        if not (is_required or is_optional) or self._would_every_result_leak(running):
            return None
        voters = join_tags(tag_of(peer) for peer, ready in members.items() if ready.votes)
        run = short_digest(voters, running.start, salt)
        return State(run=run, recipe=recipe_digest(running), size=len(members), voters=voters, is_optional=is_optional)

    def _has_common_model_by_default(self, running: RunDescriptor) -> bool:
        """Return whether a new run has a common model although nobody asks for one, or continues such a run."""
        if self._config.resumed is not None:
            return self._config.is_optional(self._config.resumed.run.state)
        prepared = self._components.lobby.prepared
        return prepared is not None and prepared.rules.prefers_common_model and running.start == 0

    def _would_every_result_leak(self, running: RunDescriptor) -> bool:
        """Return whether every possible result, together with a member's secure sum, would reveal one peer's model."""
        prepared = self._components.lobby.prepared
        if prepared is None or not prepared.rules.secure:
            return False
        from p2pfl.extensions.agreement.consensus.proposals import has_safe_model

        return not has_safe_model(prepared.rules.topology(running.size, running.start))

    def find_conflict(self) -> str:
        """Return why this peer's `common_model` contradicts the run, or an empty string."""
        running = self._components.lobby.running
        requested = self._config.requested
        if running is None:
            return ""
        has_common_model = bool(running.agreement)
        if requested is None or requested == has_common_model:
            return ""
        if requested and self._would_every_result_leak(running):
            return _UNSAFE_ERROR
        return _CONFLICT_ERROR.format("false" if requested else "true")
