"""Runs a sequence of secure sums over the same connections, as the rounds of one run without training.

Each contribution may depend on the earlier totals. A peer that has its result takes part in one more round. When that
round ends, all other peers have received the last total too, so the peer can leave.
"""

import asyncio
import hashlib
import secrets
from collections.abc import Callable, Generator
from typing import Any, Protocol

import torch

from p2pfl.events import PeerGone, RoundFinished, RunEvent, Sink
from p2pfl.learning.learner import Training
from p2pfl.live.result import Result
from p2pfl.live.statistics.secure_sum import DigitLearner, ParticipantTracker, make_sum_peer
from p2pfl.privacy.aggregation.additive import sum_from_mean_digits, to_digits
from p2pfl.types import PeerId

_CARRY_BITS = 16  # room for the sum over all peers
_TAG_BYTES = 8
_TAG_BITS = 8 * _TAG_BYTES + _CARRY_BITS


class SumSequence[T](Protocol):
    """One peer's part of a computation that consists of secure sums. All peers must compute equally many sums."""

    num_bits: int  # the maximum size of a total

    def start(self, position: int, peers: int) -> Generator[int, int, T]:
        """Return a generator that yields each contribution, receives each total, and returns the result."""
        ...


class SequenceRun[T](DigitLearner):
    """The `SumRun` of a `SumSequence`.

    The lowest bits of each contribution are a hash of the sender and the round. Their total shows whether a sum
    contains exactly the current contributions of the agreed peers.
    """

    def __init__(
        self,
        sequence: SumSequence[T],
        tracker: ParticipantTracker,
        record: Callable[[], None],
        *,
        sinks: tuple[Sink, ...] = (),
        **options: Any,
    ) -> None:
        """Create the peer. See `SingleSum` for the arguments."""
        super().__init__(sequence.num_bits + _TAG_BITS + _CARRY_BITS)
        self._sequence = sequence
        self._tracker = tracker
        self._record = record
        self._steps: Generator[int, int, T] | None = None
        self._results: list[T] = []
        self._error: Exception | None = None
        self._last_round: int | None = None
        self._has_finished_round = False
        self.peer = make_sum_peer(self, tracker, rounds=0, sinks=(self._stop_at_end, *sinks), **options)

    def train(self, round: int, budget_s: float | None, stopped: Callable[[], bool]) -> Training:
        if not round:
            self._record()
        contribution = self._next_contribution(round) if self._last_round is None else None
        if contribution is None:  # a known number would let the others compute a sum over fewer peers
            contribution = secrets.randbits(self._sequence.num_bits + _TAG_BITS)
            self._last_round = round if self._last_round is None else self._last_round
        self.load(torch.from_numpy(to_digits(contribution, self.layout.size)))
        return Training(1, 1, None, 0.0)

    def result(self, run: Result) -> T:
        """Return the result of the sequence. Raises the sequence's error, or `NetworkError` if a peer was lost."""
        if self._error is not None:
            raise self._error
        if not self._results:
            raise self._tracker.lost_peer_error()
        return self._results[0]

    def _next_contribution(self, round: int) -> int | None:
        """Pass the last total to the sequence, and return its next contribution, or None if it has ended."""
        peers = sorted(self._tracker.group)
        try:
            if self._steps is None:
                self._steps = self._sequence.start(peers.index(self.peer.id), len(peers))
                contribution = next(self._steps)
            else:
                total, tags = divmod(sum_from_mean_digits(self._vector.numpy(), len(peers)), 1 << _TAG_BITS)
                if tags != sum(_tag(peer, round - 1) for peer in peers):
                    return None
                contribution = self._steps.send(total)
        except StopIteration as finished:
            self._results.append(finished.value)
            return None
        except Exception as error:  # raised again by `result`, after the peer has left the run
            self._error = error
            return None
        return contribution << _TAG_BITS | _tag(self.peer.id, round)

    def _stop_at_end(self, event: RunEvent) -> None:
        """Leave after the closing round, or as soon as the sums cannot be completed."""
        is_over = isinstance(event, PeerGone) and self._has_finished_round and bool(self._tracker.gone)
        if isinstance(event, RoundFinished):
            self._has_finished_round = True
            is_last = self._last_round is not None and event.round >= self._last_round
            is_over = is_last or bool(event.missing or self._tracker.gone)
        if is_over:
            asyncio.get_running_loop().call_soon(self.peer.stop)


def _tag(peer: PeerId, round: int) -> int:
    return int.from_bytes(hashlib.blake2b(f"{peer} {round}".encode(), digest_size=_TAG_BYTES).digest())
