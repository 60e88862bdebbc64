"""Implements `p2pfl log`, which lists what this machine has released, to whom, and with which protection."""

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.errors import P2pflError
from p2pfl.printable import pluralize, printable

if TYPE_CHECKING:
    from p2pfl.budget.log import ReleaseLogEntry
    from p2pfl.budget.runs import RecipientSummary, RunReleaseSummary
    from p2pfl.desk.shared.release_summary import DisplayNames
    from p2pfl.storage.files.signed_log import SignedLog

EXAMPLES = """Examples:

p2pfl log

p2pfl log --request ju43 --json

p2pfl log --verify"""

_LAST_SHOWN = 20
_TRAINING_RELEASE_KINDS = ("snapshot", "model", "accuracy")  # their noise is shown in the request's summary


def command(
    request: Annotated[
        str,
        typer.Option(help="Show only the entries of the request whose ID starts with this prefix.", show_default=False),
    ] = "",
    last: Annotated[
        int | None,
        typer.Option(
            min=0,
            help="Number of most recent entries to show, or 0 for all.",
            show_default=f"{_LAST_SHOWN}, or all with --json",
        ),
    ] = None,
    verify: Annotated[
        bool,
        typer.Option("--verify", help="Check that the log is unmodified and consistent with the privacy ledger."),
    ] = False,
    json: options.Json = False,
) -> None:
    """List the models, schemas, statistics and metrics derived from your data that were sent to others.

    Prints a summary of each run and request, followed by detailed tables. The log is signed. Use --verify to check it.
    """
    from msgspec.structs import asdict

    from p2pfl.budget.ledger import Ledger
    from p2pfl.budget.log import open_release_log
    from p2pfl.budget.runs import summarize_sent_models
    from p2pfl.desk.shared.budgets import make_epsilon_lookup
    from p2pfl.desk.shared.release_summary import summarize_releases

    log = open_release_log()  # also verifies every signature
    try:
        run_epsilon = make_epsilon_lookup(Ledger())
    except P2pflError as error:  # the log can still be shown without the ledger
        typer.echo(
            "warning: cannot read the privacy ledger, so epsilon values may be too low or missing: "
            f"{printable(str(error))}",
            err=True,
        )
        run_epsilon = _zero_epsilon

    # The models that a run sent are summarized per run instead of listed one by one.
    entries = [item for item in log.entries if item.request.startswith(request.lower()) and not item.is_run_model]
    runs = [] if request else summarize_sent_models(log.entries, run_epsilon)
    if last is None:
        last = 0 if json else _LAST_SHOWN
    latest = slice(-last, None)  # selects everything if `last` is 0

    report: dict[str, Any] = {"path": str(log.path), "entries": len(log.entries), "head": log.heads[-1].hex()}
    if verify:
        report |= _compare_with_ledger(log)
    if json:
        report["releases"] = [asdict(item) for item in entries if _is_request_result(item)][latest]
        report["other_releases"] = [asdict(item) for item in entries if not _is_request_result(item)][latest]
        report["runs"] = [{**asdict(run), "sent": [asdict(item) for item in run.sent]} for run in runs[latest]]
        printing.print_json(report)
    console = printing.console(json)
    if verify and not json:
        for line in _verification_report(report):
            printing.print_line(console, printable(line))
    if report.get("ledger_error"):
        raise typer.Exit(1)
    if verify or json:
        return
    if not entries and not runs:
        console.print(Text("this machine has not released any data" + (" for this request" if request else "")))
        return

    # Print one sentence per run or request, oldest first, and then the tables.
    names = _load_display_names(log.entries, runs)
    summaries = list(reversed(summarize_releases(entries, runs, names, run_epsilon)))
    for item in summaries[latest]:
        printing.print_line(console, f"{datetime.fromtimestamp(item.last, UTC):%Y-%m-%d %H:%M}  {item}.")
    if runs:
        console.print()
        _print_sent_models(console, runs[latest])
        if 0 < last < len(runs):
            console.print(Text(f"showing the latest {last} of {len(runs)} runs. Use --last 0 to show all."))
    if entries:
        console.print()
        columns = (
            "time",
            "request",
            text_column("data"),
            text_column("content"),
            text_column("to"),
            text_column("noise multiplier"),
        )
        print_table(console, columns, (tuple(map(printable, _entry_row(item, names))) for item in entries[latest]))
        if 0 < last < len(entries):
            console.print(Text(f"showing the latest {last} of {len(entries)} entries. Use --last 0 to show all."))


def _compare_with_ledger(log: "SignedLog[ReleaseLogEntry]") -> dict[str, Any]:
    from p2pfl.budget.ledger import Ledger
    from p2pfl.budget.lost_entries import count_lost_entries, outdated_ledger_error
    from p2pfl.grid.policy.release_counts import count_ledger_differences

    ledger = Ledger()
    error = outdated_ledger_error(ledger, log)
    lost_rounds, unlogged_rounds = count_ledger_differences(log.entries, ledger.releases)
    return {
        "unaltered": True,
        "not_in_ledger": max(lost_rounds, count_lost_entries(ledger).total()),
        "only_in_ledger": unlogged_rounds,
        "ledger_error": error,
    }


def _zero_epsilon(run: str) -> float:
    return 0.0


def _is_request_result(entry: "ReleaseLogEntry") -> bool:
    """Return whether a log entry records a result that was released for another peer's request."""
    return bool(entry.request) and entry.what not in ("schema", "scales", "validation")


def _load_display_names(entries: "list[ReleaseLogEntry]", runs: "list[RunReleaseSummary]") -> "DisplayNames":
    from p2pfl.desk.shared.release_summary import DisplayNames, load_display_names
    from p2pfl.grid.policy.queue import RequestQueue

    try:
        return load_display_names(RequestQueue().all(), entries, runs)
    except P2pflError as error:  # the log can still be shown without the requests and the catalog
        typer.echo(f"warning: cannot look up the names of peers and datasets: {printable(str(error))}", err=True)
        return DisplayNames({}, {})


def _print_sent_models(console: Console, runs: "list[RunReleaseSummary]") -> None:
    """Print a table with one row for each recipient of each run's models."""
    columns = (
        "first",
        "last",
        "network",
        text_column("data"),
        text_column("to"),
        number_column("models"),
        text_column("protection"),
    )
    rows = (_sent_model_row(run, sent) for run in runs for sent in run.sent)
    print_table(console, columns, (tuple(map(printable, row)) for row in rows))


def _format_to_minute(iso_time: str) -> str:
    """Shorten an ISO 8601 time to the form 2025-01-31 09:30."""
    return iso_time[:16].replace("T", " ")


def _sent_model_row(run: "RunReleaseSummary", sent: "RecipientSummary") -> tuple[str, ...]:
    """Return the table row for the models that one run sent to one recipient."""
    recipient = f"{sent.name or 'a peer'} ({sent.to[:8]})" if sent.to else "others"
    protections = ["secure aggregation" if sent.masked else "readable by the recipient"]
    protections += ["over TLS" if run.encrypted else "NOT ENCRYPTED"]
    if run.epsilon is not None:
        protections.append(f"differential privacy with epsilon {run.epsilon:.2f}")

    first = _format_to_minute(sent.first)
    last = _format_to_minute(sent.last)
    count = str(sent.count)
    if sent.unsure:
        last += " or later"
        count = f"up to {count}"
    return first, last, run.network, run.data, recipient, count, ", ".join(protections)


def _verification_report(report: dict[str, Any]) -> list[str]:
    lines = [
        f"verified {report['entries']} log entries: none was modified or removed (each signature covers all earlier "
        "entries)"
    ]
    if report["not_in_ledger"]:
        cause = "" if report["ledger_error"] else " They were written off when the ledger was rebuilt."
        lines.append(f"the privacy ledger lacks at least {pluralize(report['not_in_ledger'], 'release')}.{cause}")
    if report["ledger_error"]:
        lines.append(report["ledger_error"])
    if report["only_in_ledger"]:
        lines.append(
            f"{report['only_in_ledger']} rounds are in the privacy ledger but not in the log. Either the process "
            "crashed between the two writes, or the end of the log was truncated."
        )
    return [
        *lines,
        f"log head hash: {report['head']}. Save this value to detect later changes to the existing entries.",
    ]


def _entry_row(entry: "ReleaseLogEntry", names: "DisplayNames") -> tuple[str, ...]:
    from p2pfl.desk.shared.release_summary import describe_log_entry

    recipients = ", ".join(map(names.peer, entry.recipients)) or ("any member" if entry.public else "no recipient")
    sum_note = f", in a secure sum over {entry.summed} peers" if entry.summed else ""
    noise = (
        f"{entry.noise:g}" if entry.noise else "" if entry.request and entry.what in _TRAINING_RELEASE_KINDS else "none"
    )
    return (
        entry.time[:19].replace("T", " "),
        entry.request[:8],
        entry.data,
        describe_log_entry(entry),
        recipients + sum_note,
        noise,
    )
