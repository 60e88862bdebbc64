"""`p2pfl analyze`: diagnoses one run or compares several, with tables, plots and an HTML report."""

import math
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from p2pfl.cli.experiments.analyze_comparison import compare_runs
from p2pfl.cli.experiments.analyze_output import AnalysisOutput
from p2pfl.cli.experiments.analyze_run import analyze_run
from p2pfl.cli.options import common as options
from p2pfl.cli.options import run_folders
from p2pfl.cli.output import printing
from p2pfl.lazy_torch import import_for_command
from p2pfl.printable import pluralize

EXAMPLES = """Examples:

p2pfl analyze runs/demo-20260101-120000

p2pfl analyze runs/my-sweep --target .9

p2pfl analyze runs/my-sweep --best lr

p2pfl analyze runs/my-sweep --metric accuracy_worst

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
            help="Also show the rounds, traffic and time needed to reach this value of --metric, such as 0.9 for 90 %.",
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
    metric: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Rank and plot by this recorded metric. For your own, add :min or :max to say which end is better.",
            show_default="test accuracy, if measured",
        ),
    ] = "",
) -> None:
    """Report whether a run converged, how good its saved model is and what limits it, or compare runs."""
    console = printing.console(json)
    with console.status("reading runs …") as status:
        import_for_command("pandas", "p2pfl.analysis.loading.find", "p2pfl.analysis.overview")
        from p2pfl.analysis.loading.find import search_run_folders
        from p2pfl.analysis.report.figure_record import FigureRecord, stamp_inputs

        if width is not None:
            from p2pfl.analysis.plots.style import check_width

            check_width(width)
        inputs = stamp_inputs(runs)
        warnings: list[str] = []
        search_result = search_run_folders(runs, warnings.append)
        loaded_runs = search_result.runs

        # Diagnose a single run, or compare several.
        folder = out or _default_folder(runs)
        wants_comparison = bool(best or color or panel or metric)
        is_single = search_result.is_single and not wants_comparison
        if html is None and not is_single:
            html = folder / "report.html"
        record = FigureRecord(inputs, folder, html, (runs, target, best, color, panel, metric, format, width))
        output = AnalysisOutput(folder, format, target, width, html, console, status, record)
        if is_single:
            results = analyze_run(output, loaded_runs[0], csv, latex)
            warnings = search_result.roster.describe(with_error=True)  # the diagnosis says how the run ended
        else:
            results = compare_runs(output, search_result, best, color, panel, metric, csv, latex)
        for warning in warnings:
            printing.print_prose(console, warning)
    if json:
        printing.print_json(_to_json_types(results))
        return

    count = len(results["figures"]) + len(results["tables"])
    if count:
        console.print()
        if "overview" in results:
            printing.print_line(console, f"Overview: {', '.join(results['overview']['files'])}")
        files = pluralize(count + 1 if html else count, "file")
        outcome = f"Up to date: {files} in {folder}" if record.was_up_to_date else f"Wrote {files} to {folder}"
        printing.print_line(console, outcome if html else f"{outcome} (for all metrics, add --html FILE)")
    if html:
        printing.print_line(console, f"HTML report: {html}")


def _default_folder(runs: list[Path]) -> Path:
    """Return the default output folder: plots/ inside a single run's folder, or a new folder for several runs."""
    if len(runs) == 1:
        return runs[0] / "plots"
    return run_folders.create_run_folder("analysis")


def _to_json_types(value: Any) -> Any:
    """Recursively convert a value to plain JSON types, replacing NaN and infinity with None."""
    if isinstance(value, dict):
        return {str(key): _to_json_types(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json_types(inner) for inner in value]
    if hasattr(value, "item"):  # a NumPy scalar
        value = value.item()
    return None if isinstance(value, float) and not math.isfinite(value) else value
