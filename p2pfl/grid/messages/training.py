"""Defines the requests that scientists and data owners exchange about a proposed training run."""

from typing import Annotated, ClassVar, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.grid.catalog.cards import MAX_MODEL_BYTES, Name
from p2pfl.grid.node.requests import Request
from p2pfl.grid.policy.proposal import Proposal

MAX_REPLY_LENGTH = 2000  # maximum number of characters in an answer to an owner's question
MAX_TEXT_LENGTH = 4096
MAX_SPANS = 16  # round ranges per partner, limited so that a status with 256 owners fits into an inline reply

State: TypeAlias = Literal["waiting", "denied", "approved", "running", "done", "failed"]

_Id: TypeAlias = Annotated[str, Meta(min_length=26, max_length=26, pattern="^[a-z2-7]*$")]
_ShortString: TypeAlias = Annotated[str, Meta(max_length=64)]
_Text: TypeAlias = Annotated[str, Meta(max_length=MAX_TEXT_LENGTH)]
_Reply: TypeAlias = Annotated[str, Meta(min_length=1, max_length=MAX_REPLY_LENGTH)]
_Count: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 53)]
_Addresses: TypeAlias = Annotated[tuple[Annotated[str, Meta(max_length=128)], ...], Meta(max_length=16)]


class AveragingHistory(msgspec.Struct, frozen=True):
    """The history of the rounds in which one owner averaged another owner's model into its own.

    Attributes:
        rounds: The number of rounds in which the other owner's model was averaged.
        spans: The most recent ranges of these rounds as (first, last), zero-based and in ascending order.
        missed: A counter that increases by one for each round in which the model was expected but missing. Each
            successful exchange halves it.
    """

    rounds: _Count
    spans: Annotated[tuple[tuple[_Count, _Count], ...], Meta(max_length=MAX_SPANS)]
    missed: _Count = 0

    @property
    def is_broken(self) -> bool:
        """Whether the link counts as broken, because `missed` exceeds both 1 and a quarter of `rounds`."""
        return self.missed > max(1, self.rounds / 4)


class ProposalStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a training proposal at one data owner, as reported to the proposer.

    Attributes:
        state: "waiting" until the owner decides, then "denied" or "approved". An approved proposal becomes "running"
            when enough owners are ready, and ends as "done" or "failed".
        why: The reason for the state, if there is one.
        round: The number of finished rounds.
        rounds: The total number of rounds.
        members: The names of all participating owners.
        metrics: The rounded metrics on the owner's test samples, if its policy discloses any.
        model_bytes: The size of the trained model file if the proposer may download it, and 0 otherwise.
        epsilon: The differential privacy epsilon per sample of this owner, rounded up. It is 0 if no noise is added.
        shared: Whether the owner's policy allows all network members to have the trained model, so that the proposer
            may publish it.
        question: The owner's open question to the proposer, or "" if there is none.
        averaged: The averaging history with each other owner, by peer ID. None if it was not recorded.
        model_epsilon: The epsilon of this owner's model file, which includes earlier runs, or 0 for no guarantee. None
            without noise, or if the model may not be published.
        lacks_epsilon: Whether this owner's model states, or will state, no epsilon although the run adds noise.
        delta: The delta that belongs to `epsilon`. It is 0 without noise.
    """

    state: State
    why: _Text = ""
    round: _Count = 0
    rounds: _Count = 0
    members: Annotated[tuple[_ShortString, ...], Meta(max_length=1024)] = ()
    metrics: Annotated[dict[_ShortString, float], Meta(max_length=64)] = {}
    model_bytes: _Count = 0
    epsilon: Annotated[float, Meta(ge=0)] = 0.0
    shared: bool = False
    question: _Text = ""
    averaged: Annotated[dict[_ShortString, AveragingHistory], Meta(max_length=1024)] | None = None
    model_epsilon: Annotated[float, Meta(ge=0)] | None = None
    lacks_epsilon: bool = False
    delta: Annotated[float, Meta(ge=0, le=1)] = 0.0


class Propose(Request[ProposalStatus], frozen=True):
    """A scientist's request that proposes a training run on one dataset of the receiving owner.

    The owner validates and queues the proposal, and replies with a `ProposalStatus`.

    Attributes:
        proposal: The model graph, loss, optimizer, settings and list of owners.
        dataset: The name of the owner's dataset.
        weights: The initial weights, in the safetensors format.
    """

    max_bytes: ClassVar[int] = MAX_MODEL_BYTES

    proposal: Proposal
    dataset: Name
    weights: bytes


class Ask(Request[ProposalStatus], frozen=True):
    """A request from a proposer for the current `ProposalStatus` of its training proposal at one owner.

    Attributes:
        id: The ID of the proposal.
        over: Whether the run has ended or can never start, so that the owner no longer needs to decide or wait.
    """

    id: _Id
    over: bool = False


class Clarify(Request[ProposalStatus], frozen=True):
    """A request that delivers the proposer's answer to an owner's question about a training proposal.

    The owner stores the answer and replies with a `ProposalStatus`.

    Attributes:
        id: The ID of the proposal.
        question: The question being answered, which must equal the current `ProposalStatus.question`.
        answer: The proposer's answer.
    """

    id: _Id
    question: _Text
    answer: _Reply


class Hand(Request[bytes], frozen=True):
    """A request from a proposer to download the trained model from an owner, as a safetensors file.

    Attributes:
        id: The ID of the proposal.
    """

    max_response_bytes: ClassVar[int] = MAX_MODEL_BYTES

    id: _Id


class Meet(Request[tuple[str, ...]], frozen=True):
    """A request with which two owners' nodes exchange the addresses of their child processes for a task.

    The reply contains the addresses of the receiver's process. It is empty if the receiver has no such process, or
    contains only "over" if the receiver has finished the task. Owners also find each other by multicast, so this
    request matters where multicast is blocked.

    Attributes:
        id: The ID of the training run or statistics query.
        addresses: The HOST:PORT addresses at which the sender's process listens.
    """

    id: _Id
    addresses: _Addresses
