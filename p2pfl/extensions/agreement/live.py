"""Attaches the agreement to a live peer, and reports its outcome in the result and in the model file."""

import asyncio
from dataclasses import replace
from functools import partial
from math import inf

from msgspec import structs

from p2pfl.errors import UsageError
from p2pfl.events import Told
from p2pfl.extensions.agreement.outcome import Outcome, describe_outcome
from p2pfl.extensions.agreement.protocol import SETTING, Agreement, AgreementConfig
from p2pfl.extensions.agreement.saved_votes import SavedVotes
from p2pfl.extensions.agreement.weights import SharedWeights
from p2pfl.learning.learner import Learner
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
from p2pfl.types import is_index
from p2pfl.vectors.layout import Vector

_SEARCH_S = 10.0  # time allowed for finding a member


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
    def _has_common_model(self) -> bool:
        return self._protocol is not None and self._protocol.ending is not None

    def attach(self, core: PeerCore) -> None:
        run, weights = self.run, SharedWeights(self._digest, self._copy_private)
        config = AgreementConfig(weights, self._requested, self.options["quorum_wait"])
        if run.access.is_persistent or run.config.output.files or run.config.connection.identity:  # it can restart
            votes = SavedVotes(run.access.peer, run.warn)
            config = replace(config, saved_votes=votes.by_run, save_vote=votes.save)
        self._protocol = core.attach(partial(Agreement, config))

    async def run_beside(self) -> None:
        """Tell a resumed peer that finds no run how to get the model, in case the run has ended without it."""
        run, checkpoint = self.run, self.run.config.checkpoint
        if checkpoint is not None and self._requested:
            await asyncio.sleep(_SEARCH_S)
            if run.core is not None and run.core.state == "lobby" and len(run.members) == 1:
                name = next(
                    (seat for seat in checkpoint.seats if seat != checkpoint.seat and not is_index(seat)), "NAME"
                )
                text = f"no member has answered yet. If the run has ended, ask {name} for {_model_file(name)}."
                run.driver.reporter.emit(Told(peer=run.access.peer, text=text.replace("ask NAME", "ask a member")))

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
        settings |= {SETTING: True} if self._has_common_model else {}
        return replace(saved, metadata=structs.replace(saved.metadata, settings=settings))

    def describe_model(self, metadata: ModelMetadata) -> ModelMetadata:
        outcome = self._read_outcome()
        return structs.replace(metadata, common_model=outcome["text"]) if outcome and outcome["agreed"] else metadata

    def _read_outcome(self) -> Outcome | None:
        is_tuned = self.run.recipe is not None and self.run.recipe.tune  # the saved models differ by design
        if self._outcome is None and self._protocol is not None and not is_tuned:
            self._outcome = describe_outcome(self._protocol, self.run.members, _model_file)
        return self._outcome

    def on_result(self, result: Result) -> Result:
        outcome = self._read_outcome()
        extras = {**result.extras, "common_model": outcome}
        if outcome is None or not self._has_common_model:
            return replace(result, extras=extras)  # type: ignore[arg-type]  # a TypedDict of JSON values
        if self._protocol and self._protocol.ending and self._protocol.ending.problem:
            extras["stopped_by"] = "the end of the wait for a common model"
        return replace(result, extras=extras, settings={**result.settings, SETTING: True})  # type: ignore[arg-type]


def _model_file(name: str) -> str:
    return f"{MODELS_DIR}/{file_stem(name)}{MODEL_SUFFIX}"


EXTENSION = LiveAgreement
