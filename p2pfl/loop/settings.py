"""Chooses the default settings of a user's own loop, and refuses those that p2pfl cannot apply to one."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from torch import nn

from p2pfl.averaging.method import sample_weighting_incompatibility
from p2pfl.budget.ledger import Ledger
from p2pfl.errors import RecipeError, UsageError
from p2pfl.graphs.sample_weighting import supports_sample_weighting
from p2pfl.live.peer_arguments import warn_no_effect
from p2pfl.protocol.messages import Settings
from p2pfl.protocol.recipe_agreement import has_noise
from p2pfl.recipe.auto import without_auto
from p2pfl.recipe.from_settings import RequestedSettings, build_network_recipe
from p2pfl.recipe.read_options import READ_SETTINGS
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.settings import DATA, SETTINGS, TRAINING
from p2pfl.vectors.layout import persistent_float_buffers

NEIGHBOR_WAIT_S = 600.0  # a neighbor may be validating, and one that is left behind would finish its loop alone
_NO_EPSILON = (
    "p2pfl.gossip sees neither the samples nor the steps of your loop, so it cannot guarantee an epsilon. Use "
    "p2pfl.Peer for differential privacy."
)
_LOOP_ARGUMENTS = (
    {name for name, entry in SETTINGS.items() if entry.about.group in (TRAINING, DATA)} - {"seed", "common_model"}
) | {*READ_SETTINGS, "train", "test", "schedule", "metrics", "validation", "device", "mixed_precision", "alone"}
_FILE_ARGUMENTS = {"resume", "keep", "init", "facts"}


def check_options(options: Mapping[str, Any]) -> None:
    """Raise `UsageError` if a keyword of `Peer` does not apply to a loop."""
    if has_noise(options):
        raise RecipeError(_NO_EPSILON)
    if options.get("dataset") and Ledger().limit(options["dataset"]) is not None:
        raise UsageError(f"{options['dataset']} has a privacy budget. {_NO_EPSILON}")
    if unused := sorted(options.keys() & _LOOP_ARGUMENTS):
        raise UsageError(f"{unused[0]} has no effect in p2pfl.gossip, because your loop decides it. Remove it.")
    if unused := sorted(options.keys() & _FILE_ARGUMENTS):
        raise UsageError(
            f"{unused[0]} has no effect in p2pfl.gossip, because your script loads and saves its own weights. Remove "
            "it. A script that is started again rejoins the run."
        )
    for name in filter(options.get, ("clip", "delta", "dp_unit")):
        warn_no_effect(name, "your loop takes the steps, without differential privacy")
    method = {name: options.get(name) for name in ("algorithm", "compressor", "prox", "robust", "weighting")}
    complete_settings({}, dict(RequestedSettings.from_arguments(**method).settings))


def default_settings(model: nn.Module, every: int) -> Settings:
    """Return the settings that a loop's run has unless a peer asks for others."""
    buffers = "mix" if persistent_float_buffers(model) else "refuse"
    return {"model": "own", "rounds": 0, "steps": every, "buffers": buffers, "min_deadline_s": NEIGHBOR_WAIT_S}


def why_unweighted(recipe: NetworkRecipe) -> str:
    """Return why a recipe cannot weight its members, or an empty string."""
    method = recipe.method
    if recipe.secure:
        return "secure sums hide the sites' contributions"
    if method.rule is not None:
        return "a robust run trusts no site's claim"
    if method.algorithm.exchange != "average" or sample_weighting_incompatibility(method.algorithm):
        return f"the algorithm {method.algorithm.name} cannot weight them"
    with suppress(UsageError):  # the protocol reports a topology that does not suit the number of members
        if not supports_sample_weighting(recipe.build_topology(recipe.min_peers)):
            return f"the topology {recipe.topology} cannot weight them"
    return ""


def has_default_topology(recipe: NetworkRecipe) -> bool:
    """Return whether a recipe's graph and mixing weights are the defaults."""
    return all(getattr(recipe, name) == SETTINGS[name].default for name in ("topology", "mixing"))


def complete_settings(defaults: Settings, settings: Settings) -> Settings:
    """Return the network's settings with a loop's defaults, or raise `RecipeError` if a loop cannot follow them."""
    if has_noise(settings):
        raise RecipeError(f"the network trains with differential privacy. {_NO_EPSILON}")
    if without_auto(settings) != settings or any(map(settings.get, ("rounds", "stop_after", "tune"))):
        raise RecipeError(
            "the other peers let p2pfl train their models, and decide when that ends. Use p2pfl.gossip on all peers, "
            "or pass run_name= to keep this run apart."
        )
    completed = {**defaults, **settings}
    recipe = build_network_recipe(completed)
    algorithm, rule = recipe.method.algorithm, recipe.method.rule
    reasons = {
        f"algorithm {recipe.algorithm} must correct each optimizer step": algorithm.step_correction is not None,
        "prox must correct each optimizer step": recipe.prox,
        f"algorithm {recipe.algorithm} changes the model while it trains": algorithm.exchange == "pairs",
        f"robust {recipe.robust} must compute losses on the training data": rule is not None and rule.asks_losses,
        f"algorithm {recipe.algorithm} must count the examples before the run starts": recipe.method.multiplied,
    }
    if reason := next((reason for reason, applies in reasons.items() if applies), ""):
        raise RecipeError(f"{reason}, which p2pfl cannot do in your own loop. Remove the setting, or use p2pfl.Peer.")
    if recipe.weighting == "examples" and recipe.mixing == "auto" and settings.get("topology") in (None, "complete"):
        # With other mixing weights, a large site would end each epoch near its own model.
        return {"topology": "complete", "exact_average": True, **completed}
    return completed
