"""Counts a peer's training steps, and how often its averages contained each neighbor's model."""

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from p2pfl.protocol.messages.fields import Count
from p2pfl.protocol.rounds.round_state import RoundState
from p2pfl.types import PeerId


class TrainingCounts(msgspec.Struct, array_like=True):
    """The rounds in which a member has trained, its steps, and the steps that it has skipped to keep pace."""

    rounds: Count = 0
    steps: Count = 0
    skipped_steps: Count = 0

    def add_round(self, steps: int, skipped_steps: int = 0) -> None:
        if steps:
            self.rounds += 1
            self.steps += steps
            self.skipped_steps += skipped_steps


class AverageCounts(msgspec.Struct, array_like=True):
    """The averages of one peer that should contain a neighbor's model, that did, and for which it was too late."""

    expected: Count = 0
    included: Count = 0
    late: Count = 0


class RoundTally(msgspec.Struct):
    """One peer's counts. `offered` has the neighbors' training as far as their offers have shown it."""

    training: TrainingCounts = msgspec.field(default_factory=TrainingCounts)
    averages: dict[PeerId, AverageCounts] = {}
    offered: dict[PeerId, TrainingCounts] = {}

    def record_average(self, peer: PeerId, *, is_included: bool, is_late: bool = False) -> None:
        counts = self.averages.setdefault(peer, AverageCounts())
        counts.expected += 1
        if is_included:
            counts.included += 1
        elif is_late:
            counts.late += 1

    def record_round(self, finished: RoundState, included: Collection[PeerId]) -> None:
        """Count a synchronous round whose average contains the models of the neighbors in `included`."""
        unlinked = finished.unlinked_sources
        for peer in finished.sources:
            if peer not in unlinked:
                self.record_average(peer, is_included=peer in included, is_late=peer in finished.late_peers)
        for peer, offer in finished.offers.items():
            self.offered.setdefault(peer, TrainingCounts()).add_round(offer.steps)


def describe_shortfall(name: str, entry: Mapping[str, Any]) -> str:
    """Return the clause that says how a member has fallen short, given its counts and `shortfall`."""
    match entry["shortfall"]:
        case "late":
            return f"{name} was in time for only {entry['averages']} of {entry['expected_averages']} averages"
        case "slow":
            return f"{name} had time for only {entry['steps']:,} of its {entry['planned_steps']:,} steps"
        case _:
            return f"{name} trained in only {entry['rounds']} of the rounds"
