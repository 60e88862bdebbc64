"""Simulates Byzantine peers, which send forged shares but train and mix their own models like honest peers."""

from collections.abc import Callable, Mapping
from dataclasses import replace

import numpy as np
import torch

from p2pfl.averaging.attacks.attack import Attack, AttackContext
from p2pfl.averaging.attacks.named import make_attack
from p2pfl.averaging.attacks.selection import select_byzantine_peers
from p2pfl.errors import RecipeError
from p2pfl.recipe.recipe import Recipe
from p2pfl.simulation.mixing.strategies import NeighborIndex
from p2pfl.simulation.setup.problem import Problem

_STATE_PREFIX = "lies/"


def with_poisoned_labels(problem: Problem) -> Problem:
    """Return the problem with poisoned training labels for Byzantine peers, if the attack modifies labels.

    Byzantine peers get copies of their samples, because honest peers may hold the same samples.

    Raises:
        RecipeError: The attack modifies labels, but the task is not classification.
    """
    recipe = problem.recipe
    poison_labels = make_attack(recipe.attack).poison_labels if recipe.attack else None
    if poison_labels is None:
        return problem
    if problem.data.train.targets.is_floating_point():
        raise RecipeError(
            f"attack {recipe.attack} modifies class labels, but dataset {problem.data.name} has numeric targets. Use "
            "--attack sign-flip."
        )
    train = problem.data.train
    parts = list(problem.parts)
    indices = [torch.arange(len(train))]
    targets = [train.targets]
    offset = len(train)
    for peer in np.flatnonzero(select_byzantine_peers(problem.peers, recipe.attackers, recipe.seed)):
        samples = torch.from_numpy(parts[peer])
        indices.append(samples)
        targets.append(poison_labels(train.targets[samples], problem.data.outputs))
        parts[peer] = np.arange(offset, offset + len(samples))
        offset += len(samples)
    data = replace(problem.data, train=train.subset(torch.cat(indices)).with_targets(torch.cat(targets)))
    return replace(problem, data=data, parts=tuple(parts))


class Attackers:
    """The Byzantine peers of a simulation, which collude and can see every peer's model."""

    def __init__(self, recipe: Recipe, peers: int, neighbor_index: Callable[[int], NeighborIndex]) -> None:
        """Select the Byzantine peers. `neighbor_index` returns the indices of each peer's senders in a round."""
        self._attack: Attack = make_attack(recipe.attack)
        self.is_byzantine = torch.from_numpy(select_byzantine_peers(peers, recipe.attackers, recipe.seed))
        self._neighbor_index, self._seed = neighbor_index, recipe.seed
        self.memory: dict[str, torch.Tensor] = {}  # attack state carried between rounds

    def forge_shares(self, round: int, shares: torch.Tensor) -> torch.Tensor:
        """Return the forged shares that Byzantine peers send, given the true shares [peers, share size].

        Depending on the attack, the rows are indexed by Byzantine peer or by receiver. See `forged_row`.
        """
        rows, weights = self._neighbor_index(round)
        is_byzantine, rows = self.is_byzantine.to(shares.device), rows.to(shares.device)
        context = AttackContext(shares, is_byzantine, rows, weights, round, self._seed, tuple(range(len(shares))))
        previous = {name: value.to(shares.device) for name, value in self.memory.items()}  # checkpoints load on the CPU
        forged, memory = self._attack.forge(context, previous)
        self.memory = dict(memory)
        return forged

    def forged_row(self, attacker: int, receiver: int) -> int:
        """Return the row of the forged model share that a Byzantine peer sends to a receiver."""
        return receiver if self._attack.is_per_receiver else attacker

    def redirect_to_forged(self, neighbor_index: NeighborIndex, first_forged_row: int) -> NeighborIndex:
        """Return a neighbor index in which Byzantine senders point to forged shares, from row `first_forged_row`."""
        peers = self._sender_peers(neighbor_index)
        forged_rows = torch.arange(len(peers)).unsqueeze(1) if self._attack.is_per_receiver else peers
        is_forged = self.is_byzantine[peers] & (peers >= 0)
        is_forged[:, 0] = False
        return NeighborIndex(
            torch.where(is_forged, first_forged_row + forged_rows, neighbor_index.rows), neighbor_index.weights
        )

    def _sender_peers(self, neighbor_index: NeighborIndex) -> torch.Tensor:
        return torch.where(neighbor_index.rows >= 0, neighbor_index.rows % len(neighbor_index.rows), -1)

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the attack state of the Byzantine peers for a checkpoint."""
        return {f"{_STATE_PREFIX}{name}": value.to("cpu", copy=True) for name, value in self.memory.items()}

    def restore(self, memory: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Restore the attack state from a checkpoint, and return the remaining checkpoint entries."""
        attack_state = {name: value for name, value in memory.items() if name.startswith(_STATE_PREFIX)}
        self.memory = {name.removeprefix(_STATE_PREFIX): value.clone() for name, value in attack_state.items()}
        return {name: value for name, value in memory.items() if name not in attack_state}
