"""Collects the facts about a simulation that decide which of its settings have no effect."""

from p2pfl.recipe.settings.conditions import RunFacts
from p2pfl.simulation.setup.data_split import is_quadratic
from p2pfl.simulation.setup.problem import Problem
from p2pfl.specs import split_names


def simulation_facts(problem: Problem, *, has_module: bool) -> RunFacts:
    """Return all facts but the engine. `has_module` is whether the user passed the model as an `nn.Module`."""
    recipe = problem.recipe
    return RunFacts(
        is_simulated=True,
        draws_all_peers=recipe.participant_count(recipe.peers) == recipe.peers,
        lacks_buffers=recipe.buffers != "refuse" and not [*problem.build().buffers()],
        has_given_weights=has_module,
        has_other_classes=set(split_names(recipe.classes)) != set(problem.data.labels),
        has_tensor_data=problem.data.preparation.get("kind") not in ("table", "text"),
        lacks_test_samples=problem.test is None or is_quadratic(recipe),
    )
