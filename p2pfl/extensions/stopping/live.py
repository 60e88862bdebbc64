"""Makes the best round of a run with `stop_after` the final model, and keeps it in the checkpoints."""

from dataclasses import replace

from msgspec import structs

from p2pfl.extensions.stopping.protocol import StoppingExtension
from p2pfl.learning.training.converged import pack_selection
from p2pfl.live.extension import LiveExtension
from p2pfl.live.result import Result
from p2pfl.optimization.stopping import StoppingRule
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.recipe.saved_rounds import BEST_ROUND_METRICS, BestRound
from p2pfl.storage.models.checkpoint import CheckpointContents
from p2pfl.vectors.layout import Vector


class BestRoundKeeper(LiveExtension):
    """The live part of stopping."""

    _protocol: StoppingExtension | None = None

    @property
    def _rule(self) -> StoppingRule[Vector] | None:
        return self._protocol.rule if self._protocol is not None else None

    def attach(self, core: PeerCore) -> None:
        self._protocol = core.attach(StoppingExtension)

    def on_checkpoint(self, saved: CheckpointContents) -> CheckpointContents:
        rule, metadata, average = self._rule, saved.metadata, self.run.driver.moving_average
        if rule is None or self.run.recipe is None:
            return saved
        if rule.best_model is not None and (rule.has_converged or metadata.round == self.run.recipe.rounds):
            settings = {**metadata.settings, "rounds": metadata.round}  # a converged run is complete
            return replace(saved, metadata=structs.replace(metadata, settings=settings), vector=rule.best_model)
        return replace(saved, selection=pack_selection(average, rule)) if average else saved

    def final_model(self) -> Vector | None:
        return self._rule.best_model if self._rule is not None else None

    def on_result(self, result: Result) -> Result:
        rule, evaluation, best = self._rule, result.tuned, result.best
        if rule is None:
            return result
        if rule.best_model is not None and evaluation is not None:
            round = min(rule.best_round + 1, result.round)  # with overlap, an extra exchange ends the last round
            scores = {**evaluation.metrics, "test_accuracy": evaluation.accuracy, "test_loss": evaluation.loss}
            best = BestRound(round, {name: scores.get(name) for name in BEST_ROUND_METRICS}, is_final=True)
        return replace(result, best=best, converged=rule.has_converged)


EXTENSION = BestRoundKeeper
