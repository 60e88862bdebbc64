"""Holds an averaged round back until the extensions have decided whether the run continues."""

from dataclasses import dataclass

from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.participant import Effect, Mixed


@dataclass
class RoundReview:
    """An averaged round that ends once all of its reviewers have decided."""

    event: Mixed
    undecided: list[ProtocolExtension]
    ends_run: bool = False

    def advance(self, now: float) -> list[Effect]:
        """Ask the reviewers that have not decided yet, and return their effects."""
        effects: list[Effect] = []
        for reviewer in tuple(self.undecided):
            own_effects, decision = reviewer.review_round(now)
            effects += own_effects
            self.ends_run |= decision == "end"
            if decision != "wait":
                self.undecided.remove(reviewer)
        return effects
