"""Describes how the baselines of simulations differ in cost from the runs that they are compared with."""

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2pfl.recipe.recipe import Recipe


def describe_unequal_costs(runs: Iterable[tuple["Recipe", Collection[str]]]) -> str:
    """Return the note to show beside the baselines' scores, or "" if the comparison is at equal cost.

    Args:
        runs: The resolved recipe of each simulated run that is shown, and the names of the baselines that it has.
    """
    runs = list(runs)
    has_others = len({recipe.algorithm for recipe, _ in runs}) > 1
    has_server = any(recipe.has_server for recipe, _ in runs)
    peer_counts = set()
    notes = []
    for recipe, baselines in runs:
        if recipe.fair_baselines:
            continue
        is_pooled = "pooled" in baselines or (recipe.algorithm == "pooled" and has_others)
        participant_count = recipe.participant_count(recipe.peers)
        if is_pooled and recipe.steps and participant_count > 1:
            peer_counts.add(participant_count)
        if "fedavg" in baselines and recipe.participation < 1:
            notes.append("The baseline fedavg trains all peers in every round.")
        if recipe.algorithm == "fedavg" and not recipe.has_server and (has_others or has_server):
            notes.append("With all peers, fedavg counts the bytes that each sends to every other, not a server's.")
    if peer_counts:
        fractions = " or ".join(f"1/{count}" for count in sorted(peer_counts))
        notes.insert(0, f"The pooled model takes {fractions} of the peers' total steps, so it sees fewer samples.")
    if not notes:
        return ""
    return " ".join([*dict.fromkeys(notes), "To compare at equal cost, run with --fair-baselines."])
