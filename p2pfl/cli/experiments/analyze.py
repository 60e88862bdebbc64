"""`p2pfl analyze`: compares the results of runs with theoretical predictions in tables, plots and an HTML report."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.analysis.display_labels import for_display
from p2pfl.cli.experiments.topology import print_legend
from p2pfl.cli.options import common as options
from p2pfl.cli.options import run_folders
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.errors import UsageError
from p2pfl.printable import pluralize
from p2pfl.telemetry.csv_text import dataframe_to_csv

if TYPE_CHECKING:
    import pandas as pd
    from rich.status import Status

    from p2pfl.analysis.loading.run import Run
    from p2pfl.analysis.plots.style import CaptionedFigure
    from p2pfl.analysis.report.figure_record import FigureRecord
    from p2pfl.analysis.report.sweep_overview import SweepOverview
    from p2pfl.analysis.study import Agreement, Comparison, Study

    _Drawing = tuple[list[CaptionedFigure], Callable[[], str]]  # figures, and a function that composes their report

EXAMPLES = """Examples:

p2pfl analyze runs/demo-20260101-120000

p2pfl analyze runs/my-sweep --target .9

p2pfl analyze runs/my-sweep --best lr

p2pfl analyze runs/my-sweep --color topology --panel algorithm

p2pfl analyze runs/ring runs/torus --html report.html --format pdf --width 85 --latex"""


def command(
    runs: Annotated[
        list[Path],
        typer.Argument(metavar="RUN", help="Output folders of the runs or sweeps to analyze.", show_default=False),
    ],
    target: Annotated[
        float | None,
        typer.Option(
            help="Also show the rounds, traffic and time needed to reach this mean accuracy, such as 0.9 for 90 %.",
            show_default=False,
        ),
    ] = None,
    best: Annotated[
        str,
        typer.Option(
            metavar="SETTING",
            help="Compare each group of runs at its best value of this swept setting, such as lr.",
            show_default=False,
        ),
    ] = "",
    color: Annotated[
        str,
        typer.Option(
            metavar="SETTING",
            help="Swept setting whose values are drawn as lines and tested against each other.",
            show_default="algorithm, if it varies",
        ),
    ] = "",
    panel: Annotated[
        str,
        typer.Option(
            metavar="SETTING",
            help="Swept setting whose values are the panels in a row of the overview figure.",
            show_default="another swept setting",
        ),
    ] = "",
    out: Annotated[
        Path | None,
        typer.Option(
            help="Output folder for plots and tables \\[default: plots/ in the run folder, or a new folder for "
            "several runs]."
        ),
    ] = None,
    format: Annotated[Literal["png", "svg", "pdf"], typer.Option(help="File format of the plots.")] = "png",
    width: options.FigureWidth = None,
    html: Annotated[
        Path | None,
        typer.Option(
            help="Write an HTML report to this file \\[default: report.html in the output folder, if there are "
            "several runs]."
        ),
    ] = None,
    csv: Annotated[bool, typer.Option("--csv", help="Also write the results as CSV, at full precision.")] = False,
    latex: Annotated[bool, typer.Option("--latex", help="Also write the tables as LaTeX.")] = False,
    json: options.Json = False,
) -> None:
    """Report the accuracy, consensus distance and traffic of a run with their predicted values, or compare runs."""
    if target is not None and not 0 < target <= 1:
        raise UsageError(
            f"--target {target:g} is out of range. Use a fraction above 0 and at most 1, such as 0.9 for 90 %."
        )
    console = printing.console(json)
    with console.status("reading runs …") as status:
        from p2pfl.analysis.loading.find import search_run_folders
        from p2pfl.analysis.report.figure_record import FigureRecord, stamp_inputs

        if width is not None:
            from p2pfl.analysis.plots.style import check_width

            check_width(width)
        inputs = stamp_inputs(runs)
        search_result = search_run_folders(runs, lambda text: console.print(Text(text)))
        loaded_runs = search_result.runs
        folder = out or _default_folder(runs)
        wants_comparison = bool(best or color or panel)
        is_single = len(loaded_runs) == 1 and not wants_comparison
        if html is None and not is_single:
            html = folder / "report.html"
        record = FigureRecord(inputs, folder, html, (runs, target, best, color, panel, format, width))
        analyzer = _Analyzer(folder, format, target, width, html, console, status, record)
        if is_single:
            results = analyzer.analyze_run(loaded_runs[0], csv, latex)
        else:
            from p2pfl.analysis.report.sweep_overview import SweepOverview
            from p2pfl.analysis.study import study

            details = study(loaded_runs, search_result.failed, best, color=color or "auto", panel=panel)
            overviews = [SweepOverview(details, target)]
            if any(run.summary.get("own_test") for run in loaded_runs):
                own = study(
                    loaded_runs, search_result.failed, best, color=color or "auto", panel=panel, on_own_data=True
                )
                overviews.append(SweepOverview(own))
            if not (color or panel or details.methods):  # the names of the other files depend on the default grouping
                details = study(loaded_runs, search_result.failed, best)
            results = analyzer.compare_runs(overviews, details, loaded_runs, csv, latex)
    if json:
        printing.print_json(_to_json_types(results))
        return
    console.print()
    if "overview" in results:
        printing.print_line(console, f"Overview: {', '.join(results['overview']['files'])}")
    count = len(results["figures"]) + len(results["tables"])
    if html:
        count += 1
    files = pluralize(count, "file")
    outcome = f"Up to date: {files} in {folder}" if record.was_up_to_date else f"Wrote {files} to {folder}"
    printing.print_line(console, outcome)
    if html:
        printing.print_line(console, f"HTML report: {html}")


def _default_folder(runs: list[Path]) -> Path:
    """Return the default output folder: plots/ inside a single run's folder, or a new folder for several runs."""
    if len(runs) == 1:
        return runs[0] / "plots"
    return run_folders.create_run_folder("analysis")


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
        tests, ranks = (
            tables.tests_table(comparisons, study),
            for_display(tables.agreements_table(agreements, study), study.names),
        )
        return cls(study, target, comparisons, agreements, tables.comparison_table(study, target), tests, ranks)

    @property
    def labels(self) -> list[str]:
        """The names of the columns that identify a group of runs."""
        return self.study.labels


@dataclass
class _Analyzer:
    """Analyzes runs with the options of one `p2pfl analyze` call, and tracks the tables written."""

    folder: Path
    format: str
    target: float | None
    width: float | None
    html: Path | None
    console: Console
    status: "Status"
    record: "FigureRecord"
    written: list[Path] = field(default_factory=list)

    def analyze_run(self, run: "Run", csv: bool, latex: bool) -> dict[str, Any]:
        from p2pfl.analysis import measures, overview, tables

        curve = measures.curves(run)
        summary = overview.summarize_run(run, curve, self.target)
        print_run_summary(self.console, run, summary)
        self._draw(lambda: _plot_run(run, curve, summary))
        if csv:
            self.written.append(tables.write(self.folder / "curves.csv", dataframe_to_csv(curve.reset_index())))
        if latex:
            text = tables.to_latex(for_display(overview.format_summary(summary)), f"{overview.title(run)}.", "tab:run")
            self.written.append(tables.write(self.folder / "summary.tex", text))
        return {"runs": 1, **summary, **self._output_files()}

    def compare_runs(
        self, overviews: "list[SweepOverview]", study: "Study", runs: "list[Run]", csv: bool, latex: bool
    ) -> dict[str, Any]:
        from p2pfl.analysis import tables
        from p2pfl.analysis.report import compose

        comparison = ComparisonTables.from_study(study, self.target)
        if study.within:  # otherwise the overview repeats the tables that follow
            self._print_overview(overviews[0])
        print_comparison(self.console, comparison, with_tests=not study.within)
        for overview in overviews[1:]:
            self._print_overview(overview)
        self._draw(lambda: _plot_comparison(overviews, comparison, runs))
        if csv:
            self.written.append(tables.write(self.folder / "comparison.csv", dataframe_to_csv(comparison.groups)))
            tests = tables.exact_tests_table(comparison.comparisons, study)
            self.written.append(tables.write(self.folder / "tests.csv", dataframe_to_csv(tests)))
        if latex:
            target = overviews[0].reachable_target
            columns = tables.BRIEF if study.ranking_metric == "accuracy" else tables.REACHED_LOSS
            brief = for_display(tables.format_comparison(comparison.groups, comparison.labels, columns))
            failure_note = " Failed runs are left out." if comparison.groups["failed"].notna().any() else ""
            for name, table in (("comparison", brief), ("tests", comparison.tests), ("prediction", comparison.ranks)):
                if len(table):
                    caption = tables.caption(compose.title(study), name, table, target) + failure_note
                    brief, constant_note = tables.drop_constant_columns(
                        for_display(table, study.names), comparison.labels
                    )
                    key_columns = sum(label in brief for label in comparison.labels)
                    text = tables.to_latex(brief, caption + constant_note, f"tab:{name}", key_columns)
                    self.written.append(tables.write(self.folder / f"{name}.tex", text))
        exported = {each.name.replace("-", "_"): self._export_overview(each, csv, latex) for each in overviews}
        return {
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
            **self._output_files(),
        }

    def _print_overview(self, overview: "SweepOverview") -> None:
        _print_frame(self.console, overview.title, overview.formatted, len(overview.study.labels))
        self.console.print(Text(f"\n{overview.notes}"))

    def _export_overview(self, overview: "SweepOverview", csv: bool, latex: bool) -> dict[str, Any]:
        """Write the requested tables of an overview, and return its entry in the JSON output."""
        from p2pfl.analysis import tables

        figure_name = f"{overview.name}.{self.format}"
        paths = []
        if csv:
            paths.append(tables.write(self.folder / f"{overview.name}.csv", dataframe_to_csv(overview.table)))
        if latex:
            paths.append(tables.write(self.folder / f"{overview.name}.tex", overview.to_latex(self.width)))
        self.written += paths
        return {
            "color": overview.study.compared,
            "panels": list(overview.study.within),
            "caption": overview.caption,
            "figure_caption": self.record.captions[figure_name],
            "cells": overview.table.to_dict("records"),
            "files": [str(path) for path in (self.folder / figure_name, *paths)],
        }

    def _draw(self, plot: "Callable[[], _Drawing]") -> None:
        """Write the figures and the HTML report, unless they are up to date."""
        if self.record.was_up_to_date:
            return
        from p2pfl.analysis import tables
        from p2pfl.analysis.plots import style

        self.status.update("drawing plots …")
        with style.width(self.width):
            plots, compose_report = plot()
            by_name = {f"{captioned.name}.{self.format}": captioned for captioned in plots}
            style.save_all({self.folder / name: captioned.figure for name, captioned in by_name.items()})
            if self.html is not None:
                tables.write(self.html, compose_report())
        self.record.save({name: captioned.caption for name, captioned in by_name.items()})

    def _output_files(self) -> dict[str, Any]:
        return {
            "target": self.target,
            "figures": [str(self.folder / name) for name in self.record.captions],
            "tables": [str(path) for path in self.written],
            "report": None if self.html is None else str(self.html),
        }


def _plot_run(run: "Run", curve: "pd.DataFrame", summary: dict[str, Any]) -> "_Drawing":
    from p2pfl.analysis.report import figures

    plots = figures.plot_run(run, curve)

    def compose_report() -> str:
        from p2pfl.analysis.loading.join import JoinedRun
        from p2pfl.analysis.report import compose
        from p2pfl.page import standalone
        from p2pfl.page.runs import folder_feed

        is_single_folder = not isinstance(run, JoinedRun)  # the web page can replay only a single run folder
        views = standalone.embed_run(folder_feed.load_snapshot(run.folder)) if is_single_folder else None
        return compose.of_run(run, summary, plots, views)

    return plots, compose_report


def _plot_comparison(overviews: "list[SweepOverview]", comparison: ComparisonTables, runs: "list[Run]") -> "_Drawing":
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
        folders, views = [str(run.folder) for run in runs], standalone.embed_study(study, compose.title(study))
        return compose.of_study(
            study, comparison.groups, tests, notes, comparison.ranks, blocks, comparison.target, folders, views, first
        )

    return [*(captioned for plots in blocks.values() for captioned in plots), *overview_figures], compose_report


def _block_settings(study: "Study", values: tuple[Any, ...]) -> dict[str, Any]:
    return dict(zip(study.within, values, strict=True))


def print_run_summary(console: Console, run: "Run", summary: dict[str, Any]) -> None:
    from p2pfl.analysis import overview

    table = for_display(overview.format_summary(summary))
    _print_frame(console, overview.title(run), table)
    print_legend(console, table.iloc[:, 0])


def print_comparison(console: Console, comparison: ComparisonTables, with_tests: bool = True) -> None:
    from p2pfl.analysis import tables
    from p2pfl.analysis.report import compose

    study, labels = comparison.study, comparison.labels
    has_accuracy = study.ranking_metric == "accuracy"
    results = for_display(
        tables.format_comparison(comparison.groups, labels, tables.main_columns(study)),
        study.names,
    )
    shown = _print_frame(console, compose.title(study), results, len(labels))
    for line in (*compose.reference_lines(study), *compose.study_notes(study)):
        console.print(Text(line))
    print_legend(console, shown)
    if comparison.target is not None and has_accuracy:
        heading = f"Cost of first reaching a mean accuracy of {100 * comparison.target:g} %, over the seeds that did"
        _print_frame(
            console,
            heading,
            for_display(tables.format_comparison(comparison.groups, labels, tables.TO_TARGET), study.names),
            len(labels),
        )
    if with_tests and len(comparison.tests):
        heading = f"Difference in mean {study.ranking_metric.replace('_', ' ')} from the best group, paired by seed"
        _print_frame(console, heading, for_display(comparison.tests, study.names), len(labels))
        console.print(*(Text(f"{note}.") for note in tables.notes(comparison.comparisons)), sep="\n")
    if len(comparison.ranks):
        heading = "Rank correlation (Spearman's ρ) of the predicted noise floor with the results (1 = same ranking)"
        _print_frame(console, heading, comparison.ranks, len(labels))


def _print_frame(console: Console, title: str, frame: "pd.DataFrame", key_columns: int = 1) -> list[str]:
    """Print a data frame of strings as a titled table, and return the titles of the columns that are shown.

    The first `key_columns` columns identify the row.
    """
    from p2pfl.analysis.tables import is_number

    columns = []
    for column in frame.columns:
        is_numeric = all(is_number(str(cell)) for cell in frame[column])
        columns.append(number_column(str(column)) if is_numeric else text_column(str(column)))
    rows = [[str(cell).replace(" ± ", "±") for cell in row] for row in frame.itertuples(index=False)]
    console.print(Text(f"\n{title}\n", style="bold"))
    return print_table(console, columns, rows, keys=key_columns)


def _to_json_types(value: Any) -> Any:
    """Recursively convert a value to plain JSON types, replacing NaN and infinity with None."""
    if isinstance(value, dict):
        return {str(key): _to_json_types(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json_types(inner) for inner in value]
    if hasattr(value, "item"):  # a NumPy scalar
        value = value.item()
    return None if isinstance(value, float) and not math.isfinite(value) else value
