"""Warns when missing model shares harm an algorithm's correction terms or a robust rule."""

from p2pfl.protocol.participant import Effect
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.round_state import RoundState
from p2pfl.protocol.warnings import WarningDeduplicator

_CORRECTION_ERROR_WARNING = (
    "a neighbor's model is missing in this round, and every missing model adds a small permanent error to this "
    "algorithm's correction terms. If more than 1 % of the models are late or lost, the algorithm "
    "quasi-global-momentum may give better results."
)
_STARVED_ROUNDS_BEFORE_WARNING = 5  # consecutive rounds, because one or two can happen by chance


class MissingShareWarnings:
    """The warnings about rounds that end without some of the neighbors' shares."""

    def __init__(self, context: RoundContext, warnings: WarningDeduplicator) -> None:
        self._context = context
        self._warnings = warnings
        self._starved_rounds = 0  # consecutive rounds with too few shares to learn from the neighbors

    def warn_about_corrections(self, current: RoundState) -> list[Effect]:
        """Warn if a missing share adds an error to the correction terms. These are reset when a neighbor leaves."""
        missing = [peer for peer in current.sources if peer not in current.received]
        if self._context.rules.balanced and any(map(self._context.reachable, missing)):
            return self._warnings.warn(_CORRECTION_ERROR_WARNING)
        return []

    def warn_if_starved(self, current: RoundState) -> list[Effect]:
        """Warn if too few models have arrived for robust aggregation in several consecutive rounds."""
        expected_count = len(current.sources)
        if not expected_count or current.neighbors.warning:  # the topology warning already covers this case
            return []
        has_enough = self._context.rules.has_enough_shares(len(current.received), expected_count)
        self._starved_rounds = 0 if has_enough else self._starved_rounds + 1
        if self._starved_rounds < _STARVED_ROUNDS_BEFORE_WARNING:
            return []
        return self._warnings.warn(
            f"for {_STARVED_ROUNDS_BEFORE_WARNING} rounds, a peer received so few models that all of them could be "
            "malicious, so it keeps its own model until more arrive. Run p2pfl doctor to look for the cause."
        )
