"""Determines how many Byzantine neighbors a robust rule assumes, and how many neighbors it needs in total."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfl.averaging.robust.rule import NeighborCountCheck
from p2pfl.errors import RecipeError

_MIN_NEIGHBORS = 3  # with two neighbors, as on a ring, an attacker on each side can isolate a peer


def make_tolerance_functions(
    name: str, attackers: int | None, extra_neighbors: int = 0
) -> tuple[Callable[[int], int], NeighborCountCheck]:
    """Return a function for a robust rule's assumed number of attackers, and a check for too few neighbors.

    A rule needs two neighbors per attacker plus `extra_neighbors` more, so that the honest peers, including the local
    peer, form a majority. If `attackers` is None, the rule assumes the largest number that this allows, which is half
    of the neighbors. The average number may be far lower, but some peers have more by chance, and a peer controlled by
    attackers misleads its honest neighbors.

    Raises:
        RecipeError: If `attackers` is negative.
    """
    if attackers is not None and attackers < 0:
        raise RecipeError(
            f"{name}: attackers must not be negative, got {attackers}. Use a positive number, or 0 to disable the rule."
        )

    def assumed_attackers(neighbors: int) -> int:
        return max(1, (neighbors - extra_neighbors) // 2) if attackers is None else attackers

    return assumed_attackers, MajorityCheck(name, assumed_attackers, extra_neighbors)


@dataclass(frozen=True)
class MajorityCheck:
    """A `NeighborCountCheck` that requires enough neighbors for an honest majority."""

    name: str
    assumed_attackers: Callable[[int], int]
    extra_neighbors: int = 0

    def __call__(self, neighbors: int, peers: int | None = None) -> str:
        """Return the problem followed by the fixes for a training run, or an empty string."""
        problem = self.problem(neighbors)
        if not problem:
            return ""
        attacker_count = self.assumed_attackers(neighbors)
        min_neighbors = self._min_neighbors(attacker_count)
        suggestion = "a topology with more edges"
        if peers is not None and peers <= min_neighbors:
            suggestion = f"at least {min_neighbors + 1} peers with --topology complete"
        if attacker_count > 1:
            suggestion += ", assume fewer attackers"
        return f"{problem}. Use {suggestion}, or disable the rule with --robust mean."

    def problem(self, neighbors: int) -> str:
        """Return why a number of neighbors is too small, or an empty string if it suffices."""
        attacker_count = self.assumed_attackers(neighbors)
        min_neighbors = self._min_neighbors(attacker_count)
        if not neighbors or not attacker_count or neighbors >= min_neighbors:
            return ""
        attackers = "attackers" if attacker_count > 1 else "attacker"
        return (
            f"{self.name} needs at least {min_neighbors} neighbors to tolerate {attacker_count} {attackers}, but a "
            f"peer has only {neighbors}"
        )

    def _min_neighbors(self, attacker_count: int) -> int:
        return max(_MIN_NEIGHBORS, 2 * attacker_count + self.extra_neighbors)
