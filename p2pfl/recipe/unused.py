"""Finds the settings that a user gave but a run does not use, and words the warnings about them."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

import msgspec

from p2pfl.graphs import named
from p2pfl.migrations.settings import is_stored_recipe
from p2pfl.optimization.named import ignores_lr, make_optimizer
from p2pfl.printable import format_names
from p2pfl.recipe.read_options import AUTO_OPTIONS, read_options
from p2pfl.recipe.recipe import EXACT_BASELINES, NETWORK_MODEL_SETTINGS, NetworkRecipe, Recipe
from p2pfl.recipe.settings import SETTINGS
from p2pfl.recipe.settings.conditions import NO_TRAINING, Condition, RunFacts

_SCALAR_SETTINGS = ("engine", "peers", "rounds", "topology", "topology_seed", "mixing", "seed")


def given_settings(settings: Mapping[str, Any], typed: Collection[str] = ()) -> list[str]:
    """Return the names of the settings that ask for something.

    Args:
        settings: The settings of a run, before `auto` adds its choices.
        typed: The names that the user wrote. A quantity among them counts even with its default value, as in
            `--clip 1`, unless the names are those of a stored recipe, which lists every setting.
    """
    if is_stored_recipe(typed):
        typed = ()
    names = []
    for name, entry in SETTINGS.items():
        is_typed_quantity = name in typed and entry.kind is float and entry.default != 0
        if is_typed_quantity or settings.get(name, entry.default) != entry.default:
            names.append(name)
    return names


def find_unused(recipe: NetworkRecipe, given: Collection[str], facts: RunFacts) -> dict[str, Condition]:
    """Return each of the `given` settings that has no effect, with the first of its conditions that holds."""
    run = _with_recipe(facts, recipe)
    unused = {}
    for name in given:
        conditions = SETTINGS[name].about.unused_if
        if name not in _SCALAR_SETTINGS:
            conditions = (NO_TRAINING, *conditions)
        if holding := [condition for condition in conditions if condition.holds(run)]:
            unused[name] = holding[0]
    return unused


def describe_unused(unused: Mapping[str, Condition]) -> list[str]:
    """Return one warning for each condition, which names all the settings that it affects."""
    warnings = []
    for condition in dict.fromkeys(unused.values()):
        names = [name for name in unused if unused[name] == condition]
        subject = format_names(names, len(names), conjunction="and")
        verb = "has" if len(names) == 1 else "have"
        warnings.append(f"{subject} {verb} no effect, because {condition.reason}. {condition.advice}".strip())
    return warnings


def _with_recipe(facts: RunFacts, recipe: NetworkRecipe) -> RunFacts:
    settings = {name: entry.default for name, entry in SETTINGS.items()} | msgspec.structs.asdict(recipe)
    has_own_lr = facts.has_optimizer_object or ignores_lr(recipe.optimizer)
    only_optimizer_uses_lr = recipe.method.plain and not recipe.proximal_step_weight
    timing = {name for name in NETWORK_MODEL_SETTINGS if settings[name] != SETTINGS[name].default}
    return replace(
        facts,
        settings=settings,
        has_stateless_optimizer=make_optimizer(recipe.optimizer).plain and not facts.has_optimizer_object,
        ignores_lr=has_own_lr and only_optimizer_uses_lr,
        ignores_topology_seed=named.ignores_seed(recipe.topology),
        names_columns=bool(read_options(settings).keys() - {"if_present", *AUTO_OPTIONS}),
        averages_pairs=recipe.method.algorithm.exchange == "pairs",
        averages_exactly=_averages_exactly(recipe),
        is_timed_without_server=settings["engine"] == "event" or bool(timing - {"server_limit"}),
    )


def _averages_exactly(recipe: NetworkRecipe) -> bool:
    """Return whether the recipe is an exact baseline in a form that does not read the topology's mixing weights."""
    if recipe.algorithm not in EXACT_BASELINES:
        return False
    if recipe.sample_weight_fn is not None:
        return True
    return isinstance(recipe, Recipe) and (recipe.has_server_or_ring or (recipe.is_plain_dpsgd and not recipe.attack))
