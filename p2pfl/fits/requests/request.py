"""Defines the request for a fit, and the report that the owners return. Both are sent between grid nodes."""

import math
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.errors import UsageError

Method: TypeAlias = Literal["linear", "logistic", "poisson", "cox", "kaplan-meier", "baseline"]
Ties: TypeAlias = Literal["breslow", "efron"]
Cell: TypeAlias = str | int | float | None

METHOD_TITLES: dict[Method, str] = {
    "linear": "linear regression",
    "logistic": "logistic regression",
    "poisson": "Poisson regression",
    "cox": "Cox regression",
    "kaplan-meier": "Kaplan-Meier estimate",
    "baseline": "baseline table",
}

MAX_FORMULA_LENGTH = 1000
MAX_INTERVALS = 200
_RELATIVE_TOLERANCE = 1e-7  # owners with different processors round differently
_ABSOLUTE_TOLERANCE = _RELATIVE_TOLERANCE**2


class FitError(UsageError):
    """Raised when a fit is invalid, refused or impossible. Its message may be shown to all participants."""


class FitRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The description of a fit.

    Attributes:
        method: The kind of fit.
        formula: The outcome and the terms, such as "ill ~ age + sex". It is parsed, and never evaluated as code.
        times: The time grid of a Kaplan-Meier estimate, as (start, end, number of equal intervals).
        name: The name of the fit within a study.
        include: The comparisons that a row must meet, in addition to those of the study.
        adjust_for_site: Whether each owner has its own intercept in a linear, logistic or Poisson model.
        ties: How a Cox model handles tied times.
        report_at: The times at which a Kaplan-Meier estimate releases values first, in the order of their priority.
    """

    method: Method
    formula: Annotated[str, Meta(max_length=MAX_FORMULA_LENGTH)]
    times: tuple[float, float, int] | None = None
    name: str = ""
    include: tuple[str, ...] = ()
    adjust_for_site: bool = False
    ties: Ties = "breslow"
    report_at: tuple[float, ...] = ()

    def __str__(self) -> str:
        grid = " at times {:.15g}:{:.15g}:{}".format(*self.times) if self.times else ""
        if self.report_at:
            grid += f", reported at {', '.join(f'{time:.15g}' for time in self.report_at)}"
        criteria = f", in the rows with {' and '.join(self.include)}" if self.include else ""
        return f"{METHOD_TITLES[self.method]} {self.formula}{grid}{criteria}"


class Exclusion(msgspec.Struct, frozen=True):
    """One step of a patient flow.

    Attributes:
        reason: Why the rows were excluded.
        rows: The number of rows that this step excluded.
    """

    reason: str
    rows: Annotated[int, Meta(ge=1)]


class MedianSurvival(msgspec.Struct, frozen=True):
    """The median survival time of a group. None stands for a time after its last released value.

    Attributes:
        group: The name of the group.
        median: The time at which the estimate falls to 0.5.
        low: The lower limit of the 95% interval.
        high: The upper limit of the 95% interval.
    """

    group: str
    median: float | None
    low: float | None
    high: float | None


class LogRankTest(msgspec.Struct, frozen=True, omit_defaults=True):
    """The log-rank test of the hypothesis that all groups have the same survival curve.

    Attributes:
        statistic: The chi-squared statistic.
        degrees_of_freedom: The degrees of freedom, usually the number of groups minus one.
        p_value: The p-value.
        is_stratified: Whether the test compares the groups within each owner.
    """

    statistic: float
    degrees_of_freedom: int
    p_value: float
    is_stratified: bool = False


class Deviation(str):
    """A note on where a fit differs from its plan, or may be biased. A study repeats it in its methods paragraph."""


class FitReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The final result of a fit, which is all that the scientist receives.

    Attributes:
        rows: The number of rows that the fit used.
        dropped: The number of rows that were excluded.
        table: The result table, by column. None is a value that is undefined or withheld.
        notes: Sentences that a reader needs to interpret the table.
        log_rank: The comparison of the groups of a Kaplan-Meier estimate.
        sums: The number of secure sums that the owners computed.
        refusal: The reason why there is no result, or an empty string.
        flow: The reasons for the excluded rows.
        medians: The median survival of each group of a Kaplan-Meier estimate.
        clusters: The number of patients, if some have several used rows. Otherwise 0.
        deviations: Those of the notes that state where the fit differs from its plan, or may be biased.
    """

    rows: int = 0
    dropped: int = 0
    table: dict[str, tuple[Cell, ...]] = {}
    notes: tuple[str, ...] = ()
    log_rank: LogRankTest | None = None
    sums: int = 0
    refusal: str = ""
    flow: tuple[Exclusion, ...] = ()
    medians: tuple[MedianSurvival, ...] = ()
    clusters: int = 0
    deviations: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if len(set(map(len, self.table.values()))) > 1:
            raise ValueError("the columns of the table differ in length")


class StudyReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """The final results of a plan.

    Attributes:
        fits: The report of each fit, in the order of the plan.
        sums: The number of secure sums that the owners computed.
        refusal: The reason why there are no results, or an empty string.
    """

    fits: tuple[FitReport, ...] = ()
    sums: int = 0
    refusal: str = ""

    def agrees_with(self, other: "StudyReport") -> bool:
        """Return whether another owner's report is the same, apart from rounding errors."""
        return _are_close(msgspec.to_builtins(self), msgspec.to_builtins(other))

    def only_fit(self) -> FitReport:
        """Return the report of a plan with one fit."""
        report = self.fits[0] if self.fits else FitReport()  # a refused plan has no fits
        return msgspec.structs.replace(report, sums=self.sums, refusal=self.refusal)


def to_columns(rows: list[dict[str, Cell]]) -> dict[str, tuple[Cell, ...]]:
    """Convert table rows to the columns of a `FitReport`. A value that a row lacks becomes None."""
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: tuple(row.get(name) for row in rows) for name in names}


def _are_close(first: object, second: object) -> bool:
    """Return whether two nested values are equal, allowing for rounding errors in their floats."""
    if isinstance(first, float) and isinstance(second, float):
        return math.isclose(first, second, rel_tol=_RELATIVE_TOLERANCE, abs_tol=_ABSOLUTE_TOLERANCE)
    if isinstance(first, dict) and isinstance(second, dict):
        return _are_close(tuple(first.items()), tuple(second.items()))
    if isinstance(first, tuple) and isinstance(second, tuple):
        return len(first) == len(second) and all(map(_are_close, first, second, strict=False))
    return first == second
