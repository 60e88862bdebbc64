"""Defines the input of a simulation engine: a recipe resolved into data, partitions, a model and topologies."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
import torch
from scipy.sparse import csr_array
from torch import nn

from p2pfl.data.examples import Data, Examples
from p2pfl.data.from_python import loaded_paths
from p2pfl.data.partition import Indices
from p2pfl.data.schema.own_schema import rare_categories
from p2pfl.data.sources.quadratic_objective import Objective
from p2pfl.graphs.mixing import mixing_csr, push_sum_csr
from p2pfl.graphs.sample_weighting import sample_weights_csr
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.spectra import second_eigenvalue_modulus
from p2pfl.graphs.topology import Topology
from p2pfl.learning.decision import compute_decision_weights, counts_by_label
from p2pfl.learning.devices import DeviceChoice, choose_device_for_dtype, try_device
from p2pfl.learning.learner import DEFAULT_RNG_LOCK, Loss, Metric, ScheduleFactory
from p2pfl.learning.modules import cast_module
from p2pfl.learning.step.device_fit import check_first_gradient, may_prefer_cpu, prefer_cpu_if_small
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.learning.step.proximal_term import ProximalTerm
from p2pfl.learning.step.training_batches import batches_per_epoch
from p2pfl.learning.training.custom_metrics import CustomMetric
from p2pfl.learning.training.task_metrics import task_metrics
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
    ReadingVersion,
)
from p2pfl.privacy.provenance import Provenance
from p2pfl.recipe.recipe import Recipe
from p2pfl.recipe.user_code.fresh_state import without_traces
from p2pfl.storage.models.model_files import save_model
from p2pfl.storage.models.model_metadata import SIMULATED
from p2pfl.storage.models.training_records import TrainingRecord
from p2pfl.vectors.layout import ModelLayout

FunctionMemories: TypeAlias = dict[tuple[str, int | None], dict[Any, Any]]  # by function, and by peer if it has one

OWN = "own"  # the name in a recipe for a model, dataset or clients that were passed as Python objects


@dataclass(frozen=True)
class Problem:
    """The complete input of a simulation engine: settings, data, model and topology.

    Peer i has seat str(i), is node i of the topology, and trains on the samples `parts[i]`.

    Attributes:
        recipe: The training settings, with every setting resolved.
        data: The full dataset. Peers refer to samples by index, so that thousands of peers share one copy.
        parts: The indices into `data.train` of each peer's samples, in ascending order. An index may be repeated if the
            `samples` setting is used.
        test: The test set on which every peer is evaluated, or None to skip evaluation.
        schedule: The topology of every round, including mixing weights, if all peers take part. An adaptive topology
            has no edges here. See `round_topologies`.
        build: A function that returns a new module, always with the same initial weights.
        loss: A function that maps (outputs, targets) to a mean loss, or None to use the default loss for the task.
        names: The peer names used in the run's files.
        of_object: Whether the model must be trained by individual learners. This is the case if it does not map one
            tensor to one tensor, if its samples are read lazily, or if it returns sequence outputs that are too large
            to hold in memory for many peers.
        optimum: The minimum loss, if it is known and the mean over peers equals the mean over samples.
        objective: The peers' joint objective as a function of the parameter vector, if it is known in closed form.
        metrics: The user-defined metrics.
        validation: The training samples that are held out to select the best round and settings.
        scheduler: A function that creates a learning rate scheduler from the custom optimizer, or None.
        reading_version: The rules for reading and splitting a table, which a resumed run keeps.
        record_ids: The IDs of the run's `TrainingRecord`.
        provenance: The provenance of the saved models, if the data comes from the user's files.
        validation_parts: The indices into `data.train` of each peer's validation samples, if there are any.
        revision: The hub revision of the pretrained weights, if it is known.
        own_tests: The test samples of the clients that have their own, by client name.
        files: The datasets that `data` was joined from, if the clients are files.
        source_paths: The files and folders that the user's own Datasets were loaded from.
        identity: The digests of the run's inputs. See `simulation.identity.run`.
        model_device: The device of the user's module, and of the models that the user and custom metrics receive.
            `build` always returns a module on the CPU.
        fast_path_mismatch: How a fast path differed from the reference step, if the run has restarted for that reason.
        pooled_steps: The steps per round of a pooled model with `fair_baselines`, or else 0.
        memories: The `memory` of each of the user's functions in the current run.
        shared_state: The name of a variable that training changes for all peers, which then need a single process.
        model_state: The name of an attribute that training changes in each peer's module, outside its tensors.
        has_secret_noise: Whether the privacy noise comes from the system's randomness, and not from the seed.
    """

    recipe: Recipe
    data: Data
    parts: tuple[Indices, ...]
    test: Examples | None
    schedule: Schedule
    build: Callable[[], nn.Module]
    loss: Loss | None
    names: tuple[str, ...]
    optimum: float | None = None
    of_object: bool = False
    objective: Objective | None = None
    metrics: tuple[CustomMetric, ...] = ()
    validation: Examples | None = None
    scheduler: ScheduleFactory | None = None
    reading_version: ReadingVersion = CURRENT_READING
    record_ids: frozenset[str] = frozenset()
    validation_parts: tuple[Indices, ...] = ()
    revision: str = ""
    own_tests: Mapping[str, Examples] = field(default_factory=dict)
    files: tuple[Data, ...] = ()
    source_paths: frozenset[str] = frozenset()
    identity: Mapping[str, str] = field(default_factory=dict)
    model_device: str = "cpu"
    fast_path_mismatch: str = ""
    pooled_steps: int = 0
    memories: FunctionMemories = field(default_factory=dict, repr=False, compare=False)
    shared_state: str = ""
    model_state: str = ""
    provenance: Provenance | None = None
    has_secret_noise: bool = False
    _tried_devices: dict[str, DeviceChoice] = field(default_factory=dict, repr=False, compare=False)

    def try_device(self) -> DeviceChoice:
        """Try the recipe's device, once for this problem and its copies. Raise `UsageError` if it cannot run."""
        requested = self.recipe.device
        if requested not in self._tried_devices:  # a later trial could fail because the run has filled the GPU
            self._tried_devices[requested] = self._fit_to_model(try_device(requested))
        return self._tried_devices[requested]

    def keep_on_cpu(self) -> None:
        """Make `auto` mean the CPU for this problem and its copies, unless the user's module is from a GPU."""
        if self.model_device == "cpu":
            self._tried_devices["auto"] = DeviceChoice("cpu", is_automatic=True)

    def _fit_to_model(self, choice: DeviceChoice) -> DeviceChoice:
        if choice.name == "cpu":
            return choice
        with DEFAULT_RNG_LOCK, without_traces():
            module = self.build()
            if may_prefer_cpu(choice, self.recipe.model):
                choice = prefer_cpu_if_small(choice, module, self.data.train, self.peers * self.recipe.batch_size)
            return check_first_gradient(choice, module, self.loss, self.data.train)

    def choose_device(self) -> torch.device:
        """Return the device that trains the peers. Raise `UsageError` if it cannot run or lacks the dtype."""
        return choose_device_for_dtype(self.recipe.device, self.recipe.dtype, self.try_device())

    @property
    def scoring_device(self) -> torch.device:
        """The device for small trials: the CPU, unless the user's module is from a GPU and may only work there."""
        return torch.device("cpu") if self.model_device == "cpu" else self.choose_device()

    def save_model(
        self, path: Path, vector: torch.Tensor, layout: ModelLayout, round: int, peer: str = "", best_round: int = 0
    ) -> None:
        """Save a model after a round, and link the file to the training record. May raise `OSError`.

        Args:
            best_round: The earlier round that the weights are from, if any.
        """
        metadata = self.data.model_metadata("" if self.recipe.model == "own" else self.recipe.model, round)
        metadata = msgspec.structs.replace(
            metadata,
            peer=peer,
            split=self.reading_version.model_split,
            decision_weights=self.decision_weights,
            revision=self.revision or msgspec.UNSET,
            provenance=self.provenance or msgspec.UNSET,
            rare_categories=self.rare_categories or msgspec.UNSET,
        )
        if self.recipe.privacy is not None:
            metadata = msgspec.structs.replace(metadata, privacy=SIMULATED)
        save_model(path, vector, layout, metadata.of_round(best_round or round))
        TrainingRecord(lambda text: None, self.record_ids).save_as(path)  # storing the rows has reported any problem

    @cached_property
    def decision_weights(self) -> tuple[float, ...] | msgspec.UnsetType:
        """The decision weights of the saved models."""
        return compute_decision_weights(counts_by_label(self.data, self.data.labels), self.data.labels, self.recipe)

    @cached_property
    def rare_categories(self) -> dict[str, tuple[str, ...]]:
        """The categories whose names a saved model loses when it leaves this machine."""
        return rare_categories(self.data)

    @property
    def task_metrics(self) -> dict[str, Metric]:
        return task_metrics(self.data, self.loss, self.decision_weights)

    def weights(self, topology: Topology) -> csr_array:
        """Return the mixing matrix [peers, peers] for a round with the given topology, as live peers compute it.

        Raises:
            TopologyError: The required weights do not exist for this topology.
        """
        recipe = self.recipe
        if recipe.sample_weight_fn is not None:
            return sample_weights_csr(recipe.sample_weight_fn, topology, self.counts)
        return push_sum_csr(topology) if recipe.method.algorithm.exchange == "push" else mixing_csr(topology)

    @property
    def seats(self) -> tuple[str, ...]:
        """The seat (position in the member list) of each peer as a string, which seeds the peer's random numbers."""
        return tuple(map(str, range(self.peers)))

    @property
    def radius(self) -> float:
        """The second largest absolute eigenvalue of the first round's mixing matrix. May raise `TopologyError`."""
        return second_eigenvalue_modulus(self.schedule.at(0))

    @property
    def whole(self) -> bool:
        """Whether the problem contains all peers, as opposed to a subset of peers and their in-neighbors."""
        return True

    @property
    def counts(self) -> npt.NDArray[np.int64]:
        """The number of training samples of each peer, with shape [peers]."""
        return np.array([len(part) for part in self.parts], dtype=np.int64)

    @property
    def peers(self) -> int:
        return len(self.parts)

    @property
    def participant_share(self) -> float:
        """The fraction of the peers that train in a round."""
        return self.recipe.participant_count(self.peers) / self.peers

    def examples(self, peer: int) -> Examples:
        """Return a copy of one peer's training samples."""
        return self.data.train.subset(torch.from_numpy(self.parts[peer]))

    def validation_of(self, peer: int) -> Examples | None:
        """Return a copy of one peer's validation samples, or None if it has none. A pooled run has all of them."""
        if self.peers == 1 or not self.validation_parts:
            return self.validation
        part = self.validation_parts[peer]
        return self.data.train.subset(torch.from_numpy(part)) if len(part) else None

    def steps(self, peer: int) -> int:
        """Return the number of gradient steps that a peer takes in a round with training."""
        recipe = self.recipe
        return recipe.steps or recipe.epochs * batches_per_epoch(
            self.data.train, len(self.parts[peer]), recipe.batch_size
        )

    @property
    def data_paths(self) -> set[str]:
        """The files and folders that the training samples were read from."""
        return {*loaded_paths(self.data, *self.files), *self.source_paths}

    def build_as(self, dtype: torch.dtype) -> nn.Module:
        """Return a new module with the initial weights in the given dtype."""
        return cast_module(self.build(), dtype)

    def batch_loss(self, module: nn.Module) -> BatchLoss:
        """Return the wrapper that runs a module on batches and computes the problem's loss."""
        return BatchLoss(module, self.loss, self.recipe.mixed_precision)

    def make_learner(self, peer: int, dtype: torch.dtype, device: torch.device | str = "cpu") -> TorchLearner:
        """Return the learner of a peer, which is configured in the same way as on a live peer."""
        training = self.recipe.learner_kwargs
        training.pop("rollback", None)  # see `simulation.early_stopping`
        learner = TorchLearner(
            self.build_as(dtype),
            self.examples(peer) if len(self.parts[peer]) else None,
            self.test,
            loss=self.loss,
            schedule=self.scheduler,
            metrics=self.task_metrics,
            class_names=self.data.labels,
            seat=str(peer),
            device=device,
            noise_seed=None if self.has_secret_noise else self.recipe.seed,
            mixed_precision=self.recipe.mixed_precision,
            **training,
        )
        learner.leave_out_frozen(not self.recipe.share)
        if self.recipe.has_prox_in_loss:
            learner.proximal_term = ProximalTerm(self.recipe.prox, self.recipe.share)
        return learner
