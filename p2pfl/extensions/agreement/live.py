"""Attaches the agreement to a live peer, and reports its outcome in the result and in the model file."""

import asyncio
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any

from msgspec import structs

from p2pfl.errors import UsageError
from p2pfl.events import Told
from p2pfl.extensions.agreement.notices import split_tags
from p2pfl.extensions.agreement.outcome import Outcome, describe_outcome
from p2pfl.extensions.agreement.protocol import SETTING, Agreement, AgreementConfig
from p2pfl.extensions.agreement.saved_votes import SavedVotes
from p2pfl.extensions.agreement.weights import SharedWeights
from p2pfl.learning.learner import Learner
from p2pfl.live.driver.driver import RunOutcome
from p2pfl.live.driver.model_transfer import payload_digest
from p2pfl.live.extension import LiveExtension
from p2pfl.live.result import Result
from p2pfl.live.state.config import PeerConfig
from p2pfl.live.state.peer_files import file_stem
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.prepared import Prepared
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.storage.models.model_metadata import ModelMetadata
from p2pfl.storage.run_layout import MODEL_SUFFIX, MODELS_DIR
from p2pfl.vectors.layout import Vector

_SEARCH_S = 10.0  # time allowed for finding a member
_ENDED_ADVICE = f"If the run has ended, ask a member for the file in its folder {MODELS_DIR}."
_STOPPED_BY = "a timeout while waiting for the common model"


class LiveAgreement(LiveExtension):
    """The live part of the agreement."""

    _protocol: Agreement | None = None
    _outcome: Outcome | None = None

    @classmethod
    def configure(cls, config: PeerConfig) -> PeerConfig:
        if not 0 <= config.options["quorum_wait"] < inf:
            raise UsageError(f"quorum_wait must be 0 or more seconds, but it is {config.options['quorum_wait']}.")
        return config

    @property
    def _requested(self) -> bool | None:
        return None if SETTING not in self.run.proposed_settings else bool(self.run.proposed_settings[SETTING])

    @property
    def _resumed_voters(self) -> int:
        checkpoint, files = self.run.config.checkpoint, self.run.config.output.files
        return (
            checkpoint.voters
            if checkpoint and files and self._requested and files.lacks_common_model(checkpoint)
            else 0
        )

    def attach(self, core: PeerCore) -> None:
        run, weights = self.run, SharedWeights(self._digest, self._copy_private)
        config = AgreementConfig(weights, self._requested, self.options["quorum_wait"])
        if checkpoint := run.config.checkpoint:
            config = replace(config, resumed_voters=self._resumed_voters, resumed_run=checkpoint.agreement)
        if run.access.is_persistent or run.config.output.files or run.config.connection.identity:  # it can restart
            votes = SavedVotes(run.access.peer, run.warn)
            config = replace(config, saved_votes=votes.by_run, save_vote=votes.save)
        self._protocol = core.attach(partial(Agreement, config))

    @property
    def _is_waiting_to_resume(self) -> bool:
        return bool(self._resumed_voters) and not (self.run.core and self.run.core.has_entered_run)

    async def run_beside(self) -> None:
        """Limit the wait of a resumed peer for the others, and say what to do if the run has ended without it."""
        run, protocol, wait_s = self.run, self._protocol, self.options["quorum_wait"]
        if protocol is None or not self._resumed_voters:
            return
        await asyncio.sleep(_SEARCH_S)
        if self._lacks_members(protocol):
            text = (
                f"resuming needs {protocol.members_to_resume} of the run's {self._resumed_voters} members, and at "
                f"least --min-peers. Waiting up to {wait_s:g} s. {_ENDED_ADVICE} To continue with fewer members, add "
                "--no-common-model and lower --min-peers."
            )
            run.driver.reporter.emit(Told(peer=run.access.peer, text=text))
        await asyncio.sleep(wait_s - _SEARCH_S)
        while self._is_waiting_to_resume:  # members that are present now may still leave before the start
            if self._lacks_members(protocol):
                run.driver.stop(_STOPPED_BY)
                return
            await asyncio.sleep(_SEARCH_S)

    def _lacks_members(self, protocol: Agreement) -> bool:
        return self._is_waiting_to_resume and (protocol.delays_start or protocol.lacks_min_peers)

    def _digest(self, vector: Vector) -> bytes:
        shared = self.run.driver.averaging.shared
        return payload_digest(shared.layout, shared.extract(vector))

    def _copy_private(self, source: Vector, target: Vector) -> None:
        self.run.driver.averaging.shared.copy_private(source, target)

    def on_learner_built(self, prepared: Prepared, learner: Learner, recipe: NetworkRecipe) -> Prepared:
        if self._requested:  # the members have merged their settings without this one
            build_network_recipe({**(prepared.effective_settings or prepared.settings), SETTING: True})
        return prepared

    def on_checkpoint(self, saved: CheckpointContents) -> CheckpointContents:
        settings = {name: value for name, value in saved.metadata.settings.items() if name != SETTING}
        ending = self._protocol.ending if self._protocol else None
        settings |= {SETTING: True} if ending else {}
        voters, run = (len(split_tags(ending.voter.state.voters)), ending.voter.state.run) if ending else (0, "")
        return replace(saved, metadata=structs.replace(saved.metadata, settings=settings, voters=voters, agreement=run))

    def describe_model(self, metadata: ModelMetadata) -> ModelMetadata:
        outcome = self._read_outcome()
        return structs.replace(metadata, common_model=outcome["text"]) if outcome and outcome["agreed"] else metadata

    def _read_outcome(self) -> Outcome | None:
        is_tuned = self.run.recipe is not None and self.run.recipe.tune  # the saved models differ by design
        if self._outcome is None and self._protocol is not None and not is_tuned:
            self._outcome = describe_outcome(self._protocol, self.run.members, _model_file)
            is_same = self._outcome and self._outcome["text"].startswith("model ")
            if self._outcome and is_same and not self.run.driver.averaging.shared.is_full_model:
                self._outcome["text"] += ", apart from the layers that stay local"
            if self._is_waiting_to_resume:
                text = f"This peer has no common model: too few members have resumed the run. {_ENDED_ADVICE}"
                self._outcome = Outcome(
                    required=True, agreed=False, text=text, hash="", same_at=1, members=self._resumed_voters
                )
        return self._outcome

    def on_model_saved(self, vector: Vector | None, outcome: RunOutcome) -> None:
        """A peer that has missed all exchanges has not trained alone if it saves a model of several members."""
        if len((self._read_outcome() or {}).get("contributors", ())) > 1:
            self.run.isolation.record_common_model()

    def on_result(self, result: Result) -> Result:
        ending = self._protocol.ending if self._protocol else None
        extras: dict[str, Any] = {**result.extras, "common_model": self._read_outcome()}
        if ending and ending.problem:
            extras["stopped_by"] = _STOPPED_BY
        return replace(
            result, extras=extras, settings={**result.settings, SETTING: True} if ending else result.settings
        )


def _model_file(name: str) -> str:
    return f"{MODELS_DIR}/{file_stem(name)}{MODEL_SUFFIX}"


EXTENSION = LiveAgreement
