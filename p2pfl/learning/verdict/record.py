"""Defines the verdict of a run, which summary.json stores. Reading it does not import PyTorch."""

from typing import Literal, TypeAlias

import msgspec

from p2pfl.printable import format_digits, pluralize

Outcome: TypeAlias = Literal["better", "worse", "no clear difference", "too few rows"]
MAE = "mean absolute error"
MAJORITY_NOTE = "The model's accuracy is only that of always predicting the majority class."

_VERSUS_ALONE = {
    "better": "Training together was worth it",
    "worse": "This peer does better alone",
    "no clear difference": "Training together made no clear difference",
    "too few rows": "There are too few test rows to tell whether training together helped",
}
_VERSUS_TRIVIAL = {
    "better": "The model beats the trivial baseline",
    "worse": "The model is worse than the trivial baseline",
    "no clear difference": "The model is not clearly better than the trivial baseline",
    "too few rows": "There are too few test rows to tell whether the model beats the trivial baseline",
}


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
        findings: Those of `notes` that are specific to this run, rather than definitions and general caveats.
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
    findings: tuple[str, ...] = ()

    def table(self) -> list[list[str]]:
        """Return the scores as formatted cells: a header row, and then one row per model."""
        metrics = list(self.scores["trivial"])
        rows = [[name, *(format_metric(key, row.get(key)) for key in metrics)] for name, row in self.scores.items()]
        return [["", *metrics], *rows]


class Conclusion(msgspec.Struct, frozen=True):
    """The parts of `Verdict.sentence`. The page shows the headline and the details as separate paragraphs."""

    headline: str
    separator: str
    details: str


def format_metric(metric: str, value: float | None) -> str:
    """Format a value of a metric in `Verdict.scores`."""
    if value is None:
        return "–"
    if metric == MAE:
        return format_digits(value, 4)
    style = {"AUC": ".3f", "R²": "z.3f", "Brier score": ".3f", "O/E ratio": ".2f"}.get(metric)
    return format(value, style) if style else f"{100 * value:.1f} %"


def _format_difference(metric: str, value: float) -> str:
    if metric == MAE:
        return format_digits(value, 3, signed=True)
    return f"{value:+.3f}" if metric == "AUC" else f"{100 * value:+.1f}"


def conclude(verdict: Verdict) -> Verdict:
    """Return the verdict with the sentence that follows from its scores and differences."""
    conclusion = conclusion_of(verdict)
    return msgspec.structs.replace(verdict, sentence=conclusion.headline + conclusion.separator + conclusion.details)


def conclusion_of(verdict: Verdict) -> Conclusion:
    """Put a verdict's scores and differences into words."""
    metric = verdict.metric
    difference = verdict.versus_alone or verdict.versus_trivial
    first = next(iter(verdict.scores))
    other = "alone" if verdict.versus_alone else "trivial"
    finding = (_VERSUS_ALONE if verdict.versus_alone else _VERSUS_TRIVIAL)[difference.outcome]
    ours = format_metric(metric, verdict.scores[first][metric])
    theirs = format_metric(metric, verdict.scores[other][metric])
    groups = f" in {pluralize(verdict.groups, 'group')}" if verdict.groups < verdict.rows else ""

    unit = "" if metric in (MAE, "AUC") else " points"
    estimate = f"difference {_format_difference(metric, difference.value)}{unit}"
    if difference.low is not None and difference.high is not None:
        low = _format_difference(metric, difference.low)
        high = _format_difference(metric, difference.high)
        estimate += f", 95 % confidence interval {low} to {high}"

    details = f"{metric} {ours} against {theirs}"
    if other == "alone":
        details += " alone"
    details += f" on {pluralize(verdict.rows, 'test row')}{groups} ({estimate})."

    has_trained_together = first != "alone"
    if has_trained_together and verdict.versus_alone is None:
        details += " It has not been compared with training alone."
    elif has_trained_together and verdict.versus_trivial.outcome != "better":
        details += f" {_VERSUS_TRIVIAL[verdict.versus_trivial.outcome]}."
    if "too few rows" in (difference.outcome, verdict.versus_trivial.outcome):
        details += " Test the model on more labeled rows with p2pfl evaluate."
    if has_trained_together:
        return Conclusion(finding, ": ", details)
    headline = "This peer averaged with no other peer, so nothing was trained together"
    return Conclusion(headline, ". ", f"{finding}: {details}")
