"""Collects small rounds, so that they are measured and recorded together."""

import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch

from p2pfl.simulation.matrix.rows import ModelRows
from p2pfl.simulation.mixing.row_mixing import spreads_of_rounds
from p2pfl.simulation.setup.engine_interface import (
    EvaluationMetrics,
    ExchangeTraffic,
    PeerCounts,
    PeerFloats,
    RoundSpan,
    SpanRecorder,
)

_MAX_ROUNDS = 128
_MIN_ROUNDS = 8  # if fewer fit, copying the models costs more than it saves
_MAX_ELEMENTS = 1 << 20  # of the models of all pending rounds
_MAX_DELAY_S = 0.1


class RoundOutcome(NamedTuple):
    """The values that a round's training and mixing give, before the models are measured. See `RoundReport`."""

    round: int
    start_time: float
    steps: PeerCounts
    train_loss: PeerFloats
    train_s: PeerFloats
    neighbor_distance: PeerFloats
    mix_s: PeerFloats
    traffic: ExchangeTraffic


def are_models_small(models: torch.Tensor) -> bool:
    """Return whether it pays to keep the models [peers, size] of several rounds."""
    return models.device.type == "cpu" and models.numel() * _MIN_ROUNDS <= _MAX_ELEMENTS


class PendingRounds:
    """The finished rounds that the recorder has not received yet, with a copy of their models."""

    def __init__(
        self,
        recorder: SpanRecorder,
        rows: ModelRows,
        mean: torch.Tensor,
        mask: torch.Tensor | None,
        *,
        keeps_unmixed: bool,
    ) -> None:
        """Allocate space for copies of the models.

        Args:
            mean: The array [size] from which the backend evaluates the average model.
            mask: The measured columns [size], or None for all.
            keeps_unmixed: Whether `rows` keeps the models from before mixing, which evaluated rounds measure too.
        """
        self._recorder = recorder
        self._rows = rows
        self._mean = mean
        self._mask = mask
        self._models = rows.models.new_empty(min(_MAX_ROUNDS, _MAX_ELEMENTS // rows.models.numel()), *rows.models.shape)
        self._unmixed = torch.empty_like(self._models) if keeps_unmixed else None  # of the evaluated rounds
        self._slots = self._models.unbind()
        self._outcomes: list[RoundOutcome] = []
        self._evaluations: dict[int, EvaluationMetrics] = {}
        self._wall_s: list[float] = []

    def accepts(self, outcome: RoundOutcome) -> bool:
        """Return whether a round was quick, and the recorder does not need it at once."""
        return time.perf_counter() - outcome.start_time < _MAX_DELAY_S and self._recorder.can_defer(outcome.round)

    def add(self, outcome: RoundOutcome, evaluate: Callable[[], EvaluationMetrics] | None) -> None:
        """Add the next round, and report all rounds if there is no more space or the first has waited long enough."""
        models = self._slots[len(self._outcomes)].copy_(self._rows.models)
        if evaluate is not None:
            if self._unmixed is not None:
                self._unmixed[len(self._evaluations)] = self._rows.previous_models
            torch.mean(models, dim=0, out=self._mean)
            evaluation = evaluate()
            self._evaluations[len(self._outcomes)] = evaluation._replace(average=evaluation.average.clone())
        now = time.perf_counter()
        self._wall_s.append(now - outcome.start_time)
        self._outcomes.append(outcome)
        if len(self._outcomes) == len(self._slots) or now - self._outcomes[0].start_time >= _MAX_DELAY_S:
            self.flush()

    def flush(self) -> None:
        """Measure and report the pending rounds."""
        outcomes = self._outcomes
        if not outcomes:
            return
        # Ctrl-C may have interrupted `add`.
        wall_s = np.array(self._wall_s[: len(outcomes)])
        evaluations = {index: each for index, each in self._evaluations.items() if index < len(outcomes)}
        self._outcomes = []
        self._evaluations = {}
        self._wall_s = []

        # Measure the models of all rounds at once. Models from before mixing are only kept for evaluated rounds.
        start_time = time.perf_counter()
        squared_distances, squared_norms = spreads_of_rounds(self._models[: len(outcomes)], self._mask)
        peers = self._models.shape[1]
        distances_before = np.full(len(outcomes), np.nan)
        if self._unmixed is not None and evaluations:
            squares, _ = spreads_of_rounds(self._unmixed[: len(evaluations)], self._mask)
            distances_before[list(evaluations)] = squares / peers
        measuring_s_per_round = (time.perf_counter() - start_time) / len(outcomes)

        span = RoundSpan(
            rounds=range(outcomes[0].round, outcomes[-1].round + 1),
            wall_s=wall_s + measuring_s_per_round,
            consensus_distance=squared_distances / peers,
            norm=np.sqrt(squared_norms),
            distance_before=distances_before,
            evaluations=evaluations,
            traffic=[outcome.traffic for outcome in outcomes],
            steps=np.array([outcome.steps for outcome in outcomes]),
            train_loss=np.array([outcome.train_loss for outcome in outcomes]),
            train_s=np.array([outcome.train_s for outcome in outcomes]),
            neighbor_distance=np.array([outcome.neighbor_distance for outcome in outcomes]),
            mix_s=np.array([outcome.mix_s for outcome in outcomes]),
        )
        self._recorder.report_span(span)
