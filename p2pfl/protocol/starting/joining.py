"""Decides which members can admit a joining peer, in which round it starts, and which model it accepts."""

from collections.abc import Iterable

from p2pfl.protocol.messages import MemberRecord, ModelOffer, RunDescriptor
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.starting.schema_agreement import run_recipe_id

JOIN_RETRY_S = 10.0  # a joining peer asks another member if it gets no reply within this time


def established_members(members: Iterable[MemberRecord], me: MemberRecord, start_round: int) -> list[MemberRecord]:
    """Return the members that can answer this peer's request to join the run, longest-serving first.

    These are the members that joined before this peer or at the start of the run. The order matters because a member
    that was only just admitted may still be waiting for a model itself.
    """
    candidates = (
        m
        for m in members
        if m.peer != me.peer
        and m.state == "member"
        and m.since is not None
        and (me.since is None or m.since < me.since or m.since == start_round)
    )
    return sorted(candidates, key=lambda m: m.since or 0)


def is_snapshot_recent(snapshot: ModelOffer, first_round: int | None) -> bool:
    """Return whether a model snapshot is from the joining peer's assigned first round or from a later round."""
    return first_round is not None and snapshot.round >= first_round


def is_snapshot_compatible(snapshot: ModelOffer, prepared: Prepared, running: RunDescriptor) -> bool:
    """Return whether an offered snapshot matches the layout, recipe and size of the model that this peer built.

    If this peer's frozen parameters differ from those of the run, the snapshot must include the tensors that differ.
    """
    frozen = prepared.frozen
    if snapshot.recipe != run_recipe_id(running):
        return False
    if frozen.digest != running.frozen:
        return snapshot.layout == frozen.complete and prepared.bytes <= snapshot.bytes <= frozen.bytes
    return (snapshot.layout, snapshot.bytes) == (prepared.layout, prepared.bytes)


def assign_first_round(newcomer: MemberRecord, earliest_round: int, rounds: int) -> int | None:
    """Return the first round to assign to a joining peer, or None if its existing assignment is still valid.

    Args:
        earliest_round: The first round in which a new member can take part.
        rounds: The total number of rounds in the run, or 0 if the run continues until it is stopped.
    """
    first_round = min(earliest_round, rounds) if rounds else earliest_round
    is_assigned = newcomer.state == "member" and newcomer.since is not None and newcomer.since >= first_round
    return None if is_assigned else first_round
