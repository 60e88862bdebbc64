"""`p2pfl topology measure`: writes a network file from the folders of a live run."""

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table
from p2pfl.command_lines import command_line
from p2pfl.errors import DataError, UsageError
from p2pfl.printable import pluralize, printable
from p2pfl.storage.run_layout import EVENTS_FILE

EXAMPLES = """Examples: run the first on every machine.

p2pfl start --topology complete --wait-for-all --rounds 6 --min-peers 4

p2pfl topology measure oslo/ bergen/ lund/ turku/ --out network.toml

p2pfl topology compare ring complete one-peer-exponential --network-file network.toml"""

_HEADER = """\
# Measured by p2pfl topology measure. Limits are in MB/s, and step_s includes a round's averaging and evaluation.
# at_least marks a lower bound: the run did not reach this limit, or cannot tell it apart from another one.

"""


def command(
    folders: Annotated[
        list[Path],
        typer.Argument(metavar="FOLDER", help="The run folders of all peers of one live run, or a folder with them."),
    ],
    out: Annotated[Path, typer.Option(help="The network file to write.")] = Path("network.toml"),
    json: options.Json = False,
) -> None:
    """Measure the peers' speeds and bandwidth limits from a live run, for predictions on the same network."""
    from p2pfl.simulation.network.estimation import estimate_network
    from p2pfl.simulation.network.file import AtLeast, Limit, format_network_file
    from p2pfl.simulation.network.observations import observe_run
    from p2pfl.storage.files import atomic_files
    from p2pfl.telemetry.run_folder.folder import RunFolder

    if out.exists():
        raise UsageError(f"{out} already exists. Delete it, or choose another file with --out.")
    runs: dict[Path, None] = {}
    for folder in folders:
        if not (found := sorted(folder.rglob(EVENTS_FILE))):
            raise DataError(f"{folder} is not a run folder, and contains none. Pass the folders that the peers wrote.")
        runs |= dict.fromkeys(file.parent.resolve() for file in found)
    with printing.console(True).status("reading the run …"):
        run = observe_run(event for folder in runs for event in RunFolder(folder).read_events())
        network = estimate_network(run)
    try:
        atomic_files.write(out, (_HEADER + format_network_file(network)).encode())
    except OSError as error:
        raise UsageError(f"cannot write {out}: {error.strerror}. Choose another file.") from error
    if json:
        printing.print_json({"file": str(out), "rounds": run.rounds, **msgspec.to_builtins(network)})
        return

    def describe(limit: Limit | None) -> str:
        return f"≥ {limit.at_least:.3g}" if isinstance(limit, AtLeast) else f"{limit:.3g}" if limit else "–"

    console = printing.console(False)
    rows = [
        (printable(name), describe(peer.upload_limit), describe(peer.download_limit), f"{peer.step_s:.3g}")
        for name, peer in network.peers.items()
    ]
    print_table(console, ("peer", *map(number_column, ("upload MB/s", "download MB/s", "s per step"))), rows)
    for name, entry in network.shared.items():
        printing.print_prose(console, f"Shared by the links of {printable(name)}: {describe(entry.limit)} MB/s")
    summary = f"Saved {out}, from {pluralize(run.rounds, 'round')}. The latency is {1e3 * run.latency_s:.2g} ms."
    limits = [limit for peer in network.peers.values() for limit in (peer.upload_limit, peer.download_limit)]
    limits += [entry.limit for entry in network.shared.values()]
    if any(isinstance(limit, AtLeast) for limit in limits):
        summary += " ≥ marks a lower bound: the run did not reach that limit, or cannot tell it apart from another one."
    printing.print_prose(console, summary)
    if network.partial:
        text = "The run used only some links. To measure all of them, repeat it with --topology complete."
        printing.print_prose(console, text)
    printing.print_line(
        console, f"Next: {command_line('topology compare', 'ring', 'complete', '--network-file', str(out))}"
    )
