"""Selects how the shares of all peers are mixed: by weighted average or a robust rule, with or without attackers."""

from collections.abc import Callable
from dataclasses import dataclass

import torch

from p2pfl.averaging.compression.compressor import Compressor
from p2pfl.averaging.robust.rule import PLAIN_MEAN_RULE
from p2pfl.graphs.schedule import cache_per_topology
from p2pfl.graphs.topology import Topology
from p2pfl.simulation.mixing.attackers import Attackers
from p2pfl.simulation.mixing.local_losses import LocalLossEvaluator
from p2pfl.simulation.mixing.row_mixing import MixingMatrix
from p2pfl.simulation.mixing.strategies import (
    MatrixProductMixer,
    MixingStrategy,
    NeighborIndex,
    RobustMixer,
    SparseShareMixer,
    make_neighbor_index,
)
from p2pfl.simulation.setup.problem import Problem


@dataclass(frozen=True)
class MixingSetup:
    """The mixing strategy of a simulation, and the helper objects that it uses.

    Attributes:
        mixing: Function that returns the mixing matrix of a round.
        sparse: Whether shares are sparse, with NaN marking elements that were not sent.
        losses: Evaluator of models on each peer's local data, for robust rules that need it.
    """

    mixer: MixingStrategy
    mixing: Callable[[int], MixingMatrix]
    sparse: bool
    attackers: Attackers | None = None
    losses: LocalLossEvaluator | None = None


def choose_mixing(
    problem: Problem,
    compressor: Compressor | None,
    vectors: torch.Tensor,
    size: int,
    merge_with_private: Callable[[torch.Tensor, torch.Tensor], torch.Tensor],
) -> MixingSetup:
    """Select the mixing strategy that fits the recipe's compressor, robust rule and attack.

    Args:
        compressor: The compressor, or None.
        vectors: Buffer [rows, share size] that holds the exact local shares, then the shares as received (if
            compressed), then the attackers' forged shares.
        size: Number of model elements, which form the first part of a share.
        merge_with_private: Function that builds full models from shared tensors. See `LocalLossEvaluator`.
    """
    recipe = problem.recipe
    schedule = problem.schedule
    weights = problem.weights
    peers = problem.peers
    method = recipe.method
    honest_row_count = peers if compressor is None else 2 * peers
    first_sent_row = honest_row_count - peers
    mixing = cache_per_topology(
        schedule, lambda topology: MixingMatrix(topology, vectors.dtype, weights, problem.whole)
    )

    attackers: Attackers | None = None
    if recipe.attack:
        honest_index = cache_per_topology(schedule, lambda topology: make_neighbor_index(weights(topology)))
        attackers = Attackers(recipe, peers, honest_index)

    def build_neighbor_index(topology: Topology) -> NeighborIndex:
        """Return the rows of `vectors` that each peer receives. An attacker's neighbors get its forged share."""
        neighbor_index = make_neighbor_index(weights(topology), first_sent_row)
        return neighbor_index if attackers is None else attackers.redirect_to_forged(neighbor_index, honest_row_count)

    neighbor_index = cache_per_topology(schedule, build_neighbor_index)
    mixes_sent_share = compressor is None or method.algorithm.own_as_sent  # peers mix their own shares as sent
    sparse = compressor is not None and compressor.sparse and not mixes_sent_share
    rule = method.rule or (None if attackers is None else PLAIN_MEAN_RULE)
    losses = None if rule is None else LocalLossEvaluator(problem, vectors.dtype, vectors.device, merge_with_private)

    mixer: MixingStrategy
    if sparse:
        mixer = SparseShareMixer(vectors, neighbor_index, rule, losses)
    elif rule is not None and losses is not None:
        mixer = RobustMixer(rule, vectors, neighbor_index, mixing, losses)
    else:
        local = vectors[:peers]
        sent = vectors[first_sent_row:honest_row_count]
        mixer = MatrixProductMixer(size, sent, None if mixes_sent_share else local, mixing, method.algorithm.counts)
    return MixingSetup(mixer, mixing, sparse, attackers, losses)
