"""Computes the optional metrics of a simulation: user-defined metrics and validation scores."""

import copy
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, lru_cache, partial
from typing import Any

import numpy as np
import torch
from torch import nn

from p2pfl.data.examples import Examples
from p2pfl.data.nested import map_tensors
from p2pfl.errors import UsageError
from p2pfl.learning.learner import Metric
from p2pfl.learning.step.loss import BatchLoss
from p2pfl.learning.training.custom_metrics import SINGLE_PEER_KINDS, ArgumentProviders, CustomMetric, copy_for_metrics
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.printable import without_period
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.seeds import derive_seed
from p2pfl.simulation.setup.engine_interface import PeerFloats, RoundReport
from p2pfl.simulation.setup.problem import FunctionMemories, Problem
from p2pfl.simulation.state.one_model import is_repeated, mean_model, repeat_if_equal
from p2pfl.storage.run_layout import VALIDATION_COLUMNS
from p2pfl.telemetry.run_folder.tables import METRICS_COLUMNS, ROUNDS_COLUMNS
from p2pfl.vectors.layout import ModelLayout, load_vector_into_module, module_to_vector

_TRIAL_NOISE_SCALE = (
    0.01  # noise added to the models for the trial evaluation, relative to the weights' standard deviation
)


@dataclass(frozen=True)
class CustomMetricValues:
    """The custom metric values of one round by column name: arrays [peers], and scalars for the whole network."""

    per_peer: Mapping[str, PeerFloats] = field(default_factory=dict)
    network: Mapping[str, float] = field(default_factory=dict)


class CustomMetricEvaluator:
    """An evaluator for custom metrics and validation scores. Metrics receive copies, so they cannot affect the run.

    Attributes:
        peer_columns: The names of the per-peer columns.
        network_columns: The names of the network-wide columns.
    """

    def __init__(self, problem: Problem, layout: ModelLayout, warn: Callable[[str], None]) -> None:
        """Evaluate each custom metric once, so that errors are raised before the first round.

        Args:
            layout: The layout of the engine's parameter vectors.
            warn: The callback for later metric errors, which skip the metric but do not stop the run.

        Raises:
            UsageError: A metric fails, does not return a number, or has the same name as another column.
        """
        self._problem = problem
        self._layout = layout
        self._warn = warn
        self._last_round = 0  # the latest round in which metrics have changed their memory
        self._model_metrics = [metric for metric in problem.metrics if metric.gets == "model"]
        self._network_metrics = [metric for metric in problem.metrics if metric.gets not in SINGLE_PEER_KINDS]
        self._output_metrics = [metric for metric in problem.metrics if metric.gets == "outputs"]
        if self._output_metrics and problem.test is None:
            raise UsageError(
                f"metric {self._output_metrics[0].name} needs a test set, but this run has none. Pass one with test=."
            )
        self.peer_columns: tuple[str, ...] = ()
        self.network_columns: tuple[str, ...] = ()
        if self:
            self._dry_run()

    def __bool__(self) -> bool:
        """Return whether the run has any custom metrics or a validation set."""
        return bool(self._problem.metrics) or self._problem.validation is not None

    def is_due(self, report: RoundReport, *, is_stopping: bool) -> bool:
        """Return whether custom metrics are due in this round, which is an evaluation round or the last round."""
        recipe, completed_rounds = self._problem.recipe, report.round + 1
        return (
            report.evaluated
            or is_stopping
            or completed_rounds % recipe.evaluate_every == 0
            or completed_rounds == recipe.rounds
        )

    def evaluate(
        self, round: int, present: Sequence[int], vectors: torch.Tensor, honest: Sequence[int]
    ) -> CustomMetricValues:
        """Compute the custom metrics and validation scores of the peers' models after a round.

        Args:
            round: The number of completed rounds.
            present: The indices of the peers that finished the round.
            vectors: The flat parameter vectors of all peers, with shape [peers, size].
            honest: The non-Byzantine peers among `present`, for which per-peer metrics are computed.
        """
        # Where a run stops or ends must not change the memory with which it resumes.
        is_regular = round % self._problem.recipe.evaluate_every == 0 and round > self._last_round
        memories = self._problem.memories
        if is_regular:
            self._last_round = round
        else:
            with suppress(Exception):  # copying runs the user's code
                memories = copy.deepcopy(memories)
        return self._measure(round, present, vectors, honest, self._measure_or_warn, memories)

    def validate(
        self, vectors: torch.Tensor, peers: Sequence[int], on_own_data: bool = False
    ) -> dict[str, float | None]:
        """Return the peers' mean scores on the whole validation set, or on each peer's own part of it."""
        evaluations = []
        with single_threaded():
            for peer in peers:
                examples = self._problem.validation_of(peer) if on_own_data else self._problem.validation
                if examples is not None:
                    self._validation_learner.load(vectors[peer])
                    evaluations.append(self._validation_learner.evaluate_on(examples))
        accuracies = [each.accuracy for each in evaluations if each.accuracy is not None]
        losses = [each.loss for each in evaluations if each.loss is not None]
        means = [float(np.mean(values)) if values else None for values in (accuracies, losses)]
        return dict(zip(VALIDATION_COLUMNS, means, strict=True))

    def _dry_run(self) -> None:
        """Evaluate every metric once on slightly perturbed models, to detect errors and determine the column names.

        The models are perturbed because they are initially identical, and a metric may divide by their distance.
        """
        initial = module_to_vector(self._base_model, self._layout).cpu()
        peers = self._problem.peers if self._network_metrics else 1
        generator = torch.Generator().manual_seed(derive_seed(0, "models to try metrics on"))
        noise = torch.randn((peers, self._layout.size), generator=generator, dtype=initial.dtype)
        vectors = initial + noise * (_TRIAL_NOISE_SCALE * float(initial.std(correction=0)) + 1e-6)
        values = self._measure(0, range(peers), vectors, (0,), CustomMetric.measure, {})
        validation_columns = VALIDATION_COLUMNS if self._problem.validation is not None else ()
        self.peer_columns, self.network_columns = (
            tuple(values.per_peer),
            (*dict.fromkeys((*values.network, *validation_columns)),),
        )
        duplicates = [*({*METRICS_COLUMNS} & {*values.per_peer}), *({*ROUNDS_COLUMNS} & {*values.network})]
        duplicates += {*values.per_peer} & {*values.network} - {*VALIDATION_COLUMNS}
        if duplicates:
            raise UsageError(
                f"metric {duplicates[0]} has the same name as another column of the results. Rename the metric."
            )

    def _measure_or_warn(
        self, metric: CustomMetric, providers: ArgumentProviders, call: tuple[object, ...]
    ) -> dict[str, float]:
        try:
            return metric.measure(providers, call)
        except UsageError as error:
            self._warn(f"{without_period(error)}. The run continues without this metric.")
            return {}

    def _measure(
        self,
        round: int,
        present: Sequence[int],
        vectors: torch.Tensor,
        honest: Sequence[int],
        call_metric: Callable[[CustomMetric, ArgumentProviders, tuple[object, ...]], dict[str, float]],
        memories: FunctionMemories,
    ) -> CustomMetricValues:
        """Measure the per-peer metrics of the `honest` peers, and the network metrics of the `present` peers."""
        per_peer: dict[str, PeerFloats] = {}
        network: dict[str, float] = {}

        def store(peer: int, values: Mapping[str, float]) -> None:
            for name, value in values.items():
                per_peer.setdefault(name, np.full(self._problem.peers, np.nan))[peer] = value

        def measure(metric: CustomMetric, providers: ArgumentProviders, peer: int | None = None) -> dict[str, float]:
            """Call one metric. `providers` compute its arguments by name, so that unused ones cost nothing."""

            def memory() -> dict[Any, Any]:
                return memories.setdefault((f"metric {metric.name}", peer), {})

            return call_metric(metric, {**providers, "peer": lambda: peer, "memory": memory}, (round, peer))

        common_providers = self._run_providers(round)
        validates = self._problem.validation is not None and not self._problem.recipe.stops_early
        vectors = repeat_if_equal(vectors)
        validation_scores = lru_cache(1)(lambda row: self._validation_scores(vectors[row]))
        test_outputs = lru_cache(1)(lambda row: self._test_outputs(vectors[row]))
        with single_threaded():
            for peer in honest:
                row = 0 if is_repeated(vectors) else peer
                providers: dict[str, Callable[[], Any]] = {
                    "model": partial(self._model_from_vector, vectors[peer]),
                    "train": partial(self._training_data, peer),
                    **common_providers,
                }
                for metric in self._model_metrics:
                    store(peer, measure(metric, providers, peer))
                if validates:
                    store(peer, validation_scores(row))
                if self._output_metrics:
                    outputs, targets = test_outputs(row)
                    providers["outputs"] = partial(map_tensors, torch.clone, outputs)
                    providers["targets"] = partial(map_tensors, torch.clone, targets)
                    for metric in self._output_metrics:
                        store(peer, measure(metric, providers, peer))

            if self._network_metrics:
                providers = {
                    "models": lambda: [self._model_from_vector(vectors[peer]) for peer in present],
                    "average": lambda: self._model_from_vector(mean_model(vectors, present, torch.float64)),
                    "train": self._training_data,
                    **common_providers,
                }
                for metric in self._network_metrics:
                    network |= measure(metric, providers)

        if validates:  # the network's validation scores are the means over the peers that have one
            for name in VALIDATION_COLUMNS:
                valid = per_peer[name][~np.isnan(per_peer[name])]
                network[name] = float(valid.mean()) if len(valid) else np.nan
        measured = {name: value for name, value in network.items() if not np.isnan(value)}
        return CustomMetricValues(per_peer, measured)

    def _run_providers(self, round: int) -> ArgumentProviders:
        """Return the providers of the arguments that every kind of metric can ask for."""
        return {
            "round": lambda: round,
            "rounds": lambda: self._problem.recipe.rounds,
            "peers": lambda: self._problem.peers,
            "seed": lambda: self._problem.recipe.seed,
            "test": self._test_data,
        }

    @cached_property
    def _base_model(self) -> nn.Module:
        return self._problem.build().to(self._problem.model_device)

    def _model_from_vector(self, vector: torch.Tensor) -> nn.Module:
        module = copy_for_metrics(self._base_model)
        load_vector_into_module(module, self._layout, vector.to("cpu", self._layout.torch_dtype))
        return module

    def _load_batch(self, examples: Examples, indices: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return BatchLoss(self._base_model, None).prepare(*examples.batch(indices))

    def _test_data(self) -> tuple[torch.Tensor, torch.Tensor]:
        if self._problem.test is None:
            raise UsageError("the function needs a test set, but this run has none. Pass one with test=.")
        return self._load_batch(self._problem.test, torch.arange(len(self._problem.test)))

    def _training_data(self, peer: int | None = None) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the training inputs and targets of one peer, or of all peers if `peer` is None."""
        parts = self._problem.parts if peer is None else (self._problem.parts[peer],)
        return self._load_batch(self._problem.data.train, torch.from_numpy(np.concatenate(parts)))

    def _make_learner(self, examples: Examples, metrics: Mapping[str, Metric]) -> TorchLearner:
        learner = TorchLearner(
            copy_for_metrics(self._base_model),
            None,
            examples,
            loss=self._problem.loss,
            metrics=metrics,
            batch_size=self._problem.recipe.batch_size,
            buffers=self._problem.recipe.buffers,
            device=self._problem.model_device,
        )
        learner.leave_out_frozen(self._layout.whole is not None)
        return learner

    @cached_property
    def _validation_learner(self) -> TorchLearner:
        assert self._problem.validation is not None
        return self._make_learner(self._problem.validation, self._problem.task_metrics)

    def _validation_scores(self, vector: torch.Tensor) -> dict[str, float]:
        self._validation_learner.load(vector)
        evaluation = self._validation_learner.evaluate()
        values = (evaluation.accuracy, evaluation.loss)
        return {
            name: np.nan if value is None else value for name, value in zip(VALIDATION_COLUMNS, values, strict=True)
        }

    @cached_property
    def _output_collector(self) -> tuple[TorchLearner, list[tuple[torch.Tensor, torch.Tensor]]]:
        """A learner that evaluates on the test set, and the list in which it stores the model outputs and targets."""
        captured: list[tuple[torch.Tensor, torch.Tensor]] = []

        def capture(outputs: torch.Tensor, targets: torch.Tensor) -> float:
            captured[:] = [(outputs, targets)]
            return 0.0

        assert self._problem.test is not None
        return self._make_learner(self._problem.test, {"outputs": capture}), captured

    def _test_outputs(self, vector: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        learner, captured = self._output_collector
        learner.load(vector)
        learner.evaluate()
        return captured[0]
