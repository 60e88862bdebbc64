"""Chooses, fine-tunes and saves the model that a live peer ends its run with."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch

from p2pfl.averaging.stopping import StoppingRule
from p2pfl.errors import UsageError
from p2pfl.learning.learner import Evaluation
from p2pfl.learning.training.fine_tuning import fine_tune, personalize
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.driver import PeerDriver, RunOutcome
from p2pfl.live.state.config import PeerConfig
from p2pfl.live.state.peer_files import ModelSaveResult
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.saved_rounds import BEST_ROUND_METRICS, BestRound
from p2pfl.release.gate import ReleaseGate
from p2pfl.release.model_files import save_model_source
from p2pfl.release.source import ReleaseSource
from p2pfl.storage.models.replaced_models import keep_replaced_model
from p2pfl.storage.run_layout import PERSONALIZED_DIR
from p2pfl.vectors.layout import Vector


@dataclass(frozen=True)
class EndedRun:
    """The state of a peer after its last round. The methods block, so they are called outside the event loop."""

    config: PeerConfig
    driver: PeerDriver
    core: PeerCore | None
    stopping: StoppingRule[Vector] | None
    recipe: NetworkRecipe | None
    gate: ReleaseGate | None
    outcome: RunOutcome
    warn: Callable[[str], None]

    def final_model(self) -> tuple[Vector | None, Evaluation | None]:
        """Return the final model, and its evaluation if it is not the model that the last round evaluated."""
        # Before training starts, the learner may be newer than the last model that the protocol knows.
        model = self.core.model if self.core is not None and self.core.has_entered_run else self.driver.loaded_vector
        best = self.stopping.best_model if self.stopping is not None else None
        if best is not None:
            return self._fine_tune(best) or self._evaluate(best) or (best, None)
        # A peer that is stopped early in a run with overlap would otherwise end with local updates that were never
        # averaged. On non-IID data, such a model is much worse.
        return self._fine_tune(model) or self._evaluate(self.core.average if self.core else None) or (model, None)

    def best_round(self, evaluation: Evaluation | None) -> BestRound | None:
        """Return the round that supplied the final model in a run with `stop_after`, given that model's evaluation."""
        stopping = self.stopping
        if stopping is None or stopping.best_model is None or evaluation is None:
            return None
        round = min(stopping.best_round + 1, self.outcome.round)  # with overlap, an extra exchange ends the last round
        scores = {**evaluation.metrics, "test_accuracy": evaluation.accuracy, "test_loss": evaluation.loss}
        return BestRound(round, {name: scores.get(name) for name in BEST_ROUND_METRICS}, is_final=True)

    def save(self, vector: Vector | None, *, has_new_rounds: bool) -> ModelSaveResult:
        """Load the final model into the learner, and save it unless a resumed run has left it unchanged."""
        peer, files, learner, round = self.config, self.config.output.files, self.driver.learner, self.outcome.round
        saved_model = ModelSaveResult(None)
        made_no_progress = peer.checkpoint is not None and round == peer.checkpoint.round and not has_new_rounds
        if made_no_progress and files is not None and files.has_model(round):
            saved_model = ModelSaveResult(files.model_path)  # it may be newer than the checkpoint, or an average
        if learner is not None and vector is not None:
            learner.load(vector)
            if files is not None and saved_model.file is None:
                if peer.checkpoint is not None:
                    keep_replaced_model(files.model_path, self.warn)
                metadata = peer.model_metadata(round, self.recipe, self.gate)
                saved_model = files.save_final_model(vector, learner.layout, metadata)
                self._record_model_source(saved_model.file)
        return saved_model

    def personalize(self, common: Vector | None) -> tuple[Vector | None, str]:
        """Personalize and save the final model if requested, and return it (or None) and a sentence for the user."""
        learner, files, round = self.driver.learner, self.config.output.files, self.outcome.round
        if common is None or self.recipe is None or not self.recipe.personalize or not self._may_fine_tune:
            return None, ""
        if not isinstance(learner, TorchLearner) or (vector := personalize(learner, common, round)) is None:
            return None, "Not personalized: no gain was found on validation samples. Use the common model."
        place = "Result.personalized"
        if files is not None:
            files.save_round_model(PERSONALIZED_DIR, vector, learner.layout, self.config.model_metadata(round))
            if files.personalized_path.is_file():  # otherwise the failure has been reported
                self._record_model_source(files.personalized_path)
                place = str(files.personalized_path)
        return vector, f"Personalizing lowered the validation loss. For data like this peer's, use {place}"

    @property
    def _may_fine_tune(self) -> bool:
        """Whether the run ended with a trained model that will not be released to another party."""
        is_trained = self.outcome.round > 0 and self.outcome.exception is None and self.driver.is_idle
        return is_trained and self.config.release.gate is None

    def _record_model_source(self, model: Path | None) -> None:
        """Record which dataset and run the saved model was trained on, for later privacy checks."""
        gate = self.gate
        if gate is not None and model is not None:
            run = gate.source.run if gate.has_noise else ""
            try:
                save_model_source(model, ReleaseSource(gate.source.data, run, pretrained=gate.source.pretrained))
            except UsageError as error:
                self.warn(f"cannot record which data {model} was trained on: {error}")

    def _evaluate(self, model: Vector | None) -> tuple[Vector, Evaluation] | None:
        learner = self.driver.learner
        if learner is None or model is None or not self.driver.is_idle:
            return None
        learner.load(model)
        return model, learner.evaluate()

    def _fine_tune(self, model: Vector | None) -> tuple[Vector, Evaluation] | None:
        """Fine-tune the final model on the local data, and return the new parameters and their evaluation.

        The result is None if fine-tuning was not requested, or if the model will be released to another party.
        """
        recipe, learner = self.recipe, self.driver.learner
        if recipe is None or learner is None or model is None or not recipe.tune or not self._may_fine_tune:
            return None
        learner.load(model)
        fine_tune(learner, self.outcome.round, recipe.tune)
        vector = torch.empty_like(model)
        learner.parameters(vector)
        return vector, learner.evaluate()
