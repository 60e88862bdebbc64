"""Summarizes a sweep in one figure and one table, with paired tests that are corrected as a single family."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from p2pfl.analysis.formats.latex import to_latex
from p2pfl.analysis.formats.numbers import format_cell, format_p_value, format_quantity, format_signed
from p2pfl.analysis.group import GroupKey, RunGroup, describe_sample_sizes
from p2pfl.analysis.loading.find import search_run_folders
from p2pfl.analysis.plots import curves, groups
from p2pfl.analysis.plots.labels import add_note
from p2pfl.analysis.plots.style import CaptionedFigure
from p2pfl.analysis.repetitions import REPETITIONS_NOTE, all_have_duration
from p2pfl.analysis.report.caveats import study_warnings
from p2pfl.analysis.report.lead import Lead, describe_leads, find_leads
from p2pfl.analysis.study import Comparison, Study, study
from p2pfl.analysis.targets import Target, has_curve
from p2pfl.printable import pluralize, printable

_MAX_COMPACT_WIDTH_MM = 120  # a table for a wider space keeps the document's font size


def compare(
    *folders: str | Path,
    color: str = "auto",
    panel: str = "",
    best: str = "",
    target: float | None = None,
    on_own_data: bool = False,
    metric: str = "",
) -> "SweepOverview":
    """Return the overview of the runs in the given folders. The arguments are the flags of `p2pfl analyze`.

    With `on_own_data`, the runs are ranked on the clients' own test data.

    Raises:
        UsageError: If a folder contains no finished run, or an argument does not match the settings that were swept.
    """
    found = search_run_folders(folders)
    grouped = study(
        found.runs,
        found.failed,
        best,
        color=color or "auto",
        panel=panel,
        on_own_data=on_own_data,
        found=found,
        metric=metric,
    )
    return SweepOverview(grouped, target)


@dataclass(frozen=True)
class SweepOverview:
    """One figure and one table for a study, with a panel for each block and a line for each group in it.

    Attributes:
        study: The runs, grouped by `study.study`.
        target: A value of the ranking metric, which for an accuracy is a fraction. The table then shows the rounds
            needed to reach it.
    """

    study: Study
    target: float | None = None

    @property
    def name(self) -> str:
        """The name of the overview's files, without an extension."""
        return "overview-own" if self.study.on_own_data else "overview"

    @cached_property
    def reachable_target(self) -> Target | None:
        """The target with its metric."""
        return self.study.target(self.target)

    @cached_property
    def leads(self) -> list[Lead]:
        """The leading group of each panel that has a result, and whether its lead is significant."""
        return find_leads(self.study, self._family)

    @cached_property
    def warnings(self) -> str:
        """The sentences on what the analysis of each run alone would report, or "" if there is nothing."""
        return study_warnings(self.study)

    def describe_caveats(self, with_error: bool = False) -> list[str]:
        """Return the lines that belong beside the ranking: those of `Study.describe_absent`, and the `warnings`."""
        return [*self.study.describe_absent(with_error), *filter(None, [self.warnings])]

    @property
    def answer(self) -> list[str]:
        """At most six lines: how many runs are compared, what is missing or doubtful, and which value leads."""
        groups = self.study.tried or self.study.groups
        roster = self.study.roster
        compared = {id(run) for group in groups for run in group.runs.values()}
        finished = sum(entry.state == "finished" and bool(entry.settings) for entry in roster.entries)
        count = max(len(compared), finished)  # the copies of a baseline for each topology are shown once
        if roster.absent_count:
            kind = "planned runs" if finished else "runs"
            heading = f"Compared {count} of {count + roster.absent_count} {kind}."
        else:
            heading = f"Compared {pluralize(count, 'run')}."
        leaders = printable(describe_leads(self.study, self.leads))
        return [heading, *self.describe_caveats(with_error=True), leaders]

    @cached_property
    def table(self) -> pd.DataFrame:
        """One row for each combination of the swept settings, at full precision."""
        tests = {(c.within, c.label, c.against): c.test for c in self._family}
        rows = []
        for group in self._cells:
            values = pd.Series(group.final_observations(self.study.ranking_metric), dtype=float)
            runs = len(group.final_values(self.study.ranking_metric))

            # Look up the test against the reference group, unless this group is the reference.
            reference = self._references[group.within]
            against = None if reference is None or reference is group else reference.label
            test = tests.get((*group.key, against or "")) if against is not None else None
            low, high = test.interval if test and test.interval else (math.nan, math.nan)

            row: dict[str, Any] = dict(zip(self.study.labels, (group.label, *group.within, group.at), strict=False))
            row |= {
                "display_name": self.study.display(group.label),
                "seeds": group.seed_count,
                "runs": runs,
                "failed": group.failed,
                "metric": self.study.ranking_metric,
                "mean": values.mean(),
                "std": values.std(),
                "is_best": group.key in self._best_keys,
                "against": against,
                "pairs": test.n if test else 0,
                "difference": test.difference if test else math.nan,
                "low": low,
                "high": high,
                "t_p": test.t_p if test else None,
                "holm_p": test.holm_p if test else None,
            }
            row |= self._rounds_to_target(group) | self.study.settings_of(group)
            rows.append(row | {"missing": group.missing} | self.study.missing_records_cell(group))
        return pd.DataFrame(rows).astype({"t_p": float, "holm_p": float})

    @cached_property
    def formatted(self) -> pd.DataFrame:
        """The main columns of `table` as strings for readers. `caption` explains them."""
        quantity = self.study.quantity
        rows = []
        for group, cell in zip(self._cells, self.table.to_dict("records"), strict=True):
            settings = {**dict(zip(self.study.within, group.within, strict=True)), self.study.compared: group.label}
            if self.study.best is not None:
                settings[self.study.best.setting] = group.at if group.runs else "–"
            row = {name: self.study.display(value) for name, value in settings.items()}
            started = len(group.runs) + group.failed
            planned = started + group.missing
            row[f"{self._unit}s"] = f"{cell['runs']}/{planned}" if cell["runs"] < planned else str(planned)
            row[quantity.heading_with_unit] = format_quantity(quantity, cell["mean"], cell["std"])
            if self.study.can_rank:
                row["p, Holm" if self._has_several_seeds else "difference"] = self._format_comparison(group, cell)
            if (target := self.reachable_target) is not None:
                rounds = format_cell(cell["median_rounds"], math.nan, 1)
                row[f"median rounds to {target.label}"] = f"{rounds} ({cell['reached']}/{started})" if started else "–"
            rows.append(row)
        return pd.DataFrame(rows)

    def _format_comparison(self, group: RunGroup, cell: Mapping[Any, Any]) -> str:
        """Return how a row compares with the best one: by a p-value or, with one seed, by the difference."""
        if group.key in self._best_keys and len(self.study.cells[group.within]) > 1:
            is_shared = sum(within == group.within for within, _ in self._best_keys) > 1
            return "tie" if is_shared else self.study.best_adjective
        if not self._has_several_seeds:
            quantity, difference = self.study.quantity, cell["difference"]
            return "–" if math.isnan(difference) else format_signed(quantity.scale * difference, quantity.digits)
        p = format_p_value(None if math.isnan(cell["holm_p"]) else cell["holm_p"])
        return f"{p} ({cell['pairs']})" if self._has_unpaired_runs(group, cell) else p

    @property
    def title(self) -> str:
        """The subject of the table, such as "Final test accuracy by algorithm and topology"."""
        return f"Final {self.study.quantity.name} by {self._settings}"

    @property
    def notes(self) -> str:
        """The sentences that explain the table's columns, its test and the family of the correction."""
        notes = [*self._notes_on_means(), *self._notes_on_adaptation(), *self._notes_on_tests()]
        if (target := self.reachable_target) is not None:
            notes.append(
                f"Rounds to the target ({target.description}): median over all {self._unit}s, with ∞ for a "
                f"miss; in parentheses, the {self._unit}s that reached it"
            )
        if self.study.best:
            notes.append(self.study.best.notes[0])
        return " ".join(f"{note}." for note in notes)

    def _notes_on_means(self) -> list[str]:
        """Return the notes on which runs the means and standard deviations cover."""
        if self.study.has_repetitions:
            notes = ["Mean ± standard deviation over seeds", REPETITIONS_NOTE]
        elif any(len(group.runs) > 1 for group in self._cells):
            notes = [f"Mean ± standard deviation over {self._unit}s"]
        else:
            notes = [f"No result has more than one {self._unit}"]
        results = self.table["runs"]
        started = [group.failed + len(group.runs) for group in self._cells]
        lost = started - results
        if lost.any() or any(group.missing for group in self._cells):
            notes.append("a/b: only a of b runs have a result, and means and tests cover those")
        if ((lost > 0) & (results > 0)).any():
            notes.append("That can favor a row with a failed run, so it counts as best only if every row has one")
        return notes

    def _notes_on_adaptation(self) -> list[str]:
        """Return a note if the results are those of fine-tuned or personalized models."""
        summaries = [run.summary for group in self._cells for run in group.runs.values()]
        if any(summary.get("tuned") for summary in summaries):
            return ["The results are measured after fine-tuning, and the curves before it"]
        if self.study.on_own_data and any(summary.get("personalization") for summary in summaries):
            return ["The results are measured after personalization, and the curves before it"]
        return []

    def _notes_on_tests(self) -> list[str]:
        """Return the notes that explain the column of p-values."""
        study = self.study
        notes = []
        test_count = sum(comparison.test.t_p is not None for comparison in self._family)
        if test_count:
            scope = f" with the same {' and '.join(study.within)}" if study.within else ""
            pairing = f"{study.pairing} (Nadeau-Bengio correction)" if self._has_folds else study.pairing
            notes.append(
                f"p: two-sided t-test, {pairing}, against the {study.best_adjective} {study.compared}{scope}. "
                f"Holm's correction covers every pair of rows{scope} ({pluralize(test_count, 'test')})"
            )
        rows = zip(self._cells, self.table.to_dict("records"), strict=True)
        compared_rows = [(group, row) for group, row in rows if group.key not in self._best_keys]
        if any(self._has_unpaired_runs(group, row) for group, row in compared_rows):
            notes.append("The number of pairs follows p if the reference lacks some of a row's runs")
        has_p_values = study.can_rank and self._has_several_seeds
        if has_p_values and any(row["runs"] and math.isnan(row["holm_p"]) for _, row in compared_rows):
            notes.append("A dash for p: no test, because there are fewer than two pairs or all differences are equal")
        return notes

    @property
    def caption(self) -> str:
        """The caption of the table."""
        return " ".join([f"{self.title}.", *self.describe_caveats(), self.notes])

    def to_latex(self, width: float | None = None) -> str:
        """Return the table as LaTeX for a space that is `width` mm wide, by default one column of a two-column page."""
        heading = self.study.quantity.heading_with_unit
        scope = f" for each {' and '.join(self.study.within)}" if self.study.within else ""
        bold_note = f" The {self.study.best_adjective} mean{scope} is bold." if self._best_keys else ""
        return to_latex(
            self.formatted,
            self.caption + bold_note,
            f"tab:{self.name}",
            bold=[(row, heading) for row, group in enumerate(self._cells) if group.key in self._best_keys],
            compact=width is None or width <= _MAX_COMPACT_WIDTH_MM,
        )

    def plot(self) -> CaptionedFigure:
        """Plot the learning curves of all groups. Use `with plots.width(...)` to set the width of the figure."""
        study = self.study
        metric = study.ranking_metric
        styles = groups.group_line_styles(study)
        for style in list(styles.values())[1::2]:
            style["markerfacecolor"] = "white"  # separates overlapping lines in grayscale
        panels = [self._curve_panel(within, styles) for within in study.cells]
        per_row = len({within[-1:] for within in study.cells})
        cost, axis = ("simulated_s", "simulated time") if all_have_duration(study.runs) else ("rounds", "rounds")
        figure = curves.plot_panels(panels, metric, per_row, self.reachable_target, cost)
        return add_note(CaptionedFigure(self.name, self._plot_caption(axis), figure), study.missing_records_note)

    def _curve_panel(self, within: tuple[Any, ...], styles: Mapping[str, Mapping[str, Any]]) -> curves.CurvePanel:
        """Return the curves of one block. A group without a result appears only in the legend."""
        study = self.study
        metric = study.ranking_metric
        means = {}
        stds = {}
        lines: dict[str, Mapping[str, Any]] = {}
        for group in study.cells[within]:
            label = groups.legend_label(study, group, with_size=True)
            lines[label] = styles[group.label] if group.runs else {"linestyle": "none"}
            if group.ended_with(metric):
                means[label], stds[label] = _curve_or_final_value(group, metric)
        baselines = study.block_baselines(within) if metric == "accuracy" else {}
        return curves.CurvePanel(self._panel_title(within), means, stds, baselines, lines)

    def _plot_caption(self, x_axis: str) -> str:
        quantity = self.study.quantity
        metric = self.study.ranking_metric
        sentences = [
            f"Mean {quantity.name.removeprefix('mean ')} versus {x_axis}, by {self._settings}.",
            f"Lines show the mean over {describe_sample_sizes(self._cells)}.",
        ]
        if any(group.ended_with(metric) and not has_curve(group.mean, metric) for group in self._cells):
            sentences.append("A single point is a final value that has no curve.")
        if any(len(group.runs) > 1 for group in self._cells):
            logarithmic = "" if quantity.is_percent else f" s ({curves.ON_LOGARITHMIC_AXES})"
            sentences.append(f"Bands show one standard deviation{logarithmic}.")
        return " ".join([*sentences, *self.describe_caveats()])

    @cached_property
    def _cells(self) -> Sequence[RunGroup]:
        return [group for cells in self.study.cells.values() for group in cells]

    @cached_property
    def _best_keys(self) -> set[GroupKey]:
        best = (group for within in self.study.blocks for group in self.study.best_groups(within))
        return {group.key for group in best if group.ended_with(self.study.ranking_metric)}

    @cached_property
    def _references(self) -> dict[tuple[Any, ...], RunGroup | None]:
        """The reference group of each block, or None if the block has no finished run that could serve as one."""
        best = {within: self.study.best_groups(within) for within in self.study.cells}
        return {within: next((g for g in tied if g.key in self._best_keys), None) for within, tied in best.items()}

    @cached_property
    def _family(self) -> list[Comparison]:
        """The tests that are corrected together.

        A reference that is selected on the results could have been any group. The family therefore includes all pairs
        within each block, although the table shows only those with the best group.
        """
        pairs = []
        for within, cells in self.study.cells.items():
            reference = self._references[within]
            others = [group for group in cells if group is not reference]
            pairs += [(group, reference) for group in others if reference is not None]
            pairs += combinations(others, 2)
        return self.study.compare_pairs(pairs)

    @cached_property
    def _has_several_seeds(self) -> bool:
        return any(len(group.ended_with(self.study.ranking_metric)) > 1 for group in self._cells)

    @property
    def _has_folds(self) -> bool:
        return any(group.folds > 1 for group in self._cells)

    @property
    def _unit(self) -> str:
        return "run" if self._has_folds or self.study.has_repetitions else "seed"

    @property
    def _settings(self) -> str:
        return " and ".join((self.study.compared, *reversed(self.study.within))).replace("_", " ")

    def _panel_title(self, within: tuple[Any, ...]) -> str:
        return ", ".join(groups.value_label(self.study, *pair) for pair in zip(self.study.within, within, strict=True))

    def _rounds_to_target(self, group: RunGroup) -> dict[str, float]:
        """Return the target's columns. Runs that missed it or failed count as infinitely slow in the median."""
        if (target := self.reachable_target) is None:
            return {}
        rounds = [target.costs(curve)["rounds"] or math.inf for curve in group.curves.values()]
        rounds_of_all = rounds + [math.inf] * group.failed
        median = float(np.median(rounds_of_all)) if rounds_of_all else math.nan
        column = f"target_{target.metric}"
        return {column: target.value, "reached": sum(map(math.isfinite, rounds)), "median_rounds": median}

    def _has_unpaired_runs(self, group: RunGroup, row: Mapping[Any, Any]) -> bool:
        """Return whether a group's row of `table` has a test that covers only some of its runs."""
        return not math.isnan(row["holm_p"]) and bool(row["pairs"] < len(group.ended_with(self.study.ranking_metric)))


def _curve_or_final_value(group: RunGroup, metric: str) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the mean and the standard deviation of a metric by round, or only in the last if it has no curve."""
    if has_curve(group.mean, metric):
        return group.mean, group.std
    values = pd.Series(group.final_observations(metric), dtype=float)
    last = group.mean.iloc[-1:]
    return last.assign(**{metric: values.mean()}), last.assign(**{metric: values.std()})
