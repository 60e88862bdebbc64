"""Combines the answers of a peer's extensions, and holds an averaged round back until they have reviewed it."""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.messages import RunDescriptor
from p2pfl.protocol.participant import Effect, Mixed
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.types import PeerId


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


@dataclass
class AttachedExtensions:
    """The extensions of one peer. See `ProtocolExtension` for the hooks of the same names."""

    extensions: Sequence[ProtocolExtension]
    review: RoundReview | None = None

    def waiting_reason(self) -> str:
        return "; ".join(filter(None, (extension.waiting_reason for extension in self.extensions)))

    def model_source(self, running: RunDescriptor | None) -> PeerId:
        sources = () if running is None else (extension.model_source(running) for extension in self.extensions)
        return next(filter(None, sources), "")

    def before_entering(self, members: Sequence[PeerId] | None) -> tuple[list[Effect], bool]:
        effects: list[Effect] = []
        for extension in self.extensions:
            own, may_enter = extension.before_entering(members)
            effects += own
            if not may_enter:
                return effects, False
        return effects, True

    def reviewers(self) -> list[ProtocolExtension]:
        """Return the extensions that review each round. With any of them, the run may end before its last round."""
        return [extension for extension in self.extensions if extension.reviews_rounds]

    def start_review(self, event: Mixed, now: float) -> None:
        self.review = RoundReview(event, self.reviewers())
        for reviewer in self.review.undecided:
            reviewer.on_round_mixed(event, now)

    def final_model(self) -> RoundModel | None:
        return next(filter(None, (extension.final_model() for extension in self.extensions)), None)

    def delays_end(self) -> bool:
        return any(extension.delays_end() for extension in self.extensions)

    def delays_leaving(self) -> bool:
        return any(extension.delays_leaving() for extension in self.extensions)
