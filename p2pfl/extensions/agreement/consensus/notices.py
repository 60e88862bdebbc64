"""Defines the notices from which members agree on a result: the agreed state, each voter's vote, and each status.

A member is named by its tag, the first characters of its ID. A list of members is the concatenation of their sorted
tags, so that it fits into a notice.

Terms that the whole extension uses:

    voter        a member that takes part in Paxos
    state        one entry in the log that the voters agree on
    offer        the final model that a member puts forward as the result
    closer       a member that averages its offer with the others' in closing rounds
    result       the agreed model, which a `Record` describes
    end          the record of a finished run, with its members and their signatures
    standing     a peer's statement of which run it belongs to
    bridge       a connection between peers of different runs
    open-ended   a run of `p2pfl.gossip`, in which each member decides when it finishes
"""

import hashlib
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Annotated, Literal, TypeAlias

import msgspec

from p2pfl.protocol.messages.fields import ID_PREFIX_CHARS, Count, Digest, ShortText, Signature
from p2pfl.protocol.rounds.model_history import SumOrigin
from p2pfl.types import PeerId
from p2pfl.vectors.tolerant_hash import TOLERANT_HASH_BYTES

STATE_TOPIC = "agreed state"
VOTE_TOPIC = "vote"
STATUS_TOPIC = "final model"
MAX_VOTERS = 150  # two lists of this length fit into a notice
MAX_LISTED = 16  # entries of each list in a status
MAX_PRIVATE_SENDERS = 64  # a larger private sum may not fit into a status
_DOMAIN = "p2pfl result"

Tag: TypeAlias = str
Tags: TypeAlias = Annotated[str, msgspec.Meta(max_length=ID_PREFIX_CHARS * MAX_VOTERS, pattern="^[0-9a-z]*$")]
Ballot: TypeAlias = tuple[Count, ShortText]  # a number, and the tag of the leader
Phase: TypeAlias = Literal["lobby", "joining", "training", "finished", "closed"]
Digests: TypeAlias = Annotated[tuple[Digest, ...], msgspec.Meta(max_length=MAX_LISTED)]


class Record(msgspec.Struct, frozen=True, array_like=True):
    """The result of a run, which each member signs once it has saved the weights.

    Attributes:
        round: The number of rounds that were complete when the weights were averaged.
        contributors: The members whose models of that round went into the weights, at most `MAX_VOTERS`.
        hash: The SHA-256 hash of the shared tensors in their wire format.
        is_smoothed: Whether the weights are a moving average, which also contains the models of earlier rounds.
    """

    run: ShortText
    round: Count
    contributors: Tags
    hash: Digest
    is_smoothed: bool = False

    def signed_bytes(self) -> bytes:
        """Return the message that a member signs to confirm that it has saved this result."""
        return msgspec.msgpack.encode((_DOMAIN, self))


class State(msgspec.Struct, frozen=True, array_like=True):
    """Everything that the voters of a run have agreed on. The voters of one state decide the next.

    Attributes:
        run: The run's ID.
        recipe: A digest of what two runs must have in common to merge.
        size: The number of initial members. Of two runs that meet, the larger one continues.
        slot: The number of earlier states.
        closers: The members that average their final models in closing rounds, once training has ended. They
            are in the order of their nodes in those rounds.
        is_optional: Whether no initial member has asked for the common model.
    """

    run: ShortText
    recipe: ShortText
    size: Count
    voters: Tags
    slot: Count = 0
    closers: Tags = ""
    record: Record | None = None
    is_optional: bool = False

    def __post_init__(self) -> None:
        if self.record is not None and self.record.run != self.run:
            raise ValueError("the record is from another run")

    def followed_by(self, **changes: object) -> "State":
        """Return the next state in the log, which differs from this one by `changes`."""
        return msgspec.structs.replace(self, slot=self.slot + 1, **changes)


class PaxosVote[Value](msgspec.Struct, frozen=True, array_like=True):
    """A voter's promise and accepted value for one of a run's decisions, which `slot` numbers. See `paxos`."""

    run: ShortText
    slot: Count
    promised: Ballot = (0, "")
    accepted: Ballot = (0, "")
    value: Value | None = None


Vote: TypeAlias = PaxosVote[State]  # on the state that follows `slot`


class SavedVote(msgspec.Struct, frozen=True, array_like=True):
    """What a voter must remember across a restart."""

    state: State
    vote: Vote

    @property
    def record(self) -> Record | None:
        """The result that the voter has accepted, or knows to be agreed."""
        return (self.vote.value or self.state).record


class Status(msgspec.Struct, frozen=True, array_like=True):
    """A member's progress towards the result.

    Attributes:
        run: The ID of the run, or empty if the run has no common model.
        phase: "closed" follows "finished" for a member that has completed the closing rounds.
        model: The member's final model, which it offers as the result.
        holds: The hashes of the proposed results that the member can send.
        refuses: The hashes of the proposed results that are too far from the member's model, or withheld from it.
        partial_sums: The first and the latest rounds in which the member recovered a secure sum without some senders.
        signature: The member's signature of the agreed record.
        is_satisfied: Whether the member has the signatures of all that it waits for.
        finished_in: In an open-ended run, the first round that the finished member has not taken part in.
        rounds_alone: In an open-ended run, the number of the finished member's last rounds without averaging.
        cannot_save: Whether the member has failed to save the agreed model, and so will not sign.
        is_indispensable: In an open-ended run, whether the result should be from the finished member's last round.
        closes_in_pairs: Whether the member asks for closing rounds in pairs, which are used if all closers do.
        closing_round: The number of closing rounds that the member has completed, once it has started them.
        tolerant_hash: Without a common model, a hash of the final model that ignores rounding errors.
        private_sum: A secure sum that the member knows but does not offer, because it has diverged or is noise.
        sum_digest: A digest of all contributors to the offered secure sum, if the list in `model` may be truncated.
        unscored_rounds: The ranges of zero-based rounds that the member could not consider for its best round.
        idle_rounds: How many of the finished member's last rounds do not count as progress of the run.
    """

    run: ShortText
    phase: Phase
    model: Record | None = None
    holds: Digests = ()
    refuses: Digests = ()
    partial_sums: Annotated[tuple[Count, ...], msgspec.Meta(max_length=MAX_LISTED)] = ()
    signature: Signature = b""
    is_satisfied: bool = False
    finished_in: Count = 0
    rounds_alone: Count = 0
    cannot_save: bool = False
    is_indispensable: bool = False
    closes_in_pairs: bool = False
    closing_round: Count | None = None
    tolerant_hash: Annotated[bytes, msgspec.Meta(max_length=TOLERANT_HASH_BYTES)] = b""
    private_sum: Record | None = None
    sum_digest: ShortText = ""
    unscored_rounds: Annotated[tuple[tuple[Count, Count], ...], msgspec.Meta(max_length=MAX_LISTED)] = ()
    idle_rounds: Count = 0

    def has_considered(self, model: Record) -> bool:
        """Return whether the member could have chosen the round of a model as its best round."""
        return not any(start < model.round <= stop for start, stop in self.unscored_rounds)


def describe_sum(origin: SumOrigin | None, receiver: PeerId) -> Record | None:
    """Return a record with only the round and the contributors of a peer's secure sum, if it has one."""
    if origin is None:
        return None
    return Record("", origin.round, join_tags(map(tag_of, (receiver, *origin.senders))), hash=b"")


def tag_of(peer: PeerId) -> Tag:
    """Return the prefix of a peer's ID that names the peer in notices."""
    return peer[:ID_PREFIX_CHARS]


def join_tags(tags: Iterable[Tag]) -> Tags:
    """Encode at most `MAX_VOTERS` distinct tags as one sorted string."""
    return "".join(sorted(set(tags))[:MAX_VOTERS])


@lru_cache(maxsize=64)
def split_tags(tags: Tags) -> tuple[Tag, ...]:
    """Decode a string of concatenated tags. The order is kept, and duplicates are dropped."""
    pieces = [tags[start : start + ID_PREFIX_CHARS] for start in range(0, len(tags), ID_PREFIX_CHARS)]
    return tuple(dict.fromkeys(pieces))


def is_majority(count: int, total: int) -> bool:
    """Return whether `count` is more than half of `total`."""
    return count >= majority_size(total)


def blocks_majority(count: int, total: int) -> bool:
    """Return whether the loss of `count` voters leaves fewer than a majority of all `total` voters."""
    remaining = total - count
    return remaining < majority_size(total)


def majority_size(total: int) -> int:
    """Return the smallest majority of `total` voters."""
    return total // 2 + 1


def short_digest(*fields: object) -> str:
    """Return a hash of the fields as 16 hexadecimal digits."""
    return hashlib.blake2b(msgspec.msgpack.encode(fields), digest_size=8).hexdigest()


def decode[Notice: msgspec.Struct](body: bytes, kind: type[Notice]) -> Notice | None:
    """Return the content of an untrusted body, or None if it is malformed."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return msgspec.msgpack.decode(body, type=kind)
    return None
