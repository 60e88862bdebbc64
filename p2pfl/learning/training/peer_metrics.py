"""Computes additional metrics for one peer's model: custom metrics, and the validation accuracy and loss."""

import math
import warnings
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from p2pfl.data.examples import Examples
from p2pfl.data.nested import map_tensors
from p2pfl.errors import DataError, UsageError
from p2pfl.learning.training.custom_metrics import ArgumentProviders, CustomMetric, copy_for_metrics
from p2pfl.printable import without_period
from p2pfl.storage.run_layout import VALIDATION_COLUMNS

if TYPE_CHECKING:
    from p2pfl.learning.training.torch_learner import TorchLearner


class PeerMetricsCallback:
    """A callback that computes custom metrics and validation metrics each time a learner is evaluated."""

    def __init__(self, metrics: Sequence[CustomMetric], validation: Examples | None) -> None:
        """Store the validation set and the custom metrics, each of which takes a model or its outputs."""
        self._metrics = metrics
        self._validation = validation
        self._warned_metrics: set[str] = set()

    def check_metrics(self, learner: "TorchLearner") -> None:
        """Run every custom metric once, so that a failing metric raises `UsageError` before the first round."""
        for metric in self._metrics:
            metric.measure(self._argument_providers(learner, metric))

    def __call__(self, learner: "TorchLearner") -> dict[str, float]:
        """Return the custom metrics and validation metrics of the learner's current model.

        A metric that fails is omitted, with a warning the first time.
        """
        results: dict[str, float] = {}
        for metric in self._metrics:
            try:
                results |= metric.measure(self._argument_providers(learner, metric))
            except UsageError as error:
                if metric.name not in self._warned_metrics:
                    self._warned_metrics.add(metric.name)
                    warnings.warn(f"{without_period(error)}. The run continues without this metric.", stacklevel=1)
        if self._validation is not None:
            scores = learner.validate(self._validation)
            values = zip(VALIDATION_COLUMNS, (scores.accuracy, scores.loss), strict=True)
            results |= {name: value for name, value in values if value is not None}
        return {name: value for name, value in results.items() if not math.isnan(value)}

    @staticmethod
    def _argument_providers(learner: "TorchLearner", metric: CustomMetric) -> ArgumentProviders:
        """Return a provider function for each argument that a custom metric can request, by parameter name."""
        providers: dict[str, Any] = {
            "model": lambda: copy_for_metrics(learner.model),
            "test": partial(_inputs_and_targets, learner, learner.test_examples),
            "train": partial(_inputs_and_targets, learner, learner.training_examples),
            "round": lambda: learner.rounds,
        }
        if metric.gets == "outputs":
            tensors: Mapping[str, torch.Tensor] = outputs_and_targets(learner, learner.test_examples)
            providers |= {name: partial(map_tensors, torch.clone, values) for name, values in tensors.items()}
        return providers


def attach_metrics(learner: "TorchLearner", metrics: Sequence[CustomMetric], validation: Examples | None) -> None:
    """Attach custom metrics and validation metrics to a learner, after running each custom metric once as a check.

    Raises:
        UsageError: A metric function fails.
    """
    learner.validation_examples = validation
    if metrics or validation is not None:
        callback = PeerMetricsCallback(metrics, validation)
        callback.check_metrics(learner)
        learner.measures = callback


def _inputs_and_targets(learner: "TorchLearner", dataset: Examples | None) -> tuple[Any, Any]:
    if dataset is None:
        raise DataError("the function requests a dataset (train or test) that this peer does not have")
    return learner.batch_for_model(dataset)


def outputs_and_targets(learner: "TorchLearner", test: Examples | None) -> dict[str, torch.Tensor]:
    """Return the model's outputs on a test set together with the targets."""
    captured: dict[str, torch.Tensor] = {}

    def capture(outputs: torch.Tensor, targets: torch.Tensor) -> float:
        captured.update(outputs=outputs, targets=targets)
        return 0.0

    if test is None:
        raise DataError("metrics that take model outputs need a test set, but this peer has none. Pass one with test=.")
    learner.evaluate_on(test, {"outputs": capture})
    return captured
