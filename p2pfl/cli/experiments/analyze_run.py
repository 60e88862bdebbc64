"""Prints and writes the analysis of a single run for `p2pfl analyze`."""

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import msgspec
from rich.console import Console

from p2pfl.analysis.settings.display_labels import for_display
from p2pfl.cli.experiments.analyze_output import AnalysisOutput, Drawing
from p2pfl.cli.output import printing
from p2pfl.printable import format_columns, printable
from p2pfl.telemetry.csv_text import dataframe_to_csv

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.analysis.diagnosis import Diagnosis
    from p2pfl.analysis.loading.run import Run


def analyze_run(output: AnalysisOutput, run: "Run", csv: bool, latex: bool) -> dict[str, Any]:
    """Print the diagnosis and the main metrics of a run, write its files, and return the JSON output."""
    from p2pfl.analysis import measures, missing_records, overview, tables
    from p2pfl.analysis.diagnosis import diagnose
    from p2pfl.analysis.report.caveats import find_caveats
    from p2pfl.analysis.report.compose import GLOSSARY, of_run_without_rounds

    has_diverged_at_once = run.outcome.end == "diverged" and not run.outcome.rounds
    curve = None if has_diverged_at_once else measures.curves(run)
    summary = {} if curve is None else overview.summarize_run(run, curve, output.target)
    diagnosis = diagnose(run, curve)
    print_diagnosis(output.console, diagnosis)
    answer = {"diagnosis": asdict(diagnosis), "outcome": msgspec.to_builtins(run.outcome), "runs": 1}
    if curve is None:
        if output.html is not None:
            tables.write(output.html, of_run_without_rounds(run))
        return {**answer, **output.files(), "figures": []}
    print_run_summary(output.console, run, summary)
    output.draw(lambda: _plot_run(run, curve, summary))
    note = missing_records.describe_missing_records([run])
    if note:
        printing.print_prose(output.console, f"{note} {missing_records.ADVICE}")
    if csv:
        table = curve.reset_index()
        if note:
            table[missing_records.CSV_COLUMN] = missing_records.list_missing_records([run])
        output.written.append(tables.write(output.folder / "curves.csv", dataframe_to_csv(table)))
    if latex:
        caveats = [caveat.sentence for caveat in find_caveats(run)]
        caption = " ".join(filter(None, (f"{overview.title(run)}.", *caveats, note)))
        text = tables.to_latex(for_display(overview.format_summary(summary)), caption, "tab:run")
        output.written.append(tables.write(output.folder / "summary.tex", text))
    return {**answer, **summary, **output.files(), "definitions": dict(GLOSSARY)}


def _plot_run(run: "Run", curve: "pd.DataFrame", summary: dict[str, Any]) -> Drawing:
    from p2pfl.analysis.report import figures

    plots = figures.plot_run(run, curve)

    def compose_report() -> str:
        from p2pfl.analysis.loading.join import JoinedRun
        from p2pfl.analysis.report import compose
        from p2pfl.page import standalone
        from p2pfl.page.runs import folder_feed

        is_single_folder = not isinstance(run, JoinedRun) or len(run.parts) == 1  # the page replays only one folder
        views = standalone.embed_run(folder_feed.load_snapshot(run.folder)) if is_single_folder else None
        return compose.of_run(run, summary, plots, views)

    return plots, compose_report


def print_diagnosis(console: Console, diagnosis: "Diagnosis") -> None:
    """Print the lines of a diagnosis. A terminal wraps the sentences, but not the command."""
    command = diagnosis.limit.command if diagnosis.limit else None
    for line in diagnosis.lines:
        if line.strip() == command:
            printing.print_line(console, line)
        else:
            printing.print_prose(console, line)


def print_run_summary(console: Console, run: "Run", summary: dict[str, Any]) -> None:
    from p2pfl.analysis import overview
    from p2pfl.analysis.key_rows import select_key_rows
    from p2pfl.analysis.report.caveats import find_caveats

    console.print()
    printing.print_line(console, printable(overview.title(run)), style="bold")
    if rows := select_key_rows(run.outcome, summary):
        printing.print_line(console, format_columns(("", printable(name), printable(text)) for name, text in rows))
    for caveat in find_caveats(run):
        printing.print_prose(console, caveat.sentence)
    if summary["shared_machines"] and (summary["to_target"] or {}).get("wall_s"):
        printing.print_prose(console, summary["shared_machines"])
