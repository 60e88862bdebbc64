"""Selects the initial members of a run from the waiting peers, and describes the run that they start."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from msgspec import structs

from p2pfl.errors import UsageError
from p2pfl.protocol.messages import MAX_UNLINKED_PAIRS, MemberRecord, ModelReady, RunDescriptor, Settings
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.recipe_agreement import code_mismatch_message
from p2pfl.protocol.rounds.placement import UnreachableByPeer, choose_placement, unlinked_seats
from p2pfl.protocol.starting.schema_agreement import have_same_schema
from p2pfl.types import PeerId


@dataclass(frozen=True)
class ReadyPeers:
    """The waiting peers and their models, as seen by a peer that has built its own model for the agreed settings."""

    me: PeerId
    settings: Settings
    prepared: Prepared
    members: Sequence[MemberRecord]  # in seat order, including this peer
    ready: Mapping[PeerId, ModelReady]  # the messages of the reachable members that have built a model

    def with_same_recipe(self) -> list[tuple[MemberRecord, ModelReady]]:
        """Return the members whose model was built for this peer's recipe, in seat order."""
        built = ((member, self.ready[member.peer]) for member in self.members if member.peer in self.ready)
        return [(member, ready) for member, ready in built if ready.fingerprint == self.prepared.lobby_fingerprint]

    def are_lower_seats_ready(self) -> bool:
        """Return whether all members with a lower seat than this peer have built a model."""
        order = [member.peer for member in self.members]
        return all(peer in self.ready for peer in order[: order.index(self.me)])

    def largest_compatible_group(self, refused: Collection[PeerId]) -> list[PeerId]:
        """Return the peers with this peer's recipe, schema and code that have the most common model layout.

        The peers are in seat order. Ties go to the group with the lowest seat.
        """
        groups: dict[str, list[PeerId]] = {}
        for member, ready in self.with_same_recipe():
            is_compatible = have_same_schema(ready, self.ready[self.me]) and member.peer not in refused
            if is_compatible and not code_mismatch_message("", self.settings, self.prepared.code, ready.code):
                groups.setdefault(ready.layout, []).append(member.peer)
        return max(groups.values(), key=len)  # the groups are in the order of their lowest seats

    def describe_run(self, chosen: Sequence[PeerId], unreachable: UnreachableByPeer, is_merged: bool) -> RunDescriptor:
        """Return the description of a run with the chosen members.

        `is_merged` is whether the agreed data schema differs from the local schema of at least one member.
        """
        prepared = self.prepared
        ready = {peer: self.ready[peer] for peer in chosen}
        rounds = {message.round for message in ready.values()}
        start_round = max(rounds)
        members = [(member.peer, member.seat) for member in self.members if member.peer in ready]
        seats = tuple(seat for _, seat in members)
        is_in_sync = prepared.seats == tuple(sorted(seats)) and len(rounds) == 1

        # Arrange the members in the topology so that those that cannot connect are not neighbors, if possible.
        placement: tuple[str, ...] = ()
        unlinked: tuple[tuple[str, str], ...] = ()
        with suppress(UsageError):  # the caller rejects a run whose topology is invalid
            topology = partial(prepared.rules.topology_for, seats)
            placement = choose_placement(lambda r: topology(start_round + r), members, unreachable)
            if prepared.rules.secure and not prepared.rules.totals:
                unlinked = unlinked_seats(topology(start_round), members, placement, unreachable)

        running = RunDescriptor(
            # With the defaults, a later peer that requests another value is notified even if no user set that value.
            settings=prepared.effective_settings or self.settings,
            fingerprint=prepared.fingerprint,
            layout=prepared.layout,
            tensors=prepared.tensors,
            start=start_round,
            anew=start_round > 0 and not is_in_sync,
            init=prepared.init,
            meaning=prepared.local_schema.common if prepared.local_schema is not None else b"",
            joined=is_merged,
            places=placement,
            unlinked=unlinked if len(unlinked) <= MAX_UNLINKED_PAIRS else (),
            frozen=prepared.frozen.digest,
            code=dict(prepared.code),
            buffers=prepared.frozen.buffers,
            revision=prepared.frozen.revision,
            size=len(chosen),
        )
        return with_resumed_frozen_weights(running, ready, running.frozen) if start_round else running


def with_resumed_frozen_weights(
    running: RunDescriptor, members: Mapping[PeerId, ModelReady], default: str
) -> RunDescriptor:
    """Return a resumed run with the frozen parameters of its members' checkpoints, or else with those of `default`."""
    resumed = (ready.frozen for ready in members.values() if ready.round == running.start and ready.frozen)
    frozen = next(resumed, default)
    buffers = (ready.buffers for ready in members.values() if (ready.round, ready.frozen) == (running.start, frozen))
    return structs.replace(running, frozen=frozen, buffers=next(buffers, ""), revision="")
