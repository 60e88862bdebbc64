"""Defines the jobs that a grid node sends to its child processes, and their replies.

Untrusted models are checked and trained outside the node's process. A crash therefore affects only one proposal, the
node does not need to import PyTorch, and the memory is freed when the job ends.
"""

from typing import TypeAlias

import msgspec

from p2pfl.events import RunEvent, from_json
from p2pfl.fits.requests.request import StudyReport
from p2pfl.grid.messages.questions import ColumnStatistics, TakePart, TakePartInStudy
from p2pfl.grid.messages.training import ProposalStatus
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.types import PeerId


class CheckProposalJob(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A child process job that validates a proposal, applies the owner's policy and queues the request."""

    proposal: Proposal
    proposer: PeerId
    proposer_name: str
    owner: PeerId
    dataset: str
    weights: bytes


class TrainJob(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A child process job that takes part in an approved training run.

    Attributes:
        request: The ID of the training request.
        name: The display name of this owner.
        secret: The private key of this owner's identity.
        key: The key of the network in which the owners of this run connect, as a token.
    """

    request: str
    name: str
    secret: bytes
    key: str
    interface: str | None = None

    def __repr__(self) -> str:
        return f"{type(self).__name__}(request={self.request!r}, name={self.name!r})"  # omit the secret fields


class ReleaseModelJob(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A child process job that checks the policy and logs the transfer of a trained model to a peer."""

    request: str
    recipient: PeerId


class QueryJob(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The base class of the child process jobs that compute secure sums together with other owners.

    `name`, `secret`, `key` and `interface` are as in `TrainJob`.

    Attributes:
        scientist: The peer that sent the query.
        dataset: The name of this owner's dataset.
        network: The network in whose folder the history of earlier queries is stored.
    """

    id: str
    scientist: PeerId
    dataset: str
    name: str
    secret: bytes
    key: str
    network: str
    interface: str | None = None

    def __repr__(self) -> str:
        return f"{type(self).__name__}(id={self.id!r}, name={self.name!r})"  # omit the secret fields


class StatisticsJob(QueryJob, frozen=True, kw_only=True):
    """A child process job that answers a statistics query."""

    question: TakePart


class FitJob(QueryJob, frozen=True, kw_only=True):
    """A child process job that computes the fits of a plan."""

    question: TakePartInStudy


ChildJob: TypeAlias = CheckProposalJob | TrainJob | ReleaseModelJob | StatisticsJob | FitJob


class StatusReply(msgspec.Struct, frozen=True, tag=True):
    """A child process reply that contains the status of a training proposal."""

    standing: ProposalStatus


class StatisticsReply(msgspec.Struct, frozen=True, tag=True):
    """A child process reply that contains column statistics over the rows of all participating owners."""

    figures: tuple[ColumnStatistics, ...]


class FitReply(msgspec.Struct, frozen=True, tag=True):
    """A child process reply that contains the final results of a plan."""

    report: StudyReport


class JobFailed(msgspec.Struct, frozen=True, tag=True):
    """A child process reply that reports a rejected or failed job, with a fixed `reason` code and details."""

    reason: str
    detail: str = ""


class JobDone(msgspec.Struct, frozen=True, tag=True):
    """A child process reply that reports a successfully completed job."""


JobReply: TypeAlias = StatusReply | StatisticsReply | FitReply | JobFailed | JobDone
_reply_decoder: msgspec.json.Decoder[JobReply] = msgspec.json.Decoder(JobReply)


def decode_reply(data: bytes) -> JobReply | RunEvent:
    """Decode a JSON message from a child process as a reply or a run event."""
    return from_json(data) if data.startswith(b'{"event"') else _reply_decoder.decode(data)
