"""Recognizes the recipes for which releases up to format 4 compute wrong updates."""

from dataclasses import dataclass

from p2pfl.optimization.named import make_optimizer
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.specs import parse_name, plugins


@dataclass(frozen=True)
class UpdateFault:
    """A combination of settings that earlier releases miscalculate, and the effect on a peer's model."""

    settings: str
    effect: str

    def __str__(self) -> str:
        return f"{self.settings} ({self.effect})"


def find_update_faults(recipe: NetworkRecipe) -> list[UpdateFault]:
    """Return the faults that apply to a recipe. Any custom algorithm may have momentum."""
    faults = []
    if recipe.prox and _may_have_momentum(recipe):
        faults.append(UpdateFault("prox with momentum", "the proximal term is too weak, by the factor 1 - momentum"))
    if parse_name(recipe.algorithm) == "chebyshev" and recipe.buffers == "mix":
        effect = "buffers are extrapolated, so a variance can become negative"
        faults.append(UpdateFault("chebyshev with buffers = mix", effect))
    return faults


def _may_have_momentum(recipe: NetworkRecipe) -> bool:
    if plugins.split_function_spec(recipe.algorithm) or parse_name(recipe.algorithm) == "momentum-tracking":
        return True
    if plugins.split_function_spec(recipe.optimizer):  # its proximal step is unchanged
        return False
    return make_optimizer(recipe.optimizer).gradient_gain not in (None, 1)
