"""Builds the training loop in which a data owner trains an untrusted model.

The owner, not the model's author, controls batching, gradient clipping and noise.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch

from p2pfl.data.examples import Data
from p2pfl.errors import ProtocolError, UsageError
from p2pfl.grid.policy.checks import LoopSettings
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.training.losses_and_optimizers import get_loss, get_optimizer_factory
from p2pfl.learning.learner import Loss, OutgoingModelHook
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.privacy.differential import PrivacySettings
from p2pfl.recipe.from_settings import effective_settings
from p2pfl.recipe.recipe import LocalTraining, NetworkRecipe
from p2pfl.safe_graph.graph import SafeGraph
from p2pfl.safe_graph.module import SafeModule
from p2pfl.types import Setting
from p2pfl.vectors.layout import Vector

ReleaseHook = Callable[[int, Vector, Vector, LoopSettings], Vector]  # see `ApprovedRun.prepare_release`


@dataclass(frozen=True)
class CheckedTraining:
    """A validated training proposal together with the owner's data, from which learners are built."""

    proposal: Proposal
    weights: Mapping[str, torch.Tensor]
    data: Data
    seat: str

    def build_learner(self, recipe: NetworkRecipe, release: ReleaseHook) -> TorchLearner:
        """Build the learner for training with other owners, which passes each round's model through `release`."""
        training = recipe.learner_kwargs
        privacy = training["privacy"] = training["privacy"] or _clipping_only(recipe)
        learner = self._build_learner(
            recipe, training, leaving=lambda round, before, after: release(round, before, after, applied)
        )
        assert learner.plan is not None  # gradient clipping is always enabled
        samples = len(self.data.train)
        applied = LoopSettings(
            samples=samples,
            batch=min(recipe.batch_size, samples),
            noise=learner.plan.noise,
            clip=privacy.clip,
            lr=recipe.lr,
            adaptive=self.proposal.optimizer.startswith("adam"),
        )
        learner.leave_out_frozen()
        return learner

    def build_local_learner(self, recipe: NetworkRecipe) -> TorchLearner:
        """Build a learner for local-only training, without noise because its model is never shared."""
        training = recipe.learner_kwargs
        training["privacy"] = _clipping_only(recipe)
        return self._build_learner(recipe, training)

    def build_initial_model(self) -> SafeModule:
        return SafeModule(SafeGraph.of_json(self.proposal.graph), self.weights)

    def _build_learner(
        self, recipe: NetworkRecipe, training: LocalTraining, leaving: OutgoingModelHook | None = None
    ) -> TorchLearner:
        return TorchLearner(
            self.build_initial_model(),
            self.data.train,
            self.data.test,
            loss=proposal_loss(self.proposal),
            optimizer=get_optimizer_factory(self.proposal.optimizer, recipe.lr),
            seat=self.seat,
            leaving=leaving,
            evaluated_at_once=recipe.batch_size,  # the graph's memory use was checked for this batch size
            **training,
        )


def run_settings(proposal: Proposal, graph_digest: str) -> dict[str, Setting]:
    """Return the complete settings of a training run as the owner approves them.

    Settings that the proposal omits are included with their defaults. Otherwise, the peer with the lowest seat could
    choose them after the owner's approval.
    """
    return effective_settings({**proposal.recipe, "model": f"graph-{graph_digest[:32]}"})


def proposal_loss(proposal: Proposal) -> Loss:
    """Return the loss function of a proposal, which is given by name or as a serialized graph.

    Raises:
        ProtocolError: If the loss is invalid.
    """
    if not proposal.loss.startswith("{"):
        try:
            return get_loss(proposal.loss)
        except UsageError as error:
            raise ProtocolError("impossible settings", str(error)) from error
    return SafeModule(SafeGraph.of_json(proposal.loss.encode()))


def _clipping_only(recipe: NetworkRecipe) -> PrivacySettings:
    """Return privacy settings that clip each sample's gradient but add no noise."""
    return PrivacySettings(epsilon=0.0, delta=recipe.delta, clip=recipe.clip, noise=0.0, unit="sample")
