"""Tracks a live peer's best round. With `stop_after`, makes it the final model and keeps it in the checkpoints."""

from dataclasses import replace

from msgspec import structs

from p2pfl.events import RoundFinished, RunEvent
from p2pfl.extensions.stopping.protocol import StoppingExtension
from p2pfl.learning.decision import class_counts, rare_classes
from p2pfl.learning.learner import Learner
from p2pfl.learning.training.converged import pack_selection
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.extension import LiveExtension
from p2pfl.live.result import Result
from p2pfl.optimization.stopping import StoppingRule
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.prepared import Prepared
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.saved_rounds import BEST_ROUND_METRICS, BestRound
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.vectors.layout import Vector


class BestRoundKeeper(LiveExtension):
    """The live part of stopping."""

    _protocol: StoppingExtension | None = None
    _has_rare_class = False

    @property
    def _rule(self) -> StoppingRule[Vector] | None:
        return self._protocol.rule if self._protocol is not None else None

    def attach(self, core: PeerCore) -> None:
        self._protocol = core.attach(StoppingExtension)

    def on_learner_built(self, prepared: Prepared, learner: Learner, recipe: NetworkRecipe) -> Prepared:
        checkpoint, files = self.run.config.checkpoint, self.run.config.output.files
        if isinstance(learner, TorchLearner) and learner.training_examples is not None:
            self._has_rare_class = bool(rare_classes(class_counts(learner.training_examples)))
        if checkpoint is not None and files is not None:
            self.run.best = files.best_round_before(checkpoint.round, by_loss=self._has_rare_class)
        return prepared

    def on_event(self, event: RunEvent) -> None:
        if isinstance(event, RoundFinished):
            metrics = {"round": event.round, "test_accuracy": event.test_accuracy, "test_loss": event.test_loss}
            candidate = BestRound.of({**metrics, **event.metrics})
            if candidate is not None and candidate.beats(self.run.best, by_loss=self._has_rare_class):
                self.run.best = candidate

    def on_checkpoint(self, saved: CheckpointContents) -> CheckpointContents:
        rule = self._rule
        metadata = saved.metadata
        average = self.run.driver.moving_average
        if rule is None or self.run.recipe is None:
            return saved
        if rule.best_model is not None and (rule.has_converged or metadata.round == self.run.recipe.rounds):
            settings = {**metadata.settings, "rounds": metadata.round}  # a converged run is complete
            facts = saved.model_metadata and saved.model_metadata.of_round(min(rule.best_round + 1, metadata.round))
            return replace(
                saved,
                metadata=structs.replace(metadata, settings=settings),
                vector=rule.best_model,
                model_metadata=facts,
            )
        return replace(saved, selection=pack_selection(average, rule)) if average else saved

    def on_result(self, result: Result) -> Result:
        rule = self._rule
        evaluation = result.tuned
        best = result.best
        if rule is None:
            return result
        final = None if self.run.core is None else self.run.core.final_model
        if final is not None and evaluation is not None:
            scores = {**evaluation.metrics, "test_accuracy": evaluation.accuracy, "test_loss": evaluation.loss}
            best = BestRound(final.round, {name: scores.get(name) for name in BEST_ROUND_METRICS}, is_final=True)
        return replace(result, best=best, converged=rule.has_converged)


EXTENSION = BestRoundKeeper
