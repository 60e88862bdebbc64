"""Selects groups of owners for statistics queries so that comparing results cannot reveal one owner's data."""

from collections.abc import Iterator, Mapping

from p2pfl.grid.messages.questions import ParticipationOffer, QueryParticipant
from p2pfl.limits import MIN_OWNERS
from p2pfl.printable import format_names
from p2pfl.privacy.aggregation.differencing import are_safe_to_compare
from p2pfl.types import PeerId


def largest_safe_group(ready: Mapping[QueryParticipant, ParticipationOffer]) -> tuple[QueryParticipant, ...]:
    """Return the largest group of owners whose total cannot be compared with earlier totals to isolate one owner.

    Args:
        ready: The owners that are willing to participate, with the earlier groups that each has recorded.
    """
    units = {part.history_key: part for part in ready}
    groups = {group for group in map(frozenset, _earlier_groups(ready)) if group <= units.keys()}
    for group in (frozenset(units), *sorted(groups, key=lambda group: (-len(group), sorted(group)))):
        parts = tuple(sorted((units[unit] for unit in group), key=lambda part: part.owner))
        if len(parts) >= MIN_OWNERS and all(_accepts_group(ready[part], group) for part in parts):
            return parts
    return ()


def _accepts_group(ready: ParticipationOffer, group: frozenset[str]) -> bool:
    return len(group) >= ready.owners and all(
        are_safe_to_compare(group, frozenset(earlier_group)) for earlier_group in ready.before
    )


def _earlier_groups(ready: Mapping[QueryParticipant, ParticipationOffer]) -> Iterator[tuple[str, ...]]:
    for reply in ready.values():
        yield from reply.before


def explain_no_group(ready: Mapping[QueryParticipant, ParticipationOffer], names: Mapping[PeerId, str]) -> str:
    """Explain why the available owners may not answer a statistics query together, and how to resolve it.

    Args:
        names: The known display names of the owners, keyed by peer ID.
    """
    min_owners = max((MIN_OWNERS, *(reply.owners for reply in ready.values())))
    if len(ready) < min_owners:
        return (
            f"only {len(ready)} of the required {min_owners} owners can participate, and a total over fewer owners "
            "would reveal their individual values"
        )

    def list_names(owners: set[PeerId]) -> str:
        return format_names(sorted(names.get(peer, peer[:8]) for peer in owners))

    # A unit identifies an owner together with a version of its rows, in the form "OWNER/HASH".
    current_units = {part.history_key for part in ready}
    current_owners = {part.owner for part in ready}
    for group in sorted(_earlier_groups(ready), key=len, reverse=True):
        if are_safe_to_compare(current_units, frozenset(group)):
            continue
        missing_owners = {unit.partition("/")[0] for unit in group if unit not in current_units}
        if absent_owners := missing_owners - current_owners:
            return (
                f"{list_names(absent_owners)} contributed to an earlier answer, so the difference between the answers "
                "would reveal that contribution. Try again when they can participate."
            )
        if changed_owners := missing_owners & current_owners:
            return (
                f"the rows of {list_names(changed_owners)} have changed since an earlier answer, so the difference "
                "between the answers would reveal the changes. Try again after the rows of two more owners have "
                "changed."
            )
    return (
        "a nearly identical group of owners has answered before, so the difference between the answers would reveal "
        "one owner's data"
    )
