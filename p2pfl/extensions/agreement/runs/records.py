"""Defines what a peer stores about a run: in its checkpoints, with the agreed model, and beside its identity."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, TypeAlias

import msgspec
from msgspec.structs import replace

from p2pfl.extensions.agreement.consensus.notices import Record, SavedVote, State, Tag, tag_of
from p2pfl.limits import MAX_MEMBERS
from p2pfl.protocol.messages.fields import Count, Key, ShortText, Signature
from p2pfl.protocol.messages.starting import RunIds
from p2pfl.protocol.rounds.model_history import SumGroup, SumOrigin
from p2pfl.trust.identity import Identity, is_valid_signature, peer_id
from p2pfl.types import PeerId

Names: TypeAlias = Annotated[dict[ShortText, ShortText], msgspec.Meta(max_length=MAX_MEMBERS)]  # by tag
Signatures: TypeAlias = Annotated[dict[ShortText, tuple[Key, Signature]], msgspec.Meta(max_length=MAX_MEMBERS)]


class Lineage(msgspec.Struct, frozen=True):
    """The ID of a run, and those of the runs that it comes from. See `RunStanding`."""

    id: ShortText = ""
    predecessor: ShortText = ""
    merged: RunIds = ()

    def includes(self, run: str) -> bool:
        """Return whether an ID names this run, or one that has merged into it."""
        return bool(run) and run in (self.id, *self.merged)


class CheckpointedRun(msgspec.Struct, frozen=True):
    """What a checkpoint says about its run.

    Attributes:
        state: The latest agreed state, which names the voters. None if the run has no common model.
        names: Every peer that has taken part in a run with a common model.
        senders: The senders of the last complete secure sum, whose average the checkpoint contains.
        sum_round: The number of rounds that were complete with that sum.
        partial_sums: See `ModelHistory`.
        private_sum: See `ModelHistory`.
        sums: The secure sums that the peer has unmasked.
    """

    lineage: Lineage = Lineage()
    state: State | None = None
    names: Names = {}
    senders: tuple[PeerId, ...] = ()
    partial_sums: tuple[int, ...] = ()
    planned_rounds: int = 0
    sum_round: int = 0
    private_sum: SumOrigin | None = None
    sums: tuple[SumGroup, ...] = ()

    def sums_by_round(self) -> dict[int, SumOrigin]:
        """Return all secure sums whose senders the checkpoint names."""
        origins = [SumOrigin(round, group.senders) for group in self.sums for round in group.rounds]
        if self.senders:
            origins.append(SumOrigin(self.sum_round, self.senders))
        if self.private_sum is not None:
            origins.append(self.private_sum)
        return {origin.round: origin for origin in origins}


class RunEnd(msgspec.Struct, frozen=True):
    """The end of a run with a common model.

    Attributes:
        state: The last agreed state, which has the record.
        rounds: The number of completed rounds, which is larger than the record's if an earlier round was the best.
        names: Every peer that has taken part in the run. Only these may download the result after the end.
        members: The members at the end.
        signatures: The public key and the signature of each peer that is known to have saved the result.
        planned_rounds: The setting `rounds`. The run has fewer if it has converged, or if its opener has ended it.
    """

    lineage: Lineage
    state: State
    rounds: Count
    names: Names
    members: Annotated[frozenset[ShortText], msgspec.Meta(max_length=MAX_MEMBERS)]
    signatures: Signatures = {}
    planned_rounds: Count = 0

    def __post_init__(self) -> None:
        if self.state.record is None or self.state.record.run != self.lineage.id:
            raise ValueError("the end has no record of its run")

    @property
    def record(self) -> Record:
        assert self.state.record is not None  # see `__post_init__`
        return self.state.record

    @property
    def unsigned(self) -> list[Tag]:
        """The peers that have taken part in the run, and may lack its result."""
        return sorted(self.names.keys() - self.signatures.keys())

    def valid_signatures(self, signatures: Signatures) -> Signatures:
        """Return those of the untrusted signatures that sign this result with the key of the member that they name."""
        return {
            tag: (key, signature)
            for tag, (key, signature) in signatures.items()
            if is_valid_signature(key, self.record.signed_bytes(), signature) and tag == tag_of(peer_id(key))
        }

    def with_signatures(self, signatures: Signatures) -> "RunEnd":
        """Return the end with the new, valid ones of the untrusted signatures added. Their signers count as members."""
        new = {tag: signature for tag, signature in signatures.items() if tag not in self.signatures}
        valid = self.valid_signatures(new)
        if not valid:
            return self
        return replace(self, signatures=self.signatures | valid, members=self.members.union(valid))

    def signed_by(self, identity: Identity) -> "RunEnd":
        """Return the end with a peer's signature of the result added."""
        signature = identity.sign(self.record.signed_bytes())
        return self.with_signatures({tag_of(identity.peer): (identity.public, signature)})

    def combined_with(self, other: "RunEnd") -> "RunEnd":
        """Return the end with everything that another member knows about it."""
        combined = replace(
            self,
            rounds=max(self.rounds, other.rounds),
            names=other.names | self.names,
            members=self.members | other.members,
        )
        return combined.with_signatures(other.signatures)


@dataclass(frozen=True)
class ResumedFolder:
    """What a peer finds in the run folder that it resumes, and what its user asks for.

    Attributes:
        end: The end of the run, if the folder has its agreed model.
        requested_rounds: The number of rounds if the user has stated one.
        unnamed_voters: The number of voters of an unfinished run whose checkpoint does not name them, or 0.
        vote_key: The ID of that run in the stored votes.
        opens_run: Whether the user holds the next run, and so starts it explicitly.
    """

    run: CheckpointedRun = CheckpointedRun()  # noqa: RUF009  # it is frozen
    end: RunEnd | None = None
    requested_rounds: int | None = None
    unnamed_voters: int = 0
    vote_key: str = ""
    opens_run: bool = False

    def is_round_limit_reached(self, end: RunEnd) -> bool:
        """Return whether the user has set a limit on the rounds, which the finished run has already reached."""
        return self.requested_rounds is not None and 0 < self.requested_rounds <= end.rounds

    def asks_for_more(self, end: RunEnd) -> bool:
        """Return whether the user has asked for rounds after the end of the run."""
        if self.requested_rounds is None or self.is_round_limit_reached(end):
            return False
        if self.opens_run:  # the user starts the next run explicitly
            return True
        # A run may end before its planned rounds. Repeating the original command does not ask for the rest.
        return self.requested_rounds != end.planned_rounds


class RunMemory:
    """What one identity remembers about its runs. This base class suits a peer that cannot restart.

    The methods may block, so the protocol calls them through `Compute`.

    Attributes:
        votes: The latest vote in each run, by the run's ID.
        ends: The runs that have ended, oldest first. The value is None if there is no result to hand over.
    """

    def __init__(self) -> None:
        self.votes: dict[str, SavedVote] = {}
        self.ends: dict[str, RunEnd | None] = {}

    def save_vote(self, saved: SavedVote) -> bool:
        """Store a vote durably, and return whether that succeeded."""
        self.votes = {**self.votes, saved.state.run: saved}
        return True

    def save_end(self, run: str, end: RunEnd | None) -> None:
        """Record that a run has ended. `end` is None if the run has no common model."""
        self.ends = {**self.ends, run: end}

    def save_weights(self, record: Record, blocks: Sequence[memoryview]) -> None:
        """Keep the serialized weights of a result for as long as a member may need them."""

    def load_weights(self, record: Record) -> bytearray | None:
        """Return the weights that `save_weights` has kept, or None. This base class keeps none."""
        return None
