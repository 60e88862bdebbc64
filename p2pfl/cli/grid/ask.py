"""Implements `p2pfl ask`, which requests aggregate statistics over the datasets of several owners."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console

from p2pfl.cli.options import common as options
from p2pfl.cli.options import fits
from p2pfl.cli.options.keys import resolve_key_ring
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table
from p2pfl.cli.peer.statistics import parse_bins, print_bar_chart
from p2pfl.errors import UsageError
from p2pfl.printable import bin_labels, pluralize, printable

if TYPE_CHECKING:
    from p2pfl.grid.questions.scientist import StatisticsAnswer

EXAMPLES = """Examples:

p2pfl ask "#patients"
p2pfl ask "#patients" age weight --bins age=0:120:12
p2pfl ask "#mnist #train" class --json
p2pfl ask "#patients" --fit logistic --formula "ill ~ age + sex" --save odds.tex --save forest.pdf
p2pfl ask "#patients" --fit kaplan-meier --formula "Surv(months, died) ~ arm" --times 0:60:60
p2pfl ask "#patients" --plan study.toml --check
p2pfl ask "#patients" --plan study.toml --out results"""


def command(
    query: Annotated[
        str, typer.Argument(help="Tags and keywords that select the datasets, as in p2pfl search.", show_default=False)
    ],
    columns: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="COLUMN",
            help="Columns to summarize (use 'class' for image labels). If omitted, only the rows are counted.",
            show_default=False,
        ),
    ] = None,
    bins: options.Bins = None,
    fit: fits.Fit = None,
    formula: fits.Formula = None,
    times: fits.Times = None,
    save: fits.Save = None,
    plan: Annotated[
        Path | None, typer.Option(metavar="FILE", help="TOML plan of a study, with several tables, curves and models.")
    ] = None,
    check: Annotated[
        bool, typer.Option("--check", help="Only check the plan against the published columns. Send nothing.")
    ] = False,
    out: Annotated[
        Path | None, typer.Option(metavar="FOLDER", help="New folder for the tables, figures and report of the study.")
    ] = None,
    network: options.Network = None,
    peer: options.Peer = None,
    interface: options.Interface = None,
    json: options.Json = False,
) -> None:
    """Compute counts, means, histograms, regressions and survival curves over the rows of all data owners.

    Requires at least 3 owners whose policies allow statistics, or fits for --fit and --plan. The owners use secure
    aggregation, so you receive only the result, and no participant sees the values of an individual owner.

    If every participant has its own table and should receive the result, use `p2pfl statistics` instead.
    """
    request = fits.parse_fit_options(fit, formula, times, save, has_columns=bool(columns or bins))
    if plan or check or out:
        has_one_action = check != bool(out)  # a study is either checked, or run and written to --out
        _check_study_options(plan, out, is_valid=has_one_action and not (request or columns or bins))
    key_ring = resolve_key_ring(network, None)
    console = printing.console(json)
    column_names = columns or []
    column_bins = parse_bins(bins or (), column_names)

    # The result is printed only after the connection and the status display have closed.
    with console.status(f"requesting statistics from the owners of {query!r} …"):
        from p2pfl.grid.catalog.queries import CatalogQuery
        from p2pfl.grid.client import connect

        CatalogQuery.parse(query)  # reject an invalid query before connecting
        with connect(key_ring.name, peers=tuple(peer or ()), interface=interface) as client:
            datasets = client.search(query)
            if not datasets:
                raise UsageError(datasets.advice)
            if plan and out:
                report = partial(fits.report_study, console, datasets.study(plan), key_ring.name, out)
            elif plan:
                report = partial(_report_check, console, len(datasets), datasets.check_study(plan))
            elif request:
                result = datasets.fit(request.method, request.formula, times=request.times)
                report = partial(fits.report_fit, console, result, key_ring.name, save or ())
            else:
                report = partial(_report_answer, console, datasets.ask(*column_names, bins=column_bins), key_ring.name)
    report(json=json)


def _check_study_options(plan: Path | None, out: Path | None, *, is_valid: bool) -> None:
    """Raise `UsageError` if a study could not be run or saved, before any owner is contacted."""
    if plan is None or not is_valid:
        raise UsageError(
            "a study needs --plan, and either --check or --out. It takes no columns or --fit. For example: --plan "
            "study.toml --out results"
        )
    from p2pfl.fits.study.plan_file import load_plan
    from p2pfl.fits.study.result import check_study_folder

    load_plan(plan)
    if out:
        check_study_folder(out)


def _report_check(console: Console, datasets: int, unsuitable: Mapping[str, str], *, json: bool) -> None:
    if json:
        printing.print_json({"datasets": datasets, "without": unsuitable})
        return
    printing.print_line(console, f"the plan suits {datasets - len(unsuitable)} of {pluralize(datasets, 'dataset')}")
    for name, reason in unsuitable.items():
        printing.print_line(console, printable(f"{name} would be excluded: {reason}"), style="yellow")


def _report_answer(console: Console, answer: "StatisticsAnswer", network: str, *, json: bool) -> None:
    if json:
        printing.print_json(_answer_to_json(network, answer))
    else:
        _print_answer(console, answer)


def _answer_to_json(network: str, answer: "StatisticsAnswer") -> dict[str, Any]:
    import msgspec

    return {
        "network": network,
        "count": answer.count,
        "owners": answer.owners,
        "without": answer.without,
        "columns": msgspec.to_builtins(answer.columns),
    }


def _print_answer(console: Console, answer: "StatisticsAnswer") -> None:
    printing.print_line(
        console, printable(f"statistics over {answer.count} rows from {', '.join(answer.owners)}"), style="bold"
    )
    for name, reason in answer.without.items():
        printing.print_line(console, printable(f"{name} is excluded from the result: {reason}"), style="yellow")
    numeric_columns = {name: statistics for name, statistics in answer.columns.items() if not statistics.values}
    if numeric_columns:
        rows = [
            (
                printable(name),
                str(statistics.count),
                f"{statistics.mean:.6g}",
                f"{statistics.std:.6g}",
                repr(statistics.sum).removesuffix(".0"),
            )
            for name, statistics in numeric_columns.items()
        ]
        print_table(console, ("column", *map(number_column, ("rows", "mean", "std", "sum"))), rows)
    for name, statistics in answer.columns.items():
        if statistics.values:
            print_bar_chart(console, name, list(statistics.values), list(statistics.values.values()))
        elif statistics.histogram:
            print_bar_chart(console, name, bin_labels(statistics.edges), statistics.histogram)
