"""Checks a result against the secure sums that this peer has unmasked, before the peer downloads the result."""

from collections.abc import Mapping

from msgspec.structs import replace

from p2pfl.extensions.agreement.consensus.notices import (
    MAX_VOTERS,
    Record,
    Status,
    Tag,
    describe_sum,
    short_digest,
    split_tags,
    tag_of,
)
from p2pfl.extensions.agreement.consensus.proposals import reveals_one_model
from p2pfl.protocol.rounds.model_history import SumOrigin
from p2pfl.types import PeerId


def may_reveal_one_model(result: Record, me: PeerId, statuses: Mapping[Tag, Status], origin: SumOrigin | None) -> bool:
    """Return whether this peer could work out one member's model from a result, or cannot rule that out.

    Args:
        statuses: The known statuses of the members, including that of this peer.
        origin: This peer's secure sum of the result's round.
    """
    tag = tag_of(me)
    own_sum = describe_sum(origin, me)
    if reveals_one_model(result, {tag: replace(statuses[tag], private_sum=own_sum)}):
        return True
    if own_sum is None or not _is_too_large_to_compare(result, own_sum, tag):
        return False
    return digest_large_sum(origin, me) not in _announced_digests(result, statuses)


def digest_large_sum(origin: SumOrigin | None, receiver: PeerId) -> str:
    """Return a digest of the contributors to a secure sum if they fill a record's list, or else an empty string."""
    if origin is None:
        return ""
    contributors = sorted({receiver, *origin.senders})
    return short_digest(*contributors) if len(contributors) >= MAX_VOTERS else ""


def _announced_digests(result: Record, statuses: Mapping[Tag, Status]) -> set[str]:
    """Return the digests of the result's contributors, according to the members that offer the result."""
    offers = [status for status in statuses.values() if status.model and status.model.hash == result.hash]
    return {status.sum_digest for status in offers if status.sum_digest}


def _is_too_large_to_compare(result: Record, own_sum: Record, me: Tag) -> bool:
    """Return whether truncated lists of contributors could hide that a result and a sum differ by one model."""
    contributors = split_tags(result.contributors)
    senders = split_tags(own_sum.contributors)
    cutoffs = [max(tags) for tags in (contributors, senders) if len(tags) == MAX_VOTERS]
    if not cutoffs:
        return False
    # A truncated list keeps the smallest tags, so both lists are complete up to the first cutoff.
    differences = set(contributors).symmetric_difference(senders) - {me}
    certain_differences = [tag for tag in differences if tag <= min(cutoffs)]
    return len(certain_differences) <= 1
