"""Decides from the validation losses of several peers which round is the best, and when a run has converged."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from heapq import nlargest, nsmallest
from math import fsum
from statistics import median
from typing import Any, TypeAlias

from p2pfl.seeds import hash_seat

Losses: TypeAlias = Mapping[Any, float]  # the sum of the loss over the validation samples, by peer
RoundSpan: TypeAlias = tuple[int, int]  # the start and the stop of a range of zero-based rounds
MAX_GAPS = 8  # only the longest gaps between recorded rounds are remembered
LOCAL = ""  # the key of this peer's own loss, if it is also part of a sum under another key
MIN_IMPROVEMENT = 1e-3  # a smaller relative decrease of the loss does not count as an improvement
MAX_REPORTERS = 12  # the number of members whose validation losses decide when a larger network stops


def reporting_seats(seats: Sequence[str]) -> frozenset[str]:
    """Return the seats whose validation losses count: all of them, or the `MAX_REPORTERS` with the lowest hash.

    A join or a leave replaces at most one of them, so that rounds remain comparable.
    """
    return frozenset(nsmallest(MAX_REPORTERS, seats, key=hash_seat))


@dataclass
class StoppingRule[Model]:
    """Early stopping on losses from a changing set of peers.

    A round is compared with the best round only on the peers that have a loss for both, or else on the `LOCAL` loss. If
    that is missing too, the later round is preferred, unless only the best round has losses. Peers that record the same
    losses reach the same decisions, regardless of the order of the losses.

    Attributes:
        patience: The number of rounds without improvement after which the run has converged.
        is_robust: Whether the median peer decides, instead of the sum, which one dishonest peer can dominate.
        best_round: The zero-based round with the lowest loss, or -1 before the first round.
        best_model: The model of that round.
        best_losses: The losses of that round, with estimates for the peers that have only reported later.
        has_converged: Whether `patience` rounds have passed since the best round.
        next_round: The round after the last recorded one.
        gaps: The earlier rounds that were not recorded, and so may be better than the best round.
    """

    patience: int
    is_robust: bool = False
    best_round: int = -1
    best_model: Model | None = None
    best_losses: Losses = field(default_factory=dict)
    has_converged: bool = False
    next_round: int = 0
    gaps: Sequence[RoundSpan] = ()

    def record(self, round: int, losses: Losses, model: Model) -> None:
        """Record the finite losses and the model of a round. Rounds must be recorded in increasing order."""
        if round > self.next_round:
            self.gaps = nlargest(MAX_GAPS, [*self.gaps, (self.next_round, round)], key=lambda gap: gap[1] - gap[0])
        self.next_round = round + 1
        if self._improves(losses):
            self.best_round = round
            self.best_model = model
            self.best_losses = losses
        else:
            self.best_losses = {**self._estimate_best_losses(losses), **self.best_losses}
        self.has_converged = round - self.best_round >= self.patience

    def _estimate_best_losses(self, losses: Losses) -> Losses:
        """Estimate the best round's losses from a worse round's, assuming that all have risen by the same factor.

        Without an estimate, what the model learns about the data of a late joiner would never count as progress.
        """
        common = (losses.keys() & self.best_losses.keys()) - {LOCAL}
        if not common:
            return {}
        best = fsum(self.best_losses[peer] for peer in common)
        current = fsum(losses[peer] for peer in common)
        factor = _decrease_factor(best, current)
        if self.is_robust:
            factor = median(_decrease_factor(self.best_losses[peer], losses[peer]) for peer in common)
        return {peer: factor * loss for peer, loss in losses.items()}

    def _improves(self, losses: Losses) -> bool:
        common = losses.keys() & self.best_losses.keys()
        if not common:
            return bool(losses) or not self.best_losses
        pairs = [(losses[peer], self.best_losses[peer]) for peer in common - {LOCAL} or common]
        margins = [new - best + MIN_IMPROVEMENT * abs(best) for new, best in pairs]
        if self.is_robust:
            return median(map(_sign, margins)) < 0
        return fsum(margins) < 0


def _decrease_factor(best: float, current: float) -> float:
    return best / current if 0 < best < current else 1.0


def _sign(value: float) -> int:
    if value > 0:
        return 1
    return -1 if value < 0 else 0
