"""Defines the result of a fit, which can be shown, plotted and saved."""

import math
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import pandas as pd
from msgspec.structs import astuple

from p2pfl.analysis.formats import latex
from p2pfl.analysis.formats.numbers import format_p_value
from p2pfl.errors import DataError, NetworkError, UsageError
from p2pfl.fits.labels import label_name, label_table, time_label
from p2pfl.fits.requests.formula import parse_request
from p2pfl.fits.requests.request import (
    METHOD_TITLES,
    Exclusion,
    FitError,
    FitReport,
    FitRequest,
    LogRankTest,
    MedianSurvival,
    Method,
)
from p2pfl.fits.requests.times import round_times
from p2pfl.fits.tables import INTERCEPT, estimate_columns, format_survival, format_table, to_records
from p2pfl.printable import escape_html, format_columns, html_table, pluralize, printable, without_period
from p2pfl.storage.files import atomic_files
from p2pfl.telemetry.csv_text import dataframe_to_csv

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_TABLE_SUFFIXES = (".csv", ".tex")
_PLOT_SUFFIXES = (".png", ".svg", ".pdf")
_NO_BASELINE_PLOT = "a baseline table has no plot. Save it as a .csv or .tex file."
_OPTIONAL_FLOAT = (float, type(None))
_COLUMN_TYPES: dict[Method, dict[str, Any]] = {
    "kaplan-meier": {"group": str, "start": float, "time": float}
    | dict.fromkeys(("at_risk", "events", "censored", "remaining", "has_line"), int)
    | dict.fromkeys(("survival", "low", "high"), _OPTIONAL_FLOAT),
    "baseline": {"variable": str, "level": (str, type(None)), "group": str, "count": int}
    | dict.fromkeys(("percent", "mean", "std", "q1", "median", "q3"), _OPTIONAL_FLOAT),
}


@dataclass(frozen=True, eq=False, repr=False)
class FitResult:
    """The result of a regression, a Kaplan-Meier estimate or a baseline table over the rows of several owners.

    Attributes:
        method: The kind of fit.
        formula: The formula.
        table: The numeric result. The manual page "Fits" lists its columns. Intervals have 95% confidence.
        rows: The number of rows that the fit used.
        dropped: The number of rows that were excluded.
        notes: Sentences that a reader needs to interpret the table, such as the reference categories.
        log_rank: The comparison of the groups of a Kaplan-Meier estimate, or None.
        sums: The number of secure sums that the owners computed.
        owners: The names of the owners that took part.
        without: The reason why each excluded owner was excluded, keyed by owner name.
        flow: The `reason` and the number of `rows` of each exclusion, in the order in which they were applied.
        medians: The `group`, `median`, `low` and `high` of each Kaplan-Meier curve. None stands for a time after the
            curve's last value.
        clusters: The number of patients, if some have several used rows. Otherwise 0.
        times: The grid of a Kaplan-Meier estimate, as (start, end, number of intervals).
        report_at: Its reporting times.
        labels: The label of each column or variable in formatted tables and plots. `table` keeps their names.
    """

    method: Method
    formula: str
    table: pd.DataFrame
    rows: int
    dropped: int
    notes: tuple[str, ...]
    log_rank: LogRankTest | None
    sums: int
    owners: tuple[str, ...]
    without: Mapping[str, str]
    flow: tuple[Exclusion, ...] = ()
    medians: tuple[MedianSurvival, ...] = ()
    clusters: int = 0
    times: tuple[float, float, int] | None = None
    report_at: tuple[float, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)

    @property
    def title(self) -> str:
        """The method and the formula, such as "Logistic regression: ill ~ age + sex"."""
        name = METHOD_TITLES[self.method]
        return printable(f"{name[0].upper()}{name[1:]}: {self.formula}")

    @property
    def has_plot(self) -> bool:
        """Whether `plot` has anything to draw. A baseline table and a model with only an intercept do not."""
        if self.method == "baseline":
            return False
        return self.method == "kaplan-meier" or any(self.table["term"] != INTERCEPT)

    def flow_table(self) -> pd.DataFrame:
        """Return the patient flow, with the columns `step` and `rows`: all rows, each exclusion, and the used rows."""
        excluded = [(printable(f"Excluded: {each.reason}"), each.rows) for each in self.flow]
        steps = [("All rows", self.rows + self.dropped), *excluded, ("Analyzed", self.rows)]
        return pd.DataFrame(steps, columns=["step", "rows"])

    def flow_lines(self) -> list[str]:
        """Return the patient flow as sentences."""
        return [f"{step} ({rows})." for step, rows in self.flow_table().to_numpy()]

    def summary_lines(self) -> list[str]:
        """Return the sentences that accompany the table: rows, owners, excluded owners, notes and log-rank test."""
        owners = f"{pluralize(len(self.owners), 'owner')}: {', '.join(self.owners)}"
        lines = [f"{pluralize(self.rows, 'row')} from {owners}."]
        lines += [f"Without {owner}: {without_period(reason)}." for owner, reason in self.without.items()]
        lines += self.notes
        for time in sorted(self.report_at):
            lines += self._describe_survival_at(time)
        lines += map(self._describe_median, self.medians)
        if test := self.log_rank:
            degrees = f"{pluralize(test.degrees_of_freedom, 'degree')} of freedom"
            lines.append(f"{_test_name(test)} test: chi-squared = {test.statistic:.2f}, {degrees}, {_format_p(test)}.")
        return [printable(line) for line in lines]

    def _describe_survival_at(self, time: float) -> list[str]:
        """Return a sentence for each group that has a survival estimate at a time."""
        rows = self.table[self.table["time"] == time]
        lines = []
        for row in to_records(label_table(rows, self.labels)):
            survival, limits = format_survival(row)
            interval = f" (95% CI {limits})" if limits else ""
            lines.append(f"Survival at {time:g}, {row['group']}: {survival}{interval}.")
        return lines

    def _describe_median(self, estimate: MedianSurvival) -> str:
        """Return the sentence about a group's median survival. A time of None lies beyond the end of its curve."""
        curve_end = self.table["time"][self.table["group"] == estimate.group].max()
        times = (estimate.median, estimate.low, estimate.high)
        median, low, high = (f"over {curve_end:g}" if time is None else f"{time:g}" for time in times)
        return f"Median survival, {label_name(estimate.group, self.labels)}: {median} (95% CI {low} to {high})."

    def formatted(self) -> pd.DataFrame:
        """Return the table as rounded strings, arranged as a medical journal prints it."""
        return format_table(self.method, label_table(self.table, self.labels))

    def to_latex(self) -> str:
        """Return the formatted table as LaTeX, with the title and the summary as its caption."""
        caption = " ".join([f"{self.title}.", *self.flow_lines(), *self.summary_lines()])
        is_regression = self.method not in ("baseline", "kaplan-meier")  # the other tables need the page width
        text = latex.to_latex(self.formatted(), caption, compact=is_regression)
        return text.replace(r"\textasciitilde{}", r"$\sim$")  # a text tilde would be raised like an accent

    def csv_text(self) -> str:
        """Return the unrounded table as CSV."""
        return dataframe_to_csv(self.table)

    def to_json(self) -> dict[str, Any]:
        """Return the attributes as JSON values. The table is a list of rows, with None for missing values."""
        return {
            "method": self.method,
            "formula": self.formula,
            "rows": self.rows,
            "dropped": self.dropped,
            "flow": msgspec.to_builtins(list(self.flow)),
            "clusters": self.clusters,
            "medians": msgspec.to_builtins(list(self.medians)),
            "owners": list(self.owners),
            "without": dict(self.without),
            "notes": list(self.notes),
            "log_rank": msgspec.to_builtins(self.log_rank),
            "sums": self.sums,
            "table": to_records(self.table),
        }

    def plot(self) -> "Figure":
        """Return the forest plot or the Kaplan-Meier curves. Raises `UsageError` unless `has_plot` is true."""
        if self.method == "baseline":
            raise UsageError(_NO_BASELINE_PLOT)
        if not self.has_plot:
            raise UsageError("a model with only an intercept has no plot. Add a term, or save a .csv or .tex file.")
        from p2pfl.fits import plots

        table = label_table(self.table, self.labels)
        if self.method != "kaplan-meier":
            return plots.forest_plot(self.method, table)
        log_rank = f"{_test_name(self.log_rank)} {_format_p(self.log_rank)}" if self.log_rank else ""
        # Parsing the formula requires a grid, so a result without one gets a single interval.
        grid = self.times or (0.0, float(self.table["time"].max()), 1)
        formula = parse_request(FitRequest(method=self.method, formula=self.formula, times=grid))
        return plots.survival_plot(table, time_label(formula, self.labels), log_rank, self.report_at, round_times(grid))

    def save(self, path: str | os.PathLike[str], *, width_mm: float | None = None) -> Path:
        """Save the table (.csv, .tex) or the plot (.png, .svg, .pdf), and return the path.

        Args:
            width_mm: The width of the plot. Journals often require 85 or 180.
        """
        file = check_save_path(path, self.method)
        suffix = file.suffix.lower()
        if suffix in _PLOT_SUFFIXES:
            from p2pfl.analysis.plots import style

            with style.width(width_mm):
                return style.save(self.plot(), file)
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            text = self.csv_text() if suffix == ".csv" else self.to_latex()
            atomic_files.overwrite(file, text.encode())
        except OSError as error:
            raise DataError(f"cannot write {file}: {error.strerror}") from error
        return file

    def __repr__(self) -> str:
        table = self.formatted()
        return "\n".join(
            [self.title, *self.flow_lines(), format_columns([list(table), *table.to_numpy()]), *self.summary_lines()]
        )

    def _repr_html_(self) -> str:
        table = self.formatted()
        flow, summary = ("<br>".join(map(escape_html, lines)) for lines in (self.flow_lines(), self.summary_lines()))
        html = html_table(self.title, list(table.columns), table.to_numpy().tolist())
        # The classes keep a notebook from typesetting text between dollar signs as math.
        return f'<div class="tex2jax_ignore mathjax_ignore"><p>{flow}</p>{html}<p>{summary}</p></div>'


def check_save_path(path: str | os.PathLike[str], method: Method) -> Path:
    """Check that a result of this method can be saved at a path, and return the path. Creates nothing.

    Raises:
        UsageError: If the file format does not suit the result.
        DataError: If the file cannot be written.
    """
    file = Path(path)
    suffixes = _TABLE_SUFFIXES + _PLOT_SUFFIXES
    if file.suffix.lower() not in suffixes:
        raise UsageError(f"cannot save {file}: unsupported format. Use one of the extensions {', '.join(suffixes)}.")
    if method == "baseline" and file.suffix.lower() in _PLOT_SUFFIXES:
        raise UsageError(f"cannot save {file}: {_NO_BASELINE_PLOT}")
    check_writable(file)
    return file


def check_writable(file: Path) -> None:
    """Raise `DataError` unless a file can be overwritten, or created below its nearest existing parent."""
    existing = next(place for place in (file, *file.absolute().parents) if os.access(place, os.F_OK))
    if existing == file and existing.is_dir():
        raise DataError(f"cannot write {file}: {existing} is a folder. Choose another path.")
    if existing != file and not existing.is_dir():
        raise DataError(f"cannot write {file}: {existing} is not a folder. Choose another path.")
    if not os.access(existing, os.W_OK):
        raise DataError(f"cannot write {file}: {existing} is not writable. Choose another path.")


def to_result(
    request: FitRequest,
    report: FitReport,
    owners: Sequence[str],
    without: Mapping[str, str],
    labels: Iterable[tuple[str, str]] = (),
) -> FitResult:
    """Convert the owners' report to a result, or raise `FitError` with the reason why they have none.

    Raises:
        NetworkError: If the report is malformed.
    """
    if report.refusal:
        raise FitError(report.refusal)
    if problem := _find_problem(request.method, report):
        raise NetworkError(f"the owners sent an invalid result: {problem}. Check that they run the same p2pfl version.")
    table = pd.DataFrame({name: list(cells) for name, cells in report.table.items()})
    return FitResult(
        request.method,
        request.formula,
        table,
        report.rows,
        report.dropped,
        report.notes,
        report.log_rank,
        report.sums,
        tuple(owners),
        without,
        report.flow,
        report.medians,
        report.clusters,
        request.times,
        request.report_at,
        dict(labels),
    )


def _find_problem(method: Method, report: FitReport) -> str:
    """Return why a report cannot be shown, or an empty string."""
    table = report.table
    for column, types in _required_column_types(method).items():
        if not table.get(column) or not all(isinstance(cell, types) for cell in table[column]):
            return f"the column '{column}' is missing or has values of the wrong type"
    values = [cell for cells in table.values() for cell in cells]
    if report.log_rank:
        values += astuple(report.log_rank)
    if not all(math.isfinite(value) for value in values if isinstance(value, float)):
        return "a number is not finite"
    if method == "baseline":
        return _find_group_problem(table["group"])
    return ""


def _required_column_types(method: Method) -> Mapping[str, Any]:
    """Return the columns that a method's table must have, each with the allowed types of its cells."""
    if method in _COLUMN_TYPES:
        return _COLUMN_TYPES[method]
    regression_numbers = (*estimate_columns(method), "p_value")
    return {"term": str, **dict.fromkeys(regression_numbers, _OPTIONAL_FLOAT)}


def _find_group_problem(group_column: Sequence[object]) -> str:
    """Return a problem unless a baseline table repeats its groups in a fixed order, such as A, B, A, B."""
    groups = tuple(dict.fromkeys(group_column))
    repetitions = len(group_column) // len(groups)
    if group_column != groups * repetitions:
        return "a variable does not have one row for each group"
    return ""


def _test_name(test: LogRankTest) -> str:
    return "Log-rank (stratified by owner)" if test.is_stratified else "Log-rank"


def _format_p(test: LogRankTest) -> str:
    """Return the p-value of a test for a sentence, such as "p = .032" or "p < .001"."""
    if test.p_value < 0.001:
        return "p < .001"
    return f"p = {format_p_value(test.p_value)}"
