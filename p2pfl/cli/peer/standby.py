"""Implements `p2pfl start --standby`, with which a machine takes part in the runs of other members' sweeps."""

import asyncio
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path

import typer

from p2pfl.cli.options.join_code import load_or_join_network
from p2pfl.cli.options.run_folders import safe_file_name
from p2pfl.cli.options.service import install_and_report, is_service
from p2pfl.cli.options.suggested_commands import passed_arguments
from p2pfl.cli.output import printing
from p2pfl.cli.output.node_events import EventPrinter
from p2pfl.cli.output.shutdown import on_shutdown_signal
from p2pfl.cli.peer.standby_check import CheckedTerms, check_terms, watch_own_data
from p2pfl.cli.peer.start_options import STANDBY_OPTIONS, StartOptions
from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.events import CallAnswered, Listening, RunEvent, Told, Warned
from p2pfl.grid.node.node import STANDBY_SEAT, GridNode
from p2pfl.grid.node.serving import serve
from p2pfl.printable import format_names, pluralize, printable
from p2pfl.recipe.read_options import READ_SETTINGS, read_options
from p2pfl.service.units import EXIT_TERMINATED
from p2pfl.specs import split_names
from p2pfl.standby.machine import standby_service
from p2pfl.standby.messages import StartSweepRun
from p2pfl.standby.terms import Terms
from p2pfl.storage.files.permissions import make_run_folder
from p2pfl.storage.keys.identities import lock_identity
from p2pfl.storage.keys.known_peers import known_peer_names, resolve_peer_id
from p2pfl.storage.run_lock import lock_run_folder

_SUBMITTER_HINT = "To get a member's ID, run on its machine:  p2pfl sweep --on lan --data own --grid seed=0"
_ACCEPTED_OPTIONS = {
    *STANDBY_OPTIONS,
    *READ_SETTINGS,
    *("standby", "study", "data", "classes", "device", "name", "network", "join", "peer", "port", "interface"),
    *("no_forward", "out", "service", "no_page", "json"),  # the waiting process serves no page, which keeps it small
}


def stand_by(options: StartOptions) -> None:
    """Stand by until the process is stopped, or install the command as a service."""
    console = printing.console(options.json)
    if others := passed_arguments(options.context, _ACCEPTED_OPTIONS):
        flag = others[0].partition("=")[0]
        raise UsageError(f"{flag} does not apply to a machine that stands by. Remove it.")
    name = options.name or socket.gethostname().partition(".")[0] or "peer"
    ring, peers = load_or_join_network(
        console, options.network, options.join, name=name, interface=options.interface, peers=tuple(options.peer or ())
    )
    folder = options.out or Path("runs", f"{safe_file_name(ring.name)}-{safe_file_name(name)}-standby")
    with console.status("checking the project and the data …"):
        checked = check_terms(_typed_terms(options, ring.name, folder), options.study)
    terms = checked.terms
    _check_own_data_options(terms)
    if checked.description:
        printing.print_line(console, printable(checked.description))
    try:
        make_run_folder(folder)
    except OSError as error:
        raise UsageError(f"cannot create the folder {folder}: {error.strerror}. Choose another with --out.") from error
    if options.service:
        options.context.params["peer"] = list(peers)  # member addresses replace the invitation
        arguments = _service_arguments(options, terms, ring.name, name)
        install_and_report(console, ring.name, f"{name}-standby", arguments, json=options.json)
        return
    printer = EventPrinter(console, ring.name, options.json)
    with lock_run_folder(folder), lock_identity(ring.name, f"{name}-standby", strict=True) as identity:
        node = GridNode(
            name,
            network=ring.name,
            identity=identity,
            observer=True,
            seat=STANDBY_SEAT,
            interface=options.interface,
            port=options.port,
            forward=not options.no_forward,
            peers=peers,
            sinks=(partial(_print_event, printer),),
        )
        asyncio.run(_serve(node, checked, lambda: printer.print_message(_describe_terms(terms, ring.name, folder))))
    printer.print_message("no longer standing by")
    if is_service():
        raise typer.Exit(EXIT_TERMINATED)


async def _serve(node: GridNode, checked: CheckedTerms, on_ready: Callable[[], None]) -> None:
    stopped = asyncio.Event()
    with on_shutdown_signal(stopped.set):
        await serve(node, [partial(standby_service, checked.terms, data=watch_own_data(checked))], stopped, on_ready)


def _typed_terms(options: StartOptions, network: str, folder: Path) -> Terms:
    """Return the terms on which this machine accepts submitted runs, as given on the command line."""
    source = options.context.get_parameter_source("data")
    data = options.data if source is not None and source.name == "COMMANDLINE" else ""
    known_names = sorted(set(known_peer_names(network).values()))
    hint = f"It knows {format_names(known_names)}.\n{_SUBMITTER_HINT}" if known_names else _SUBMITTER_HINT
    project = None
    if options.study is not None:
        project = options.study.resolve() if options.study.is_dir() else options.study.resolve().parent
    return Terms(
        folder=str(folder),
        project=None if project is None else str(project),
        data=data,
        read_settings=options.read_settings,
        classes=tuple(split_names(str(options.settings.get("classes", "")))),
        submitters=frozenset(resolve_peer_id(text, network, hint) for text in options.submitter or ()),
        max_peers=options.max_peers,
        max_hours=options.max_hours,
        max_bytes=round(options.max_gb * 1e9),
        device=options.device,
    )


def _check_own_data_options(terms: Terms) -> None:
    if not terms.has_own_data:
        if read_options(terms.read_settings) or terms.classes:
            raise UsageError("options such as --target describe this machine's own data. Name it with --data.")
    elif not terms.submitters:
        raise UsageError(
            f"a submitter would receive scores of {terms.data}, and other machines would receive models. "
            f"Name the members who may submit with --submitter, or offer built-in data with --data.\n{_SUBMITTER_HINT}"
        )
    elif terms.max_peers > 1:
        raise UsageError("a machine with its own data runs one peer. Remove --max-peers.")


def _service_arguments(options: StartOptions, terms: Terms, network: str, name: str) -> list[str]:
    """Return the service's arguments. It gets the submitters' IDs, because another member could take their names."""
    without = ("network", "name", "join", "out", "submitter", "service", "json")
    arguments = ["start", "--network", network, "--name", name, "--out", str(Path(terms.folder).absolute())]
    for submitter in sorted(terms.submitters):
        arguments += ["--submitter", submitter]
    return [*arguments, *passed_arguments(options.context, without, absolute=True)]


def _describe_terms(terms: Terms, network: str, folder: Path) -> str:
    names = known_peer_names(network)
    submitters = [f"{names[each]} ({each[:8]})" if each in names else each[:8] for each in sorted(terms.submitters)]
    code = "" if terms.project is None else f" and the code in {terms.project}"
    return (
        f"standing by for {format_names(submitters) or 'any member'}, with {pluralize(terms.max_peers, 'peer')}, "
        f"{terms.data or 'built-in data'}{code}. Runs may take {terms.max_hours:g} hours a day, and "
        f"{terms.max_bytes / 1e9:g} GB in {folder}. To see them, run:  {command_line('page', folder)}"
    )


def _print_event(printer: EventPrinter, event: RunEvent) -> None:
    """Print what concerns the owner, which the other nodes of the network do not."""
    is_refused_run = isinstance(event, CallAnswered) and event.request == StartSweepRun.__name__
    if is_refused_run or isinstance(event, Listening | Told | Warned):
        printer(event)
