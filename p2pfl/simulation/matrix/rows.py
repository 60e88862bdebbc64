"""Stores the models of many peers as the rows of an array, and executes the phases of a round on them.

Every process has its own `ModelRows` object over the same shared arrays. The main process calls `make_shares` and
`mix`, which dispatch their phases to the processes that run the `tasks`.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.averaging.algorithms.fedprox import add_proximal_step, proximal_shrink_factor
from p2pfl.averaging.mixing.divergence import DivergenceCheck, parameter_element_count
from p2pfl.averaging.peer_mix import DivergenceGuard, MixInputs, mix_peer
from p2pfl.averaging.shares.shared_tensors import SharedTensors
from p2pfl.recipe.recipe import Recipe
from p2pfl.runtime.worker_pool import TaskResult
from p2pfl.simulation.mixing.row_mixing import CenteredRows, MixingMatrix
from p2pfl.simulation.mixing.strategies import distance_as_array
from p2pfl.simulation.setup.engine_interface import PeerCounts, PeerFloats, StateTensors
from p2pfl.vectors.row_views import Vectors, copy_rows, row_index, row_range, row_views, select_rows

MetricArrays: TypeAlias = Mapping[str, PeerFloats]  # the last round's values [rows] for each name in `PEER_METRICS`
RunPhase: TypeAlias = Callable[[str], None]  # runs one of `ModelRows.tasks` on all rows and waits for it
TrainingRows: TypeAlias = tuple[Vectors, StepCorrection | None]  # (vectors to train in place, correction)
DivergedPeers: TypeAlias = tuple[list[int], list[int]]  # (sender of each excluded share, peers that reverted)

PEER_METRICS = (
    "train_loss",
    "train_s",
    "mix_s",
    "neighbor_distance",
    "test_loss",
    "test_accuracy",
    "share_bytes",
    "begun_norm",  # norm of the parameters at the start of the round
    "share_norm",  # norm of the parameters that other peers receive
    "share_steps",  # local steps that are new in a share
    "steps_before",  # local steps of the previous round, if training overlaps with communication
    "fell_back",  # 1 if the peer's own model diverged
)
SHARE_METRICS = ("share_norm", "begun_norm", "share_steps")  # needed to check a share for divergence


def make_metric_arrays(buffer: torch.Tensor, steps: PeerCounts, share_bytes: int) -> MetricArrays:
    """Return a mapping from metric names to the rows of a zeroed buffer [len(FIGURES), rows].

    The step counts of the leading peers and the share size of all peers are filled in.
    """
    metrics = dict(zip(PEER_METRICS, buffer.numpy(), strict=True))
    metrics["share_steps"][: len(steps)] = steps
    metrics["share_bytes"][:] = share_bytes
    return metrics


def row_norms(rows: torch.Tensor, columns: int) -> npt.NDArray[np.floating[Any]]:
    """Return the norm of the first `columns` elements of each row."""
    norms: torch.Tensor = torch.linalg.vector_norm(rows if columns == rows.shape[1] else rows[:, :columns], dim=1)
    return norms.cpu().numpy()


class ModelRows(ABC):
    """The base class that stores peers' models as array rows and implements the sharing and mixing phases."""

    def __init__(
        self, metrics: MetricArrays, mixing: Callable[[int], MixingMatrix], reset_optimizer: Callable[[int], None]
    ) -> None:
        """Store the metric arrays and callbacks that all subclasses use.

        Args:
            mixing: Function that returns the mixing matrix of a round.
            reset_optimizer: Function that resets the optimizer of a row whose model has diverged.
        """
        self.metrics = metrics
        self._mixing = mixing
        self._reset_optimizer = reset_optimizer
        self._checks_divergence = True
        self._excludes_diverged = True  # false if a robust rule filters the received shares instead

    @property
    @abstractmethod
    def models(self) -> torch.Tensor:
        """The models [rows, size] between two rounds."""

    @property
    @abstractmethod
    def shares(self) -> torch.Tensor:
        """The current round's model shares [rows, share size] as received, valid from `make_shares` until `mix`."""

    @property
    def trained_models(self) -> torch.Tensor:
        """The models [rows, size] after the current round's local training, valid until `mix`."""
        return self.models

    @property
    def previous_models(self) -> torch.Tensor:
        """The models [rows, size] before the latest mixing, available only in `PlainRows` for peers with neighbors."""
        raise NotImplementedError

    @property
    @abstractmethod
    def tasks(self) -> Mapping[str, Callable[[int, int, int], TaskResult]]:
        """The phases of a round by name, as functions that take the round and a range of rows."""

    @abstractmethod
    def training(self, round: int, rows: Sequence[int]) -> AbstractContextManager[TrainingRows]:
        """Return a context manager that yields the rows' models for in-place training, and a step correction."""

    @abstractmethod
    def make_shares(self, round: int, run: RunPhase) -> None:
        """Build the model shares that peers send in a round, after local training."""

    @abstractmethod
    def mix(self, round: int, run: RunPhase) -> None:
        """Mix the peers' model shares and compute their next models."""

    @abstractmethod
    def state_dict(self) -> StateTensors:
        """Return a copy of the algorithm state that is carried between rounds."""

    def diverged_peers(self, round: int) -> DivergedPeers:
        """Return the senders of excluded shares and the rows that reverted, for divergence in the round just mixed."""
        checks = self._check_divergence(round, 0, self.models.shape[0])
        excluded = [sender for check in checks.values() for sender in check.diverged_indices if self._excludes_diverged]
        reverted = self.metrics["fell_back"].nonzero()[0].tolist()
        return excluded, [*(row for row, check in checks.items() if check.local_diverged), *reverted]

    def _check_divergence(self, round: int, begin: int, end: int) -> dict[int, DivergenceCheck]:
        """Return the divergence check of each row from `begin` to `end` that would mix a diverged model."""
        if not self._checks_divergence:
            return {}
        mixing = self._mixing(round)
        norms, start_norms, steps = (self.metrics[name][: mixing.nodes] for name in SHARE_METRICS)
        return mixing.find_diverged(norms, start_norms, steps, begin, end)

    def _mix_inputs(self, round: int, row: int, local_share: torch.Tensor) -> MixInputs:
        """Collect one peer's local and received model shares and their weights on the CPU, for `mix_peer`."""
        local_weight, neighbors = self._mixing(round).incoming_weights(row)
        steps = [int(self.metrics["share_steps"][peer]) for peer in (row, *(sender for _, sender in neighbors))]
        return MixInputs(
            local_share.cpu(),
            local_weight,
            [(weight, self.shares[sender].cpu()) for weight, sender in neighbors],
            steps,
        )


class PlainRows(ModelRows):
    """The models of peers that use plain averaging, in two buffers: mixing reads one and writes the other."""

    def __init__(
        self,
        arrays: Sequence[torch.Tensor],
        current: torch.Tensor,
        recipe: Recipe,
        shared: SharedTensors,
        metrics: MetricArrays,
        mixing: Callable[[int], MixingMatrix],
        reset_optimizer: Callable[[int], None],
    ) -> None:
        """Wrap the model buffers. See `ModelRows` for the other arguments.

        Args:
            arrays: Two buffers [rows, size], with the initial models in the first. Peers without neighbors need only
                one.
            current: A shared one-element tensor, initially 0, with the index of the buffer that holds the models.
            shared: The tensors that are averaged. Only FedAvg's server can leave some out, or use `prox`.
        """
        super().__init__(metrics, mixing, reset_optimizer)
        self._arrays = list(arrays)
        self._current = current.numpy()
        self._shared = shared
        self._prox = recipe.proximal_step_weight
        self._lr_at = recipe.lr_at
        self.parameter_count = parameter_element_count(shared.layout)  # leading elements, checked for divergence
        self._centered: tuple[int, CenteredRows | None] = (-1, None)  # cached for the round being mixed

    @property
    def models(self) -> torch.Tensor:
        return self._arrays[int(self._current.item())]

    @property
    def shares(self) -> torch.Tensor:
        return self.models

    @property
    def previous_models(self) -> torch.Tensor:
        return self._arrays[1 - int(self._current.item())]

    @property
    def tasks(self) -> Mapping[str, Callable[[int, int, int], TaskResult]]:
        return {"average": self._average}

    @contextmanager
    def training(self, round: int, rows: Sequence[int]) -> Iterator[TrainingRows]:
        index = row_index(rows)
        models = self.models
        if len(self._arrays) > 1:  # the other buffer keeps the untrained models until mixing
            copy_rows(models, self.previous_models, index)
        start_models = self._shared.extract(select_rows(models, index))
        self.metrics["begun_norm"][index] = row_norms(start_models, self.parameter_count)
        correction = None
        if self._prox:
            shrink_factor = proximal_shrink_factor(self._lr_at(round), self._prox)
            correction = self._shared.expand_correction(add_proximal_step(None, start_models, shrink_factor))
        yield row_views(models, index), correction
        shares = self._shared.extract(select_rows(models, index))
        self.metrics["share_norm"][index] = row_norms(shares, self.parameter_count)

    def make_shares(self, round: int, run: RunPhase) -> None:
        """Do nothing, because peers send their trained models unchanged."""

    def mix(self, round: int, run: RunPhase) -> None:
        run("average")
        self._current[0] = 1 - self._current[0]

    def state_dict(self) -> StateTensors:
        return {}

    def mix_healthy(self, round: int, trained: npt.NDArray[Any]) -> PeerFloats:
        """Mix all models, none of which has diverged, and return the neighbor distances. `trained` views `models`."""
        current = self._current.item()
        self._current[0] = 1 - current
        return self._mixing(round).mix_finite(self._arrays[current], trained, self._arrays[1 - current])

    def reserve(self, rows: int, keep: int) -> None:
        """Grow the model buffers to at least `rows` rows, preserving the first `keep` rows."""
        if len(self.models) < rows:
            for position, array in enumerate(self._arrays):
                grown = self._arrays[position] = array.new_empty(rows, array.shape[1])
                grown[:keep] = array[:keep]

    def _average(self, round: int, begin: int, end: int) -> TaskResult:
        """Mix the blocks of peers that start in rows `begin` to `end`, and write the results to the other buffer."""
        start_time = time.perf_counter()
        mixing = self._mixing(round)
        begin, end = mixing.align_range(begin, end)
        if begin == end:
            return ()
        models = row_range(self.models, 0, mixing.nodes)
        out = row_range(self.previous_models, 0, mixing.nodes)
        if self._centered[0] != round:
            self._centered = round, mixing.center_rows(models)
        distances = mixing.distances(models, begin, end, self._centered[1])
        checks = self._check_divergence(round, begin, end)
        untrained = {row: out[row].cpu().clone() for row in checks}  # the product overwrites them
        mixing.mix(models, out, begin, end)
        for row, check in checks.items():
            out[row], distance = self._mix_without_diverged(round, row, untrained.pop(row))
            distances[row - begin] = distance_as_array(distance)[0]
            if check.local_diverged:
                self._reset_optimizer(row)
        self.metrics["neighbor_distance"][begin:end] = distances
        self.metrics["mix_s"][begin:end] = (time.perf_counter() - start_time) / (end - begin)
        return ()

    def _mix_without_diverged(
        self, round: int, row: int, start_model: torch.Tensor
    ) -> tuple[torch.Tensor, float | None]:
        mixed = torch.empty_like(start_model)
        guard = DivergenceGuard(start_model[: self.parameter_count], lambda: start_model)
        return mixed, mix_peer(self._mix_inputs(round, row, self.models[row]), mixed, guard).distance
