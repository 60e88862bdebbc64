"""Attaches the agreement to a live peer, and reports its outcome in the result and in the model file."""

from dataclasses import replace
from functools import partial
from math import inf
from typing import Any

from msgspec import structs

from p2pfl.errors import BudgetError, ModelError, UsageError
from p2pfl.extensions.agreement.consensus.notices import split_tags, tag_of
from p2pfl.extensions.agreement.outcome import Outcome, describe_outcome
from p2pfl.extensions.agreement.protocol import Agreement
from p2pfl.extensions.agreement.run_folder import checkpoint_with_run, model_with_end, read_folder
from p2pfl.extensions.agreement.runs.config import AgreementConfig
from p2pfl.extensions.agreement.runs.records import ResumedFolder, RunEnd, RunMemory
from p2pfl.extensions.agreement.runs.setup import SETTING
from p2pfl.extensions.agreement.runs.weights import SharedWeights
from p2pfl.extensions.agreement.saved_votes import ReleaseTerms, SavedVotes
from p2pfl.extensions.agreement.shortfalls import describe_discarded_rounds, lacks_common_model
from p2pfl.learning.learner import Learner
from p2pfl.live.driver.driver import RunOutcome
from p2pfl.live.driver.model_transfer import payload_digest, wire_body
from p2pfl.live.extension import LiveExtension
from p2pfl.live.final_model import save_before_leaving
from p2pfl.live.result import Result, mark_stopped
from p2pfl.live.state.config import PeerConfig
from p2pfl.live.state.peer_files import file_stem
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.storage.files.home import home
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.storage.models.model_files import read_vector
from p2pfl.storage.models.model_metadata import ModelMetadata
from p2pfl.storage.run_layout import MODEL_SUFFIX, MODELS_DIR
from p2pfl.types import PeerId
from p2pfl.vectors.layout import Vector
from p2pfl.vectors.wire import decode_vector, round_to_dtypes

_STOPPED_BY = "a timeout while waiting for the common model"


class LiveAgreement(LiveExtension):
    """The live part of the agreement."""

    _protocol: Agreement | None = None

    @classmethod
    def configure(cls, config: PeerConfig) -> PeerConfig:
        wait_s = config.options["quorum_wait"]
        if wait_s is not None and not 0 <= wait_s < inf:
            raise UsageError(f"quorum_wait must be 0 or more seconds, but it is {wait_s}.")
        return config

    @property
    def _requested_common_model(self) -> bool | None:
        """The value of `common_model` that this peer proposes, or None if it leaves the choice to the others."""
        settings = self.run.proposed_settings
        if SETTING in settings:
            return bool(settings[SETTING])
        return False if settings.get("tune") else None  # `tune` can be added to a run that is resumed

    def attach(self, core: PeerCore) -> None:
        """Attach the protocol part, and give it access to this peer's weights, files and release gate."""
        resumed = self._read_resumed_folder()
        memory = self._open_memory()
        weights = SharedWeights(
            digest=self._digest,
            serialize=self._serialize,
            deserialize=self._deserialize,
            copy_private=self._copy_private,
            round_to_dtypes=self._round_to_dtypes,
            extract=self._extract_shared,
        )
        config = AgreementConfig(
            weights=weights,
            requested=self._requested_common_model,
            memory=memory,
            resumed=resumed,
            save_result=self._save_result,
            load_result=self._load_result,
            release=partial(self._authorize_release, memory),
            provenance=partial(self._provenance, memory),
        )
        if (wait_s := self.options["quorum_wait"]) is not None:
            config = replace(config, quorum_wait_s=wait_s, optional_wait_s=wait_s)
        self._protocol = core.attach(partial(Agreement, config))

    def _read_resumed_folder(self) -> ResumedFolder | None:
        """Return what the run folder records about its run, or None if this peer does not resume one."""
        checkpoint = self.run.config.checkpoint
        files = self.run.config.output.files
        if checkpoint is None or files is None:
            return None
        rounds = self.run.required_settings.get("rounds")
        folder = read_folder(checkpoint, files.saved_metadata(), rounds if isinstance(rounds, int) else None)
        return replace(folder, opens_run=self.options["hold"])  # with --hold, the user starts the next run

    def _open_memory(self) -> RunMemory:
        """Return the store for votes and ends, which is on disk if the peer can restart with the same identity."""
        run = self.run
        can_restart = run.access.is_persistent or run.config.output.files or run.config.connection.identity
        if can_restart:
            return SavedVotes(home() / "votes", run.access.peer, run.warn, self._release_terms)
        return RunMemory()

    def _release_terms(self) -> ReleaseTerms:
        """Return the conditions under which a later process may send the result of this run."""
        run = self.run
        # A later process cannot rebuild a custom release gate, or one that was required but never created. It may then
        # send the result only by resuming the run.
        has_custom_gate = run.config.release.gate is not None
        if run.gate is None:
            needs_resume = run.config.release.uses_gate or has_custom_gate
            return ReleaseTerms(
                source=None, is_encrypted=run.access.encrypted, needs_resume=needs_resume, provenance=UNKNOWN_ORIGIN
            )
        return ReleaseTerms(
            source=run.gate.source,
            is_encrypted=run.access.encrypted,
            needs_resume=has_custom_gate,
            provenance=run.provenance.current,
        )

    def _provenance(self, memory: RunMemory, end: RunEnd) -> Provenance:
        """Return the runs that a result's weights come from, for the receiver's privacy accounting."""
        if self._is_of_own_run(end) and self.run.gate is not None:
            return self.run.provenance.current
        return memory.provenance(end) if isinstance(memory, SavedVotes) else UNKNOWN_ORIGIN

    def _is_of_own_run(self, end: RunEnd) -> bool:
        """Return whether an end is that of this process's run, or of the run that it has resumed."""
        assert self._protocol is not None  # only the protocol has ends
        checkpoint = self.run.config.checkpoint
        is_resumed = checkpoint is not None and end.lineage.includes(checkpoint.run_id)
        return is_resumed or end.lineage.id == self._protocol.lineage.id

    def _authorize_release(self, memory: RunMemory, end: RunEnd, peer: PeerId) -> bool:
        """Ask the release gate of a result's run, and return whether a peer may get the result. Warn if not."""
        run = self.run
        try:
            self._record_release(memory, end, peer)
        except (BudgetError, UsageError) as error:
            run.warn(f"the common model of run {end.lineage.id} is not sent to {end.names[tag_of(peer)]}: {error}")
            return False
        return True

    def _record_release(self, memory: RunMemory, end: RunEnd, peer: PeerId) -> None:
        """Log that a result is sent to a peer, or raise if that is forbidden.

        This process's release gate decides for its own run. Otherwise, the stored terms decide, if there are any.
        """
        gate = self.run.gate
        if self._is_of_own_run(end) and gate is not None:
            if gate.withholds(peer):
                raise BudgetError("the privacy limit for that peer is reached")
            gate.show(end.record.round, peer)
        elif isinstance(memory, SavedVotes):
            memory.release(end, peer)

    def _save_result(self, model: RoundModel, end: RunEnd | None) -> bool:
        """Save the final model, with its signed `end` if it is agreed. Return False if the write has failed."""
        run = self.run
        assert run.core is not None  # the protocol calls this method
        if end is None and not self._saves_for_comparison():
            return True
        metadata = run.config.model_metadata(run.core.round, run.recipe, run.gate).of_round(model.round)
        if end is not None:
            metadata = model_with_end(metadata, end.signed_by(run.access.identity))
        return save_before_leaving(run, model.vector, metadata)

    def _saves_for_comparison(self) -> bool:
        """Return whether a final model that is not agreed must be saved before the peer leaves."""
        if self._is_fine_tuned_locally:  # such models are not compared
            return False
        return bool(self.run.history)  # if no round was trained, the folder keeps the model that it has

    def _load_result(self) -> Vector | None:
        """Read the model in the run folder. Return None if there is no folder, or if the file is unreadable."""
        files = self.run.config.output.files
        learner = self.run.driver.learner
        if files is None or learner is None:
            return None
        try:
            return read_vector(files.model_path, learner.layout)
        except ModelError as error:
            self.run.warn(str(error))
            return None

    def _serialize(self, vector: Vector) -> list[memoryview]:
        shared = self.run.driver.averaging.shared
        return list(wire_body(shared.layout, shared.extract(vector)).pieces())

    def _deserialize(self, data: bytearray) -> Vector:
        """Build a model from stored shared tensors and this peer's local ones, and mark its origin as unknown."""
        self.run.provenance.adopt(UNKNOWN_ORIGIN)  # weights that were kept with a vote may be newer than the checkpoint
        averaging = self.run.driver.averaging
        return averaging.merge_with_private(decode_vector(averaging.shared.layout, memoryview(data)))

    def _digest(self, vector: Vector) -> bytes:
        shared = self.run.driver.averaging.shared
        return payload_digest(shared.layout, shared.extract(vector))

    def _copy_private(self, source: Vector, target: Vector) -> None:
        self.run.driver.averaging.shared.copy_private(source, target)

    def _round_to_dtypes(self, vector: Vector) -> None:
        round_to_dtypes(self.run.driver.averaging.layout, vector)

    def _extract_shared(self, vector: Vector) -> Vector:
        return self.run.driver.averaging.shared.extract(vector)

    def on_learner_built(self, prepared: Prepared, learner: Learner, recipe: NetworkRecipe) -> Prepared:
        """Raise `UsageError` if the requested common model is incompatible with the members' settings."""
        if self._requested_common_model:  # the members have merged their settings without this one
            build_network_recipe({**(prepared.effective_settings or prepared.settings), SETTING: True})  # validates
        return prepared

    def on_checkpoint(self, saved: CheckpointContents) -> CheckpointContents:
        """Add the run's identity, its `common_model` and the last secure average to a checkpoint."""
        if self._protocol is None:
            return saved
        # The checkpoint records whether the run requires a common model, whatever this peer has requested.
        settings = {name: value for name, value in saved.metadata.settings.items() if name != SETTING}
        is_required = self._protocol.ending is not None and not self._protocol.is_optional
        if is_required:
            settings[SETTING] = True
        recipe = {**saved.metadata.recipe, SETTING: is_required}
        metadata = structs.replace(saved.metadata, settings=settings, recipe=recipe)
        run, average = self._protocol.describe_for_checkpoint()
        return replace(saved, metadata=checkpoint_with_run(metadata, run), secure_average=average)

    def describe_model(self, metadata: ModelMetadata) -> ModelMetadata:
        """Add the end of the run to the final model's metadata, if that model is the agreed one."""
        outcome = self._describe_outcome(is_saved=True)  # the metadata exists only if the model is saved
        if outcome is None or not outcome["agreed"]:
            return metadata
        if self._protocol is None or self._protocol.end is None:
            return metadata
        return structs.replace(model_with_end(metadata, self._protocol.end), common_model=outcome["text"])

    @property
    def _is_fine_tuned_locally(self) -> bool:
        """Whether the members' saved models differ by design."""
        return self.run.recipe is not None and bool(self.run.recipe.tune)

    @property
    def _is_saved(self) -> bool:
        """Whether the final model has been saved, or the peer has no folder to save it in."""
        return self.run.config.output.files is None or self.run.model_file is not None

    def _describe_outcome(self, *, is_saved: bool) -> Outcome | None:
        """Return whether the members have the same model, with a note if only the shared layers are the same."""
        run = self.run
        if self._protocol is None or self._is_fine_tuned_locally:
            return None
        outcome = describe_outcome(self._protocol, run.members, _model_file, is_saved=is_saved)
        if outcome is not None and _reports_same_model(outcome) and self._has_local_layers:
            outcome["text"] += ", apart from the layers that stay local"
        return outcome

    @property
    def _has_local_layers(self) -> bool:
        """Whether this peer has built a model, and shares only a part of it."""
        driver = self.run.driver
        return driver.learner is not None and not driver.averaging.shared.is_full_model

    def on_model_saved(self, vector: Vector | None, outcome: RunOutcome) -> None:
        """Store the end of the run, and record whether this peer has a model to which several members contributed."""
        if self._protocol is None:
            return
        self._protocol.record_ends()
        end = self._protocol.end
        if end is not None and self._protocol.has_result and len(split_tags(end.record.contributors)) > 1:
            self.run.isolation.record_common_model()  # even after missing all exchanges, it has not trained alone

    def _log_shortfalls(self, outcome: Outcome | None, discarded_rounds: int) -> None:
        if discarded_rounds:
            self.run.config.log_warning(describe_discarded_rounds(discarded_rounds, outcome))
        has_given_up = self._protocol is not None and bool(self._protocol.problem)
        if outcome is not None and (lacks_common_model(outcome) or has_given_up):
            self.run.config.log_warning(outcome["text"])

    def on_result(self, result: Result) -> Result:
        """Add the outcome of the agreement and the run's IDs to the result."""
        protocol = self._protocol
        outcome = self._describe_outcome(is_saved=self._is_saved)
        extras: dict[str, Any] = {**result.extras, "common_model": outcome}
        if protocol is None:
            return replace(result, extras=extras)
        self._log_shortfalls(outcome, protocol.discarded_rounds)
        result = replace(result, extras=extras | _describe_run(protocol))
        if outcome is not None and outcome["agreed"]:
            result = replace(result, model_kind="common", model_round=outcome["round"])
        if protocol.problem and (outcome is None or outcome["required"]):
            result = mark_stopped(result, "quorum timeout", _STOPPED_BY)
        end = protocol.end
        has_joined_agreement = protocol.ending is not None
        if has_joined_agreement or end is not None:
            result = replace(result, settings={**result.settings, SETTING: True})
        if end is not None and not has_joined_agreement:  # the peer has resumed a finished run, and entered none
            result = replace(result, members=tuple(sorted(end.names.values())))
        return result


def _describe_run(protocol: Agreement) -> dict[str, Any]:
    """Return the entries of `Result.extras` that identify the run and describe how it has ended."""
    end = protocol.end
    return {
        "run_id": protocol.lineage.id or None,
        "previous_run_id": protocol.lineage.predecessor or None,
        "merged_run_ids": list(protocol.lineage.merged),
        "discarded_rounds": protocol.discarded_rounds,
        "without_model": [] if end is None else sorted(end.names[tag] for tag in end.unsigned),
    }


def _reports_same_model(outcome: Outcome) -> bool:
    """Return whether an outcome names a model that the members have agreed on, or that all of them have."""
    if not outcome["hash"]:
        return False
    return outcome["agreed"] or outcome["same_at"] == outcome["members"]


def _model_file(name: str) -> str:
    return f"{MODELS_DIR}/{file_stem(name)}{MODEL_SUFFIX}"


EXTENSION = LiveAgreement
