"""Personalizes a live peer's final model, and adds the verdict on its models to the result."""

import asyncio
import threading
from dataclasses import replace

from msgspec import structs
from torch import nn

from p2pfl.errors import UsageError
from p2pfl.extensions.verdict.comparison import Comparison
from p2pfl.learning.modules import copy_module
from p2pfl.learning.training.fine_tuning import personalize
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.driver import RunOutcome
from p2pfl.live.extension import LiveExtension
from p2pfl.live.final_model import may_fine_tune, record_model_source
from p2pfl.live.result import Result
from p2pfl.live.state.config import PeerConfig
from p2pfl.runtime.tasks import run_with_graceful_stop
from p2pfl.storage.models.model_metadata import ModelMetadata
from p2pfl.storage.run_layout import PERSONALIZED_DIR
from p2pfl.vectors.layout import Vector, load_vector_into_module


class VerdictExtension(LiveExtension):
    """The live part of personalization and the verdict."""

    comparison: Comparison  # set when the run ends
    of_saved_run = Comparison.of_saved_run
    _personalized: Vector | None = None
    _outcome_text = ""

    @classmethod
    def configure(cls, config: PeerConfig) -> PeerConfig:
        model, alone = config.training.model, config.options["alone"]
        if alone and not isinstance(model, nn.Module | LearnerBuilder):
            raise UsageError("alone=True cannot be used if model is a function. Pass a module or a model name.")
        may_train_alone = alone or (alone is None and config.options["share_scores"])
        untrained = copy_module(model) if may_train_alone and isinstance(model, nn.Module) else None
        return replace(config, options={**config.options, "untrained": untrained})  # training alone starts from it

    def describe_model(self, metadata: ModelMetadata) -> ModelMetadata:
        run, model = self.run, self.run.config.training.model
        is_lone = len(run.members) <= 1 and not run.counters.totals(run.isolation.mixed_rounds).mixed
        if is_lone and isinstance(model, LearnerBuilder):  # its own rows are those of the whole network
            return structs.replace(metadata, decision_weights=metadata.decision_weights or model.own_decision_weights())
        return metadata

    def on_model_saved(self, vector: Vector | None, outcome: RunOutcome) -> None:
        run = self.run
        has_fetched_result = run.config.checkpoint is not None and run.saved_early is not None
        is_trained = bool(run.history) or has_fetched_result
        has_averaged = run.counters.totals(run.isolation.mixed_rounds).mixed > 0
        self.comparison = Comparison(run.config, run.settings, outcome.round, has_averaged, run.warn, run.threads)
        if vector is None or not is_trained:
            return
        if run.recipe and run.recipe.personalize and may_fine_tune(run, outcome):
            self._personalized, self._outcome_text = self._personalize(vector, outcome.round)
        if outcome.exception is None and run.driver.is_idle:
            self.comparison.score(run.driver.learner, vector, self._personalized, run.model_file)

    def _personalize(self, common: Vector, round: int) -> tuple[Vector | None, str]:
        """Personalize and save the final model, and return it (or None) and a sentence for the user."""
        config = self.run.config
        learner = self.run.driver.learner
        files = self.run.config.output.files
        metadata, own_weights = config.model_metadata(round), self.comparison.own_weights
        vector = personalize(learner, common, round) if isinstance(learner, TorchLearner) else None
        finding = "Personalizing lowered the validation loss."
        if vector is None and own_weights and not metadata.decision_weights:
            vector, finding = common, "A class is rare here, but the common model has no threshold for it."
        if vector is None or learner is None:
            return None, "Not personalized: no gain was found on validation samples. Use the common model."
        place = "Result.personalized"
        if files is not None:
            metadata = structs.replace(metadata, decision_weights=own_weights)
            if self.run.gate is not None:
                metadata = structs.replace(metadata, provenance=self.run.provenance.current)
            files.save_round_model(PERSONALIZED_DIR, vector, learner.layout, metadata)
            if files.personalized_path.is_file():  # otherwise the failure has been reported
                record_model_source(self.run, files.personalized_path)
                place = str(files.personalized_path)
        return vector, f"{finding} For data like this peer's, use {place}"

    def on_result(self, result: Result) -> Result:
        learner, module = self.run.driver.learner, None
        if isinstance(learner, TorchLearner) and self._personalized is not None:
            module = copy_module(learner.model).eval()
            load_vector_into_module(module, learner.layout, self._personalized)
        verdict = self.comparison.verdict()
        return replace(result, personalized=module, personalization=self._outcome_text, verdict=verdict)

    async def after_run(self, result: Result, stopped: threading.Event) -> Result:
        if not self.options["alone"] or stopped.is_set() or result.verdict is None:
            return result
        with self.comparison.warning_on_error():
            await run_with_graceful_stop(asyncio.to_thread(self.comparison.add_alone, stopped.is_set), stopped.set)
        return replace(result, verdict=self.comparison.verdict() or result.verdict)


EXTENSION = VerdictExtension
