"""Scores several models on one peer's test samples, and turns the scores into a verdict."""

from typing import TYPE_CHECKING

import torch

from p2pfl.data.examples import NO_CLASS, Examples
from p2pfl.learning.decision import Weights, class_counts, decide, describe_decision, positive_class, rare_classes
from p2pfl.learning.inference import binary_metrics as binary
from p2pfl.learning.models.next_word import is_in_top3, next_word_probabilities
from p2pfl.learning.training.peer_metrics import outputs_and_targets
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.learning.verdict.difference import effective_size, paired_difference, sample_groups
from p2pfl.learning.verdict.few_groups import describe_few_groups
from p2pfl.learning.verdict.record import MAE, MAJORITY_NOTE, Difference, Verdict, conclude
from p2pfl.printable import pluralize, printable
from p2pfl.storage.models.model_metadata import ModelMetadata

if TYPE_CHECKING:
    from p2pfl.learning.verdict.linear_model import Predict

_CHUNK = 256  # samples whose outputs are in memory at once, since a language model has thousands per sample
_MIN_CLASS_ROWS = 5  # with fewer test samples of a class, a metric that weights all classes equally is mostly noise
_MIN_ERROR_UNITS = 50  # with fewer independent test samples, very skewed errors make the interval too narrow
_MIN_AUC_ROWS = 3  # with fewer test samples of a class, no AUC is reported


class Scoreboard:
    """The results of several models on the same test samples."""

    def __init__(self, train: Examples, test: Examples, metadata: ModelMetadata) -> None:
        """Create an empty board. A test sample may have a class beyond `metadata.labels`, which a model cannot know."""
        self._train = train
        self._test = test
        self._metadata = metadata
        self._results: dict[str, torch.Tensor] = {}  # see `_reduce`
        self._weights: dict[str, Weights] = {"trivial": ()}
        self._is_top3 = metadata.preparation.get("kind") == "next word"
        self._is_regression = test.targets.is_floating_point()
        self._labels: list[str] = []
        self.findings: list[str] = []  # see `Verdict`
        self.notes: list[str] = []

    def add(self, name: str, model: "TorchLearner | Predict", weights: Weights | None = None) -> bool:
        """Score a model, and return whether its outputs are finite and match the targets.

        Args:
            weights: The model's decision weights, unless they are those of the board's metadata.
        """
        parts = []
        test = self._test
        classes = len(self._metadata.labels)
        if not (test.targets.numel() and self._train.targets.numel()):
            return False  # the targets of a custom Dataset are only read batch by batch
        self._weights[name] = self._metadata.decision_weights if weights is None else weights
        for indices in torch.split(torch.arange(len(test)), _CHUNK):
            chunk = test.subset(indices)
            targets = test.targets[indices]
            if classes and not self._is_regression and targets.max() >= classes:  # a learner computes its loss too
                chunk = chunk.with_targets(targets.clamp(max=classes - 1))
            outputs = outputs_and_targets(model, chunk)["outputs"] if isinstance(model, TorchLearner) else model(chunk)
            if not isinstance(outputs, torch.Tensor) or not self._matches(outputs, chunk.targets):
                return False
            parts.append(self._reduce(outputs, targets, self._weights[name]))
        self._results[name] = torch.cat(parts)
        if "trivial" not in self._results:
            self._add_trivial(outputs)
        return True

    def _matches(self, outputs: torch.Tensor, targets: torch.Tensor) -> bool:
        if not outputs.isfinite().all():
            return False
        if self._is_regression:  # a custom module with targets of 0 and 1 may return logits
            is_binary = not self._metadata.task and set(torch.unique(self._train.targets).tolist()) <= {0, 1}
            return outputs.numel() == targets.numel() and not is_binary
        has_classes = outputs.ndim > 1 and outputs.shape[1] > max(1, int(targets.max()))
        return has_classes and outputs.shape[:1] + outputs.shape[2:] == targets.shape

    def _add_trivial(self, outputs: torch.Tensor) -> None:
        seen, targets = self._train.targets, self._test.targets
        if self._is_regression:
            self._results["trivial"] = self._reduce(seen.median(0).values.expand_as(targets), targets)
            self.notes.append("The trivial baseline predicts the median of the training rows, or their mean for R².")
            return
        self._labels = [printable(str(label)) for label in self._metadata.labels or range(outputs.shape[1])]
        logits = (seen[seen >= 0].bincount(minlength=outputs.shape[1])[: outputs.shape[1]] + 1e-9).log()
        if self._is_top3:
            self._results["trivial"] = torch.isin(targets, next_word_probabilities(logits[None]).topk(3).indices)
        else:
            is_binary = self._results[next(iter(self._results))].is_floating_point()
            self._results["trivial"] = logits.expand(len(targets), 2) if is_binary else targets == logits.argmax()
        usual = "the most frequent words" if self._is_top3 else f"{self._labels[logits.argmax()]!r}, the majority class"
        self.notes.append(f"The trivial baseline always predicts {usual} of the training rows.")

    def _reduce(self, outputs: torch.Tensor, targets: torch.Tensor, weights: Weights = ()) -> torch.Tensor:
        """Return the errors of a regression, the logits of two classes, or else whether each prediction is correct."""
        if self._is_regression:
            return (outputs.reshape(targets.shape) - targets).double()
        if self._is_top3:
            return is_in_top3(next_word_probabilities(outputs), targets)
        if outputs.shape[1:] == (2,):
            return outputs
        further = [1.0] * (outputs.shape[1] - len(self._metadata.labels))  # classes that only a local model knows
        return decide(outputs.double().softmax(1), weights and (*weights, *further)) == targets

    def verdict(self) -> Verdict:
        """Compare the first model that was added with the others."""
        test = self._test
        first = next(iter(self._results))
        is_binary = len(self._labels) == 2 and test.targets.ndim == 1
        positive, reason = positive_class(self._labels) if is_binary else (0, "")
        test_counts = self._test_class_counts()
        has_auc = is_binary and min(test_counts, default=0) >= _MIN_AUC_ROWS
        is_balanced = self._weights_classes_equally(test_counts, is_binary)
        metric = self._choose_metric(is_balanced, has_auc)

        display_order = ["together", "personalized", "alone", "trivial"]
        names = sorted(self._results, key=display_order.index)
        scored = {name: self._score(name, metric, positive, has_auc) for name in names}
        scores = {name: metrics for name, (_, metrics) in scored.items()}

        # For the comparison, find the group (unit) and the stratum of each sample that has a score.
        groups = sample_groups(test, self._metadata.preparation)
        units = groups if self._is_regression else groups[(test.targets != NO_CLASS).nonzero()[:, 0]]
        strata = test.targets if is_balanced else torch.zeros_like(units)
        if metric == "AUC":
            units = units[test.targets < 2]
            strata = strata[test.targets < 2]

        def versus(name: str) -> Difference:
            """Return how the first model differs from the model `name` on the same test samples."""
            first_sample_scores, _ = scored[first]
            other_sample_scores, _ = scored[name]
            changes = first_sample_scores - other_sample_scores
            error = scores[name].get(MAE)
            return paired_difference(changes, units, strata, is_auc=metric == "AUC", error=error)

        notes = [*self.notes, describe_decision(self._labels, self._metadata.decision_weights)]
        findings = [*self.findings, describe_few_groups(test, scores[first].get("accuracy"))]
        if is_binary:
            cases = pluralize(int((test.targets == positive).sum()), "test row")
            choice = f"The positive class is {self._labels[positive]!r} ({cases}), chosen by {reason}."
            if reason == "order":
                findings += [choice, "To choose the other one, use p2pfl evaluate --case CLASS."]
            else:
                notes.append(choice)
            notes.append("The ideal Brier score is 0, and the ideal ratio of observed to expected cases (O/E) is 1.")
        if self._is_regression and effective_size(groups) < _MIN_ERROR_UNITS:
            notes.append("A test set this small can miss rare, very large errors. The interval is then too narrow.")
        if self._is_regression and float(scores[first]["R²"] or 0) > 0 and versus("trivial").value > 0:
            findings.append("The model predicts means, which suit totals. To lower the absolute error, add --loss mae.")
        if scores[first].get("accuracy", 1) == scores["trivial"].get("accuracy"):
            findings.append(MAJORITY_NOTE)
        return conclude(
            Verdict(
                sentence="",
                metric=metric,
                scores=scores,
                versus_alone=versus("alone") if {"together", "alone"} <= {*names} else None,
                versus_trivial=versus("trivial"),
                rows=len(test),
                groups=len(torch.unique(groups)),
                positive_class=self._labels[positive] if is_binary else None,
                notes=tuple(filter(None, notes + findings)),
                findings=tuple(filter(None, findings)),
            )
        )

    def _test_class_counts(self) -> list[int]:
        """Return the size of each class that occurs in the test set. A binary model counts only its own two classes."""
        counts = class_counts(self._test)
        if len(self._labels) == 2:
            counts = counts[:2]
        return [count for count in counts if count]

    def _weights_classes_equally(self, test_counts: list[int], is_binary: bool) -> bool:
        """Return whether the classes are unbalanced, and the test set allows a metric that weights them equally."""
        is_unbalanced = bool(rare_classes(test_counts) or self._metadata.decision_weights)
        if not is_unbalanced or len(test_counts) < 2:
            return False
        return is_binary or (min(test_counts) >= _MIN_CLASS_ROWS and not self._is_top3)

    def _choose_metric(self, is_balanced: bool, has_auc: bool) -> str:
        """Return the name of the metric by which the models are compared."""
        if is_balanced:
            return "AUC" if has_auc else "balanced accuracy"
        if self._is_regression:
            return MAE
        return "top-3 accuracy" if self._is_top3 else "accuracy"

    def _score(
        self, name: str, metric: str, positive: int, has_auc: bool
    ) -> tuple[torch.Tensor, dict[str, float | None]]:
        """Return a model's per-sample scores for `metric` (see `paired_difference`), and its metrics."""
        result = self._results[name]
        targets = self._test.targets
        others: dict[str, float | None] = {}
        if self._is_regression:
            errors = result.abs().mean(1) * float(self._metadata.preparation.get("target_std", 1.0))
            variance = float(targets.var(0, correction=0).mean())
            result = self._train.targets.mean(0) - targets if name == "trivial" else result
            r2 = 1 - float(result.square().mean()) / variance if variance else None
            return errors, {MAE: float(errors.mean()), "R²": r2}
        is_correct = result
        weights = self._weights[name]
        if result.is_floating_point():
            is_correct = decide(result.double().softmax(1), weights) == targets
            logits, known = result[targets < 2], targets[targets < 2]  # a further class has no place in these metrics
            found = binary.compute_binary_metrics(logits, known, positive, weights)
            auc = found.auc if has_auc else None
            others = {"AUC": auc, "sensitivity": found.sensitivity, "specificity": found.specificity}
            others["Brier score"], others["O/E ratio"] = binary.calibration(logits, known, positive)
        hits = is_correct[targets != NO_CLASS].double()
        others = {"top-3 accuracy" if self._is_top3 else "accuracy": float(hits.mean()), **others}
        if metric == "balanced accuracy":
            others[metric] = float((targets.bincount(hits) / targets.bincount()).nanmean())
        return binary.placements(logits, known) if metric == "AUC" else hits, {metric: others[metric], **others}
