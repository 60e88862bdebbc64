"""Runs one secure sum of columns over several peers, as a single-round run without training.

All peers obtain the same total, from which no peer can derive another peer's contribution. See
`privacy.aggregation.additive`.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch

from p2pfl.errors import NetworkError, P2pflError
from p2pfl.events import PeerGone, RunEvent, ShareRejected, Sink, Started
from p2pfl.learning.learner import Evaluation, Training
from p2pfl.live.peer import Peer
from p2pfl.live.result import Result
from p2pfl.privacy.aggregation.additive import DIGIT_BITS, sum_from_mean_digits, to_digits
from p2pfl.privacy.aggregation.masks import MIN_SENDERS_FOR_TOTALS
from p2pfl.privacy.aggregation.totals import Bins, ColumnStatisticsQuery, ExactColumnTotals, merge_small_bins
from p2pfl.runtime.tasks import await_shielded
from p2pfl.types import PeerId
from p2pfl.vectors.layout import ModelLayout, Vector

PEER_TIMEOUT_S = 30.0  # time to wait for an unresponsive peer, without which there is no total


@dataclass(frozen=True)
class Statistics:
    """The statistics of one column over the rows of all peers. Each value is computed exactly and rounded once.

    Attributes:
        count: The number of rows.
        sum: The sum of the values.
        mean: The mean of the values.
        variance: The population variance, that is, the mean squared distance from the mean.
        std: The square root of `variance`.
        histogram: The number of rows in each bin, or empty if no bins were requested. Bins with 1 to 9 rows are merged
            with their neighbors. Values outside the range are counted in the first or last bin.
        edges: The edges of the merged bins, one more than the number of bins.
        members: The names of the peers that contributed rows.
    """

    count: int
    sum: float
    mean: float
    variance: float
    std: float
    histogram: tuple[int, ...] = ()
    edges: tuple[float, ...] = ()
    members: tuple[str, ...] = ()


def make_sum_peer(
    learner: "DigitLearner",
    tracker: "ParticipantTracker",
    *,
    name: str,
    rounds: int,
    query_name: str,
    min_peers: int,
    timeout_s: float = PEER_TIMEOUT_S,
    sinks: tuple[Sink, ...] = (),
    **peer_options: Any,
) -> Peer:
    """Create a peer that takes part in secure sums. Run it with `run_sum_peer`.

    Args:
        tracker: A new tracker for the participants.
        rounds: The number of sums, or 0 to continue until the peer is stopped.
        query_name: The name of the query. All peers that answer the query must use the same name.
        min_peers: The number of peers to wait for before starting.
        timeout_s: The time to wait for an unresponsive peer. All peers must use the same value.
        peer_options: Further keyword arguments for `Peer`, such as the identity and the network.
    """
    peer = Peer(
        name,
        lambda recipe: learner,
        device="cpu",
        sinks=(tracker, *sinks),
        topology="complete",
        mixing="auto",
        secure=True,
        recover=False,
        rounds=rounds,
        min_peers=min_peers,
        min_deadline_s=timeout_s,
        max_wait_s=timeout_s,
        counted=False,  # the caller handles the release gate, and the peer trains nothing
        **peer_options,
    )
    peer.use_plain_defaults()
    peer.request_settings(model=query_name)
    return peer


async def run_sum_peer(peer: Peer) -> Result:
    """Run a peer and return its result, leaving the network gracefully if the task is canceled.

    After a cancellation such as Ctrl-C, the other peers therefore do not wait for this peer.
    """
    task = asyncio.create_task(peer.run())
    try:
        return await await_shielded(task)
    except asyncio.CancelledError:
        peer.stop()
        with suppress(P2pflError):
            await task
        raise


@dataclass
class ParticipantTracker:
    """An event sink that tracks which peers took part in a secure sum and which of them were lost."""

    group: Mapping[PeerId, str] = field(default_factory=dict)  # peer names by id
    lost: Sequence[str] = ()
    gone: Sequence[str] = ()

    def __call__(self, event: RunEvent) -> None:
        match event:
            case Started(members=members, ids=ids):
                self.group = dict(zip(ids, members, strict=True))
            case ShareRejected(other=other, reason=reason) if reason != "incomplete sum":
                self.lost = (*self.lost, self.group.get(other, "a peer"))
            case PeerGone(other=other) if other in self.group:
                self.gone = (*self.gone, self.group[other])

    @property
    def lost_names(self) -> str:
        """The peers whose contributions were missing, or else the first one that left. Empty if there are none."""
        return ", ".join(dict.fromkeys(self.lost or self.gone[:1]))

    def lost_peer_error(self) -> NetworkError:
        """Return the error for a sum that lacks a contribution."""
        return NetworkError(
            f"{self.lost_names or 'a peer'} left or lost its connection during the query, so the total cannot be "
            f"computed. Follow the instructions printed on that peer. If there are none, {self.retry_hint}."
        )

    @property
    def retry_hint(self) -> str:
        """The advice to show when a query fails: repeat it with exactly the same peers."""
        return (
            f"repeat the query with exactly these peers: {', '.join(self.group.values())} (--min-peers "
            f"{len(self.group)})"
        )


def to_statistics(total: ExactColumnTotals, bins: Bins | None, members: tuple[str, ...]) -> Statistics:
    """Convert the exact totals of a column to `Statistics`, rounding each value to the nearest float."""
    variance = total.variance
    histogram, edges = merge_small_bins(total.histogram, bins.edges, total.withheld_edges) if bins else ((), ())
    return Statistics(
        total.rows,
        float(total.sum),
        float(total.mean),
        float(variance),
        math.sqrt(variance),
        histogram,
        edges,
        members,
    )


class DigitLearner(ABC):
    """A learner for secure sums. Its model is a large integer, and its training computes this peer's contribution."""

    def __init__(self, num_bits: int) -> None:
        size = -(-num_bits // DIGIT_BITS)
        self.layout = ModelLayout((("totals", (size,)),), digits=True)
        self.data = ""
        self._vector = torch.zeros(size)  # zeros, so that the initial model reveals nothing

    def parameters(self, out: Vector) -> None:
        out.copy_(self._vector)

    def load(self, vector: Vector) -> None:
        self._vector = vector

    @abstractmethod
    def train(self, round: int, budget_s: float | None, stopped: Callable[[], bool]) -> Training:
        """Replace the model with this peer's contribution to the round's sum."""

    def evaluate(self) -> Evaluation:
        return Evaluation()


class SumRun[T](Protocol):
    """A peer's part in a query, which consists of one or more secure sums."""

    peer: Peer

    def result(self, run: Result) -> T:
        """Return the answer, given the result of `run_sum_peer`. Raises `NetworkError` if a peer was lost."""
        ...


class SingleSum(DigitLearner):
    """The `SumRun` that computes the totals of some columns in one secure sum."""

    def __init__(
        self,
        question: ColumnStatisticsQuery,
        contribution: int,
        tracker: ParticipantTracker,
        record: Callable[[], None],
        **options: Any,
    ) -> None:
        """Create the peer.

        Args:
            contribution: This peer's contribution, as encoded by `question.encode`.
            record: Callback that records the release at the release gate, or raises an error. It is called before
                anything is shared, and after `tracker` has received the participants.
            options: The keyword arguments of `make_sum_peer`.
        """
        super().__init__(question.num_bits)
        self._question = question
        self._contribution = contribution
        self._tracker = tracker
        self._record = record
        self.peer = make_sum_peer(self, tracker, rounds=1, **options)

    def train(self, round: int, budget_s: float | None, stopped: Callable[[], bool]) -> Training:
        self._record()
        self.load(torch.from_numpy(to_digits(self._contribution, self.layout.size)))
        return Training(1, 1, None, 0.0)

    def result(self, run: Result) -> dict[str, ExactColumnTotals]:
        """Decode the total of each column. Raises `NetworkError` if a peer was lost or the total is invalid."""
        last_round = run.history[-1]
        peer_count = last_round.neighbors + 1
        if last_round.missing or peer_count <= MIN_SENDERS_FOR_TOTALS or run.vector is None:
            raise self._tracker.lost_peer_error()
        return decode_totals(self._question, sum_from_mean_digits(run.vector.numpy(), peer_count), peer_count)


def decode_totals(question: ColumnStatisticsQuery, total: int, peers: int) -> dict[str, ExactColumnTotals]:
    """Decode the sum of all peers' contributions. Raises `NetworkError` if it is invalid."""
    try:
        return question.decode(total, peers)
    except ValueError as error:
        raise NetworkError(
            f"the total is invalid ({error}), so one of the peers must have sent malformed data"
        ) from error
