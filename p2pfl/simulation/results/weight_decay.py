"""Finds the penalty that an optimizer adds to the training loss."""

from collections.abc import Callable

import torch

from p2pfl.learning.modules import preserve_rng_state
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.setup.problem import Problem
from p2pfl.specs import parse_name
from p2pfl.specs.signatures import read_signature


def objective_decay(problem: Problem) -> float | None:
    """Return the `optimizer_decay` of a problem."""
    return optimizer_decay(problem.recipe, problem.build)


def optimizer_decay(recipe: Recipe, build: Callable[[], torch.nn.Module]) -> float | None:
    """Return λ if the optimizer minimizes the loss plus ½ λ ‖x‖², and otherwise None. For AdamW, λ counts as 0.

    A custom optimizer is tried: it must stand still where the gradient of the loss cancels that of the penalty.
    """
    configured = recipe.optimizer_config.optimizer
    if configured.own is None:
        return 0.0 if parse_name(recipe.optimizer) == "adamw" else configured.decay

    with preserve_rng_state(torch.device("cpu")):
        parameters = [parameter for parameter in build().parameters() if parameter.requires_grad]
        for parameter in parameters:
            parameter.detach().fill_(1)
        try:
            optimizer = configured.own(parameters, recipe.lr)
            if isinstance(optimizer, torch.optim.AdamW):
                return 0.0
            decay = float(optimizer.param_groups[0].get("weight_decay", 0))
            if any(group.get("weight_decay", 0) != decay for group in optimizer.param_groups):
                return None

            # With all parameters at 1, the gradient of the penalty is λ, which a gradient of -λ cancels.
            for parameter in parameters:
                parameter.grad = torch.full_like(parameter, -decay)
            takes_closure = bool(read_signature(optimizer.step).parameters)
            if takes_closure:
                optimizer.step(lambda: 0.0)
            else:
                optimizer.step()
        except Exception:  # a custom optimizer may only work during training
            return None
    is_unchanged = all(bool((parameter == 1).all()) for parameter in parameters)
    return decay if is_unchanged else None
