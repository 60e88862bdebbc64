"""Estimates the memory of a simulation from the model that was actually built, whether it is built in or the user's."""

from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.errors import RecipeError
from p2pfl.printable import pluralize
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.size_limits import require_memory
from p2pfl.simulation.setup.problem import Problem
from p2pfl.vectors.layout import ModelLayout

_TYPICAL_COPIES = 4  # of each peer's model: before and after mixing, the optimizer's state, and a checkpoint


def model_bytes(layout: ModelLayout) -> int:
    """Return the size of one copy of the values that a peer trains."""
    return layout.size * layout.torch_dtype.itemsize


def has_global_model(recipe: Recipe, layout: ModelLayout) -> bool:
    """Return whether all peers have the same model after every round, because a server or a ring averages all of it."""
    return recipe.has_server_or_ring and select_shared_tensors(layout, recipe.share, recipe.buffers).is_full_model


def stored_model_count(problem: Problem, layout: ModelLayout) -> int:
    """Return how many models an engine holds: one per peer, or else the global model and those of a round's clients."""
    if has_global_model(problem.recipe, layout):
        return min(problem.peers, problem.recipe.participant_count(problem.peers) + 1)
    return problem.peers


def estimate_run_bytes(problem: Problem, layout: ModelLayout) -> int:
    """Return the memory that all peers' models typically need. Use this to plan workers, and not to reject a run."""
    return _TYPICAL_COPIES * stored_model_count(problem, layout) * model_bytes(layout)


def check_models_fit(problem: Problem, layout: ModelLayout) -> None:
    """Raise `RecipeError` if the peers' models cannot fit in this machine's memory."""
    copies = 2 if problem.recipe.averages_models else 1  # mixing reads the old models while it writes the new ones
    require_memory(
        f"{pluralize(problem.peers, 'peer')} with {layout.size:,} parameters each",
        copies * stored_model_count(problem, layout) * model_bytes(layout),
        "Use fewer peers or a smaller model.",
        RecipeError,
    )
