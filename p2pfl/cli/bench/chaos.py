"""`p2pfl bench chaos`: injects faults while real peers train on this machine, and reports which guarantees held."""

from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.options.run_folders import create_run_folder, lock_new_run_folder
from p2pfl.cli.output import printing
from p2pfl.cli.output.printing import print_json
from p2pfl.cli.output.tables import number_column, print_table, text_column
from p2pfl.printable import format_percent

EXAMPLES = """Examples:

p2pfl bench chaos --minutes 2
p2pfl bench chaos --peers 8 --minutes 30 --seed 1 --json
p2pfl bench chaos --minutes 5 --faults kill,pause,garbage
sudo $(which p2pfl) bench chaos --minutes 5 --hosts"""


def command(
    peers: Annotated[int, typer.Option(min=4, max=64, help="Number of peers, each in its own process.")] = 8,
    minutes: Annotated[float, typer.Option(min=0.1, help="Duration of the fault injection, in minutes.")] = 5.0,
    seed: Annotated[int, typer.Option(min=0, help="Random seed for the type, time and target of each fault.")] = 0,
    faults: Annotated[
        str | None,
        typer.Option(help="Comma-separated list of faults to inject \\[default: all that this machine supports]."),
    ] = None,
    hosts: Annotated[
        bool,
        typer.Option(
            "--hosts",
            help="Run each peer in its own network namespace to emulate separate hosts. Requires Linux and root.",
        ),
    ] = False,
    out: Annotated[Path | None, typer.Option(help="Output folder of the run \\[default: runs/chaos-…].")] = None,
    reference: Annotated[
        bool, typer.Option("--reference/--no-reference", help="Also train without faults, as an accuracy baseline.")
    ] = True,
    slack: Annotated[
        float, typer.Option(min=1.0, help="Multiply the time limits by this factor, to allow for a busy machine.")
    ] = 1.0,
    json: options.Json = False,
) -> None:
    """Train real peers on this machine while killing, pausing and disconnecting them and sending them invalid data.

    The run ends with a common model, and the saved files must have identical weights.

    Exits with status 1 if a fault tolerance guarantee is violated.
    """
    from p2pfl.bench.chaos.soak import SoakConfig, run_soak_test

    console = printing.console(json)
    soak = SoakConfig(
        peers=peers,
        seconds=60.0 * minutes,
        seed=seed,
        kinds=tuple(faults.split(",")) if faults else (),
        hosts=hosts,
        reference=reference,
        slack=slack,
    )
    with lock_new_run_folder(out or create_run_folder("chaos")) as folder:
        report = run_soak_test(soak, folder, lambda line: console.print(Text(line)))
    if json:
        print_json(report)
    else:
        _print_report(console, report, folder)
    if not report["held"]:
        raise typer.Exit(1)


def _print_report(console: Console, report: dict[str, Any], folder: Path) -> None:
    """Print a table of the injected faults, the totals of the soak test, and any violated guarantees."""
    rows = []
    for row in report["faults"]:
        recovery_time = f"{row['back_s']:.1f} s" if row["back_s"] is not None else ""
        has_passed = row["held"] == row["times"] == row["seen"]
        fault = f"{row['fault']} ({row['numbers']})"
        cells = (fault, str(row["times"]), str(row["seen"]), row["promise"], str(row["held"]), recovery_time)
        rows.append([Text(cell, style="" if has_passed else "red") for cell in cells])
    console.print()
    columns = (
        text_column("fault"),
        number_column("injected"),
        number_column("observed"),
        text_column("guarantee"),
        number_column("held"),
        number_column("recovery time"),
    )
    print_table(console, columns, rows)
    console.print()
    console.print(
        Text(
            f"{report['lives']} processes completed {report['rounds_of_all']} rounds in total. The sum of the mixing "
            f"weights was checked {report['rows_summed']} times. The longest time between two rounds of a healthy "
            f"peer was {report['longest_gap_s']:.1f} s (limit: {report['longest_wait_s']:.1f} s)."
        )
    )

    baseline_accuracy = report["reference_accuracy"]
    baseline_text = (
        f", compared with {format_percent(baseline_accuracy)} without faults" if baseline_accuracy is not None else ""
    )
    console.print(Text(f"Test accuracy {format_percent(report['accuracy'])}{baseline_text}."))
    console.print(Text(f"{report['common_model_files']} of {report['peers']} peers saved the common model."))

    for line in report["told"]:
        console.print(Text(f"violated: {line}", style="red"))
    console.print(
        Text(
            "All guarantees held." if report["held"] else "Some guarantees were violated. See the details above.",
            style="bold",
        )
    )
    console.print(Text(f"Files: {folder}"))
