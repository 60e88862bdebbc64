"""`p2pfl average`: simulates how fast peers converge to the average of their values, without any training."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeAlias

import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.printing import print_json
from p2pfl.cli.output.tables import number_column, print_table
from p2pfl.errors import UsageError
from p2pfl.printable import format_percent, pluralize
from p2pfl.storage.files import atomic_files
from p2pfl.telemetry.csv_text import dataframe_to_csv

if TYPE_CHECKING:
    from p2pfl.simulation.scalars.engine import Averaging

EXAMPLES = (
    "Examples:\n\n"
    "p2pfl average --topology torus --peers 1000000 --rounds 100\n\n"
    "p2pfl average --topology exponential --peers 1000 --failure .01 --restarts 20\n\n"
    "p2pfl average --scheme push-sum --topology my.graphml --json\n\n"
    "p2pfl average --scheme moshpit:size=32 --peers 900 --failure .01 --restarts 100 --csv rounds.csv"
)
ProgressCallback: TypeAlias = Callable[[int, int], None]  # called with (completed rounds, total rounds)
_DEFAULT_PEERS = 1000
_MAX_TABLE_ROWS = 12  # maximum number of rounds listed in the result table


def command(
    topology: Annotated[str, typer.Option(help="Communication graph for the gossip and push-sum schemes.")] = "ring",
    peers: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Number of peers. Each peer holds one value.",
            show_default="1000, or the size of the topology file",
        ),
    ] = None,
    rounds: Annotated[int, typer.Option(min=1, help="Maximum number of rounds.")] = 100,
    scheme: Annotated[
        str,
        typer.Option(help="Averaging scheme: gossip, push-sum, groups:size=32, moshpit:size=32,dims=2 or all-reduce."),
    ] = "gossip",
    mixing: Annotated[
        str, typer.Option(help="Mixing weights for gossip. The choices are the same as for p2pfl topology.")
    ] = "auto",
    failure: Annotated[float, typer.Option(help="Probability that a peer fails in a round.")] = 0.0,
    restarts: Annotated[
        int, typer.Option(min=1, help="Number of repetitions with new random values. Results are averaged over them.")
    ] = 1,
    until: Annotated[
        float, typer.Option(help="Stop when the variance falls below this value. 0 runs all rounds.")
    ] = 0.0,
    seed: Annotated[int, typer.Option(min=0, help="Random seed.")] = 0,
    csv: Annotated[
        Path | None, typer.Option(help="Write the variance and error of every round to this CSV file.")
    ] = None,
    json: options.Json = False,
) -> None:
    """Simulate how fast up to a million peers converge to the average of their values, with optional failures."""
    from p2pfl.graphs.named import is_generator_spec
    from p2pfl.simulation.scalars.engine import average
    from p2pfl.simulation.scalars.schemes import needs_topology

    if peers is None and (is_generator_spec(topology) or not needs_topology(scheme)):
        peers = _DEFAULT_PEERS

    def run(progress: ProgressCallback) -> "Averaging":
        return average(
            scheme,
            topology,
            peers=peers,
            rounds=rounds,
            failure=failure,
            restarts=restarts,
            seed=seed,
            mixing=mixing,
            until=until,
            progress=progress,
        )

    run_and_report(run, json, csv)


def run_and_report(run: "Callable[[ProgressCallback], Averaging]", json: bool, csv: Path | None = None) -> None:
    """Run an averaging simulation with a progress bar, then print a result table or the JSON summary.

    Args:
        run: Function that runs the simulation. It receives a callback to call with the completed and total rounds.
        csv: File to which the variance and error of every restart and round are written.

    Raises:
        UsageError: The CSV file cannot be written.
    """
    console = printing.console(json)
    columns = (TextColumn("averaging"), BarColumn(), MofNCompleteColumn(), TextColumn("rounds"), TimeRemainingColumn())
    with Progress(*columns, console=console, transient=True) as progress_bar:
        task = progress_bar.add_task("", total=None)
        result = run(lambda done, total: progress_bar.update(task, completed=done, total=total))
    if csv is not None:
        try:
            atomic_files.overwrite(csv, dataframe_to_csv(result.metrics).encode())
        except OSError as error:
            raise UsageError(f"cannot write {csv}: {error.strerror}. Choose another file with --csv.") from error
    if json:
        print_json(result.summary)
    else:
        _print_result(result, console)


def _print_result(result: "Averaging", console: Console) -> None:
    """Print the variance and error of up to 12 rounds, and the rounds needed to reach each variance threshold."""
    import numpy as np

    topology_text = f" on {result.topology}" if result.topology else ""
    failure_text = f", each failing with probability {result.failure:g} per round" if result.failure else ""
    restarts_text = f", averaged over {result.restarts} restarts" if result.restarts > 1 else ""
    console.print(f"{result.scheme}{topology_text}: {result.peers:,} peers{failure_text}{restarts_text}\n")

    # Show evenly spaced rounds, each averaged over the restarts.
    means = result.metrics.groupby("round")[["variance", "error"]].mean()
    values = means.to_numpy()
    row_indices = np.unique(np.linspace(0, len(means) - 1, _MAX_TABLE_ROWS).round().astype(int))
    rows = [(str(means.index[row]), *(f"{value:.4g}" for value in values[row])) for row in row_indices]
    titles = ("round", "variance of the values", "mean squared error from the true average")
    print_table(console, map(number_column, titles), rows)
    console.print()

    # "reached" is the fraction of the restarts whose variance fell below the threshold.
    for threshold, rounds in result.summary["rounds_below"].items():
        if not rounds["reached"]:
            console.print(f"variance below {threshold}: not reached within {pluralize(result.rounds, 'round')}")
            continue
        if rounds["reached"] < 1:  # the other restarts count as the round limit, so the mean is only a lower bound
            reached = format_percent(rounds["reached"])
            text = f"more than {rounds['mean']:.4g} rounds on average (reached in {reached} of the restarts)"
        else:
            error_text = "" if rounds["standard_error"] is None else f" ± {rounds['standard_error']:.2g}"
            text = f"{rounds['mean']:.4g}{error_text} rounds"
        console.print(f"variance below {threshold}: after {text}")
    console.print(f"Finished in {result.wall_s:.2f} s.")
