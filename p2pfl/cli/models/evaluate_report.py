"""Prints the results of `p2pfl evaluate`."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from rich.cells import cell_len
from rich.console import Console
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.learning.verdict.record import format_metric
from p2pfl.printable import format_digits, format_percent, pluralize, printable

_MAX_MATRIX_CLASSES = 20  # a confusion matrix with more classes is unreadable
_MAX_MISCLASSIFICATIONS = 10
_MAX_HEADER_LENGTH = 4  # maximum length of a class name used as a column header
MAX_LABEL_LENGTH = 24
_HIGHLIGHT_FRACTION = 0.1  # a confusion matrix cell is red if it holds at least this fraction of the true class


def print_report(report: Mapping[str, Any], unit_name: str, console: Console) -> None:
    if report["accuracy"] is None:
        unit = f" {printable(report['target'])}" if report["target"] else ""
        headline = f"MAE {format_digits(report['mae'], 4)}{unit}   MSE {report['mse']:.4g}{unit and f'{unit}²'}"
    else:
        headline = f"accuracy {format_percent(report['accuracy'])}   test loss {report['loss']:.4f}"
    line = Text(headline, style="bold")
    line.append(f"   {pluralize(report['examples'], unit_name)} from {printable(report['data'])}", style="not bold")
    console.print(line)
    if report["r2"] is not None:
        scale = "1 is perfect, and 0 is no better than predicting the mean of the test targets"
        console.print(Text(f"R² {report['r2']:.3f} ({scale})"))
    if report["without_copies"] is not None:
        copies = pluralize(report["copies"], unit_name)
        scores = _format_main_scores(report["without_copies"])
        console.print(Text(f"Without the {copies} whose values also occur in the training data: {scores}"))
    if report["confusion"] is None:
        console.print(Text(f"Always predicting the median gives MAE {format_digits(report['trivial'], 4)}{unit}."))
        return
    if report["two_classes"] is not None:
        console.print(Text(_format_binary_metrics(report["two_classes"])))
    majority = printing.format_majority(report["accuracy"], report["trivial"])
    console.print(Text(f"{majority} {report['decision']}".strip()))
    confusion, labels = report["confusion"], report["labels"]
    table = _confusion_table(confusion, labels)
    is_too_wide = Measurement.get(console, console.options.update(width=10_000), table).maximum > console.width
    console.print()
    if len(labels) > _MAX_MATRIX_CLASSES or is_too_wide:
        console.print(Text("most frequent misclassifications", style="dim"))
        _print_misclassifications(console, confusion, labels)
    else:
        console.print(Text("confusion matrix (rows: true class, columns: predicted class)", style="dim"))
        console.print(table)


def _format_main_scores(scores: Mapping[str, Any]) -> str:
    if scores["accuracy"] is None:
        error = f"MAE {format_digits(scores['mae'], 4)}"
        return error if scores["r2"] is None else f"{error}, R² {scores['r2']:.3f}"
    accuracy = f"accuracy {format_percent(scores['accuracy'])}"
    if scores["two_classes"] is None:
        return accuracy
    return f"{accuracy}, AUC {format_metric('AUC', scores['two_classes']['auc'])}"


def _format_binary_metrics(metrics: Mapping[str, Any]) -> str:
    auc = format_metric("AUC", metrics["auc"])
    ratio = format_metric("O/E ratio", metrics["observed_to_expected"])
    sensitivity, specificity = (format_percent(metrics[name]) for name in ("sensitivity", "specificity"))
    text = (
        f"AUC {auc}   sensitivity {sensitivity}   specificity {specificity}\n{metrics['cases']} cases "
        f"({metrics['case']}), {metrics['others']} others{_format_confidence_intervals(metrics)}\n"
        f"calibration: Brier score {metrics['brier_score']:.3f} (ideal: 0), observed/expected cases {ratio} (ideal: 1)"
    )
    if metrics["case_reason"]:
        text += f"\nThe positive class is chosen by {metrics['case_reason']}. To choose it yourself, add --case CLASS."
    return text


def _format_confidence_intervals(metrics: Mapping[str, Any]) -> str:
    """Format the 95 % confidence intervals of sensitivity and specificity, rounded outward to keep their coverage.

    Return an empty string if the test data lacks one of the two classes.
    """
    names = ("sensitivity", "specificity")
    if any(metrics[f"{name}_range"] is None for name in names):
        return ""
    intervals = (
        f"{name} {math.floor(100 * low)} to {math.ceil(100 * high)} %"
        for name in names
        for low, high in [metrics[f"{name}_range"]]
    )
    return f"\n95 % confidence intervals: {', '.join(intervals)}"


def _confusion_table(confusion: Sequence[Sequence[int]], labels: Sequence[str]) -> Table:
    """Return the confusion matrix as a table, with a row per true class and a column per predicted class."""
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0), header_style="bold")
    # If any label is too long for a heading, the columns show class numbers, which the rows then explain.
    short = all(cell_len(label) <= _MAX_HEADER_LENGTH for label in labels)
    table.add_column("", no_wrap=True)
    for index, label in enumerate(labels):
        table.add_column(Text(label if short else str(index)), justify="right", no_wrap=True)
    table.add_column("accuracy", justify="right", no_wrap=True)
    for true, row in enumerate(confusion):
        total = sum(row)
        name = labels[true] if short else f"{true} {truncate(labels[true], MAX_LABEL_LENGTH)}"
        cells = [
            Text(str(count) if count else "·", style=_cell_style(count, total, true == predicted))
            for predicted, count in enumerate(row)
        ]
        table.add_row(Text(name, style="bold"), *cells, format_percent(row[true] / total if total else None))
    return table


def _cell_style(count: int, total: int, is_correct: bool) -> str:
    if is_correct:
        return "green"
    if not count:
        return "dim"
    return "red" if count >= _HIGHLIGHT_FRACTION * total else ""


def _print_misclassifications(console: Console, confusion: Sequence[Sequence[int]], labels: Sequence[str]) -> None:
    rows = [
        (labels[true], labels[predicted], str(count), format_percent(count / sum(confusion[true])))
        for true, predicted, count in top_misclassifications(confusion, _MAX_MISCLASSIFICATIONS)
    ]
    print_table(
        console,
        (
            text_column("true"),
            text_column("predicted"),
            number_column("count"),
            number_column("fraction of the true class"),
        ),
        rows,
    )


def top_misclassifications(confusion: Sequence[Sequence[int]], limit: int) -> list[tuple[int, int, int]]:
    """Return the most frequent misclassifications as (true class, predicted class, count) tuples."""
    mistakes = [
        (true, predicted, count)
        for true, row in enumerate(confusion)
        for predicted, count in enumerate(row)
        if count and true != predicted
    ]
    return sorted(mistakes, key=lambda mistake: -mistake[2])[:limit]


def truncate(text: str, width: int) -> str:
    return text if len(text) <= width else text[: width - 1] + "…"
