"""Collects the events of simulated peers and builds a report for each round that all peers have left."""

import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from p2pfl.averaging.shares.shared_tensors import SharedTensors
from p2pfl.events import RoundFinished, RunEvent, ShareRejected, Sink
from p2pfl.learning.learner import Evaluation
from p2pfl.protocol.messages import ModelOffer
from p2pfl.protocol.participant import Mix
from p2pfl.simulation.event.deferred import DeferredWork, PeerTrainer
from p2pfl.simulation.event.immediate import ImmediateWork
from p2pfl.simulation.setup.engine_interface import PeerCounts, PeerFloats, RoundReport, StateTensors
from p2pfl.simulation.state.resuming import emitted_event_count, pack_event_queue, unpack_pending_events
from p2pfl.types import PeerId
from p2pfl.vectors.chunks import chunk_size_on


class RoundReporter:
    """A collector that builds round reports from peer events, counts rejected shares and tracks the latest models.

    The sink receives every event in order, stamped with its virtual time. A `RoundFinished` event and all later events
    are held back until the metrics of that round have been computed.
    """

    def __init__(
        self,
        work: DeferredWork | ImmediateWork,
        trainer: PeerTrainer,
        index: dict[PeerId, int],
        vectors: torch.Tensor,
        sink: Sink | None,
        shared: SharedTensors,
    ) -> None:
        """Create a collector with no recorded events.

        Args:
            index: Mapping from peer ID to peer index.
            vectors: Models [peers, size] at the start of the first round.
            shared: The shared tensors, over whose parameters consensus is measured.
        """
        self._work = work
        self._trainer = trainer
        self._index = index
        self._sink = sink
        self._shared = shared.parameters
        self._finished: dict[int, dict[int, tuple[RoundFinished, float]]] = {}  # by round, then by peer
        self._senders: dict[int, dict[int, list[tuple[PeerId, bool]]]] = {}  # (sender, is full model) of mixed shares
        # For each round and peer: the number of shares sent, whose size is only known later, and the bytes of other
        # payloads.
        self._uploads: dict[int, tuple[PeerCounts, PeerCounts]] = {}
        self._slice_bytes: dict[int, Counter[tuple[int, int]]] = {}  # by round, then by sender and receiver
        self._queue: deque[RunEvent] = deque()
        self._completed_events: dict[
            tuple[PeerId, int], RoundFinished
        ] = {}  # events with their deferred metrics filled in
        self._last_report_time = time.perf_counter()
        self._delivered_count = 0  # number of events passed to the sink
        self._events_to_skip = 0  # replayed events to skip, because the sink received them before the resume
        self._is_count_known = True  # false if part of the run had no sink, so the event count is unknown
        self._unfinished_round: int | None = None  # see `add_evaluation_round`
        self.vectors = vectors  # models after the last completed round
        self.failures: Counter[str] = Counter()
        self.diverged: tuple[list[int], list[int]] = [], []  # for the last round (see `DivergenceTracker.record_round`)

    def record_event(self, event: RunEvent, now: float) -> None:
        if isinstance(event, RoundFinished):
            self._finished.setdefault(event.round, {})[self._index[event.peer]] = (event, now)
        elif isinstance(event, ShareRejected):
            self.failures[event.reason] += 1
        if self._events_to_skip:
            self._events_to_skip -= 1
        elif self._sink is not None:
            self._queue.append(msgspec.structs.replace(event, time_s=now))

    def add_evaluation_round(self, round: int, peers: Sequence[int], now: float) -> None:
        """Let peers appear in a round that none of them finishes, without steps and with their latest models."""
        ids = list(self._index)
        self._unfinished_round = round
        self._finished[round] = {
            peer: (RoundFinished(peer=ids[peer], round=round, steps=0, neighbors=0, missing=0), now) for peer in peers
        }

    def open_rounds(self, stop: int) -> list[int]:
        """Return the rounds before `stop` that some peer has finished, and that are not closed yet."""
        return sorted(round for round in self._finished if round < stop)

    def record_mixed(self, peer: int, effect: Mix) -> None:
        """Record the senders of the model shares that a peer mixed."""
        full_model_senders = effect.whole if self._work.full_model_bytes else ()
        senders = self._senders.setdefault(effect.round, {}).setdefault(peer, [])
        senders += [
            (sender, sender in full_model_senders) for sender in effect.parties
        ]  # a finished peer may mix again

    def record_slice(self, sender: int, receiver: int, offer: ModelOffer) -> None:
        """Count the bytes of a slice that a peer received."""
        self._slice_bytes.setdefault(offer.round, Counter())[sender, receiver] += offer.bytes

    def record_sent(self, peer: int, offer: ModelOffer) -> None:
        """Count the bytes of a payload that a peer sent, whether or not it arrived."""
        share_counts, other_bytes = self._uploads.setdefault(offer.round, (self._zero_counts(), self._zero_counts()))
        if offer.kind == "share" and offer.slice is None and not self._is_full_model(offer):
            share_counts[peer] += 1
        else:
            other_bytes[peer] += offer.bytes

    def skip_round(self, round: int) -> None:
        """Discard a replayed round that was already reported before the run was interrupted."""
        self._work.complete(round)
        self._work.losses(round)  # allocates buffers as `close_round` does, to keep `resuming.VectorRegistry` in step
        for by_round in (self._finished, self._senders, self._slice_bytes):
            by_round.pop(round, None)
        for number in [number for number in self._uploads if number <= round]:
            del self._uploads[number]
        self._work.release_round(round)

    def state_dict(self) -> StateTensors:
        """Return the number of delivered events and the pending round results, for a checkpoint."""
        if self._sink is None or not self._is_count_known:
            return {}
        return pack_event_queue(self._delivered_count, list(self._completed_events.values()))

    def prepare_replay(self, memory: StateTensors) -> None:
        """Prepare to replay virtual time up to a checkpoint without emitting the same events twice."""
        delivered_count = emitted_event_count(memory)
        self._is_count_known = delivered_count is not None
        self._delivered_count = self._events_to_skip = delivered_count or 0

    def restore(self, round: int, vectors: torch.Tensor, memory: StateTensors) -> None:
        """Resume reporting at `round`, given the models [peers, size] after the previous round."""
        if (
            not self._is_count_known
        ):  # events of earlier rounds are either already logged or lost (see `truncate_simulation`)
            self._queue = deque(event for event in self._queue if getattr(event, "round", -1) >= round)
        self._completed_events = {(event.peer, event.round): event for event in unpack_pending_events(memory)}
        self.vectors = vectors
        self._last_report_time = time.perf_counter()

    def close_round(
        self, exchanges: Sequence[int], evaluate: bool, evaluate_mean: Callable[[torch.Tensor], Evaluation]
    ) -> RoundReport:
        """Run the deferred work of a finished round and return the round's report.

        Args:
            exchanges: The model exchanges of the round. See `Timetable.exchanges_of`.
            evaluate_mean: Function that evaluates the averaged model.

        Raises:
            TrainingError: A loss or a model is not finite.
        """
        round, last = exchanges[0], exchanges[-1]
        self._work.complete(last)
        finished = self._finished.pop(round, {})
        senders = [self._senders.pop(number, {}) for number in exchanges]
        peers = sorted(finished)
        models = self._update_vectors(round, last, peers)
        self.diverged = self._diverged_peers(exchanges)
        losses, distances = self._work.losses(round), self._work.distances(last)
        average = models.mean(0, dtype=torch.float64)
        present = np.zeros(len(self._index), dtype=np.bool_)
        present[peers] = True
        evaluations = dict(zip(peers, self._trainer.evaluate(peers, models), strict=True)) if evaluate else {}
        share_bytes = self._work.share_bytes(round)
        links, sizes, received = self._received_traffic(round, senders[0], peers)
        sent = self._pop_bytes_sent(round)
        if last != round:
            last_traffic = self._received_traffic(last, senders[1], peers)
            links, sizes = np.concatenate([links, last_traffic[0]]), np.concatenate([sizes, last_traffic[1]])
            received += last_traffic[2]
            sent += self._pop_bytes_sent(last)

        def per_peer(field: str) -> PeerFloats:
            values = np.full(len(present), np.nan)
            values[peers] = [getattr(finished[peer][0], field) for peer in peers]
            return values

        finish_times = np.full(len(present), np.nan)
        finish_times[peers] = [finished[peer][1] for peer in peers]
        scores = {}
        if evaluations:
            scores = evaluation_fields(len(present), evaluations, evaluate_mean(average.to(models.dtype)), average)
        wall = time.perf_counter()
        report = RoundReport(
            round=round,
            present=present,
            steps=np.nan_to_num(per_peer("steps")).astype(np.int64),
            train_loss=np.where(present, losses, np.nan),
            neighbors=np.nan_to_num(per_peer("neighbors")).astype(np.int64),
            neighbor_distance=np.where(present, distances, np.nan),
            arcs=links,
            share_bytes=sizes if len(np.unique(sizes)) > 1 else int([*sizes, *share_bytes][0]),
            bytes_sent=sent,
            bytes_received=received,
            wall_s=wall - self._last_report_time,
            train_s=per_peer("train_s"),
            wait_s=per_peer("wait_s"),
            mix_s=per_peer("mix_s"),
            simulated_time_s=finish_times,
            models=lambda: self.vectors.cpu(),
            memory=self._trainer.state_dict,
            **model_fields(self._shared, models, average),
            **scores,
        )
        self._last_report_time = wall
        for number in exchanges:
            self._work.release_round(number)
        if self._sink is not None:
            self._fill_in_metrics(finished, losses, distances, evaluations, report)
            self.flush_events()
        return report

    def _update_vectors(self, round: int, last_exchange: int, peers: list[int]) -> torch.Tensor:
        """Store the models of the peers that have finished a round in `vectors`, and return these models."""
        models = self.vectors if round == self._unfinished_round else self._work.models(last_exchange)
        if len(peers) == len(self._index):
            self.vectors = models
            return models
        self.vectors = self.vectors.clone()
        self.vectors[peers] = models[peers]
        return models[peers]

    def _received_traffic(
        self, round: int, senders: Mapping[int, Sequence[tuple[PeerId, bool]]], peers: Sequence[int]
    ) -> tuple[npt.NDArray[np.int64], PeerCounts, PeerCounts]:
        """Return a round's (sender, receiver) pairs [k, 2], their share sizes, and the bytes received per peer."""
        arcs = [
            (self._index[sender], peer, is_full_model)
            for peer in peers
            for sender, is_full_model in senders.get(peer, ())
        ]
        links, is_full_model = np.split(np.array(arcs, dtype=np.int64).reshape(-1, 3), [2], axis=1)
        sizes = np.where(is_full_model[:, 0], self._work.full_model_bytes, self._work.share_bytes(round)[links[:, 0]])
        if link_bytes := self._slice_bytes.pop(round, None):
            for (sender, receiver), size in zip(links.tolist(), sizes.tolist(), strict=True):
                link_bytes[sender, receiver] += size
            links = np.array(list(link_bytes), dtype=np.int64)
            sizes = np.array(list(link_bytes.values()), dtype=np.int64)
        weights = sizes.astype(np.float64)  # integers are exact up to 2^53
        received = np.bincount(links[:, 1], weights=weights, minlength=len(self._index)).astype(np.int64)
        return links, sizes, received

    def _pop_bytes_sent(self, round: int) -> PeerCounts:
        """Return the bytes that each peer sent in a round, including late uploads for earlier rounds."""
        sent, share_bytes = self._zero_counts(), self._work.share_bytes(round)
        for number in [number for number in self._uploads if number <= round]:
            share_counts, other_bytes = self._uploads.pop(number)
            sent += share_counts * share_bytes + other_bytes
        return sent

    def _diverged_peers(self, exchanges: Sequence[int]) -> tuple[list[int], list[int]]:
        """Return the peers whose models a neighbor has excluded, and the peers that have reverted their own."""
        excluded: list[int] = []
        reverted = []
        for exchange in exchanges:
            for peer, result in self._work.diverged_mixes(exchange).items():
                excluded += [self._index[other] for other in result.excluded_peers]
                if result.local_diverged:
                    reverted.append(peer)
        return excluded, reverted

    def flush_events(self, end: bool = False) -> None:
        """Pass queued events to the sink, stopping at the first round result whose metrics are still pending.

        If `end` is true, all queued events are passed on.
        """
        while self._sink is not None and self._queue:
            event = self._queue[0]
            if isinstance(event, RoundFinished):
                completed_event = self._completed_events.pop((event.peer, event.round), None)
                if completed_event is None and not end:
                    return
                event = completed_event or event
            self._queue.popleft()
            self._delivered_count += 1
            self._sink(event)

    def _zero_counts(self) -> PeerCounts:
        return np.zeros(len(self._index), dtype=np.int64)

    def _is_full_model(self, offer: ModelOffer) -> bool:
        """Return whether an offer contains a full model in a run that normally sends model differences."""
        return self._work.full_model_bytes > 0 and offer.follows is None

    def _fill_in_metrics(
        self,
        finished: dict[int, tuple[RoundFinished, float]],
        losses: PeerFloats,
        distances: PeerFloats,
        evaluations: dict[int, Evaluation],
        report: RoundReport,
    ) -> None:
        for peer, (event, now) in finished.items():
            evaluation = evaluations.get(peer, Evaluation())
            self._completed_events[event.peer, event.round] = msgspec.structs.replace(
                event,
                time_s=now,
                train_loss=_none_if_nan(losses[peer]),
                neighbor_distance=_none_if_nan(distances[peer]),
                test_loss=evaluation.loss,
                test_accuracy=evaluation.accuracy,
                metrics=dict(evaluation.metrics),
                bytes_sent=int(report.bytes_sent[peer]),
                bytes_received=int(report.bytes_received[peer]),
            )


def model_fields(parameters: SharedTensors, models: torch.Tensor, average: torch.Tensor) -> dict[str, Any]:
    """Return the fields of a `RoundReport` that describe the shared parameters of the present peers' models."""
    shared_average = parameters.extract(average)
    return {
        "consensus_distance": _consensus_distance(parameters.extract(models), shared_average),
        "norm": float(torch.linalg.vector_norm(shared_average)),
    }


def evaluation_fields(
    peers: int, evaluations: Mapping[int, Evaluation], of_average: Evaluation, average: torch.Tensor
) -> dict[str, Any]:
    """Return the fields that the `RoundReport` of an evaluated round has in addition. `evaluations` is by peer."""

    def per_peer(values: Iterable[float | None]) -> PeerFloats:
        column = np.full(peers, np.nan)
        column[list(evaluations)] = np.array(list(values), dtype=np.float64)  # None becomes NaN
        return column

    results = evaluations.values()
    names = dict.fromkeys(name for result in results for name in result.metrics)
    return {
        "evaluated": True,
        "test_loss": per_peer(result.loss for result in results),
        "test_accuracy": per_peer(result.accuracy for result in results),
        "mean_accuracy": of_average.accuracy,
        "mean_loss": of_average.loss,
        "average": average,
        "metrics": {name: per_peer(result.metrics.get(name) for result in results) for name in names},
    }


def _none_if_nan(value: float) -> float | None:
    return None if np.isnan(value) else float(value)


def _consensus_distance(models: torch.Tensor, average: torch.Tensor) -> float:
    """Return the mean squared distance of models [k, size] from their average, or NaN if there are no models."""
    total = 0.0
    block_rows = max(1, chunk_size_on(models.device, 1 << 20) // models.shape[1])
    blocks: Sequence[torch.Tensor] = torch.split(models, block_rows) if len(models) else ()
    for block in blocks:
        total += float((block.double() - average).square().sum())
    return total / len(models) if len(models) else float("nan")
