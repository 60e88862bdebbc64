"""Describes the training loop that an audit attacks: a recipe's loop, or a data owner's loop with small updates."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

from p2pfl.data.examples import Examples
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.recipe.checks import setting_error
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.simulation.setup.problem import Problem

SEAT = "0"
# Builds a learner from the samples, the recipe and a noise seed.
LearnerFactory: TypeAlias = Callable[[Examples, NetworkRecipe, int], TorchLearner]


@dataclass(frozen=True)
class TrainingLoop:
    """A description of how model updates are computed, and how many of them a neighbor can sum.

    Attributes:
        make_learner: Factory that builds the learner of the audited peer.
        rounds: Number of rounds whose updates are summed.
        steps: Number of steps per round that use the same sample.
        gain: Total weight change caused by one gradient, in units of the learning rate. It exceeds 1 with momentum.
    """

    make_learner: LearnerFactory
    rounds: int = 1
    steps: int = 1
    gain: float = 1.0


def recipe_training_loop(problem: Problem) -> TrainingLoop:
    """Return the training loop of a recipe, for which attacking a single step is sufficient.

    Raises:
        RecipeError: If the optimizer's updates are not proportional to the gradients, which the attacks require.
    """
    optimizer = problem.recipe.optimizer_config.optimizer
    if optimizer.adaptive or optimizer.own is not None:
        raise setting_error(
            "optimizer",
            "the audit can only reconstruct samples from updates that are proportional to the gradients. Use the "
            "optimizer sgd.",
            problem.recipe.optimizer,
        )

    def learner(examples: Examples, recipe: NetworkRecipe, noise_seed: int) -> TorchLearner:
        create = partial(TorchLearner, loss=problem.loss, class_names=problem.data.labels, seat=SEAT)
        return create(problem.build(), examples, noise_seed=noise_seed, **recipe.learner_kwargs)

    return TrainingLoop(learner)
