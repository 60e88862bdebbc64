"""`p2pfl topology measure`: writes a network file from a sweep on the LAN, or from the folders of a live run."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from rich.console import Console

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.tables import number_column, print_table
from p2pfl.command_lines import command_line
from p2pfl.errors import DataError, UsageError
from p2pfl.printable import pluralize, printable
from p2pfl.simulation.network.file import AtLeast, Limit, NetworkFile, format_network_file
from p2pfl.storage.files.permissions import SHARED_FILE_MODE
from p2pfl.storage.run_layout import EVENTS_FILE, ROUNDS_FILE

if TYPE_CHECKING:
    from p2pfl.simulation.network.observations import Observations

EXAMPLES = """Examples:

p2pfl sweep --on lan --peers 4 --wait-for-all --rounds 6 --grid topology=complete --out runs/measure

p2pfl topology measure runs/measure --out network.toml

p2pfl topology measure oslo/ bergen/ lund/ turku/ --out network.toml

p2pfl topology compare ring complete one-peer-exponential --network-file network.toml"""

_HEADER = """\
# Measured by p2pfl topology measure. Limits are in MB/s, and step_s includes a round's averaging and evaluation.
# at_least marks a lower bound: the run did not reach this limit, or cannot tell it apart from another one.
"""


def command(
    folders: Annotated[
        list[Path],
        typer.Argument(metavar="FOLDER", help="A sweep on the LAN, or the run folders of all peers of one live run."),
    ],
    out: Annotated[Path, typer.Option(help="The network file to write.")] = Path("network.toml"),
    json: options.Json = False,
) -> None:
    """Measure the peers' speeds and bandwidth limits from a live run, for predictions on the same network."""
    from p2pfl.simulation.network.estimation import estimate_network
    from p2pfl.storage.files import atomic_files
    from p2pfl.telemetry.run_folder.folder import RunFolder
    from p2pfl.telemetry.run_folder.machines import describe_shared_machines, read_machines

    if out.exists():
        raise UsageError(f"{out} already exists. Delete it, or choose another file with --out.")

    run_folders = _find_run_folders(folders)
    machines = {folder: read_machines(folder, RunFolder(folder).summary_or_empty()) for folder in run_folders}
    lan_runs = [folder for folder in run_folders if machines[folder]]
    chosen = None  # the run of a sweep that is measured
    caveat = ""
    with printing.console(json=True).status("reading the run …"):
        if lan_runs:
            chosen, run = _observe_best_run(lan_runs)
            caveat = describe_shared_machines([machines[chosen]])
        else:
            run = _observe(run_folders)
        network = estimate_network(run)

    header = f"{_HEADER}# {caveat}\n" if caveat else _HEADER
    try:
        atomic_files.write(out, f"{header}\n{format_network_file(network)}".encode(), mode=SHARED_FILE_MODE)
    except OSError as error:
        raise UsageError(f"cannot write {out}: {error.strerror}. Choose another file.") from error
    if json:
        source = {} if chosen is None else {"run": str(chosen), "machines": machines[chosen]}
        printing.print_json({"file": str(out), "rounds": run.rounds, **source, **msgspec.to_builtins(network)})
        return

    console = printing.console(json=False)
    _print_limits(console, network)
    rounds = pluralize(run.rounds, "round")
    if chosen is not None:
        rounds += f" of {printable(str(chosen))}"
    summary = f"Saved {out}, from {rounds}. The latency is {1e3 * run.latency_s:.2g} ms."
    if _has_lower_bound(network):
        summary += " ≥ marks a lower bound: the run did not reach that limit, or cannot tell it apart from another one."
    printing.print_prose(console, summary)
    if caveat:
        printing.print_prose(console, f"{caveat} To measure the LAN, repeat the run with one peer per machine.")
    if network.partial:
        text = "The run used only some links. To measure all of them, repeat it with --topology complete."
        printing.print_prose(console, text)
    printing.print_line(
        console, f"Next: {command_line('topology compare', 'ring', 'complete', '--network-file', str(out))}"
    )


def _find_run_folders(folders: Sequence[Path]) -> list[Path]:
    """Return the run folders in or below `folders`, each once. Raise `DataError` for a folder without any."""
    by_resolved_path = {}
    for folder in folders:
        event_files = sorted(folder.rglob(EVENTS_FILE))
        if not event_files:
            raise DataError(f"{folder} is not a run folder, and contains none. Pass the folders that the peers wrote.")
        for file in event_files:
            by_resolved_path[file.parent.resolve()] = file.parent
    return list(by_resolved_path.values())


def _print_limits(console: Console, network: NetworkFile) -> None:
    """Print the limits and the speed of each peer, and the limits that several links share."""
    rows = [
        (printable(name), _format_limit(peer.upload_limit), _format_limit(peer.download_limit), f"{peer.step_s:.3g}")
        for name, peer in network.peers.items()
    ]
    print_table(console, ("peer", *map(number_column, ("upload MB/s", "download MB/s", "s per step"))), rows)
    for name, entry in network.shared.items():
        printing.print_prose(console, f"Shared by the links of {printable(name)}: {_format_limit(entry.limit)} MB/s")


def _format_limit(limit: Limit | None) -> str:
    if isinstance(limit, AtLeast):
        return f"≥ {limit.at_least:.3g}"
    return f"{limit:.3g}" if limit else "–"


def _has_lower_bound(network: NetworkFile) -> bool:
    limits: list[Limit | None] = [entry.limit for entry in network.shared.values()]
    for peer in network.peers.values():
        limits += [peer.upload_limit, peer.download_limit]
    return any(isinstance(limit, AtLeast) for limit in limits)


def _observe(folders: Sequence[Path]) -> "Observations":
    """Return the observations in the folders of one run, or raise `DataError`."""
    from p2pfl.simulation.network.observations import observe_run
    from p2pfl.telemetry.run_folder.folder import RunFolder

    if simulated := [folder for folder in folders if (folder / ROUNDS_FILE).exists()]:
        raise DataError(f"{simulated[0]} is a simulation. Pass a live run, such as one of p2pfl sweep --on lan.")
    return observe_run(event for folder in folders for event in RunFolder(folder).read_events())


def _observe_best_run(folders: Sequence[Path]) -> tuple[Path, "Observations"]:
    """Return the most suitable run of a sweep on the LAN that can be measured, or raise `DataError`."""
    from p2pfl.telemetry.run_folder.folder import RunFolder

    finished = [folder for folder in folders if RunFolder(folder).summary_or_empty()]
    problems = []
    for folder in sorted(finished, key=_suitability, reverse=True):
        try:
            return folder, _observe([folder])
        except DataError as error:
            problems.append(f"cannot measure {folder}: {error}")
    raise DataError(problems[0] if problems else "no run of the sweep has finished. Wait for one, and try again.")


def _suitability(folder: Path) -> tuple[int, ...]:
    """Return a key that is greatest for the finished run that shows the most about the LAN."""
    from p2pfl.telemetry.run_folder.folder import RunFolder
    from p2pfl.telemetry.run_folder.machines import read_machines

    files = RunFolder(folder)
    settings, machines = files.read_settings(), read_machines(folder, files.read_summary())
    return (
        settings.get("topology") == "complete",
        len(set(machines.values())),
        -len(machines),  # as few peers per machine as possible
        bool(settings.get("wait_for_all")),
        settings.get("compressor") == "none",
    )
