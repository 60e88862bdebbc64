"""Defines the options with which `p2pfl ask` and `p2pfl statistics` request a fit, and reports the result."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console

from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import TableColumn, number_column, print_table
from p2pfl.errors import UsageError
from p2pfl.printable import printable

if TYPE_CHECKING:
    from p2pfl.fits.requests.request import FitRequest
    from p2pfl.fits.result import FitResult
    from p2pfl.fits.study.result import StudyResult

Fit = Annotated[
    str | None,
    typer.Option(
        metavar="METHOD",
        help="Fit a model to the rows: linear, logistic, poisson, cox, kaplan-meier or baseline (a table by group).",
    ),
]
Formula = Annotated[
    str | None,
    typer.Option(
        help='Formula of the fit, such as "ill ~ age + sex" or "Surv(months, died) ~ arm". '
        "Only plans default to site intercepts and Efron's ties."
    ),
]
Times = Annotated[
    str | None,
    typer.Option(metavar="FROM:TO:COUNT", help="Time grid of a Kaplan-Meier estimate, such as 0:60:60."),
]
Save = Annotated[
    list[Path] | None,
    typer.Option(help="Save the fit as a table (.csv, .tex) or a plot (.pdf, .png, .svg). Can be repeated."),
]


def parse_fit_options(
    fit: str | None, formula: str | None, times: str | None, save: Sequence[Path] | None, *, has_columns: bool
) -> "FitRequest | None":
    """Return the requested fit, or None if there is none. Raises `UsageError` before any owner is contacted."""
    if fit is None and formula is None and times is None and not save:
        return None
    if fit is None or formula is None or has_columns:
        raise UsageError(
            "a fit needs both --fit and --formula, and takes no other columns or --bins. For example: --fit logistic "
            '--formula "ill ~ age + sex"'
        )
    from p2pfl.fits.requests.formula import make_request
    from p2pfl.fits.result import check_save_path

    try:
        start, end, count = (times or "0:0:0").split(":")
        grid = None if times is None else (float(start), float(end), int(count))
    except ValueError:
        raise UsageError(f"--times {times!r} is invalid. Use the form FROM:TO:COUNT, for example 0:60:60.") from None
    request = make_request(fit, formula, grid)
    for path in save or ():
        check_save_path(path, request.method)
    return request


def report_fit(console: Console, result: "FitResult", network: str, save: Sequence[Path], *, json: bool) -> None:
    """Print the result of a fit, and save it in the given files."""
    if json:
        printing.print_json({"network": network, **result.to_json()})
    else:
        table = result.formatted().map(printable).rename(columns=printable)
        printing.print_line(console, printable(result.title), style="bold")
        for line in result.flow_lines():
            printing.print_line(console, line)
        keys = 2 if result.method == "kaplan-meier" else 1  # the group and the interval
        headings: tuple[str | TableColumn, ...] = (table.columns[0], *map(number_column, table.columns[1:]))
        print_table(console, headings, list(table.itertuples(index=False, name=None)), keys=keys)
        for line in result.summary_lines():
            printing.print_line(console, printable(line))
    for path in save:
        printing.print_line(console, printable(f"saved {result.save(path)}"))


def report_study(console: Console, study: "StudyResult", network: str, folder: Path, *, json: bool) -> None:
    """Save the results of a study in a folder and print them. Then raise `UsageError` if an analysis was refused."""
    from p2pfl.fits.study.result import describe_refusal

    study.save(folder)
    if json:
        printing.print_json({"network": network, "folder": str(folder), **study.to_json()})
    else:
        for name, result in study.results.items():
            printing.print_line(console, printable(name), style="bold")
            report_fit(console, result, network, (), json=False)
            console.print()
        printing.print_line(console, printable(f"saved the study in {folder}. Open {folder / 'report.html'}"))
    if study.refused:
        refusals = [describe_refusal(name, reason) for name, reason in study.refused.items()]
        raise UsageError("\n".join(["the study is incomplete. The answered analyses were saved.", *refusals]))
