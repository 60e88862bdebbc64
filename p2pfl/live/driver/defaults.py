"""Checks which of the choices of `auto` a live peer with another model can use by default."""

from collections.abc import Mapping
from math import isfinite
from typing import Any

from p2pfl.data.examples import Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.errors import RecipeError
from p2pfl.learning.learner import Learner
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.protocol.messages import Settings
from p2pfl.protocol.rounds.neighborhood import why_cannot_start
from p2pfl.recipe.auto import DataProfile, LearnerAbilities, choose_peer_defaults
from p2pfl.recipe.from_settings import build_network_recipe
from p2pfl.recipe.protocol_rules import build_protocol_rules
from p2pfl.types import AUTO

_MEASURING_SETTINGS = ("rollback", "stop_after")


def add_peer_defaults(settings: Settings, peers: int, abilities: LearnerAbilities) -> dict[str, Any]:
    """Return the settings with the defaults of live peers, except those that would keep the run from starting."""

    def find_obstacle(candidate: Mapping[str, Any]) -> str:
        return why_cannot_start(build_protocol_rules(build_network_recipe(candidate)), peers, 0)

    def check(candidate: Mapping[str, Any]) -> None:
        if (obstacle := find_obstacle(candidate)) and not find_obstacle(settings):
            raise RecipeError(obstacle)

    return choose_peer_defaults(settings, peers, abilities, check)


def relies_on_loss(requested: Settings, chosen: Settings) -> bool:
    """Return whether a default needs the loss of a model that is not being trained."""
    added = chosen.keys() - requested.keys()
    return requested.get("rounds") != AUTO and not added.isdisjoint(_MEASURING_SETTINGS)


def can_measure_loss(learner: Learner) -> bool:
    """Return whether a learner can read its samples again, and its model has a loss in evaluation mode."""
    if not isinstance(learner, TorchLearner):
        return False
    if learner.only_mixes:  # the other peers' losses decide
        return True
    if getattr(learner.training_examples, "is_stream", False):
        return False
    try:
        return isfinite(learner.own_loss(is_spread=True))
    except Exception:  # the user's module may work only in training mode, as detection models do
        return False


def profile_of_rows(train: Examples | None) -> DataProfile | None:
    """Return the profile of a module's samples if they are rows of numbers. It depends only on shapes and types."""
    if train is None or isinstance(train, LazyExamples) or not train.first_input.is_floating_point():
        return None
    outputs = 1 if train.targets.is_floating_point() else 2
    return DataProfile("table", tuple(train.first_input.shape[1:]), outputs)
