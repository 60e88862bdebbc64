"""Refuses the settings with which a simulated baseline would not be the method that the literature describes."""

from collections.abc import Collection

from p2pfl.recipe.checks import ALL_REDUCE, find_obstacle_to_global_model, no_global_model_error, setting_error
from p2pfl.recipe.recipe import UNSUPPORTED_BY_SERVER, Recipe

_UNSUPPORTED_BY_ALL_REDUCE = (*UNSUPPORTED_BY_SERVER, "compressor", "churn", "participation")
_ALTERNATIVE = "use algorithm gossip with topology complete"


def check_baseline(recipe: Recipe) -> None:
    """Raise `RecipeError` if a setting asks for more than the weighted mean that a server or all-reduce computes."""
    if recipe.algorithm == ALL_REDUCE and (unsupported := recipe.changed_settings(_UNSUPPORTED_BY_ALL_REDUCE)):
        name = unsupported[0]
        alternative = _ALTERNATIVE if name in UNSUPPORTED_BY_SERVER else "use algorithm fedavg"
        raise setting_error(name, f"{ALL_REDUCE} does not support this setting. Remove it, or {alternative}.")
    if recipe.has_server and (unsupported := recipe.changed_settings(UNSUPPORTED_BY_SERVER)):
        name = unsupported[0]
        cause = recipe.server_settings[0]
        message = (
            f"with {cause}, fedavg has a server, which does not support this setting. Remove it, or {_ALTERNATIVE}."
        )
        raise setting_error(name, message)
    if obstacle := obstacle_to_global_model(recipe):
        raise no_global_model_error(recipe, obstacle)


def obstacle_to_global_model(recipe: Recipe) -> str:
    """Return the setting because of which a simulation of fedavg would give its peers different models, or ""."""
    uses_mixing_weights = recipe.algorithm == "fedavg" and not (recipe.has_server or recipe.is_plain_dpsgd)
    return find_obstacle_to_global_model(recipe) if uses_mixing_weights else ""


def check_references(recipe: Recipe, references: Collection[str]) -> None:
    """Raise `RecipeError` if baselines without a clock are to be compared with a run of a simulated duration."""
    if recipe.duration_s and references:
        message = "the baselines in references are not timed. In a sweep, list them as values of algorithm instead."
        raise setting_error("duration_s", message)
