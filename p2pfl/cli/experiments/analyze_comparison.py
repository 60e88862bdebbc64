"""The part of `p2pfl analyze` that compares several runs."""

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.text import Text

from p2pfl.analysis.settings.display_labels import for_display
from p2pfl.cli.experiments.analyze_output import AnalysisOutput, Drawing, print_frame
from p2pfl.cli.experiments.topology import print_legend
from p2pfl.cli.output.printing import print_line
from p2pfl.telemetry.csv_text import dataframe_to_csv

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.analysis.loading.find import RunSearchResult
    from p2pfl.analysis.loading.run import Run
    from p2pfl.analysis.report.sweep_overview import SweepOverview
    from p2pfl.analysis.study import Agreement, Comparison, Study


@dataclass(frozen=True)
class ComparisonTables:
    """The result tables of a comparison of several runs."""

    study: "Study"
    target: float | None
    comparisons: "list[Comparison]"
    agreements: "list[Agreement]"
    groups: "pd.DataFrame"
    tests: "pd.DataFrame"
    ranks: "pd.DataFrame"

    @classmethod
    def from_study(cls, study: "Study", target: float | None) -> "ComparisonTables":
        from p2pfl.analysis import tables

        comparisons, agreements = study.comparisons(), study.agreements()
        tests = tables.tests_table([each for each in comparisons if each.test.n > 1], study)
        ranks = for_display(tables.agreements_table(agreements, study), study.names)
        ranks = ranks.loc[:, (ranks != "–").any()]
        return cls(study, target, comparisons, agreements, tables.comparison_table(study, target), tests, ranks)

    @property
    def labels(self) -> list[str]:
        """The names of the columns that identify a group of runs."""
        return self.study.labels


def compare_runs(
    output: AnalysisOutput,
    found: "RunSearchResult",
    best: str,
    color: str,
    panel: str,
    metric: str,
    csv: bool,
    latex: bool,
) -> dict[str, Any]:
    """Print and write the comparison of several runs, and return it for the JSON output."""
    from p2pfl.analysis import missing_records, tables
    from p2pfl.analysis.loading.interface import shared_machines_note
    from p2pfl.analysis.report.lead import leads_to_json
    from p2pfl.analysis.report.sweep_overview import SweepOverview
    from p2pfl.analysis.study import study as build_study

    # Group the runs into a study. Runs that were also tested on each peer's own data get a second overview.
    runs = found.runs
    build = partial(build_study, runs, found.failed, best, found=found, metric=metric)
    study = build(color=color or "auto", panel=panel)
    study.target(output.target)  # refuses an impossible target before anything is printed
    main_overview = SweepOverview(study, output.target)
    own_data_overviews: list[SweepOverview] = []
    if not metric and any(run.summary.get("own_test") for run in runs):
        own_data_overviews.append(SweepOverview(build(color=color or "auto", panel=panel, on_own_data=True)))
    overviews = [main_overview, *own_data_overviews]
    if not (color or panel or study.methods or study.has_swept_baselines):
        study = build()  # the names of the other files depend on the default grouping

    # Print the answer first, and then the tables behind it.
    answer = [*main_overview.answer, *(overview.answer[-1] for overview in own_data_overviews)]
    if best and study.best is None:
        answer.append(f"Every value of {best} is shown, because the runs have no comparable score to select one by.")
    completion = found.roster.describe_completion()
    if study.missing_records_note:
        completion = [*completion, missing_records.ADVICE]
    for line in (*answer, *completion):
        print_line(output.console, line)
    comparison = ComparisonTables.from_study(study, output.target)
    if study.within:  # otherwise the overview repeats the tables that follow
        _print_overview(output, main_overview)
    print_comparison(output.console, comparison, with_tests=not study.within)
    for overview in own_data_overviews:
        _print_overview(output, overview)

    # Write the plots and tables.
    output.draw(lambda: _plot_comparison(overviews, comparison, runs, answer))
    if csv:
        output.written.append(tables.write(output.folder / "comparison.csv", dataframe_to_csv(comparison.groups)))
        tests = tables.exact_tests_table(comparison.comparisons, study)
        output.written.append(tables.write(output.folder / "tests.csv", dataframe_to_csv(tests)))
    if latex:
        _write_latex_tables(output, study, comparison, main_overview)
    exported = {each.name.replace("-", "_"): _export_overview(output, each, csv, latex) for each in overviews}
    return {
        "answer": [*answer, *completion],
        "leads": leads_to_json(main_overview.study, main_overview.leads),
        "absent": found.roster.to_json(),
        "missing_records": missing_records.missing_records_to_json(runs),
        "shared_machines": shared_machines_note(runs) or None,
        "warnings": main_overview.warnings or None,
        "is_complete": study.is_complete,
        "runs": len(runs),
        **exported,
        "compared": study.compared,
        "within": list(study.within),
        "best": None if study.best is None else {**vars(study.best), "notes": study.best.notes},
        "groups": comparison.groups.to_dict("records"),
        "tests": [
            {study.compared: c.label, **_block_settings(study, c.within), "against": c.against, **vars(c.test)}
            for c in comparison.comparisons
        ],
        "spearman": [
            {**_block_settings(study, a.within), "distance": vars(a.distance), "accuracy": vars(a.accuracy)}
            for a in comparison.agreements
        ],
        **output.files(),
    }


def _write_latex_tables(
    output: AnalysisOutput, study: "Study", comparison: ComparisonTables, overview: "SweepOverview"
) -> None:
    """Write each non-empty table of a comparison as a LaTeX file, with the caveats of the overview in its caption."""
    from p2pfl.analysis import tables
    from p2pfl.analysis.repetitions import REPETITIONS_NOTE
    from p2pfl.analysis.report import compose

    target = overview.reachable_target
    columns = tables.main_columns(study, brief=True)
    brief = for_display(tables.format_comparison(comparison.groups, comparison.labels, columns))
    caveats = "".join(f" {line}" for line in overview.describe_caveats())
    if study.has_repetitions:
        caveats += f" {REPETITIONS_NOTE}."

    for name, table in (("comparison", brief), ("tests", comparison.tests), ("prediction", comparison.ranks)):
        if not len(table):
            continue
        caption = tables.caption(compose.title(study), name, table, target, study.best_adjective, study.pairing)
        varying, constant_note = tables.drop_constant_columns(for_display(table, study.names), comparison.labels)
        text = tables.to_latex(varying, caption + caveats + constant_note, f"tab:{name}")
        output.written.append(tables.write(output.folder / f"{name}.tex", text))


def _print_overview(output: AnalysisOutput, overview: "SweepOverview") -> None:
    print_frame(output.console, overview.title, overview.formatted, len(overview.study.labels))
    output.console.print(Text(f"\n{overview.notes}"))


def _export_overview(output: AnalysisOutput, overview: "SweepOverview", csv: bool, latex: bool) -> dict[str, Any]:
    """Write the requested tables of an overview, and return its entry in the JSON output."""
    from p2pfl.analysis import tables

    figure_name = f"{overview.name}.{output.format}"
    paths = []
    if csv:
        paths.append(tables.write(output.folder / f"{overview.name}.csv", dataframe_to_csv(overview.table)))
    if latex:
        paths.append(tables.write(output.folder / f"{overview.name}.tex", overview.to_latex(output.width)))
    output.written += paths
    return {
        "color": overview.study.compared,
        "panels": list(overview.study.within),
        "caption": overview.caption,
        "figure_caption": output.record.captions[figure_name],
        "cells": overview.table.to_dict("records"),
        "files": [str(path) for path in (output.folder / figure_name, *paths)],
    }


def _plot_comparison(
    overviews: "list[SweepOverview]", comparison: ComparisonTables, runs: "list[Run]", answer: list[str]
) -> "Drawing":
    from p2pfl.analysis import tables
    from p2pfl.analysis.report import compose, figures
    from p2pfl.analysis.report.html import ReportSection
    from p2pfl.page import standalone

    study = comparison.study
    blocks = figures.plot_study(study)
    overview_figures = [overview.plot() for overview in overviews]

    def compose_report() -> str:
        first = []
        for overview, figure in zip(overviews, overview_figures, strict=True):
            title = "Overview on own test data" if overview.study.on_own_data else "Overview"
            first.append(ReportSection(title, [overview.caption], [overview.formatted], [figure]))
        notes, tests = tables.notes(comparison.comparisons), for_display(comparison.tests, study.names)
        folders, views = (
            [str(run.folder) for run in runs],
            standalone.embed_study(study, compose.title(study), overviews[0].warnings),
        )
        results = (study, comparison.groups, tests, notes, comparison.ranks)
        return compose.of_study(*results, blocks, comparison.target, folders, views, first, answer)

    return [*(captioned for plots in blocks.values() for captioned in plots), *overview_figures], compose_report


def _block_settings(study: "Study", values: tuple[Any, ...]) -> dict[str, Any]:
    return dict(zip(study.within, values, strict=True))


def print_comparison(console: Console, comparison: ComparisonTables, with_tests: bool = True) -> None:
    from p2pfl.analysis import tables
    from p2pfl.analysis.loading.interface import shared_machines_note
    from p2pfl.analysis.report import compose

    study, labels = comparison.study, comparison.labels
    results = for_display(
        tables.format_comparison(comparison.groups, labels, tables.main_columns(study)),
        study.names,
    )
    print_frame(console, compose.title(study), results, len(labels))
    for line in (*compose.reference_lines(study), *compose.study_notes(study)):
        console.print(Text(line))
    print_legend(console, results.columns)
    if target := study.target(comparison.target):
        heading = f"Cost of first reaching the target ({target.description}), over the seeds that did"
        print_frame(
            console,
            heading,
            for_display(tables.format_comparison(comparison.groups, labels, tables.TO_TARGET), study.names),
            len(labels),
        )
        if caveat := shared_machines_note(study.runs):
            console.print(Text(caveat))
    if with_tests and len(comparison.tests):
        heading = f"Difference in {study.quantity.heading} from the {study.best_adjective} group, {study.pairing}"
        print_frame(console, heading, for_display(comparison.tests, study.names), len(labels))
        sentences = [Text(f"{note[0].upper()}{note[1:]}.") for note in tables.notes(comparison.comparisons)]
        console.print(*sentences, sep="\n")
    if len(comparison.ranks):
        heading = "Rank correlation (Spearman's ρ) of the predicted noise floor with the results (1 = same ranking)"
        print_frame(console, heading, comparison.ranks, len(labels))
