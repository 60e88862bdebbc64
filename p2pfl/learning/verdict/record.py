"""Defines the verdict of a run, which summary.json stores. Reading it does not import PyTorch."""

from typing import Literal, TypeAlias

import msgspec

Outcome: TypeAlias = Literal["better", "worse", "no clear difference", "too few rows"]
MAE = "mean absolute error"


class Difference(msgspec.Struct, frozen=True):
    """One model's metric minus another's on the same samples, with a 95 % confidence interval if there is one."""

    value: float
    low: float | None
    high: float | None
    outcome: Outcome


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """A comparison of the common model with local-only training and a trivial baseline, on one peer's test samples.

    Attributes:
        sentence: The conclusion in plain words.
        metric: The metric that decides: "accuracy", "balanced accuracy", "AUC", "top-3 accuracy" or "mean absolute
            error".
        scores: The metrics by name, for each of "together", "personalized", "alone" and "trivial" that exists.
        versus_alone: Together minus alone, or None if there is no such comparison.
        versus_trivial: Together minus the trivial baseline.
        rows: The number of test samples.
        groups: The number of independent units among them, such as patients.
        positive_class: The class that sensitivity refers to, or None unless there are two classes.
        notes: Sentences that explain the scores, such as what the trivial baseline predicts.
        command: The command that trains the missing local-only model, or an empty string.
    """

    sentence: str
    metric: str
    scores: dict[str, dict[str, float | None]]
    versus_alone: Difference | None
    versus_trivial: Difference
    rows: int
    groups: int
    positive_class: str | None = None
    notes: tuple[str, ...] = ()
    command: str = ""

    def table(self) -> list[list[str]]:
        """Return the scores as formatted cells: a header row, and then one row per model."""
        metrics = list(self.scores["together"])
        rows = [[name, *(format_metric(key, row.get(key)) for key in metrics)] for name, row in self.scores.items()]
        return [["", *metrics], *rows]


def format_metric(metric: str, value: float | None) -> str:
    """Format a value of a metric in `Verdict.scores`."""
    if value is None:
        return "–"
    return f"{value:.4g}" if metric == MAE else f"{value:.3f}" if metric in ("AUC", "R²") else f"{100 * value:.1f} %"
