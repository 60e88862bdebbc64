"""Provides one peer's part of training until convergence: a moving average of its model, and its validation loss."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import takewhile

import torch

from p2pfl.data.examples import Examples
from p2pfl.data.validation import validation_mask
from p2pfl.errors import DataError
from p2pfl.learning.learner import Evaluation, Learner
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.optimization.stopping import StoppingRule
from p2pfl.recipe.auto import VALIDATION_FRACTION
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.vectors.layout import Vector
from p2pfl.vectors.state import State

_MIN_AVERAGING_RATE = 0.1  # the weight of the newest model; a lower rate smooths more but lags further behind


@dataclass
class MovingAverage:
    """An exponential moving average of the models after each round.

    It removes the noise of the last steps, as a decaying learning rate would, without a known number of rounds.

    Source: Polyak and Juditsky, "Acceleration of stochastic approximation by averaging", 1992.
    """

    average: torch.Tensor | None = None
    count: int = 0  # of the models so far

    def update(self, models: torch.Tensor) -> torch.Tensor:
        """Add a round's model [size] or models [peers, size], and return the average as a new tensor."""
        rate = max(_MIN_AVERAGING_RATE, 3 / (self.count + 3))  # forget the first rounds quickly
        self.average = models.clone() if self.average is None else self.average.lerp(models, rate)
        self.count += 1
        return self.average


def pack_selection(moving_average: MovingAverage, rule: StoppingRule[Vector]) -> State | None:
    """Return a peer's moving average and best round for a checkpoint, or None before the first decision."""
    if moving_average.average is None or rule.best_model is None:
        return None
    facts = {"count": moving_average.count, "best_round": rule.best_round, "best_losses": rule.best_losses}
    facts |= {"next_round": rule.next_round, "gaps": [list(gap) for gap in rule.gaps]}
    return State({"average": moving_average.average, "best": rule.best_model}, facts)


def validation_fraction(train: Examples | None, requested: float, recipe: NetworkRecipe) -> float:
    """Return the fraction of the training samples to hold out. `stop_after` and `personalize` have a default."""
    is_needed = recipe.stops_early or recipe.personalize
    if requested or not is_needed or train is None or getattr(train, "is_stream", False):
        return requested
    try:
        validation_mask(train, VALIDATION_FRACTION, recipe.seed_for("data"))
    except DataError:  # too few samples, so the other peers' losses decide
        return 0.0
    return VALIDATION_FRACTION


def total_loss(mean_loss: float | None, samples: int) -> float | None:
    """Return the sum of the loss over the samples, or None if it is unknown or not finite."""
    return mean_loss * samples if mean_loss is not None and math.isfinite(mean_loss) else None


def reported_loss(learner: Learner, evaluation: Evaluation) -> float | None:
    """Return the total validation loss in a learner's evaluation, or None if it has none or trains with noise."""
    if not isinstance(learner, TorchLearner) or learner.validation_examples is None or learner.plan is not None:
        return None
    return total_loss(evaluation.metrics.get("validation_loss"), len(learner.validation_examples))


def train_until_converged(
    learner: TorchLearner,
    recipe: NetworkRecipe,
    stopped: Callable[[], bool] = lambda: False,
    on_round: Callable[[int], None] = lambda round: None,
) -> int:
    """Train one learner without a network, as peers do with `stop_after`, and return the number of rounds.

    The learner ends with its best model. `on_round` receives the number of finished rounds.
    """
    average, rule = MovingAverage(), StoppingRule[Vector](recipe.stop_after)
    model, validation = torch.empty(learner.layout.size, dtype=learner.layout.torch_dtype), learner.validation_examples
    round = 0
    while not (rule.has_converged or stopped() or 0 < recipe.rounds <= round):
        learner.train(round, None, stopped)
        learner.parameters(model)
        learner.load(candidate := average.update(model))
        loss = None if validation is None else total_loss(learner.validate(validation).loss, len(validation))
        rule.record(round, {} if loss is None else {"": loss}, candidate)
        learner.load(model)
        on_round(round := round + 1)
    if rule.best_model is not None:
        learner.load(rule.best_model)
    return round


def train_alone(
    learner: TorchLearner,
    recipe: NetworkRecipe,
    rounds: int,
    stopped: Callable[[], bool],
    on_round: Callable[[int], None] = lambda round: None,
) -> None:
    """Train the local-only baseline of a run: until convergence if the recipe says so, or else for `rounds` rounds."""
    if recipe.stops_early:
        train_until_converged(learner, recipe, stopped, on_round)
        return
    for round in takewhile(lambda _: not stopped(), range(rounds)):
        learner.train(round, None, stopped)
        on_round(round + 1)
