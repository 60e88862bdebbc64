"""Computes the number of steps and the batch size of simulated peers."""

from collections.abc import Sequence, Sized

from p2pfl.recipe.recipe import Recipe


def steps_per_round(recipe: Recipe, num_samples: int) -> int:
    """Return the number of gradient steps per round for a peer with the given number of samples."""
    return recipe.steps or recipe.epochs * -(-num_samples // recipe.batch_size)


def max_batch_size(recipe: Recipe, parts: Sequence[Sized]) -> int:
    """Return the size of the largest batch, which is the batch size unless every peer has fewer samples."""
    return min(recipe.batch_size, max(len(part) for part in parts))
