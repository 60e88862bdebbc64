"""Decides, from what the waiting members know, whether a stopped run may start again, and under which ID."""

from collections.abc import Iterable, Mapping

from p2pfl.extensions.agreement.consensus.notices import State, Tag, blocks_majority, decode, split_tags, tag_of
from p2pfl.extensions.agreement.runs.records import Lineage
from p2pfl.protocol.messages import ModelReady, RunDescriptor
from p2pfl.types import PeerId


def latest_state(run: str, members: Iterable[ModelReady]) -> State | None:
    """Return the latest agreed state of a run that any of the members knows."""
    reported = [decode(ready.agreement, State) for ready in members if ready.agreement]
    states = [state for state in reported if state is not None and state.run == run]
    return max(states, key=lambda state: state.slot, default=None)


def voters_missing_for_majority(state: State, present: Iterable[PeerId]) -> list[Tag]:
    """Return an empty list if a majority of the voters is present, or else all absent voters."""
    voters = split_tags(state.voters)
    absent = sorted(set(voters).difference(map(tag_of, present)))
    return absent if blocks_majority(len(absent), len(voters)) else []


def choose_lineage(
    running: RunDescriptor, members: Mapping[PeerId, ModelReady], new_id: str, *, has_rounds_left: bool
) -> Lineage:
    """Return the ID and the predecessor of a starting run, other than one that resumes its vote on a common model.

    A resumed run keeps its ID, unless it trains after its end, or has only now been given a common model.
    """
    latest = max(members.values(), key=lambda ready: (ready.round, ready.run, ready.predecessor))
    if not latest.run:  # the most advanced member resumes no run
        return Lineage(new_id, predecessor=latest.predecessor)
    has_ended = any(ready.has_ended and ready.run == latest.run for ready in members.values())
    gains_common_model = bool(running.agreement)
    if gains_common_model or (has_ended and has_rounds_left):
        return Lineage(new_id, predecessor=latest.run)
    return Lineage(latest.run, predecessor=latest.predecessor)
