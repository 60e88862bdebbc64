"""Implements `p2pfl doctor`, which diagnoses why peers cannot discover or reach each other."""

import asyncio
from dataclasses import asdict
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.errors import UsageError

EXAMPLES = """Examples:

p2pfl doctor

p2pfl doctor --network home --seconds 10

p2pfl doctor --peer 192.168.1.20:7470 --json"""

_MAX_LISTEN_S = 600.0


def command(
    network: Annotated[
        str | None,
        typer.Option(
            help="Only look for peers of this network \\[default: all networks whose key is on this machine]."
        ),
    ] = None,
    seconds: Annotated[float, typer.Option(help="Number of seconds to listen for other peers.")] = 3.0,
    peer: Annotated[
        list[str] | None,
        typer.Option(metavar="HOST:PORT", help="Also test both directions to this address. Can be repeated."),
    ] = None,
    json: options.Json = False,
) -> None:
    """Diagnose why peers cannot discover or reach each other, and suggest fixes.

    Also tries the device that a peer would train on.

    Exits with status 0 if no problem is found, and with status 1 otherwise.
    """
    if not 0.1 <= seconds <= _MAX_LISTEN_S:
        raise UsageError(f"--seconds {seconds:g} is out of range. Use a value from 0.1 to {_MAX_LISTEN_S:g}.")
    console = printing.console(json)
    from p2pfl.doctor.diagnosis import diagnose

    with console.status(f"listening for peers for {seconds:g} s …"):
        report = asyncio.run(diagnose(network, seconds, tuple(dict.fromkeys(peer or ()))))
    if json:
        printing.print_json(_report_to_json(report))
    else:
        _print_report(report, console)
    if not report.healthy:
        raise typer.Exit(1)


def _nic_to_json(nic: Any, traffic: Any) -> dict[str, Any]:
    """Return a network interface and its multicast `traffic`, which is None if it was not tested, as JSON values."""
    if traffic is None:
        return {**asdict(nic), "own_heard": None, "machines_heard": [], "peers_heard": []}
    return {
        **asdict(nic),
        "own_heard": traffic.own,
        "machines_heard": sorted(traffic.hosts),
        "peers_heard": sorted(traffic.peers),
    }


def _report_to_json(report: Any) -> dict[str, Any]:
    """Return a `Diagnosis` as the output of --json."""
    return {
        "healthy": report.healthy,
        "interfaces": [_nic_to_json(nic, report.heard.get(nic.name)) for nic in report.nics],
        "announced": [asdict(entry) for entry in report.candidates],
        "answers": [_answer_to_json(entry) for entry in report.answers],
        "reachability": report.reachability and asdict(report.reachability),
        "device": report.device,
        "findings": [asdict(entry) for entry in report.findings],
    }


def _answer_to_json(answer: Any) -> dict[str, Any]:
    fields = asdict(answer)
    del fields["cause"], fields["fix"]  # "why" contains both
    return fields


def _print_interfaces(report: Any, console: Console) -> None:
    """Print a table of the network interfaces, with the results of their multicast tests."""
    rows: list[tuple[str, ...]] = []
    for nic in report.nics:
        if not nic.up:
            state = "down"
        elif not nic.carrier:
            state = "no carrier"
        else:
            state = "up"
        if not nic.multicast:
            state += ", no multicast"

        traffic = report.heard.get(nic.name)
        if traffic is None:
            test_cells = ("–", "–", "–")
        else:
            self_test = "received" if traffic.own else "not received"
            test_cells = (self_test, str(len(traffic.hosts)), str(len(traffic.peers)))
        rows.append((nic.name, state, "\n".join(nic.addresses) or "–", *test_cells))
    test_columns = ("local announcement", number_column("machines found"), number_column("peers found"))
    print_table(console, ("interface", text_column("state"), "addresses", *test_columns), rows)


def _print_probe_results(report: Any, console: Console) -> None:
    """Print a table of the probed addresses, with the result of connecting to each."""
    from p2pfl.printable import printable

    rows = []
    for answer in report.answers:
        if not answer.member:
            outcome = answer.why
        elif answer.insecure:
            outcome = "accepted, unencrypted"
        else:
            outcome = "accepted as a member, with TLS"
        cells = (answer.address, answer.peer[:8] or "–", answer.tag or "–", answer.tcp, outcome)
        rows.append(tuple(map(printable, cells)))
    print_table(console, ("address", "announced peer ID", "network", "TCP", text_column("connection result")), rows)


def _print_report(report: Any, console: Console) -> None:
    """Print the network interfaces, peers and findings, with control characters in remote data escaped."""
    from p2pfl.live.access.list_peers import describe_links
    from p2pfl.printable import printable

    _print_interfaces(report, console)
    if report.answers:
        console.print()
        _print_probe_results(report, console)
    for status in dict.fromkeys(answer.status for answer in report.answers if answer.status.links):
        console.print(Text(printable(f"links of {status.name}: {describe_links(status.links)}")))
    console.print()

    if report.device:
        console.print(Text(printable(f"device: {report.device}")))
    for finding in report.findings:
        style = "bold red" if finding.level == "problem" else "bold yellow"
        console.print(Text(f"{finding.level}: ", style=style) + Text(printable(f"{finding.place}: {finding.text}")))
        if finding.mend:
            printing.print_line(console, printable(f"  → {finding.mend}"))
    if report.healthy:
        console.print(Text(printable(report.verdict), style="green"))
