"""Prevents differencing attacks, in which subtracting two sums reveals a single peer's contribution.

A receiver that learns the sum over {a, b, c, d} in one round and over {a, b, c} in the next can approximate the model
of d, which is hidden only by the other peers' training progress. The senders of a new sum must therefore either match
those of every recent sum or differ from them by at least the minimum number of senders. Each sender checks this for the
sums that it contributed to, so one honest sender is enough to prevent the attack. A new sender knows no earlier sums
and always agrees.

If sums must be recoverable after a sender drops out, one small difference within the recent rounds must be allowed. For
exact totals over unchanging data, see `are_safe_to_compare`.
"""

from collections.abc import Set
from itertools import combinations

from p2pfl.privacy.aggregation.masks import MIN_SENDERS, MIN_SENDERS_FOR_TOTALS
from p2pfl.types import PeerId

HISTORY_ROUNDS = 4  # rounds until models have changed enough; larger values are safer but reject more sums


class DifferencingGuard:
    """A history of the senders in one receiver's recent sums, used to prevent differencing attacks."""

    def __init__(self, allowed_differences: int = 0) -> None:
        """Create an empty history of sums.

        Args:
            allowed_differences: The number of small differences allowed between recent sender sets. Larger values
                reveal more.
        """
        self._allowed_differences = allowed_differences
        self._senders_by_round: dict[int, frozenset[PeerId]] = {}

    def has_recent_sums(self, round: int) -> bool:
        """Return whether any recorded sum is recent enough to be compared with a sum in `round`."""
        return any(past_round >= round - HISTORY_ROUNDS for past_round in self._senders_by_round)

    def record_if_safe(self, round: int, senders: Set[PeerId]) -> bool:
        """Return whether contributing to a sum over `senders` is safe from differencing attacks.

        If it is safe, the sum is recorded and replaces any earlier sum of the same round.
        """
        recent = {
            past_round: past_senders
            for past_round, past_senders in self._senders_by_round.items()
            if past_round >= round - HISTORY_ROUNDS
        }
        updated = {**recent, round: frozenset(senders)}
        differences = {first ^ second for first, second in combinations(updated.values(), 2)}
        if sum(0 < len(difference) < MIN_SENDERS for difference in differences) > self._allowed_differences:
            return False
        self._senders_by_round = updated
        return True


def are_safe_to_compare(first: Set[str], second: Set[str]) -> bool:
    """Return whether exact totals over two sets of peers can both be revealed without exposing a single peer.

    A member that compares the totals knows its own data and may have rejoined under a different ID. One peer that left
    and one that joined may therefore both be that member. At least two further peers must differ, so that they hide
    each other.

    Args:
        first: The IDs of the peers in the first total, in the form PEER/PART if a peer's data can change.
        second: The IDs of the peers in the second total, in the same form.
    """
    removed = {member.partition("/")[0] for member in first - second}
    added = {member.partition("/")[0] for member in second - first}
    # The comparing member accounts for one ID if its data changed, or for two IDs if it left and rejoined.
    only_removed = removed - added
    only_added = added - removed
    num_known = 2 if only_removed and only_added else 1
    return first == second or len(removed | added) - num_known >= MIN_SENDERS_FOR_TOTALS
