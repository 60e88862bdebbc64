"""Implements `p2pfl statistics`, which computes sums, histograms and fits over all peers' private rows."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer
from rich.console import Console
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.options import fits
from p2pfl.cli.options.join_code import load_or_join_network
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table
from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.events import Listening, PeerGone, PeerJoined, RunEvent, Started, Warned
from p2pfl.limits import MIN_ROWS
from p2pfl.printable import bin_labels, printable, shell_quote
from p2pfl.recipe.read_options import ReadOptions, read_options
from p2pfl.specs.matching import find_name

if TYPE_CHECKING:
    import pandas as pd

    from p2pfl.fits.queries.secure_statistics import Statistics
    from p2pfl.fits.requests.request import FitRequest

EXAMPLES = """Examples:

p2pfl statistics --data patients.csv --column age --min-peers 3
p2pfl statistics --data patients.csv --column age --column weight --bins age=0:120:12 --min-peers 5 --json
p2pfl statistics --data patients.csv --fit logistic --formula "ill ~ age + sex" --min-peers 3 --save odds.csv
p2pfl statistics --join key --data patients.csv --column age --min-peers 3 --peer 192.168.1.20:7470"""

_MAX_BAR_WIDTH = 40  # width of the longest histogram bar, in characters


@with_settings("statistics")
def command(
    data: Annotated[Path, typer.Option(help="A .csv file with a header line. Its rows never leave this machine.")],
    min_peers: Annotated[int, typer.Option(help="Number of peers to wait for before starting (at least 3).")],
    settings: Settings,
    column: Annotated[
        list[str] | None,
        typer.Option(
            help="Numeric column to compute statistics for. All peers must use the same unit, which is not checked. "
            "Can be repeated.",
            show_default=False,
        ),
    ] = None,
    bins: options.Bins = None,
    fit: fits.Fit = None,
    formula: fits.Formula = None,
    times: fits.Times = None,
    save: fits.Save = None,
    missing: Annotated[
        Literal["refuse", "drop"],
        typer.Option(metavar="refuse|drop", help="How to handle empty cells in a column."),
    ] = "refuse",
    min_rows: Annotated[
        int,
        typer.Option(
            min=1,
            help="Do not take part if this peer has fewer rows than this, because the totals would nearly reveal them.",
        ),
    ] = MIN_ROWS,
    name: options.Name = None,
    network: options.Network = None,
    join: options.Join = None,
    wait: Annotated[
        float | None,
        typer.Option(min=0, help="Stop waiting and exit if too few peers have joined after this many seconds."),
    ] = None,
    peer: options.Peer = None,
    port: options.Port = None,
    interface: options.Interface = None,
    announce: options.Announce = None,
    no_forward: options.NoForward = False,
    json: options.Json = False,
) -> None:
    """Compute sums, means, histograms, regressions and survival curves over all peers' rows.

    Every peer runs this command with the same columns or the same fit, and its own data file. No row is revealed.

    To query datasets that owners have published, without data of your own, use `p2pfl ask` instead.
    """
    console = printing.console(json)
    column = column or []
    request = fits.parse_fit_options(fit, formula, times, save, has_columns=bool(column or bins))
    if request is None and not column:
        raise UsageError("nothing to compute. Add --column NAME, or --fit METHOD with --formula.")
    frame, group = _read_columns(data, request or column, missing, read_options(settings))
    ring, peers = load_or_join_network(console, network, join, name=name, interface=interface, peers=peer or ())
    column_bins = parse_bins(bins or (), column)
    with console.status("loading PyTorch …"):
        from p2pfl.fits.pooling.agreement import LocalTable
        from p2pfl.fits.queries.secure_statistics import query_columns
        from p2pfl.runtime.run_sync import make_sync
        from p2pfl.storage.keys.known_peers import load_join_addresses

    # The options that every peer must repeat, for the command that is suggested to the other peers.
    shared: dict[str, Sequence[str | None]] = {
        "--column": column,
        "--bins": bins or (),
        "--fit": [fit],
        "--formula": [formula],
        "--times": [times],
    }
    if missing == "drop":
        shared["--missing"] = [missing]
    arguments: dict[str, Any] = {
        "min_peers": min_peers,
        "key": ring,
        "name": name,
        "min_rows": min_rows,
        "interface": interface,
        "port": port,
        "announce": tuple(announce or ()),
        "forward": not no_forward,
        "peers": peers or load_join_addresses(ring.name),
        "wait_s": wait,
        "sinks": (_EventPrinter(console, ring.name, min_peers, _command_for_other_peers(shared, min_peers)),),
        "dataset": str(data),
    }

    if request is not None:
        from p2pfl.fits.peers import secure_fit

        result = secure_fit(frame, request.method, request.formula, times=request.times, group=group, **arguments)
        fits.report_fit(console, result, ring.name, save or (), json=json)
        return
    columns = {name: frame[find_name(name, frame.columns)].dropna().to_numpy() for name in column}
    table = LocalTable(frame, frame[group] if group else None)
    results = make_sync(query_columns)(columns, table, bins=column_bins, **arguments)
    if json:
        printing.print_json(_statistics_to_json(ring.name, results))
    else:
        _print_statistics(console, results)


def _read_columns(
    path: Path, asked: "Sequence[str] | FitRequest", missing: str, reading: ReadOptions
) -> "tuple[pd.DataFrame, str | None]":
    """Read the columns of a table file, check those that a query or a fit uses, and return the name of its group.

    Raises:
        UsageError: A column does not exist, or it has empty cells and `missing` is "refuse".
    """
    from p2pfl.budget.ledger import name_of
    from p2pfl.budget.refusals import totals_refusal_reason
    from p2pfl.budget.row_hashes import store_row_hashes
    from p2pfl.data.tables.interpreting.reading import read_with_schema
    from p2pfl.fits.pooling.columns import with_declared_categories
    from p2pfl.fits.requests.formula import parse_request
    from p2pfl.fits.requests.request import FitRequest
    from p2pfl.specs import did_you_mean_suffix

    table = read_with_schema(path, reading)
    frame = table.frame[[*table.schema.names("input"), *table.schema.names("target")]].copy()
    for note in table.notes:
        typer.echo(f"p2pfl: {path}: {printable(note)}", err=True)
    data = name_of(str(path))
    store_row_hashes(data, spends=False)
    if refusal := totals_refusal_reason(data):
        raise UsageError(refusal)

    # Check each column that is used.
    is_fit = isinstance(asked, FitRequest)
    for name in parse_request(asked).columns if isinstance(asked, FitRequest) else asked:
        if (found := find_name(name, frame.columns)) is None:
            available = f"its columns are {', '.join(frame.columns)}"
            raise UsageError(
                f"{path.name} has no column {name!r} ({available}){did_you_mean_suffix(name, frame.columns)}"
            )
        table.check_numbers([found], required=not is_fit)
        table.check_codes([found], "drop" if missing == "refuse" else None)
        empty_count = table.count_empty(found)
        if empty_count and missing == "refuse":
            raise UsageError(
                f"{path.name}, column {name!r}: {empty_count} {'cell is' if empty_count == 1 else 'cells are'} empty. "
                "Fill in the values, or add --missing drop to skip empty cells."
            )

    # Apply the declared categories, except to the columns that are summed as numbers.
    summed = [] if isinstance(asked, FitRequest) else [find_name(name, frame.columns) for name in asked]
    for column in table.schema.columns:
        if column.categories and column.name in frame.columns and column.name not in summed:
            frame[column.name] = with_declared_categories(frame[column.name], column.categories)

    group = next(iter(table.schema.names("group")), None)
    group_column = {group: table.frame[group]} if group else {}
    return frame.assign(**group_column), group


def parse_bins(specs: Sequence[str], columns: Sequence[str]) -> dict[str, tuple[float, float, int]]:
    """Parse the --bins values into a mapping from column name to (low, high, count).

    FROM:TO:COUNT applies to all columns. COLUMN=FROM:TO:COUNT applies to one column and takes precedence.

    Raises:
        UsageError: A value is malformed.
    """
    from p2pfl.privacy.aggregation.totals import Bins

    bins_by_column: dict[str, tuple[float, float, int]] = {}
    for text in sorted(specs, key=lambda text: "=" in text):
        name, equals, bin_spec = text.rpartition("=")
        bins = Bins.parse(bin_spec)
        bins_by_column |= dict.fromkeys([name] if equals else columns, (bins.low, bins.high, bins.count))
    return bins_by_column


def _command_for_other_peers(values_by_flag: Mapping[str, Sequence[str | None]], min_peers: int) -> str:
    """Return the `p2pfl statistics` command that the other peers must run."""
    arguments = ["--data", "ITS-OWN.csv"]
    arguments += [word for flag, values in values_by_flag.items() for text in values if text for word in (flag, text)]
    return command_line("statistics", *arguments, "--min-peers", min_peers)


class _EventPrinter:
    """An event sink that prints progress messages while the statistics are computed."""

    def __init__(self, console: Console, network: str, min_peers: int, peer_command: str) -> None:
        self._console = console
        self._network = network
        self._min_peers = min_peers
        self._peer_command = peer_command
        self._has_started = False
        self._printed_messages: set[str] = set()

    def __call__(self, event: RunEvent) -> None:
        match event:
            case Listening(addresses=addresses):
                self._print_message(
                    f"waiting until {self._min_peers} peers of network {self._network!r} run the same query:"
                )
                self._print_message(f"  {self._peer_command}")
                self._print_message(f"if multicast is blocked, add:  --peer {shell_quote(addresses[0])}")
            case PeerJoined(name=name):
                self._print_message(f"found {name}", allow_repeat=True)
            case PeerGone(name=name) if not self._has_started:
                self._print_message(f"{name} has left", allow_repeat=True)
            case Started(members=members):
                self._has_started = True
                self._print_message(f"computing the statistics with {', '.join(members)}")
            case Warned(text=text):
                self._print_message(text)
            case _:
                pass

    def _print_message(self, text: str, allow_repeat: bool = False) -> None:
        if allow_repeat or text not in self._printed_messages:
            self._printed_messages.add(text)
            printing.print_line(self._console, printable(text))


def _statistics_to_json(network: str, results: "Mapping[str, Statistics]") -> dict[str, Any]:
    import msgspec

    members = next(iter(results.values())).members
    columns = {name: msgspec.to_builtins(column) for name, column in results.items()}
    for column in columns.values():
        del column["members"]  # identical for all columns, so reported once
    return {"network": network, "peers": len(members), "members": members, "columns": columns}


def _print_statistics(console: Console, results: "Mapping[str, Statistics]") -> None:
    rows = []
    for name, column in results.items():
        total = repr(column.sum).removesuffix(".0")  # not rounded, because the sum is exact
        rounded = (f"{value:.6g}" for value in (column.mean, column.variance, column.std))
        rows.append((printable(name), str(column.count), total, *rounded))
    print_table(console, ("column", *map(number_column, ("rows", "sum", "mean", "variance", "std"))), rows)
    for name, column in results.items():
        if column.histogram:
            print_bar_chart(console, name, bin_labels(column.edges), column.histogram)


def print_bar_chart(console: Console, title: str, names: Sequence[str], counts: Sequence[int]) -> None:
    """Print a horizontal bar chart with a title and one labeled bar per count."""
    console.print(Text(f"\n{printable(title)}", style="bold"))
    names = [printable(name) for name in names]
    width, digits = max(map(len, names)), len(str(max(counts)))
    for name, rows in zip(names, counts, strict=True):
        bar = "█" * round(_MAX_BAR_WIDTH * rows / max(1, *counts))
        printing.print_line(console, f"{name:>{width}}  {rows:>{digits}}  {bar}".rstrip())
